"""TLS connections satisfy the Connection contract, real and simulated."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import pytest
import trio
import trio.testing

from tercet.net.connections.dial import Dialer
from tercet.net.tls.context import ServerCredentials
from tercet.net.tls.listener import TlsListener
from tercet.net.tls.settings import ClientTls, TlsSettings
from tercet.net.world import Connection, World

from tests.support.contract.machines import Machine
from tests.support.contract.streams import Stream, port_of, receive_exactly
from tests.support.net.tls.certificates import Authority, Pair

SEVERAL_RECORDS = bytes(range(256)) * 1200


@dataclass(frozen=True)
class Files:
    """Certificates, created outside the world because key generation needs real entropy."""

    authority: Authority
    server: Pair
    client: Pair


@pytest.fixture
def files(tmp_path: Path) -> Files:
    authority = Authority(tmp_path, fixed_size=True)
    return Files(authority, authority.sign("server", hosts=["127.0.0.1"]), authority.sign("client"))


async def tls_pair(world: World, files: Files, *, mutual: bool = True) -> tuple[Connection, Connection]:
    """Return both ends of a TLS connection after the handshake: (client, server)."""
    authority, server, client = files.authority, files.server, files.client
    world.disk.make_dirs(str(authority.directory))
    for pair in (server, client):
        world.disk.write_atomic(pair.cert_file, pair.certificate)
        world.disk.write_atomic(pair.key_file, pair.key)
    world.disk.write_atomic(authority.file, authority.certificate)
    settings = TlsSettings(
        cert_file=server.cert_file, key_file=server.key_file, trusted_ca_file=authority.file if mutual else ""
    )
    listener = TlsListener(world, await world.net.listen("127.0.0.1", 0), ServerCredentials(world, settings))
    tls = ClientTls(
        ca_file=authority.file,
        cert_file=client.cert_file if mutual else "",
        key_file=client.key_file if mutual else "",
    )
    accepted: list[Connection] = []

    async def accept() -> None:
        connection = await listener.accept()
        assert await connection.receive(1) == b"!"
        accepted.append(connection)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(accept)
        connected = await Dialer(world, tls).dial(f"https://127.0.0.1:{port_of(listener.address)}")
        await connected.send_all(b"!")
    listener.close()
    return connected, accepted[0]


def test_bytes_round_trip_in_both_directions(machine: Machine, files: Files) -> None:
    async def body(world: World) -> None:
        near, far = await tls_pair(world, files)
        for sender, receiver in ((near, far), (far, near)):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(sender.send_all, SEVERAL_RECORDS)
                assert await receive_exactly(receiver, len(SEVERAL_RECORDS)) == SEVERAL_RECORDS
        assert getattr(far, "client_common_name", None) == "client"
        near.close()
        far.close()

    machine.run(body)


@pytest.mark.costly
def test_try_send_reports_partial_writes_and_loses_nothing(machine: Machine, files: Files) -> None:
    """The kernel buffer fills up midway, and the rest is sent with both ``try_send`` and ``send_all``."""

    async def body(world: World) -> None:
        near, far = await tls_pair(world, files)
        data = SEVERAL_RECORDS * 64
        sent = 0
        while taken := near.try_send(data[sent:]):
            sent += taken
        assert 0 < sent < len(data)
        received = bytearray()

        async def receive() -> None:
            while len(received) < len(data) + 4:
                received.extend(await far.receive(65536))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(receive)
            while not received:
                await world.clock.sleep(0.01)
            sent += near.try_send(data[sent:])
            await near.send_all(data[sent : sent + 10])  # less than ``try_send`` has encrypted ahead
            await near.send_all(data[sent + 10 :])
            while near.try_send(b"done") == 0:
                await world.clock.sleep(0.01)
        assert bytes(received) == data + b"done"
        near.close()
        far.close()

    machine.run(body)


def test_half_close_leaves_other_direction_open(machine: Machine, files: Files) -> None:
    async def body(world: World) -> None:
        near, far = await tls_pair(world, files)
        await near.send_all(b"last words")
        near.close_sending()
        assert await receive_exactly(far, 10) == b"last words"
        assert await far.receive(10) == b""
        await far.send_all(b"answer")
        assert await receive_exactly(near, 6) == b"answer"
        far.close()
        assert await near.receive(10) == b""
        near.close()

    machine.run(body)


def test_receive_callback_gets_eof_that_arrives_with_the_data(machine: Machine, files: Files) -> None:
    async def body(world: World) -> None:
        near, far = await tls_pair(world, files)
        await near.send_all(bytes(20_000))  # two records
        near._send_close_notify()  # type: ignore[attr-defined]  # the transport stays open
        received: list[bytes] = []
        await far.receive_each(lambda data: received.append(data) or True)  # type: ignore[func-returns-value]
        assert (b"".join(received), received[-1]) == (bytes(20_000), b"")
        far._transport.close_sending()  # type: ignore[attr-defined]
        with pytest.raises(trio.BrokenResourceError, match="without close_notify"):
            await near.receive_each(bool)
        near.close()
        far.close()

    machine.run(body)


def test_eof_without_close_notify_is_an_error(machine: Machine, files: Files) -> None:
    """Without close_notify, the receiver cannot rule out truncation."""

    async def body(world: World) -> None:
        near, far = await tls_pair(world, files)
        near._transport.close_sending()  # type: ignore[attr-defined]
        with pytest.raises(OSError, match="without close_notify"):
            await far.receive(10)
        near.close()
        far.close()

    machine.run(body)


def test_closed_connection_raises_closed_resource_error(machine: Machine, files: Files) -> None:
    async def body(world: World) -> None:
        near, far = await tls_pair(world, files, mutual=False)
        near.close()
        near.close()
        with pytest.raises(trio.ClosedResourceError):
            await near.receive(1)
        with pytest.raises(trio.ClosedResourceError):
            await near.send_all(b"x")
        with pytest.raises(trio.ClosedResourceError):
            near.try_send(b"x")
        assert await far.receive(1) == b""
        far.close()

    machine.run(body)


def test_closing_wakes_a_pending_receive(machine: Machine, files: Files) -> None:
    async def body(world: World) -> None:
        near, far = await tls_pair(world, files)

        async def receive() -> None:
            with pytest.raises(trio.ClosedResourceError):
                await near.receive(1)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(receive)
            await trio.testing.wait_all_tasks_blocked()
            near.close()
        far.close()

    machine.run(body)


def test_unix_sockets_connect_and_carry_bytes(machine: Machine, tmp_path: Path) -> None:
    async def body(world: World) -> None:
        path = str(tmp_path / "socket") if machine.folder != "/" else "/socket"
        listener = await world.net.listen_unix(path)
        accepted: list[Connection] = []

        async def accept() -> None:
            accepted.append(await listener.accept())

        async with trio.open_nursery() as nursery:
            nursery.start_soon(accept)
            near = await Dialer(world).dial(f"unix://{path}")
        await near.send_all(b"hello")
        assert await receive_exactly(accepted[0], 5) == b"hello"
        near.close()
        accepted[0].close()
        listener.close()
        with pytest.raises(OSError):
            await world.net.connect_unix(path)

    machine.run(body)


@pytest.mark.costly
def test_tls_stream_passes_trio_conformance_checks(files: Files) -> None:
    """Real ports only, because the checks need Trio's default clock."""
    from tercet.net.real.world import real_world

    async def main() -> None:
        world = real_world("real", seed=1, log_level="fatal", environment={})

        async def maker() -> tuple[Stream, Stream]:
            near, far = await tls_pair(world, files)
            return Stream(near), Stream(far)

        await trio.testing.check_two_way_stream(maker, None)

    trio.run(main)
