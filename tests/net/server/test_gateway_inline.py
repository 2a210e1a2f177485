"""Tests that inline gateway calls and those in a task send identical bytes, however input is split."""

from __future__ import annotations

import random
import re
from collections.abc import Sequence
from contextlib import suppress

import pytest
import trio
import trio.testing

from tercet.net.config.member_config import MemberConfig
from tercet.net.real.world import real_world
from tercet.net.server.gateway.gateway import Gateway
from tercet.net.server.http.connection import make_http1_handler
from tercet.net.server.http.parser import BODY_BYTES_MAX

from tests.support.net.server.http_harness import Methods, http_replica, serve_http


def request(path: str, body: bytes = b"{}", *headers: str, method: str = "POST", host: str = "x") -> bytes:
    lines = [f"{method} {path} HTTP/1.1", f"Host: {host}", *headers, f"Content-Length: {len(body)}", "", ""]
    return "\r\n".join(lines).encode() + body


RANGE = request("/v3/kv/range", b'{"key":"YWJj"}')

CONVERSATIONS = {
    "one": [RANGE],
    "many": [RANGE, request("/v3beta/kv/range", b'{"key":"YQ=="}'), RANGE],
    "others between": [RANGE, request("/version", b"", method="GET"), RANGE],
    "a rejection between": [RANGE, request("/v3/lease/revoke", b'{"ID":"5"}'), RANGE],
    "a long answer": [request("/v3/kv/range", b'{"key":"%b"}' % (b"YWJj" * 500))],
    "no JSON": [request("/v3/kv/range", b"{nope"), RANGE],
    "metadata": [request("/v3/kv/range", b"{}", "Authorization: x", "Grpc-Metadata-Hasleader: true"), RANGE],
    "a page of somebody": [request("/v3/kv/range", b"{}", "Origin: http://a", "Accept:  */* ")],
    "in chunks": [
        RANGE.replace(b"Content-Length: 14", b"Transfer-Encoding: chunked").replace(b"{", b"e\r\n{")
        + b"\r\n0\r\n\r\n",
        RANGE,
    ],
    "the last": [request("/v3/kv/range", b"{}", "Connection: close"), RANGE],
    "expecting": [request("/v3/kv/range", b"{}", "Expect: 100-continue"), RANGE],
    "untidy": [request("//v3/kv/range"), request("/v3/kv/../kv/range"), request("/v3/kv/range?a=b"), RANGE],
    "unknown": [request("/v3/kv/nope"), request("/v3/kv/range", method="GET"), RANGE],
    "two hosts": [request("/v3/kv/range", b"{}", "Host: y")],
    "another host": [request("/v3/kv/range", host="evil.example"), RANGE],
    "too large": [request("/v3/kv/range", b" " * (BODY_BYTES_MAX + 1))],
    "an old client": [RANGE.replace(b"HTTP/1.1", b"HTTP/1.0")],
    "no HTTP": [b"POST /v3 nonsense\r\n\r\n"],
    "cut short": [RANGE, RANGE[:-3]],
    "cut in the head": [RANGE[:20]],
}


async def exchange(conversation: Sequence[bytes], cut: int) -> tuple[bytes, list[object]]:
    """Return the server's output and the calls that it made. ``cut`` is the write size; 0 is unsplit."""
    config = MemberConfig(host_whitelist=("x", "y"), cors=("http://a",))
    methods = Methods()
    world = real_world("n1", log_level="fatal", environment={})
    data = b"".join(conversation)
    async with serve_http(world, make_http1_handler(http_replica(), config, methods)) as connect:
        connection = (await connect()).connection
        received = b""
        with suppress(OSError):  # the server may close early
            for at in range(0, len(data), cut or len(data)):
                await connection.send_all(data[at : at + (cut or len(data))])
                if cut:
                    await trio.testing.wait_all_tasks_blocked()
            connection.close_sending()
        with suppress(OSError):
            while more := await connection.receive(65536):
                received += more
        return re.sub(rb"Date: [^\r]+", b"Date:", received), methods.seen


@pytest.mark.costly
@pytest.mark.parametrize("name", CONVERSATIONS)
async def test_inline_call_matches_a_call_in_the_task(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    conversation = CONVERSATIONS[name]
    cuts = [0] if len(b"".join(conversation)) > 10_000 else [0, random.Random(name).randint(20, 200)]
    fast = [await exchange(conversation, cut) for cut in cuts]
    monkeypatch.setattr(Gateway, "callback_route", lambda self, path: None)
    assert fast == [await exchange(conversation, cut) for cut in cuts]
    assert fast[0][0] or name.startswith("cut in")


async def test_plain_requests_are_served_inline(monkeypatch: pytest.MonkeyPatch) -> None:
    # On a busy host, the time slice can end between the requests. The task would then serve the second one.
    monkeypatch.setattr("tercet.net.server.http.protocol.SLICE_SECONDS", float("inf"))
    monkeypatch.delattr(Gateway, "call")
    assert (await exchange([RANGE, RANGE], 0))[0].count(b"200 OK") == 2
