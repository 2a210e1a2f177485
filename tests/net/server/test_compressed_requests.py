"""A compressed request waits for the memory of its content, as an uncompressed one does."""

from __future__ import annotations

import gzip
import struct
from random import Random

import pytest
import trio
import trio.testing

from tercet.core.rpc_errors import TOO_MANY_REQUESTS
from tercet.net.common import request_memory
from tercet.net.common.call import UnaryCall, UnaryTask
from tercet.net.server.grpc import decompression
from tercet.net.server.pipeline import PipelinedStream

from tests.support.net.server.raw_client import Client, raw_client
from tests.support.net.server.stub_server import Services, echo, echo_stream, serving

UNARY = "/test.Service/Unary"
STREAM = "/test.Service/Stream"
SIZE = 200_000
ZEROS = gzip.compress(bytes(SIZE))
#: It needs admission before its decompression too.
NOISE = gzip.compress(Random(1).randbytes(SIZE // 2) + bytes(SIZE // 2))
#: A full pool admits the oldest and the newest request.
EXEMPT = 2


class Anonymous(Services):
    def is_authenticated(self, metadata: object, common_name: str) -> bool:
        return False


@pytest.fixture(autouse=True)
def small_pool(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(request_memory, "ANONYMOUS_BYTES", SIZE // 10)


async def begin(client: Client, path: str, *messages: bytes) -> int:
    stream = await client.begin(path, ("grpc-encoding", "gzip"), message=None)
    await client.upload(stream, b"".join(struct.pack(">BI", 1, len(data)) + data for data in messages))
    return stream


async def until(condition) -> None:
    with trio.fail_after(90):
        while not condition():  # noqa: ASYNC110 (no event reports it)
            await trio.sleep(0.001)


async def test_requests_wait_compressed_until_earlier_ones_have_a_response() -> None:
    held: list[UnaryCall] = []
    async with serving(Anonymous({UNARY: held.append})) as (server, address), raw_client(address) as client:
        memory = server.world.request_memory
        streams = [await begin(client, UNARY, ZEROS) for _ in range(10)]
        await until(lambda: memory.waiting == len(streams) - EXEMPT and len(held) == EXEMPT)
        for _ in streams:
            await until(lambda: held)
            assert len(held) <= EXEMPT
            assert held[0].message == bytes(SIZE)
            held.pop(0).reply(b"")
            server.flusher.flush()
        assert [await client.finish(stream) for stream in streams] == [("0", [b""])] * len(streams)
        assert (memory.total, memory.waiting) == (0, 0)


async def test_large_compressed_requests_do_not_wait_for_their_own_memory() -> None:
    async def call(address: str) -> None:
        async with raw_client(address) as client:
            assert await client.finish(await begin(client, UNARY, NOISE)) == ("0", [gzip.decompress(NOISE)])

    async with serving(Anonymous({UNARY: echo})) as (server, address):
        async with trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(call, address)
        assert server.world.request_memory.total == 0


@pytest.mark.parametrize("path", [UNARY, STREAM])
async def test_message_without_memory_is_rejected_in_the_end(path: str, monkeypatch) -> None:
    held: list[UnaryCall] = []
    services = Anonymous({UNARY: held.append}, {STREAM: echo_stream})
    async with serving(services) as (server, address), raw_client(address) as client:
        for _ in range(EXEMPT):
            await begin(client, UNARY, ZEROS)
        await until(lambda: len(held) == EXEMPT)
        monkeypatch.setattr(decompression, "HOLD_SECONDS", 0)
        stream = await begin(client, path, ZEROS)
        assert await client.finish(stream) == ("8", [])
        assert client.status[stream]["grpc-message"] == TOO_MANY_REQUESTS.message
        assert server.world.request_memory.waiting == 0


@pytest.mark.parametrize("path", [UNARY, STREAM])
async def test_reset_stream_stops_waiting_for_memory(path: str) -> None:
    held: list[UnaryCall] = []
    services = Anonymous({UNARY: held.append}, {STREAM: echo_stream})
    async with serving(services) as (server, address), raw_client(address) as client:
        memory = server.world.request_memory
        for _ in range(EXEMPT):
            await begin(client, UNARY, ZEROS)
        await until(lambda: len(held) == EXEMPT)
        stream = await begin(client, path, ZEROS)
        await until(lambda: memory.waiting == 1)
        client.h2.reset_stream(stream)
        await client.push()
        await until(lambda: memory.waiting == 0)


async def test_call_that_may_block_holds_no_memory() -> None:
    sizes: list[int] = []

    async def block(call: UnaryCall) -> None:
        sizes.append(len(call.message))
        await trio.sleep_forever()

    services = Anonymous({UNARY: UnaryTask(block, may_block=True)})
    async with serving(services) as (server, address), raw_client(address) as client:
        for message in (ZEROS, NOISE, ZEROS):
            await begin(client, UNARY, message)
        await until(lambda: sizes == [SIZE] * 3)
        assert server.world.request_memory.total == 0


@pytest.mark.parametrize("path", [UNARY, STREAM])
@pytest.mark.parametrize(
    ("message", "status"),
    [(b"tiny", "13"), (ZEROS[:-1], "13"), (ZEROS * 11, "8")],
    ids=["not gzip", "truncated", "too large"],
)
async def test_bad_message_fails_only_its_call(path: str, message: bytes, status: str) -> None:
    services = Services({UNARY: echo}, {STREAM: echo_stream})
    async with serving(services) as (_, address), raw_client(address) as client:
        assert await client.finish(await begin(client, path, message)) == (status, [])
        assert await client.finish(await begin(client, path, ZEROS)) == ("0", [bytes(SIZE)])


async def test_pipelined_stream_accepts_only_tiny_messages() -> None:
    services = Services(stream={STREAM: PipelinedStream(lambda batch: batch.complete(batch.messages))})
    async with serving(services) as (_, address), raw_client(address) as client:
        renewal = gzip.compress(b"renewal")
        assert await client.finish(await begin(client, STREAM, renewal, renewal)) == ("0", [b"renewal"] * 2)
        assert await client.finish(await begin(client, STREAM, ZEROS)) == ("8", [])
