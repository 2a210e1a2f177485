"""``tercet secret``, and ``tercet certs``, which creates a CA and certificates in a directory.

Existing files are kept, so ``tercet certs`` can be rerun to add a member or a client.
"""

from __future__ import annotations

import ipaddress
import os
import re
import secrets
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import click
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm

from ..common import portable
from .authority import Authority, Pair, to_pkcs12
from .pem import certificates_in, private_key_in
from .secret import AUTHORITY_NAME, SECRET_BYTES, find_secret

AUTHORITY_DAYS: Final = 3650
_REPLACE_ADVICE: Final = 'follow the runbook "Replace the CA"'
_LOCAL: Final = ("localhost", "127.0.0.1")
_NAME: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.@-]*")


def _write_pair(directory: Path, stem: str, pair: Pair) -> None:
    """Write a certificate and its key, each atomically. Only the owner can read the key."""
    _write_file(directory / f"{stem}.key", pair.key, 0o600)
    _write_file(directory / f"{stem}.crt", pair.certificate, 0o644)


def _write_file(path: Path, data: bytes, mode: int) -> None:
    """Replace a file atomically and durably. It has the permissions ``mode`` from its creation on."""
    temporary = path.with_name(f".{path.name}.new")
    temporary.unlink(missing_ok=True)
    with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
        file.write(data)
        file.flush()
        portable.sync_file(file.fileno())
    temporary.replace(path)
    portable.sync_name(str(path))


def _read_certificates(path: Path) -> bytes:
    return certificates_in(path.read_bytes(), str(path))


@contextmanager
def _existing_pair(directory: Path, stem: str) -> Iterator[Pair]:
    """Yield a certificate and its key. If the block cannot use them, its ``ValueError`` names the files."""
    certificate = directory / f"{stem}.crt"
    key = directory / f"{stem}.key"
    pair = Pair(_read_certificates(certificate), private_key_in(key.read_bytes(), str(key)))
    try:
        yield pair
    except (ValueError, UnsupportedAlgorithm) as problem:
        raise ValueError(f"cannot use {certificate} and {key}: {problem}") from None


def _export_for_browser(directory: Path, user: str) -> None:
    """Write a client's certificate and key as a PKCS #12 file, and print its new password."""
    password = secrets.token_hex(12)
    with _existing_pair(directory, user) as pair:
        _write_file(directory / f"{user}.p12", to_pkcs12(pair, user, password), 0o600)
    click.echo(f"{directory}/{user}.p12  import it into the browser with the password {password}")


def _load_or_create_authority(directory: Path, *, renew: bool) -> Authority:
    """Load the directory's CA. If there is none, create one, except for a renewal."""
    certificate = directory / "ca.crt"
    key = directory / "ca.key"
    if certificate.exists() and key.exists():
        with _existing_pair(directory, "ca") as pair:
            authority = Authority(pair)
        if authority.expiry.timestamp() <= time.time():
            raise ValueError(f"the CA {certificate} expired on {authority.expiry.date()}: {_REPLACE_ADVICE}")
        return authority
    if certificate.exists():
        raise ValueError(
            f"{key} is missing: the CA key is required to sign more certificates. For a cluster with a "
            "secret, pass --from-secret"
        )
    if renew:
        raise ValueError(
            f"{certificate} is missing, and --renew needs the cluster's CA: set --out to the directory of its"
            f" ca.crt and ca.key. If they are lost, {_REPLACE_ADVICE}"
        )
    if key.exists():  # its certificate may have another name, such as ca.pem
        raise ValueError(f"{certificate} is missing: copy it there, or remove {key} to create a new CA")
    directory.mkdir(parents=True, exist_ok=True)
    authority = Authority.create("tercet", time.time(), AUTHORITY_DAYS)
    _write_pair(directory, "ca", authority.pair)
    click.echo(f"{certificate}  a new CA, which no existing cluster trusts")
    return authority


def _export_authority(directory: Path) -> Authority:
    """Write the certificates of the secret's CAs, but no key. Return the CA that signs."""
    secret = find_secret(os.environ)
    if secret is None:
        raise ValueError("--from-secret needs the cluster's secret in TERCET_SECRET or TERCET_SECRET_FILE")
    authorities = secret.authorities()
    path = directory / "ca.crt"
    if (directory / "ca.key").exists() or (path.exists() and not _is_export_of(authorities, path)):
        raise ValueError(f"{directory} has another CA than that of the secret: set --out to a new directory")
    directory.mkdir(parents=True, exist_ok=True)
    _write_file(path, b"".join(authority.pair.certificate for authority in authorities), 0o644)
    click.echo(f"{path}  the CA of the secret")
    return authorities[0]


def _is_export_of(authorities: list[Authority], path: Path) -> bool:
    """Return whether a CA file has one of the CAs, and otherwise only those of secrets, as in a rotation."""
    try:
        certificates = x509.load_pem_x509_certificates(_read_certificates(path))
    except ValueError:
        return False
    subjects = {certificate.subject.rfc4514_string() for certificate in certificates}
    is_shared = any(ca.is_subject_of(certificate) for ca in authorities for certificate in certificates)
    return is_shared and subjects == {f"CN={AUTHORITY_NAME}"}


def _issue(
    authority: Authority, directory: Path, name: str, hosts: tuple[str, ...], days: int, *, renew: bool
) -> None:
    """Write a certificate for a member, or without ``hosts`` for a client. Only ``renew`` replaces one."""
    if (directory / f"{name}.crt").exists() and not renew:
        click.echo(f"{directory}/{name}.crt already exists; --renew replaces it")
        return
    now = int(time.time())
    valid_days = min(days, (authority.expiry.timestamp() - now) / 86400)
    _write_pair(directory, name, authority.sign(name, hosts, now, valid_days))
    validity = f"{int(valid_days)} days"
    if valid_days < days:
        validity += f", because the CA expires on {authority.expiry.date()}. Before then, {_REPLACE_ADVICE}"
    click.echo(f"{directory}/{name}.crt  {', '.join(hosts) or 'a client'}, {validity}")


def _check_name(text: str) -> str:
    if not _NAME.fullmatch(text) or text == "ca":
        raise click.BadParameter(f"{text!r} is not a valid file name: use letters, digits, - and _")
    return text


def _parse_host(text: str) -> str:
    """Return a host as a certificate lists it. An IPv6 address may have brackets and a zone, as in peers."""
    if not re.search(r"[\[\]:]", text):
        return text
    address = re.sub(r"^\[(.*)\]$", r"\1", text).partition("%")[0]
    try:
        return str(ipaddress.IPv6Address(address))
    except ValueError:
        raise click.BadParameter(f"{text!r} is not a host or an address: omit any scheme and port") from None


def _parse_member(text: str) -> tuple[str, tuple[str, ...]]:
    """Parse ``NAME=HOST,...`` into the name and its hosts, to which localhost is added."""
    name, _, hosts = text.partition("=")
    addresses = tuple(_parse_host(host.strip()) for host in hosts.split(",") if host.strip())
    if not addresses:
        example = f"{name or 'n1'}=10.0.0.1,n1.example.org"
        raise click.BadParameter(f"{text!r} has no addresses; for example: {example}")
    return _check_name(name), tuple(dict.fromkeys((*addresses, *_LOCAL)))


def _instructions(directory: Path, members: list[str], clients: list[str]) -> str:
    """Return the text that shows the flags for using the first member's and client's certificates."""
    lines = []
    if members:
        lines += [
            "",
            f"Start a standalone {members[0]} with:",
            f"  --name={members[0]} --tls-dir={directory}",
        ]
    if clients:
        name = clients[0]
        lines += [
            "",
            f"Connect as {name} with:",
            f"  --cacert {directory}/ca.crt --cert {directory}/{name}.crt --key {directory}/{name}.key",
        ]
    if (directory / "ca.key").exists():  # a secret's CA has no such file
        lines = ["", f'In Python, pass tls="{directory}" to tercet.member and tercet.connect.', *lines, ""]
        lines += [f"Do not copy {directory}/ca.key to the members: it can impersonate any member or client."]
    return "\n".join(lines)


@click.command("secret")
def secret() -> None:
    """Print a new secret, which closes a cluster to everyone who lacks it.

    Run this once for a cluster. Give the output to its nodes, clients and tools as TERCET_SECRET, or in the
    file that TERCET_SECRET_FILE names. They then use mutual TLS, and each of them is an administrator.

    To replace a secret, give them OLD,NEW, then NEW,OLD, and then NEW. Finish each step everywhere first.
    """
    click.echo(secrets.token_hex(SECRET_BYTES))


def _check_exported(authority: Authority, directory: Path, users: list[str]) -> None:
    """Name the certificates of earlier secrets. Raise ``ValueError`` for that of one of ``users``."""
    for path in sorted(directory.glob("*.crt")):
        if path.stem != "ca" and not authority.has_issued(_read_certificates(path)):
            message = f"{path} is from an earlier secret: pass --client {path.stem} --renew"
            if path.stem in users:
                raise ValueError(message)
            click.echo(message, err=True)


@click.command("certs", context_settings={"allow_extra_args": True})
@click.option("--member", "members", multiple=True, metavar="NAME=HOST,...",
              help="A member with its host names and addresses; may be repeated.")  # fmt: skip
@click.option("--client", "clients", multiple=True, metavar="USER",
              help="A client that authenticates as USER if auth is enabled; may be repeated.")  # fmt: skip
@click.option("--from-secret", is_flag=True,
              help="Sign the clients with TERCET_SECRET, for programs such as etcdctl.")  # fmt: skip
@click.option("--browser", is_flag=True,
              help="Also write each client's certificate as USER.p12, for a browser.")  # fmt: skip
@click.option("--out", "directory", default="certs", show_default=True, type=click.Path(path_type=Path),
              help="Output directory. An existing CA in it is reused.")  # fmt: skip
@click.option("--days", default=365, show_default=True, type=click.IntRange(1, 36500),
              help="Validity period in days. It ends no later than that of the CA.")  # fmt: skip
@click.option("--renew", is_flag=True,
              help="Replace certificates, using the existing CA; running members reload them.")  # fmt: skip
def certs(
    members: tuple[str, ...],
    clients: tuple[str, ...],
    from_secret: bool,
    browser: bool,
    directory: Path,
    days: int,
    renew: bool,
) -> None:
    """Make an authority and certificates for members and clients.

    \b
    tercet certs --member n1=10.0.0.1 --member n2=10.0.0.2 --member n3=10.0.0.3 --client root
    tercet certs --from-secret --client root
    """
    if click.get_current_context().args:  # click's message would show a secret after --from-secret
        raise click.UsageError("this command takes no arguments; --from-secret reads TERCET_SECRET")
    member_hosts = [_parse_member(text) for text in members]
    users = [_check_name(text) for text in clients]
    if from_secret and (member_hosts or not users):
        raise click.UsageError("--from-secret needs a --client, and no --member: members use the secret")
    if not member_hosts and not users:
        raise click.UsageError("specify at least one --member or --client")
    if browser and not users:
        raise click.UsageError("--browser needs a --client, for example: --client alice --browser")
    try:
        if from_secret:
            authority = _export_authority(directory)
        else:
            authority = _load_or_create_authority(directory, renew=renew)
        for name, hosts in member_hosts:
            _issue(authority, directory, name, hosts, days, renew=renew)
        for user in users:
            _issue(authority, directory, user, (), days, renew=renew)
        if from_secret:
            _check_exported(authority, directory, users)
        for user in users:
            if browser or (renew and (directory / f"{user}.p12").exists()):
                _export_for_browser(directory, user)
    except (OSError, ValueError) as problem:
        raise click.ClickException(str(problem)) from None
    click.echo(_instructions(directory, [name for name, _ in member_hosts], users))
