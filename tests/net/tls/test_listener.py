"""The TLS listener: protocol detection, the reasons that it logs, and clients that stall or send garbage."""

from __future__ import annotations

import contextlib
import json
import ssl
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing
from cryptography import x509

from tercet.net.common.address import read_url
from tercet.net.connections.dial import Dialer
from tercet.net.real.world import real_world
from tercet.net.tls.connection import TlsConnection, client_common_name
from tercet.net.tls.context import ClientCredentials, ServerCredentials
from tercet.net.tls.listener import TlsListener
from tercet.net.tls.settings import ClientTls, TlsSettings
from tercet.net.world import Connection, World

from tests.support.contract.streams import port_of, receive_exactly
from tests.support.net.tls.certificates import Authority, Pair

MODERN = "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"
OTHER = "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384"


class Log:
    """Collects log lines and lets a test wait for one."""

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        self._lines: list[str] = []
        self._some = trio.Event()

    def write(self, line: str) -> None:
        self._lines.append(line)
        self._some.set()

    async def first(self) -> str:
        with trio.fail_after(90):
            await self._some.wait()
        return self._lines[0]


class Port:
    """A listener that responds with the client's common name, and its log."""

    def __init__(self, world: World, log: Log, listener: TlsListener) -> None:
        self.world = world
        self.url = f"https://{listener.address}"
        self._log = log
        self._listener = listener

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            while True:
                nursery.start_soon(self._serve, await self._listener.accept())

    async def _serve(self, connection: Connection) -> None:
        try:
            with contextlib.suppress(OSError, trio.ClosedResourceError):
                data = await connection.receive(100)
                name = client_common_name(connection)
                await connection.send_all(b"%s heard %s" % (name.encode() or b"nobody", data))
                while await connection.receive(100):
                    pass
        finally:
            connection.close()

    async def request(self, tls: ClientTls | None, url: str = "") -> bytes:
        """Send hello and return the response, or b"" on EOF. Raises ``OSError`` if rejected."""
        connection = await Dialer(self.world, tls).dial(url or self.url)
        try:
            await connection.send_all(b"hello")
            return await connection.receive(100)
        finally:
            connection.close()

    async def rejection_reason(self, tls: ClientTls | None, url: str = "") -> str:
        """Assert that the client is rejected, and return the logged reason."""
        self._log.clear()
        with pytest.raises(OSError):
            response = await self.request(tls, url)
            raise AssertionError(f"client was accepted: {response!r}") if response else ConnectionResetError()
        line: dict[str, Any] = json.loads(await self._log.first())
        assert line["msg"] == "rejected connection"
        assert line["remote-addr"].startswith("127.0.0.1:")
        return str(line["error"])


@contextlib.asynccontextmanager
async def port(settings: TlsSettings, *, allow_plaintext: bool = False) -> AsyncIterator[Port]:
    log = Log()
    world = real_world("tls", seed=1, log_level="warn", write_log=log.write, environment={})
    credentials = ServerCredentials(world, settings)
    listener = TlsListener(
        world, await world.net.listen("127.0.0.1", 0), credentials, allow_plaintext=allow_plaintext
    )
    async with world.probe.limiter.limiting(world.clock), trio.open_nursery() as nursery:
        found = Port(world, log, listener)
        nursery.start_soon(found.run)
        with trio.fail_after(90):
            yield found
        nursery.cancel_scope.cancel()
    listener.close()


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path)


@pytest.fixture
def server(authority: Authority) -> TlsSettings:
    pair = authority.sign("server", hosts=["127.0.0.1", "localhost"])
    return TlsSettings(cert_file=pair.cert_file, key_file=pair.key_file)


def write(path: str, data: bytes) -> None:
    Path(path).write_bytes(data)


def client_tls(authority: Authority, pair: Pair | None = None, **more: Any) -> ClientTls:
    if pair is None:
        return ClientTls(ca_file=authority.file, **more)
    return ClientTls(ca_file=authority.file, cert_file=pair.cert_file, key_file=pair.key_file, **more)


async def test_ca_file_may_have_non_ascii_comments(authority: Authority, server: TlsSettings) -> None:
    write(authority.file, "\ufeff# Autorité racine\n".encode() + await trio.Path(authority.file).read_bytes())
    async with port(server._replace(trusted_ca_file=authority.file)) as found:
        assert await found.request(client_tls(authority, authority.sign("alice"))) == b"alice heard hello"


async def test_client_that_trusts_ca_connects(authority: Authority, server: TlsSettings) -> None:
    async with port(server) as found:
        assert await found.request(client_tls(authority)) == b"nobody heard hello"
        assert await found.request(ClientTls(insecure_skip_verify=True)) == b"nobody heard hello"


async def test_client_rejects_certificate_for_other_host(authority: Authority) -> None:
    pair = authority.sign("elsewhere", hosts=["10.1.2.3", "other.example"])
    async with port(TlsSettings(cert_file=pair.cert_file, key_file=pair.key_file)) as found:
        with pytest.raises(ssl.SSLCertVerificationError, match=r"127\.0\.0\.1"):
            await found.request(client_tls(authority))
        named = client_tls(authority, server_name="other.example")
        assert await found.request(named) == b"nobody heard hello"


async def test_server_sees_client_common_name(authority: Authority, server: TlsSettings) -> None:
    settings = server._replace(trusted_ca_file=authority.file, client_cert_auth=True)
    async with port(settings) as found:
        assert await found.request(client_tls(authority, authority.sign("alice"))) == b"alice heard hello"
        assert await found.request(client_tls(authority, authority.sign(""))) == b"nobody heard hello"


@pytest.mark.parametrize(("own", "other", "reason"), [
    ({}, {"ca_file": "unknown.pem"}, "remote error: tls: unknown certificate authority"),
    ({}, {"allowed_cn": ("not the server",)}, "remote error: tls: bad certificate"),
    ({}, None, "tls: first record does not look like a TLS handshake"),
    ({"from_secret": True}, None, "it has no secret, but this member has one"),
    ({"min_version": "TLS1.3"}, {"max_version": "TLS1.2"}, "tls: client offered only unsupported versions"),
    ({"min_version": "TLS1.3", "from_secret": True}, {"max_version": "TLS1.2"}, "tls: client offered only"),
    ({"cipher_suites": (MODERN,), "max_version": "TLS1.2"}, {"cipher_suites": (OTHER,)},
     "tls: no cipher suite supported by both client and server"),
    ({"trusted_ca_file": "unknown.pem"}, {}, "tls: failed to verify client's certificate: x509: "),
    ({"trusted_ca_file": "authority.pem"}, {}, "x509: certificate is valid for 127.0.0.9, not 127.0.0.1"),
    ({"key_file": "missing"}, {}, "open missing: no such file or directory"),
])  # fmt: skip
async def test_rejection_is_logged_in_etcds_words(
    authority: Authority,
    server: TlsSettings,
    monkeypatch: pytest.MonkeyPatch,
    own: dict[str, Any],
    other: dict[str, Any] | None,
    reason: str,
) -> None:
    monkeypatch.chdir(authority.directory)
    Authority(authority.directory, "unknown")
    tls = client_tls(authority, authority.sign("alice", hosts=["127.0.0.9"]))
    async with port(server._replace(**own)) as found:
        if other is None:
            logged = await found.rejection_reason(None, found.url.replace("https", "http"))
        else:
            logged = await found.rejection_reason(tls._replace(**other))
        assert logged.startswith(reason)


@pytest.mark.parametrize("name", ["localhost", ""])
async def test_log_has_the_name_that_a_rejected_client_has_requested(
    authority: Authority, server: TlsSettings, name: str
) -> None:
    async with port(server._replace(trusted_ca_file=authority.file)) as found:
        await found.rejection_reason(client_tls(authority, server_name=name))
        assert json.loads(await found._log.first())["server-name"] == name


@contextlib.asynccontextmanager
async def accepted_pair(
    settings: TlsSettings, *, allow_plaintext: bool
) -> AsyncIterator[tuple[World, Connection, Connection]]:
    """Yield a connection without TLS, and the listener's end of it, which has not been read yet."""
    world = real_world("tls", write_log=lambda line: None, environment={})
    plain = await world.net.listen("127.0.0.1", 0)
    listener = TlsListener(world, plain, ServerCredentials(world, settings), allow_plaintext=allow_plaintext)
    with (
        contextlib.closing(listener),
        contextlib.closing(await world.net.connect("127.0.0.1", port_of(listener.address))) as near,
        contextlib.closing(await listener.accept()) as far,
    ):
        yield world, near, far
    with pytest.raises(trio.ClosedResourceError):
        await plain.accept()


@pytest.mark.parametrize("first_call", ["receive", "receive_each", "send_all"])
@pytest.mark.parametrize("is_secure", [False, True])
async def test_first_call_detects_the_protocol_and_loses_no_byte(
    authority: Authority, server: TlsSettings, first_call: str, is_secure: bool
) -> None:
    async def run_client(world: World, near: Connection) -> None:
        if is_secure:
            context = ClientCredentials(world, client_tls(authority)).context()
            near = TlsConnection(near, context, server_name="localhost")
            await near.handshake()
        await near.send_all(b"first")
        assert await receive_exactly(near, 2) == b"12"
        await near.send_all(b"second")
        assert await near.receive(1) == b""
        near.close_sending()

    parts: list[bytes] = []
    with trio.fail_after(90):
        async with (
            accepted_pair(server, allow_plaintext=True) as (world, near, far),
            trio.open_nursery() as tasks,
        ):
            assert (far.try_send(b"too early"), far.secure) == (0, False)
            tasks.start_soon(run_client, world, near)
            if first_call == "receive":
                parts.append(await far.receive(2))
                with trio.testing.assert_checkpoints():
                    parts.append(await far.receive(2))
                assert parts == [b"fi", b"rs"]
            elif first_call == "receive_each":
                await far.receive_each(lambda data: bool(parts.append(data)))
            await far.send_all(b"1")
            assert (far.try_send(b"2"), far.secure) == (1, is_secure)
            far.close_sending()
            await far.receive_each(lambda data: not parts.append(data))
    assert (b"".join(parts), parts.index(b"")) == (b"firstsecond", len(parts) - 1)


@pytest.mark.parametrize("allow_plaintext", [False, True])
@pytest.mark.parametrize("sent", [b"", b"\x16\x03\x01\x02\x00\x01"], ids=["nothing", "a partial handshake"])
@pytest.mark.parametrize("reason", ["EOF", "timed out"])
async def test_client_that_closes_or_stalls_before_the_handshake_is_disconnected(
    server: TlsSettings, monkeypatch: pytest.MonkeyPatch, allow_plaintext: bool, sent: bytes, reason: str
) -> None:
    with trio.fail_after(90):
        async with accepted_pair(server, allow_plaintext=allow_plaintext) as (_, near, far):
            await near.send_all(sent)
            if reason == "EOF":
                near.close_sending()
            else:
                monkeypatch.setattr("tercet.net.tls.listener.HANDSHAKE_SECONDS", 0.001)
            with pytest.raises(trio.BrokenResourceError, match=f"{reason}$"):
                await far.receive_each(bool)
            with contextlib.suppress(ConnectionResetError):
                while await near.receive(100):  # an alert
                    pass


async def test_connection_can_be_half_closed_before_its_first_read(server: TlsSettings) -> None:
    with trio.fail_after(90):
        async with accepted_pair(server, allow_plaintext=False) as (_, near, far):
            far.close_sending()
            assert await near.receive(1) == b""


async def test_resumed_session_is_checked_for_revocation_again(
    authority: Authority, server: TlsSettings
) -> None:
    issuer = authority.intermediate("issuer")
    alice = client_tls(authority, issuer.sign("alice"), max_version="TLS1.2")
    async with port(server._replace(trusted_ca_file=authority.file, crl_file=authority.revoke())) as found:
        context = ClientCredentials(found.world, alice).context()

        async def connect() -> TlsConnection:
            transport = await found.world.net.connect("127.0.0.1", port_of(found.url))
            tls = TlsConnection(transport, context, server_name="localhost")
            await tls.handshake()
            return tls

        with contextlib.closing(await connect()) as first:
            await first.send_all(b"hello")
            assert await first.receive(100) == b"alice heard hello"
            authority.revoke(x509.load_pem_x509_certificate(issuer.certificate).serial_number)
            context.wrap_bio = partial(context.wrap_bio, session=first._tls.session)
            with contextlib.closing(await connect()) as second:
                assert second._tls.session_reused
                assert "revoked" in await found._log.first()


@pytest.mark.parametrize(
    ("leaf_days", "issuer_days", "days"), [(5, 60, 5), (60, 5, 5), (60, 60, 30)], ids=["leaf", "issuer", "CA"]
)
async def test_session_is_resumed_only_until_a_certificate_of_its_chain_expires(
    authority: Authority,
    server: TlsSettings,
    monkeypatch: pytest.MonkeyPatch,
    leaf_days: int,
    issuer_days: int,
    days: int,
) -> None:
    pair = authority.intermediate("issuer", days=(-1, issuer_days)).sign("alice", days=(-1, leaf_days))
    alice = client_tls(authority, pair, max_version="TLS1.2")
    async with port(server._replace(trusted_ca_file=authority.file)) as found:
        context = ClientCredentials(found.world, alice).context()
        wrap_bio = context.wrap_bio
        start = found.world.clock.wall()

        async def is_resumed(after_days: float) -> bool:
            """Connect with the previous session. OpenSSL's clock stays, so a full handshake succeeds."""
            monkeypatch.setattr(type(found.world.clock), "wall", lambda _: start + after_days * 86400)
            transport = await found.world.net.connect("127.0.0.1", port_of(found.url))
            tls = TlsConnection(transport, context, server_name="localhost")
            connections.callback(tls.close)
            await tls.handshake()
            await tls.send_all(b"hello")
            assert await tls.receive(100) == b"alice heard hello"
            context.wrap_bio = partial(wrap_bio, session=tls._tls.session)
            return tls._tls.session_reused

        with contextlib.ExitStack() as connections:
            assert not await is_resumed(0)
            assert await is_resumed(days - 0.1)
            assert not await is_resumed(days + 0.1)


async def test_shared_port_accepts_plaintext_and_tls(authority: Authority, server: TlsSettings) -> None:
    async with port(server._replace(trusted_ca_file=authority.file), allow_plaintext=True) as found:
        alice = client_tls(authority, authority.sign("alice"))
        assert await found.request(alice) == b"alice heard hello"
        assert await found.request(None, found.url.replace("https", "http")) == b"nobody heard hello"
        assert await found.request(alice, found.url.replace("https", "http")) == b"nobody heard hello"
        assert await found.request(alice, found.url.removeprefix("https://")) == b"alice heard hello"


async def test_certificates_reload_without_restart(authority: Authority, tmp_path: Path) -> None:
    first = authority.sign("first", hosts=["127.0.0.1"], file="rotated")
    settings = TlsSettings(cert_file=first.cert_file, key_file=first.key_file, trusted_ca_file=authority.file)
    alice = authority.sign("alice")
    async with port(settings) as found:
        pinned = client_tls(authority, alice)._replace(allowed_cn=("second",))
        with pytest.raises(OSError, match="authentication failed"):
            await found.request(pinned)
        authority.sign("second", hosts=["127.0.0.1"], file="rotated")
        assert await found.request(pinned) == b"alice heard hello"
        write(first.key_file, first.key)  # the previous certificate's key
        reason = await found.rejection_reason(pinned)
        assert reason.startswith("tls: private key does not match public key")
        authority.sign("second", hosts=["127.0.0.1"], file="rotated")
        assert await found.request(pinned) == b"alice heard hello"
        # The CA file is reloaded too.
        other = Authority(tmp_path, "other")
        write(authority.file, other.certificate)
        assert "issuer" in await found.rejection_reason(ClientTls(
            cert_file=alice.cert_file, key_file=alice.key_file, insecure_skip_verify=True
        ))  # fmt: skip


async def test_stalled_handshake_does_not_block_other_clients(
    authority: Authority, server: TlsSettings
) -> None:
    async with port(server) as found:
        address = read_url(found.url)
        silent = [await found.world.net.connect(address.host, address.port) for _ in range(5)]
        for connection in silent[1:]:
            await connection.send_all(b"\x16\x03\x01\x02\x00\x01")  # a partial handshake
        assert await found.request(client_tls(authority)) == b"nobody heard hello"
        for connection in silent:
            connection.close()


@pytest.mark.parametrize("hostile", [
    b"\x16" * 1000, b"\x16\x03\x03\x00\x05\x01\x00\x00\x01\x00", b"\x16\x03\x01\xff\xff" + b"\0" * 70_000,
])  # fmt: skip
async def test_malformed_handshake_closes_only_its_connection(
    authority: Authority, server: TlsSettings, hostile: bytes
) -> None:
    async with port(server) as found:
        address = read_url(found.url)
        connection = await found.world.net.connect(address.host, address.port)
        with contextlib.suppress(OSError):
            await connection.send_all(hostile)
            while await connection.receive(1000):
                pass
        connection.close()
        assert await found.request(client_tls(authority)) == b"nobody heard hello"


@pytest.mark.parametrize(("url", "secure", "place", "authority"), [
    ("http://127.0.0.1:1", False, ("127.0.0.1", 1), "127.0.0.1:1"),
    ("https://[::1]:2/", True, ("::1", 2), "[::1]:2"),
    ("localhost:3", None, ("localhost", 3), "localhost:3"),
    ("unix://localhost:4", False, ("localhost:4", 0), "localhost"),
    ("unixs:///run/a/b", True, ("/run/a/b", 0), "localhost"),
])  # fmt: skip
def test_urls_are_parsed_like_etcd(
    url: str, secure: bool | None, place: tuple[str, int], authority: str
) -> None:
    address = read_url(url)
    assert (address.secure, address.bind_address, address.authority) == (secure, place, authority)


@pytest.mark.parametrize("url", ["", "ftp://a:1", "http://a", "http://a:b", "a", "http://a:1/b", "unix://"])
def test_invalid_url_is_rejected(url: str) -> None:
    with pytest.raises(ValueError, match="need http"):
        read_url(url)


async def test_repeated_rejection_is_logged_once_and_hides_no_other_reason(
    authority: Authority, server: TlsSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tercet.net.common.warning_limiter.INTERVAL_SECONDS", float("inf"))
    async with port(server._replace(trusted_ca_file=authority.file)) as found:
        plain = found.url.replace("https", "http")
        await found.rejection_reason(None, plain)
        found._log.clear()
        for tls, url in ((None, plain), (None, plain), (client_tls(authority), "")):
            with contextlib.suppress(OSError):
                await found.request(tls, url)
        assert json.loads(await found._log.first())["error"] == "tls: client didn't provide a certificate"
