"""Run the examples about calls between processes as written, and check the rules that the guide states."""

from __future__ import annotations

import re

import pytest
import trio

import tercet

from tests.support.docs.recipes import load
from tests.support.paths import DOCS

pytestmark = pytest.mark.costly

RECIPE = load("\n".join(re.findall(r"```python\n(.*?)```", (DOCS / "calls.md").read_text(), re.DOTALL)))
simulate_once = tercet.simulate(members=1, faults="none", seeds=0)


class Connection:
    """An agent whose commands take ``seconds``, and whose log never ends."""

    def __init__(self, seconds: float = 0) -> None:
        self.seconds = seconds
        self.running = 0
        self.closed = trio.Event()

    async def execute(self, command):
        self.running += 1
        try:
            await trio.sleep(self.seconds)
            return f"{command}: 3 days"
        finally:
            self.running -= 1

    async def lines(self, path):
        for line in ("started", f"ERROR in {path}"):
            yield line
        await self.execute("tail")

    async def wait_closed(self):
        await self.closed.wait()


async def with_client(function, *arguments):
    async with tercet.connect() as db:
        return await function(db, *arguments)


@simulate_once
async def test_agent_is_called_and_streamed_until_its_connection_closes(world):
    connection = Connection(seconds=2)
    world.host("node", with_client, RECIPE.on_connect, "web1", connection)
    async with tercet.connect() as db:
        assert await RECIPE.uptime(db, "web1") == "uptime: 3 days"
        assert await RECIPE.first_error(db, "web1") == "ERROR in app.log"
        assert connection.running == 0

        connection.seconds = 60
        with pytest.raises(trio.TooSlowError):
            await RECIPE.uptime(db, "web1")
        assert connection.running == 0

        async with trio.open_nursery() as nursery:
            nursery.start_soon(expect_error, tercet.OutcomeUnknown, RECIPE.uptime, db, "web1")
            await trio.sleep(1)
            connection.closed.set()
        await expect_error(tercet.Unavailable, RECIPE.uptime, db, "web1")


async def expect_error(kind, function, *arguments):
    with pytest.raises(kind):
        await function(*arguments)


@simulate_once
async def test_silent_process_delays_a_timeout_and_a_dead_caller_ends_its_method(world):
    connection = Connection(seconds=60)
    world.host("node", with_client, RECIPE.on_connect, "web1", connection)
    world.host("caller", with_client, RECIPE.uptime, "web1")
    await trio.sleep(3)
    assert connection.running == 1
    with world.pause("caller"):
        await trio.sleep(5.3)
        assert connection.running == 0
        async with tercet.connect() as db, trio.open_nursery() as nursery:
            nursery.start_soon(RECIPE.uptime, db, "web1")
            await trio.sleep(1)
            world.pause("node")
            cancelled_at = trio.current_time()
            nursery.cancel_scope.cancel()
        assert 4 < trio.current_time() - cancelled_at < 5.8


@simulate_once
async def test_reconnected_agent_takes_its_key_from_the_old_connection(world):
    async with tercet.connect() as db, trio.open_nursery() as nursery:
        old = Connection(seconds=60)
        nursery.start_soon(expect_error, tercet.LeaseLost, RECIPE.on_connect, db, "web1", old)
        await trio.sleep(1)
        world.host("node", with_client, RECIPE.on_connect, "web1", Connection())
        await trio.sleep(1)
        assert await RECIPE.uptime(db, "web1") == "uptime: 3 days"


@simulate_once
async def test_rooms_are_spread_and_their_methods_get_held(world):
    for name in ("a", "b"):
        world.host(name, with_client, RECIPE.run_rooms)
    await trio.sleep(10)
    async with tercet.connect() as db:
        assert await db.get("topics/lobby") == "Welcome"
        assert await db.served(RECIPE.Room) == ["help", "lobby"]


@simulate_once
async def test_every_process_is_asked_except_one_that_is_cut_off(world):
    world.host("a", with_client, RECIPE.run_worker, [1])
    world.host("b", with_client, RECIPE.run_worker, [1, 2])
    await trio.sleep(1)
    async with tercet.connect() as db:
        assert sorted((await RECIPE.loads(db)).values()) == [1, 2]
        with world.cut("b", "n1"):
            await expect_error((tercet.Unavailable, tercet.OutcomeUnknown), RECIPE.loads, db)
            await trio.sleep(5)
            assert list((await RECIPE.loads(db)).values()) == [1]
        await trio.sleep(10)
        assert sorted((await RECIPE.loads(db)).values()) == [1, 2]


@tercet.simulate(members=3, faults="none", seeds=0)
async def test_calls_need_no_quorum_but_an_instance_with_a_key_ends(world):
    async with tercet.connect("n1:2379") as db, tercet.connect("n1:2379") as caller:
        with pytest.raises(tercet.LeaseLost):
            async with db.serve(RECIPE.Agent(Connection()), "web1"):
                await RECIPE.uptime(caller, "web1")
                world.pause("n2")
                world.pause("n3")
                assert await RECIPE.uptime(caller, "web1") == "uptime: 3 days"
                await trio.sleep(5)
        await expect_error(tercet.TercetError, caller.served, RECIPE.Agent)
