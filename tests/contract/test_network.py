"""Contract of the Network interface, real and simulated."""

from __future__ import annotations

import errno
import sys

import pytest
import trio
import trio.testing

from tercet.net.common import portable
from tercet.net.world import Connection, World, detached

from tests.support.contract.machines import Machine
from tests.support.contract.streams import Stream, pair, port_of, receive_exactly


@pytest.mark.costly
def test_trio_accepts_the_connection_as_a_half_closeable_stream(machine: Machine) -> None:
    async def body(world: World) -> None:
        async def maker() -> tuple[Stream, Stream]:
            one, two = await pair(world)
            return Stream(one), Stream(two)

        await trio.testing.check_half_closeable_stream(maker, None)

    machine.run(body)


def test_bytes_arrive_in_order_followed_by_eof(machine: Machine) -> None:
    async def body(world: World) -> None:
        client, server = await pair(world)
        sent = bytes(range(256)) * 8000
        async with trio.open_nursery() as nursery:
            nursery.start_soon(client.send_all, sent)
            assert await receive_exactly(server, len(sent)) == sent
        client.close_sending()
        assert await server.receive(10) == b""
        await server.send_all(b"still open this way")
        assert await receive_exactly(client, 19) == b"still open this way"
        client.close()
        server.close()

    machine.run(body)


@pytest.mark.parametrize(
    ("machine", "has_socket"), [("real", portable.IS_UNIX), ("simulated", False)], indirect=["machine"]
)
def test_detached_connection_sends_and_receives_without_a_wait(machine: Machine, has_socket: bool) -> None:
    async def body(world: World) -> None:
        client, server = await pair(world)
        connection = detached(client)
        assert (connection is not None) == has_socket
        if connection is None:
            client.close()
            server.close()
            return
        reads: list[bytes] = []

        def on_data(data: bytes) -> bool:
            reads.append(data)
            return True

        assert connection.receive_ready(on_data)
        assert reads == []
        assert connection.try_send(b"ping") == 4
        assert await receive_exactly(server, 4) == b"ping"
        await server.send_all(b"pong")
        server.close_sending()
        for is_open in (True, False):
            await trio.lowlevel.wait_readable(connection.descriptor)
            assert connection.receive_ready(on_data) == is_open
        assert reads == [b"pong", b""]
        connection.close()
        assert await server.receive(10) == b""
        server.close()

    machine.run(body)


def test_receive_returns_at_most_max_bytes(machine: Machine) -> None:
    async def body(world: World) -> None:
        client, server = await pair(world)
        await client.send_all(b"abcdef")
        got = b""
        while len(got) < 6:
            part = await server.receive(2)
            assert 1 <= len(part) <= 2
            got += part
        assert got == b"abcdef"
        client.close()
        server.close()

    machine.run(body)


def test_try_send_accepts_what_fits_and_loses_nothing(machine: Machine) -> None:
    async def body(world: World) -> None:
        client, server = await pair(world)
        chunk = bytes(range(251)) * 200
        sent = bytearray()
        while True:
            taken = client.try_send(chunk)
            assert 0 <= taken <= len(chunk)
            sent += chunk[:taken]
            if taken == 0:
                break
            assert len(sent) < 1 << 28, "the buffer must fill up, because the peer is not reading"
        assert await receive_exactly(server, len(sent)) == bytes(sent)
        await client.send_all(b"and on")
        assert await receive_exactly(server, 6) == b"and on"
        client.close()
        server.close()

    machine.run(body)


def test_closing_wakes_a_pending_receive(machine: Machine) -> None:
    async def body(world: World) -> None:
        client, server = await pair(world)

        async def receive() -> None:
            with pytest.raises(trio.ClosedResourceError):
                await client.receive(10)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(receive)
            await trio.testing.wait_all_tasks_blocked()
            client.close()
        client.close()
        with pytest.raises(trio.ClosedResourceError):
            await client.receive(10)
        with pytest.raises(trio.ClosedResourceError):
            client.try_send(b"x")
        assert await server.receive(10) == b""
        server.close()

    machine.run(body)


def test_receive_callback_gets_data_until_it_declines_then_eof(machine: Machine) -> None:
    async def body(world: World) -> None:
        client, server = await pair(world)
        received: list[bytes] = []

        def on_data(data: bytes) -> bool:
            received.append(data)
            return not data.endswith(b"!")

        async def send_parts() -> None:
            for word in (b"one", b"two", b"three!"):
                await trio.testing.wait_all_tasks_blocked()
                await client.send_all(word)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(send_parts)
            await server.receive_each(on_data)
        assert b"".join(received) == b"onetwothree!"
        await client.send_all(b"four")
        assert await receive_exactly(server, 4) == b"four"
        client.close_sending()
        await server.receive_each(on_data)
        assert received[-1] == b""
        client.close()
        server.close()

    machine.run(body)


def test_receive_loop_ends_on_callback_error_cancellation_and_close(machine: Machine) -> None:
    async def body(world: World) -> None:
        client, server = await pair(world)

        def fail(data: bytes) -> bool:
            raise BlockingIOError(data)  # must not be mistaken for a socket error

        await client.send_all(b"x")
        with pytest.raises(BlockingIOError, match="x"):
            await server.receive_each(fail)
        with world.clock.timeout(0.01) as timeout_scope:
            await server.receive_each(fail)
        assert timeout_scope.cancelled_caught

        async def receive() -> None:
            with pytest.raises(trio.ClosedResourceError):
                await server.receive_each(fail)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(receive)
            await trio.testing.wait_all_tasks_blocked()
            server.close()
        client.close()

    machine.run(body)


def test_receive_loop_raises_when_connection_breaks(machine: Machine) -> None:
    async def body(world: World) -> None:
        client, server = await pair(world)
        await server.send_all(b"hardly read")
        assert await client.receive(1) == b"h"  # unread data remains, so closing sends a reset
        await world.clock.sleep(0.05)
        client.close()
        with pytest.raises(trio.BrokenResourceError):
            await server.receive_each(bool)
        server.close()

    machine.run(body)


def test_send_to_closed_peer_raises_os_error(machine: Machine) -> None:
    async def body(world: World) -> None:
        client, server = await pair(world)
        await client.send_all(b"never read")
        await world.clock.sleep(0.05)
        server.close()
        with pytest.raises(OSError) as caught:
            while True:
                await client.send_all(b"x" * 1000)
                await world.clock.sleep(0.001)
        assert caught.value.errno in (errno.ECONNRESET, errno.EPIPE)
        client.close()

    machine.run(body)


def test_connect_without_listener_is_refused(machine: Machine) -> None:
    async def body(world: World) -> None:
        listener = await world.net.listen("127.0.0.1", 0)
        port = port_of(listener.address)
        listener.close()
        with pytest.raises(ConnectionRefusedError):
            await world.net.connect("127.0.0.1", port)

    machine.run(body)


def test_listen_on_busy_port_raises_eaddrinuse(machine: Machine) -> None:
    async def body(world: World) -> None:
        listener = await world.net.listen("127.0.0.1", 0)
        with pytest.raises(OSError) as caught:
            await world.net.listen("127.0.0.1", port_of(listener.address))
        assert caught.value.errno == errno.EADDRINUSE
        listener.close()

    machine.run(body)


def test_closing_a_listener_wakes_accept(machine: Machine) -> None:
    async def body(world: World) -> None:
        listener = await world.net.listen("127.0.0.1", 0)

        async def accept() -> None:
            with pytest.raises(trio.ClosedResourceError):
                await listener.accept()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(accept)
            await trio.testing.wait_all_tasks_blocked()
            listener.close()
        with pytest.raises(trio.ClosedResourceError):
            await listener.accept()

    machine.run(body)


def test_both_ends_report_remote_address(machine: Machine) -> None:
    async def body(world: World) -> None:
        listener = await world.net.listen("localhost", 0)
        client = await world.net.connect("localhost", port_of(listener.address))
        server = await listener.accept()
        assert client.remote == listener.address
        assert port_of(server.remote) > 0
        for thing in (client, server, listener):
            thing.close()

    machine.run(body)


def test_udp_socket_delivers_whole_datagrams_and_replies_to_their_sender(machine: Machine) -> None:
    async def body(world: World) -> None:
        server, client = [await world.net.listen_udp("127.0.0.1", 0) for _ in range(2)]
        with pytest.raises(OSError) as raised:
            await world.net.listen_udp("127.0.0.1", port_of(server.address))
        assert raised.value.errno == errno.EADDRINUSE
        for message in (b"", b"x" * 9000):
            client.send(message, ("127.0.0.1", port_of(server.address)))
            data, sender = await server.receive()
            server.send(data + b"!", sender)
            assert (await client.receive())[0] == message + b"!"
        server.close()
        client.send(b"dropped", ("127.0.0.1", port_of(server.address)))
        client.close()
        with pytest.raises(trio.ClosedResourceError):
            await server.receive()

    machine.run(body)


async def _reset_connection(world: World) -> Connection:
    """Return a connection that its peer has reset."""
    client, server = await pair(world)
    await client.send_all(b"hardly read")
    await server.receive(1)
    server.close()
    await world.clock.sleep(0.05)
    return client


@pytest.mark.skipif(sys.platform != "linux", reason="other kernels report a reset differently")
def test_only_one_call_reports_a_reset(machine: Machine) -> None:
    async def body(world: World) -> None:
        sender = await _reset_connection(world)
        with pytest.raises(ConnectionResetError):
            sender.try_send(b"x")
        assert await sender.receive(1) == b""  # looks like an orderly end
        receiver = await _reset_connection(world)
        with pytest.raises(ConnectionResetError):
            await receiver.receive(1)
        for connection in (sender, receiver):
            assert await connection.receive(1) == b""
            with pytest.raises(BrokenPipeError):
                connection.try_send(b"x")
            connection.close_sending()
            connection.close()

    machine.run(body)


def test_send_after_half_close_raises_broken_pipe(machine: Machine) -> None:
    async def body(world: World) -> None:
        client, server = await pair(world)
        client.close_sending()
        client.close_sending()
        with pytest.raises(BrokenPipeError):
            client.try_send(b"x")
        client.close()
        server.close()

    machine.run(body)


def test_call_that_need_not_wait_takes_effect_before_other_tasks_run(machine: Machine) -> None:
    async def body(world: World) -> None:
        client, server = await pair(world)

        async def close(connection: Connection) -> None:
            connection.close()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(close, client)
            await client.send_all(b"ab")
        assert await server.receive(1) == b"a"
        async with trio.open_nursery() as nursery:
            nursery.start_soon(close, server)
            assert await server.receive(1) == b"b"

    machine.run(body)


def test_receive_loop_yields_after_its_last_callback_and_reports_a_close_in_it(machine: Machine) -> None:
    if not portable.HAS_EPOLL:
        pytest.skip("without epoll, the callbacks run in the caller's task")

    async def body(world: World) -> None:
        client, server = await pair(world)
        declined = trio.Event()
        has_returned = False
        was_interleaved = False

        def decline(data: bytes) -> bool:
            declined.set()
            return False

        async def observe() -> None:
            nonlocal was_interleaved
            await declined.wait()
            was_interleaved |= not has_returned

        def close(data: bytes) -> bool:
            server.close()
            return False

        for _ in range(100):  # Trio orders the tasks of one iteration randomly
            declined = trio.Event()
            has_returned = False
            await client.send_all(b"x")
            async with trio.open_nursery() as nursery:
                nursery.start_soon(observe)
                await server.receive_each(decline)
                has_returned = True
        assert was_interleaved
        await client.send_all(b"y")
        with pytest.raises(trio.ClosedResourceError):
            await server.receive_each(close)
        client.close()

    machine.run(body)


def test_pending_connections_are_accepted_without_yielding(machine: Machine) -> None:
    async def body(world: World) -> None:
        listener = await world.net.listen("127.0.0.1", 0)
        connections = [await world.net.connect("127.0.0.1", port_of(listener.address)) for _ in range(3)]
        await world.clock.sleep(0.05)
        accepted_before_other_task: list[int] = []

        async def other() -> None:
            accepted_before_other_task.append(len(connections) - 3)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(other)
            for _ in range(3):
                connections.append(await listener.accept())
        assert accepted_before_other_task == [3]
        for connection in connections:
            connection.close()
        listener.close()

    machine.run(body)


def test_oversized_datagram_is_dropped(machine: Machine) -> None:
    async def body(world: World) -> None:
        socket = await world.net.listen_udp("127.0.0.1", 0)
        for message in (bytes(65_508), b"small"):
            socket.send(message, ("127.0.0.1", port_of(socket.address)))
        assert (await socket.receive())[0] == b"small"
        socket.close()

    machine.run(body)


def test_unix_socket_connects_only_while_it_listens(machine: Machine) -> None:
    async def body(world: World) -> None:
        path = f"{machine.folder}/s"
        listener = await world.net.listen_unix(path)
        with pytest.raises(OSError) as raised:
            await world.net.listen_unix(path)
        assert raised.value.errno == errno.EADDRINUSE
        listener.close()
        with pytest.raises(OSError):
            await world.net.connect_unix(path)
        listener = await world.net.listen_unix(path)
        client = await world.net.connect_unix(path)
        server = await listener.accept()
        await client.send_all(b"hello")
        assert await receive_exactly(server, 5) == b"hello"
        for resource in (client, server, listener):
            resource.close()

    machine.run(body)


def test_lookups_resolve_the_loopback_host_and_reject_an_invalid_service(machine: Machine) -> None:
    async def body(world: World) -> None:
        assert (await world.net.lookup_host("localhost"))[0] == "127.0.0.1"
        assert "localhost" in await world.net.lookup_address("127.0.0.1")
        with pytest.raises(OSError, match="lookup"):
            await world.net.lookup_services("_etcd._tcp..invalid")  # an empty label: no server is asked

    machine.run(body)
