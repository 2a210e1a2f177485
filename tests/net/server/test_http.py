"""Byte-level tests for HTTP/1.1 on the client and peer ports."""

from __future__ import annotations

import contextlib
import json
from base64 import b64encode

import pytest
import trio

from tercet.core.machine import Alarm
from tercet.core.rpc_errors import TIMEOUT
from tercet.net.replica.replica import Replica
from tercet.net.replica.verdict import Problem
from tercet.net.server.http.parser import BODY_BYTES_MAX, ProtocolError, RequestParser

from tests.support.net.server.http_harness import Methods, http_replica
from tests.support.net.server.http_requests import fetch, serving


async def test_version_and_unknown_paths() -> None:
    status, headers, body = await fetch(http_replica(), "GET", "/version")
    assert (status, body) == (200, b'{"etcdserver":"3.4.35","etcdcluster":"3.4.0"}')
    assert headers["content-type"] == "application/json"
    assert headers["access-control-allow-origin"] == "*"
    status, headers, body = await fetch(http_replica(), "POST", "/version", b"x")
    assert (status, headers["allow"], body) == (405, "get", b"Method Not Allowed\n")
    assert (await fetch(http_replica(), "GET", "/nope"))[::2] == (404, b"404 page not found\n")
    assert (await fetch(http_replica(), "OPTIONS", "/v3/kv/range"))[::2] == (200, b"")


@pytest.mark.parametrize(("replica", "path", "status", "body"), [
    (http_replica(), "/health", 200, b'{"health":"true"}'),
    (http_replica(has_leader=False), "/health", 503, b'{"health":"false"}\n'),
    (http_replica(has_leader=False), "/health?serializable=true", 200, b'{"health":"true"}'),
    (http_replica(read_error=TIMEOUT), "/health", 503, b'{"health":"false"}\n'),
    (http_replica(alarms=(Alarm(1, 1),)), "/health", 503, b'{"health":"false"}\n'),
    (http_replica(alarms=(Alarm(1, 1),)), "/health?exclude=NOSPACE", 200, b'{"health":"true"}'),
    (http_replica(), "/livez", 200, b"ok\n"),
    (http_replica(), "/livez?verbose=true", 200, b"[+]serializable_read ok\nok\n"),
    (http_replica(), "/readyz/linearizable_read", 200, b"ok\n"),
    (http_replica(is_learner=True), "/readyz/non_learner", 503,
     b"[-]non_learner failed: not supported for learner\n\n"),
    (http_replica(), "/readyz/nope", 404, b"404 page not found\n"),
    (http_replica(alarms=(Alarm(1, 2),)), "/readyz", 503,
     b"[-]data_corruption failed: alarm activated: CORRUPT\n"
     b"[+]serializable_read ok\n[+]linearizable_read ok\n[+]non_learner ok\n[+]fitness ok\n\n"),
    (http_replica(problem=Problem.WAL), "/livez", 200, b"ok\n"),
    (http_replica(problem=Problem.WAL), "/readyz?exclude=fitness", 200, b"ok\n"),
    (http_replica(problem=Problem.NO_SPACE, is_paused=True), "/readyz/fitness", 503,
     b"[-]fitness failed: this member has a nearly full disk\n\n"),
    (http_replica(problem=Problem.NO_SPACE, is_cluster_full=True), "/readyz", 200, b"ok\n"),
    (http_replica(read_error=TIMEOUT), "/readyz?exclude=linearizable_read", 200, b"ok\n"),
])  # fmt: skip
async def test_health(replica: Replica, path: str, status: int, body: bytes) -> None:
    assert (await fetch(replica, "GET", path))[::2] == (status, body)


async def test_health_includes_the_reason_since_version_3_5() -> None:
    assert (await fetch(http_replica(), "GET", "/health", version="3.5.9"))[
        2
    ] == b'{"health":"true","reason":""}'
    body = (await fetch(http_replica(has_leader=False), "GET", "/health", version="3.5.9"))[2]
    assert json.loads(body) == {"health": "false", "reason": "RAFT NO LEADER"}


async def test_metrics_have_the_prometheus_format() -> None:
    status, headers, body = await fetch(http_replica(), "GET", "/metrics")
    assert status == 200
    assert headers["content-type"].startswith("text/plain; version=0.0.4")
    assert 'promhttp_metric_handler_requests_total{code="200"} 1.0' in body.decode().splitlines()


async def test_gateway_serves_a_unary_call() -> None:
    methods = Methods()
    async with serving(http_replica(), methods) as connect:
        client = await connect()
        await client.send("POST", "/v3/kv/range", b'{"key":"Zm9v"}', "Authorization: secret")
        status, headers, body = await client.response()
        assert (status, body) == (200, b'{"count":"3"}')
        assert headers["grpc-metadata-content-type"] == "application/grpc"
        await client.send("POST", "/v3beta/kv/range")  # the same connection, an empty body
        assert (await client.response())[2] == b"{}"
    assert [key for key, _ in methods.seen] == [b"foo", b""]
    assert methods.seen[0][1]["token"] == "secret"
    assert "token" not in methods.seen[1][1]


async def test_empty_authorization_header_is_passed_as_a_token() -> None:
    methods = Methods()
    async with serving(http_replica(), methods) as connect:
        client = await connect()
        await client.send("POST", "/v3/kv/range", b'{"key":"Zm9v"}', "Authorization:")
        await client.response()
    assert methods.seen[0][1]["token"] == ""


async def test_handler_may_respond_later() -> None:
    methods = Methods()
    async with serving(http_replica(), methods) as connect:
        client = await connect()
        await client.send("POST", "/v3/kv/put", b'{"key":"Zm9v","value":"YmFy"}')
        while not methods.deferred_check:
            await trio.testing.wait_all_tasks_blocked(0.001)
        methods.deferred_check[0].fail(8, "etcdserver: mvcc: database space exceeded")
        status, headers, body = await client.response()
    assert status == 429
    assert json.loads(body) == {
        "error": "etcdserver: mvcc: database space exceeded",
        "message": "etcdserver: mvcc: database space exceeded",
        "code": 8,
    }
    assert headers["trailer"] == "grpc-trailer-content-type"


@pytest.mark.parametrize(("method", "path", "sent", "status", "part"), [
    ("POST", "/v3/lease/revoke", b"{}", 404, b'"code":5}'),
    ("POST", "/v3/kv/range", b"{", 400, b'{"error":"unexpected EOF","message":"unexpected EOF","code":3}'),
    ("POST", "/v3/auth/enable", b"{}", 501, b"unknown method AuthEnable for service etcdserverpb.Auth"),
    ("POST", "/v3/nope", b"{}", 404, b"Not Found\n"),
    ("GET", "/v3/kv/range", b"", 405, b"Method Not Allowed\n"),
    ("POST", "/v3alpha/kv/range", b"{}", 404, b"404 page not found\n"),
    ("POST", "/v3/watch", b"{", 500, b'"code":2}'),
])  # fmt: skip
async def test_gateway_rejects_invalid_requests(
    method: str, path: str, sent: bytes, status: int, part: bytes
) -> None:
    found, _, body = await fetch(http_replica(), method, path, sent)
    assert found == status
    assert part in body


async def test_keepalive_stream_ends_with_the_request_body() -> None:
    status, _, body = await fetch(http_replica(), "POST", "/v3/lease/keepalive", b'{"ID":"7"}{"ID":8}')
    assert status == 200
    assert body == b'{"result":{"ID":"7","TTL":"9"}}\n{"result":{"ID":"8","TTL":"9"}}\n'


async def test_stream_error_is_the_last_line_or_else_the_http_status() -> None:
    status, _, body = await fetch(http_replica(), "POST", "/v3/lease/keepalive", b'{"ID":7}{"ID":666}')
    assert status == 200
    assert json.loads(body.splitlines()[1])["error"]["http_code"] == 404
    status, _, body = await fetch(http_replica(), "POST", "/v3/lease/keepalive", b'{"ID":666}')
    assert (status, json.loads(body)["error"]["grpc_code"]) == (404, 5)


async def test_watch_outlives_the_request_body_and_ends_on_disconnect() -> None:
    methods = Methods()
    async with serving(http_replica(), methods) as connect:
        client = await connect()
        await client.send("POST", "/v3/watch", b'{"create_request":{"key":"YQ==","watch_id":"4"}}')
        await client.until(b'{"result":{"watch_id":"4","created":true}}\n')
        assert not methods.watch_ended.is_set()
        client.connection.close()
        await methods.watch_ended.wait()


async def test_blocking_method_responds_like_a_plain_unary_call() -> None:
    async with serving(http_replica(), Methods()) as connect:
        client = await connect()
        for name, expected in [
            (b"free", (200, {"key": "ZnJlZQ=="})),
            (b"refused", (404, 5)),
            (b"finished", (503, 14)),
        ]:  # the connection stays usable
            await client.send("POST", "/v3/lock/lock", b'{"name":"%s"}' % b64encode(name))
            status, headers, body = await client.response()
            found = json.loads(body)
            assert (status, found if status == 200 else found["code"]) == expected
            assert headers["content-type"] == "application/json"


async def test_blocking_call_is_cancelled_on_disconnect() -> None:
    methods = Methods()
    async with serving(http_replica(), methods) as connect:
        client = await connect()
        await client.send("POST", "/v3/lock/lock", b'{"name":"%s"}' % b64encode(b"taken"))
        await methods.lock_requested.wait()
        assert not methods.lock_ended.is_set()
        client.connection.close()
        await methods.lock_ended.wait()


async def test_calls_over_the_stream_limit_wait_and_are_dropped_on_disconnect() -> None:
    methods = Methods()
    async with serving(http_replica(), methods, streams=1) as connect:
        watcher, leaver, stayer = [await connect() for _ in range(3)]
        await watcher.send("POST", "/v3/watch", b'{"create_request":{"key":"YQ==","watch_id":"4"}}')
        await watcher.until(b"created")
        await leaver.send("POST", "/v3/kv/range", b'{"key":"YQ=="}')
        leaver.connection.close_sending()
        assert await leaver.connection.receive(100) == b""
        await stayer.send("POST", "/v3/kv/range", b'{"key":"Yg=="}')
        watcher.connection.close()
        assert (await stayer.response())[0] == 200
        assert [key for key, _ in methods.seen] == [b"b"]


async def test_http_1_0_gets_an_unchunked_response_and_a_close() -> None:
    async with serving(http_replica(), Methods()) as connect:
        client = await connect()
        await client.send("POST", "/v3/lease/revoke", b"{}", version="1.0")
        status, _, body = await client.response()
        assert (status, json.loads(body)["code"]) == (404, 5)
        assert await client.ended()


@pytest.mark.parametrize(("method", "path", "target"), [
    ("GET", "//version", "/version"),
    ("POST", "/v3//kv/range", "/v3/kv/range"),
    ("GET", "/v3/x/../kv/./range?a=1&b", "/v3/kv/range?a=1&b"),
    ("GET", "/metrics//", "/metrics/"),
    ("GET", "/..", "/"),
    ("GET", "/a//b%20c", "/a/b%20c"),
])  # fmt: skip
async def test_non_canonical_path_is_redirected(method: str, path: str, target: str) -> None:
    status, headers, body = await fetch(http_replica(), method, path)
    assert (status, headers["location"]) == (301, target)
    shown = target.replace("&", "&amp;")
    assert body == (f'<a href="{shown}">Moved Permanently</a>.\n\n'.encode() if method == "GET" else b"")


async def test_parse_error_after_the_first_stream_request_ends_the_input() -> None:
    async with serving(http_replica(), Methods()) as connect:
        client = await connect()
        await client.send("POST", "/v3/lease/keepalive", b'{"ID":5} x')
        assert (await client.response())[0] == 200


async def test_head_has_no_body() -> None:
    async with serving(http_replica(), Methods()) as connect:
        client = await connect()
        await client.send("HEAD", "/metrics")
        head = await client.until(b"\r\n\r\n")
        assert head.startswith(b"HTTP/1.1 200 OK")
        await client.send("GET", "/health")
        assert (await client.response())[0] == 200


async def test_expect_header_gets_100_continue() -> None:
    async with serving(http_replica(), Methods()) as connect:
        client = await connect()
        await client.send("POST", "/v3/kv/range", b"", "Content-Length: 2", "Expect: 100-continue")
        assert (await client.until(b"\r\n\r\n")).startswith(b"HTTP/1.1 100")
        await client.connection.send_all(b"{}")
        assert (await client.response())[0] == 200


@pytest.mark.parametrize("framed", [
    b'Content-Length: 14\r\n\r\n{"key":"Zm9v"}',
    b'Transfer-Encoding: chunked\r\n\r\n1;a=b\r\n{\r\nd\r\n"key":"Zm9v"}\r\n0\r\nAuthorization: x\r\n\r\n',
])  # fmt: skip
async def test_h2c_offer_is_ignored_and_the_body_is_read(framed: bytes) -> None:
    methods = Methods()
    async with serving(http_replica(), methods) as connect:
        client = await connect()
        head = b"POST /v3/kv/range HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n"
        await client.connection.send_all(2 * (head + framed))
        assert [(await client.response())[0] for _ in range(2)] == [200, 200]
    assert methods.seen == 2 * [(b"foo", {})]


@pytest.mark.parametrize(("sent", "status", "part"), [
    (b"FROB /version HTTP/1.1\r\nHost: x\r\n\r\n", 405, b"Method Not Allowed"),
    ("GET //é?é HTTP/1.1\r\nHost: x\r\n\r\n".encode(), 301, b"/%C3%A9?%C3%A9"),
    (b"GET /version HTTP/1.0\nAccept: */*\n\n", 200, b"etcdserver"),
    (b"GET /version HTTP/1.1\r\nHost: x\r\nContent-Length: " + b"0" * 5000 + b"\r\n\r\n", 200, b"etcdserver"),
    (b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: gzip\r\n\r\n", 501, b"transfer encoding"),
    (b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n", 400, b"line"),
], ids=["unknown method", "raw UTF-8", "bare LF", "padded length", "gzip", "two framings"])  # fmt: skip
async def test_unusual_head(sent: bytes, status: int, part: bytes) -> None:
    async with serving(http_replica(), Methods()) as connect:
        client = await connect()
        await client.connection.send_all(sent)
        found, _, body = await client.response()
    assert found == status and part in body


def test_parser_reads_pipelined_requests_byte_by_byte() -> None:
    chunked = b"PUT /a HTTP/1.1\r\nHost: x \r\nTransfer-Encoding: chunked\r\n\r\n4\r\n\r\n\r\n\r\n0\r\n\r\n"
    parser, found = RequestParser(), []
    for byte in chunked + b"PUT /b HTTP/1.1\r\nHost: y\r\nContent-Length: 2\r\n\r\nhi":
        parser.buffer += bytes([byte])
        if (head := parser.read_head()) and (body := parser.read_body()) is not None:
            found.append((head.target, head.fields.headers["host"], body))
    assert found == [("/a", "x", b"\r\n\r\n"), ("/b", "y", b"hi")]


def test_parser_bounds_trailers() -> None:
    parser = RequestParser()
    parser.buffer = b"PUT / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n"
    parser.buffer += b"A: b\r\n" * 20_000
    assert parser.read_head()
    with pytest.raises(ProtocolError, match="trailer too large"):
        parser.read_body()


async def test_oversized_body_gets_413() -> None:
    async with serving(http_replica(), Methods()) as connect:
        client = await connect()
        await client.send("POST", "/v3/kv/put", b"", f"Content-Length: {BODY_BYTES_MAX + 1}")
        async with trio.open_nursery() as nursery:

            async def send() -> None:
                with contextlib.suppress(OSError):  # the server closed the connection
                    await client.connection.send_all(bytes(BODY_BYTES_MAX + 1))

            nursery.start_soon(send)
            assert (await client.until(b"\r\n")).startswith(b"HTTP/1.1 413")


@pytest.mark.parametrize("garbage", [
    b"GARBAGE\r\n\r\n", b"GET / HTTP/1.1\r\n\r\n", b"GET /" + b"x" * 100_000, b"\x00\x01\x02\r\n\r\n",
    b"GET / HTTP/1.1\r\nHost: x\r\nContent-Length: -1\r\n\r\n",
    b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n",
])  # fmt: skip
async def test_malformed_request_gets_a_client_error(garbage: bytes) -> None:
    async with serving(http_replica(), Methods()) as connect:
        client = await connect()
        await client.connection.send_all(garbage)
        client.connection.close_sending()
        assert (await client.until(b"\r\n")).startswith(b"HTTP/1.1 4")


async def test_disconnect_in_mid_request_does_not_affect_other_clients() -> None:
    async with serving(http_replica(), Methods()) as connect:
        for text in (b"GET /ver", b"POST /v3/kv/range HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\n{"):
            client = await connect()
            await client.connection.send_all(text)
            client.connection.close()
        client = await connect()
        await client.send("GET", "/version")
        assert (await client.response())[0] == 200


async def test_peer_port_serves_only_version_and_members() -> None:
    async with serving(http_replica(), None) as connect:
        client = await connect()
        await client.send("GET", "/members")
        _, headers, body = await client.response()
        assert json.loads(body) == [
            {"id": 0xABC, "peerURLs": ["http://a:1"], "name": "n1", "clientURLs": ["http://a:2"]},
            {"id": 0xABD, "peerURLs": ["http://b:1"]},
        ]
        assert headers["x-etcd-cluster-id"] == "def"
        await client.send("GET", "/version")
        assert (await client.response())[0] == 200
        await client.send("POST", "/v3/kv/range", b"{}")
        assert (await client.response())[0] == 404
