"""Every dialer verifies the host by the same rules. ``test_verify.py`` has the rules themselves."""

from __future__ import annotations

import socket
import ssl
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from pathlib import Path

import pytest
import trio

from tercet.net.cli.ctl.blocking_client import dial_http1
from tercet.net.cli.ctl.settings import Settings
from tercet.net.connections.dial import Dialer
from tercet.net.real.client_world import client_world
from tercet.net.tls.settings import ClientTls

from tests.support.net.tls.certificates import Authority

SECONDS = 90


def dial_with_trio(url: str, tls: ClientTls) -> None:
    async def dial() -> None:
        (await Dialer(client_world("test"), tls).dial(url)).close()

    trio.run(dial)


def dial_blocking(url: str, tls: ClientTls) -> None:
    dial_http1(Settings((url,), SECONDS, tls, login=None), url, SECONDS).close()


@pytest.fixture
def server(tmp_path: Path) -> Iterator[tuple[str, str, list[str]]]:
    """Accept one handshake. Yield the URL, the CA's file, and a list that receives the name in SNI."""
    authority = Authority(tmp_path)
    pair = authority.sign("only.in.the.subject", hosts=["n1.example.test", "*.members", "*.zone.test"])
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(pair.cert_file, pair.key_file)
    requested: list[str] = []
    context.sni_callback = lambda tls, name, context: requested.append(name)

    def accept() -> None:
        with suppress(OSError), context.wrap_socket(listener.accept()[0], server_side=True) as connection:
            connection.recv(1)

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as pool:
        listener.settimeout(SECONDS)
        pool.submit(accept)
        yield f"https://127.0.0.1:{listener.getsockname()[1]}", authority.file, requested


@pytest.mark.parametrize("dial", [dial_with_trio, dial_blocking])
@pytest.mark.parametrize(
    ("name", "is_valid"),
    [
        ("n1.example.test.", True),
        ("n1.members", True),
        ("n_1.zone.test", True),
        ("a.b.members", False),
        ("only.in.the.subject", False),
    ],
)
def test_dialer_accepts_the_names_that_go_accepts(server, dial, name: str, is_valid: bool) -> None:
    url, ca_file, requested = server
    rejection = pytest.raises(ssl.SSLCertVerificationError, match=f"not valid for '{name}' .*n1.example.test")
    with nullcontext() if is_valid else rejection:
        dial(url, ClientTls(ca_file, server_name=name))
    assert requested == [name.removesuffix(".")]
