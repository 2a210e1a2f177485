"""Tests that simulated members charge requests as they arrive, and make writes wait for the backend."""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from unittest.mock import patch

import pytest
import trio

import tercet
from tercet.core.rpc_errors import TOO_MANY_REQUESTS, RpcError
from tercet.core.wire.grpc import frame_message
from tercet.core.wire.http2.connection import ServerConnection
from tercet.core.wire.http2.frames import FRAME, ErrorCode, FrameType, reset_frame
from tercet.core.wire.http2.limits import Http2Limits
from tercet.core.wire.http2.request_head import Route
from tercet.core.wire.proto import lock_pb2 as lockpb
from tercet.core.wire.proto import machines_pb2
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.client import RpcClient, open_client
from tercet.net.client.rpc.framing import ClientFraming
from tercet.net.client.rpc.values import Put
from tercet.net.common import request_memory
from tercet.net.common.request_memory import RequestAccount, RequestMemory, Upload
from tercet.net.common.response_memory import STALL_SECONDS
from tercet.net.connections.dial import Dialer
from tercet.net.connections.http_client import http_request
from tercet.net.server.grpc.large_requests import LargeRequests
from tercet.net.server.services import write_queue
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.storage.committer import Committer
from tercet.net.world import Connection, World
from tercet.sim.cluster import Cluster
from tercet.sim.faults.knobs import override_knobs
from tercet.sim.faults.operator import LOGIN
from tercet.sim.faults.slow_work import dial
from tercet.sim.world.world import SimWorld

from tests.support.plugins.tiers import nightly
from tests.support.simulated_cluster import in_cluster

WINDOW, VALUE, CONNECTION_BYTES, MEMBER_BYTES = 1000, 5000, 11_000, 21_000
#: The puts that the pool admits, given what each gets for free, and the two that may exceed it.
POOL_LIMIT = (MEMBER_BYTES // (VALUE - 2 * WINDOW) + 2) * VALUE
KNOBS = {
    "request_memory.connection_bytes": CONNECTION_BYTES,
    "request_memory.member_bytes": MEMBER_BYTES,
    "request_memory.anonymous_bytes": 2 * VALUE,
    "request_memory.free_bytes": WINDOW,
    "http.small_body_bytes": WINDOW,
    "socket.capacity": 1000,
}
PUT = "/etcdserverpb.KV/Put"
WATCH = "/etcdserverpb.Watch/Watch"
UPGRADE = (
    b"GET /v3/watch HTTP/1.1\r\nHost: n1\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
)
KINDS = ["grpc", "stream", "json", "websocket"]
BODY = json.dumps({"key": "aw==", "value": b64encode(bytes(VALUE)).decode()}).encode()
HEAD = b"POST /v3/kv/put HTTP/1.1\r\nHost: n1\r\n"
JSON_PUTS = {
    "json": HEAD + b"Content-Length: %d\r\n\r\n%b" % (len(BODY), BODY),
    "chunked": HEAD + b"Transfer-Encoding: chunked\r\n\r\n%x\r\n%b\r\n0\r\n\r\n" % (len(BODY), BODY),
}


@dataclass
class Member:
    """The only member, or a follower."""

    world: World
    endpoint: str
    memory: RequestMemory
    client: RpcClient
    proposed_bytes: Callable[[], int]
    committer: Committer

    async def send(self, data: bytes) -> Connection:
        connection = await dial(self.world, self.endpoint)
        await connection.send_all(data)
        return connection

    async def put_concurrently(self, count: int) -> None:
        async with open_client(self.world, [self.endpoint]) as client, trio.open_nursery() as nursery:
            await client.get(b"k")
            for _ in range(count):
                nursery.start_soon(client.put, b"k", bytes(VALUE))

    async def post(self, request: bytes) -> None:
        assert (await (await self.send(request)).receive(1000)).startswith(b"HTTP/1.1 200")

    async def begin_upload(self, kind: str, size: int) -> Connection:
        """Send the first ``size`` bytes of a large request, as far as flow control allows, and go silent."""
        if kind == "json":
            return await self.send(JSON_PUTS[kind][:size])
        if kind == "websocket":
            return await self.send(UPGRADE + b"\x81\xfe" + VALUE.to_bytes(2, "big") + bytes(4) + b" " * size)
        framing = ClientFraming("member")
        return await self.send(start_of_put(framing, size, WATCH if kind == "stream" else PUT))

    async def seconds_of_put(self, size: int) -> float:
        began = self.world.clock.monotonic()
        await self.client.put(b"k", bytes(size))
        return self.world.clock.monotonic() - began


def start_of_put(framing: ClientFraming, size: int, path: str = PUT) -> bytes:
    """Return the frames that open a large gRPC request and carry its first ``size`` bytes."""
    header = FRAME.pack(size >> 8, size & 255, FrameType.DATA, 0, framing.open(path, ()))
    return framing.take_output() + header + frame_message(bytes(VALUE))[:size]


def account_in(memory: RequestMemory) -> RequestAccount:
    return RequestAccount(memory, is_authenticated=lambda *_: True, disconnect=lambda: None)


def begin(account: RequestAccount, size: int, on_granted: Callable[[], None] = lambda: None) -> Upload:
    """Begin an upload, and request all of it."""
    upload = account.begin(size, 0, {}, "", on_granted)
    account.request(upload, size)
    return upload


def fill(memory: RequestMemory) -> list[Upload]:
    """Take the whole pool, and both places beyond it."""
    size = request_memory.MEMBER_BYTES + request_memory.FREE_BYTES
    return [begin(account_in(memory), size) for _ in range(3)]


def on_member(
    test: Callable[[Member], Awaitable[None]], members: int = 1, backlog: int = 1 << 20, **limits: int
) -> None:
    async def main(sim: SimWorld, cluster: Cluster) -> None:
        world = sim.adopt("c1")
        await world.clock.sleep(3)
        name, replica = max(cluster.replicas.items(), key=lambda item: item[1].leader_id != item[1].member_id)
        endpoint, memory = cluster.endpoints[int(name[1:]) - 1], sim.world_for(name).request_memory
        async with open_client(world, [endpoint], request_timeout=30) as client:
            await client.get(b"k")
            await test(
                Member(
                    world,
                    endpoint,
                    memory,
                    client,
                    lambda: replica.requests.pending_bytes,
                    cluster.parts[name].committer,
                )
            )
        await world.clock.sleep(0.1)
        assert (memory.total, memory.waiting) == (0, 0)

    with override_knobs({**KNOBS, "writes.backlog_bytes": backlog}):
        in_cluster(
            main, members=members, limits={"initial_window": WINDOW, **limits}, enable_v2=True, bcrypt_cost=4
        )


@pytest.mark.costly
@pytest.mark.parametrize(
    ("kind", "connections", "limit", "members"),
    [
        nightly("grpc", 1, CONNECTION_BYTES, 1),
        ("grpc", 1, CONNECTION_BYTES, 3),
        ("grpc", 12, POOL_LIMIT, 1),
        nightly("grpc", 12, POOL_LIMIT, 3),
        ("json", 24, POOL_LIMIT, 1),
        nightly("json", 24, POOL_LIMIT, 3),
        ("chunked", 24, POOL_LIMIT, 1),
        nightly("chunked", 24, POOL_LIMIT, 3),
    ],
)
def test_concurrent_large_puts_succeed_within_the_limit(
    kind: str, connections: int, limit: int, members: int
) -> None:
    async def test(member: Member) -> None:
        peak = waiting = 0
        async with trio.open_nursery() as nursery:
            for _ in range(connections):
                if kind == "grpc":
                    nursery.start_soon(member.put_concurrently, 8)
                else:
                    nursery.start_soon(member.post, JSON_PUTS[kind])
            while nursery.child_tasks:
                peak, waiting = max(peak, member.proposed_bytes()), max(waiting, member.memory.waiting)
                await member.world.clock.sleep(0.0005)
        assert VALUE <= peak <= limit
        assert waiting

    on_member(test, members)


@pytest.mark.costly
@pytest.mark.parametrize("kind", KINDS)
def test_announced_bytes_cost_nothing_and_delay_no_one(kind: str) -> None:
    async def test(member: Member) -> None:
        silent = [await member.begin_upload(kind, 200) for _ in range(30)]
        await member.world.clock.sleep(0.1)
        assert member.memory.total == 0
        assert await member.seconds_of_put(VALUE) < 0.1
        for connection in silent:
            connection.close()

    on_member(test)


@pytest.mark.costly
@pytest.mark.parametrize("kind", KINDS)
def test_delays_of_senders_that_stall_in_a_full_pool_do_not_add_up(kind: str) -> None:
    async def test(member: Member) -> None:
        client, clock = member.client, member.world.clock
        lease = (await client.lease_grant(60)).id
        size = WINDOW if kind in ("grpc", "stream") else 3 * WINDOW
        stalled = [await member.begin_upload(kind, size) for _ in range(60)]
        await clock.sleep(0.1)
        assert MEMBER_BYTES - VALUE < member.memory.total <= MEMBER_BYTES + 2 * VALUE
        began = clock.monotonic()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(client.put, b"large", bytes(VALUE))
            await clock.sleep(0.1)
            assert await member.seconds_of_put(WINDOW + WINDOW // 2) < 0.1
            renewal = rpc.LeaseKeepAliveRequest(ID=lease).SerializeToString()
            await (await client.connection()).unary("/etcdserverpb.Lease/LeaseKeepAlive", renewal)
            assert nursery.child_tasks
        assert clock.monotonic() - began < 2 * STALL_SECONDS
        for connection in stalled:
            connection.close()
        await clock.sleep(4 * STALL_SECONDS)

    on_member(test)


@pytest.mark.costly
@pytest.mark.parametrize("kind", KINDS)
def test_senders_without_a_login_do_not_delay_a_user(kind: str) -> None:
    async def test(member: Member) -> None:
        client = member.client
        for method, request in (
            ("UserAdd", rpc.AuthUserAddRequest(name=LOGIN[0], password=LOGIN[1])),
            ("UserGrantRole", rpc.AuthUserGrantRoleRequest(user=LOGIN[0], role="root")),
            ("AuthEnable", rpc.AuthEnableRequest()),
        ):
            await client.call(f"/etcdserverpb.Auth/{method}", request, bytes)
        size = WINDOW if kind in ("grpc", "stream") else 3 * WINDOW
        stalled = [await member.begin_upload(kind, size) for _ in range(30)]
        async with open_client(member.world, [member.endpoint], login=LOGIN) as root:
            await root.get(b"k")
            assert member.memory.waiting
            assert await replace(member, client=root).seconds_of_put(VALUE) < 0.1
        for connection in stalled:
            connection.close()
        await member.world.clock.sleep(4 * STALL_SECONDS)

    on_member(test)


def test_stream_carries_large_messages_in_a_row() -> None:
    async def test(member: Member) -> None:
        call = (await member.client.connection()).start(WATCH)
        for number in range(20):
            create = rpc.WatchCreateRequest(key=b"k" * (VALUE * (number % 3) + 1))
            call.send(rpc.WatchRequest(create_request=create).SerializeToString())
        for _ in range(20):
            assert rpc.WatchResponse.FromString(await call.receive() or b"").created
        assert member.memory.total == 0

    on_member(test, stream_window=3 * WINDOW)


def test_large_lock_requests_that_wait_do_not_hold_up_writes() -> None:
    async def test(member: Member) -> None:
        client = member.client
        async with trio.open_nursery() as nursery:
            for _ in range(4):
                request = lockpb.LockRequest(name=b"n" * VALUE, lease=(await client.lease_grant(60)).id)
                nursery.start_soon(client.call, "/v3lockpb.Lock/Lock", request, bytes)
            await member.world.clock.sleep(0.5)
            assert len(nursery.child_tasks) == 3
            with trio.fail_after(0.5):
                await client.put(b"k", bytes(VALUE))
            nursery.cancel_scope.cancel()

    on_member(test)


def test_requests_beyond_the_waiting_limit_are_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(request_memory, "WAITING_MAX", 3)

    async def test(member: Member) -> None:
        connection, outcomes = await member.client.connection(), list[str]()
        calls = [connection.start(PUT) for _ in range(10)]
        for call in calls:
            call.send(rpc.PutRequest(key=b"k", value=bytes(VALUE)).SerializeToString(), end=True)
        for call in calls:
            try:
                await call.receive()
            except RpcError as error:
                outcomes.append(error.message)
        assert set(outcomes) == {"etcdserver: too many requests"}
        assert (await member.client.get(b"k")).kvs[0].version == 10 - len(outcomes) >= 5

    on_member(test)


def test_connections_take_turns_and_only_the_one_with_many_waiting_uploads_is_full(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(request_memory, "WAITING_MAX", 20)
    memory = RequestMemory()
    held = fill(memory)
    busy = account_in(memory)
    other = account_in(memory)
    size = request_memory.CONNECTION_BYTES
    many = [begin(busy, size) for _ in range(20)]
    few = [begin(other, size) for _ in range(2)]
    assert (busy.is_full, other.is_full) == (True, False)
    for upload in held:
        upload.account.release(upload)
    assert [upload for upload in many + few if not upload.wanted] == [many[0], few[0]]


V2_PUT = b"PUT /v2/keys/k?value=%b HTTP/1.1\r\nHost: n1\r\n\r\n" % (b"v" * 1500)
BACKLOG = 10_000


@pytest.mark.costly
@pytest.mark.parametrize("kind", ["small", "large", "txn", "v2"])
def test_writes_wait_while_the_backend_is_behind(kind: str) -> None:
    async def test(member: Member) -> None:
        peak = 0
        for _ in range(40):
            if kind == "v2":
                assert (await (await member.send(V2_PUT)).receive(1000)).startswith(b"HTTP/1.1 20")
            elif kind == "txn":
                await member.client.txn((), [Put(b"k", bytes(1500))])
            else:
                await member.client.put(b"k", bytes(VALUE if kind == "large" else 900))
            peak = max(peak, member.committer.unsaved_bytes())
        assert BACKLOG // 2 < peak < BACKLOG + 2 * VALUE

    with (
        patch.object(write_queue, "TINY_BYTES", 100),
        patch("tercet.net.storage.committer.COMMIT_SECONDS", 2),
    ):
        on_member(test, backlog=BACKLOG)


@pytest.mark.costly
@pytest.mark.parametrize("is_txn", [False, True])
def test_tiny_puts_that_copy_a_value_wait_while_the_backend_is_behind(is_txn: bool) -> None:
    put = rpc.PutRequest(key=b"k", ignore_value=True)
    inner = rpc.TxnRequest(success=[rpc.RequestOp(request_put=put)])
    request = rpc.TxnRequest(success=[rpc.RequestOp(request_txn=inner)]) if is_txn else put

    async def test(member: Member) -> None:
        await member.client.put(b"k", bytes(VALUE))
        connection = await member.client.connection()
        async with member.committer._busy:
            calls = [connection.start("/etcdserverpb.KV/Txn" if is_txn else PUT) for _ in range(20)]
            for call in calls:
                call.send(request.SerializeToString(), end=True)
            await member.world.clock.sleep(0.5)
            assert (await member.client.get(b"k")).kvs[0].version <= BACKLOG // VALUE + 1
        for call in calls:
            await call.receive()
        assert (await member.client.get(b"k")).kvs[0].version == 21

    on_member(test, backlog=BACKLOG)


class Pages(tercet.StateMachine):
    """A tiny call writes a large row."""

    pages: tercet.Table[int, bytes]

    @tercet.command
    def add(self) -> None:
        self.pages[len(self.pages)] = bytes(VALUE)


@pytest.mark.costly
@pytest.mark.parametrize("members", [1, 3])
def test_commands_wait_while_the_backend_of_the_leader_is_behind(members: int) -> None:
    request = machines_pb2.CallRequest(machine="pages", method="add").SerializeToString()

    async def main(sim: SimWorld, cluster: Cluster) -> None:
        leader = cluster.leader()
        assert leader is not None
        name = next((name for name in cluster.names if name != leader), leader)
        peak = 0
        async with open_client(sim.adopt("c1"), [cluster.client_url(name)]) as client:
            connection = await client.connection()
            for _ in range(10):
                call = connection.start("/tercetpb.Machines/Call")
                call.send(request, end=True)
                await call.receive()
                peak = max(peak, cluster.parts[leader].committer.unsaved_bytes())
        assert BACKLOG // 2 < peak < BACKLOG + 2 * VALUE

    with (
        patch.object(write_queue, "BACKLOG_BYTES", BACKLOG),
        patch("tercet.net.storage.committer.COMMIT_SECONDS", 2),
    ):
        in_cluster(main, members=members, machines=(definition_of(Pages),))


def test_readyz_fails_while_a_write_would_wait_for_the_disk() -> None:
    async def main(sim: SimWorld, cluster: Cluster) -> None:
        async def readyz() -> tuple[int, bytes]:
            response = await http_request(Dialer(sim.world_for("c1")), cluster.client_url("n1"), "/readyz")
            return response.status, response.body

        async with cluster.client("c1") as client:
            sim.host("n1").disk.commit_ns = 5_000_000_000
            await client.put(b"k", bytes(BACKLOG))
            with pytest.raises(RpcError, match="too many requests"):
                await client.put(b"k", bytes(2_000), timeout=4.6)
            status, body = await readyz()
            assert status == 503
            assert body.count(b"[-]") == body.count(b"[-]fitness failed") == 1
            await client.put(b"k", bytes(2_000))
            await sim.sleep(0.1)
            assert await readyz() == (200, b"ok\n")

    with patch.object(write_queue, "BACKLOG_BYTES", BACKLOG):
        in_cluster(main, members=1)


def test_waiting_writes_delay_no_tiny_write_and_time_out_without_an_effect() -> None:
    async def test(member: Member) -> None:
        connection = await member.client.connection()
        errors = []
        async with member.committer._busy:  # as during a slow commit
            calls = [connection.start(PUT) for _ in range(20)]
            for call in calls:
                call.send(rpc.PutRequest(key=b"many", value=bytes(900)).SerializeToString(), end=True)
            await member.world.clock.sleep(0.5)
            assert await member.seconds_of_put(10) < 0.1
            for call in calls:
                try:
                    await call.receive()
                except RpcError as error:
                    errors.append(error.message)
        await member.world.clock.sleep(0.5)
        assert set(errors) == {TOO_MANY_REQUESTS.message}
        assert (await member.client.get(b"many")).kvs[0].version == 20 - len(errors)

    with patch.object(write_queue, "TINY_BYTES", 100):
        on_member(test, backlog=BACKLOG, request_timeout=1)


def test_connection_that_fills_the_write_queue_neither_fails_nor_outwaits_another() -> None:
    async def test(member: Member) -> None:
        errors = []
        async with open_client(member.world, [member.endpoint]) as busy:
            connection = await busy.connection()
            async with trio.open_nursery() as nursery, member.committer._busy:
                calls = [connection.start(PUT) for _ in range(100)]
                for call in calls:
                    call.send(rpc.PutRequest(key=b"many", value=bytes(900)).SerializeToString(), end=True)
                await member.world.clock.sleep(0.5)
                for _ in range(2):
                    nursery.start_soon(member.client.put, b"few", bytes(900))
                await member.world.clock.sleep(0.1)
            for call in calls:
                try:
                    await call.receive()
                except RpcError as error:
                    errors.append(error.message)
        assert set(errors) == {"etcdserver: too many requests"}
        few, many = (await member.client.get(b"few", range_end=b"n")).kvs
        assert few.mod_revision + 20 < many.mod_revision

    with patch.object(write_queue, "TINY_BYTES", 100), patch.object(write_queue, "QUEUED_BYTES_MAX", 30_000):
        on_member(test, backlog=BACKLOG)


def test_request_without_a_response_stops_counting_after_the_hold_time() -> None:
    async def test(member: Member) -> None:
        for upload in fill(member.memory):
            upload.account.disconnect = lambda: pytest.fail("the connection was closed")
            upload.account.arrive(upload)
        assert 0 < await member.seconds_of_put(VALUE) - request_memory.HOLD_SECONDS < 1

    on_member(test)


def test_client_that_begins_all_its_requests_before_it_continues_one_is_not_closed() -> None:
    """grpc-go serves its streams in turn, so on a slow link an admitted request waits for the new ones."""

    async def test(member: Member) -> None:
        framing = ClientFraming("member")
        connection = await member.send(start_of_put(framing, WINDOW))
        await member.world.clock.sleep(0.1)
        first = next(iter(member.memory._holders))
        others = fill(member.memory)
        for upload in others[:2]:
            upload.account.arrive(upload)
        for _ in range(8):
            await connection.send_all(start_of_put(framing, WINDOW))
            await member.world.clock.sleep(STALL_SECONDS / 4)
        assert first in member.memory._holders
        await member.world.clock.sleep(2 * STALL_SECONDS)
        assert first not in member.memory._holders
        for upload in others:
            upload.account.close()

    with patch.object(request_memory, "PROGRESS_BYTES", WINDOW):
        on_member(test)


def test_waiting_requests_cost_other_calls_nothing_and_leave_when_reset(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(request_memory, "FREE_BYTES", 0)
    routes = {PUT: Route(streaming=False, handler=None)}
    protocol = ServerConnection(Http2Limits(initial_window=WINDOW), routes, [])
    protocol.needs_admission = True
    memory, framing = RequestMemory(), ClientFraming("member")
    fill(memory)
    requests = LargeRequests(protocol, account_in(memory), lambda: None, "")
    protocol.receive(b"".join(start_of_put(framing, WINDOW) for _ in range(5)), 0.0)
    requests.update()
    assert (memory.waiting, protocol.active_requests) == (5, {})
    protocol.receive(reset_frame(3, ErrorCode.CANCEL), 0.0)
    requests.update()
    assert (memory.waiting, protocol.active_requests) == (4, {})


def test_request_that_is_sent_before_the_settings_arrive_may_use_the_default_window() -> None:
    async def test(member: Member) -> None:
        framing = ClientFraming("member")
        message = frame_message(rpc.PutRequest(key=b"k", value=bytes(60_000)).SerializeToString())
        assert framing.send(framing.open(PUT, ()), message, end=True) == len(message)
        await member.send(framing.take_output())
        await member.world.clock.sleep(0.5)
        assert (await member.client.get(b"k")).count == 1

    on_member(test)


def test_default_limits_let_every_stream_of_a_connection_wait() -> None:
    limits = Http2Limits()
    assert limits.max_streams <= request_memory.WAITING_MAX
    buffered = limits.max_streams * limits.initial_window + request_memory.CONNECTION_BYTES
    assert buffered <= limits.max_buffered_bytes
