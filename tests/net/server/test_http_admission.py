"""Tests for Origin and Host checks and for the operator endpoints."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest

from tercet.net.config.command_line import parse
from tercet.net.config.member_config import MemberConfig
from tercet.net.real.world import real_world
from tercet.net.server.http.connection import make_http1_handler, make_metrics_handler
from tercet.net.server.http.cors import host_name

from tests.support.net.server.http_harness import Client, Methods, http_replica, serve_http


@asynccontextmanager
async def serving(
    config: MemberConfig, *, secure: bool = False, metrics: bool = False, log: list[str] | None = None
) -> AsyncIterator[Callable[[], Awaitable[Client]]]:
    lines = [] if log is None else log
    world = real_world("n1", log_level="warn", write_log=lines.append, environment={})
    replica = http_replica()
    handler = (
        make_metrics_handler(replica, config) if metrics else make_http1_handler(replica, config, Methods())
    )
    async with serve_http(world, handler, secure=secure) as connect:
        yield connect


LISTED = MemberConfig(host_whitelist=("x", "example.com"), cors=("http://a.b:80",))


async def test_unlisted_host_gets_421() -> None:
    log: list[str] = []
    async with serving(MemberConfig(host_whitelist=("example.com",)), log=log) as connect:
        client = await connect()
        for method, path, body in (("GET", "/version", b""), ("POST", "/v3/kv/range", b"{}")):
            await client.send(method, path, body)
            status, _, text = await client.response()
            assert status == 421
            assert b'e.g. etcd --host-whitelist "x"' in text
        assert json.loads(log[0])["msg"] == "rejecting HTTP request to prevent DNS rebinding attacks"


@pytest.mark.parametrize(("settings", "checked_ports"), [
    ({}, {"client"}),
    ({"serves_only_own_user": True}, {"client", "peer"}),
    ({"checks_host_on_all_ports": True}, {"client", "peer", "metrics"}),
])  # fmt: skip
async def test_host_is_checked_on_each_port_that_a_web_page_must_not_reach(
    settings: dict[str, Any], checked_ports: set[str]
) -> None:
    config = MemberConfig(host_whitelist=("example.com",), **settings)
    world = real_world("n1", log_level="fatal", environment={})
    for port, handler, path in (
        ("client", make_http1_handler(http_replica(), config, Methods()), "/version"),
        ("peer", make_http1_handler(http_replica(), config, None), "/version"),
        ("metrics", make_metrics_handler(http_replica(), config), "/metrics"),
    ):
        async with serve_http(world, handler) as connect:
            client = await connect()
            await client.send("GET", path)
            assert (await client.response())[0] == (421 if port in checked_ports else 200), port


async def test_any_host_is_allowed_over_tls() -> None:
    async with serving(MemberConfig(host_whitelist=("example.com",)), secure=True) as connect:
        client = await connect()
        await client.send("GET", "/version")
        assert (await client.response())[0] == 200


@pytest.mark.parametrize(("header", "name"), [
    ("a:1", "a"), ("a", "a"), ("[::1]:2379", "::1"), ("[::1]", "::1"), ("", ""), ("127.0.0.1:8", "127.0.0.1"),
])  # fmt: skip
def test_host_name_strips_port_and_brackets(header: str, name: str) -> None:
    assert host_name(header) == name


async def test_only_listed_origins_get_cors_headers() -> None:
    async with serving(LISTED) as connect:
        client = await connect()
        for origin, allowed in (("http://a.b:80", "http://a.b:80"), ("http://c.d", None), ("", None)):
            await client.send("GET", "/version", b"", *([f"Origin: {origin}"] if origin else []))
            status, headers, _ = await client.response()
            assert status == 200
            assert headers.get("access-control-allow-origin") == allowed
            assert ("access-control-allow-methods" in headers) is (allowed is not None)


@pytest.mark.parametrize(("origin", "accepted"), [
    ("", True), ("http://x", True), ("http://a.b:80", True),
    ("http://c.d", False), ("http://x:81", False), ("http://x.c.d", False), ("null", False),
])  # fmt: skip
async def test_reject_cross_origin_executes_no_foreign_request(origin: str, accepted: bool) -> None:
    config = MemberConfig(cors=("*", "http://a.b:80"), reject_cross_origin=True)
    methods = Methods()
    world = real_world("n1", log_level="fatal", environment={})
    async with serve_http(world, make_http1_handler(http_replica(), config, methods)) as connect:
        client = await connect()
        await client.send("POST", "/v3/kv/range", b"{}", *([f"Origin: {origin}"] if origin else []))
        assert (await client.response())[0] == (200 if accepted else 403)
    assert bool(methods.seen) is accepted


@pytest.mark.parametrize(("flags", "page_status", "probe_status"), [
    ("", 200, 200),
    ("--peers=default=db1", 403, 200),
    ("--peers=default=db1 --reject-cross-origin=false", 200, 200),
    ("--peers=default=db1 --reject-cross-origin", 403, 421),
])  # fmt: skip
async def test_peers_rejects_foreign_pages_but_no_probe(
    flags: str, page_status: int, probe_status: int
) -> None:
    async with serving(parse(flags.split(), {}).config) as connect:
        client = await connect()
        await client.send("POST", "/v3/kv/range", b"{}", "Origin: http://c.d")
        assert (await client.response())[0] == page_status
    async with serving(parse([*flags.split(), "--host-whitelist=db1"], {}).config, metrics=True) as connect:
        client = await connect()
        await client.send("GET", "/metrics")
        assert (await client.response())[0] == probe_status


async def test_log_level_can_be_changed_at_runtime() -> None:
    async with serving(MemberConfig()) as connect:
        client = await connect()
        for method, body, status, text in (
            ("GET", b"", 405, b"Method Not Allowed\n"),
            ("PUT", b'{"Level":"DEBUG"}', 204, b""),
            ("PUT", b'{"Level":"LOUD"}', 400, b'{"message":"Invalid log level LOUD"}'),
            ("PUT", b"nonsense", 400, b'{"message":"Invalid json body"}'),
            ("PUT", b'{"x":' + b"[" * 9999, 400, b'{"message":"Invalid json body"}'),
        ):
            await client.send(method, "/config/local/log", body)
            response = await client.response()
            assert (response[0], response[2]) == (status, text)


async def test_debug_vars_reports_the_raft_status() -> None:
    async with serving(MemberConfig()) as connect:
        client = await connect()
        await client.send("GET", "/debug/vars")
        status, headers, body = await client.response()
        assert (status, headers["content-type"]) == (200, "application/json; charset=utf-8")
        raft = json.loads(body)["raft.status"]
        assert (raft["id"], raft["lead"], raft["raftState"], raft["term"]) == ("abc", "abc", "StateLeader", 2)


@pytest.mark.parametrize(("path", "status"), [
    ("/health", 200), ("/livez", 200), ("/readyz?verbose", 200), ("/livez/serializable_read", 200),
    ("/version", 404), ("/v3/kv/range", 404), ("/debug/vars", 404),
])  # fmt: skip
async def test_metrics_listener_serves_health_checks_but_no_api(path: str, status: int) -> None:
    async with serving(MemberConfig(), metrics=True) as connect:
        client = await connect()
        await client.send("GET", path)
        assert (await client.response())[0] == status


async def test_unused_metrics_are_reported_as_zero() -> None:
    async with serving(MemberConfig(), metrics=True) as connect:
        client = await connect()
        await client.send("GET", "/metrics")
        text = (await client.response())[2].decode()
    for line in (
        "# TYPE etcd_server_health_failures counter", "etcd_server_health_failures 0.0",
        "# TYPE etcd_disk_backend_defrag_duration_seconds histogram", "etcd_server_slow_apply_total 0.0",
        'etcd_disk_backend_defrag_duration_seconds_bucket{le="0.1"} 0.0',
    ):  # fmt: skip
        assert line in text.splitlines()


async def test_gateway_can_be_disabled() -> None:
    async with serving(MemberConfig(enable_grpc_gateway=False)) as connect:
        client = await connect()
        for path, status in (("/v3/kv/range", 404), ("/version", 405), ("/health", 405)):
            await client.send("POST", path, b"{}")
            assert (await client.response())[0] == status
