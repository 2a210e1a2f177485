"""Tests for HTTP timeouts and determinism, in virtual time."""

from __future__ import annotations

from typing import Any

import trio

from tercet.net.common.response_memory import PROGRESS_BYTES
from tercet.net.config.member_config import MemberConfig
from tercet.net.server.http.connection import make_http1_handler, make_router_handler
from tercet.net.server.http.handlers import Handlers, Request, Response
from tercet.net.server.http.protocol import IDLE_SECONDS
from tercet.net.world import Connection, World

from tests.support.net.server.http_harness import Methods, http_replica
from tests.support.simulated_host import run_in_world


async def _serve(world: World, nursery: trio.Nursery) -> Connection:
    """Serve one connection and return the client's end."""
    handler = make_http1_handler(http_replica(), MemberConfig(), Methods())
    listener = await world.net.listen("0.0.0.0", 80)

    async def one() -> None:
        connection = await listener.accept()
        await handler(world, connection, await connection.receive(65536))
        connection.close()

    nursery.start_soon(one)
    return await world.net.connect("localhost", 80)


async def _request_and_idle(world: World) -> list[Any]:
    seen: list[Any] = []
    async with trio.open_nursery() as nursery:
        client = await _serve(world, nursery)
        await client.send_all(b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n")
        seen.append(await client.receive(65536))
        started = world.clock.monotonic()
        seen.append(await client.receive(65536))
        seen.append(world.clock.monotonic() - started)
        client.close()
    return seen


def test_idle_client_is_disconnected_after_the_timeout() -> None:
    response, end, waited = run_in_world(_request_and_idle, seed=5)
    assert response.endswith(b'{"etcdserver":"3.7.5","etcdcluster":"3.4.0","storage":"3.4.0"}')
    assert end == b""
    assert IDLE_SECONDS <= waited <= 1.5 * IDLE_SECONDS


def test_same_seed_sends_the_same_bytes() -> None:
    assert run_in_world(_request_and_idle, seed=6) == run_in_world(_request_and_idle, seed=6)


async def _linger_in_a_body(world: World) -> bytes:
    async with trio.open_nursery() as nursery:
        client = await _serve(world, nursery)
        await client.send_all(b"POST /v3/kv/range HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\n{")
        end = await client.receive(65536)
        client.close()
    return end


def test_client_with_an_incomplete_body_is_disconnected() -> None:
    assert run_in_world(_linger_in_a_body, seed=7) == b""


def test_body_may_take_longer_than_the_timeout_while_it_keeps_arriving() -> None:
    async def upload(world: World) -> bytes:
        part = bytes(PROGRESS_BYTES)
        async with trio.open_nursery() as nursery:
            client = await _serve(world, nursery)
            await client.send_all(
                b"POST /nope HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % (6 * len(part))
            )
            for _ in range(6):
                await world.clock.sleep(IDLE_SECONDS / 2)
                await client.send_all(part)
            response = await client.receive(65536)
            client.close()
        return response

    assert run_in_world(upload).startswith(b"HTTP/1.1 404")


class _LargeHandlers(Handlers):
    async def handle(self, world: World, request: Request) -> Response:
        return Response(200, [], bytes(8 << 20))


async def _read_slowly(world: World, seconds: float) -> int:
    """Read a large response with a pause of ``seconds`` before each read; return the bytes received."""
    handler = make_router_handler(_LargeHandlers(http_replica(), MemberConfig(), None))
    listener = await world.net.listen("0.0.0.0", 80)
    found = 0
    async with trio.open_nursery() as nursery:

        async def serve() -> None:
            connection = await listener.accept()
            await handler(world, connection, b"")
            connection.close()

        nursery.start_soon(serve)
        client = await world.net.connect("localhost", 80)
        await client.send_all(b"GET /large HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
        part = b"?"
        while part:
            await world.clock.sleep(seconds)
            part = await client.receive(1 << 20)
            found += len(part)
    return found


def test_client_that_stops_reading_is_disconnected() -> None:
    assert run_in_world(lambda world: _read_slowly(world, IDLE_SECONDS / 2)) > 8 << 20
    assert run_in_world(lambda world: _read_slowly(world, IDLE_SECONDS * 2)) < 8 << 20
