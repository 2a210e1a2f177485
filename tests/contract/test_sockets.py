"""Contract of the sockets of Trio and the standard library, real and simulated. The results are Linux's."""

from __future__ import annotations

import errno
import os
import select
import selectors
import socket
import struct
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager

import pytest
import trio
import trio.testing

from tests.support.contract.errors import fails
from tests.support.contract.machines import on_both_systems

Socket = trio.socket.SocketType
HOST = "127.0.0.1"


class Sockets(ExitStack):
    """Creates sockets and closes them at exit."""

    def new(self) -> Socket:
        return self.enter_context(trio.socket.socket())

    async def bound(self, host: str = HOST, port: int = 0) -> Socket:
        sock = self.new()
        await sock.bind((host, port))
        return sock

    async def listener(self, host: str = HOST, port: int = 0, backlog: int = 8) -> Socket:
        sock = await self.bound(host, port)
        sock.listen(backlog)
        return sock

    async def pair(
        self, listener: Socket | None = None, client: Socket | None = None
    ) -> tuple[Socket, Socket]:
        listener, client = listener or await self.listener(), client or self.new()
        await client.connect(("localhost", listener.getsockname()[1]))
        server, address = await listener.accept()
        assert address == client.getsockname()
        return client, self.enter_context(server)


def contract(body: Callable[[Sockets], Awaitable[None]]) -> Callable[..., None]:
    """Turn ``body`` into a test that runs with real and with simulated sockets."""

    async def run() -> None:
        with Sockets() as sockets:
            await body(sockets)

    return on_both_systems(lambda: trio.run(run))


@pytest.mark.costly
@contract
async def test_sockets_are_half_closeable_streams(sockets: Sockets) -> None:
    async def streams() -> tuple[trio.SocketStream, trio.SocketStream]:
        client, server = await sockets.pair()
        return trio.SocketStream(client), trio.SocketStream(server)

    await trio.testing.check_half_closeable_stream(streams, None)


@contract
async def test_bind_reserves_a_port_but_refuses_connections(sockets: Sockets) -> None:
    assert sockets.new().getsockname() == ("0.0.0.0", 0)
    sock = await sockets.bound()
    host, port = sock.getsockname()
    assert host == HOST and port
    with fails(errno.ECONNREFUSED):
        await sockets.new().connect((host, port))
    with fails(errno.EADDRINUSE):
        await sockets.bound("0.0.0.0", port)
    sock.close()
    await sockets.bound(host, port)


@contract
async def test_bind_rejects_bad_addresses(sockets: Sockets) -> None:
    with fails(errno.EADDRNOTAVAIL):
        await sockets.bound("192.0.2.1")
    with fails(errno.EINVAL):
        await (await sockets.bound()).bind((HOST, 0))
    with pytest.raises(OverflowError):
        await sockets.bound(HOST, 65_536)


@contract
async def test_listeners_on_different_addresses_share_a_port(sockets: Sockets) -> None:
    first = await sockets.listener()
    port = first.getsockname()[1]
    with fails(errno.ECONNREFUSED):
        await sockets.new().connect(("127.0.0.2", port))
    second = await sockets.listener("127.0.0.2", port)
    await sockets.new().connect(("127.0.0.2", port))
    assert (first.is_readable(), second.is_readable()) == (False, True)


@contract
async def test_both_ends_report_the_addresses_of_the_connection(sockets: Sockets) -> None:
    listener, client = sockets.new(), await sockets.bound()
    listener.listen(0)
    listener.listen(0)
    (host, port), source = listener.getsockname(), client.getsockname()
    _, server = await sockets.pair(listener, client)
    assert host == "0.0.0.0"
    assert client.getpeername() == server.getsockname() == (HOST, port)
    assert server.getpeername() == source


@contract
async def test_localhost_resolves_to_loopback(_: Sockets) -> None:
    rows = await trio.socket.getaddrinfo("localhost", 80, socket.AF_INET, socket.SOCK_STREAM)
    assert {row[4] for row in rows} == {(HOST, 80)}
    numeric = socket.NI_NUMERICHOST | socket.NI_NUMERICSERV
    assert await trio.socket.getnameinfo((HOST, 80), numeric) == (HOST, "80")
    with pytest.raises(socket.gaierror):
        await trio.socket.getaddrinfo("not a host name", 80)


@contract
async def test_calls_in_the_wrong_state_fail(sockets: Sockets) -> None:
    fresh, (client, server) = sockets.new(), await sockets.pair()
    with fails(errno.ENOTCONN):
        await fresh.recv(1)
    with fails(errno.EPIPE):
        await fresh.send(b"x")
    with fails(errno.EINVAL):
        await fresh.accept()
    with fails(errno.EISCONN):
        await server.connect(server.getpeername())
    with fails(errno.EINVAL):
        client.listen(1)
    client.close()
    with fails(errno.EBADF):
        client.getsockname()


@contract
async def test_cancelled_connect_closes_the_socket(sockets: Sockets) -> None:
    listener, client = await sockets.listener(), sockets.new()
    with trio.CancelScope() as scope:
        scope.cancel()
        await client.connect(listener.getsockname())
    assert client.fileno() == -1


@contract
async def test_options_are_stored_and_inherited(sockets: Sockets) -> None:
    listener = await sockets.listener()
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    client, server = await sockets.pair(listener)
    names = (socket.SO_KEEPALIVE, socket.SO_ACCEPTCONN, socket.SO_TYPE)
    found = [
        [sock.getsockopt(socket.SOL_SOCKET, name) for name in names] for sock in (listener, server, client)
    ]
    assert found == [[1, 1, socket.SOCK_STREAM], [1, 0, socket.SOCK_STREAM], [0, 0, socket.SOCK_STREAM]]
    assert server.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 4) == struct.pack("i", 1)


@contract
async def test_recv_honors_sizes_and_peek(sockets: Sockets) -> None:
    client, server = await sockets.pair()
    assert await server.recv(0) == b""
    await client.send(b"abc")
    assert await server.recv(2, socket.MSG_PEEK) == b"ab"
    with pytest.raises(ValueError):
        await server.recv(-1)
    with pytest.raises(ValueError):
        await server.recv_into(bytearray(1), 2)
    assert await server.recv(9) == b"abc"


@contract
async def test_shutdown_ends_one_direction(sockets: Sockets) -> None:
    client, server = await sockets.pair()
    client.shutdown(socket.SHUT_WR)
    with fails(errno.EPIPE):
        await client.send(b"x")
    assert await server.recv(1) == b""
    client.shutdown(socket.SHUT_RD)
    assert await client.recv(1) == b""


@contract
async def test_close_without_linger_resets_and_recv_reports_it_once(sockets: Sockets) -> None:
    client, server = await sockets.pair()
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    client.close()
    with fails(errno.ECONNRESET):
        await server.recv(1)
    assert await server.recv(1) == b""
    with fails(errno.EPIPE):
        await server.send(b"x")
    with fails(errno.ENOTCONN):
        server.shutdown(socket.SHUT_WR)


@on_both_systems
def test_reset_after_the_end_of_the_stream_fails_only_send() -> None:
    with socket.create_server((HOST, 0)) as listener, socket.socket() as client:
        client.connect(listener.getsockname())
        listener.accept()[0].close()
        assert client.recv(1) == b""
        client.send(b"x")
        reset = select.poll()
        reset.register(client, select.POLLERR)
        reset.poll()
        assert client.recv(1) == b""
        with fails(errno.EPIPE):
            client.send(b"x")


@on_both_systems
def test_reset_does_not_overtake_a_short_response() -> None:
    with socket.create_server((HOST, 0)) as listener, socket.socket() as client:
        client.connect(listener.getsockname())
        client.send(b"ab")
        with listener.accept()[0] as server:
            assert server.recv(1) == b"a"
            server.send(b"x")
        assert client.recv(1) == b"x"
        with fails(errno.ECONNRESET):
            client.recv(1)


@contract
async def test_close_with_unread_data_resets(sockets: Sockets) -> None:
    client, server = await sockets.pair()
    await client.send(b"ab")
    assert await server.recv(1) == b"a"
    server.close()
    with fails(errno.ECONNRESET):
        await client.recv(1)


@contract
async def test_close_wakes_a_blocked_accept_and_recv(sockets: Sockets) -> None:
    async def interrupted(call: Callable[[], Awaitable[object]]) -> None:
        with pytest.raises(trio.ClosedResourceError):
            await call()

    listener, (client, _) = await sockets.listener(), await sockets.pair()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(interrupted, listener.accept)
        nursery.start_soon(interrupted, lambda: client.recv(1))
        await trio.testing.wait_all_tasks_blocked()
        listener.close()
        client.close()


@contract
async def test_trio_sends_and_receives_datagrams(_: Sockets) -> None:
    with (
        trio.socket.socket(type=socket.SOCK_DGRAM) as one,
        trio.socket.socket(type=socket.SOCK_DGRAM) as other,
    ):
        await one.bind((HOST, 0))
        await other.sendto(b"ping", one.getsockname())
        assert await one.recvfrom(9) == (b"ping", (HOST, other.getsockname()[1]))


# -- the standard library ---------------------------------------------------------------------------


@contextmanager
def connection() -> Iterator[tuple[socket.socket, socket.socket]]:
    with (
        socket.create_server((HOST, 0)) as listener,
        socket.create_connection(listener.getsockname()) as client,
        listener.accept()[0] as server,
    ):
        yield client, server


def udp(bound: bool = True) -> socket.socket:
    sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    if bound:
        sock.bind((HOST, 0))
    return sock


@on_both_systems
def test_timeouts_and_non_blocking_calls() -> None:
    with connection() as (client, server):
        client.settimeout(0.01)
        with pytest.raises(TimeoutError):
            client.recv(1)
        client.setblocking(False)
        with fails(errno.EAGAIN):
            client.recv(1)
        with fails(errno.EAGAIN):
            server.recv(1, socket.MSG_DONTWAIT)
        with fails(errno.EAGAIN):
            while True:
                client.send(bytes(1 << 20))
        assert select.select([client, server], [], [], 5)[0] == [server]


@on_both_systems
def test_blocking_send_waits_for_the_reader() -> None:
    data = os.urandom(3 << 20)
    with connection() as (client, server):
        sender = threading.Thread(target=client.sendall, args=(data,))
        sender.start()
        assert server.recv(len(data), socket.MSG_WAITALL) == data
        sender.join()


@on_both_systems
def test_non_blocking_connect_reports_its_result_once() -> None:
    with socket.socket() as closed, socket.socket() as client:
        closed.bind((HOST, 0))
        client.setblocking(False)
        assert client.connect_ex(closed.getsockname()) == errno.EINPROGRESS
        assert select.select([], [client], [], 5)[1] == [client]
        assert [client.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) for _ in "12"] == [
            errno.ECONNREFUSED,
            0,
        ]


@on_both_systems
def test_connection_stays_open_until_its_last_descriptor_and_file_are_closed() -> None:
    with connection() as (client, server):
        copy = socket.socket(fileno=client.dup().detach())
        file = copy.makefile("wb")
        client.close()
        copy.close()
        file.write(b"line\n")
        file.close()
        with server.makefile("rb") as reader:
            assert reader.readlines() == [b"line\n"]


@on_both_systems
def test_threads_share_the_file_of_a_socket() -> None:
    with connection() as (client, server), client.makefile("rw") as file, server.makefile("rwb") as peer:
        line = "x" * (1 << 20) + "\n"
        writers = [threading.Thread(target=lambda: (file.write(line), file.flush())) for _ in "12"]
        for writer in writers:
            writer.start()
        assert [next(peer), peer.readline()] == [line.encode()] * 2
        for writer in writers:
            writer.join()
        peer.write(b"done\n")
        peer.flush()
        assert file.readline() == "done\n"


@on_both_systems
def test_shutdown_wakes_a_thread_in_accept_or_recv() -> None:
    with socket.create_server((HOST, 0)) as listener, connection() as (client, _):
        for sock in (listener, client):
            threading.Timer(0.02, sock.shutdown, [socket.SHUT_RDWR]).start()
        with fails(errno.EINVAL):
            listener.accept()
        assert client.recv(1) == b""


@on_both_systems
def test_every_selector_reports_readiness() -> None:
    for kind in (selectors.DefaultSelector, selectors.SelectSelector, selectors.PollSelector):
        with connection() as (client, server), kind() as selector:
            key = selector.register(server, selectors.EVENT_READ, "data")
            assert selector.select(0.001) == []
            client.send(b"x")
            assert selector.select() == [(key, selectors.EVENT_READ)]
            server.recv(1)
            key = selector.modify(server, selectors.EVENT_READ | selectors.EVENT_WRITE)
            assert selector.select() == [(key, selectors.EVENT_WRITE)]


@on_both_systems
def test_pipes_and_socket_pairs() -> None:
    reader, writer = os.pipe()
    os.set_blocking(reader, False)
    with fails(errno.EAGAIN):
        os.read(reader, 1)
    os.write(writer, b"ab")
    os.close(writer)
    assert [os.read(reader, 9) for _ in "12"] == [b"ab", b""]
    os.close(reader)
    with fails(errno.EBADF):
        os.close(reader)
    one, other = socket.socketpair()
    with one:
        other.sendall(b"x")
        other.close()
        assert (one.recv(9), one.recv(9), one.family) == (b"x", b"", socket.AF_UNIX)
        with fails(errno.EPIPE):
            one.send(b"x")


@on_both_systems
def test_unix_socket_connects_by_path() -> None:
    with socket.socket(socket.AF_UNIX) as listener, socket.socket(socket.AF_UNIX) as client:
        listener.bind("control")
        listener.listen()
        client.connect("control")
        with listener.accept()[0] as server:
            client.send(b"x")
            assert (server.recv(1), listener.getsockname()) == (b"x", "control")


@on_both_systems
def test_datagrams_keep_their_boundaries() -> None:
    with udp() as server, udp(bound=False) as client:
        with fails(errno.EDESTADDRREQ):
            client.send(b"x")
        with fails(errno.EMSGSIZE):
            client.sendto(bytes(65_508), server.getsockname())
        for data in (b"long", b""):
            client.sendto(data, server.getsockname())
        host, port = client.getsockname()
        assert host == "0.0.0.0"
        assert server.recv(9, socket.MSG_PEEK) == b"long"
        assert [server.recvfrom(2) for _ in "12"] == [(b"lo", (HOST, port)), (b"", (HOST, port))]
        with udp(bound=False) as second, fails(errno.EADDRINUSE):
            second.bind(server.getsockname())


@on_both_systems
def test_connected_udp_socket_filters_senders_and_reports_a_closed_port() -> None:
    with udp() as peer, udp() as stranger, udp(bound=False) as sock:
        sock.connect(peer.getsockname())
        assert (sock.getsockname()[0], sock.getpeername()) == (HOST, peer.getsockname())
        stranger.sendto(b"stranger", sock.getsockname())
        peer.sendto(b"peer", sock.getsockname())
        assert sock.recv(99) == b"peer"
        peer.close()
        sock.send(b"x")
        with fails(errno.ECONNREFUSED):
            sock.recv(1)
