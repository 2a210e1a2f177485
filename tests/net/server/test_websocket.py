"""Tests for gateway streams over a WebSocket, as opened by browsers and npm clients."""

from __future__ import annotations

from typing import Any

import pytest
import trio
import trio.testing
from wsproto import ConnectionType, WSConnection
from wsproto.events import CloseConnection, Event, Ping, Pong, RejectConnection, Request, TextMessage

from tercet.net.config.member_config import MemberConfig
from tercet.net.real.world import real_world
from tercet.net.server.http.connection import make_http1_handler

from tests.support.net.server.http_harness import Client, Methods, http_replica, serve_http
from tests.support.net.server.service_harness import ServiceHarness


class Browser:
    """A WebSocket client on a raw connection."""

    def __init__(self, client: Client) -> None:
        self._connection = client.connection
        self._socket = WSConnection(ConnectionType.CLIENT)

    async def open(self, path: str = "/v3/watch", **options: Any) -> Event:
        await self.send(Request(host="x", target=path, **options))
        return await self.next()

    async def send(self, event: Event) -> None:
        await self._connection.send_all(self._socket.send(event))

    async def next(self) -> Event:
        while True:
            for event in self._socket.events():
                return event
            data = await self._connection.receive(65536)
            self._socket.receive_data(data or None)

    async def request(self, text: str) -> str:
        await self.send(TextMessage(data=text))
        response = await self.next()
        assert isinstance(response, TextMessage)
        return response.data


def _handler(methods: Methods, **options: Any) -> Any:
    return make_http1_handler(http_replica(), MemberConfig(**options), methods)


async def test_watch_accepts_further_requests_and_ends_on_close() -> None:
    methods = Methods()
    async with serve_http(real_world("n", seed=1), _handler(methods)) as connect:
        browser = Browser(await connect())
        await browser.open()
        for number in "47":
            response = await browser.request(f'{{"create_request":{{"key":"YQ==","watch_id":"{number}"}}}}')
            assert response == f'{{"result":{{"watch_id":"{number}","created":true}}}}'
        await browser.send(Ping(b"there?"))
        assert await browser.next() == Pong(b"there?")
        assert not methods.watch_ended.is_set()
        await browser.send(CloseConnection(1000))
        await methods.watch_ended.wait()
        assert await browser.next() == CloseConnection(1000, "")


async def test_error_is_sent_as_a_message_before_the_close() -> None:
    async with serve_http(real_world("n", seed=1), _handler(Methods())) as connect:
        browser = Browser(await connect())
        await browser.open("/v3/lease/keepalive")
        assert '"TTL":"9"' in await browser.request('{"ID":"1"}')
        assert "requested lease not found" in await browser.request('{"ID":"666"}')
        assert isinstance(await browser.next(), CloseConnection)
        browser = Browser(await connect())
        await browser.open()
        assert '"error"' in await browser.request("{")


@pytest.mark.parametrize(("path", "status"), [("/v3/kv/range", 501), ("/v3/nothing", 404)])
async def test_non_streaming_paths_reject_the_upgrade(path: str, status: int) -> None:
    async with serve_http(real_world("n", seed=1), _handler(Methods())) as connect:
        rejected = await Browser(await connect()).open(path)
        assert isinstance(rejected, RejectConnection) and rejected.status_code == status


async def test_token_subprotocol_is_accepted_and_foreign_origin_is_rejected() -> None:
    handler = _handler(Methods(), cors=("http://ours",))
    async with serve_http(real_world("n", seed=1), handler) as connect:
        accepted = await Browser(await connect()).open(subprotocols=["Bearer", "letters.5"])
        assert getattr(accepted, "subprotocol", None) == "Bearer"
        for origin, status in ((b"http://ours", 0), (b"http://theirs", 403)):
            response = await Browser(await connect()).open(extra_headers=[(b"origin", origin)])
            assert getattr(response, "status_code", 0) == status
        await trio.lowlevel.checkpoint()


_WATCH = '{"create_request":{"key":"aw=="}}'


async def test_misbehaving_watch_client_ends_only_its_own_connection() -> None:
    """The Watch service opens a nursery, which would wrap errors in an unexpected ExceptionGroup."""
    world = real_world("n", seed=1)
    harness = ServiceHarness(world)
    hub = harness.services.watch.hub
    async with serve_http(
        world, make_http1_handler(http_replica(), MemberConfig(), harness.services)
    ) as connect:
        unreadable = Browser(await connect())
        await unreadable.open()
        assert '"error"' in await unreadable.request("{")
        assert isinstance(await unreadable.next(), CloseConnection)

        client = await connect()
        gone = Browser(client)
        await gone.open()
        assert '"created":true' in await gone.request(_WATCH)
        harness.put(b"k")
        await trio.lowlevel.wait_readable(client.connection._socket)
        client.connection.close()  # the unread event makes this a reset
        while hub.streams:
            harness.put(b"k")
            await trio.sleep(0.001)


@pytest.mark.costly
async def test_ping_during_a_large_event_gets_a_pong() -> None:
    world = real_world("n", seed=1)
    harness = ServiceHarness(world)
    async with serve_http(
        world, make_http1_handler(http_replica(), MemberConfig(), harness.services)
    ) as connect:
        slow = Browser(await connect())
        await slow.open()
        assert '"created":true' in await slow.request(_WATCH)
        harness.put(b"k", bytes(12 << 20))  # more than the socket buffers hold
        await trio.testing.wait_all_tasks_blocked()  # the event is partially sent
        await slow.send(Ping(b"there?"))
        size, pongs, is_finished = 0, list[object](), False
        while not (is_finished and pongs):
            if isinstance(event := await slow.next(), TextMessage):
                size, is_finished = size + len(event.data), event.message_finished
            else:
                pongs.append(event)
        assert pongs == [Pong(b"there?")]
        assert size > 16 << 20


async def test_close_is_detected_on_a_server_streaming_method() -> None:
    world = real_world("n", seed=1)
    services = ServiceHarness(world).services
    async with serve_http(world, make_http1_handler(http_replica(), MemberConfig(), services)) as connect:
        browser = Browser(await connect())
        await browser.open("/v3/election/observe")
        await browser.send(TextMessage(data='{"name":"YQ=="}'))  # no leader, so no response
        await browser.send(CloseConnection(1000))
        with trio.fail_after(90):
            assert await browser.next() == CloseConnection(1000, "")
