"""A peer that could not connect to a member without a certificate gets no reverse connection without one."""

from __future__ import annotations

from contextlib import closing
from functools import partial
from pathlib import Path

import pytest
import trio

from tercet.core.wire.peer import MAGIC, FrameDecoder, Hello, HelloAck, Purpose, ReverseRequest, encode
from tercet.net.config.member_config import MemberConfig
from tercet.net.member import run_member
from tercet.net.tls.context import ServerCredentials
from tercet.net.tls.listener import TlsListener
from tercet.net.tls.settings import TlsSettings
from tercet.net.world import Connection, Listener, World
from tercet.sim.simulation import Simulation

from tests.support.net.tls.certificates import Authority

SIGNED = TlsSettings(cert_file="/cert", key_file="/key")
MUTUAL = SIGNED._replace(trusted_ca_file="/ca")
AUTOMATIC = TlsSettings(auto=True)


async def accept_hello(listener: Listener) -> tuple[Connection, Hello]:
    """Return the next main connection that a member dials, with its hello."""
    while True:
        connection = await listener.accept()
        data = await connection.receive(4096)
        if data.startswith(MAGIC):
            [hello] = FrameDecoder().feed(data.removeprefix(MAGIC))
            assert isinstance(hello, Hello)
            if hello.purpose is Purpose.MAIN:
                return connection, hello
        connection.close()


@pytest.mark.parametrize(
    ("settings", "own_scheme", "peer_scheme", "is_granted"),
    [
        pytest.param(MUTUAL, "https", "https", True, id="verified"),
        pytest.param(MUTUAL, "https", "http", False, id="plaintext"),
        pytest.param(AUTOMATIC._replace(trusted_ca_file="/ca"), "https", "https", False, id="unverified"),
        pytest.param(MUTUAL, "http", "http", True, id="port-accepts-plaintext"),
        pytest.param(AUTOMATIC, "https", "https", True, id="port-needs-no-certificate"),
    ],
)
def test_reverse_connection_needs_a_verified_certificate_if_the_peer_port_does(
    tmp_path: Path, settings: TlsSettings, own_scheme: str, peer_scheme: str, is_granted: bool
) -> None:
    authority = Authority(tmp_path, fixed_size=True)
    pair = authority.sign("member", hosts=["127.0.0.1"])
    own_urls = (f"{own_scheme}://127.0.0.1:2380",)
    config = MemberConfig(
        name="n1",
        data_dir="/data",
        seed=1,
        wal_segment_bytes=65536,
        listen_peer_urls=own_urls,
        initial_advertise_peer_urls=own_urls,
        initial_cluster={"n1": own_urls, "n2": (f"{peer_scheme}://127.0.0.1:22380",)},
        peer_tls=settings,
    )
    simulation = Simulation(1, members=0)
    hellos: list[Hello] = []

    async def program(world: World) -> None:
        for path, data in (("/ca", authority.certificate), ("/cert", pair.certificate), ("/key", pair.key)):
            world.disk.write_atomic(path, data)
        # Automatic TLS reuses these files. Generating them would need real randomness.
        world.disk.make_dirs("/data/fixtures/peer")
        world.disk.write_atomic("/data/fixtures/peer/cert.pem", pair.certificate)
        world.disk.write_atomic("/data/fixtures/peer/key.pem", pair.key)
        port = await world.net.listen("127.0.0.1", 22380)
        listener = TlsListener(world, port, ServerCredentials(world, SIGNED), allow_plaintext=True)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(run_member, world, config))
            connection, hello = await accept_hello(listener)
            hellos.append(hello)
            with closing(connection), world.clock.timeout(2):
                await connection.send_all(encode(HelloAck(hello.to)))
                await connection.receive(4096)  # the first ping
                await connection.send_all(encode(ReverseRequest(Purpose.MAIN)))
                _, hello = await accept_hello(listener)
                hellos.append(hello)
            nursery.cancel_scope.cancel()

    async def main() -> None:
        await simulation.sim.start("host", program).done.wait()

    simulation.run(main)
    assert not simulation.sim.failures
    assert [hello.reverse for hello in hellos] == ([False, True] if is_granted else [False])
