"""A full member with TLS on its client and peer ports, and Tercet's client, real and simulated."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest
import trio

from tercet.core.errors import TercetError
from tercet.net.client.rpc.client import open_client
from tercet.net.config.member_config import MemberConfig
from tercet.net.member import RunningMember, run_member
from tercet.net.tls.settings import ClientTls, TlsSettings
from tercet.net.world import World

from tests.support.contract.machines import Machine
from tests.support.net.tls.certificates import Authority


@pytest.mark.costly
def test_member_serves_only_authenticated_tls_clients(machine: Machine, tmp_path: Path) -> None:
    authority = Authority(tmp_path, fixed_size=True)
    pair, alice = authority.sign("member", hosts=["127.0.0.1"]), authority.sign("alice")
    directory = str(tmp_path) if machine.folder != "/" else "/files"

    def path(name: str) -> str:
        return f"{directory}/{name}"

    async def body(world: World) -> None:
        world.disk.make_dirs(directory)
        for name, data in (
            ("ca", authority.certificate), ("cert", pair.certificate), ("key", pair.key),
            ("alice", alice.certificate), ("alice-key", alice.key),
        ):  # fmt: skip
            world.disk.write_atomic(path(name), data)
        settings = TlsSettings(
            cert_file=path("cert"), key_file=path("key"), trusted_ca_file=path("ca"), client_cert_auth=True
        )
        peer = "https://127.0.0.1:22380" if machine.folder == "/" else "https://127.0.0.1:0"
        config = MemberConfig(
            name="n1", data_dir=f"{directory}/data", seed=1, wal_segment_bytes=65536,
            listen_client_urls=("https://127.0.0.1:0",), listen_peer_urls=(peer,),
            initial_advertise_peer_urls=(peer,), client_tls=settings, peer_tls=settings,
        )  # fmt: skip
        async with trio.open_nursery() as nursery:
            running: RunningMember = await nursery.start(partial(run_member, world, config))
            address = running.client_addresses[0].replace("10.0.0.1", "127.0.0.1")
            client_tls = ClientTls(ca_file=path("ca"), cert_file=path("alice"), key_file=path("alice-key"))
            for endpoint in (f"https://{address}", address):
                async with open_client(world, [endpoint], tls=client_tls) as client:
                    await client.put(b"key", b"value" * 1000)
                    found = await client.get(b"key")
                    assert found.kvs[0].value == b"value" * 1000
            for unauthenticated in (None, ClientTls(ca_file=path("ca"))):
                async with open_client(world, [f"https://{address}"], tls=unauthenticated) as client:
                    with pytest.raises(TercetError):
                        await client.get(b"key", timeout=1.0)
            nursery.cancel_scope.cancel()

    machine.run(body)
