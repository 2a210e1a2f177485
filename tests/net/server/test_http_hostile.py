"""Bad HTTP/1.1 input may close its connection but never stop the member."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import pytest
import trio

from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.common.call import StreamCall
from tercet.net.config.member_config import MemberConfig
from tercet.net.real.world import real_world
from tercet.net.server.gateway.json_codec import InputError, documents, from_json
from tercet.net.server.http.connection import make_http1_handler

from tests.support.net.server.http_harness import Methods, http_replica
from tests.support.net.server.http_requests import fetch, serving


@pytest.mark.parametrize(("path", "status"), [("/v3/nope", 404), ("/v3/kv/put", 405), ("/nope", 404)])
async def test_rejected_head_request_gets_no_body(path: str, status: int) -> None:
    async with serving(http_replica(), Methods()) as connect:
        client = await connect()
        await client.send("HEAD", path)
        head = await client.until(b"\r\n\r\n")
        assert head.startswith(b"HTTP/1.1 %d " % status)
        await client.send("GET", "/version")
        assert (await client.until(b"\r\n")).startswith(b"HTTP/1.1 200 ")


async def test_head_request_with_a_malformed_body_gets_400_without_a_body() -> None:
    async with serving(http_replica(), Methods()) as connect:
        client = await connect()
        request = b"HEAD /x HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n"
        await client.connection.send_all(request)
        assert (await client.until(b"\r\n\r\n")).startswith(b"HTTP/1.1 400 ")
        assert client.buffer == b""
        assert await client.ended()


@pytest.mark.parametrize("path", ["/metrics", "/version", "/v3/kv/range", "x:1"])
async def test_connect_is_rejected_on_every_path(path: str) -> None:
    status, headers, body = await fetch(http_replica(), "CONNECT", path)
    assert (status, headers["connection"], body) == (405, "close", b"Method Not Allowed\n")


@pytest.mark.parametrize(("body", "error"), [
    (b'{"limit":' + b"9" * 5000 + b"}", "json: number with too many digits"),
    (b'{"limit":"' + b"9" * 5000 + b'"}', "json: number with too many digits"),
    (b'{"limit":"' + b"[" * 100_000 + b'"}', "exceeded max depth"),
    (b"[" * 100_000, "exceeded max depth"),
    (b'{"sort_order":"\\ud800"}', 'unknown value "?" for enum etcdserverpb.RangeRequest_SortOrder'),
])  # fmt: skip
async def test_body_that_exceeds_parser_limits_gets_400(body: bytes, error: str) -> None:
    status, _, response = await fetch(http_replica(), "POST", "/v3/kv/range", body)
    assert (status, json.loads(response)) == (400, {"error": error, "message": error, "code": 3})


def test_oversized_numbers_and_nesting_raise_input_error() -> None:
    with pytest.raises(InputError, match="too many digits"):
        list(documents("1 " + "7" * 6000))
    with pytest.raises(InputError):
        from_json(rpc.RangeRequest, {"limit": "[" * 50_000})


class BrokenPipeConnection:
    """A connection whose writes fail with a broken pipe."""

    remote = "10.0.0.9:4711"

    def __init__(self) -> None:
        self.writes = 0

    async def send_all(self, data: bytes) -> None:
        self.writes += 1
        await trio.lowlevel.checkpoint()
        raise OSError(32, "Broken pipe")

    async def receive(self, max_bytes: int) -> bytes:
        await trio.sleep_forever()
        raise AssertionError

    def close(self) -> None:
        pass


class NurseryMethods(Methods):
    """Services whose watch handler opens a nursery, as the real one does."""

    async def _watch(self, call: StreamCall) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.sleep_forever)
            await super()._watch(call)


@pytest.mark.parametrize("methods", [Methods, NurseryMethods])
async def test_disconnect_in_mid_stream_ends_only_that_connection(
    methods: Callable[[], Methods],
) -> None:
    world = real_world("n1", log_level="error", environment={})
    handler = make_http1_handler(http_replica(), MemberConfig(), methods())
    body = b'{"create_request":{"key":"AA=="}}'
    request = b"POST /v3/watch HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % len(body) + body
    connection: Any = BrokenPipeConnection()
    with trio.fail_after(90):
        await handler(world, connection, request)
    assert connection.writes == 1


class HalfClosingConnection(BrokenPipeConnection):
    """A connection that half-closes while the response headers are being written."""

    def __init__(self) -> None:
        super().__init__()
        self.sent = b""

    async def send_all(self, data: bytes) -> None:
        if not self.sent and not self.writes:
            self.writes += 1
            await trio.sleep_forever()
        self.sent += data

    async def receive(self, max_bytes: int) -> bytes:
        while not self.writes:
            await trio.lowlevel.checkpoint()
        return b""


async def test_nothing_is_sent_after_an_interrupted_header_write() -> None:
    world = real_world("n1", log_level="error", environment={})
    handler = make_http1_handler(http_replica(), MemberConfig(), Methods())
    body = b'{"create_request":{"key":"AA=="}}'
    request = b"POST /v3/watch HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % len(body) + body
    connection: Any = HalfClosingConnection()
    with trio.fail_after(90):
        await handler(world, connection, request)
    assert connection.sent == b""


async def test_malformed_header_is_rejected_without_echoing_it() -> None:
    """The header may contain a token, and proxies log responses."""
    async with serving(http_replica(), Methods()) as connect:
        client = await connect()
        request = b"GET /version HTTP/1.1\r\nHost: x\r\nAuthorization secret-token\r\n\r\n"
        await client.connection.send_all(request)
        assert (await client.until(b"\r\n\r\n")).startswith(b"HTTP/1.1 400 ")
        await client.until(b"illegal header line")
        assert await client.ended()
        assert client.buffer.strip() == b""  # neither the token nor a bytes repr
