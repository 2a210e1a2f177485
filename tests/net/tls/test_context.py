"""From settings and files to a context: what is rejected, what is negotiated, and when files are reloaded."""

from __future__ import annotations

import re
import ssl
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization

from tercet.net.common.cache import new_cache
from tercet.net.real.client_world import client_world
from tercet.net.real.world import real_world
from tercet.net.tls.auto import with_certificate
from tercet.net.tls.checked_files import CheckedFiles
from tercet.net.tls.context import (
    ClientCredentials,
    ServerCredentials,
    peer_client_tls,
)
from tercet.net.tls.settings import CIPHERS, ClientTls, TlsError, TlsSettings, check_settings, openssl_ciphers

from tests.support.net.tls.certificates import Authority

AES_128 = "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"
AES_256 = "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384"
ONLY_IN_TLS_13 = "TLS_AES_128_GCM_SHA256"
SERVER = TlsSettings("own.crt", "own.key", trusted_ca_file="ca.pem")
CLIENT = ClientTls("ca.pem", "other.crt", "other.key")


@pytest.fixture(autouse=True)
def authority(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Authority:
    monkeypatch.chdir(tmp_path)
    ca = Authority(tmp_path, "ca")
    ca.sign("own", hosts=["localhost"])
    ca.sign("other")
    return ca


def handshake(server: ssl.SSLContext, client: ssl.SSLContext) -> tuple[ssl.SSLObject, ssl.SSLObject]:
    """Return the server's end and the client's end, which has read any ticket. Raises ``ssl.SSLError``."""
    to_client = ssl.MemoryBIO()
    to_server = ssl.MemoryBIO()
    accepted = server.wrap_bio(to_server, to_client, server_side=True)
    dialed = client.wrap_bio(to_client, to_server, server_hostname="localhost")
    for end in (dialed, accepted, dialed, accepted, dialed):
        with suppress(ssl.SSLWantReadError):
            end.read()
    return accepted, dialed


def contexts(server: TlsSettings, client: ClientTls) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    world = client_world("test")
    return ServerCredentials(world, server).context(), ClientCredentials(world, client).context()


# Settings and files that are rejected.


@pytest.mark.parametrize(
    ("settings", "error", "only_in_use"),
    [
        (TlsSettings(min_version="", max_version="TLS1.2"), "", False),
        (TlsSettings(max_version="TLS1.2", cipher_suites=(AES_128,), allowed_cn=("a",)), "", False),
        (TlsSettings("c", "k", "cc", "ck", min_version="TLS1.3", allowed_hostname=("a",)), "", False),
        (TlsSettings(max_version="TLS1.1"), "unexpected TLS version", False),
        (TlsSettings(min_version="TLS1.3", max_version="TLS1.2"), "greater than max version", False),
        (TlsSettings(cipher_suites=(AES_128, "FOO")), "unexpected TLS cipher suite", False),
        (TlsSettings(min_version="TLS1.3", cipher_suites=(AES_128,)), "cannot be configured", False),
        (TlsSettings(allowed_cn=("a",), allowed_hostname=("b",)), "mutually exclusive", True),
        (TlsSettings(cert_file="c"), "^KeyFile and CertFile", True),
        (TlsSettings(key_file="k"), "^KeyFile and CertFile", True),
        (TlsSettings(client_cert_file="c"), "ClientKeyFile and ClientCertFile", True),
        (TlsSettings(client_key_file="k"), "ClientKeyFile and ClientCertFile", True),
    ],
)
def test_inconsistent_settings_are_rejected(settings: TlsSettings, error: str, only_in_use: bool) -> None:
    for options, is_rejected in (({}, error), ({"in_use": False}, error and not only_in_use)):
        if is_rejected:
            with pytest.raises(TlsError, match=error):
                check_settings(settings, **options)
        else:
            check_settings(settings, **options)


def block(kind: str) -> str:
    return f"-----BEGIN {kind}-----\nAAAA\n-----END {kind}-----\n"


@pytest.mark.parametrize(
    ("field", "content", "error"),
    [
        ("cert_file", "", "any PEM data in certificate input"),
        ("cert_file", block("EC PRIVATE KEY"), "PEM inputs may have been switched"),
        ("cert_file", block("X509 CRL"), "following types: [X509 CRL]"),
        ("cert_file", block("PRIVATE KEY") + block("X509 CRL"), "following types: [PRIVATE KEY X509 CRL]"),
        ("cert_file", block("CERTIFICATE"), "a certificate in changed is damaged"),
        ("key_file", "", "any PEM data in key input"),
        ("key_file", block("CERTIFICATE"), "found a certificate rather than a key"),
        ("key_file", block("CERTIFICATE") * 2, "following types: [CERTIFICATE CERTIFICATE]"),
        *(("ca", text, "no certificate found in changed") for text in ("", "nonsense", block("PRIVATE KEY"))),
        ("ca", block("CERTIFICATE"), "a certificate in changed is damaged"),
        *(
            (field, None, "open changed: no such file or directory")
            for field in ("cert_file", "key_file", "ca")
        ),
    ],
)
def test_unusable_file_is_named_on_both_sides(field: str, content: str | None, error: str) -> None:
    if content is not None:
        Path("changed").write_text(content)
    for kind, settings, ca in (
        (ServerCredentials, SERVER, "trusted_ca_file"),
        (ClientCredentials, CLIENT, "ca_file"),
    ):
        changed = settings._replace(**{ca if field == "ca" else field: "changed"})
        with pytest.raises(OSError if content is None else TlsError, match=re.escape(error)):
            kind(client_world("test"), changed).context()


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ({"cert_file": ""}, "must both be present"),
        ({"key_file": ""}, "must both be present"),
        ({"key_file": "own.key"}, "private key does not match public key"),
        ({"key_file": "encrypted.key"}, "the private key is encrypted"),
        ({"ca_file": "."}, r"read \.: is a directory"),
        ({"cipher_suites": ("TLS_ECDHE_RSA_WITH_RC4_128_SHA",)}, "none of these cipher suites is available"),
    ],
)
def test_unusable_settings_are_named(change: dict[str, Any], error: str) -> None:
    key = serialization.load_pem_private_key(Path("other.key").read_bytes(), None)
    encryption = serialization.BestAvailableEncryption(b"password")
    encrypted = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption)
    Path("encrypted.key").write_bytes(encrypted)
    with pytest.raises((OSError, TlsError), match=error):
        ClientCredentials(client_world("test"), CLIENT._replace(**change)).context()


# Negotiation.


@pytest.mark.parametrize(
    ("own", "other", "expected"),
    [
        ({}, {}, "TLSv1.3"),
        ({"min_version": ""}, {"max_version": "TLS1.2"}, "TLSv1.2"),
        ({"min_version": "TLS1.3"}, {"max_version": "TLS1.2"}, None),
        ({"cipher_suites": (ONLY_IN_TLS_13,)}, {}, "TLSv1.3"),
        ({"cipher_suites": (ONLY_IN_TLS_13,)}, {"max_version": "TLS1.2"}, None),
        ({"cipher_suites": (ONLY_IN_TLS_13, AES_128)}, {"max_version": "TLS1.2"}, "TLSv1.2"),
        ({"cipher_suites": (AES_128,)}, {"max_version": "TLS1.2", "cipher_suites": (AES_256,)}, None),
    ],
)
def test_versions_and_suites_limit_the_port_and_its_dialer(
    own: dict[str, Any], other: dict[str, Any], expected: str | None
) -> None:
    for server, dialer in ((own, other), (other, own)):
        pair = contexts(SERVER._replace(**server), peer_client_tls(SERVER._replace(**dialer)))
        if expected is None:
            with pytest.raises(ssl.SSLError):
                handshake(*pair)
        else:
            assert [end.version() for end in handshake(*pair)] == [expected] * 2


def test_server_chooses_the_suite_and_the_protocol() -> None:
    world = client_world("test")
    own = SERVER._replace(max_version="TLS1.2", cipher_suites=(AES_128, AES_256))
    server = ServerCredentials(world, own, protocols=("h2", "http/1.1")).context()
    other = CLIENT._replace(cipher_suites=(AES_256, AES_128))
    for offered, chosen in ((["h2"], "h2"), (["h2", "http/1.1"], "h2"), (["x"], None), ([], None)):
        _, dialed = handshake(server, ClientCredentials(world, other, protocols=offered).context())
        assert (dialed.selected_alpn_protocol(), dialed.cipher()[0]) == (chosen, CIPHERS[AES_128])


@pytest.mark.parametrize("version", ["TLS1.2", "TLS1.3"])
def test_server_issues_no_session_ticket(version: str) -> None:
    server, client = contexts(SERVER._replace(max_version=version), CLIENT)
    assert not handshake(server, client)[1].session.has_ticket


def test_options_add_to_the_defaults_of_python() -> None:
    required = ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_COMPRESSION
    for context in contexts(SERVER._replace(min_version=""), CLIENT._replace(min_version="")):
        default = ssl.SSLContext(context.protocol)
        expected = (default.options | required) & ~ssl.OP_IGNORE_UNEXPECTED_EOF
        assert context.options & (expected | ssl.OP_IGNORE_UNEXPECTED_EOF) == expected
        assert context.verify_flags == default.verify_flags | ssl.VERIFY_X509_PARTIAL_CHAIN
        assert context.minimum_version == ssl.TLSVersion.TLSv1_2


def test_context_builds_without_ignore_unexpected_eof_option(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(ssl, "OP_IGNORE_UNEXPECTED_EOF")  # as with OpenSSL 1.1.1
    tls = ClientTls(insecure_skip_verify=True)
    assert ClientCredentials(client_world("test"), tls).context().verify_mode == ssl.CERT_NONE


def test_tls_12_suite_names_map_to_openssl() -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    modern = [name for name in CIPHERS if "GCM" in name and CIPHERS[name]]
    context.set_ciphers(openssl_ciphers(modern))
    assert {CIPHERS[name] for name in modern} <= {cipher["name"] for cipher in context.get_ciphers()}
    assert openssl_ciphers([ONLY_IN_TLS_13]) == ""


# Reloading.


@pytest.mark.parametrize("is_member", [False, True])
@pytest.mark.parametrize("name", ["own", "other"], ids=["cert-file", "client-cert-file"])
def test_next_handshake_presents_a_renewed_certificate(
    authority: Authority, name: str, is_member: bool
) -> None:
    world = client_world("test")
    settings = SERVER._replace(client_cert_file="other.crt", client_key_file="other.key")
    if is_member:
        settings = settings._replace(files=CheckedFiles(world, settings))
    both = (ServerCredentials(world, settings), ClientCredentials(world, peer_client_tls(settings)))

    def presented() -> str:
        accepted, dialed = handshake(*(credentials.context() for credentials in both))
        return (dialed if name == "own" else accepted).getpeercert()["subject"][0][0][1]

    assert presented() == name
    assert all(credentials.context() is credentials.context() for credentials in both)
    old_key = Path(f"{name}.key").read_bytes()
    renewed = authority.sign("renewed", hosts=["localhost"], file=name)
    Path(renewed.key_file).write_bytes(old_key)
    for _ in range(2):
        if is_member:
            assert presented() == name
            assert "does not match" in settings.files.reload()
        else:
            with pytest.raises(TlsError, match="does not match"):
                presented()
    Path(renewed.key_file).write_bytes(renewed.key)
    assert presented() == "renewed"
    assert not is_member or settings.files.reload() == ""


def test_new_client_does_not_trust_a_ca_that_the_system_has_dropped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = client_world("test")
    server = ServerCredentials(world, TlsSettings("own.crt", "own.key")).context()
    cache = new_cache()
    monkeypatch.setenv("SSL_CERT_FILE", "ca.pem")
    handshake(server, ClientCredentials(world, ClientTls(), cached=cache).context())
    monkeypatch.setenv("SSL_CERT_FILE", Authority(tmp_path, "next").file)
    with pytest.raises(ssl.SSLCertVerificationError):
        handshake(server, ClientCredentials(world, ClientTls(), cached=cache).context())


def test_member_whose_files_have_never_passed_reports_why() -> None:
    world = client_world("test")
    settings = SERVER._replace(key_file="missing")
    with pytest.raises(OSError, match="open missing"):
        ServerCredentials(world, settings._replace(files=CheckedFiles(world, settings))).context()


def test_unchanged_files_are_verified_again_only_on_request() -> None:
    errors: list[str] = []

    def verify(files: object) -> None:
        if errors:
            raise TlsError(errors[0])

    files = CheckedFiles(client_world("test"), SERVER, verify)
    assert files.reload() == ""
    errors.append("not yet valid")
    assert [files.reload(), files.reload(even_if_unchanged=True)] == ["", "not yet valid"]


# Automatic certificates.


def test_automatic_certificate_is_created_once_and_again_if_a_file_is_missing() -> None:
    lines: list[str] = []
    world = real_world("test", write_log=lines.append, environment={})

    def start(years: int) -> x509.Certificate:
        settings = TlsSettings(auto=True, self_signed_years=years)
        settings = with_certificate(world, settings, "fixtures/peer", ["localhost", "", "::1", "localhost"])
        assert (settings.cert_file, settings.key_file) == ("fixtures/peer/cert.pem", "fixtures/peer/key.pem")
        assert settings.auto
        handshake(*contexts(settings, ClientTls(settings.cert_file)))
        return x509.load_pem_x509_certificate(Path(settings.cert_file).read_bytes())

    with pytest.raises(TlsError, match="greater than 0"):
        start(years=0)
    first = start(years=1)
    names = first.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert [str(name.value) for name in names] == ["localhost", "::1"]
    assert not first.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    assert start(years=2) == first
    for years, file in ((2, "cert.pem"), (3, "key.pem")):
        Path("fixtures/peer", file).unlink()
        created = start(years)
        assert (created.not_valid_after_utc - created.not_valid_before_utc).days == 365 * years
    assert sum("created a certificate" in line for line in lines) == 3


@pytest.mark.parametrize("settings", [TlsSettings(), SERVER, SERVER._replace(auto=True)])
def test_automatic_certificate_needs_the_flag_and_replaces_no_given_one(settings: TlsSettings) -> None:
    lines: list[str] = []
    world = real_world("test", write_log=lines.append, environment={})
    assert with_certificate(world, settings, "fixtures", ["localhost"]) == settings._replace(auto=False)
    assert any("ignoring automatic TLS" in line for line in lines) == settings.auto
    assert not Path("fixtures").exists()
