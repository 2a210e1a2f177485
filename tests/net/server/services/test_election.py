"""Tests for the Election service: campaign, proclaim, resign and observe."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio
from google.protobuf.message import Message

from tercet.core.wire.proto import election_pb2 as electionpb
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.world import World

from tests.support.net.server.service_harness import FakeStream, FakeValueBackend, ServiceHarness
from tests.support.simulated_host import run_in_world

NOT_LEADER = (2, "election: not leader")


class Elections:
    """An Election client for a test member that has leases 1, 2 and 3."""

    def __init__(self, harness: ServiceHarness, nursery: trio.Nursery) -> None:
        self.harness = harness
        self._nursery = nursery
        for lease in (1, 2, 3):
            harness.request("Lease/LeaseGrant", rpc.LeaseGrantRequest(TTL=100, ID=lease))

    def open(self, method: str, request: Message, window: float = 1000) -> FakeStream:
        stream = self.harness.open(self._nursery, f"/v3electionpb.Election/{method}", window=window)
        stream.request(request)
        return stream

    def campaign(self, lease: int, value: bytes = b"v", name: bytes = b"e") -> FakeStream:
        return self.open("Campaign", electionpb.CampaignRequest(name=name, lease=lease, value=value))

    async def elect(self, lease: int, value: bytes = b"v") -> Any:
        return (await self.campaign(lease, value).response()).leader

    async def proclaim(self, leader: Any, value: bytes) -> Any:
        stream = self.open("Proclaim", electionpb.ProclaimRequest(leader=leader, value=value))
        await stream.finished.wait()
        return (await stream.response()).header.revision if stream.unread() else stream.status

    async def resign(self, leader: Any) -> int:
        revision: int = (
            await self.open("Resign", electionpb.ResignRequest(leader=leader)).response()
        ).header.revision
        return revision

    async def leader(self) -> Any:
        stream = self.open("Leader", electionpb.LeaderRequest(name=b"e"))
        await stream.finished.wait()
        return (await stream.response()).kv if stream.unread() else stream.status

    def observe(self, window: float = 1000) -> FakeStream:
        return self.open("Observe", electionpb.LeaderRequest(name=b"e"), window)


Test = Callable[[Elections], Awaitable[None]]


def with_elections(test: Test) -> None:
    """Run ``test`` with the services' background tasks running."""

    async def run(world: World) -> None:
        harness = ServiceHarness(world)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(harness.services.run)
            await world.clock.sleep(0.01)
            await test(Elections(harness, nursery))
            nursery.cancel_scope.cancel()

    run_in_world(run)


async def next_observed(stream: FakeStream) -> tuple[int, bytes, bytes]:
    """Return the revision, key and value of an observer's next response."""
    response = await stream.response()
    assert response.header.member_id == 101
    return response.header.revision, response.kv.key, response.kv.value


def test_leader_is_elected_proclaims_and_resigns() -> None:
    async def test(elections: Elections) -> None:
        assert await elections.leader() == (2, "election: no leader")
        response = await elections.campaign(1, b"a").response()
        assert response.header.revision == 2
        leader = response.leader
        assert (leader.name, leader.key, leader.rev, leader.lease) == (b"e", b"e/1", 2, 1)
        assert await elections.proclaim(leader, b"b") == 3
        kv = await elections.leader()
        assert (kv.value, kv.lease, kv.version) == (b"b", 1, 2)
        assert await elections.resign(leader) == 4
        assert await elections.leader() == (2, "election: no leader")

    with_elections(test)


def test_replaced_leader_cannot_proclaim_or_resign() -> None:
    async def test(elections: Elections) -> None:
        old = await elections.elect(1)
        await elections.resign(old)
        assert await elections.proclaim(old, b"x") == NOT_LEADER
        new = await elections.elect(1)  # the same key, created later
        assert await elections.proclaim(old, b"x") == NOT_LEADER
        assert await elections.resign(old) == 4
        assert (await elections.leader()).create_revision == new.rev == 4

    with_elections(test)


def test_request_without_a_leader_key_is_rejected() -> None:
    async def test(elections: Elections) -> None:
        expected = (2, '"leader" field must be provided')
        assert await elections.proclaim(None, b"x") == expected
        stream = elections.open("Resign", electionpb.ResignRequest())
        await stream.finished.wait()
        assert stream.status == expected

    with_elections(test)


def test_candidates_win_in_order_and_an_expired_session_never_wins() -> None:
    async def test(elections: Elections) -> None:
        first = await elections.elect(2)
        waiting = elections.campaign(3)
        await elections.harness.world.clock.sleep(0.01)
        last = elections.campaign(1)
        await elections.harness.world.clock.sleep(0.01)
        assert (waiting.unread(), last.unread()) == (0, 0)
        elections.harness.request("Lease/LeaseRevoke", rpc.LeaseRevokeRequest(ID=3))
        await waiting.finished.wait()
        assert (waiting.status, waiting.unread(), last.unread()) == (NOT_LEADER, 0, 0)
        await elections.resign(first)
        assert (await last.response()).leader.key == b"e/1"

    with_elections(test)


def test_repeated_campaign_keeps_its_position_and_updates_the_value() -> None:
    async def test(elections: Elections) -> None:
        first = await elections.elect(1, b"a")
        again = await elections.elect(1, b"b")
        assert again == first
        assert (await elections.leader()).value == b"b"

    with_elections(test)


def test_proclaim_without_a_lease_grants_a_new_one() -> None:
    async def test(elections: Elections) -> None:
        leader = await elections.elect(1)
        leader.lease = 0
        await elections.proclaim(leader, b"b")
        lease = (await elections.leader()).lease
        assert lease not in (0, 1) and lease in elections.harness.member.machine.lessor

    with_elections(test)


def test_observer_receives_every_leader_and_proclamation() -> None:
    async def test(elections: Elections) -> None:
        observer = elections.observe()
        await elections.harness.world.clock.sleep(0.01)
        assert observer.unread() == 0
        first = await elections.elect(1, b"a")
        assert await next_observed(observer) == (2, b"e/1", b"a")
        next_one = elections.campaign(2, b"b")
        await elections.harness.world.clock.sleep(0.01)  # until it is queued at revision 3
        await elections.proclaim(first, b"a2")
        assert await next_observed(observer) == (4, b"e/1", b"a2")
        late = elections.observe()
        assert await next_observed(late) == (4, b"e/1", b"a2")
        await elections.resign(first)
        await next_one.response()
        for stream in (observer, late):
            assert await next_observed(stream) == (5, b"e/2", b"b")
            assert stream.status is None

    with_elections(test)


def test_observer_misses_no_proclamation_in_a_burst() -> None:
    async def test(elections: Elections) -> None:
        leader = await elections.elect(1, b"0")
        observer = elections.observe()
        await next_observed(observer)
        for number in range(1, 50):  # without yielding to the observer
            elections.harness.put(leader.key, b"%d" % number, lease=1)
        assert [(await next_observed(observer))[2] for _ in range(49)] == [b"%d" % n for n in range(1, 50)]

    with_elections(test)


@pytest.mark.parametrize("many_events", [0, 100])
def test_idle_observer_outlives_a_compaction(many_events: int, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(elections: Elections) -> None:
        harness = elections.harness
        leader = await elections.elect(1)
        observer = elections.observe()
        await next_observed(observer)
        await harness.world.clock.sleep(0.01)
        for _ in range(3):
            harness.put(b"other")
        harness.request("KV/Compact", rpc.CompactionRequest(revision=5))
        monkeypatch.setattr("tercet.net.server.services.key_waiters._MANY_EVENTS", many_events)
        for value in (b"1", b"2"):
            harness.put(leader.key, value, lease=1)
        with trio.fail_after(1):
            assert [(await next_observed(observer))[2] for _ in range(2)] == [b"1", b"2"]

    with_elections(test)


def test_idle_observer_receives_each_value_that_arrives_in_a_snapshot() -> None:
    async def test(elections: Elections) -> None:
        harness = elections.harness
        key = (await elections.elect(1)).key
        observer = elections.observe()
        await next_observed(observer)
        await harness.world.clock.sleep(0.01)

        sender = ServiceHarness(harness.world)
        for value in (b"v", b"1", b"2"):
            sender.put(key, value)
        revision_before = harness.member.machine.revision
        harness.member.machine = sender.member.machine
        for listener in harness.member.on_installed:
            listener(revision_before)

        with trio.fail_after(1):
            assert [(await next_observed(observer))[2] for _ in range(2)] == [b"1", b"2"]

    with_elections(test)


def test_observe_ends_on_compaction_or_shutdown() -> None:
    async def test(elections: Elections) -> None:
        leader = await elections.elect(1)
        behind = elections.observe()
        await next_observed(behind)
        early = (2, "election: observe closed early")
        for _ in range(5):
            elections.harness.put(leader.key, lease=1)
        elections.harness.request("KV/Compact", rpc.CompactionRequest(revision=6))
        await behind.finished.wait()
        assert behind.status == early
        observer = elections.observe()
        await next_observed(observer)
        elections.harness.services.shutdown()
        await observer.finished.wait()
        assert observer.status == early

    with_elections(test)


def test_slow_observer_ends_when_its_pending_values_are_compacted() -> None:
    async def test(elections: Elections) -> None:
        harness = elections.harness
        backend = FakeValueBackend(harness.member.machine.store)
        leader = await elections.elect(1, b"0")
        observer = elections.observe(window=0)
        await next_observed(observer)
        for value in (b"1", b"2", b"3"):
            harness.put(leader.key, value, lease=1)
        backend.commit()
        await harness.world.clock.sleep(0.01)  # until it has read all 3 events and blocks sending the first
        harness.request("KV/Compact", rpc.CompactionRequest(revision=5))
        backend.commit()
        assert (await next_observed(observer))[2] == b"1"
        await observer.finished.wait()
        assert observer.status == (2, "election: observe closed early")

    with_elections(test)
