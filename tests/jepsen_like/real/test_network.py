"""The proxy network between real members applies link faults to connections."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial

import pytest
import trio
import trio.testing

from tercet.core.wire.peer import MAGIC, Hello, encode
from tercet.jepsen_like.real.network import CLIENTS, ProxyNetwork, RunClock
from tercet.jepsen_like.real.port_reservation import HOST

TIMEOUT = 60.0  # seconds; only a failing test waits so long


@asynccontextmanager
async def echo(peers: bool = False) -> AsyncIterator[tuple[ProxyNetwork, int]]:
    """Run an echo server n1 behind the proxy network. Yield the network and the port to dial."""

    async def serve(stream: trio.SocketStream) -> None:
        with suppress(trio.BrokenResourceError):
            async for data in stream:
                await stream.send_all(data)

    async with trio.open_nursery() as nursery:
        (listener,) = await nursery.start(partial(trio.serve_tcp, serve, 0, host=HOST))
        network = ProxyNetwork(RunClock())
        server = listener.socket.getsockname()[1]
        relay = (network.peer_relay if peers else network.client_relay)("n1", server)
        nursery.start_soon(relay.run)
        yield network, relay.port
        nursery.cancel_scope.cancel()


async def echoed(stream: trio.SocketStream, data: bytes) -> bool:
    """Send data, and return whether its echo arrives instead of the end of the stream."""
    with trio.fail_after(TIMEOUT):
        await stream.send_all(data)
        return bytes(await stream.receive_some()) == data


async def is_silent(stream: trio.SocketStream) -> bool:
    """Return whether nothing has arrived once the relay and the server have done all that they can."""
    await trio.testing.wait_all_tasks_blocked()
    return not stream.socket.is_readable()


async def test_one_way_cut_or_clog_holds_data_until_healed() -> None:
    async with echo() as (network, port), await trio.open_tcp_stream(HOST, port) as stream:
        assert await echoed(stream, b"a")
        for ends in ([CLIENTS], ["n1"]), (["n1"], [CLIENTS]):
            (link,) = network.links(*ends)
            link.cut += 1
            await stream.send_all(b"b")
            assert await is_silent(stream)
            link.cut -= 1
            assert bytes(await stream.receive_some()) == b"b"
            link.clogged += 1
            await stream.send_all(b"c")
            assert await is_silent(stream)
            link.release()
            assert bytes(await stream.receive_some()) == b"c"


@pytest.mark.costly
@pytest.mark.parametrize(
    ("field", "value"), [("extra_latency", 100_000_000), ("bytes_per_second", 10), ("loss", 0.999)]
)
async def test_latency_bandwidth_and_loss_delay_data(field: str, value: float) -> None:
    async with echo() as (network, port), await trio.open_tcp_stream(HOST, port) as stream:
        assert await echoed(stream, b"a")
        (link,) = network.links([CLIENTS], ["n1"])
        setattr(link, field, value)
        began = trio.current_time()
        assert await echoed(stream, b"b")
        assert trio.current_time() - began >= 0.1


async def test_connections_can_be_reset_half_opened_and_refused() -> None:
    async with echo() as (network, port):
        ends = network.host(CLIENTS), network.host("n1")
        async with await trio.open_tcp_stream(HOST, port) as stream:
            assert await echoed(stream, b"a")
            assert network.reset_between(*ends) == 1
            with pytest.raises(trio.BrokenResourceError):
                await stream.receive_some()
        async with await trio.open_tcp_stream(HOST, port) as stream:
            assert await echoed(stream, b"a")
            assert network.half_open_between(*reversed(ends)) == 1
            assert await is_silent(stream), "the client must not notice a half-open connection"
            with pytest.raises(trio.BrokenResourceError):
                await echoed(stream, b"b")
        ends[1].refuses = True
        async with await trio.open_tcp_stream(HOST, port) as stream:
            assert not await echoed(stream, b"a")


@pytest.mark.parametrize("etcd", [False, True])
async def test_peer_is_identified_by_its_advertised_url(etcd: bool) -> None:
    async with echo(peers=True) as (network, port), trio.open_nursery() as nursery:
        own = network.peer_relay("n2", 1)
        nursery.start_soon(own.run)
        url = f"http://{HOST}:{own.port}"
        hello = MAGIC + encode(Hello(1, 2, 3, 4, peer_urls=(url,)))
        request = f"GET /raft/stream/message/1 HTTP/1.1\r\nX-Peerurls: {url}\r\n\r\n".encode()
        async with await trio.open_tcp_stream(HOST, port) as stream:
            assert await echoed(stream, request if etcd else hello)
            (link,) = network.links(["n2"], ["n1"])
            link.cut += 1
            await stream.send_all(b"b")
            assert await is_silent(stream)
        nursery.cancel_scope.cancel()
