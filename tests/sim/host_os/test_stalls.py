"""Stalls of one thread or process, and the time that file calls and process starts take."""

from __future__ import annotations

import asyncio
import os
import sqlite3
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path

import pytest

import tercet
from tercet.sim.host_os import preemption
from tercet.sim.search.plan import read_plan
from tercet.sim.testbed.world import SimulatedWorld


def stalled_call() -> None:
    threading.Lock().acquire()


SITE = f"test_stalls.py:{stalled_call.__code__.co_firstlineno + 1}:acquire"


@pytest.mark.parametrize(("kind", "sibling"), [("stall-thread", 1), ("stall-process", 3.25)])
def test_stall_holds_back_a_thread_or_its_process_but_no_other_process(kind: str, sibling: int) -> None:
    woke: dict[str, float] = {}

    async def test(world: SimulatedWorld) -> None:
        def sleep(name: str) -> None:
            time.sleep(1)
            woke[name] = world.now

        def program() -> None:
            thread = threading.Thread(target=sleep, args=("sibling",))
            thread.start()
            time.sleep(0.25)
            stalled_call()
            woke["stalled"] = world.now
            thread.join()

        first = world.host("a").start(program)
        await world.host("a").run(time.sleep, 0.5)
        await world.host("a").run(sleep, "other")
        await world.wait_until_healed()
        assert world.now >= 3
        await first.wait()

    text = f"0,{kind}:a/1=3000000~{SITE}"
    assert str(read_plan(text)) == text
    SimulatedWorld(0, schedule=read_plan(text).schedule).run(test)
    assert woke == {"stalled": 3.25, "sibling": sibling, "other": 1.5}


def test_no_stall_starts_after_healing() -> None:
    async def test(world: SimulatedWorld) -> float:
        await world.wait_until_healed()
        for program in [world.host("a").start(stalled_call) for _ in range(2)]:
            await program.wait()
        return world.now

    schedule = read_plan(f"0,stall-thread:a/1=3000000~{SITE}").schedule
    assert SimulatedWorld(0, schedule=schedule).run(test) == 0


def test_thread_of_tercets_client_stalls_only_with_its_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(preemption, "_THREAD_STALL_PROBABILITY", 1.0)
    monkeypatch.setattr(preemption, "_STALL_PROBABILITIES", (1.0,))
    monkeypatch.setattr(preemption, "_STALLS_MAX", 20)

    async def program() -> None:
        async with tercet.connect("http://n1:2379", timeout=60):
            pass

    async def test(world: SimulatedWorld) -> None:
        await world.host("a").run(lambda: asyncio.run(program()))

    world = SimulatedWorld(0, preempt=preemption.Preempt.CALLS | preemption.Preempt.STALLS)
    world.run(test)
    stalls = [fault for fault in world._kernel.preemptor.fired if fault.is_stall]
    assert {stall.kind for stall in stalls if stall.thread > 1} == {"stall-process"}
    assert {stall.kind for stall in stalls if stall.thread == 1} == {"stall-thread"}


def report_of(worker: Callable[[list[int]], None], faults: str) -> str:
    """Return the report of a search in which two processes run ``worker``, which must fail."""

    @tercet.simulate(faults=faults, seeds=200)
    async def test(world: SimulatedWorld) -> None:
        owners: list[int] = []
        for program in [world.host("a").start(worker, owners) for _ in range(2)]:
            await program.wait()

    with pytest.raises(AssertionError, match="two owners") as caught:
        test()
    return caught.value.__notes__[-1]


@pytest.mark.costly
def test_search_stalls_the_holder_of_a_lock_that_expires() -> None:
    def worker(owners: list[int]) -> None:
        for _ in range(10):  # after that, the holder must be dead
            with suppress(FileExistsError):
                os.mkdir("lock")
                break
            time.sleep(0.1)
        owners.append(1)
        Path("data").touch()
        assert owners == [1], "two owners"
        owners.clear()
        with suppress(FileNotFoundError):
            os.rmdir("lock")

    assert "stall-" in report_of(worker, "pause")


@pytest.mark.nightly
def test_search_without_faults_finds_a_race_between_two_sql_statements() -> None:
    def worker(owners: list[int]) -> None:
        with closing(sqlite3.connect("db", isolation_level=None)) as db:
            db.execute("create table if not exists job as select 0 as taken")
            if db.execute("select taken from job").fetchall() == [(0,)]:
                db.execute("update job set taken = 1")
                owners.append(1)
        assert len(owners) <= 1, "two owners"

    assert "preempt" in report_of(worker, "none")


@pytest.mark.parametrize("seed", range(4))
def test_successive_processes_and_file_calls_see_later_times(seed: int) -> None:
    times: list[int] = []

    def program() -> int:
        times.append(time.time_ns() // 1000)
        Path("file").write_text("x")
        times.append(time.time_ns() // 1000)
        Path("file").read_text()
        times.append(time.time_ns() // 1000)
        return os.stat("file").st_mtime_ns

    async def test(world: SimulatedWorld) -> list[int]:
        return [await world.host(name).run(program) for name in "aaba"]

    modified = SimulatedWorld(seed).run(test)
    assert times == sorted(set(times))
    assert modified == sorted(set(modified))
