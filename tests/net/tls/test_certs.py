"""``tercet certs`` issues valid certificates and keeps existing ones."""

from __future__ import annotations

import os
import re
import shutil
import ssl
import stat
import time
from pathlib import Path

import pytest
from click.testing import CliRunner
from cryptography import x509
from cryptography.hazmat.primitives.serialization import pkcs12

from tercet.net.common import portable
from tercet.net.real.world import real_world
from tercet.net.tls.authority import Authority
from tercet.net.tls.commands import certs
from tercet.net.tls.expiry import expiry_samples
from tercet.net.tls.settings import TlsSettings

from tests.support.net.tls.certificates import Authority as OtherAuthority


def run(directory: Path, *args: str, status: int = 0) -> str:
    done = CliRunner().invoke(certs, ["--out", str(directory), *args])
    assert done.exit_code == status, done.output
    return done.output


def handshake(server: tuple[Path, str], client: tuple[Path, str], host: str) -> dict[str, object]:
    """Run an in-memory handshake and return the client's subject. Raises ``ssl.SSLError``."""
    contexts = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    for context, (directory, name) in zip(contexts, (server, client), strict=True):
        context.load_cert_chain(directory / f"{name}.crt", directory / f"{name}.key")
        context.load_verify_locations(directory / "ca.crt")
        context.verify_flags |= ssl.VERIFY_X509_STRICT  # the default since Python 3.13
    contexts[0].verify_mode = ssl.CERT_REQUIRED
    one, two = ssl.MemoryBIO(), ssl.MemoryBIO()
    sides = (
        contexts[0].wrap_bio(one, two, server_side=True),
        contexts[1].wrap_bio(two, one, server_hostname=host),
    )
    for _ in range(3):
        for side in reversed(sides):
            try:
                side.do_handshake()
            except ssl.SSLWantReadError:
                continue
    shown = sides[0].getpeercert()
    assert shown is not None
    return {name: value for part in shown["subject"] for name, value in part}  # type: ignore[union-attr, str-unpack, misc]


def test_issued_certificates_pass_mutual_tls(tmp_path: Path) -> None:
    output = run(tmp_path, "--member", "n1=10.0.0.1,n1.example.org", "--client", "alice")
    assert f"--tls-dir={tmp_path}" in output and "--cacert" in output
    for host in ("10.0.0.1", "n1.example.org", "localhost"):
        assert handshake((tmp_path, "n1"), (tmp_path, "alice"), host) == {"commonName": "alice"}
    with pytest.raises(ssl.SSLCertVerificationError):
        handshake((tmp_path, "n1"), (tmp_path, "alice"), "10.0.0.2")


def test_only_the_owner_reads_a_key_even_after_an_interrupted_run(tmp_path: Path) -> None:
    (tmp_path / ".alice.key.new").write_text("readable by everybody")
    previous = os.umask(0)
    try:
        run(tmp_path, "--member", "n1=10.0.0.1", "--client", "alice")
    finally:
        os.umask(previous)
    modes = {(path.suffix, stat.S_IMODE(path.stat().st_mode)) for path in tmp_path.iterdir()}
    assert modes == {(".key", 0o600), (".crt", 0o644)}


def test_file_is_synced_before_it_gets_its_name_and_the_key_comes_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps: list[object] = []
    monkeypatch.setattr(portable, "sync_file", lambda descriptor: steps.append(os.fstat(descriptor).st_size))
    monkeypatch.setattr(portable, "sync_name", lambda path: steps.append((path, os.path.exists(path))))
    directory = tmp_path / "new" / "certs"
    run(directory, "--client", "alice")
    paths = [directory / name for name in ("ca.key", "ca.crt", "alice.key", "alice.crt")]
    assert steps == [step for path in paths for step in (path.stat().st_size, (str(path), True))]


def test_only_a_ca_can_issue_and_only_a_member_has_hosts(tmp_path: Path) -> None:
    def profile(certificate: x509.Certificate) -> tuple[object, ...]:
        found = {type(extension.value): extension.value for extension in certificate.extensions}
        critical = {type(extension.value) for extension in certificate.extensions if extension.critical}
        assert critical == {x509.BasicConstraints, x509.KeyUsage}
        usage = found[x509.KeyUsage]
        is_ca = found[x509.BasicConstraints].ca
        assert (usage.key_cert_sign, usage.crl_sign, usage.digital_signature) == (is_ca, is_ca, not is_ca)
        assert (x509.ExtendedKeyUsage in found) != is_ca
        names = found.get(x509.SubjectAlternativeName)
        hosts = None if names is None else [str(name.value) for name in names]
        seconds = (certificate.not_valid_after_utc - certificate.not_valid_before_utc).total_seconds()
        return is_ca, hosts, (seconds - 300) / 86400

    output = run(tmp_path, "--member", "n1= db1 , ,localhost", "--client", "alice", "--days", "7")
    assert "db1, localhost, 127.0.0.1, 7 days\n" in output and "a client, 7 days\n" in output
    chains = b"".join((tmp_path / f"{name}.crt").read_bytes() for name in ("ca", "n1", "alice"))
    assert list(map(profile, x509.load_pem_x509_certificates(chains))) == [
        (True, None, 3650), (False, ["db1", "localhost", "127.0.0.1"], 7), (True, None, 7), (False, None, 7),
    ]  # fmt: skip


def test_instructions_use_the_first_member_and_the_first_client(tmp_path: Path) -> None:
    members = run(tmp_path, "--member", "n1=a", "--member", "n2=b")
    assert "standalone n1" in members and "--name=n1" in members and "--cacert" not in members
    clients = run(tmp_path, "--client", "alice", "--client", "bob")
    assert "Connect as alice" in clients and "--name" not in clients
    assert f'tls="{tmp_path}"' in clients and "Do not copy" in clients
    run(tmp_path, "--client", "alice", "--renew")
    assert not list(tmp_path.glob("*.p12"))


@pytest.mark.parametrize("host", ["fe80::1", "[fe80::1]", "[fe80::1%eth0]"])
def test_ipv6_address_may_be_written_as_in_peers(tmp_path: Path, host: str) -> None:
    run(tmp_path, "--member", f"n1={host}")
    handshake((tmp_path, "n1"), (tmp_path, "n1"), "fe80::1")


def test_certificate_from_other_ca_is_rejected(tmp_path: Path) -> None:
    for name in ("ours", "theirs"):
        run(tmp_path / name, "--member", "n1=10.0.0.1", "--client", "alice")
    with pytest.raises(ssl.SSLError):
        handshake((tmp_path / "ours", "n1"), (tmp_path / "theirs", "alice"), "10.0.0.1")


def test_new_ca_is_announced_only_when_it_is_created(tmp_path: Path) -> None:
    assert "a new CA" in run(tmp_path, "--member", "n1=10.0.0.1")
    assert "a new CA" not in run(tmp_path, "--member", "n1=10.0.0.1", "--renew")


def write_authority(directory: Path, days_left: float) -> Authority:
    authority = Authority.create("tercet", time.time() + (days_left - 3650) * 86400, 3650)
    (directory / "ca.crt").write_bytes(authority.pair.certificate)
    (directory / "ca.key").write_bytes(authority.pair.key)
    return authority


def test_renewal_without_a_ca_writes_nothing(tmp_path: Path) -> None:
    assert "needs the cluster's CA" in run(tmp_path / "certs", "--client", "app", "--renew", status=1)
    assert not (tmp_path / "certs").exists()


@pytest.mark.parametrize("flags", [(), ("--renew",)])
def test_expired_ca_signs_nothing(tmp_path: Path, flags: tuple[str, ...]) -> None:
    write_authority(tmp_path, days_left=-1)
    assert "ca.crt expired on" in run(tmp_path, "--client", "app", *flags, status=1)
    assert not (tmp_path / "app.crt").exists()


def test_expiring_ca_shortens_a_renewal(tmp_path: Path) -> None:
    authority = write_authority(tmp_path, days_left=5.5)
    assert ", 5 days, because the CA expires" in run(tmp_path, "--member", "n1=10.0.0.1", "--renew")
    for certificate in x509.load_pem_x509_certificates((tmp_path / "n1.crt").read_bytes()):
        assert certificate.not_valid_after_utc == authority.expiry
    handshake((tmp_path, "n1"), (tmp_path, "n1"), "10.0.0.1")


def test_existing_certificates_are_kept_without_renew(tmp_path: Path) -> None:
    def serial(name: str) -> int:
        return x509.load_pem_x509_certificate((tmp_path / f"{name}.crt").read_bytes()).serial_number

    run(tmp_path, "--member", "n1=10.0.0.1")
    before = serial("ca"), serial("n1")
    assert "already exists" in run(tmp_path, "--member", "n1=10.0.0.1", "--member", "n2=10.0.0.2")
    assert (serial("ca"), serial("n1")) == before
    run(tmp_path, "--member", "n1=10.0.0.1", "--renew")
    assert serial("ca") == before[0] and serial("n1") != before[1]
    handshake((tmp_path, "n1"), (tmp_path, "n2"), "10.0.0.1")


@pytest.mark.parametrize(
    ("words", "output"),
    [
        ((), "specify at least one"),
        (("--member", "db"), "has no addresses; for example: db="),
        (("--member", "="), "has no addresses; for example: n1="),
        (("--from-secret",), "--from-secret needs a --client"),
        (("--member", "../n1=10.0.0.1"), "is not a valid file name"),
        (("--member", "n1=10.0.0.1", "--browser"), "--browser needs a --client"),
        (("--member", "n1=[fd00::1]:2380"), "omit any scheme and port"),
        (("--member", "n1=10.0.0.1:2380"), "omit any scheme and port"),
        (("--client", "ca"), "is not a valid file name"),
    ],
)
def test_usage_error_explains_and_writes_nothing(tmp_path: Path, words: tuple[str, ...], output: str) -> None:
    assert output in run(tmp_path / "certs", *words, status=2)
    assert not (tmp_path / "certs").exists()


def test_missing_or_mismatched_ca_key_signs_nothing(tmp_path: Path) -> None:
    run(tmp_path, "--client", "alice")
    key = tmp_path / "ca.key"
    key.rename(tmp_path / "elsewhere")
    assert "ca.key is missing" in run(tmp_path, "--client", "bob", status=1)
    run(tmp_path / "other", "--client", "bob")
    shutil.copy(tmp_path / "other" / "ca.key", key)
    assert "do not match" in run(tmp_path, "--client", "bob", status=1)
    for file, words in (("alice.key", ("alice", "--browser")), ("ca.key", ("bob",))):
        run(tmp_path / "other", "--client", "alice")
        (tmp_path / "other" / file).write_bytes(OtherAuthority(tmp_path, fixed_size=True).sign("ed25519").key)
        assert "must be an elliptic curve key" in run(tmp_path / "other", "--client", *words, status=1)
    assert not (tmp_path / "bob.crt").exists()


def test_browser_file_has_the_existing_certificate_and_needs_the_password(tmp_path: Path) -> None:
    run(tmp_path, "--client", "alice")
    issued = x509.load_pem_x509_certificate((tmp_path / "alice.crt").read_bytes())
    [password] = re.findall(r"password (\w+)", run(tmp_path, "--client", "alice", "--browser"))
    file = tmp_path / "alice.p12"
    key, certificate, _ = pkcs12.load_key_and_certificates(file.read_bytes(), password.encode())
    assert len(password) == 24  # 96 bits
    assert certificate == issued and key is not None and key.public_key() == issued.public_key()
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    with pytest.raises(ValueError, match="password"):
        pkcs12.load_key_and_certificates(file.read_bytes(), None)
    (tmp_path / "alice.key").unlink()
    assert "alice.key" in run(tmp_path, "--client", "alice", "--browser", status=1)


def test_expiry_metric_follows_the_files(tmp_path: Path) -> None:
    world, own, authority = real_world("n1"), tmp_path / "n1.crt", tmp_path / "ca.crt"

    def days_left() -> dict[str, int]:
        peer = TlsSettings(cert_file=str(own), trusted_ca_file=str(authority))
        samples = expiry_samples(world, TlsSettings(), peer)
        return {one.labels[0][1]: round(one.value and (one.value - time.time()) / 86400) for one in samples}

    run(tmp_path, "--member", "n1=10.0.0.1", "--days", "7")
    assert days_left() == {"peer-cert-file": 7, "peer-trusted-ca-file": 3650}
    authority_and_leaf = authority.read_bytes() + own.read_bytes()
    run(tmp_path, "--member", "n1=10.0.0.1", "--renew")
    authority.write_bytes(authority_and_leaf)
    assert days_left() == {"peer-cert-file": 365, "peer-trusted-ca-file": 7}
    own.write_text("not a certificate")
    authority.unlink()
    assert days_left() == {"peer-cert-file": 0, "peer-trusted-ca-file": 0}
