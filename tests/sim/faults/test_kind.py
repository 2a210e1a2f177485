"""The record of a kind of fault has all its properties, so a copy under another name is treated alike."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import get_args

import pytest
import trio

from tercet import Fault, SimulatedWorld
from tercet.sim.engine.seeds import stream
from tercet.sim.faults.catalog import KINDS, parse_kinds
from tercet.sim.faults.kind import REGISTERED, Subject, Symptom
from tercet.sim.search.baselines import BaselinePool
from tercet.sim.search.budget import Shard
from tercet.sim.search.fault_lengths import choose_fault_lengths
from tercet.sim.search.placement import FaultPlacer
from tercet.sim.search.plan import TestPlan, choose_preemption, read_plan
from tercet.sim.search.point_coverage import PointCoverage
from tercet.sim.search.runs import SimulationResult, WorldConfig, run_test
from tercet.sim.search.shrinking import shrink
from tercet.sim.search.stages import stages_for
from tercet.sim.shrink import ObservedFaults, simpler_kinds

COPY = "freeze"


@pytest.fixture(autouse=True)
def copy_of_pause() -> Iterator[None]:
    REGISTERED[COPY] = KINDS["pause"]
    yield
    del REGISTERED[COPY]


def serve() -> None:
    with socket.create_server(("0.0.0.0", 7)) as listener, Path("log").open("ab", buffering=0) as log:
        while True:
            with suppress(OSError), listener.accept()[0] as connection:
                log.write(connection.recv(100))
                os.fsync(log.fileno())
                time.sleep(0.01)
                connection.sendall(b"ok")


def write_under_lease() -> None:
    expires_at = time.monotonic() + 3
    time.sleep(0.1)
    with socket.create_connection(("db", 7)) as connection:
        connection.sendall(b"set x")
        connection.recv(2)
    assert time.monotonic() < expires_at


async def client_and_server(world: SimulatedWorld) -> None:
    world.host("db", serve)
    world.host("db", trio.sleep_forever)
    await world.host("app").run(write_under_lease)


run = partial(run_test, client_and_server, WorldConfig(members=0, clients=0, limit=60))


def planned_with(name: str, baseline: SimulationResult) -> str:
    """Return the stages, faults and simpler faults that a search with one kind plans, as text."""
    placer = FaultPlacer(baseline, [name], members=0, longest_fault_seconds=2)
    schedules = [placer.generate_schedule(stream(seed, "schedule")) for seed in range(10)]
    pool = BaselinePool([name], choose_fault_lengths(baseline, None), PointCoverage())
    pool.add(baseline, Shard())
    at_requests = [attempt.faults for attempt in pool.at_requests]
    preemptions = [choose_preemption(stream(seed, "mode"), [name], may_delay=True) for seed in range(10)]
    simpler = simpler_kinds(TestPlan(0, schedules[0][:1]), ObservedFaults(), baseline.hosts, KINDS)
    return repr((stages_for(baseline, [name], "posix"), schedules, at_requests, preemptions, list(simpler)))


def test_copy_of_each_kind_is_placed_and_simplified_like_the_original() -> None:
    baseline = run(TestPlan())
    assert baseline.sent.requests
    for name, kind in list(KINDS.items()):
        if kind.acts_on == "file call":  # the simulated disk implements these by name
            continue
        REGISTERED[COPY] = kind
        assert planned_with(COPY, baseline).replace(COPY, name) == planned_with(name, baseline), name


@pytest.mark.parametrize("name", ["pause", COPY])
def test_pause_is_sometimes_lengthened(name: str) -> None:
    placer = FaultPlacer(run(TestPlan()), [name], members=0)
    schedule = (Fault(0, name, 200, ("app",)),)
    durations = {placer.maybe_lengthen_fault(schedule, seed, 9000)[0].duration for seed in range(40)}
    assert durations == {200, 9000}


@pytest.mark.parametrize("name", ["pause", COPY])
def test_pause_is_excluded_and_rejected(name: str) -> None:
    assert name in parse_kinds("all,-kill")
    assert name not in parse_kinds("all,-pause")

    async def test(world: SimulatedWorld) -> None:
        world.host("app", trio.sleep_forever)
        with pytest.raises(ValueError, match="target"):
            world.inflict(name)
        with pytest.raises(ValueError, match="pause the sender"):
            world.play([Fault(0, name, 200, ("c1",), event="send", host="app", is_before=True)])
        world.play([Fault(0, name, 200, ("app",), event="send", host="app", is_before=True)])

    SimulatedWorld(1, clients=1).run(test)


@pytest.mark.costly
@pytest.mark.parametrize("name", ["pause", COPY])
def test_pause_shrinks_to_the_length_of_the_lease(name: str) -> None:
    failure = run(read_plan(f"0,{name}@10+200:db,{name}@0+20000:app~send1:app"))
    [fault] = shrink(run, failure, kinds=[name]).plan.schedule
    assert (fault.kind, fault.targets, fault.duration) == (name, ("app",), 2900)


def test_records_have_only_known_values() -> None:
    for name, kind in KINDS.items():
        assert kind.acts_on in (None, *get_args(Subject)), name
        assert kind.symptom in (None, *get_args(Symptom)), name
        assert {*kind.simpler, *kind.for_programs} <= set(KINDS), name
        if kind.aimed_as:
            original = KINDS[kind.aimed_as]
            assert (original.aimed_as, original.targets) == (kind.aimed_as, kind.targets), name
