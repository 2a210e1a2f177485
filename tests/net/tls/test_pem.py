"""PEM files as people save, paste and join them: each loads, or the error names the file and the cause."""

from __future__ import annotations

import gzip
import ssl
from base64 import b64encode
from codecs import BOM_UTF8
from pathlib import Path

import pytest
from click.testing import CliRunner
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from cryptography.hazmat.primitives.serialization import Encoding, PrivateFormat

from tercet.net.real.client_world import client_world
from tercet.net.tls.authority import Pair, to_pkcs12
from tercet.net.tls.commands import certs
from tercet.net.tls.context import ClientCredentials
from tercet.net.tls.directory import check_member, client_tls
from tercet.net.tls.expiry import expiry_samples
from tercet.net.tls.settings import ClientTls, TlsError, TlsSettings

from tests.support.plugins.tiers import costly_except
from tests.support.saved_files import EDITED, Change, in_utf_16

FORMS: dict[str, Change] = {
    **EDITED,
    "CR": lambda data: data.replace(b"\n", b"\r"),
    "one line": lambda data: data.replace(b"\n", b" "),
    "joined without a newline": lambda data: data.replace(b"-\n-", b"--"),
    "joined with BOMs": lambda data: data.replace(b"-----BEGIN", BOM_UTF8 + b"-----BEGIN"),
    "text around": lambda data: data.replace(b"-----BEGIN", b"subject=caf\xe9\n-----BEGIN") + b"END OF KEY",
    "EC PARAMETERS": lambda data: block("EC PARAMETERS", "BggqhkjOPQMBBw==") + data,
}
ENCRYPTION = serialization.BestAvailableEncryption(b"password")


def block(kind: str, body: str = "AAAA") -> bytes:
    return f"-----BEGIN {kind}-----\n{body}\n-----END {kind}-----\n".encode()


def read(name: str) -> bytes:
    return Path(name).read_bytes()


def issue(*words: str) -> str:
    """Run ``tercet certs`` here, and return its error, or ""."""
    result = CliRunner().invoke(certs, ["--out", ".", *words], catch_exceptions=False)
    return result.output if result.exit_code else ""


@pytest.fixture(autouse=True)
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert not issue("--member", "n1=10.0.0.1", "--client", "ann")


def load(**changes: str) -> ssl.SSLContext:
    settings = ClientTls("ca.crt", "n1.crt", "n1.key")._replace(**changes)
    return ClientCredentials(client_world("test"), settings).context()


def error_of(field: str, content: bytes) -> str:
    Path("changed").write_bytes(content)
    with pytest.raises(TlsError, match=r"\bchanged\b") as raised:
        load(**{field: "changed"})
    return str(raised.value)


@pytest.mark.parametrize("form", costly_except(FORMS, ["one line", "joined with BOMs", "text around"]))
def test_every_reader_accepts_the_form(form: str) -> None:
    world = client_world("test")
    port = TlsSettings("n1.crt", "n1.key", trusted_ca_file="ca.crt")
    expiries = list(expiry_samples(world, port, TlsSettings()))
    for path in Path().iterdir():
        path.write_bytes(FORMS[form](path.read_bytes()))
    check_member(world, ".", "n1", ["https://10.0.0.1:2380"])  # its handshake needs the whole chain
    assert client_tls(world, ".", "").cert_file == "./ann.crt"
    assert load(ca_file="n1.crt").cert_store_stats()["x509"] == 2
    assert list(expiry_samples(world, port, TlsSettings())) == expiries
    assert not issue("--client", "ann", "--client", "bob", "--browser")


def test_combined_file_supplies_only_the_blocks_for_its_setting() -> None:
    Path("both").write_bytes(read("n1.key") + read("n1.crt"))
    load(ca_file="both", cert_file="both", key_file="both")
    assert "does not match" in error_of("key_file", read("ann.key"))
    with pytest.raises(TlsError, match=r"ann\.key is not the key of both"):
        load(cert_file="both", key_file="ann.key")


def test_authority_that_is_commented_out_is_not_trusted() -> None:
    commented = b"".join(b"# " + line for line in read("n1.crt").splitlines(keepends=True))
    Path("cas").write_bytes(commented + read("ca.crt"))
    assert load(ca_file="cas").cert_store_stats()["x509"] == 1
    assert "incomplete PEM block" in error_of("ca_file", b"#" + read("n1.crt") + read("ca.crt"))


@pytest.mark.parametrize(
    ("field", "name"), [("ca_file", "ca.crt"), ("cert_file", "n1.crt"), ("key_file", "n1.key")]
)
def test_file_in_another_form_is_named(field: str, name: str) -> None:
    data = read(name)
    lines = data.splitlines(keepends=True)
    key = serialization.load_pem_private_key(read("n1.key"), None)
    for content, cause in (
        (b"", "the file is empty"),
        (in_utf_16(data), "UTF-16"),
        (gzip.compress(data), "compressed with gzip"),
        (data.replace(b"\n", b"\\n"), "instead of line breaks"),
        (b64encode(data), "no line starts with -----BEGIN"),
        (x509.load_pem_x509_certificate(read("ca.crt")).public_bytes(Encoding.DER), "is DER"),
        (
            key.private_bytes(Encoding.DER, PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()),
            "DER",
        ),
        (to_pkcs12(Pair(read("ann.crt"), read("ann.key")), "ann", "password"), "PKCS #12"),
        (block("CERTIFICATE REQUEST"), "has only CERTIFICATE REQUEST"),
        (data[:100], "incomplete PEM block at line 1:"),
        (data + data[:100], f"incomplete PEM block at line {len(lines) + 1}:"),
        (data + data[1:], "incomplete PEM block"),
        (b"".join([*lines[:2], *lines[3:]]), "is damaged"),
    ):
        assert cause in error_of(field, content)


@pytest.mark.parametrize("kind", ["TRUSTED CERTIFICATE", "PKCS7", "X509 CRL"])
def test_block_of_a_ca_file_that_would_have_no_effect_is_rejected(kind: str) -> None:
    assert kind in error_of("ca_file", read("ca.crt") + block(kind))


def test_unusable_key_is_named() -> None:
    key = ec.generate_private_key(ec.SECP256R1())
    plain = serialization.NoEncryption()
    other_type = ed25519.Ed25519PrivateKey.generate()
    for content, cause in (
        (key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, ENCRYPTION), "is encrypted"),
        (key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, ENCRYPTION), "is encrypted"),
        (key.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, plain), "OpenSSH"),
        (other_type.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, plain), "type does not match"),
    ):
        assert cause in error_of("key_file", content)


def test_chain_in_the_wrong_order_is_named() -> None:
    assert "is not the first in the file" in error_of("cert_file", read("ca.crt") + read("n1.crt"))


def test_certs_names_an_unusable_ca_key() -> None:
    key = serialization.load_pem_private_key(read("ca.key"), None)
    for content in (key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, ENCRYPTION), block("PRIVATE KEY")):
        Path("ca.key").write_bytes(content)
        assert "ca.key" in issue("--client", "bob")


def test_certs_keeps_a_ca_key_whose_certificate_has_another_name() -> None:
    key = read("ca.key")
    Path("ca.crt").rename("ca.pem")
    assert "ca.crt is missing" in issue("--client", "bob")
    assert read("ca.key") == key
