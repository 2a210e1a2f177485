"""Contract of ``ssl.SSLSocket``, on real and on simulated sockets. The results are Linux's."""

from __future__ import annotations

import os
import select
import socket
import ssl
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.support.contract.machines import on_both_systems
from tests.support.net.tls.certificates import Authority


def contexts(days: tuple[int, int] = (-1, 30)) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """Return the contexts of a client and a server, with new certificates in the working directory."""
    authority = Authority(Path())
    pair = authority.sign("web", hosts=["web"], days=days)
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(pair.cert_file, Path(pair.key_file))
    return ssl.create_default_context(cafile=authority.file), server


@contextmanager
def connected(
    pair: tuple[ssl.SSLContext, ssl.SSLContext] | None = None, name: str = "web", **options: Any
) -> Iterator[tuple[ssl.SSLSocket, ssl.SSLSocket]]:
    """Yield a client and a server after their handshake. ``options`` are the client's."""
    client_context, server_context = pair or contexts()
    with (
        server_context.wrap_socket(socket.create_server(("127.0.0.1", 0)), server_side=True) as listener,
        ThreadPoolExecutor(1) as pool,
        client_context.wrap_socket(socket.socket(), server_hostname=name, **options) as client,
    ):
        accepted = pool.submit(listener.accept)
        try:
            client.connect(listener.getsockname())
        except ssl.SSLError:
            client.close()
            assert isinstance(accepted.exception(), OSError)
            raise
        with accepted.result()[0] as server:
            yield client, server


def in_thread(function: Callable[..., Any], *args: Any) -> Any:
    pool = ThreadPoolExecutor(1)
    future = pool.submit(function, *args)
    pool.shutdown(wait=False)
    return future


@on_both_systems
def test_sockets_exchange_data_and_describe_the_session() -> None:
    pair = contexts()
    names = []
    pair[1].sni_callback = lambda sock, name, _: names.append((type(sock).__name__, name))
    for context in pair:
        context.set_alpn_protocols(["h2"])
    with connected(pair) as (client, server):
        assert isinstance(client, ssl.SSLSocket)
        assert names == [("SSLSocket", "web")]
        assert (client.getpeercert() or {})["subjectAltName"] == (("DNS", "web"),)
        assert server.getpeercert() is None
        assert (client.version(), client.selected_alpn_protocol()) == ("TLSv1.3", "h2")
        data = os.urandom(300_000)
        sending = in_thread(client.sendall, b"line\n" + data)
        with server.makefile("rb") as file:
            assert file.readline() == b"line\n"
            assert file.read(len(data)) == data
        sending.result()


@on_both_systems
def test_read_consumes_one_record_so_that_select_sees_the_next() -> None:
    with connected() as (client, server):
        client.sendall(b"first")
        client.sendall(b"second")
        assert server.recv(2) == b"fi"
        assert server.pending() == 3
        assert server.recv(100) == b"rst"
        assert select.select([server], [], [], 5)[0] == [server]
        assert server.recv(100) == b"second"
        assert select.select([server], [], [], 0)[0] == []


@on_both_systems
def test_read_times_out_and_the_socket_stays_usable() -> None:
    with connected() as (client, server):
        client.settimeout(0.01)
        with pytest.raises(TimeoutError, match="The read operation timed out"):
            client.recv(1)
        client.settimeout(None)
        server.sendall(b"late")
        assert client.recv(10) == b"late"


@on_both_systems
def test_handshake_with_a_silent_server_times_out() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        sock = socket.create_connection(listener.getsockname(), timeout=0.01)
        with pytest.raises(TimeoutError, match="The handshake operation timed out"):
            contexts()[0].wrap_socket(sock, server_hostname="web")


@on_both_systems
def test_non_blocking_write_is_repeated_without_duplicating_data() -> None:
    with connected() as (client, server):
        client.setblocking(False)
        with pytest.raises(ssl.SSLWantReadError):
            client.recv(1)
        block = b"x" * 50_000
        sent = 0
        with pytest.raises(ssl.SSLWantWriteError):
            while True:
                sent += client.send(block)
        with server.makefile("rb") as file:
            reading = in_thread(file.readline)
            client.setblocking(True)
            client.sendall(block)
            client.sendall(b"\n")
            assert len(reading.result()) == sent + len(block) + 1


@on_both_systems
def test_unwrap_leaves_the_following_plain_text_in_the_socket() -> None:
    with connected() as (client, server):
        closing = in_thread(lambda: client.unwrap().sendall(b"plain"))
        assert server.recv(10) == b""
        assert server.unwrap().recv(10) == b"plain"
        closing.result()


@on_both_systems
def test_ragged_eof_is_suppressed_only_on_request() -> None:
    pair = contexts()
    with connected(pair) as (client, server):
        server.close()
        assert client.recv(1) == b""
    pair[0].options &= ~getattr(ssl, "OP_IGNORE_UNEXPECTED_EOF", 0)
    with connected(pair, suppress_ragged_eofs=False) as (client, server):
        server.close()
        with pytest.raises(ssl.SSLError, match="EOF"):
            client.recv(1)


@on_both_systems
def test_certificate_with_a_wrong_name_or_date_is_rejected() -> None:
    with pytest.raises(ssl.SSLCertVerificationError, match="Hostname mismatch"), connected(name="other"):
        pass
    with pytest.raises(ssl.SSLCertVerificationError) as raised, connected(contexts(days=(-9, -1))):
        pass
    assert raised.value.verify_message == "certificate has expired"
    with pytest.raises(ssl.SSLCertVerificationError) as raised, connected(contexts(days=(36_000, 36_001))):
        pass
    assert raised.value.verify_message.startswith("certificate is not yet valid")


@on_both_systems
def test_missing_and_malformed_files_raise() -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    Path("malformed").write_text("no PEM")
    for load in (context.load_cert_chain, context.load_verify_locations, context.load_dh_params):
        with pytest.raises(FileNotFoundError):
            load("missing")
        with pytest.raises(ssl.SSLError):
            load("malformed")
    with pytest.raises(TypeError):
        context.load_verify_locations()


@on_both_systems
def test_authority_is_found_in_a_directory_by_its_hashed_name() -> None:
    _, server = contexts()
    Path("trusted").mkdir()
    Path("authority.pem").rename("trusted/aabdaf6b.0")  # the hash of "CN=authority"
    with connected((ssl.create_default_context(capath="trusted"), server)) as (client, _):
        assert client.getpeercert()
