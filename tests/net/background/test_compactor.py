"""Tests for auto compaction, in virtual time."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import trio

from tercet.core import rpc_errors
from tercet.core.machine import ApplyResult, Command
from tercet.core.mvcc.record import Event, make_record, make_tombstone
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.background.compactor import Compactor
from tercet.net.replica.pending import Done
from tercet.net.world import World

from tests.support.net.idle_replica import (
    Responder,
    idle_replica,
    set_leading,
)
from tests.support.simulated_host import run_in_world

HOUR = 3600.0


class Member:
    """A leader whose revision grows by 1 per second. Records its compactions."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.replica = idle_replica(world, is_leader=True)
        Responder(self.replica, self.on_proposal)
        self.fails = False
        self.compacted: list[tuple[float, int]] = []

    async def grow(self) -> None:
        while True:
            await self.world.clock.sleep(1.0)
            self.replica.machine.store.revision += 1

    def on_proposal(self, kind: int, payload: bytes, done: Done) -> None:
        assert kind == Command.COMPACTION
        if self.fails:
            done(rpc_errors.TIMEOUT)
            return
        revision = rpc.CompactionRequest.FromString(payload).revision
        self.compacted.append((round(self.world.clock.monotonic()), revision))
        done(ApplyResult(1, 1, 1))


def run(
    mode: str, retention: float, seconds: float, *, leads_from: float = 0.0, fails: bool = False
) -> Member:
    """Run a compactor for ``seconds``. The member's ``compacted`` lists (elapsed seconds, revision)."""

    async def body(world: World) -> Member:
        member = Member(world)
        set_leading(member.replica, leads_from == 0.0)
        member.fails = fails
        began = world.clock.monotonic()
        world.disk.make_dirs("/data/member")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(member.grow)
            nursery.start_soon(Compactor(world, member.replica, "/data", mode, retention).run)
            await world.clock.sleep(leads_from)
            set_leading(member.replica, True)
            member.fails = False
            await world.clock.sleep(seconds - leads_from)
            nursery.cancel_scope.cancel()
        member.compacted = [(round(at - began), revision) for at, revision in member.compacted]
        return member

    return run_in_world(body)


def test_periodic_mode_retains_one_period_and_compacts_once_per_period() -> None:
    done = run("periodic", 600.0, 2500.0).compacted
    assert [at for at, _ in done] == [600, 1200, 1800, 2400]
    assert all(abs(at - revision - 600) <= 62 for at, revision in done)


@pytest.mark.costly
def test_long_period_compacts_hourly_after_the_first_period() -> None:
    done = run("periodic", 3 * HOUR, 6.5 * HOUR).compacted
    assert [at / HOUR for at, _ in done] == [3, 4, 5, 6]
    assert all(abs(at - revision - 3 * HOUR) <= 362 for at, revision in done)


def test_revision_mode_compacts_every_five_minutes() -> None:
    done = run("revision", 1000, 2000.0).compacted
    assert [at for at, _ in done] == [1200, 1500, 1800]
    assert all(abs(at - revision - 1000) <= 2 for at, revision in done)


def test_only_the_leader_compacts_and_failures_are_retried() -> None:
    assert run("revision", 100, 1000.0, leads_from=650.0).compacted[0][0] == 900
    assert run("periodic", 600.0, 1000.0, leads_from=700.0).compacted[0][0] in (720, 721)
    assert run("periodic", 600.0, 1000.0, leads_from=650.0, fails=True).compacted[0][0] == 660


@pytest.mark.costly
def test_zero_retention_disables_compaction() -> None:
    assert run("periodic", 0.0, 10 * HOUR).compacted == []


def run_with_restarts(
    mode: str, retention: float, uptime: float, starts: int, between: Callable[[World], None] = lambda _: None
) -> list[tuple[float, int]]:
    """Start a compactor ``starts`` times for ``uptime`` seconds, and return (elapsed seconds, revision)."""

    async def body(world: World) -> list[tuple[float, int]]:
        member = Member(world)
        began = world.clock.monotonic()
        world.disk.make_dirs("/data/member")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(member.grow)
            for _ in range(starts):
                with world.clock.timeout(uptime):
                    await Compactor(world, member.replica, "/data", mode, retention).run()
                between(world)
            nursery.cancel_scope.cancel()
        return [(at - began, revision) for at, revision in member.compacted]

    return run_in_world(body)


@pytest.mark.costly
@pytest.mark.parametrize("uptime", [25.0, 250.0], ids=["less than a step", "several steps"])
def test_periodic_mode_compacts_across_restarts_and_never_early(uptime: float) -> None:
    done = run_with_restarts("periodic", 600.0, uptime, starts=int(2000 / uptime))
    assert done[-1][1] > 600
    assert all(at - revision >= 600 - 2 for at, revision in done)  # revision 1 is current from second 0


def test_revision_mode_compacts_across_restarts() -> None:
    assert run_with_restarts("revision", 100, uptime=100.0, starts=6)


def test_damaged_samples_restart_the_timer() -> None:
    def damage(world: World) -> None:
        path = "/data/member/revision-samples"
        world.disk.write_atomic(path, world.disk.read(path)[:-1] + b"\xff")

    assert run_with_restarts("periodic", 600.0, uptime=400.0, starts=3, between=damage) == []


@pytest.mark.parametrize(
    ("writes", "compacted"),
    [
        ("a=1 b=1 a=1", []),
        ("a=600 b=600 c=1 d=1", [2]),
        ("a=600 b=600 c=600 d=1", [3]),
        ("a=2000 b=1 a=0 c=1", [4]),  # a deletion keeps the old value
        ("b=1 a=2000 a=1 c=1", [3]),  # an update counts with its new value
    ],
)
def test_start_near_the_quota_retains_the_latest_writes(writes: str, compacted: list[int]) -> None:
    async def body(world: World) -> list[int]:
        member = Member(world)
        store = member.replica.machine.store
        for write in writes.encode().split():
            key, size = write.split(b"=")
            revision = store.revision + 1
            record = make_record(key, revision, revision, 0, 1, bytes(int(size)), 0)
            store.advance(
                (Event(record if int(size) else make_tombstone(key, revision, 0), store.latest(key)),)
            )
        compactor = Compactor(world, member.replica, "/data", "periodic", HOUR)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(compactor.run_near_quota, 16_000, lambda: 10_000)
            await world.clock.sleep(1)
            compactor.on_commit()
            await world.clock.sleep(1)
            nursery.cancel_scope.cancel()
        return [revision for _, revision in member.compacted]

    assert run_in_world(body) == compacted


@pytest.mark.parametrize(
    ("sizes", "is_leader", "compacted"),
    [
        ([7000, 8000, 9000, 10_000], True, [3, 4]),
        ([7000, 8000, 9000, 10_000], False, []),
        ([5000, 6000, 7000, 8000], True, []),  # at most half of the quota
        ([7000, 8000, 9000, 9500, 9999], True, [3]),  # too little growth for a sample
        ([7000, 8000, 9000, 8100, 9100], True, [3, 4]),  # growth counts from the lowest size
    ],
)
def test_leader_compacts_to_the_previous_sample_above_half_of_the_quota(
    sizes: list[int], is_leader: bool, compacted: list[int]
) -> None:
    """The first size is that of revision 2, and each further one that of the next revision."""

    async def body(world: World) -> list[int]:
        member = Member(world)
        set_leading(member.replica, is_leader)
        store = member.replica.machine.store
        compactor = Compactor(world, member.replica, "/data", "periodic", HOUR)
        size = 0
        async with trio.open_nursery() as nursery:
            nursery.start_soon(compactor.run_near_quota, 16_000, lambda: size)
            await world.clock.sleep(1)
            for size in sizes:  # noqa: B007
                store.revision += 1
                compactor.on_commit()
                await world.clock.sleep(1)
                if member.compacted:
                    _, store.compacted = member.compacted[-1]
            nursery.cancel_scope.cancel()
        return [revision for _, revision in member.compacted]

    assert run_in_world(body) == compacted
