"""Tests for the client server on real sockets: protocol detection, draining, deadlines, slow clients."""

from __future__ import annotations

import contextlib
import gc
import socket
import struct
import weakref

import pytest
import trio
import trio.testing
from google.protobuf.message import DecodeError
from hpack import Encoder

from tercet.core.errors import Corruption
from tercet.core.rpc_errors import KEY_NOT_FOUND
from tercet.core.wire.grpc import frame_message
from tercet.core.wire.http2.frames import PREFACE, settings_frame
from tercet.core.wire.http2.limits import Http2Limits
from tercet.net.common.call import StreamCall, UnaryCall, UnaryTask
from tercet.net.config.member_config import MemberConfig
from tercet.net.connections.connection_limits import ConnectionLimiter
from tercet.net.real.world import real_world
from tercet.net.server.grpc.metrics import grpc_samples
from tercet.net.server.http.connection import make_router_handler, only_http
from tercet.net.server.http.handlers import Handlers
from tercet.net.server.http.parser import Head
from tercet.net.server.http.protocol import HttpProtocol, InlineHandler
from tercet.net.server.limits import ServerLimits
from tercet.net.server.mux import ClientServer
from tercet.net.server.pipeline import PipelinedStream, RequestBatch
from tercet.net.world import Connection, World

from tests.support.core.wire.http2_tools import DATA, GOAWAY, HEADERS, Frame, frame, split_frames
from tests.support.net.server.http_harness import Methods, http_replica
from tests.support.net.server.raw_client import Client, raw_client
from tests.support.net.server.stub_server import Services, echo, echo_stream, serving

PUT = "/etcdserverpb.KV/Put"
WATCH = "/etcdserverpb.Watch/Watch"


async def test_unary_calls_and_streams_share_a_connection() -> None:
    async with (
        serving(Services({PUT: echo}, {WATCH: echo_stream})) as (_, address),
        raw_client(address) as client,
    ):
        watch = await client.begin(WATCH, message=b"one", end=False)
        put = await client.begin(PUT, message=b"x" * 30_000)
        assert await client.finish(put) == ("0", [b"x" * 30_000])
        client.h2.send_data(watch, frame_message(b"two"), end_stream=True)
        await client.push()
        assert await client.finish(watch) == ("0", [b"one", b"two"])


@pytest.mark.parametrize("reset", [False, True])
async def test_closed_connection_is_freed_without_the_garbage_collector(reset: bool) -> None:
    gc.disable()
    try:
        async with serving(Services({PUT: echo}, {WATCH: echo_stream})) as (server, address):
            async with raw_client(address) as client:
                await client.begin(WATCH, end=False)
                await client.finish(await client.begin(PUT))
                [connection] = map(weakref.ref, server._connections)
                if reset:
                    linger = struct.pack("ii", 1, 0)
                    client.transport._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
                else:
                    client.transport.close_sending()
                    while await client.transport.receive(65536):
                        pass
            with trio.fail_after(90):
                while server._connections:
                    await trio.testing.wait_all_tasks_blocked(0.01)
            await trio.testing.wait_all_tasks_blocked()
            assert connection() is None
    finally:
        gc.enable()


async def test_response_after_the_connection_has_ended_is_dropped() -> None:
    pending: list[UnaryCall] = []
    async with serving(Services({PUT: pending.append})) as (server, address):
        with trio.fail_after(90):
            async with raw_client(address) as client:
                await client.begin(PUT)
                while not pending:
                    await trio.testing.wait_all_tasks_blocked(0.01)
            while server._connections:
                await trio.testing.wait_all_tasks_blocked(0.01)
        sent = server.sent_bytes
        pending[0].reply(b"late")
        server.flusher.flush()
        assert server.sent_bytes == sent


async def test_handler_may_respond_later_and_only_the_first_response_counts() -> None:
    pending: list[UnaryCall] = []
    async with serving(Services({PUT: pending.append})) as (server, address), raw_client(address) as client:
        first = await client.begin(PUT)
        second = await client.begin(PUT, ("token", "abc"))
        with trio.fail_after(90):
            while len(pending) < 2:
                await trio.lowlevel.checkpoint()
        assert pending[1].metadata["token"] == "abc"
        pending[1].reply(b"second")
        pending[0].fail(5, "gone")
        pending[0].reply(b"too late")
        server.flusher.flush()
        assert await client.finish(second) == ("0", [b"second"])
        assert await client.finish(first) == ("5", [])
        assert client.status[first]["grpc-message"] == "gone"


async def test_exception_in_a_stream_handler_fails_only_that_call() -> None:
    errors = {b"key": KEY_NOT_FOUND, b"junk": DecodeError("bad bytes"), b"bug": KeyError("typo")}

    async def stream(call: StreamCall) -> None:
        raise errors[await call.receive() or b""].fresh()

    async with serving(Services({PUT: echo}, {WATCH: stream})) as (_, address), raw_client(address) as client:
        for message, status in [(b"key", "3"), (b"junk", "13"), (b"bug", "13")]:
            assert (await client.finish(await client.begin(WATCH, message=message)))[0] == status
        assert (await client.finish(await client.begin(PUT)))[0] == "0"


@pytest.mark.parametrize("cause", ["reset", "deadline", "disconnect"])
async def test_task_of_an_abandoned_unary_call_is_cancelled(cause: str) -> None:
    started, ended = trio.Event(), trio.Event()

    async def block(call: UnaryCall) -> None:
        try:
            started.set()
            await trio.sleep_forever()
        finally:
            ended.set()

    async with serving(Services({PUT: UnaryTask(block)})) as (_, address), raw_client(address) as client:
        stream_id = await client.begin(PUT, ("grpc-timeout", "300m" if cause == "deadline" else "1H"))
        await started.wait()
        if cause == "reset":
            client.h2.reset_stream(stream_id)
            await client.push()
        elif cause == "disconnect":
            client.transport.close()
        await ended.wait()


async def test_expired_deadline_fails_unary_calls_and_streams() -> None:
    ended = trio.Event()

    async def stream(call: StreamCall) -> None:
        try:
            await trio.sleep_forever()
        finally:
            ended.set()

    services = Services({PUT: lambda call: None}, {WATCH: stream})
    async with serving(services) as (server, address), raw_client(address) as client:
        await client.begin(PUT, ("grpc-timeout", "1H"))  # must not delay the earlier deadlines
        short = ("grpc-timeout", "20m")
        for path in (PUT, WATCH):
            stream_id = await client.begin(path, short)
            assert (await client.finish(stream_id))[0] == "4"
        partial = await client.begin(PUT, short, message=None)
        assert (await client.finish(partial))[0] == "4"
        with trio.fail_after(90):
            await ended.wait()
        assert len(server._connections) == 1


async def test_pipelined_stream_serves_requests_at_once_and_responds_in_order_until_an_error() -> None:
    held: list[RequestBatch] = []
    services = Services({PUT: echo}, {WATCH: PipelinedStream(held.append)})
    async with serving(services) as (server, address), raw_client(address) as client:
        stream_id = await client.begin(WATCH, message=b"first", end=False)
        client.h2.send_data(stream_id, frame_message(b"next") * 1500, end_stream=True)
        await client.finish(await client.begin(PUT))
        assert sum(len(batch.messages) for batch in held) == 1501
        while held:
            batch = held.pop()
            batch.complete(batch.messages)
        assert await client.finish(stream_id) == ("0", [b"first", *[b"next"] * 1500])

        stream_id = await client.begin(WATCH, message=None)
        for message in (b"good", b"bad", b"late"):
            client.h2.send_data(stream_id, frame_message(message))
            await client.finish(await client.begin(PUT))
        good, bad, late = held
        bad.fail(KEY_NOT_FOUND.code, KEY_NOT_FOUND.message)
        good.reply(b"good")
        assert await client.finish(stream_id) == ("3", [b"good"])
        assert late.responded

        client.h2.reset_stream(await client.begin(WATCH, message=b"hold", end=False), 8)
        await client.finish(await client.begin(PUT))
        assert {success: sum(found.counts) for success, found in server.durations.of(WATCH)} == {
            True: 1,
            False: 2,
        }


async def test_pipelined_stream_serves_requests_but_keeps_their_window_while_responses_are_unread() -> None:
    held: list[RequestBatch] = []
    services = Services({PUT: echo}, {WATCH: PipelinedStream(held.append)})
    async with serving(services) as (server, address), raw_client(address) as client:
        stream_id = await client.begin(WATCH, message=None)
        for _ in range(3):
            client.h2.send_data(stream_id, frame_message(b"x"))
            await client.finish(await client.begin(PUT))
        (connection,) = server._connections
        buffered = connection.protocol.buffered_bytes
        for batch in held:
            batch.reply(bytes(ServerLimits().stream_queue_bytes + 100_000))
        assert connection.protocol.buffered_bytes == buffered * 2 // 3 > 0
        client.h2.end_stream(stream_id)
        await client.push()
        status, messages = await client.finish(stream_id)
        assert (status, len(messages)) == ("0", 3)


async def test_pipelined_stream_accepts_a_burst_of_short_requests_in_separate_frames() -> None:
    held: list[RequestBatch] = []
    count = 2 * Http2Limits().nuisance_burst
    services = Services({PUT: echo}, {WATCH: PipelinedStream(held.append)})
    async with serving(services) as (_, address), raw_client(address) as client:
        stream_id = await client.begin(WATCH, message=None)
        for _ in range(count):
            client.h2.send_data(stream_id, frame_message(b"lease"))
        await client.finish(await client.begin(PUT))
        assert sum(len(batch.messages) for batch in held) == count


async def test_pipelined_stream_is_scheduled_apart_from_the_unread_responses_of_its_connection() -> None:
    """Otherwise a lease expires while its renewal waits for the ``ReadScheduler`` to authorize it."""
    calls: list[UnaryCall] = []
    services = Services({PUT: calls.append}, {WATCH: PipelinedStream(calls.append)})
    async with serving(services) as (_, address), raw_client(address) as client:
        await client.begin(WATCH, end=False)
        await client.finish(await client.begin("/unknown"))
        await client.begin(PUT)
        await client.finish(await client.begin("/unknown"))
        renewal, read = calls
        read.reply(bytes(2 * Http2Limits().max_unread_bytes))
        assert read.client.is_behind and not renewal.client.is_behind


async def test_stream_reset_cancels_the_handler() -> None:
    started, cancelled = trio.Event(), trio.Event()

    async def stream(call: StreamCall) -> None:
        started.set()
        try:
            await call.receive()
            await call.receive()
        finally:
            cancelled.set()

    async with serving(Services(stream={WATCH: stream})) as (_, address), raw_client(address) as client:
        stream_id = await client.begin(WATCH, end=False)
        with trio.fail_after(90):
            await started.wait()
            client.h2.reset_stream(stream_id, 8)
            await client.push()
            await cancelled.wait()


async def test_disconnect_cancels_streams_and_discards_late_responses() -> None:
    pending: list[UnaryCall] = []
    cancelled = trio.Event()

    async def stream(call: StreamCall) -> None:
        try:
            await trio.sleep_forever()
        finally:
            cancelled.set()

    async with serving(Services({PUT: pending.append}, {WATCH: stream})) as (server, address):
        async with raw_client(address) as client:
            await client.begin(WATCH, end=False)
            await client.begin(PUT)
            with trio.fail_after(90):
                while not pending:
                    await trio.lowlevel.checkpoint()
        with trio.fail_after(90):
            await cancelled.wait()
            while server._connections:
                await trio.lowlevel.checkpoint()
        pending[0].reply(b"nobody hears")
        server.flusher.flush()
        assert not server.flusher.dirty


async def test_fragmented_http1_request_reaches_the_http1_handler() -> None:
    async def http1(world: World, conn: Connection, first: bytes) -> None:
        while b"\r\n\r\n" not in first:
            first += await conn.receive(100)
        await conn.send_all(b"HTTP/1.1 200 OK\r\n\r\n" + first.split()[0])

    async with serving(Services({PUT: echo}), http1=http1) as (_, address):
        for cut in (1, 3, 30):
            async with raw_client(address) as client:
                data = b"PRINT / HTTP/1.1\r\nhost: x\r\n\r\n"
                await client.transport.send_all(data[:cut])
                await trio.testing.wait_all_tasks_blocked()
                await client.transport.send_all(data[cut:])
                response = b""
                with trio.fail_after(90):
                    while more := await client.transport.receive(100):
                        response += more
                assert response == b"HTTP/1.1 200 OK\r\n\r\nPRINT"


async def test_fragmented_preface_is_detected_as_http2() -> None:
    async with serving(Services({PUT: echo})) as (_, address), raw_client(address) as client:
        hello = client.h2.data_to_send()
        for cut in (hello[:2], hello[2:20], hello[20:]):
            await client.transport.send_all(cut)
            await trio.testing.wait_all_tasks_blocked()
        assert await client.finish(await client.begin(PUT)) == ("0", [b"hello"])


class Faulty:
    """An inline router that always raises."""

    def bind(self, head: Head, http: HttpProtocol) -> InlineHandler:
        raise Corruption("damaged") if head.target == "/bad" else OSError("a fault of ours")


@pytest.mark.parametrize("shared", [True, False], ids=["the port of gRPC", "a port of its own"])
async def test_handler_exception_closes_the_connection_unless_it_is_fatal(shared: bool) -> None:
    handler = make_router_handler(Handlers(http_replica(), MemberConfig(), Methods()), Faulty())
    log: list[str] = []
    world = real_world("front-test", write_log=log.append)
    serve = ClientServer(world, Services(), handler).serve if shared else only_http(world, handler)
    listener = await world.net.listen("127.0.0.1", 0)
    with pytest.raises(ExceptionGroup) as stopped:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ConnectionLimiter(world, "client", 10).accept_loop, listener, serve)
            for path in ("fault", "fault", "bad"):
                async with raw_client(listener.address) as client:
                    await client.transport.send_all(f"GET /{path} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
                    with trio.fail_after(90), contextlib.suppress(OSError):
                        assert await client.transport.receive(10) == b""
    listener.close()
    assert stopped.value.subgroup(Corruption) is not None
    assert any("unhandled exception in a request handler" in line for line in log)


async def test_disk_error_in_a_handler_is_not_mistaken_for_a_disconnect() -> None:
    def read(call: UnaryCall) -> None:
        if call.message == b"damaged":
            raise OSError("input/output error")
        call.reply(call.message)

    with pytest.raises(ExceptionGroup) as stopped:
        async with serving(Services({PUT: read})) as (_, address), raw_client(address) as client:
            assert await client.finish(await client.begin(PUT)) == ("0", [b"hello"])
            await client.begin(PUT, message=b"damaged")
            with trio.fail_after(90):
                while await client.pump():
                    pass
    assert stopped.value.subgroup(OSError) is not None


async def test_client_that_sends_nothing_is_disconnected() -> None:
    limits = ServerLimits(first_bytes_seconds=0.05)
    async with serving(Services(), limits=limits) as (_, address), raw_client(address) as client:
        with trio.fail_after(90):
            assert await client.transport.receive(10) == b""


async def test_client_that_connects_during_startup_gets_the_server_preface() -> None:
    for _ in range(20):
        async with serving(Services()) as (_, address):
            host, port = address.split(":")
            with socket.create_connection((host, int(port))) as quick, trio.fail_after(90):
                quick.sendall(PREFACE + settings_frame(()))
                await trio.lowlevel.wait_readable(quick)
                assert quick.recv(4096)


@pytest.mark.parametrize("size", [3, 20, len(PREFACE), len(PREFACE) + 5])
async def test_client_that_stalls_in_the_preface_is_disconnected(size: int) -> None:
    limits = ServerLimits(first_bytes_seconds=0.05)
    async with serving(Services(), limits=limits) as (_, address), raw_client(address) as client:
        await client.transport.send_all((PREFACE + settings_frame(()))[:size])
        # After a pause of the host, the server closes before it has read the bytes, which causes a reset.
        with trio.fail_after(90), contextlib.suppress(ConnectionResetError):
            while await client.transport.receive(4096):
                pass


async def _raw_request(transport: Connection) -> None:
    fields = [(":method", "POST"), (":scheme", "http"), (":path", PUT), ("content-type", "application/grpc")]
    request = frame(HEADERS, 4, 1, Encoder().encode(fields)) + frame(DATA, 1, 1, frame_message(b"x"))
    await transport.send_all(PREFACE + settings_frame(()) + request)


async def _raw_frames(transport: Connection) -> list[Frame]:
    """Return all frames until the server closes, without acknowledging pings."""
    data = b""
    with trio.fail_after(90), contextlib.suppress(OSError):
        while more := await transport.receive(65536):
            data += more
    return split_frames(data)


async def test_drain_lets_accepted_calls_finish_and_then_closes() -> None:
    pending: list[UnaryCall] = []
    async with serving(Services({PUT: pending.append})) as (server, address), raw_client(address) as client:
        await _raw_request(client.transport)
        with trio.fail_after(90):
            while not pending:
                await trio.lowlevel.checkpoint()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(server.drain, 90.0)
            await trio.testing.wait_all_tasks_blocked()
            pending[0].reply(b"done")
            server.flusher.flush()
            frames = await _raw_frames(client.transport)
            client.transport.close()
        goaways = [int.from_bytes(f.payload[:4], "big") for f in frames if f.kind == GOAWAY]
        assert goaways == [2**31 - 1, 1]
        assert [f.payload for f in frames if f.kind == DATA] == [frame_message(b"done")]
        assert len(server._connections) == 0


@pytest.mark.parametrize("seconds", [0.0, 0.2])
async def test_drain_timeout_closes_and_reports_the_last_accepted_stream(seconds: float) -> None:
    accepted = trio.Event()
    async with (
        serving(Services({PUT: lambda call: accepted.set()})) as (server, address),
        raw_client(address) as client,
    ):
        await _raw_request(client.transport)
        with trio.fail_after(90):
            await accepted.wait()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(server.drain, seconds)
            frames = await _raw_frames(client.transport)
        goaways = [int.from_bytes(f.payload[:4], "big") for f in frames if f.kind == GOAWAY]
        assert goaways == [2**31 - 1, 1]


async def test_stream_sender_blocks_on_a_slow_client() -> None:
    sent: list[int] = []

    async def stream(call: StreamCall) -> None:
        for number in range(100):
            await call.send(bytes(30_000))
            sent.append(number)

    limits = ServerLimits(stream_queue_bytes=100_000)
    async with (
        serving(Services(stream={WATCH: stream}), limits=limits) as (_, address),
        raw_client(address) as client,
    ):
        client.acknowledge = False
        stream_id = await client.begin(WATCH)
        await client.until(lambda: len(client.data.get(stream_id, b"")) == 65535)
        await trio.testing.wait_all_tasks_blocked()
        assert len(sent) <= 6
        client.acknowledge = True
        client.h2.acknowledge_received_data(65535, stream_id)
        await client.push()
        status, messages = await client.finish(stream_id)
        assert (status, len(messages)) == ("0", 100)


async def test_long_stream_continues_without_window_updates() -> None:
    """With windows this large the client sends nothing, so only completed writes can resume the stream."""

    async def stream(call: StreamCall) -> None:
        for _ in range(40):
            await call.send(bytes(300_000))

    async with serving(Services(stream={WATCH: stream})) as (_, address), raw_client(address) as client:
        await _send_call(client, WATCH, wide=True)
        received = 0
        with trio.fail_after(90):
            while received < 40 * 300_000:
                received += len(await client.transport.receive(1 << 20))


async def test_client_that_stalls_on_a_large_response_is_disconnected() -> None:
    limits = ServerLimits(stall_seconds=0.05, keepalive_seconds=0.05, keepalive_timeout=90.0)
    large = Services({PUT: lambda call: call.reply(bytes(9 << 20))})
    async with serving(large, limits=limits) as (_, address), raw_client(address) as client:
        await _send_call(client, PUT, wide=False)
        with trio.fail_after(90), contextlib.suppress(OSError):
            while await client.transport.receive(1 << 20):
                pass


async def _send_call(client: Client, path: str, *, wide: bool) -> None:
    """Send the preface, with default or maximum windows, and one call."""
    windows = settings_frame(((4, 2**31 - 1),)) + struct.pack(">HBBBII", 0, 4, 8, 0, 0, 2**30)
    fields = [(":method", "POST"), (":scheme", "http"), (":path", path), ("content-type", "application/grpc")]
    block, body = client.h2.encoder.encode(fields), frame_message(b"x")
    await client.transport.send_all(
        PREFACE + (windows if wide else settings_frame(()))
        + struct.pack(">HBBBI", 0, len(block), 1, 4, 1) + block
        + struct.pack(">HBBBI", 0, len(body), 0, 1, 1) + body
    )  # fmt: skip


@pytest.mark.parametrize("reads_later", [True, False])
async def test_client_that_does_not_read_is_paused_and_then_disconnected(reads_later: bool) -> None:
    responses = 0

    def big(call: UnaryCall) -> None:
        nonlocal responses
        responses += 1
        call.reply(bytes(1_000_000))

    stall = 60.0 if reads_later else 0.05
    limits = ServerLimits(pause_bytes=100_000, stall_seconds=stall, http2=Http2Limits())
    async with (
        serving(Services({PUT: big}), limits=limits) as (server, address),
        raw_client(address) as client,
    ):
        huge = settings_frame(((4, 2**31 - 1),)) + struct.pack(">HBBBII", 0, 4, 8, 0, 0, 2**30)
        encoder = client.h2.encoder
        await client.transport.send_all(PREFACE + huge)
        fields = [
            (":method", "POST"),
            (":scheme", "http"),
            (":path", PUT),
            ("content-type", "application/grpc"),
        ]
        body = frame_message(b"x")
        with contextlib.suppress(*(() if reads_later else (OSError,))):  # it may be disconnected midway
            for number in range(60):
                block = encoder.encode(fields)
                head = struct.pack(">HBBBI", 0, len(block), 1, 4, 2 * number + 1) + block
                await client.transport.send_all(
                    head + struct.pack(">HBBBI", 0, len(body), 0, 1, 2 * number + 1) + body
                )
                await trio.testing.wait_all_tasks_blocked()
        assert 0 < responses < 40
        received = 0
        with trio.fail_after(90), contextlib.suppress(OSError):
            if not reads_later:
                while server._connections:
                    await trio.lowlevel.checkpoint()
            while received < 60_000_000 and (data := await client.transport.receive(1 << 20)):
                received += len(data)
        assert (received >= 60_000_000) is reads_later


async def test_calls_and_bytes_are_counted_for_the_metrics() -> None:
    def handle(call: UnaryCall) -> None:
        if call.message == b"key":
            call.fail(KEY_NOT_FOUND.code, KEY_NOT_FOUND.message)
            return
        call.reply(call.message)

    services = Services({PUT: handle}, {WATCH: echo_stream})
    async with serving(services) as (server, address), raw_client(address) as client:
        for message in (b"key", b"a", b"b"):
            await client.finish(await client.begin(PUT, message=message))
        watch = await client.begin(WATCH, end=False)
        await client.until(lambda: watch in client.data)
        client.h2.reset_stream(watch, 8)
        await client.push()
        await client.finish(await client.begin(PUT))
        samples = {(s.metric, s.labels[:2]): s.value for s in grpc_samples(server, server.calls_in_flight())}
        for code, method, count in [
            ("OK", "Put", 3),
            ("InvalidArgument", "Put", 1),
            ("Canceled", "Watch", 1),
        ]:
            key = ("grpc_server_handled_total", (("grpc_code", code), ("grpc_method", method)))
            assert samples[key] == count
        assert samples["etcd_network_client_grpc_received_bytes_total", ()] > 100
        assert b'grpc_server_handled_total{grpc_code="Canceled"' in server.world.probe.metrics.render()  # type: ignore[attr-defined]
