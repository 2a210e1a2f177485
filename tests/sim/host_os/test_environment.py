"""A simulation is a function of its seed, also where a program uses the standard library's entropy."""

from __future__ import annotations

import asyncio
import importlib
import logging
import os
import random
import secrets
import socket
import ssl
import sys
import threading
import time
import uuid
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from datetime import UTC, datetime
from pathlib import Path

import pytest
import time_machine
import trio

from tercet.sim.engine.escape_guard import Escape
from tercet.sim.host_os.start_time import wall_start_seconds
from tercet.sim.testbed.world import SimulatedWorld
from tercet.sim.world.world import SimWorld

from tests.support.sim.host_os.programs import run


def result_of(function: Callable[[], object], seed: int = 7) -> object:
    async def test(_: SimulatedWorld) -> object:
        return function()

    return SimulatedWorld(seed).run(test)


SOURCES = {
    "Random()": lambda: random.Random().random(),
    "seed()": lambda: (random.seed(), random.random()),
    "secrets": secrets.token_hex,
    "getrandom": lambda: os.getrandom(8),
    "RAND_bytes": lambda: ssl.RAND_bytes(8),
    "uuid1": lambda: uuid.uuid1(),
}


@pytest.mark.costly
@pytest.mark.parametrize("source", SOURCES.values(), ids=SOURCES)
def test_entropy_depends_only_on_the_seed(source: Callable[[], object]) -> None:
    first, again, other = (result_of(lambda: (source(), source()), seed) for seed in (7, 7, 8))
    assert first == again != other
    assert isinstance(first, tuple) and first[0] != first[1]


def test_explicit_seed_gives_the_same_values_as_outside() -> None:
    assert result_of(lambda: random.Random(0).random()) == random.Random(0).random()


CLOCKS = {
    "time": lambda: time.time(),
    "datetime": lambda: datetime.now(UTC),
    "monotonic": lambda: time.monotonic(),
    "perf_counter": lambda: time.perf_counter(),
    "process_time": lambda: time.process_time(),
}


@pytest.mark.parametrize("clock", CLOCKS)
def test_real_reading_lies_in_the_past_of_a_run(clock: str) -> None:
    assert CLOCKS[clock]() < result_of(CLOCKS[clock])  # type: ignore[operator]


def test_members_and_programs_have_the_same_date() -> None:
    async def test(world: SimulatedWorld) -> float:
        return time.time() - world._sim.hosts["n1"].clock.wall_ns() / 1e9

    assert abs(SimulatedWorld(1, members=1).run(test)) < 1


def test_start_moves_only_when_the_real_date_comes_close() -> None:
    def start_on(year: int, month: int) -> str:
        start = wall_start_seconds(datetime(year, month, 1, tzinfo=UTC).timestamp())
        return str(datetime.fromtimestamp(start, UTC))

    assert start_on(2024, 1) == start_on(2033, 4) == "2033-05-18 03:33:20+00:00"
    assert start_on(2033, 5) == start_on(2036, 1) == "2036-07-18 13:20:00+00:00"


def test_import_late_in_one_run_lies_in_the_past_of_the_next(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = "import time\nwall = time.time()\nbegan = time.monotonic()\n"
    source += "while time.monotonic() < began + 0.2:\n    time.sleep(0.1)\n"
    (tmp_path / "with_timestamps.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)

    def ages(delay: float) -> tuple[int, int]:
        time.sleep(delay)
        module = importlib.import_module("with_timestamps")
        return round(time.time() - module.wall), round(time.monotonic() - module.began)

    SimulatedWorld(1).run(lambda world: world.host("app").run(ages, 500))
    assert min(SimulatedWorld(1).run(lambda world: world.host("app").run(ages, 0))) >= 1


@pytest.mark.parametrize("clock", ["time", "monotonic"])
def test_wait_of_a_thread_never_seems_shorter_than_its_timeout(clock: str) -> None:
    def program() -> None:
        for seconds in (0.01, 0.05, 0.1, 0.3, 0.7) * 3:
            for wait in (
                time.sleep,
                threading.Event().wait,
                lambda seconds: asyncio.run(asyncio.sleep(seconds)),
            ):
                started_at = getattr(time, clock)()
                wait(seconds)
                assert getattr(time, clock)() - started_at >= seconds

    SimulatedWorld(1).run(lambda world: world.host("a").run(program))


def test_asyncio_does_not_spin_at_the_exact_time_of_a_timer() -> None:
    async def test(world: SimulatedWorld) -> float:
        await world.host("app").run(lambda: asyncio.run(asyncio.sleep(1)))
        return world.now

    assert SimulatedWorld(1).run(test) == 1


def test_first_import_does_not_change_the_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "with_jitter.py").write_text("import random\njitter = random.Random()")
    monkeypatch.syspath_prepend(tmp_path)
    first, again = (result_of(lambda: (importlib.import_module("with_jitter"), uuid.uuid4())) for _ in "12")
    del sys.modules["with_jitter"]
    assert first == again


def test_each_host_has_its_own_name_and_process_id() -> None:
    async def identity() -> tuple[str, int]:
        return socket.gethostname(), os.getpid()

    found = SimulatedWorld(7, clients=2).run(lambda world: world.run_clients(identity))
    assert found == [("c1", 2001), ("c2", 3001)]


async def future() -> None:
    asyncio.set_event_loop(None)  # otherwise Python 3.12 and 3.13 create a loop, with a warning
    await asyncio.Future()


async def in_nursery() -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(asyncio.sleep, 1)


@pytest.mark.parametrize("program", [lambda: asyncio.sleep(1), lambda: asyncio.sleep(0), future, in_nursery])
def test_asyncio_code_fails_with_advice(program: Callable[[], Awaitable[None]]) -> None:
    with pytest.raises(Escape, match=r"asyncio code ran without its event loop.*asyncio\.run"):
        SimulatedWorld(7).run(lambda world: world.host("web").run(program))


def test_basic_config_works_and_the_run_restores_the_root_logger(monkeypatch: pytest.MonkeyPatch) -> None:
    def program() -> str:
        logging.basicConfig(filename="log", level=logging.INFO, format="%(message)s")
        logging.info("started")
        return Path("log").read_text()

    level = logging.root.level
    monkeypatch.setattr(logging.root, "handlers", [])  # without those of pytest
    assert run(program)[0] == "started\n"
    assert (logging.root.level, logging.root.handlers) == (level, [])


TENANT = ContextVar("tenant", default="unset")


@pytest.mark.parametrize("is_async", [False, True])
def test_program_starts_and_restarts_with_empty_context_variables(is_async: bool) -> None:
    seen = []

    def in_thread() -> None:
        seen.append(TENANT.get())
        TENANT.set("program")
        time.sleep(100)

    async def on_trio() -> None:
        seen.append(TENANT.get())
        TENANT.set("program")
        await trio.sleep(100)

    async def test(world: SimulatedWorld) -> None:
        TENANT.set("test")
        world.host("app", on_trio if is_async else in_thread)
        await trio.sleep(1)
        with world.crash("app"):
            await trio.sleep(1)
        await trio.sleep(5)
        seen.append(TENANT.get())

    SimulatedWorld(1).run(test)
    assert seen == ["unset", "unset", "test"]


def test_main_process_of_a_host_starts_with_empty_context_variables() -> None:
    sim = SimWorld(1)
    seen = []

    async def member(_: object) -> None:
        seen.append(TENANT.get())

    async def main() -> None:
        TENANT.set("test")
        await sim.start("n1", member).done.wait()

    sim.run(main)
    assert seen == ["unset"]


@pytest.mark.costly
@pytest.mark.parametrize("name", ["start", "stop", "move_to", "shift", "fixture.move_to", "fixture.shift"])
def test_time_machine_is_refused_during_a_run(name: str) -> None:
    travel = time_machine.travel(1000, tick=False)
    fixture = time_machine.TimeMachineFixture()
    with travel as traveller:
        calls: dict[str, Callable[[], object]] = {
            "start": lambda: time_machine.travel(0).start(),
            "stop": lambda: travel.stop(),
            "move_to": lambda: traveller.move_to(0),
            "shift": lambda: traveller.shift(1),
            "fixture.move_to": lambda: fixture.move_to(0),
            "fixture.shift": lambda: fixture.shift(1),
        }
        with pytest.raises(Escape, match=r"time_machine.* called from .*test_environment.*world\.skew"):
            run(calls[name])
        fixture.stop()
        assert time.time() == 1000


def test_travel_that_began_before_a_run_does_not_reach_its_hosts() -> None:
    def read_clocks() -> tuple[datetime, float]:
        time.sleep(60)
        return datetime.now(UTC), time.time()

    expected = run(read_clocks)
    with time_machine.travel(0):
        assert run(read_clocks) == expected
