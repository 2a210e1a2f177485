"""The network between real members: what its links are told happens to connections."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial

import pytest
import trio

from tercet.core.wire.peer import MAGIC, Hello, encode
from tercet.jepsen_like.real.network import CLIENTS, ProxyNetwork, Time
from tercet.jepsen_like.real.port_reservation import HOST


@asynccontextmanager
async def echo(peers: bool = False) -> AsyncIterator[tuple[ProxyNetwork, int]]:
    """A server n1 that says what it hears, behind wires, and the port to dial."""

    async def serve(stream: trio.SocketStream) -> None:
        with suppress(trio.BrokenResourceError):
            async for data in stream:
                await stream.send_all(data)

    async with trio.open_nursery() as nursery:
        (listener,) = await nursery.start(partial(trio.serve_tcp, serve, 0, host=HOST))
        wires = ProxyNetwork(Time())
        server = listener.socket.getsockname()[1]
        relay = (wires.before_peers if peers else wires.before_clients)("n1", server)
        nursery.start_soon(relay.run)
        yield wires, relay.port
        nursery.cancel_scope.cancel()


async def heard(stream: trio.SocketStream, data: bytes, seconds: float) -> bool:
    """Whether the answer comes in time, which runs before anybody can have heard the question."""
    with trio.move_on_after(seconds):
        await stream.send_all(data)
        return bytes(await stream.receive_some()) == data
    return False


async def test_what_is_cut_or_clogged_one_way_waits() -> None:
    async with echo() as (wires, port), await trio.open_tcp_stream(HOST, port) as stream:
        assert await heard(stream, b"a", 5)
        for ends in ([CLIENTS], ["n1"]), (["n1"], [CLIENTS]):
            (link,) = wires.links(*ends)
            link.cut += 1
            assert not await heard(stream, b"b", 0.1)
            link.cut -= 1
            assert bytes(await stream.receive_some()) == b"b"
            link.clogged += 1
            assert not await heard(stream, b"c", 0.1)
            link.release()
            assert bytes(await stream.receive_some()) == b"c"


@pytest.mark.parametrize(
    ("field", "value"), [("extra_latency", 100_000_000), ("bytes_per_second", 10), ("loss", 0.999)]
)
async def test_what_is_slow_comes_late(field: str, value: float) -> None:
    async with echo() as (wires, port), await trio.open_tcp_stream(HOST, port) as stream:
        assert await heard(stream, b"a", 5)
        (link,) = wires.links([CLIENTS], ["n1"])
        setattr(link, field, value)
        began = trio.current_time()
        assert not await heard(stream, b"b", 0.08)
        if field != "loss":  # that one is late by seconds
            assert bytes(await stream.receive_some()) == b"b"
            assert trio.current_time() - began >= 0.1


async def test_connections_are_reset_forgotten_and_refused() -> None:
    async with echo() as (wires, port):
        ends = wires.host(CLIENTS), wires.host("n1")
        async with await trio.open_tcp_stream(HOST, port) as stream:
            assert await heard(stream, b"a", 5)
            assert wires.reset_between(*ends) == 1
            with pytest.raises(trio.BrokenResourceError):
                await stream.receive_some()
        async with await trio.open_tcp_stream(HOST, port) as stream:
            assert await heard(stream, b"a", 5)
            assert wires.halve_between(*reversed(ends)) == 1
            with trio.move_on_after(0.1) as silence:
                await stream.receive_some()
            assert silence.cancelled_caught, "the client was told"
            with pytest.raises(trio.BrokenResourceError):
                await heard(stream, b"b", 5)
        ends[1].refuses = True
        async with await trio.open_tcp_stream(HOST, port) as stream:
            assert not await heard(stream, b"a", 5)


@pytest.mark.parametrize("etcd", [False, True])
async def test_a_member_is_known_by_where_it_says_it_can_be_dialled(etcd: bool) -> None:
    async with echo(peers=True) as (wires, port), trio.open_nursery() as nursery:
        own = wires.before_peers("n2", 1)
        nursery.start_soon(own.run)
        url = f"http://{HOST}:{own.port}"
        hello = MAGIC + encode(Hello(1, 2, 3, 4, peer_urls=(url,)))
        request = f"GET /raft/stream/message/1 HTTP/1.1\r\nX-Peerurls: {url}\r\n\r\n".encode()
        async with await trio.open_tcp_stream(HOST, port) as stream:
            assert await heard(stream, request if etcd else hello, 5)
            (link,) = wires.links(["n2"], ["n1"])
            link.cut += 1
            assert not await heard(stream, b"b", 0.1)
        nursery.cancel_scope.cancel()
