"""Tests for the Lease service and for lease expiry on the leader."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import msgspec
import pytest
import trio

from tercet.core import rpc_errors
from tercet.core.machine import Command
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.background import lease_expiry
from tercet.net.world import World

from tests.support.net.server.service_harness import FakeCall, ServiceHarness
from tests.support.net.server.services.renewals import start_renewals
from tests.support.simulated_host import run_in_world

Test = Callable[[ServiceHarness, trio.Nursery], Awaitable[None]]


def with_harness(test: Test, **options: Any) -> None:
    """Run ``test`` with the services' background tasks running."""

    async def run(world: World) -> None:
        harness = ServiceHarness(world, **options)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(harness.services.run)
            await world.clock.sleep(0.01)
            await test(harness, nursery)
            nursery.cancel_scope.cancel()

    run_in_world(run)


def grant(harness: ServiceHarness, ttl: int, lease_id: int = 0) -> rpc.LeaseGrantResponse:
    request = rpc.LeaseGrantRequest(TTL=ttl, ID=lease_id)
    response: rpc.LeaseGrantResponse = harness.request("Lease/LeaseGrant", request)
    return response


async def wait_for_response(harness: ServiceHarness, call: FakeCall, within: float = 20) -> FakeCall:
    for _ in range(int(within / 0.05)):
        if call.status is not None:
            return call
        await harness.world.clock.sleep(0.05)
    raise AssertionError("the call got no response")


async def time_to_live(
    harness: ServiceHarness, lease_id: int, *, keys: bool = False
) -> rpc.LeaseTimeToLiveResponse:
    call = harness.call("Lease/LeaseTimeToLive", rpc.LeaseTimeToLiveRequest(ID=lease_id, keys=keys))
    await wait_for_response(harness, call)
    assert call.status == (0, "")
    return rpc.LeaseTimeToLiveResponse.FromString(call.response)


def exists(harness: ServiceHarness, key: bytes) -> bool:
    response: rpc.RangeResponse = harness.request("KV/Range", rpc.RangeRequest(key=key))
    return response.count == 1


def test_grant_generates_an_id_and_raises_a_short_ttl() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        first, second = grant(harness, 0), grant(harness, -5)
        assert first.ID > 0 and second.ID > 0 and first.ID != second.ID
        assert (first.TTL, second.TTL, first.header.revision) == (2, 2, 1)
        assert grant(harness, 100, 777).ID == 777
        call = await harness.complete("Lease/LeaseGrant", rpc.LeaseGrantRequest(TTL=100, ID=777))
        assert call.status == (9, "etcdserver: lease already exists")

    with_harness(test)


def test_lease_expiry_deletes_its_keys_no_earlier_than_the_ttl() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        lease = grant(harness, 5)
        harness.put(b"k", lease=lease.ID)
        await harness.world.clock.sleep(4.9)
        assert exists(harness, b"k")
        await harness.world.clock.sleep(0.7)
        assert not exists(harness, b"k")
        assert harness.member.machine.revision == 3
        assert (await time_to_live(harness, lease.ID)).TTL == -1

    with_harness(test)


def test_keepalive_preserves_the_keys_of_a_lease() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        lease = grant(harness, 3)
        harness.put(b"k", lease=lease.ID)
        stream = harness.open(nursery, "Lease/LeaseKeepAlive")
        for _ in range(10):
            stream.request(rpc.LeaseKeepAliveRequest(ID=lease.ID))
            response = await stream.response()
            assert (response.ID, response.TTL, response.header.revision) == (lease.ID, 3, 2)
            await harness.world.clock.sleep(2)
        assert exists(harness, b"k")
        await harness.world.clock.sleep(3)
        assert not exists(harness, b"k")
        stream.request(rpc.LeaseKeepAliveRequest(ID=lease.ID))
        assert (await stream.response()).TTL == 0
        stream.half_close()
        await stream.finished.wait()
        assert stream.status == (0, "")

    with_harness(test)


def test_time_to_live_returns_the_remaining_ttl_and_keys() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        grant(harness, 100, 7)
        for key in (b"b", b"a"):
            harness.put(key, lease=7)
        await harness.world.clock.sleep(10.5)
        response = await time_to_live(harness, 7, keys=True)
        assert (response.ID, response.grantedTTL, list(response.keys)) == (7, 100, [b"a", b"b"])
        assert response.TTL == 89
        response = await time_to_live(harness, 8)
        assert (response.ID, response.TTL, response.grantedTTL) == (8, -1, 0)

    with_harness(test)


def test_leases_are_sorted_by_deadline_on_the_leader_and_by_id_elsewhere() -> None:
    async def test(harness: ServiceHarness, _: trio.Nursery) -> None:
        for lease_id, ttl in ((3, 50), (9, 20), (4, 100), (1, 50)):
            grant(harness, ttl, lease_id)
        await harness.world.clock.sleep(1)

        async def listed() -> list[int]:
            response: rpc.LeaseLeasesResponse = await harness.wait(
                "Lease/LeaseLeases", rpc.LeaseLeasesRequest()
            )
            return [lease.ID for lease in response.leases]

        assert await listed() == [9, 1, 3, 4]
        harness.member.leader_id = 0
        assert await listed() == [1, 3, 4, 9]

    with_harness(test)


def test_revoked_lease_is_not_found() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        grant(harness, 100, 7)
        grant(harness, 100, 5)
        listed = await harness.wait("Lease/LeaseLeases", rpc.LeaseLeasesRequest())
        assert [lease.ID for lease in listed.leases] == [5, 7]
        harness.request("Lease/LeaseRevoke", rpc.LeaseRevokeRequest(ID=7))
        call = await harness.complete("Lease/LeaseRevoke", rpc.LeaseRevokeRequest(ID=7))
        assert call.status == (5, "etcdserver: requested lease not found")

    with_harness(test)


def test_follower_does_not_expire_leases() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        grant(harness, 3, 7)
        harness.member.change_leader(999)
        await harness.world.clock.sleep(30)
        assert Command.LEASE_EXPIRE not in harness.member.proposed

    with_harness(test)


def test_new_leader_restarts_each_ttl_plus_an_election_timeout() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        grant(harness, 5, 7)
        harness.member.change_leader(999)
        await harness.world.clock.sleep(4)
        harness.member.change_leader(101)
        assert (await time_to_live(harness, 7)).TTL == 5
        await harness.world.clock.sleep(5.8)
        assert 7 in harness.member.machine.lessor
        await harness.world.clock.sleep(1)
        assert 7 not in harness.member.machine.lessor

    with_harness(test)


def test_lease_granted_by_the_new_leader_gets_no_grace_period() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        grant(harness, 5, 7)
        harness.member.change_leader(999)
        harness.member.change_leader(101, applied=False)
        grant(harness, 5, 8)
        await harness.world.clock.sleep(0.1)
        assert (await time_to_live(harness, 7)).TTL == 5
        assert (await time_to_live(harness, 8)).TTL == 4
        await harness.world.clock.sleep(5.5)
        assert 8 not in harness.member.machine.lessor
        assert 7 in harness.member.machine.lessor

    with_harness(test)


def test_checkpoints_bound_a_long_lease_across_leader_changes() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        grant(harness, 1000, 7)
        for _ in range(3):
            await harness.world.clock.sleep(301)
            harness.member.change_leader(999)
            harness.member.change_leader(101)
        assert (await time_to_live(harness, 7)).TTL < 200
        harness.member.proposed.clear()
        stream = harness.open(nursery, "Lease/LeaseKeepAlive")
        stream.request(rpc.LeaseKeepAliveRequest(ID=7))
        assert (await stream.response()).TTL == 1000
        lease = harness.member.machine.lessor.get(7)
        assert lease is not None and lease.remaining == 0
        assert harness.member.proposed == [Command.LEASE_CHECKPOINT]
        stream.request(rpc.LeaseKeepAliveRequest(ID=7))
        assert (await stream.response()).TTL == 1000
        assert len(harness.member.proposed) == 1

    with_harness(test, enable_lease_checkpoint=True)


def test_without_checkpoints_each_leader_restarts_the_full_ttl() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        grant(harness, 1000, 7)
        await harness.world.clock.sleep(901)
        harness.member.change_leader(999)
        harness.member.change_leader(101)
        assert (await time_to_live(harness, 7)).TTL == 1000
        assert Command.LEASE_CHECKPOINT not in harness.member.proposed

    with_harness(test)


def test_checkpoint_interval_applies_to_leases_with_a_longer_ttl() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        grant(harness, 20, 7)
        grant(harness, 5, 8)
        await harness.world.clock.sleep(5.8)
        long = harness.member.machine.lessor.get(7)
        assert long is not None and 14 <= long.remaining <= 16
        assert harness.member.machine.lessor.get(8) is None
        harness.member.change_leader(999)
        harness.member.change_leader(101)
        assert (await time_to_live(harness, 7)).TTL <= 17

    with_harness(test, enable_lease_checkpoint=True, lease_checkpoint_interval=5.0)


def test_new_leader_tracks_leases_only_after_applying_earlier_terms() -> None:
    """Otherwise it could resume from a checkpoint that an unapplied renewal has cleared."""

    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        grant(harness, 1000, 7)
        checkpoint = rpc.LeaseCheckpoint(ID=7, remaining_TTL=1)
        harness.member.requests.propose(
            Command.LEASE_CHECKPOINT,
            rpc.LeaseCheckpointRequest(checkpoints=[checkpoint]).SerializeToString(),
            lambda _: None,
        )
        harness.member.change_leader(999)
        harness.member.change_leader(101, applied=False)
        await harness.world.clock.sleep(10)
        assert 7 in harness.member.machine.lessor
        cleared = rpc.LeaseCheckpointRequest(checkpoints=[rpc.LeaseCheckpoint(ID=7)])
        harness.member.requests.propose(Command.LEASE_CHECKPOINT, cleared.SerializeToString(), lambda _: None)
        assert (await time_to_live(harness, 7)).TTL == 1000

    with_harness(test)


def test_renewal_fails_if_leadership_cannot_be_confirmed() -> None:
    """A partitioned leader must not acknowledge, because its successor may have expired the lease."""

    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        grant(harness, 60, 7)
        harness.member.read_error = rpc_errors.TIMEOUT
        stream = harness.open(nursery, "Lease/LeaseKeepAlive")
        stream.request(rpc.LeaseKeepAliveRequest(ID=7))
        await stream.finished.wait()
        assert stream.status == (14, "etcdserver: request timed out")

    with_harness(test)


def test_concurrent_renewals_share_one_call_to_the_leader() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        methods: list[str] = []

        async def call_leader(method: str, payload: bytes) -> bytes:
            methods.append(method)
            return await harness.member.calls[method](payload)

        harness.member.call_leader = call_leader  # type: ignore[method-assign]
        grant(harness, 60, 7)
        grant(harness, 90, -8)
        batches = [start_renewals(harness, 7), start_renewals(harness, 9, -8)]
        await harness.world.clock.sleep(0.01)
        responses = [
            rpc.LeaseKeepAliveResponse.FromString(one) for batch in batches for one in batch.responses
        ]
        assert [(response.ID, response.TTL) for response in responses] == [(7, 60), (9, 0), (-8, 90)]
        assert methods == ["lease/renew-batch"]

    with_harness(test)


def test_leases_on_one_stream_survive_a_round_trip_that_is_a_third_of_their_ttl() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        async def call_leader(method: str, payload: bytes) -> bytes:
            await harness.world.clock.sleep(0.5)
            response = await harness.member.calls[method](payload)
            await harness.world.clock.sleep(0.5)
            return response

        harness.member.call_leader = call_leader  # type: ignore[method-assign]
        ids = [grant(harness, 3, lease_id).ID for lease_id in range(1, 51)]
        stream = harness.open(nursery, "Lease/LeaseKeepAlive")
        for lease_id in ids * 5:
            stream.request(rpc.LeaseKeepAliveRequest(ID=lease_id))
            await harness.world.clock.sleep(0.02)
        responses = [await stream.response() for _ in ids * 5]
        assert [(response.ID, response.TTL) for response in responses] == [(one, 3) for one in ids * 5]

    with_harness(test)


def test_renewal_behind_one_that_waits_for_the_log_keeps_its_lease() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        applied, waiting = trio.Event(), []

        async def call_leader(method: str, payload: bytes) -> bytes:
            if method == "lease/renew":
                waiting.append(payload)
                await applied.wait()
            response = await harness.member.calls[method](payload)
            return response.replace(b"\0", b"\xc0") if method == "lease/renew-batch" else response  # 0: None

        harness.member.call_leader = call_leader  # type: ignore[method-assign]
        grant(harness, 2, 7)
        stream = harness.open(nursery, "Lease/LeaseKeepAlive")
        for lease_id in (1, 2, 3, 7, 7, 7, 7, 7, 7):
            stream.request(rpc.LeaseKeepAliveRequest(ID=lease_id))
            await harness.world.clock.sleep(0.5)
        assert 7 in harness.member.machine.lessor and len(waiting) == 2
        applied.set()
        responses = [await stream.response() for _ in range(9)]
        assert [(one.ID, one.TTL) for one in responses] == [(1, 0), (2, 0), (3, 0), *[(7, 2)] * 6]

    with_harness(test, limits={"peer_calls": 2})


def test_malformed_renewal_ends_its_batch_after_the_earlier_responses() -> None:
    async def test(harness: ServiceHarness, _: trio.Nursery) -> None:
        grant(harness, 60, 7)
        batch = start_renewals(harness, 7, b"\x08", 7)
        await harness.world.clock.sleep(0.01)
        assert len(batch.responses) == 1 and batch.error is not None

    with_harness(test)


def test_renewals_beyond_the_limit_are_rejected_only_on_the_connection_that_has_filled_it() -> None:
    async def test(harness: ServiceHarness, _: trio.Nursery) -> None:
        for _round in range(2):
            accepted = start_renewals(harness, 7, 8, 7, 8, 7, connection="busy")
            rejected = start_renewals(harness, 9, connection="busy")
            other = start_renewals(harness, 9, connection="other")
            await harness.world.clock.sleep(0.01)
            assert (len(accepted.responses), rejected.error) == (5, rpc_errors.TOO_MANY_REQUESTS)
            assert (len(other.responses), other.error) == (1, None)

    with_harness(test, limits={"pending_renewals": 2})


def test_connections_take_turns_with_renewals_that_need_the_log() -> None:
    async def test(harness: ServiceHarness, _: trio.Nursery) -> None:
        async def call_leader(method: str, payload: bytes) -> bytes:
            if method == "lease/renew-batch":
                return msgspec.msgpack.encode([None] * len(msgspec.msgpack.decode(payload)))
            await harness.world.clock.sleep(0.1)
            return await harness.member.calls[method](payload)

        harness.member.call_leader = call_leader  # type: ignore[method-assign]
        busy = start_renewals(harness, *range(1, 30))
        other = start_renewals(harness, 99)
        await harness.world.clock.sleep(0.35)
        assert other.responses and not busy.responded

    with_harness(test, limits={"peer_calls": 1})


def test_renewal_does_not_wait_for_calls_to_a_former_leader_or_fail_at_an_overloaded_one() -> None:
    async def test(harness: ServiceHarness, _: trio.Nursery) -> None:
        rejections = [rpc_errors.TOO_MANY_REQUESTS]

        async def call_leader(method: str, payload: bytes) -> bytes:
            if harness.member.leader_id == 998:
                await trio.sleep_forever()
            if rejections:
                raise rejections.pop().fresh()
            return msgspec.msgpack.encode([60])

        harness.member.call_leader = call_leader  # type: ignore[method-assign]
        harness.member.change_leader(998)
        start_renewals(harness, 7)
        await harness.world.clock.sleep(0.1)
        queued = start_renewals(harness, 8)
        await harness.world.clock.sleep(0.1)
        harness.member.change_leader(999)
        await harness.world.clock.sleep(0.1)
        assert (len(queued.responses), queued.error) == (1, None)

    with_harness(test, limits={"peer_calls": 1})


def test_time_to_live_is_retried_until_a_leader_responds() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        methods: list[str] = []

        async def remote_leader(method: str, payload: bytes) -> bytes:
            methods.append(method)
            if len(methods) < 3:
                raise rpc_errors.NOT_LEADER.fresh()
            return rpc.LeaseTimeToLiveResponse(ID=7, TTL=42, grantedTTL=60).SerializeToString()

        harness.member.change_leader(0)
        call = harness.call("Lease/LeaseTimeToLive", rpc.LeaseTimeToLiveRequest(ID=7))
        await harness.world.clock.sleep(1)
        assert call.status is None
        harness.member.remote_leader = remote_leader
        harness.member.change_leader(999)
        await wait_for_response(harness, call)
        response = rpc.LeaseTimeToLiveResponse.FromString(call.response)
        assert (response.TTL, response.header.member_id) == (42, 101)
        assert methods == ["lease/time-to-live"] * 3

    with_harness(test)


def test_time_to_live_times_out_without_a_leader() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        harness.member.change_leader(0)
        call = harness.call("Lease/LeaseTimeToLive", rpc.LeaseTimeToLiveRequest(ID=7))
        await wait_for_response(harness, call)
        assert call.status == (14, "etcdserver: request timed out")

    with_harness(test)


def test_ttl_starts_at_the_grant_and_not_at_the_next_sweep() -> None:
    async def test(harness: ServiceHarness, _: trio.Nursery) -> None:
        lease_id = grant(harness, 10).ID
        await harness.world.clock.sleep(1.1)
        assert (await time_to_live(harness, lease_id)).TTL == 8

    with_harness(test)


def test_renewals_that_are_split_between_calls_to_the_leader_get_their_own_results(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(lease_expiry, "RENEWALS_PER_BATCH", 3)

    async def test(harness: ServiceHarness, _: trio.Nursery) -> None:
        forwarded: list[list[int]] = []

        async def call_leader(method: str, payload: bytes) -> bytes:
            forwarded.append(msgspec.msgpack.decode(payload))
            return await harness.member.calls[method](payload)

        harness.member.call_leader = call_leader  # type: ignore[method-assign]
        for lease_id in range(1, 9):
            grant(harness, 10 * lease_id, lease_id)
        requests = [(1, 2), (3, 4, 5, 6, 7), (8,)]
        batches = [start_renewals(harness, *ids) for ids in requests]
        await harness.world.clock.sleep(0.01)
        assert sorted(forwarded) == [[1, 2, 3], [6, 7], [8, 4, 5]]
        for ids, batch in zip(requests, batches, strict=True):
            responses = map(rpc.LeaseKeepAliveResponse.FromString, batch.responses)
            assert [(one.ID, one.TTL) for one in responses] == [(one, 10 * one) for one in ids]

    with_harness(test)
