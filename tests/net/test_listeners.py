"""What a member says when one of its addresses cannot be had."""

from __future__ import annotations

import socket
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from tercet.net.config import MemberConfig
from tercet.net.listeners import Listeners
from tercet.net.real.bind_errors import holder
from tercet.net.real.world import real_world
from tercet.net.tls.settings import TlsSettings


def advice(problem: type[Exception], **config: object) -> list[str]:
    """The notes of the error that this configuration ends in."""

    async def bind() -> None:
        listeners = Listeners(real_world("n1"))
        try:
            await listeners.open(MemberConfig(**{"listen_peer_urls": (), "listen_client_urls": (), **config}))  # type: ignore[arg-type]
        finally:
            listeners.close()

    with pytest.raises(problem) as caught:
        trio.run(bind)
    return caught.value.__notes__


#: Listens, tells its port and waits; its name is cut in the middle of a letter, as Linux cuts long ones.
HOLDER = """
import pathlib, socket, sys
pathlib.Path("/proc/self/comm").write_bytes("a\u043f\u0440\u043e\u0433\u0440\u0430\u043c\u043c".encode()[:14])
with socket.create_server(("127.0.0.1", 0)) as taken:
    print(taken.getsockname()[1], flush=True)
    sys.stdin.read()
"""
on_linux = pytest.mark.skipif(sys.platform != "linux", reason="nobody else says who has a port")


@on_linux
def test_who_holds_a_port_is_named_and_the_flag_that_wants_it() -> None:
    with subprocess.Popen(
        [sys.executable, "-c", HOLDER], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as other:
        assert other.stdin is not None and other.stdout is not None
        url = f"http://127.0.0.1:{int(other.stdout.readline())}"
        who, flag = advice(OSError, listen_peer_urls=(url,))
        other.stdin.close()
    assert who.startswith(f"Process {other.pid} (a\u043f")
    assert flag == f"The address is that of --listen-peer-urls={url}"


@on_linux
def test_a_member_that_wants_a_port_twice_is_not_told_to_stop_itself() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        who, _ = advice(OSError, listen_peer_urls=(f"http://127.0.0.1:{taken.getsockname()[1]}",))
    assert who == "This program itself listens there already: each of its addresses needs its own port."


def test_nobody_holds_a_port_on_which_nobody_listens() -> None:
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        assert holder(bound.getsockname()[1]) == ""


def test_an_address_that_is_not_of_this_machine() -> None:
    what, flag = advice(OSError, listen_metrics_urls=("http://192.0.2.1:0",))  # reserved for documentation
    assert "does not have that address" in what and "--listen-metrics-urls" in flag


def test_certificates_that_cannot_be_used_are_named(tmp_path: Path) -> None:
    (tmp_path / "a.crt").touch()
    files = TlsSettings(cert_file=f"{tmp_path}/a.crt", key_file=f"{tmp_path}/a.crt")
    what, flag = advice(ValueError, listen_client_urls=("https://127.0.0.1:0",), client_tls=files)
    assert f"{tmp_path}/a.crt" in what and "tercet certs" in what and "--listen-client-urls" in flag
