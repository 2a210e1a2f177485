"""Tests that large requests are admitted by bytes on simulated members, while small ones are served."""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from unittest.mock import patch

import pytest
import trio

from tercet.core.rpc_errors import RpcError
from tercet.core.wire.grpc import frame_message
from tercet.core.wire.http2.connection import ServerConnection
from tercet.core.wire.http2.frames import FRAME, ErrorCode, FrameType, reset_frame
from tercet.core.wire.http2.limits import Http2Limits
from tercet.core.wire.http2.request_head import Route
from tercet.core.wire.proto import lock_pb2 as lockpb
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net import request_memory
from tercet.net.client.rpc import RpcClient, open_client
from tercet.net.client.rpc.framing import ClientFraming
from tercet.net.request_memory import Admission, RequestAccount, RequestMemory
from tercet.net.response_memory import STALL_SECONDS
from tercet.net.server.grpc.large_requests import LargeRequests
from tercet.net.world import Connection, World
from tercet.sim.cluster import Cluster
from tercet.sim.faults.knobs import override_knobs
from tercet.sim.faults.slow_work import dial
from tercet.sim.world.world import SimWorld

from ...simulated_cluster import in_cluster

WINDOW, VALUE, CONNECTION_BYTES, MEMBER_BYTES = 1000, 5000, 11_000, 21_000
KNOBS = {
    "net.request_memory.CONNECTION_BYTES": CONNECTION_BYTES,
    "net.request_memory.MEMBER_BYTES": MEMBER_BYTES,
    "net.server.http.protocol.SMALL_BODY_BYTES": WINDOW,
    "sim.world.connection.CAPACITY": 1000,
}
PUT = "/etcdserverpb.KV/Put"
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

    async def begin_put(self) -> Connection:
        """Send only the start of a large gRPC request."""
        return await self.send(start_of_put(ClientFraming("member"), 100))


def start_of_put(framing: ClientFraming, size: int) -> bytes:
    """Return the frames that open a large gRPC request and carry its first ``size`` bytes."""
    header = FRAME.pack(size >> 8, size & 255, FrameType.DATA, 0, framing.open(PUT, ()))
    return framing.take_output() + header + frame_message(bytes(VALUE))[:size]


def on_member(test: Callable[[Member], Awaitable[None]], members: int = 1) -> None:
    async def main(sim: SimWorld, cluster: Cluster) -> None:
        world = sim.adopt("c1")
        await world.clock.sleep(3)
        name, node = max(cluster.nodes.items(), key=lambda item: item[1].leader_id != item[1].member_id)
        endpoint, memory = cluster.endpoints[int(name[1:]) - 1], sim.world_for(name).request_memory
        async with open_client(world, [endpoint], request_timeout=30) as client:
            await client.get(b"k")
            await test(Member(world, endpoint, memory, client, lambda: node._pending.total_bytes))
        await world.clock.sleep(0.1)
        assert (memory.total, memory.waiting) == (0, 0)

    with override_knobs(KNOBS):
        in_cluster(main, members=members, limits={"initial_window": WINDOW})


@pytest.mark.parametrize("members", [1, 3])
@pytest.mark.parametrize(("kind", "connections", "limit"), [
    ("grpc", 1, CONNECTION_BYTES), ("grpc", 6, MEMBER_BYTES), ("json", 12, MEMBER_BYTES),
    ("chunked", 12, MEMBER_BYTES),
])  # fmt: skip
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


@pytest.mark.parametrize("kind", ["grpc", "json"])
def test_stalled_senders_delay_only_large_requests_and_are_closed(kind: str) -> None:
    async def test(member: Member) -> None:
        client, clock = member.client, member.world.clock
        lease = (await client.lease_grant(60)).id
        if kind == "grpc":
            stalled = [await member.begin_put() for _ in range(4)]
        else:
            stalled = [await member.send(JSON_PUTS[kind][:200]) for _ in range(3)]
        await clock.sleep(0.1)
        began = clock.monotonic()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(client.put, b"large", bytes(VALUE))
            await clock.sleep(0.1)
            await client.put(b"small", b"1")
            renewal = rpc.LeaseKeepAliveRequest(ID=lease).SerializeToString()
            await (await client.connection()).unary("/etcdserverpb.Lease/LeaseKeepAlive", renewal)
            assert member.memory.waiting == 1
        assert STALL_SECONDS < clock.monotonic() - began < 2 * STALL_SECONDS
        assert 0 < member.memory.total < MEMBER_BYTES - VALUE  # only as many as necessary were closed
        for connection in stalled:
            connection.close()

    on_member(test)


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


def test_connections_take_turns_and_unread_responses_pause_only_their_own() -> None:
    memory, order = RequestMemory(), list[tuple[RequestAccount, Admission]]()
    busy, other, behind = (RequestAccount(memory, lambda: None) for _ in range(3))
    behind.set_unread(request_memory.CONNECTION_BYTES + 1)

    def request(account: RequestAccount) -> None:
        admission: Admission = Admission(
            2 * request_memory.MEMBER_BYTES, lambda: order.append((account, admission))
        )
        account.request(admission)

    for account in (behind, busy, busy, busy, other):
        request(account)
    for number in range(4):
        assert len(order) == number + 1
        order[-1][0].release(order[-1][1])
    behind.set_unread(0)
    assert [account for account, _ in order] == [busy, other, busy, busy, behind]


def test_large_puts_wait_while_the_backend_is_behind() -> None:
    async def test(member: Member) -> None:
        peak = 0
        for _ in range(20):
            await member.client.put(b"k", bytes(VALUE))
            peak = max(peak, member.memory.unsaved_bytes())
        assert VALUE < peak < MEMBER_BYTES + VALUE

    on_member(test)


def test_request_without_a_response_stops_counting_after_the_hold_time() -> None:
    async def test(member: Member) -> None:
        account = RequestAccount(member.memory, lambda: pytest.fail("the connection was closed"))
        account.request(Admission(MEMBER_BYTES, lambda: None, has_arrived=True))
        began = member.world.clock.monotonic()
        await member.client.put(b"k", bytes(VALUE))
        assert 0 < member.world.clock.monotonic() - began - request_memory.HOLD_SECONDS < 1

    on_member(test)


def test_client_that_begins_all_its_requests_before_it_continues_one_is_not_closed() -> None:
    """grpc-go serves its streams in turn, so on a slow link an admitted request waits for the new ones."""

    async def test(member: Member) -> None:
        framing = ClientFraming("member")
        connection = await member.send(start_of_put(framing, WINDOW))
        await member.world.clock.sleep(0.1)
        other = RequestAccount(member.memory, lambda: None)
        other.request(Admission(MEMBER_BYTES, lambda: None))
        for _ in range(8):
            await connection.send_all(start_of_put(framing, WINDOW))
            await member.world.clock.sleep(STALL_SECONDS / 4)
        assert not other.held
        await member.world.clock.sleep(2 * STALL_SECONDS)
        assert other.held
        other.close()

    with patch.object(request_memory, "PROGRESS_BYTES", WINDOW):
        on_member(test)


def test_waiting_requests_cost_other_calls_nothing_and_leave_when_reset() -> None:
    routes = {PUT: Route(streaming=False, handler=None)}
    protocol = ServerConnection(Http2Limits(initial_window=WINDOW), routes, [])
    protocol.needs_admission = True
    memory, framing = RequestMemory(), ClientFraming("member")
    RequestAccount(memory, lambda: None).request(Admission(request_memory.MEMBER_BYTES, lambda: None))
    requests = LargeRequests(protocol, RequestAccount(memory, lambda: None), lambda: None)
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
