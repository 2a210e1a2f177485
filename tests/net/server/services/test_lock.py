"""Tests for the Lock service: mutual exclusion, FIFO order and session expiry."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest
import trio

from tercet.core import rpc_errors
from tercet.core.wire.proto import lock_pb2 as lockpb
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.server.services import key_waiters
from tercet.net.world import World

from tests.support.net.server.service_harness import FakeStream, ServiceHarness
from tests.support.simulated_host import run_in_world

Test = Callable[[ServiceHarness, trio.Nursery], Awaitable[None]]


def with_harness(test: Test) -> None:
    """Run ``test`` with the services' background tasks running."""

    async def run(world: World) -> None:
        harness = ServiceHarness(world)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(harness.services.run)
            await world.clock.sleep(0.01)
            await test(harness, nursery)
            nursery.cancel_scope.cancel()

    run_in_world(run)


def grant(harness: ServiceHarness, lease: int, ttl: int = 100) -> None:
    harness.request("Lease/LeaseGrant", rpc.LeaseGrantRequest(TTL=ttl, ID=lease))


def keys(harness: ServiceHarness) -> list[bytes]:
    found = harness.request("KV/Range", rpc.RangeRequest(key=b"\0", range_end=b"\0"))
    return [kv.key for kv in found.kvs]


def lock(harness: ServiceHarness, nursery: trio.Nursery, lease: int, name: bytes = b"l") -> FakeStream:
    stream = harness.open(nursery, "/v3lockpb.Lock/Lock")
    stream.request(lockpb.LockRequest(name=name, lease=lease))
    return stream


def unlock(harness: ServiceHarness, nursery: trio.Nursery, key: bytes) -> FakeStream:
    stream = harness.open(nursery, "/v3lockpb.Lock/Unlock")
    stream.request(lockpb.UnlockRequest(key=key))
    return stream


async def status(stream: FakeStream) -> tuple[int, str] | None:
    await stream.finished.wait()
    return stream.status


async def settle(harness: ServiceHarness) -> None:
    """Let all tasks run until they block."""
    await harness.world.clock.sleep(0.01)


def test_free_lock_is_acquired_immediately_and_is_reentrant() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        grant(harness, 777)
        for _ in range(2):
            stream = lock(harness, nursery, 777)
            response = await stream.response()
            assert (response.key, response.header.revision, response.header.member_id) == (b"l/309", 2, 101)
            assert await status(stream) == (0, "")
        response = await unlock(harness, nursery, b"l/309").response()
        assert response.header.revision == 3
        response = await unlock(harness, nursery, b"l/309").response()
        assert response.header.revision == 3
        assert keys(harness) == []

    with_harness(test)


def test_contenders_get_the_lock_in_order_of_arrival() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        streams = {}
        for lease in (9, 3, 5):  # sorted by neither key nor lease
            grant(harness, lease)
            streams[lease] = lock(harness, nursery, lease)
            await settle(harness)
        for lease, revision in ((9, 2), (3, 5), (5, 6)):  # 3 puts, then 1 deletion per step
            response = await streams[lease].response()
            await settle(harness)
            assert (response.key, response.header.revision) == (b"l/%x" % lease, revision)
            assert [other.unread() for other in streams.values()] == [0, 0, 0]
            await unlock(harness, nursery, response.key).response()

    with_harness(test)


def test_locks_with_different_names_are_independent() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        grant(harness, 1)
        for name in (b"l", b"l/1", b"l0", b""):
            assert (await lock(harness, nursery, 1, name).response()).key == name + b"/1"

    with_harness(test)


def test_lock_without_a_lease_gets_a_60_second_lease() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        response = await lock(harness, nursery, 0).response()
        (lease,) = (await harness.wait("Lease/LeaseLeases", rpc.LeaseLeasesRequest())).leases
        assert response.key == b"l/%x" % lease.ID
        await harness.world.clock.sleep(59)
        assert keys(harness) == [response.key]
        await harness.world.clock.sleep(2)
        assert keys(harness) == []

    with_harness(test)


def test_errors_have_etcds_message_and_status_unknown() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        expected = (2, "etcdserver: requested lease not found")
        assert await status(lock(harness, nursery, 999)) == expected
        assert await status(unlock(harness, nursery, b"")) == (2, "etcdserver: key is not provided")
        garbage = harness.open(nursery, "/v3lockpb.Lock/Lock")
        garbage.request_bytes(b"\xff")
        assert (await status(garbage) or (0,))[0] == 13

    with_harness(test)


def test_waiter_whose_session_expires_never_gets_the_lock() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        grant(harness, 1)
        grant(harness, 2, ttl=3)
        await lock(harness, nursery, 1).response()
        waiting = lock(harness, nursery, 2)
        await harness.world.clock.sleep(4)  # the owner still holds the lock
        assert await status(waiting) == (2, "mutex: session is expired")
        assert (waiting.unread(), keys(harness)) == (0, [b"l/1"])

    with_harness(test)


def test_waiter_rechecks_its_key_after_the_wait() -> None:
    """The owner unlocks and the waiter's lease is revoked before the waiter runs again."""

    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        for same_key_again in (False, True):
            grant(harness, 1)
            grant(harness, 2)
            await lock(harness, nursery, 1).response()
            waiting = lock(harness, nursery, 2)
            await settle(harness)
            harness.request("KV/DeleteRange", rpc.DeleteRangeRequest(key=b"l/1"))
            harness.request("Lease/LeaseRevoke", rpc.LeaseRevokeRequest(ID=2))
            if same_key_again:  # same name, different session
                harness.put(b"l/2")
            assert await status(waiting) == (2, "mutex: session is expired")
            harness.request("Lease/LeaseRevoke", rpc.LeaseRevokeRequest(ID=1))

    with_harness(test)


def test_disconnected_waiter_leaves_the_queue() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        for lease in (1, 2, 3):
            grant(harness, lease)
        await lock(harness, nursery, 1).response()
        async with trio.open_nursery() as clients:
            lock(harness, clients, 2)
            await settle(harness)
            last = lock(harness, nursery, 3)
            await settle(harness)
            assert keys(harness) == [b"l/1", b"l/2", b"l/3"]
            clients.cancel_scope.cancel()
        assert keys(harness) == [b"l/1", b"l/3"]
        await unlock(harness, nursery, b"l/1").response()
        assert (await last.response()).key == b"l/3"

    with_harness(test)


def test_cancellation_during_the_put_deletes_the_key() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        for free in (False, True):  # it would wait, or would get the lock
            grant(harness, 1)
            grant(harness, 2)
            if not free:
                await lock(harness, nursery, 1).response()
            harness.member.held = []
            async with trio.open_nursery() as clients:
                lock(harness, clients, 2)
                await settle(harness)
                clients.cancel_scope.cancel()
                nursery.start_soon(harness.member.apply_held)
            await settle(harness)
            assert keys(harness) == ([] if free else [b"l/1"])
            for lease in (1, 2):
                harness.request("Lease/LeaseRevoke", rpc.LeaseRevokeRequest(ID=lease))

    with_harness(test)


def test_cancelled_lock_request_ends_although_its_put_never_completes() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        grant(harness, 1)
        harness.member.held = []
        ended = trio.Event()

        async def request_and_cancel() -> None:
            async with trio.open_nursery() as clients:
                lock(harness, clients, 1)
                await settle(harness)
                clients.cancel_scope.cancel()
            ended.set()

        nursery.start_soon(request_and_cancel)
        for _ in range(3):
            await settle(harness)
        ended_before_commit = ended.is_set()
        await harness.member.apply_held()
        await settle(harness)
        assert ended_before_commit
        assert keys(harness) == []

    with_harness(test)


def test_failed_final_read_grants_no_lock_and_deletes_the_key() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        grant(harness, 1)
        grant(harness, 2)
        await lock(harness, nursery, 1).response()
        waiting = lock(harness, nursery, 2)
        await settle(harness)
        harness.member.read_error = rpc_errors.TIMEOUT
        await unlock(harness, nursery, b"l/1").response()
        assert await status(waiting) == (2, "etcdserver: request timed out")
        harness.member.read_error = None
        assert keys(harness) == []

    with_harness(test)


def test_shutdown_fails_all_waiters() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        grant(harness, 1)
        grant(harness, 2)
        await lock(harness, nursery, 1).response()
        waiting = lock(harness, nursery, 2)
        await settle(harness)
        harness.services.shutdown()
        assert await status(waiting) == (2, "etcdserver: server stopped")
        late = lock(harness, nursery, 2)
        assert await status(late) == (2, "etcdserver: server stopped")

    with_harness(test)


def test_event_subscription_exists_only_while_there_are_waiters() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        before = len(harness.member.subscribers)
        grant(harness, 1)
        grant(harness, 2)
        await lock(harness, nursery, 1).response()
        assert len(harness.member.subscribers) == before
        waiting = lock(harness, nursery, 2)
        await settle(harness)
        assert len(harness.member.subscribers) == before + 1
        await unlock(harness, nursery, b"l/1").response()
        await waiting.response()
        assert len(harness.member.subscribers) == before

    with_harness(test)


def test_large_batch_passes_the_lock_on_only_if_it_was_released(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_waiters, "_MANY_EVENTS", 0)

    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        grant(harness, 1)
        grant(harness, 2)
        await lock(harness, nursery, 1).response()
        waiting = lock(harness, nursery, 2)
        await settle(harness)
        harness.put(b"other")
        await settle(harness)
        assert not waiting.unread()
        await unlock(harness, nursery, b"l/1").response()
        assert (await waiting.response()).key == b"l/2"

    with_harness(test)
