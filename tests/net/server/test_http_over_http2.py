"""The gateway and the other HTTP endpoints on a connection that also carries gRPC."""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from functools import partial

import pytest
import trio
import trio.testing

from tercet.core.wire.http2.frames import ErrorCode
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.common.tasks import in_background
from tercet.net.config.member_config import MemberConfig
from tercet.net.real.world import real_world
from tercet.net.replica.startup_gate import StartupGate
from tercet.net.server.grpc import connection as grpc_connection
from tercet.net.server.http.connection import make_http1_handler
from tercet.net.server.mux import ClientServer
from tercet.net.world import Listener

from tests.support.net.server.http_harness import Methods, Secure, http_replica
from tests.support.net.server.raw_client import Client, raw_client
from tests.support.net.server.stub_server import Services, serving

RANGE = "/etcdserverpb.KV/Range"


@asynccontextmanager
async def connected(methods: Methods | None = None, **options: object) -> AsyncIterator[Client]:
    methods = methods or Methods()
    handler = make_http1_handler(http_replica(), MemberConfig(**options), methods)
    async with serving(methods, http1=handler) as (_, address), raw_client(address) as client:
        yield client


@asynccontextmanager
async def connected_with_tls(server: ClientServer) -> AsyncIterator[Client]:
    """Connect so that the server takes the connection for one with TLS."""

    async def serve(listener: Listener) -> None:
        await server.serve(Secure(await listener.accept()))

    with closing(await server.world.net.listen("127.0.0.1", 0)) as listener:
        async with (
            in_background(server.run),
            in_background(partial(serve, listener)),
            raw_client(listener.address) as client,
        ):
            yield client


async def begin(
    client: Client, method: str, path: str, *headers: tuple[str, str], body: bytes | None = b""
) -> int:
    """Send a request. Without a ``body``, leave its stream open."""
    stream = client.h2.get_next_available_stream_id()
    fields = {":method": method, ":scheme": "http", ":path": path, ":authority": "test", **dict(headers)}
    client.h2.send_headers(stream, list(fields.items()), end_stream=body == b"")
    await client.push()
    if body:
        await client.upload(stream, body)
    return stream


async def response(client: Client, stream: int) -> tuple[str, bytes]:
    await client.until(lambda: stream in client.ended)
    return client.status[stream][":status"], client.data.get(stream, b"")


def range_of(key: bytes) -> bytes:
    return json.dumps({"key": b64encode(key).decode()}).encode()


@pytest.mark.parametrize("size", [1, 20_000, 500_000])
async def test_one_connection_serves_the_gateway_and_grpc(size: int) -> None:
    methods = Methods()
    async with connected(methods) as client:
        stream = await begin(
            client, "POST", "/v3/kv/range", ("authorization", "t"), body=range_of(bytes(size))
        )
        status, body = await response(client, stream)
        assert (status, json.loads(body)["count"]) == ("200", str(size))
        assert client.status[stream]["content-type"] == "application/json"
        assert methods.seen[0][1]["token"] == "t"
        code, _ = await client.finish(await client.begin(RANGE, message=b""))
        assert code == "0"


async def test_large_response_follows_flow_control() -> None:
    methods = Methods()
    large = rpc.RangeResponse(kvs=[{"value": bytes(300_000)}]).SerializeToString()
    methods.unary[RANGE] = lambda call: call.reply(large)
    async with connected(methods) as client:
        _, body = await response(client, await begin(client, "POST", "/v3/kv/range", body=b"{}"))
        assert len(json.loads(body)["kvs"][0]["value"]) == 400_000


async def test_get_head_and_unknown_path() -> None:
    async with connected() as client:
        _, version = await response(client, await begin(client, "GET", "/version"))
        assert b"etcdserver" in version
        assert (await response(client, await begin(client, "HEAD", "/version")))[1] == b""
        assert (await response(client, await begin(client, "GET", "/none")))[0] == "404"


async def test_error_keeps_its_trailers() -> None:
    async with connected(reported_version="3.4.35") as client:
        stream = await begin(client, "POST", "/v3/lease/revoke", ("te", "trailers"), body=b"{}")
        assert (await response(client, stream))[0] == "404"
        assert client.status[stream]["grpc-trailer-content-type"] == "application/grpc"


async def test_request_that_expects_100_gets_its_final_response() -> None:
    async with connected() as client:
        stream = await begin(client, "POST", "/v3/kv/range", ("expect", "100-continue"), body=b"{}")
        assert (await response(client, stream))[0] == "200"


async def test_reset_cancels_a_waiting_call() -> None:
    methods = Methods()
    async with connected(methods) as client:
        stream = await begin(client, "POST", "/v3/lock/lock", body=b'{"name": "dGFrZW4="}')
        await methods.lock_requested.wait()
        client.h2.reset_stream(stream)
        await client.push()
        await methods.lock_ended.wait()


async def test_host_whitelist_applies_to_the_authority() -> None:
    async with connected(host_whitelist=("listed",)) as client:
        client.h2.config.validate_outbound_headers = False
        for headers, status in (([(":authority", "listed")], "200"), ([("host", "listed")], "421")):
            assert (await response(client, await begin(client, "GET", "/version", *headers)))[0] == status


async def test_every_authority_is_allowed_with_tls() -> None:
    world = real_world("n1", log_level="error", environment={})
    methods = Methods()
    handler = make_http1_handler(http_replica(), MemberConfig(host_whitelist=("listed",)), methods)
    async with connected_with_tls(ClientServer(world, methods, handler)) as client:
        assert (await response(client, await begin(client, "GET", "/version")))[0] == "200"


@pytest.mark.parametrize(("origin", "status"), [("http://test", "200"), ("http://other", "403")])
async def test_origin_must_match_the_authority(origin: str, status: str) -> None:
    methods = Methods()
    async with connected(methods, reject_cross_origin=True) as client:
        stream = await begin(client, "POST", "/v3/kv/range", ("origin", origin), body=b"{}")
        assert (await response(client, stream))[0] == status
        assert bool(methods.seen) == (status == "200")


@pytest.mark.costly
async def test_body_beyond_the_limit_is_rejected() -> None:
    async with connected() as client:
        stream = await begin(client, "POST", "/v3/kv/range", body=None)
        await client.upload(stream, bytes((4 << 20) + 1), end=False)
        assert await response(client, stream) == ("413", b"http: request body too large\n")


@pytest.mark.parametrize("name", [":method", ":path", ":authority", "other"])
async def test_line_break_in_a_field_resets_the_stream(name: str) -> None:
    async with connected() as client:
        client.h2.config.validate_outbound_headers = False
        stream = await begin(client, "GET", "/version", (name, "/version HTTP/1.1\r\nauthorization: x"))
        await client.until(lambda: stream in client.resets)
        assert client.resets[stream] == ErrorCode.PROTOCOL_ERROR


async def test_incomplete_response_resets_the_stream() -> None:
    async def truncate(world, connection, first_bytes: bytes) -> None:
        await connection.send_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nx\r\n")

    async with serving(Services(), http1=truncate) as (_, address), raw_client(address) as client:
        stream = await begin(client, "GET", "/")
        await client.until(lambda: stream in client.resets)
        assert (client.resets[stream], client.ended) == (ErrorCode.INTERNAL_ERROR, [])


async def test_large_bodies_of_a_connection_take_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(grpc_connection, "LARGE_BODIES_MAX", 1)
    readers: list[bytes] = []

    async def read(world, connection, first_bytes: bytes) -> None:
        while len(await connection.receive(65536)) > len(b"0\r\n\r\n"):
            readers.append(first_bytes.split()[1])
        await connection.send_all(b"HTTP/1.1 204 No Content\r\n\r\n")

    async with serving(Services(), http1=read) as (_, address), raw_client(address) as client:
        streams = []
        for path in ("/a", "/b"):
            streams.append(await begin(client, "POST", path, body=None))
            await client.upload(streams[-1], bytes(10_000), end=False)
        await response(client, await begin(client, "GET", "/small"))
        await trio.testing.wait_all_tasks_blocked()
        assert readers == [b"/a"]
        await client.upload(streams[0], b"")
        await response(client, streams[0])
        await trio.testing.wait_all_tasks_blocked()
        assert readers == [b"/a", b"/b"]


async def test_grpc_is_rejected_on_an_early_connection_until_the_member_has_caught_up() -> None:
    world = real_world("n1", log_level="error", environment={})
    replica = http_replica()
    members, _ = replica.machine.members.dump()
    replica.machine.members.load([], [])  # it has not applied its own addition
    gate = StartupGate(world.clock, replica)
    methods = Methods()
    handler = make_http1_handler(replica, MemberConfig(), methods, gate=gate)
    async with connected_with_tls(ClientServer(world, methods, handler, gate=gate)) as client:
        assert (await response(client, await begin(client, "GET", "/version")))[0] == "200"
        early = await client.begin(RANGE, message=b"")
        await client.until(lambda: early in client.resets)
        assert (client.resets[early], methods.seen) == (ErrorCode.REFUSED_STREAM, [])
        replica.machine.members.load(members, [])
        for callback in replica.on_applied:
            callback()
        await trio.testing.wait_all_tasks_blocked()
        assert (await client.finish(await client.begin(RANGE, message=b"")))[0] == "0"


async def test_port_without_an_http_handler_rejects_other_requests() -> None:
    async with serving(Services()) as (_, address), raw_client(address) as client:
        assert (await response(client, await begin(client, "POST", "/v3/kv/range")))[0] == "415"
