"""Interoperability tests with grpcio, whose C core is shared by etcd clients in other languages."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Callable, Iterator
from random import Random
from typing import Any, TypeVar

import grpc
import pytest
import trio

from tercet.core import rpc_errors
from tercet.net.common.call import StreamCall, UnaryCall

from tests.support.net.server.stub_server import Services, echo, echo_stream, serving

PUT = "/etcdserverpb.KV/Put"
RANGE = "/etcdserverpb.KV/Range"
WATCH = "/etcdserverpb.Watch/Watch"
SNAPSHOT = "/etcdserverpb.Maintenance/Snapshot"
T = TypeVar("T")


def _same(data: bytes) -> bytes:
    return data


@contextlib.asynccontextmanager
async def _channel(address: str) -> AsyncIterator[grpc.Channel]:
    unlimited = [("grpc.max_receive_message_length", -1), ("grpc.use_local_subchannel_pool", 1)]
    channel = grpc.insecure_channel(address, options=unlimited)
    try:
        yield channel
    finally:
        await trio.to_thread.run_sync(channel.close)


def _unary(channel: grpc.Channel, path: str = PUT) -> Callable[..., bytes]:
    return channel.unary_unary(path, _same, _same)


async def _run(function: Callable[..., T], *args: Any, **named: Any) -> T:
    return await trio.to_thread.run_sync(lambda: function(*args, timeout=90, **named))


async def _fails(function: Callable[..., Any], *args: Any, **named: Any) -> tuple[int, str]:
    named.setdefault("timeout", 90)
    with pytest.raises(grpc.RpcError) as caught:
        await trio.to_thread.run_sync(lambda: function(*args, **named))
    return caught.value.code().value[0], caught.value.details()


async def test_unary_messages_of_all_sizes_round_trip() -> None:
    async with serving(Services({PUT: echo})) as (_, address), _channel(address) as channel:
        for size in (0, 1, 16379, 16380, 65535, 70_000, 1_048_576, 2 * 1024 * 1024):
            message = bytes([size % 251]) * size
            assert await _run(_unary(channel), message) == message


async def test_compressed_messages_of_all_sizes_round_trip() -> None:
    messages = [b"x" * 100, bytes(10_000), Random(1).randbytes(50_000) + bytes(50_000), bytes(2 << 20)]
    services = Services({PUT: echo}, {WATCH: echo_stream})
    async with serving(services) as (_, address), _channel(address) as channel:
        for message in messages:
            assert await _run(_unary(channel), message, compression=grpc.Compression.Gzip) == message
        stream = channel.stream_stream(WATCH, _same, _same)
        responses = await _run(stream, iter(messages), compression=grpc.Compression.Gzip)
        assert await trio.to_thread.run_sync(list, responses) == messages


async def test_large_response_arrives_intact() -> None:
    def big(call: UnaryCall) -> None:
        call.reply(bytes(20_000_000))

    async with serving(Services({RANGE: big})) as (_, address), _channel(address) as channel:
        assert len(await _run(_unary(channel, RANGE), b"")) == 20_000_000


async def test_status_codes_arrive_with_their_messages() -> None:
    def handle(call: UnaryCall) -> None:
        call.fail(int(call.message), "etcdserver: naïve 100 %\n")

    async with serving(Services({PUT: handle})) as (_, address), _channel(address) as channel:
        for code in range(1, 17):
            assert await _fails(_unary(channel), b"%d" % code) == (code, "etcdserver: naïve 100 %\n")


async def test_transport_errors_match_grpc_go() -> None:
    async with serving(Services({PUT: echo})) as (_, address), _channel(address) as channel:
        put = _unary(channel)
        assert await _fails(put, bytes(2097153)) == (
            8,
            "grpc: received message larger than max (2097153 vs. 2097152)",
        )
        assert await _fails(put, bytes(2097153), compression=grpc.Compression.Gzip) == (
            8,
            "grpc: received message after decompression larger than max 2097152",
        )
        assert await _fails(put, b"x" * 100, compression=grpc.Compression.Deflate) == (
            12,
            'grpc: Decompressor is not installed for grpc-encoding "deflate"',
        )
        assert await _fails(_unary(channel, "/etcdserverpb.KV/Nope"), b"") == (
            12,
            "unknown method Nope for service etcdserverpb.KV",
        )
        assert await _fails(_unary(channel, "/no.Service/Put"), b"") == (12, "unknown service no.Service")
        assert await _run(put, b"still here") == b"still here"


async def test_unary_method_served_by_a_task_is_cancelled_with_its_call() -> None:
    started, gone = trio.Event(), trio.Event()

    async def lock(call: StreamCall) -> None:
        message = await call.receive()
        if message == b"refuse":
            raise rpc_errors.LEASE_NOT_FOUND.fresh()
        if message == b"wait":
            try:
                started.set()
                await trio.sleep_forever()
            finally:
                gone.set()
        await call.send(message or b"")

    services = Services(stream={"/v3lockpb.Lock/Lock": lock})
    async with serving(services) as (_, address), _channel(address) as channel:
        method = _unary(channel, "/v3lockpb.Lock/Lock")
        assert await _run(method, b"a lock") == b"a lock"
        assert await _fails(method, b"refuse") == (5, "etcdserver: requested lease not found")
        future = channel.unary_unary("/v3lockpb.Lock/Lock", _same, _same).future(b"wait")
        with trio.fail_after(90):
            await started.wait()
            future.cancel()
            await gone.wait()


async def test_metadata_arrives() -> None:
    def handle(call: UnaryCall) -> None:
        call.reply(f"{call.metadata['token']} {call.metadata['hasleader']}".encode())

    async with serving(Services({PUT: handle})) as (_, address), _channel(address) as channel:
        metadata = [("token", "abc.1"), ("hasleader", "true")]
        assert await _run(_unary(channel), b"", metadata=metadata) == b"abc.1 true"


async def test_deadline_reaches_the_server_and_ends_the_call() -> None:
    deadlines: list[float | None] = []

    def handle(call: UnaryCall) -> None:
        deadlines.append(call.deadline)

    async with serving(Services({PUT: handle})) as (server, address), _channel(address) as channel:
        now = server.world.clock.monotonic()
        future = channel.unary_unary(PUT, _same, _same).future(b"", timeout=1000)
        with trio.fail_after(90):
            while not deadlines:
                await server.world.clock.sleep(0.01)
        future.cancel()
        assert deadlines[0] is not None
        assert now + 900 < deadlines[0] < server.world.clock.monotonic() + 1100  # gRPC rounds it
        code, _ = await _fails(_unary(channel), b"", timeout=0.3)
        assert code == 4


async def test_client_cancellation_ends_calls_and_streams_on_the_server() -> None:
    pending: list[UnaryCall] = []
    gone = trio.Event()

    async def watch(call: StreamCall) -> None:
        try:
            while (message := await call.receive()) is not None:
                await call.send(message)
        finally:
            gone.set()

    services = Services({PUT: pending.append, RANGE: echo}, {WATCH: watch})
    async with serving(services) as (server, address), _channel(address) as channel:
        future = channel.unary_unary(PUT, _same, _same).future(b"x")
        with trio.fail_after(90):
            while not pending:
                await server.world.clock.sleep(0.01)
        future.cancel()
        blocker = trio.Event()

        def requests() -> Iterator[bytes]:
            yield b"one"
            trio.from_thread.run(blocker.wait, trio_token=token)

        token = trio.lowlevel.current_trio_token()
        call = channel.stream_stream(WATCH, _same, _same)(requests())
        assert await trio.to_thread.run_sync(next, call) == b"one"
        call.cancel()
        with trio.fail_after(90):
            await gone.wait()
        blocker.set()
        pending[0].reply(b"too late")
        server.flusher.flush()
        assert await _run(_unary(channel, RANGE), b"fine") == b"fine"


async def test_streams_preserve_order_and_terminate() -> None:
    async def snapshot(call: StreamCall) -> None:
        assert await call.receive() == b"go"
        for number in range(200):
            await call.send(b"%d" % number * 5000)

    services = Services(stream={WATCH: echo_stream, SNAPSHOT: snapshot})
    async with serving(services) as (_, address), _channel(address) as channel:
        sent = [b"%d" % number * (number * 10) for number in range(300)]
        both = channel.stream_stream(WATCH, _same, _same)
        assert await trio.to_thread.run_sync(lambda: list(both(iter(sent), timeout=90))) == sent
        down = channel.unary_stream(SNAPSHOT, _same, _same)
        got = await trio.to_thread.run_sync(lambda: list(down(b"go", timeout=90)))
        assert got == [b"%d" % number * 5000 for number in range(200)]


async def test_concurrent_calls_get_their_own_responses() -> None:
    waiting: list[UnaryCall] = []

    def handle(call: UnaryCall) -> None:
        waiting.append(call)
        if len(waiting) == 300:
            for pending in reversed(waiting):
                pending.reply(b"<" + pending.message + b">")

    async with serving(Services({PUT: handle})) as (_, address), _channel(address) as channel:
        put = channel.unary_unary(PUT, _same, _same)

        def call_concurrently() -> list[bytes]:
            futures = [put.future(b"%d" % number, timeout=90) for number in range(300)]
            return [future.result() for future in futures]

        assert await trio.to_thread.run_sync(call_concurrently) == [b"<%d>" % number for number in range(300)]
