"""Tests for the replica's backpressure limits, as seen by clients of simulated clusters."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from tercet.core.errors import OutcomeUnknown
from tercet.core.raft.types import HeartbeatReply
from tercet.core.rpc_errors import RpcError, Status
from tercet.net.client.rpc.client import RpcClient
from tercet.net.common.wakeup import Waker
from tercet.net.replica.inbox import Inbox
from tercet.sim.cluster import Cluster
from tercet.sim.world.world import SimWorld

from tests.support.simulated_cluster import in_cluster

Test = Callable[[SimWorld, Cluster, str, list[str]], Awaitable[None]]

VALUE = bytes(1000)
SLOW_NS = 2_000_000_000  # an fsync takes 1 to 3 s
NORMAL_NS = 1_000_000
REJECTED = (Status.RESOURCE_EXHAUSTED, "etcdserver: too many requests")


def with_roles(test: Test, **options: Any) -> None:
    """Run ``test`` against 3 members, passing it the leader and the followers."""

    async def main(sim: SimWorld, cluster: Cluster) -> None:
        await sim.sleep(1)  # let every member publish its name
        leader = cluster.leader()
        assert leader is not None
        await test(sim, cluster, leader, [name for name in cluster.names if name != leader])

    in_cluster(main, **options)


@contextmanager
def slow_disks(sim: SimWorld, names: Sequence[str]) -> Iterator[None]:
    """Make these members' fsyncs take at least 1 second within the block."""
    for name in names:
        sim.host(name).disk.sync_latency_ns = SLOW_NS
    yield
    for name in names:
        sim.host(name).disk.sync_latency_ns = NORMAL_NS


def url(name: str) -> tuple[str]:
    return (f"http://{name}:2379",)


class Puts:
    """Issues overlapping puts and records their results and timing."""

    def __init__(self, sim: SimWorld, client: RpcClient) -> None:
        self.sim = sim
        self.client = client
        self.done: list[int] = []
        self.rejected: dict[int, tuple[int, str]] = {}
        self.slowest_rejection = 0.0

    async def run(self, nursery: trio.Nursery, numbers: range) -> None:
        for number in numbers:
            nursery.start_soon(self._put, number)
            await self.sim.sleep(0.02)

    async def _put(self, number: int) -> None:
        started = self.sim.now
        try:
            await self.client.put(b"%d" % number, VALUE)
            self.done.append(number)
        except RpcError as error:
            self.rejected[number] = (error.code, error.message)
            self.slowest_rejection = max(self.slowest_rejection, self.sim.now - started)

    async def check(self, took: range, total: int) -> None:
        """Check that ``took`` puts committed, and that the rest were rejected promptly with no effect."""
        assert len(self.done) in took
        assert sorted([*self.done, *self.rejected]) == list(range(total))
        assert set(self.rejected.values()) <= {REJECTED}
        assert self.slowest_rejection < 0.1
        for number in range(total):
            there = (await self.client.get(b"%d" % number)).kvs
            assert bool(there) == (number in self.done), number


@pytest.mark.costly
def test_leader_rejects_writes_beyond_the_uncommitted_limit() -> None:
    """The followers acknowledge heartbeats, so the leader stays, but their slow disks block commits."""

    async def test(sim: SimWorld, cluster: Cluster, leader: str, others: list[str]) -> None:
        def uncommitted() -> int:
            leadership = cluster.states[leader].leadership
            assert leadership is not None
            return leadership.uncommitted_bytes

        cluster.replicas[leader].limits.waiting_bytes = 10_000  # rejected puts must not count
        async with cluster.client("c1", url(leader)) as client:
            puts = Puts(sim, client)
            async with trio.open_nursery() as nursery:
                with slow_disks(sim, others):
                    await puts.run(nursery, range(20))
                    assert len(puts.rejected) == 16 and puts.done == []
                    assert 4000 < uncommitted() <= 5000
            await puts.check(range(4, 5), 20)
            assert uncommitted() == 0
            assert cluster.replicas[leader].requests.failed_proposals == 16
            assert cluster.leader() == leader
            await client.put(b"k", VALUE)

    with_roles(test, max_uncommitted_bytes=5000)


@pytest.mark.costly
def test_forwarded_write_beyond_the_limit_times_out_without_effect() -> None:
    """As in etcd, the leader does not notify the follower."""

    async def test(sim: SimWorld, cluster: Cluster, leader: str, others: list[str]) -> None:
        async with cluster.client("c1", url(leader)) as client, cluster.client("c2", url(others[0])) as there:
            puts = Puts(sim, client)
            async with trio.open_nursery() as nursery:
                with slow_disks(sim, others):
                    await puts.run(nursery, range(6))
                    with pytest.raises(OutcomeUnknown):
                        await there.put(b"forwarded", VALUE, timeout=0.5)
            await sim.sleep(5)
            assert (await client.get(b"forwarded")).kvs == ()
            await there.put(b"forwarded", VALUE)

    with_roles(test, max_uncommitted_bytes=5000)


@pytest.mark.costly
def test_leader_limits_inflight_bytes_to_a_slow_follower() -> None:
    async def test(sim: SimWorld, cluster: Cluster, leader: str, others: list[str]) -> None:
        most: list[int] = []
        async with cluster.client("c1", url(leader)) as client:
            puts = Puts(sim, client)
            async with trio.open_nursery() as nursery:
                with slow_disks(sim, others):
                    for number in range(20):
                        await puts.run(nursery, range(number, number + 1))
                        leadership = cluster.states[leader].leadership
                        assert leadership is not None
                        most += [sum(peer.inflight_bytes) for peer in leadership.progress]
            await puts.check(range(20, 21), 20)
        assert 5000 <= max(most) < 5000 + len(VALUE) + 100

    with_roles(test, max_inflight_bytes=5000)


@pytest.mark.costly
def test_zero_uncommitted_limit_accepts_all_writes() -> None:
    async def test(sim: SimWorld, cluster: Cluster, leader: str, others: list[str]) -> None:
        async with cluster.client("c1", url(leader)) as client:
            puts = Puts(sim, client)
            async with trio.open_nursery() as nursery:
                with slow_disks(sim, others):
                    await puts.run(nursery, range(20))
            assert (sorted(puts.done), puts.rejected) == (list(range(20)), {})

    with_roles(test, max_uncommitted_bytes=0)


@pytest.mark.costly
def test_member_rejects_writes_when_apply_lags_too_far() -> None:
    """The followers form a quorum, but the leader applies only entries that are durable locally."""

    async def test(sim: SimWorld, cluster: Cluster, leader: str, others: list[str]) -> None:
        cluster.replicas[leader].limits.apply_gap = 5
        async with cluster.client("c1", url(leader)) as client:
            puts = Puts(sim, client)
            async with trio.open_nursery() as nursery:
                with slow_disks(sim, [leader]):
                    await puts.run(nursery, range(20))
                    assert puts.done == []
            await puts.check(range(6, 8), 20)
            assert cluster.leader() == leader

    with_roles(test)


@pytest.mark.costly
@pytest.mark.parametrize(("backlog", "admitted"), [(5, 8), (15, 15)])
def test_member_rejects_writes_once_a_long_backlog_is_late(backlog: int, admitted: int) -> None:
    """Three further writes arrive when the backlog has waited for 1.2 s. Ten entries are always allowed."""

    async def test(sim: SimWorld, cluster: Cluster, leader: str, others: list[str]) -> None:
        cluster.replicas[leader].limits.apply_gap = 100
        async with cluster.client("c1", url(leader)) as client:
            puts = Puts(sim, client)
            async with trio.open_nursery() as nursery:
                disk = sim.host(leader).disk
                disk.sync_latency_ns = 3_200_000_000  # 1.6 to 4.8 s, which is after the last write arrives
                await puts.run(nursery, range(backlog))
                disk.sync_latency_ns = NORMAL_NS
                await sim.sleep(1.2)
                await puts.run(nursery, range(backlog, backlog + 3))
                assert puts.done == []
            await puts.check(range(admitted, admitted + 1), backlog + 3)
            await client.put(b"after", VALUE)

    with_roles(test)


@pytest.mark.costly
def test_member_rejects_writes_beyond_the_pending_bytes_limit() -> None:
    async def test(sim: SimWorld, cluster: Cluster, leader: str, others: list[str]) -> None:
        follower = others[0]
        cluster.replicas[follower].limits.waiting_bytes = 3 * (len(VALUE) + 20)
        links = [*sim.network.links([follower], [leader]), *sim.network.links([leader], [follower])]
        async with cluster.client("c1", url(follower)) as client:
            puts = Puts(sim, client)
            for link in links:
                link.cut += 1
            async with trio.open_nursery() as nursery:
                await puts.run(nursery, range(10))
                for link in links:
                    link.cut -= 1
            await puts.check(range(3, 4), 10)

    with_roles(test)


def test_full_inbox_drops_only_the_excess_messages() -> None:
    """A lagging follower gets batches larger than the inbox; dropping them whole would stall catch-up."""
    dropped: list[int] = []
    probe = SimpleNamespace(count=lambda name, number: dropped.append(number))
    inbox = Inbox(SimpleNamespace(probe=probe, new_waker=Waker), messages_max=3)  # type: ignore[arg-type]
    messages = tuple(HeartbeatReply(sender=number, to=1, term=1, context=0) for number in range(5))
    inbox.deliver(messages)
    inbox.deliver(messages[3:])
    assert inbox.messages == list(messages[:3])
    assert dropped == [2, 2]
