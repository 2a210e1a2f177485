"""Which ports of a member admit only its own user, and its advice when it cannot bind an address."""

from __future__ import annotations

import socket
import subprocess
import sys
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import trio

from tercet.net.config.member_config import MemberConfig
from tercet.net.connections.listeners import Listeners
from tercet.net.real.bind_errors import port_owner
from tercet.net.real.world import real_world
from tercet.net.tls.secret import Secret
from tercet.net.tls.settings import TlsSettings
from tercet.net.world import Listener, World

from tests.support.simulated_host import run_in_world

MUTUAL, _ = Secret((b"\x5e" * 32,)).member_tls(TlsSettings(), TlsSettings(), ["127.0.0.1"])
NO_CA = {"trusted_ca_file": "", "client_cert_auth": False}
SYSTEM_CAS = {"trusted_ca_file": ""}


@pytest.mark.parametrize("port", ["peer", "client", "client_http", "metrics"])
@pytest.mark.parametrize(
    ("schemes", "tls_changes", "is_node", "is_private"),
    [
        ("http", NO_CA, True, True),
        ("http", {}, True, True),
        ("https", NO_CA, True, True),
        ("https", SYSTEM_CAS, True, True),
        ("https", {}, True, False),
        ("https http", {}, True, True),
        ("http https", {}, True, True),
        ("http", NO_CA, False, False),
    ],
)
def test_port_of_a_local_node_admits_other_users_only_with_a_certificate_or_for_metrics(
    port: str, schemes: str, tls_changes: dict[str, Any], is_node: bool, is_private: bool
) -> None:
    own = MUTUAL._replace(**tls_changes)
    other = MUTUAL if tls_changes else MUTUAL._replace(**NO_CA)  # these settings must have no effect
    config = MemberConfig(
        listen_peer_urls=(),
        listen_client_urls=(),
        peer_tls=own if port == "peer" else other,
        client_tls=other if port == "peer" else own,
        serves_only_own_user=is_node,
    )
    urls = tuple(f"{scheme}://127.0.0.1:2379" for scheme in schemes.split())
    restricted = []

    def restrict(listener: Listener) -> Listener:
        restricted.append(listener)
        return listener

    async def bind(world: World) -> None:
        with closing(Listeners(replace(world, admit_only_own_user=restrict))) as listeners:
            await listeners.open(replace(config, **{f"listen_{port}_urls": urls}))

    run_in_world(bind)
    assert bool(restricted) == (is_private and port != "metrics")


def advice(problem: type[Exception], **config: object) -> list[str]:
    """Return the notes of the error that binding this configuration raises."""

    async def bind() -> None:
        listeners = Listeners(real_world("n1"))
        try:
            await listeners.open(MemberConfig(**{"listen_peer_urls": (), "listen_client_urls": (), **config}))  # type: ignore[arg-type]
        finally:
            listeners.close()

    with pytest.raises(problem) as caught:
        trio.run(bind)
    return caught.value.__notes__


#: Listens, prints its port and waits. Its name is cut inside a UTF-8 character, as Linux does to long names.
HOLDER = """
import pathlib, socket, sys
pathlib.Path("/proc/self/comm").write_bytes("a\u043f\u0440\u043e\u0433\u0440\u0430\u043c\u043c".encode()[:14])
with socket.create_server(("127.0.0.1", 0)) as taken:
    print(taken.getsockname()[1], flush=True)
    sys.stdin.read()
"""
on_linux = pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports who holds a port")


@on_linux
def test_port_in_use_error_names_process_and_flag() -> None:
    with subprocess.Popen(
        [sys.executable, "-c", HOLDER], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as other:
        assert other.stdin is not None and other.stdout is not None
        url = f"http://127.0.0.1:{int(other.stdout.readline())}"
        caller, flag = advice(OSError, listen_peer_urls=(url,))
        other.stdin.close()
    assert caller.startswith(f"Process {other.pid} (a\u043f")
    assert flag == f"The address comes from --listen-peer-urls={url}"


@on_linux
def test_port_held_by_own_process_gets_specific_advice() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        caller, _ = advice(OSError, listen_peer_urls=(f"http://127.0.0.1:{taken.getsockname()[1]}",))
    assert (
        caller == "This process is already listening on this address: each listener needs a different port."
    )


def test_bound_port_without_listener_has_no_holder() -> None:
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        assert port_owner(bound.getsockname()[1]) == ""


def test_non_local_address_error_names_flag() -> None:
    what, flag = advice(OSError, listen_metrics_urls=("http://192.0.2.1:0",))  # reserved for documentation
    assert "does not have that address" in what and "--listen-metrics-urls" in flag


def test_non_local_address_error_names_peers() -> None:
    url = "http://192.0.2.1:0"
    _, origin = advice(OSError, name="a", peers={"a": url}, listen_peer_urls=(url,))
    assert "the address of a in peers" in origin


def test_invalid_certificate_error_names_files_and_flag(tmp_path: Path) -> None:
    (tmp_path / "a.crt").touch()
    files = TlsSettings(cert_file=f"{tmp_path}/a.crt", key_file=f"{tmp_path}/a.crt")
    what, flag = advice(ValueError, listen_client_urls=("https://127.0.0.1:0",), client_tls=files)
    assert f"{tmp_path}/a.crt" in what and "tercet certs" in what and "--listen-client-urls" in flag
