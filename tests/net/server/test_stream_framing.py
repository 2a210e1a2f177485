"""Tests that each response of a gateway stream is one HTTP chunk or one WebSocket frame, as in etcd."""

from __future__ import annotations

import json
from base64 import b64decode, b64encode

import pytest

from tercet.net.server.gateway import json_stream
from tercet.net.world import Connection

from tests.support.net.server.http_harness import Client
from tests.support.net.server.large_responses import JSON_WATCH, KEYS, REQUESTS, Member, on_member, post

#: With its previous values, deleting all keys gives one response that takes many steps to convert.
DELETION_WATCH = JSON_WATCH.replace('"start_revision": 2', f'"start_revision": {KEYS + 2}')
MASKED_PING = bytes((0x89, 0x80, 0, 0, 0, 0))


async def after_head(connection: Connection) -> Client:
    client = Client(connection)
    await client.until(b"\r\n\r\n")
    return client


async def read_exactly(client: Client, size: int) -> bytes:
    while len(client.buffer) < size:
        data = await client.connection.receive(65536)
        assert data, "the connection was closed"
        client.buffer += data
    data = client.buffer[:size]
    client.buffer = client.buffer[size:]
    return data


async def read_chunk(client: Client) -> bytes:
    size = int(await client.until(b"\r\n"), 16)
    chunk = await read_exactly(client, size)
    assert await read_exactly(client, 2) == b"\r\n"
    return chunk


async def read_frame(client: Client) -> tuple[int, bytes]:
    """Return the first byte of a WebSocket frame, which has the FIN bit and the opcode, and its payload."""
    first_byte, size = await read_exactly(client, 2)
    if size == 126:
        size = int.from_bytes(await read_exactly(client, 2), "big")
        assert size >= 126
    elif size == 127:
        size = int.from_bytes(await read_exactly(client, 8), "big")
        assert size >= 1 << 16
    return first_byte, await read_exactly(client, size)


async def open_websocket(member: Member) -> Client:
    """Open a WebSocket that watches the changes after the initial keys."""
    head, _, _ = REQUESTS["websocket"]().partition(b"\r\n\r\n")
    frame = bytes((0x81, 0x80 | len(DELETION_WATCH), 0, 0, 0, 0)) + DELETION_WATCH.encode()
    client = await after_head(await member.send(head + b"\r\n\r\n" + frame))
    await read_frame(client)  # the watch is created
    return client


async def open_watch(member: Member) -> Client:
    """Like ``open_websocket``, with a chunked response."""
    client = await after_head(await member.send(post("watch", DELETION_WATCH)))
    await read_chunk(client)
    return client


@pytest.mark.costly
def test_long_watch_response_is_one_chunk() -> None:
    async def test(member: Member) -> None:
        client = await open_watch(member)
        await member.client.delete(b"k/", range_end=b"k0")
        await member.client.put(b"k/later", b"")
        for count in (KEYS, 1):
            chunk = await read_chunk(client)
            assert chunk.endswith(b"}\n")
            assert len(json.loads(chunk)["result"]["events"]) == count

    on_member(test)


def test_long_response_is_converted_as_the_client_reads_it() -> None:
    async def test(member: Member) -> None:
        await open_watch(member)
        await member.client.delete(b"k/", range_end=b"k0")
        await member.world.clock.sleep(0.5)
        assert 0 < max(account.unread for account in member.memory.holders) < 3 * json_stream.PIECE_BYTES

    on_member(test)


def test_http_1_0_client_gets_a_long_response_without_a_chunk() -> None:
    async def test(member: Member) -> None:
        request = post("watch", DELETION_WATCH).replace(b"HTTP/1.1", b"HTTP/1.0")
        client = await after_head(await member.send(request))
        await client.until(b"\n")
        await member.client.delete(b"k/", range_end=b"k0")
        assert len(json.loads(await client.until(b"\n"))["result"]["events"]) == KEYS

    on_member(test)


def test_stream_can_begin_with_a_long_response() -> None:
    async def test(member: Member) -> None:
        await member.client.put(b"e/1", bytes(5000))
        request = post("election/observe", json.dumps({"name": b64encode(b"e").decode()}))
        client = await after_head(await member.send(request))
        leader = json.loads(await read_chunk(client))["result"]["kv"]
        assert b64decode(leader["value"]) == bytes(5000)

    on_member(test)


@pytest.mark.costly
@pytest.mark.parametrize("value_bytes", [1000, 60_000])
def test_long_websocket_response_is_one_frame_and_a_pong_follows_it(value_bytes: int) -> None:
    async def test(member: Member) -> None:
        client = await open_websocket(member)
        await member.client.put(b"k/00", bytes(value_bytes))
        await member.world.clock.sleep(0.1)
        await client.connection.send_all(MASKED_PING)
        await member.world.clock.sleep(0.1)
        first_byte, payload = await read_frame(client)
        assert first_byte == 0x81
        assert payload.endswith(b"}")
        assert len(json.loads(payload)["result"]["events"]) == 1
        assert await read_frame(client) == (0x8A, b"")

    on_member(test)


def test_error_between_responses_is_a_chunk_of_its_own() -> None:
    async def test(member: Member) -> None:
        client = await open_watch(member)
        member.cluster.services["n1"].shutdown()
        assert json.loads(await read_chunk(client))["error"]["message"] == "etcdserver: server stopped"
        assert await read_chunk(client) == b""

    on_member(test)


@pytest.mark.costly
@pytest.mark.parametrize("is_websocket", [False, True])
def test_error_within_a_response_closes_the_connection(is_websocket: bool) -> None:
    """The client would take the bytes of the error for a part of the response."""

    async def test(member: Member) -> None:
        client = await (open_websocket if is_websocket else open_watch)(member)
        await member.client.delete(b"k/", range_end=b"k0")
        await member.world.clock.sleep(0.1)
        member.cluster.services["n1"].shutdown()
        received = client.buffer
        with member.world.clock.timeout(1) as scope:
            while data := await client.connection.receive(65536):
                received += data
        assert not scope.cancelled_caught
        assert b'"events"' in received
        assert b'"error"' not in received

    on_member(test)
