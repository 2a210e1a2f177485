"""An error that no caller awaits fails the test, although a real program would only log it or retry."""

from __future__ import annotations

import asyncio
import logging
import socket
import socketserver
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

import msgspec
import pytest
import trio

import tercet
from tercet.sim.testbed.world import SimulatedWorld

# pytest would report the error that ``destructor`` raises, as it does without the simulator.
pytestmark = pytest.mark.filterwarnings("ignore:.*Resource.__del__:pytest.PytestUnraisableExceptionWarning")

Raise = Callable[..., None]


def raise_error(kind: type[BaseException], *_: object) -> None:
    raise kind("no caller waits for this")


async def call(function: Raise) -> None:
    function()


def dropped_task(fail: Raise) -> None:
    async def main() -> None:
        asyncio.create_task(call(fail))  # noqa: RUF006
        await asyncio.sleep(100)

    asyncio.run(main())


def kept_task(fail: Raise) -> None:
    async def main() -> None:
        task = asyncio.create_task(call(fail))
        await asyncio.sleep(100)
        task.cancel()

    asyncio.run(main())


def kept_gathering(fail: Raise) -> None:
    async def main() -> None:
        gathering = asyncio.gather(call(fail))
        await asyncio.sleep(100)
        gathering.cancel()

    asyncio.run(main())


def kept_executor_call(fail: Raise) -> None:
    async def main() -> None:
        future = asyncio.get_running_loop().run_in_executor(None, fail)
        await asyncio.sleep(100)
        future.cancel()

    asyncio.run(main())


def task_that_outlives_its_loop(fail: Raise) -> None:
    async def main() -> None:
        vars(fail)["task"] = asyncio.create_task(call(fail))
        await asyncio.sleep(0.1)

    asyncio.run(main())


def loop_callback(fail: Raise) -> None:
    async def main() -> None:
        asyncio.get_running_loop().call_soon(fail)
        await asyncio.sleep(100)

    asyncio.run(main())


def dropped_future(fail: Raise) -> None:
    with ThreadPoolExecutor() as executor:
        executor.submit(fail)


def future_callback(fail: Raise) -> None:
    with ThreadPoolExecutor() as executor:
        executor.submit(int).add_done_callback(fail)


def request_handler(fail: Raise) -> None:
    with (
        socketserver.TCPServer(("127.0.0.1", 80), fail) as server,
        socket.create_connection(("localhost", 80)),
    ):
        server.handle_request()


def destructor(fail: Raise) -> None:
    class Resource:
        def __del__(self) -> None:
            fail()

    Resource()


SOURCES = {
    dropped_task: "an asyncio task that was never awaited",
    kept_task: "an asyncio task that was never awaited",
    kept_gathering: "an asyncio task that was never awaited",
    kept_executor_call: "an asyncio task that was never awaited",
    task_that_outlives_its_loop: "an asyncio task that was never awaited",
    loop_callback: "an asyncio callback",
    dropped_future: "a future whose result was never retrieved",
    future_callback: "the callback of a future",
    request_handler: "a request handler",
    destructor: "a finalizer",
}


def run(program: Callable[[Raise], None], kind: type[BaseException], *, has_fault: bool = False) -> None:
    async def test(world: SimulatedWorld) -> None:
        if has_fault:
            world.pause(world.host("other")).heal()
        world.host("app", program, partial(raise_error, kind))
        await trio.sleep(1)

    SimulatedWorld(1).run(test)


@pytest.mark.costly
@pytest.mark.parametrize("program", SOURCES)
def test_ignored_error_fails_the_test_until_a_fault_may_explain_it(program: Callable[[Raise], None]) -> None:
    with pytest.raises(KeyError) as caught:
        run(program, KeyError)
    assert caught.value.__notes__[0].startswith(f"{SOURCES[program]} on app raised this")
    with pytest.raises(AssertionError, match="no caller waits"):
        run(program, AssertionError, has_fault=True)
    run(program, KeyError, has_fault=True)
    run(program, ConnectionResetError)


@pytest.mark.costly
@pytest.mark.parametrize("is_killed", [False, True], ids=["cancelled", "killed"])
def test_neither_a_kill_nor_a_late_cancellation_hides_a_failed_assertion(is_killed: bool) -> None:
    async def test(kind: type[Exception], world: SimulatedWorld) -> None:
        program = world.host("app").start(kept_task, partial(raise_error, kind))
        await trio.sleep(1 if is_killed else 101)
        program.kill()
        await trio.sleep(0.01)

    with pytest.raises(AssertionError, match="no caller waits"):
        SimulatedWorld(1).run(partial(test, AssertionError))
    SimulatedWorld(1).run(partial(test, KeyError))


@pytest.mark.parametrize("program", [kept_task, dropped_future])
def test_failure_of_pytest_counts_as_a_failed_assertion(program: Callable[[Raise], None]) -> None:
    with pytest.raises(pytest.fail.Exception, match="no caller waits"):
        run(program, pytest.fail.Exception, has_fault=True)


def test_first_error_of_a_batch_stands_for_the_others_of_its_kind() -> None:
    def program(other_function: Raise | None, fail: Raise) -> None:
        with ThreadPoolExecutor() as executor:
            batch = [executor.submit(fail), executor.submit(other_function or fail)]
            with suppress(KeyError, AssertionError):
                for future in batch:
                    future.result()

    run(partial(program, None), KeyError)
    with pytest.raises(KeyError, match="another function"):
        run(partial(program, lambda: dict[str, int]()["another function"]), KeyError)
    with pytest.raises(AssertionError, match="no caller waits"):
        run(partial(program, None), AssertionError)


def test_error_fails_the_test_although_the_program_has_disabled_its_loggers() -> None:
    def program(fail: Raise) -> None:
        logging.getLogger("asyncio").setLevel(logging.CRITICAL)
        dropped_task(fail)

    with pytest.raises(KeyError):
        run(program, KeyError)


def test_error_that_asyncio_passes_on_from_a_thread_is_retrieved() -> None:
    async def main(fail: Raise) -> None:
        with suppress(KeyError):
            await asyncio.to_thread(fail)

    run(lambda fail: asyncio.run(main(fail)), KeyError)


def test_future_whose_result_has_timed_out_is_given_up() -> None:
    def program(fail: Raise) -> None:
        def fail_late() -> None:
            time.sleep(0.2)
            fail()

        with ThreadPoolExecutor() as executor, suppress(TimeoutError):
            executor.submit(fail_late).result(timeout=0.1)

    run(program, KeyError)


def test_errors_that_the_program_handles_or_gives_up_fail_no_test() -> None:
    async def on_asyncio(fail: Raise) -> None:
        await asyncio.gather(call(fail), call(fail), return_exceptions=True)
        with suppress(KeyError):
            await asyncio.gather(call(fail), call(fail))
        with suppress(KeyError):
            await asyncio.to_thread(fail)
        asyncio.get_running_loop().set_exception_handler(lambda loop, context: None)
        asyncio.get_running_loop().call_soon(fail)
        vars(fail)["task"] = asyncio.create_task(call(fail))
        await asyncio.sleep(0.1)

    def program(fail: Raise) -> None:
        asyncio.run(on_asyncio(fail))
        with ThreadPoolExecutor() as executor:
            assert executor.submit(fail).exception()
            with suppress(KeyError):
                executor.submit(fail).result()
            with suppress(KeyError):
                list(executor.map(fail, range(3)))
            executor.submit(time.sleep, "only a library raises this")

    run(program, KeyError)


class Hall(tercet.StateMachine):
    seats: tercet.Table[str, str]

    @tercet.command
    def expire_soon(self, seat: str) -> None:
        self.set_timer("expiry", 1, self.expire, seat)

    @tercet.command
    def expire(self, seat: str) -> None:
        if seat == "unknown":
            raise tercet.Rejected("no such seat")
        del self.seats[seat]


async def use_hall(seat: str) -> None:
    async with tercet.connect() as db:
        with pytest.raises(tercet.StateMachineError):  # its caller has received this one
            await db.call(Hall.expire, "A1")
        await db.call(Hall.expire_soon, seat)
        await trio.sleep(2)


def test_exception_of_a_timer_fails_the_test_unless_it_is_a_rejection() -> None:
    SimulatedWorld(1, members=1, machines=[Hall]).run(lambda world: use_hall("unknown"))
    with pytest.raises(KeyError) as caught:
        SimulatedWorld(1, members=1, machines=[Hall]).run(lambda world: use_hall("A1"))
    assert caught.value.__notes__[0].startswith("the timer 'expiry' of hall.expire on n1 raised this")


def test_exception_of_a_timer_in_an_embedded_member_fails_the_test() -> None:
    async def program() -> None:
        async with tercet.member(machines=[Hall], data_dir="data") as db:
            await db.call(Hall.expire_soon, "A1")
            await trio.sleep(2)

    with pytest.raises(KeyError):
        SimulatedWorld(1).run(lambda world: world.host("app").run(program))


class Seat(msgspec.Struct):
    row: str


class Seats(tercet.StateMachine, name="seats"):
    seats: tercet.Table[str, Seat]

    @tercet.command
    def add(self) -> None:
        self.seats["first"] = Seat("A")


class SeatsWithBadUpgrade(Seats, name="seats", version=2):
    def upgrade(self, version: int) -> None:
        raise KeyError("upgrade")


class SeatsWithBadConversion(Seats, name="seats", version=2):
    @tercet.convert(Seat, to_version=2)
    @staticmethod
    def convert(old: dict[str, str]) -> dict[str, str]:
        return {"row": old["conversion"]}


@pytest.mark.costly
@pytest.mark.parametrize(
    ("new_class", "message"), [(SeatsWithBadUpgrade, "upgrade"), (SeatsWithBadConversion, "conversion")]
)
def test_exception_in_a_deployment_fails_the_test(new_class: type[Seats], message: str) -> None:
    async def test(world: SimulatedWorld) -> None:
        async with tercet.connect() as db:
            await db.call(Seats.add)
        await world.deploy(new_class)
        await trio.sleep(5)

    with pytest.raises((KeyError, TypeError), match=message):
        SimulatedWorld(1, members=1, machines=[Seats]).run(test)


@pytest.mark.filterwarnings("error")
def test_error_of_a_finalizer_after_a_fault_is_only_printed(capsys: pytest.CaptureFixture[str]) -> None:
    run(destructor, KeyError, has_fault=True)
    assert "Exception ignored" in capsys.readouterr().err


@pytest.mark.filterwarnings("error")
def test_error_of_a_finalizer_goes_to_the_standard_error_of_its_command() -> None:
    async def test(world: SimulatedWorld) -> None:
        source = "class Log:\n  def __del__(self): raise EOFError\nLog()\nuntil_exit = Log()"
        program = world.host("app").start(["python", "-c", source])
        await program.wait()
        assert program.stderr.count("Exception ignored") == 2

    SimulatedWorld(1).run(test)
