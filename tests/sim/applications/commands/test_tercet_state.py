"""Simulated processes share Tercet's modules, but do not get each other's classes, loggers or output."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

import tercet

from tests.support.sim.applications.commands.projects import run_side_by_side, write

pytestmark = pytest.mark.costly

SHOP = """
    import socket, tercet, trio

    class NoSale(tercet.Rejected): pass
    class NoSeat(NoSale): pass

    class Shop(tercet.StateMachine):
        @tercet.command
        def buy(self) -> None:
            raise NoSeat()

    async def main():
        async with tercet.member("n1", peers={"n1": socket.gethostname()}, machines=[Shop]) as db:
            await trio.sleep(3)
            for method in Shop.buy, "shop.buy":
                try:
                    await db.call(method)
                except tercet.Rejected as error:
                    print(type(error) is NoSeat)

    trio.run(main)
"""


def test_command_gets_its_own_class_of_an_error_or_its_closest_base(tmp_path: Path) -> None:
    client = """
        import tercet, time

        class NoSale(tercet.Rejected): pass

        time.sleep(2)
        try:
            tercet.connect_sync("h0:2379").call("shop.buy")
        except tercet.Rejected as error:
            print(type(error) is NoSale)
    """
    write(tmp_path, shop=SHOP, client=client)
    outputs = run_side_by_side(tmp_path, "python shop.py", "python shop.py", "python client.py")
    assert outputs == ["True\nTrue", "True\nTrue", "True"]


def test_test_gets_no_class_of_a_command(tmp_path: Path) -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        world.host("a", "python shop.py", directory=tmp_path)
        await trio.sleep(2)
        async with tercet.connect("a:2379") as db:
            with pytest.raises(tercet.Rejected, match="NoSeat") as caught:
                await db.call("shop.buy")
        assert caught.type.__module__.startswith("tercet")

    write(tmp_path, shop=SHOP)
    tercet.SimulatedWorld(1).run(test)


def test_function_gets_the_class_that_it_has_defined_on_its_host() -> None:
    async def serve() -> None:
        class NoSeat(tercet.Rejected):
            pass

        class Shop(tercet.StateMachine):
            @tercet.command
            def buy(self) -> None:
                raise NoSeat

        async with tercet.member(machines=[Shop]) as db:
            with pytest.raises(NoSeat):
                await db.call(Shop.buy)

    async def test(world: tercet.SimulatedWorld) -> None:
        await world.run_clients(serve)

    tercet.SimulatedWorld(1, clients=2).run(test)


def test_records_of_spread_reach_the_handlers_of_their_command(tmp_path: Path) -> None:
    source = """
        import logging, sys, tercet, trio

        async def main():
            async with tercet.member() as db, db.spread("work", ["x"], lambda *_: trio.sleep(9)):
                await trio.sleep(2)

        logging.basicConfig(level=sys.argv[1], stream=sys.stdout)
        trio.run(main)
    """
    write(tmp_path, node=source)
    verbose, quiet = run_side_by_side(tmp_path, "python node.py INFO", "python node.py ERROR")
    assert verbose.count("INFO:tercet.spread:the task of 'x' in spread 'work' starts") == 1
    assert not quiet


def test_state_machine_of_a_command_can_have_a_logger(tmp_path: Path) -> None:
    source = """
        import logging, tercet

        class Shop(tercet.StateMachine):
            LOG = logging.getLogger("shop")

            @tercet.command
            def buy(self) -> None: pass
    """
    write(tmp_path, shop=source)
    run_side_by_side(tmp_path, "python shop.py")


def test_errors_of_tercetctl_stay_in_their_command(tmp_path: Path) -> None:
    source = """
        import socket, time
        from tercet.net.cli.ctl.output import errors_in_background, write_error

        with errors_in_background():
            time.sleep(1)
            write_error(socket.gethostname())
            time.sleep(1)
    """

    async def test(world: tercet.SimulatedWorld) -> None:
        programs = [world.host(name, directory=tmp_path).start("python tool.py") for name in "ab"]
        await trio.sleep(3)
        assert [program.stderr for program in programs] == ["a", "b"]

    write(tmp_path, tool=source)
    tercet.SimulatedWorld(1).run(test)
