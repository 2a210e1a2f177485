"""The TLS listener: which clients it accepts and rejects, and certificate reloading."""

from __future__ import annotations

import contextlib
import json
import ssl
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import trio
from cryptography.x509.oid import ExtendedKeyUsageOID

from tercet.net.common.address import read_url
from tercet.net.connections.dial import Dialer
from tercet.net.real.world import real_world
from tercet.net.tls.connection import client_common_name
from tercet.net.tls.context import ClientCredentials, ServerCredentials
from tercet.net.tls.listener import TlsListener
from tercet.net.tls.settings import CIPHERS, ClientTls, TlsError, TlsSettings, openssl_ciphers
from tercet.net.tls.verify import CertificateRejected, check_remote, check_revoked, matches_host
from tercet.net.world import Connection, World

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


async def test_client_rejects_unknown_ca(authority: Authority, server: TlsSettings, tmp_path: Path) -> None:
    untrusted = Authority(tmp_path, "stranger")
    async with port(server) as found:
        reason = await found.rejection_reason(client_tls(untrusted))
        assert reason.startswith("remote error: tls: ")


async def test_client_rejects_certificate_for_other_host(authority: Authority) -> None:
    pair = authority.sign("elsewhere", hosts=["10.1.2.3", "other.example"])
    async with port(TlsSettings(cert_file=pair.cert_file, key_file=pair.key_file)) as found:
        with pytest.raises(ssl.SSLCertVerificationError, match=r"127\.0\.0\.1"):
            await found.request(client_tls(authority))
        named = client_tls(authority, server_name="other.example")
        assert await found.request(named) == b"nobody heard hello"


async def test_common_name_is_not_used_as_host_name(authority: Authority) -> None:
    pair = authority.sign("127.0.0.1")
    async with port(TlsSettings(cert_file=pair.cert_file, key_file=pair.key_file)) as found:
        with pytest.raises(ssl.SSLCertVerificationError):
            await found.request(client_tls(authority))


async def test_server_sees_client_common_name(authority: Authority, server: TlsSettings) -> None:
    settings = server._replace(trusted_ca_file=authority.file, client_cert_auth=True)
    async with port(settings) as found:
        assert await found.request(client_tls(authority, authority.sign("alice"))) == b"alice heard hello"
        assert await found.request(client_tls(authority, authority.sign(""))) == b"nobody heard hello"


@pytest.mark.parametrize("named", [True, False])
async def test_trusted_ca_file_requires_client_certificates(
    authority: Authority, server: TlsSettings, named: bool
) -> None:
    async with port(server._replace(trusted_ca_file=authority.file, client_cert_auth=named)) as found:
        assert (
            await found.rejection_reason(client_tls(authority)) == "tls: client didn't provide a certificate"
        )


async def test_invalid_client_certificates_are_rejected(
    authority: Authority, server: TlsSettings, tmp_path: Path
) -> None:
    untrusted = Authority(tmp_path, "stranger")
    settings = server._replace(trusted_ca_file=authority.file, client_cert_auth=True)
    async with port(settings) as found:
        for pair, reason in (
            (authority.sign("late", days=(-9, -2)), "certificate has expired"),
            (authority.sign("early", days=(2, 9)), "certificate is not yet valid"),
            (untrusted.sign("mallory"), "unable to get local issuer certificate"),
            (authority.sign("web", usage=[ExtendedKeyUsageOID.SERVER_AUTH]), "purpose"),
        ):
            assert reason in await found.rejection_reason(client_tls(authority, pair))
        assert await found.request(client_tls(authority, authority.sign("alice"))) == b"alice heard hello"


async def test_allowed_cn_and_hostname_are_enforced(authority: Authority, server: TlsSettings) -> None:
    settings = server._replace(trusted_ca_file=authority.file, skip_san_check=True)
    async with port(settings._replace(allowed_cn=("carol", "alice"))) as found:
        rejection = "client certificate authentication failed"
        assert await found.rejection_reason(client_tls(authority, authority.sign("bob"))) == rejection
        assert await found.request(client_tls(authority, authority.sign("alice"))) == b"alice heard hello"
    async with port(settings._replace(allowed_hostname=("other.example", "db.example"))) as found:
        assert await found.rejection_reason(client_tls(authority, authority.sign("bob"))) == rejection
        carol = authority.sign("carol", hosts=["*.example"])
        assert await found.request(client_tls(authority, carol)) == b"carol heard hello"


async def test_client_sends_alert_for_disallowed_server_name(
    authority: Authority, server: TlsSettings
) -> None:
    async with port(server) as found:
        untrusted = client_tls(authority, authority.sign("bob"))._replace(allowed_cn=("not the server",))
        assert await found.rejection_reason(untrusted) == "remote error: tls: bad certificate"


async def test_revocation_applies_to_next_connection(authority: Authority, server: TlsSettings) -> None:
    settings = server._replace(trusted_ca_file=authority.file, crl_file=authority.revoke(1))
    alice, bob = authority.sign("alice"), authority.sign("bob")
    async with port(settings) as found:
        assert await found.request(client_tls(authority, alice)) == b"alice heard hello"
        authority.revoke(alice.serial)
        reason = await found.rejection_reason(client_tls(authority, alice))
        assert reason == f"transport: certificate serial {alice.serial:x} revoked"
        assert await found.request(client_tls(authority, bob)) == b"bob heard hello"


async def test_dialer_rejects_a_revoked_server(authority: Authority) -> None:
    """A revoked member could otherwise send Raft messages over a reverse connection."""
    pair = authority.sign("server", hosts=["127.0.0.1"])
    async with port(TlsSettings(cert_file=pair.cert_file, key_file=pair.key_file)) as server:
        dialer = Dialer(server.world, client_tls(authority), crl_file=authority.revoke(1))
        (await dialer.dial(server.url)).close()
        authority.revoke(pair.serial)
        with pytest.raises(CertificateRejected, match="revoked"):
            await dialer.dial(server.url)


async def test_unreadable_revocation_list_rejects_all_clients(
    authority: Authority, server: TlsSettings
) -> None:
    settings = server._replace(trusted_ca_file=authority.file, crl_file=authority.revoke(1))
    alice = authority.sign("alice")
    for content in (b"nonsense", b""):
        async with port(settings) as found:
            write(settings.crl_file, content)
            assert "cannot read the revocation list" in await found.rejection_reason(
                client_tls(authority, alice)
            )
    settings = settings._replace(crl_file="/nope")
    async with port(settings) as found:
        assert "no such file" in await found.rejection_reason(client_tls(authority, alice))


async def test_remote_address_must_match_certificate_sans(
    authority: Authority, server: TlsSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = server._replace(trusted_ca_file=authority.file)
    far = authority.sign("far", hosts=["10.9.9.9"])
    named = authority.sign("named", hosts=["nowhere.invalid"])
    async with port(settings) as found:
        reason = await found.rejection_reason(client_tls(authority, far))
        assert reason == "x509: certificate is valid for 10.9.9.9, not 127.0.0.1"
        # the system resolver may be slow
        monkeypatch.setattr(found.world.net, "lookup_host", FakeResolver().lookup_host)
        reason = await found.rejection_reason(client_tls(authority, named))
        assert reason == 'tls: "127.0.0.1" does not match any of DNSNames ["nowhere.invalid"]'
        for hosts in (["127.0.0.1"], ["localhost"], ["10.9.9.9", "localhost"], []):
            near = authority.sign("near", hosts=hosts)
            assert await found.request(client_tls(authority, near)) == b"near heard hello"
    async with port(settings._replace(skip_san_check=True)) as found:
        assert await found.request(client_tls(authority, far)) == b"far heard hello"


async def test_handshake_fails_without_common_version_or_suite(
    authority: Authority, server: TlsSettings
) -> None:
    async with port(server._replace(min_version="TLS1.3")) as found:
        reason = await found.rejection_reason(client_tls(authority, max_version="TLS1.2"))
        assert reason == "tls: client offered only unsupported versions"
        assert await found.request(client_tls(authority)) == b"nobody heard hello"
    async with port(server._replace(cipher_suites=(MODERN,), max_version="TLS1.2")) as found:
        reason = await found.rejection_reason(client_tls(authority, cipher_suites=(OTHER,)))
        assert reason == "tls: no cipher suite supported by both client and server"
        assert (
            await found.request(client_tls(authority, cipher_suites=(OTHER, MODERN))) == b"nobody heard hello"
        )


async def test_tls_port_rejects_plaintext_client(authority: Authority, server: TlsSettings) -> None:
    async with port(server) as found:
        plain = found.url.replace("https", "http")
        wrong = "tls: first record does not look like a TLS handshake"
        assert await found.rejection_reason(None, plain) == wrong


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
        assert await found.rejection_reason(pinned) == "tls: private key does not match public key"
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


@pytest.mark.parametrize(("change", "reason"), [
    ({"cert_file": "/nope"}, "open /nope: no such file or directory"),
    ({"trusted_ca_file": "/nope"}, "open /nope: no such file or directory"),
    ({"cipher_suites": ("TLS_ECDHE_RSA_WITH_RC4_128_SHA",)}, "none of these cipher suites is available"),
])  # fmt: skip
def test_unusable_settings_give_clear_errors(
    server: TlsSettings, change: dict[str, Any], reason: str
) -> None:
    world = real_world("tls", write_log=lambda line: None, environment={})
    with pytest.raises((OSError, TlsError), match=reason):
        ServerCredentials(world, server._replace(**change)).context()


@pytest.mark.parametrize("content", [b"", b"nonsense", b"-----BEGIN PRIVATE KEY-----\n"])
def test_ca_file_without_certificate_is_rejected(server: TlsSettings, tmp_path: Path, content: bytes) -> None:
    world = real_world("tls", write_log=lambda line: None, environment={})
    path = str(tmp_path / "ca.crt")
    write(path, content)
    for credentials in (
        ServerCredentials(world, server._replace(trusted_ca_file=path)),
        ClientCredentials(world, ClientTls(ca_file=path)),
    ):
        with pytest.raises(TlsError, match=f"tls: no certificate found in {path}"):
            credentials.context()


def test_swapped_certificate_and_key_give_clear_error(server: TlsSettings) -> None:
    world = real_world("tls", write_log=lambda line: None, environment={})
    wrong = server._replace(cert_file=server.key_file, key_file=server.cert_file)
    with pytest.raises(TlsError, match="PEM inputs may have been switched"):
        ServerCredentials(world, wrong).context()


def test_tls_12_suite_names_map_to_openssl() -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    modern = [name for name in CIPHERS if "GCM" in name and CIPHERS[name]]
    context.set_ciphers(openssl_ciphers(modern))
    offered = {cipher["name"] for cipher in context.get_ciphers()}
    assert {CIPHERS[name] for name in modern} <= offered
    assert openssl_ciphers(["TLS_AES_128_GCM_SHA256"]) == ""


def test_wildcards_and_addresses_match_as_in_go() -> None:
    certificate = {"subjectAltName": (("DNS", "*.a.example"), ("IP Address", "0:0:0:0:0:0:0:1"))}
    assert matches_host(certificate, "x.a.example")
    assert matches_host(certificate, "X.A.Example.")
    assert matches_host(certificate, "::1")
    for other in ("a.example", "y.x.a.example", "127.0.0.1", ".a.example"):
        assert not matches_host(certificate, other)


class FakeResolver:
    """A resolver that knows two hosts."""

    async def lookup_host(self, host: str) -> tuple[str, ...]:
        known = {"n1.a.example": ("10.0.0.1", "::ffff:10.0.0.9"), "localhost": ("127.0.0.1",)}
        if host not in known:
            raise OSError("no such host")
        return known[host]

    async def lookup_address(self, address: str) -> tuple[str, ...]:
        return ("n1.a.example",) if address == "10.0.0.1" else ("else.where",)


@pytest.mark.parametrize(("name", "remote", "ok"), [
    ("n1.a.example", "10.0.0.1:77", True), ("n1.a.example", "10.0.0.9:77", True),
    ("n1.a.example", "10.0.0.2:77", False), ("n2.a.example", "10.0.0.1:77", False),
    ("*.a.example", "10.0.0.1:77", True), ("*.a.example", "10.0.0.2:77", False),
    ("*.a.example", "local:0", True),
])  # fmt: skip
async def test_dns_sans_are_resolved_against_remote_address(name: str, remote: str, ok: bool) -> None:
    certificate = {"subjectAltName": (("DNS", name),)}
    with contextlib.nullcontext() if ok else pytest.raises(CertificateRejected):
        await check_remote(certificate, remote, FakeResolver())


async def test_slow_lookups_of_several_sans_do_not_add_up(autojump_clock: trio.abc.Clock) -> None:
    class SlowResolver(FakeResolver):
        async def lookup_host(self, host: str) -> tuple[str, ...]:
            await trio.sleep(3)
            return await super().lookup_host(host)

    certificate = {"subjectAltName": tuple(("DNS", f"n{number}.a.example") for number in (3, 2, 1))}
    with trio.fail_after(4):
        await check_remote(certificate, "10.0.0.1:77", SlowResolver())


def test_check_revoked_passes_without_list(authority: Authority) -> None:
    check_revoked(None, [b"whatever"])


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


def test_context_builds_without_ignore_unexpected_eof_option(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delattr(ssl, "OP_IGNORE_UNEXPECTED_EOF")  # as with OpenSSL 1.1.1
    tls = ClientTls(insecure_skip_verify=True)
    assert ClientCredentials(real_world("client"), tls).context().verify_mode == ssl.CERT_NONE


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
