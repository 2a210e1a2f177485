"""``RpcClient`` against unmodified members in a simulated world."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio

from tercet.core import rpc_errors
from tercet.core.errors import OutcomeUnknown, Rejected
from tercet.core.rpc_errors import DatabaseFull, RpcError, RpcRejected, RpcUnavailable, RpcUnknown
from tercet.core.wire.proto import lock_pb2
from tercet.net.client.rpc.client import RpcClient, open_client
from tercet.net.client.rpc.connection import KeepaliveParams
from tercet.net.client.rpc.errors import Compacted, Unreachable, rpc_error
from tercet.net.client.rpc.framing import STREAM_WINDOW
from tercet.net.client.rpc.lease import KeepAlive
from tercet.net.client.rpc.prefix import prefix_end
from tercet.net.client.rpc.values import Compare, Delete, Get, Put, Txn, WatchBatch
from tercet.net.world import World
from tercet.sim.cluster import Cluster
from tercet.sim.world.world import SimWorld

from tests.support.simulated_cluster import in_cluster
from tests.support.simulated_host import run_in_world

Test = Callable[[SimWorld, Cluster, RpcClient], Awaitable[None]]


def with_client(test: Test, members: int = 1, **options: Any) -> None:
    async def main(sim: SimWorld, cluster: Cluster) -> None:
        async with cluster.client("client") as client:
            await test(sim, cluster, client)

    in_cluster(main, members=members, seed=3, **options)


def test_put_get_and_delete_return_etcd_records() -> None:
    async def test(sim: SimWorld, cluster: Cluster, client: RpcClient) -> None:
        first = await client.put(b"a", b"1")
        second = await client.put(b"a", b"2", prev_kv=True)
        assert (first.prev, second.header.revision) == (None, first.header.revision + 1)
        assert second.prev is not None and second.prev.value == b"1"
        await client.put(b"b", b"3")
        found = await client.get(b"a", range_end=b"c", limit=1, sort_order="descend")
        assert ([kv.key for kv in found.kvs], found.count, found.more) == ([b"b"], 2, True)
        [kv] = (await client.get(b"a")).kvs
        assert (kv.value, kv.version, kv.create_revision, kv.mod_revision) == (b"2", 2, 2, 3)
        old = await client.get(b"a", revision=2)
        assert old.kvs[0].value == b"1"
        counted = await client.get(b"\0", range_end=b"\0", count_only=True)
        assert (counted.count, counted.kvs) == (2, ())
        deleted = await client.delete(b"a", range_end=prefix_end(b"a"), prev_kv=True)
        assert (deleted.deleted, [kv.value for kv in deleted.prevs]) == (1, [b"2"])

    with_client(test)


def test_call_starts_at_the_next_endpoint_after_a_dial_timeout() -> None:
    async def test(sim: SimWorld, cluster: Cluster, client: RpcClient) -> None:
        await client.put(b"a", b"1")
        sim.crash("n1")
        short_timeout = KeepaliveParams().dial / 2
        async with open_client(
            sim.world_for("hasty"), cluster.endpoints, request_timeout=short_timeout
        ) as other:
            with pytest.raises(Unreachable):
                await other.get(b"a")
            assert (await other.get(b"a", serializable=True)).count == 1

    with_client(test, members=3)


def test_call_waits_for_a_lookup_that_takes_longer_than_the_dial_timeout() -> None:
    async def test(sim: SimWorld, cluster: Cluster, client: RpcClient) -> None:
        sim.network.names.delay = client.request_timeout - 0.5
        await client.put(b"a", b"1")

    with_client(test, members=3)


def test_attempt_to_connect_outlives_a_call_that_times_out() -> None:
    async def test(sim: SimWorld, cluster: Cluster, client: RpcClient) -> None:
        sim.network.names.delay = 3.0
        with pytest.raises(Unreachable):
            await client.put(b"a", b"1", timeout=2)
        await client.put(b"a", b"1", timeout=2)

    with_client(test)


def test_attempt_on_a_stale_address_does_not_delay_the_next_lookup() -> None:
    async def test(sim: SimWorld, cluster: Cluster, client: RpcClient) -> None:
        host = sim.host("n1")
        sim.kill("n1")
        host.record = host.address
        sim.network.names.move(host)
        sim.restart("n1")
        with pytest.raises(Unreachable):
            await client.put(b"a", b"1")
        host.record = None
        await client.put(b"a", b"1", timeout=1)

    with_client(test)


def test_txn_runs_one_branch_and_returns_each_result() -> None:
    async def test(sim: SimWorld, cluster: Cluster, client: RpcClient) -> None:
        inner = Txn(compares=(Compare.version(b"none", "=", 0),), success=(Put(b"c", b"3"),))
        await client.put(b"b", b"y")
        result = await client.txn(
            [Compare.create_revision(b"a", "=", 0), Compare.value(b"b", "!=", b"x")],
            [Put(b"a", b"1"), inner, Get(b"a")],
            [Delete(b"a")],
        )
        assert result.succeeded and len(result.responses) == 3
        again = await client.txn([Compare.mod_revision(b"a", ">", 100)], [], [Delete(b"a", prev_kv=True)])
        assert not again.succeeded
        assert getattr(again.responses[0], "deleted", None) == 1
        assert [kv.value for kv in (await client.get(b"c")).kvs] == [b"3"]

    with_client(test)


def test_rejection_is_definite_and_has_etcd_code_and_message() -> None:
    async def test(sim: SimWorld, cluster: Cluster, client: RpcClient) -> None:
        with pytest.raises(Rejected) as rejected:
            await client.put(b"", b"x")
        assert rejected.value == rpc_errors.EMPTY_KEY
        with pytest.raises(RpcError) as large:
            await client.put(b"a", bytes(1_600_000))
        assert large.value == rpc_errors.REQUEST_TOO_LARGE
        await client.compact((await client.put(b"a", b"x")).header.revision)
        with pytest.raises(RpcError) as compacted:
            await client.get(b"a", revision=1)
        assert compacted.value == rpc_errors.COMPACTED

    with_client(test)


def test_messages_larger_than_the_windows_pass_in_both_directions() -> None:
    async def test(sim: SimWorld, cluster: Cluster, client: RpcClient) -> None:
        async with trio.open_nursery() as nursery:
            for number in range(6):
                nursery.start_soon(client.put, b"large-%d" % number, bytes([number]) * 1_400_000)
        found = await client.get(b"large", range_end=b"largf")
        assert [(len(kv.value), kv.value[0]) for kv in found.kvs] == [(1_400_000, n) for n in range(6)]

    with_client(test)


def test_many_tasks_share_one_connection() -> None:
    async def test(sim: SimWorld, cluster: Cluster, client: RpcClient) -> None:
        async with trio.open_nursery() as nursery:
            for number in range(200):
                nursery.start_soon(client.put, b"%03d" % number, b"v")
        found = await client.get(b"\0", range_end=b"\0")
        assert found.count == 200
        assert found.header.revision == 201

    with_client(test)


def test_write_without_a_reachable_endpoint_raises_unreachable() -> None:
    async def main(world: World) -> None:
        async with open_client(world, ("http://127.0.0.1:1",), request_timeout=1.0) as client:
            with pytest.raises(Unreachable):
                await client.put(b"a", b"b")

    run_in_world(main)


def test_member_crash_makes_a_write_unknown_and_a_read_fail_over() -> None:
    async def test(sim: SimWorld, cluster: Cluster, client: RpcClient) -> None:
        member_id = (await client.put(b"a", b"0")).header.member_id
        (member,) = (found.name for found in await client.members() if found.id == member_id)
        outcomes: list[str] = []

        async def write() -> None:
            try:
                await client.put(b"a", b"1")
                outcomes.append("ok")
            except OutcomeUnknown:
                outcomes.append("unknown")

        for link in sim.network.links(["n1", "n2", "n3"], ["client"]):
            link.cut += 1  # requests arrive, responses do not
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)
            await sim.sleep(1.0)
            sim.crash(member)
            for link in sim.network.links(["n1", "n2", "n3"], ["client"]):
                link.cut -= 1
        assert outcomes == ["unknown"]
        assert (await client.get(b"a", timeout=10.0)).kvs[0].value == b"1"

    with_client(test, members=3)


@pytest.mark.costly
def test_watch_delivers_each_event_once_in_order_across_reconnects() -> None:
    async def test(sim: SimWorld, cluster: Cluster, client: RpcClient) -> None:
        seen: list[int] = []
        written: list[int] = []

        async def watch(task_status: trio.TaskStatus[None]) -> None:
            async with (
                cluster.client("watcher") as other,
                other.watch(b"key", range_end=b"kez", prev_kv=True) as watcher,
            ):
                task_status.started()
                async for batch in watcher:
                    seen.extend(event.kv.mod_revision for event in batch.events)
                    if watcher.next_revision > 61:
                        assert watcher.reconnects
                        return

        async with trio.open_nursery() as nursery:
            await nursery.start(lambda task_status: watch(task_status))
            for number in range(60):
                result = await client.put(b"key-%d" % (number % 7), b"%d" % number, timeout=20.0)
                written.append(result.header.revision)
                if number in (20, 40):
                    victim = cluster.names[number // 20 - 1]
                    sim.network.reset_between(sim.host("watcher"), sim.host(victim))
                    for name in cluster.names:
                        sim.network.reset_between(sim.host("watcher"), sim.host(name))
        assert seen == written

    with_client(test, members=3)


def test_receive_cancelled_during_a_reconnect_loses_no_event() -> None:
    """The revision in a "created" response must not be taken for a progress notification."""

    async def test(sim: SimWorld, cluster: Cluster, client: RpcClient) -> None:
        async with cluster.client("watcher") as other, other.watch(b"a") as watcher:
            for milliseconds in range(3, 20):
                sim.network.reset_between(sim.host("watcher"), sim.host("n1"))
                written = (await client.put(b"a", b"")).header.revision
                seen: list[int] = []
                while watcher.next_revision <= written:
                    with trio.move_on_after(milliseconds / 1000):
                        seen += [event.kv.mod_revision for event in (await watcher.receive()).events]
                assert seen == [written]

    with_client(test)


def test_watch_starts_at_an_old_revision_unless_it_is_compacted() -> None:
    async def test(sim: SimWorld, cluster: Cluster, client: RpcClient) -> None:
        for number in range(5):
            await client.put(b"a", b"%d" % number)
        async with client.watch(b"a", start_revision=3) as watcher:
            batches: list[WatchBatch] = []
            while sum(len(batch.events) for batch in batches) < 4:
                batches.append(await watcher.receive())
            assert [e.kv.value for batch in batches for e in batch.events] == [b"1", b"2", b"3", b"4"]
            await client.delete(b"a")
            [event] = (await watcher.receive()).events
            assert (event.kind, event.kv.mod_revision) == ("delete", 7)
        await client.compact(6)
        with pytest.raises(Compacted) as compacted:
            async with client.watch(b"a", start_revision=3) as watcher:
                await watcher.receive()
        assert compacted.value.compact_revision == 6

    with_client(test)


@pytest.mark.costly
def test_slow_watcher_buffers_about_one_window_and_loses_nothing() -> None:
    async def test(sim: SimWorld, cluster: Cluster, client: RpcClient) -> None:
        async with client.watch(b"a") as watcher:
            for number in range(20):
                await client.put(b"a", b"%d" % number + bytes(300_000))
            await sim.world_for("client").clock.sleep(1.0)
            assert watcher._call is not None
            assert 0 < watcher._call.unread <= STREAM_WINDOW + 301_000  # one window plus one message
            received: list[bytes] = []
            while len(received) < 20:
                received += [event.kv.value.rstrip(b"\0") for event in (await watcher.receive()).events]
        assert received == [b"%d" % number for number in range(20)]

    with_client(test)


def test_watches_beyond_the_stream_limit_use_another_connection() -> None:
    async def test(sim: SimWorld, cluster: Cluster, client: RpcClient) -> None:
        received: list[int] = []

        async def watch(task_status: trio.TaskStatus[None]) -> None:
            async with client.watch(b"a") as watcher:
                task_status.started()
                received.append((await watcher.receive()).events[0].kv.mod_revision)

        with sim.world_for("client").clock.timeout(10.0) as scope:
            async with trio.open_nursery() as nursery:
                for _ in range(10):
                    await nursery.start(lambda task_status: watch(task_status))
                await client.put(b"a", b"1")
        assert not scope.cancelled_caught and received == [2] * 10

    with_client(test, max_concurrent_streams=4)


@pytest.mark.parametrize("streams", [1, 8])
def test_calls_beyond_the_stream_limit_wait_on_their_connection(streams: int) -> None:
    async def test(sim: SimWorld, cluster: Cluster, client: RpcClient) -> None:
        lease = await client.lease_grant(60)
        connection = client.current_connection
        finished: list[str] = []

        async def put() -> None:
            await client.put(b"a", b"1")
            finished.append("put")

        async def renew() -> None:
            await sim.world_for("client").clock.sleep(1e-6)  # behind all puts
            await client.lease_keep_alive_once(lease.id)
            finished.append("renewal")

        async with trio.open_nursery() as nursery:
            for call in [put] * 40 + [renew] * 10:
                nursery.start_soon(call)
        assert client.current_connection is connection
        assert len(finished) == 50
        assert "renewal" not in finished[streams + 10 :]  # they have overtaken all waiting puts

    with_client(test, max_concurrent_streams=streams)


def test_renewal_does_not_wait_for_the_streams_of_slow_calls() -> None:
    async def test(sim: SimWorld, cluster: Cluster, client: RpcClient) -> None:
        lease = await client.lease_grant(60)
        slow_calls = client.connector.windows.of("/etcdserverpb.KV/Range", client.request_timeout)
        while slow_calls.try_enter():  # none of them ends
            pass
        assert await client.lease_keep_alive_once(lease.id) == 60
        await client.lease_revoke(lease.id)

    with_client(test, max_concurrent_streams=100)


def test_calls_and_watches_share_the_streams_of_one_connection() -> None:
    async def test(sim: SimWorld, cluster: Cluster, client: RpcClient) -> None:
        async def put_and_watch(key: bytes) -> None:
            written = await client.put(key, b"")
            async with client.watch(key, start_revision=written.header.revision) as watch:
                await watch.receive()

        async with client.watch(b"a"), client.watch(b"b"), client.watch(b"c"):
            connection = client.current_connection
            async with trio.open_nursery() as nursery:
                for number in range(60):
                    nursery.start_soon(client.put, b"put", b"")
                    if number < 6:
                        nursery.start_soon(put_and_watch, b"%d" % number)
            assert client.current_connection is connection

    with_client(test, max_concurrent_streams=16)


def test_requested_progress_arrives_as_an_empty_batch() -> None:
    async def test(sim: SimWorld, cluster: Cluster, client: RpcClient) -> None:
        async with client.watch(b"a") as watcher:
            await client.put(b"other", b"x")
            await watcher.request_progress()
            batch = await watcher.receive()
            assert not batch.events and batch.revision == 2

    with_client(test)


def test_lease_and_its_keys_expire_unless_kept_alive() -> None:
    async def test(sim: SimWorld, cluster: Cluster, client: RpcClient) -> None:
        kept = await client.lease_grant(3)
        left = await client.lease_grant(3, lease_id=77)
        assert left.id == 77
        await client.put(b"kept", b"x", lease=kept.id)
        await client.put(b"left", b"x", lease=left.id)
        state = await client.lease_time_to_live(left.id, keys=True)
        assert (state.granted_ttl, state.keys) == (3, (b"left",))
        async with KeepAlive(client, kept.id) as keep_alive:
            await sim.sleep(8.0)
            assert not keep_alive.lost.is_set()
            assert [kv.key for kv in (await client.get(b"\0", range_end=b"\0")).kvs] == [b"kept"]
            assert await client.leases() == (kept.id,)
            await client.lease_revoke(kept.id)
            with trio.fail_after(10):
                await keep_alive.lost.wait()
        assert await client.lease_keep_alive_once(kept.id) == 0
        assert (await client.get(b"kept")).kvs == ()

    with_client(test)


class _StaleAuthConnection:
    """A connection that fails the first ``times`` requests with a stale auth revision."""

    def __init__(self, times: int) -> None:
        self.times = times
        self.requested = 0

    async def unary(self, path: str, message: bytes, metadata: object, is_retryable: bool) -> bytes:
        await trio.lowlevel.checkpoint()
        self.requested += 1
        if self.requested <= self.times:
            raise rpc_errors.AUTH_OLD_REVISION.fresh()
        return b""


@pytest.mark.parametrize(("times", "requested", "succeeds"), [(3, 4, True), (1000, 101, False)])
def test_call_with_a_stale_auth_revision_is_retried(
    monkeypatch: pytest.MonkeyPatch, times: int, requested: int, succeeds: bool
) -> None:
    server = _StaleAuthConnection(times)

    async def connection(_: RpcClient) -> _StaleAuthConnection:
        return server

    async def body(world: World) -> bool:
        async with open_client(world, ["http://localhost:1"]) as client:
            try:
                await client.put(b"a", b"1")
            except RpcError as error:
                assert error.message == rpc_errors.AUTH_OLD_REVISION.message
                return False
        return True

    monkeypatch.setattr(RpcClient, "connection", connection)
    assert run_in_world(body, seed=4) is succeeds
    assert server.requested == requested


class _AuthDisabledConnection:
    """A member with authentication disabled: it rejects tokens and issues none."""

    def __init__(self) -> None:
        self.requested: list[str] = []

    async def unary(self, path: str, message: bytes, metadata: object, is_retryable: bool) -> bytes:
        await trio.lowlevel.checkpoint()
        self.requested.append(path.rpartition("/")[2])
        if "token" in str(metadata):
            raise rpc_errors.INVALID_AUTH_TOKEN.fresh()
        if path.endswith("/Authenticate"):
            raise rpc_errors.AUTH_NOT_ENABLED.fresh()
        return b""


def test_call_drops_its_token_when_auth_is_disabled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    server = _AuthDisabledConnection()

    async def connection(_: RpcClient) -> _AuthDisabledConnection:
        return server

    async def body(world: World) -> None:
        async with open_client(world, ["http://localhost:1"], login=("root", "secret")) as client:
            client.metadata = (("token", "old.1"),)
            await client.put(b"a", b"1")

    monkeypatch.setattr(RpcClient, "connection", connection)
    run_in_world(body, seed=4)
    assert server.requested == ["Put", "Authenticate", "Put"]


def test_status_reports_the_leader_and_the_responding_member() -> None:
    async def test(sim: SimWorld, cluster: Cluster, client: RpcClient) -> None:
        await client.put(b"a", b"b")
        status = await client.status()
        assert status.leader == status.header.member_id
        assert status.version and status.raft_index >= status.raft_applied_index > 0

    with_client(test)


@pytest.mark.parametrize(
    ("code", "text", "kind"),
    [
        (3, "etcdserver: key is not provided", RpcRejected),
        (14, "etcdserver: request timed out", RpcUnknown),
        (14, "etcdserver: no leader", RpcUnavailable),
        (8, "etcdserver: too many requests", RpcUnavailable),
        (8, "etcdserver: mvcc: database space exceeded", DatabaseFull),
        (14, "something else", RpcUnknown),
        (4, "context deadline exceeded", RpcUnknown),
        (5, "anything", RpcRejected),
        (99, "no such code", RpcUnknown),
    ],
)
def test_status_code_maps_to_a_definite_or_indefinite_error(
    code: int, text: str, kind: type[RpcError]
) -> None:
    assert type(rpc_error(code, text)) is kind


@pytest.mark.parametrize(
    ("prefix", "end"), [(b"a", b"b"), (b"a\xff", b"b"), (b"\xff\xff", b"\0"), (b"", b"\0"), (b"ab", b"ac")]
)
def test_prefix_end_is_the_next_prefix(prefix: bytes, end: bytes) -> None:
    assert prefix_end(prefix) == end


def test_client_rejects_missing_or_invalid_endpoints() -> None:
    async def main(world: World) -> None:
        with pytest.raises(ValueError, match="expected at least one endpoint"):
            open_client(world, ())
        with pytest.raises(ValueError, match="need http://host:port"):
            open_client(world, ("nonsense",))

    run_in_world(main)


def test_silent_endpoint_is_dropped_after_the_keepalive_timeout() -> None:
    async def swallow(sim: SimWorld, task_status: trio.TaskStatus[None]) -> None:
        listener = await sim.world_for("mute").net.listen("mute", 7)
        task_status.started()
        connection = await listener.accept()
        while await connection.receive(1000):
            pass

    async def main(sim: SimWorld, cluster: Cluster) -> None:
        world = sim.world_for("client")
        async with trio.open_nursery() as nursery:
            await nursery.start(swallow, sim)
            endpoints = ("http://mute:7", *cluster.endpoints)
            keepalive = KeepaliveParams(ping_after=2.0, ping_timeout=6.0)
            async with open_client(world, endpoints, request_timeout=60.0, keepalive=keepalive) as client:
                begun = world.clock.monotonic()
                assert (await client.get(b"a")).kvs == ()
                assert 8.0 <= world.clock.monotonic() - begun < 13.0
            nursery.cancel_scope.cancel()

    in_cluster(main, members=1, seed=8)


@pytest.mark.costly
def test_slow_call_after_a_long_idle_period_is_not_dropped() -> None:
    """Silence while no call was open must not count toward the keepalive timeout."""

    async def test(sim: SimWorld, cluster: Cluster, client: RpcClient) -> None:
        clock = client.world.clock
        lease = await client.lease_grant(600)
        await client.put(b"l/0", b"", lease=lease.id)
        await clock.sleep(101.0)

        async def free() -> None:
            await clock.sleep(12.0)
            async with open_client(client.world, cluster.endpoints) as other:
                await other.delete(b"l/0")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(free)
            request = lock_pb2.LockRequest(name=b"l", lease=lease.id)
            locked = await client.call("/v3lockpb.Lock/Lock", request, lock_pb2.LockResponse.FromString, 30.0)
        assert locked.key.startswith(b"l/")

    with_client(test)
