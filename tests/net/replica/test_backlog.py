"""Tests that a member which cannot save fast enough accepts no further entries, and catches up afterwards."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager

import pytest
import trio

from tercet.core.command import Command, encode_command
from tercet.core.raft.log import ENTRY_OVERHEAD_BYTES
from tercet.core.raft.types import (
    AppendReply,
    AppendRequest,
    Entry,
    HeartbeatReply,
    HeartbeatRequest,
    ProposeRequest,
)
from tercet.core.rpc_errors import NOT_PROPOSED
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.replica.replica import Replica
from tercet.sim.cluster import Cluster
from tercet.sim.faults.knobs import override_knobs
from tercet.sim.world.world import SimWorld

from tests.support.net.replica_bench import TIMEOUT, Bench, on_bench, put
from tests.support.simulated_cluster import in_cluster

LIMIT = 10_000
VALUE = 2_000
#: The limit, and the entries of the iteration that reaches it.
BOUND = LIMIT + 2 * (VALUE + ENTRY_OVERHEAD_BYTES)


@pytest.fixture(autouse=True)
def small_backlog() -> Iterator[None]:
    with override_knobs({"backlog.unsaved_bytes_max": LIMIT}):
        yield


def roles(cluster: Cluster) -> tuple[str, str, str]:
    """Return the leader and the two followers."""
    leader = cluster.leader()
    assert leader is not None
    first, second = (name for name in cluster.names if name != leader)
    return leader, first, second


def unsaved_log_bytes(cluster: Cluster, name: str) -> int:
    """Return the data in a member's log that its backend lacks."""
    log = cluster.replicas[name].state.log
    saved_index = cluster.parts[name].committer.meta.index
    return sum(len(entry.data) for entry in log.entries(saved_index + 1, log.last_index))


async def write(cluster: Cluster, name: str, count: int, value_bytes: int = VALUE) -> None:
    """Put ``count`` values, one after the other, through the member ``name``."""
    async with cluster.client("c1", (cluster.client_url(name),), request_timeout=10) as client:
        for number in range(count):
            await client.put(b"key%d" % number, bytes(value_bytes))


@asynccontextmanager
async def stalled_backend(sim: SimWorld, cluster: Cluster, name: str) -> AsyncIterator[None]:
    """Keep a member from committing its backend, as the copy of a defragmentation does."""
    disk = sim.hosts[name].disk
    async with cluster.parts[name].committer._busy:
        disk.busy_until = 1 << 62  # the checkers then set no deadline for the commit
        yield
        disk.busy_until = sim.engine.now


def count_installs(replica: Replica) -> list[int]:
    """Return a list that gains an element whenever ``replica`` installs a snapshot."""
    installs: list[int] = []
    replica.on_installed.append(installs.append)
    return installs


@pytest.mark.costly
@pytest.mark.parametrize(("retention_bytes", "snapshots"), [(1 << 20, 0), (30_000, 1)])
def test_follower_with_a_stalled_backend_pauses_and_catches_up(retention_bytes: int, snapshots: int) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader, slow, _ = roles(cluster)
        term = cluster.replicas[leader].term
        installs = count_installs(cluster.replicas[slow])
        async with stalled_backend(sim, cluster, slow):
            await write(cluster, leader, 6)
            await sim.sleep(0.3)
            for _ in range(6):
                await write(cluster, leader, 6)
                await sim.sleep(0.5)
            assert LIMIT // 2 < unsaved_log_bytes(cluster, slow) < BOUND
            assert cluster.replicas[slow].fitness.verdict.is_paused
            log = cluster.replicas[leader].state.log
            assert (log.last_index - log.base_index) * VALUE < retention_bytes
            assert not cluster.parts[leader].committer._retention._tracked  # no snapshot is sent yet
        await sim.sleep(4)
        assert cluster.replicas[slow].applied_index == cluster.replicas[leader].applied_index
        assert len(installs) == snapshots
        assert cluster.replicas[slow].term == term

    with override_knobs({"commit.pause_retention_bytes": retention_bytes}):
        in_cluster(test, snapshot_count=5, snapshot_catchup_entries=3, limits={"max_append_bytes": VALUE})


@pytest.mark.costly
def test_leader_with_a_stalled_backend_holds_forwarded_writes_and_hands_over() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        slow, follower, _ = roles(cluster)
        async with stalled_backend(sim, cluster, slow), trio.open_nursery() as nursery:
            nursery.start_soon(write, cluster, follower, 20)  # none of them fails
            await sim.sleep(1.5)
            assert cluster.leader() == slow
            assert LIMIT // 2 < unsaved_log_bytes(cluster, slow) < BOUND
            async with cluster.client("c2", (cluster.client_url(slow),)) as client:
                assert (await client.get(b"key0")).kvs  # a linearizable read
        assert cluster.leader() != slow
        assert unsaved_log_bytes(cluster, slow) < BOUND

    in_cluster(test)


@pytest.mark.costly
def test_paused_follower_votes_and_the_new_leader_commits_once_it_resumes() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader, slow, other = roles(cluster)
        async with stalled_backend(sim, cluster, slow):
            await write(cluster, leader, 10)
            cluster.shut_down(leader)
            await sim.sleep(5)
            assert cluster.leader() == other
        await write(cluster, other, 1)

    in_cluster(test)


@pytest.mark.costly
def test_entries_larger_than_the_limit_are_replicated() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await write(cluster, roles(cluster)[1], 5, value_bytes=3 * LIMIT)

    in_cluster(test)


@pytest.mark.costly
def test_follower_stops_applying_puts_that_copy_a_value() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader, slow, _ = roles(cluster)
        await write(cluster, leader, 1, value_bytes=LIMIT // 2)
        await sim.sleep(2)
        copy = rpc.PutRequest(key=b"key0", ignore_value=True).SerializeToString()
        async with stalled_backend(sim, cluster, slow):
            for _ in range(20):  # in one AppendEntries
                cluster.replicas[leader].requests.propose(Command.PUT, copy, lambda _: None)
            await sim.sleep(1)
            assert cluster.replicas[slow].machine.counters.unsaved_kept_bytes == LIMIT
        await sim.sleep(12)
        assert cluster.replicas[slow].applied_index == cluster.replicas[leader].applied_index

    in_cluster(test)


def append(term: int, previous: tuple[int, int], commit_index: int = 0, size: int = VALUE) -> AppendRequest:
    """Return a request of leader 2 with one put, which follows the entry ``previous`` (index, term)."""
    index, previous_term = previous
    data = encode_command(Command.PUT, 2, index + 1, put(b"key", bytes(size)))
    return AppendRequest(
        sender=2, to=1, term=term, prev_log_index=index, prev_log_term=previous_term,
        entries=(Entry(term, index + 1, data),), leader_commit=commit_index,
    )  # fmt: skip


async def is_paused(bench: Bench) -> bool:
    """Return what the member reports in response to a heartbeat."""
    bench.receive(HeartbeatRequest(sender=2, to=1, term=bench.replica.term, leader_commit=0))
    await bench.settle()
    (reply,) = bench.sent.take(HeartbeatReply)
    return bool(reply.is_paused)


def test_follower_with_a_stalled_wal_pauses() -> None:
    async def test(bench: Bench) -> None:
        bench.storage.hold()
        for index in range(20):
            bench.receive(append(1, (index, min(index, 1))))
            await bench.settle()
        assert bench.replica.state.log.last_index == 5
        assert await is_paused(bench)
        bench.storage.gate.set()
        await bench.settle()
        assert not await is_paused(bench)

    on_bench(test, members=3)


@pytest.mark.parametrize("previous", [(1, 1), (0, 0)], ids=["commits them", "replaces them"])
def test_uncommitted_entries_do_not_keep_out_the_entry_of_a_new_leader(previous: tuple[int, int]) -> None:
    async def test(bench: Bench) -> None:
        bench.receive(append(1, (0, 0), size=2 * LIMIT))
        await bench.settle()
        assert not await is_paused(bench)
        bench.receive(append(2, previous, size=0))
        await bench.settle()
        assert bench.sent.take(AppendReply)[-1].match_index == previous[0] + 1
        assert bench.replica.state.log.last_term == 2
        assert (bench.replica.backlog.size_bytes > LIMIT) == (previous == (1, 1))

    on_bench(test, members=3)


def test_proposal_that_waits_for_room_until_its_deadline_fails_definitely() -> None:
    async def test(bench: Bench) -> None:
        bench.put(b"large", bytes(LIMIT))
        await bench.settle()
        bench.put(b"late")
        await bench.world.clock.sleep(TIMEOUT + 0.5)
        assert bench.outcomes[1] is NOT_PROPOSED

    on_bench(test, max_request_bytes=2 * LIMIT)


def test_leader_without_acknowledgments_bounds_its_log_and_the_forwarded_proposals() -> None:
    async def test(bench: Bench) -> None:
        await bench.lead()
        for sequence in range(1, 21):
            data = encode_command(Command.PUT, 2, sequence, put(b"key", bytes(VALUE)))
            bench.receive(ProposeRequest(sender=2, to=1, term=1, entries=(data,)))
            await bench.settle()
        assert bench.replica.state.log.last_index == 1 + 5
        bench.acknowledge(6)
        await bench.settle()
        bench.replica.mark_saved(6)
        await bench.settle()
        assert bench.replica.state.log.last_index == 1 + 5 + 3  # the others were dropped

    with override_knobs({"propose.forwarded_bytes_max": 3 * VALUE}):
        on_bench(test, members=3)
