"""Tests for inline HTTP handlers and the fallback to the connection's task, in virtual time."""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator
from functools import partial

import trio

from tercet.net.config.member_config import MemberConfig
from tercet.net.server.http.connection import make_router_handler
from tercet.net.server.http.handlers import Handlers
from tercet.net.server.http.parser import Head
from tercet.net.server.http.protocol import HttpProtocol, InlineHandler, SendBody
from tercet.net.world import Connection, World

from tests.support.net.server.http_harness import Methods, http_replica
from tests.support.simulated_host import run_in_world

HEAD = b"Host: x\r\nUser-Agent: y\r\n"


async def _long() -> AsyncGenerator[bytes, None]:
    for _ in range(100):
        yield b"x" * 65536


class Echo:
    """Echoes /echo immediately and /late after 1 second; serves /long in chunks."""

    def __init__(self, world: World, nursery: trio.Nursery) -> None:
        self._world = world
        self._nursery = nursery

    def bind(self, head: Head, http: HttpProtocol) -> InlineHandler:
        return partial(self._serve, head, http)

    def _serve(self, head: Head, http: HttpProtocol, body: bytes) -> bool:
        body = f"{head.method} {head.target} ".encode() + body
        if head.target.startswith("/late/long"):
            self._nursery.start_soon(self._much_later, http)
        elif head.target.startswith("/long"):
            http.reply_in_pieces(b"", _long())
        elif head.target.startswith("/late"):
            self._nursery.start_soon(self._later, http, body)
        elif head.target.startswith("/echo"):
            http.reply(200, b"X-Short: yes\r\n", body)
        else:
            return False
        return True

    async def _later(self, http: HttpProtocol, body: bytes) -> None:
        await self._world.clock.sleep(1)
        http.reply(201, b"", body)

    async def _much_later(self, http: HttpProtocol) -> None:
        await self._world.clock.sleep(5)
        http.reply_in_pieces(b"", _long())


def exchange(*pieces: bytes, half_close: bool = False, pause: float = 0.1) -> bytes:
    """Send pieces with pauses and return the bytes received within 10 seconds, without Date headers."""

    async def run(world: World) -> bytes:
        async with trio.open_nursery() as nursery:
            pages = Handlers(http_replica(), MemberConfig(), Methods())
            handler = make_router_handler(pages, Echo(world, nursery))
            listener = await world.net.listen("0.0.0.0", 80)

            async def one() -> None:
                connection: Connection = await listener.accept()
                await handler(world, connection, await connection.receive(65536))
                connection.close()

            nursery.start_soon(one)
            client = await world.net.connect("localhost", 80)
            for piece in pieces:
                await client.send_all(piece)
                await world.clock.sleep(pause)
            if half_close:
                client.close_sending()
            found = b""
            with world.clock.timeout(10):
                while more := await client.receive(1 << 20):
                    found += more
            client.close()
            nursery.cancel_scope.cancel()
        return re.sub(rb"Access-Control[^\n]+\n|Date: [^\n]+\n", b"", found)

    return run_in_world(run, seed=3)


def response_bytes(status: bytes, headers: bytes, body: bytes) -> bytes:
    return b"HTTP/1.1 %b\r\n%bContent-Length: %d\r\n\r\n%b" % (status, headers, len(body), body)


def test_responses_are_in_order_however_requests_are_split() -> None:
    post = b"POST /echo HTTP/1.1\r\n" + HEAD + b"Content-Length: 3\r\n\r\nabc"
    late = b"GET /late HTTP/1.1\r\n" + HEAD + b"\r\n"
    wanted = (
        response_bytes(b"200 OK", b"X-Short: yes\r\n", b"POST /echo abc")
        + response_bytes(b"201 Created", b"", b"GET /late ")
        + response_bytes(b"200 OK", b"X-Short: yes\r\n", b"POST /echo abc")
    )
    assert exchange(post + late + post) == wanted
    assert exchange(post[:30], post[30:-1], post[-1:] + late[:5], late[5:], post) == wanted


def test_unusual_request_falls_back_and_the_next_is_served_inline() -> None:
    echo = b"GET /echo HTTP/1.1\r\n" + HEAD + b"\r\n"
    chunked = b"POST /echo HTTP/1.1\r\n" + HEAD + b"Transfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n"
    version = b"GET /version HTTP/1.1\r\n" + HEAD + b"\r\n"
    found = exchange(echo + version + chunked + echo)
    short = response_bytes(b"200 OK", b"X-Short: yes\r\n", b"GET /echo ")
    assert found.startswith(short) and found.endswith(short)
    assert found.count(b'{"etcdserver"') == found.count(b"404 Not Found") == 1


def test_half_closed_client_still_gets_its_response() -> None:
    late = b"GET /late HTTP/1.1\r\n" + HEAD + b"\r\n"
    assert exchange(late, half_close=True) == response_bytes(b"201 Created", b"", b"GET /late ")


def test_large_response_is_sent_as_one_chunk() -> None:
    body = b"x" * 60_000
    post = b"POST /echo HTTP/1.1\r\n" + HEAD + b"Content-Length: %d\r\n\r\n%b" % (len(body), body)
    wanted = b"POST /echo " + body
    assert exchange(post) == (
        b"HTTP/1.1 200 OK\r\nX-Short: yes\r\nTransfer-Encoding: chunked\r\n\r\n%x\r\n%b\r\n0\r\n\r\n"
        % (len(wanted), wanted)
    )


def test_request_without_host_is_rejected() -> None:
    assert exchange(b"GET /echo HTTP/1.1\r\n\r\n").startswith(b"HTTP/1.1 400 Bad Request")


def test_slow_reader_may_take_minutes_for_a_large_response() -> None:
    async def run(world: World) -> tuple[int, float]:
        async with trio.open_nursery() as nursery:
            handler = make_router_handler(
                Handlers(http_replica(), MemberConfig(), Methods()), Echo(world, nursery)
            )
            listener = await world.net.listen("0.0.0.0", 80)

            async def one() -> None:
                connection = await listener.accept()
                await handler(world, connection, b"")
                connection.close()

            nursery.start_soon(one)
            client = await world.net.connect("localhost", 80)
            await client.send_all(b"GET /long HTTP/1.1\r\n" + HEAD + b"\r\n")
            found, more = b"", b"?"
            while more and not found.endswith(b"\r\n0\r\n\r\n"):
                await world.clock.sleep(5)
                more = await client.receive(65536)
                found += more
            client.close()
            nursery.cancel_scope.cancel()
        return found.count(b"x"), world.clock.monotonic()

    read, seconds = run_in_world(run, seed=3)
    assert read == 100 * 65536 and seconds > 400


def test_large_response_after_a_disconnect_is_dropped() -> None:
    async def run(world: World) -> bool:
        ended = trio.Event()
        async with trio.open_nursery() as nursery:
            handler = make_router_handler(
                Handlers(http_replica(), MemberConfig(), Methods()), Echo(world, nursery)
            )
            listener = await world.net.listen("0.0.0.0", 80)

            async def one() -> None:
                connection = await listener.accept()
                await handler(world, connection, b"")
                connection.close()
                ended.set()

            nursery.start_soon(one)
            client = await world.net.connect("localhost", 80)
            for target in (b"/echo", b"/late/long"):
                await client.send_all(b"GET " + target + b" HTTP/1.1\r\n" + HEAD + b"\r\n")
                await world.clock.sleep(1)
            client.close()  # unread data makes this a reset
            await world.clock.sleep(1)
            closed_before_response = ended.is_set()
        return closed_before_response

    assert run_in_world(run, seed=3)


class DeferringHandler:
    """Defers the body of every request except /now."""

    def __init__(self) -> None:
        self.keep: list[SendBody] = []
        self.left = 0

    def bind(self, head: Head, http: HttpProtocol) -> InlineHandler:
        return partial(self._serve, head, http)

    def _serve(self, head: Head, http: HttpProtocol, body: bytes) -> bool:
        if head.target == "/now":
            http.reply(200, b"", b"now")
        else:
            self.keep.append(http.defer_body(b"", self._leave))
        return True

    def _leave(self) -> None:
        self.left += 1


def test_deferred_body_does_not_time_out_and_blocks_the_next_request() -> None:
    async def run(world: World) -> bytes:
        pages, found = DeferringHandler(), b""
        async with trio.open_nursery() as nursery:
            client = await _served(world, nursery, pages)
            wait, now = (b"GET /%b HTTP/1.1\r\n" % path + HEAD + b"\r\n" for path in (b"wait", b"now"))
            await client.send_all(wait)
            assert b"Transfer-Encoding: chunked\r\n" in await client.receive(65536)
            await world.clock.sleep(1000)
            await client.send_all(now)
            await world.clock.sleep(1)
            [keep] = pages.keep
            assert pages.left == 0
            keep(b"then")
            await world.clock.sleep(1)
            found = await client.receive(65536)
            nursery.cancel_scope.cancel()
        assert pages.left == 1
        return found

    found = run_in_world(run, seed=3)
    assert found.startswith(b"4\r\nthen\r\n0\r\n\r\nHTTP/1.1 200 OK\r\n") and found.endswith(b"now")


def test_disconnect_releases_a_deferred_response() -> None:
    async def run(world: World) -> int:
        pages = DeferringHandler()
        async with trio.open_nursery() as nursery:
            client = await _served(world, nursery, pages)
            await client.send_all(b"GET /wait HTTP/1.1\r\n" + HEAD + b"\r\nGET /ear")
            await world.clock.sleep(1)
            client.close()
            await world.clock.sleep(1)
            pages.keep[0](b"too late")
            nursery.cancel_scope.cancel()
        return pages.left

    assert run_in_world(run, seed=3) == 1


async def _served(world: World, nursery: trio.Nursery, pages: DeferringHandler) -> Connection:
    """Serve one connection with this handler and return the client's end."""
    handler = make_router_handler(Handlers(http_replica(), MemberConfig(), Methods()), pages)
    listener = await world.net.listen("0.0.0.0", 80)

    async def one() -> None:
        connection = await listener.accept()
        await handler(world, connection, b"")
        connection.close()

    nursery.start_soon(one)
    return await world.net.connect("localhost", 80)
