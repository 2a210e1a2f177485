"""Each check of the other side's certificate, with each option, on each of a member's ports and its dialer.

Every certificate has at most one defect. ``is_checked`` is the model: it states which flags turn on the check
for a defect. The member's side is built from its command line, as a start builds it.
"""

from __future__ import annotations

import base64
import copy
import re
import shutil
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, closing
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID

from tercet.core.wire.peer import MAGIC
from tercet.net.background.certificate_check import with_checked_files
from tercet.net.common.cache import new_cache
from tercet.net.config.command_line import parse
from tercet.net.config.member_config import MemberConfig
from tercet.net.connections.dial import Dialer
from tercet.net.connections.listeners import Listeners, with_auto_certificates
from tercet.net.member import run_member
from tercet.net.real.client_world import client_world
from tercet.net.real.world import real_world
from tercet.net.tls import authority as product
from tercet.net.tls.context import ServerCredentials, peer_client_tls
from tercet.net.tls.listener import TlsListener
from tercet.net.tls.secret import MEMBER_NAME, find_secret
from tercet.net.tls.settings import ClientTls, TlsSettings
from tercet.net.world import Listener, World
from tercet.sim.simulation import Simulation

from tests.support.e2e.processes import TIMEOUT
from tests.support.net.tls.certificates import Authority

CLIENT_PORT = "client port"
PEER_PORT = "peer port"
DIALER = "dialer"  # of peers
SIDES = (CLIENT_PORT, PEER_PORT, DIALER)
HOSTS = ("127.0.0.1", "localhost", "good.example")
SECRET = "5e" * 32
OTHER_SECRET = "6f" * 32

#: For each defect, the reason of the side that rejects it.
REASONS = {
    "no certificate": "didn't provide a certificate",
    "unknown CA": "unable to get local issuer",
    "expired": "has expired",
    "expired issuer": "has expired",
    "not yet valid": "not yet valid",
    "other purpose": "purpose",
    "revoked": "serial [0-9a-f]+ revoked",
    "revoked issuer": "serial [0-9a-f]+ revoked",
    "malformed chain": "cannot read a certificate",
    "other common name": "authentication failed",
    "other host name": "authentication failed",
    "other address": "does not match any of DNSNames|mismatch",
    "only a common name": "authentication failed|mismatch",
}

# In flags, {port} is "client" or "peer", and {prefix} is "" or "peer-".
FILES = "--{prefix}cert-file=own.crt --{prefix}key-file=own.key --{prefix}trusted-ca-file=ca.pem"
REVOCATION = "--{port}-crl-file=revoked.crl"
COMMON_NAMES = "--{port}-cert-allowed-cn=first,localhost,last"
HOST_NAMES = "--{port}-cert-allowed-hostname=first.example,good.example,last.example"
SYSTEM_CAS = "--{prefix}trusted-ca-file= --{prefix}client-cert-auth"

#: The options that must not turn off a check, except as ``is_checked`` states.
OPTIONS = {
    "none": "",
    "client-cert-auth, trusted-network": "--{prefix}client-cert-auth --trusted-network",
    "the system's CAs": SYSTEM_CAS,
    "auto-tls with files": "--auto-tls --peer-auto-tls",
    "skip-client-san-verification": "--peer-skip-client-san-verification",
    "TLS 1.2": "--tls-max-version=TLS1.2 --cipher-suites=TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
    "TLS 1.3, client-cert-file": (
        "--tls-min-version=TLS1.3 --{prefix}client-cert-file=good.crt --{prefix}client-key-file=good.key"
    ),
    "shared with plaintext": "--listen-{port}-urls=http://127.0.0.1:0,https://127.0.0.1:0",
    "Unix socket": "--listen-{port}-urls=unixs://own.sock:0",
}
#: The options of the client port that add a listener with its credentials.
FURTHER_PORTS = ("--listen-client-http-urls=https://127.0.0.2:0", "--listen-metrics-urls=https://127.0.0.2:0")


def is_checked(defect: str, side: str, flags: str) -> bool:
    """Return whether a side with these flags must reject a certificate with the defect."""
    match defect:
        case "revoked" | "revoked issuer" | "malformed chain":
            return REVOCATION in flags
        case "other common name":
            return COMMON_NAMES in flags
        case "other host name":
            return HOST_NAMES in flags
        case "only a common name":
            return side == DIALER or HOST_NAMES in flags
        case "other address":
            return side == DIALER or (side == PEER_PORT and not re.search("skip-client-san|unixs:", flags))
    return True


def serial_of(certificate: bytes) -> int:
    return x509.load_pem_x509_certificate(certificate).serial_number


def with_invalid_version(certificate: bytes) -> bytes:
    """Return a certificate that OpenSSL parses, but ``cryptography`` does not."""
    der = x509.load_pem_x509_certificate(certificate).public_bytes(Encoding.DER)
    der = der.replace(bytes.fromhex("a003020102"), bytes.fromhex("a003020109"), 1)
    return b"-----BEGIN CERTIFICATE-----\n" + base64.encodebytes(der) + b"-----END CERTIFICATE-----\n"


@pytest.fixture(scope="module")
def original_authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    """Write the member's files, and one certificate with the name of each defect."""
    directory = tmp_path_factory.mktemp("certificates")
    ca = Authority(directory, "ca")
    unknown = Authority(directory, "unknown")
    revoked_issuer = ca.intermediate("revoked-ca")

    def sign(file: str, issuer: Authority = ca, name: str = "localhost", **changes: object) -> bytes:
        return issuer.sign(name, file=file, **{"hosts": HOSTS, **changes}).certificate

    sign("own")
    sign("good")
    sign("good issuer", ca.intermediate("good-ca"))
    sign("unknown CA", unknown)
    sign("expired", days=(-9, -2))
    sign("expired issuer", ca.intermediate("expired-ca", days=(-9, -2)))
    sign("not yet valid", days=(2, 9))
    sign("other purpose", usage=[ExtendedKeyUsageOID.CODE_SIGNING])
    sign("revoked issuer", revoked_issuer)
    sign("other common name", name="local")
    sign("other host name", hosts=[*HOSTS[:2], "not.good.example"])
    sign("other address", hosts=["127.0.0.9", "good.example"])
    sign("only a common name", hosts=[])
    malformed = sign("malformed chain") + with_invalid_version(unknown.certificate)
    (directory / "malformed chain.crt").write_bytes(malformed)
    ca.revoke(1, serial_of(sign("revoked")), serial_of(revoked_issuer.certificate))
    return ca


@pytest.fixture(autouse=True)
def authority(original_authority: Authority, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Authority:
    """Copy the files to the test's working directory, where it may change them."""
    shutil.copytree(original_authority.directory, tmp_path, copy_function=shutil.copyfile, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "unknown.pem"))  # a CA file must replace these CAs
    ca = copy.copy(original_authority)
    ca.directory = tmp_path
    return ca


# The tests share the TLS contexts of the other side, which cost more than a handshake. A context follows the
# contents of its files.
CLIENT_CONTEXTS = new_cache()


@cache
def server_credentials(**files: str) -> ServerCredentials:
    return ServerCredentials(client_world("other"), TlsSettings(**files))


@dataclass
class Side:
    """One of a member's ports, or its dialer."""

    world: World
    listener: Listener  # for the dialer, that of the other side
    dialer: Dialer | None

    async def rejection(self, name: str) -> str:
        """Connect with another side that has the certificate ``name``. Return why this side rejects it."""
        files = {} if name == "no certificate" else {"cert_file": f"{name}.crt", "key_file": f"{name}.key"}
        if self.dialer is None:
            tls = ClientTls("good-ca.pem", insecure_skip_verify=True, **files)  # a CA file allows the sharing
            dialer = Dialer(replace(self.world, cached=CLIENT_CONTEXTS), tls)
            return (await self._connect(dialer, self.listener))["listener"]
        listener = TlsListener(self.world, self.listener, server_credentials(**files))
        return (await self._connect(self.dialer, listener))["dialer"]

    async def _connect(self, dialer: Dialer, listener: Listener) -> dict[str, str]:
        """Send one byte, and return the error of each end, or ""."""
        errors = {"dialer": "", "listener": ""}

        async def dial() -> None:
            scheme = "unixs" if "sock" in listener.address else "https"
            try:
                connection = await dialer.dial(f"{scheme}://{listener.address}")
                await stack.enter_context(closing(connection)).send_all(b"!")
            except OSError as problem:
                errors["dialer"] = str(problem)

        with ExitStack() as stack:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(dial)
                try:
                    assert await stack.enter_context(closing(await listener.accept())).receive(1) == b"!"
                except OSError as problem:
                    errors["listener"] = str(problem)
        return errors

    async def assert_rejects(self, name: str, reason: str, note: object = "") -> None:
        """Assert that this side rejects a certificate for the reason, or accepts it if that is ""."""
        found = await self.rejection(name)
        assert re.search(reason or "^$", found), (name, found, note)


async def no_addresses(host: str) -> tuple[str, ...]:
    return ()


@asynccontextmanager
async def member_side(side: str, flags: str, secret: str = "") -> AsyncIterator[Side]:
    """Yield a side of a member with these flags. It dials only the listener of the test."""
    world = real_world("n1", write_log=lambda line: None, environment={})
    world.net.lookup_host = no_addresses
    names = {"port": "client", "prefix": ""} if side == CLIENT_PORT else {"port": "peer", "prefix": "peer-"}
    # The other port accepts everybody, unless the flags apply to both.
    url = "https://127.0.0.1:0" if "--tls-dir" in flags else "http://127.0.0.1:0"
    words = (
        f"--name=n1 --listen-client-urls={url} --listen-peer-urls={url} "
        f"--advertise-client-urls={url} --initial-advertise-peer-urls={url} "
        f"--listen-{{port}}-urls=https://127.0.0.1:0 {flags}"
    )
    config = parse(words.format(**names).split(), {"TERCET_SECRET": secret} if secret else {}).config
    config = with_checked_files(world, with_auto_certificates(world, config))
    with trio.fail_after(TIMEOUT), closing(Listeners(world)) as listeners:
        if side == DIALER:
            dialer = Dialer(world, peer_client_tls(config.peer_tls))
            path = "other.sock:0" if "unixs:" in flags else ""
            with closing(
                await (world.net.listen_unix(path) if path else world.net.listen(HOSTS[0], 0))
            ) as other:
                yield Side(world, other, dialer)
        else:
            await listeners.open(config)
            ports = (
                listeners.peer if side == PEER_PORT else listeners.client + listeners.http + listeners.metrics
            )
            yield Side(world, ports[-1], None)


def cases() -> Iterator[object]:
    """Yield a side, an option, and the defects to try with each combination of the optional checks."""
    alone = {
        "": list(REASONS),
        REVOCATION: ["revoked"],
        COMMON_NAMES: ["other common name"],
        HOST_NAMES: ["other host name"],
    }
    # The two lists of names exclude each other.
    together = {
        f"{REVOCATION} {COMMON_NAMES}": list(REASONS),
        f"{REVOCATION} {HOST_NAMES}": ["revoked", "other host name", "only a common name", "other address"],
    }
    for side in SIDES:
        yield pytest.param(side, "", alone, id=f"{side}-each check alone")
        for name, option in OPTIONS.items():
            yield pytest.param(side, option, together, id=f"{side}-{name}")
    for option in FURTHER_PORTS:
        yield pytest.param(CLIENT_PORT, option, together, id=option.partition("=")[0].lstrip("-"))


@pytest.mark.parametrize(("side", "option", "checks"), list(cases()))
async def test_side_rejects_exactly_the_defects_that_it_checks(
    side: str, option: str, checks: dict[str, list[str]], monkeypatch: pytest.MonkeyPatch
) -> None:
    if option == SYSTEM_CAS:
        monkeypatch.setenv("SSL_CERT_FILE", "ca.pem")
    for check, defects in checks.items():
        flags = f"{FILES} {check} {option}"
        async with member_side(side, flags) as member:
            for defect in defects:
                if (side, defect) != (DIALER, "no certificate"):
                    reason = REASONS[defect] if is_checked(defect, side, flags) else ""
                    await member.assert_rejects(defect, reason, flags)
            await member.assert_rejects("good issuer", "", flags)


@pytest.mark.parametrize("side", SIDES)
async def test_intermediate_ca_can_be_trusted_without_its_root(side: str) -> None:
    async with member_side(side, FILES.replace("ca.pem", "good-ca.pem")) as member:
        await member.assert_rejects("good issuer", "")
        await member.assert_rejects("good", REASONS["unknown CA"])


@pytest.mark.parametrize(
    ("side", "check", "name", "reason"),
    [
        (DIALER, "", "unknown CA", ""),
        (DIALER, REVOCATION, "good", ""),
        (DIALER, REVOCATION, "revoked", "revoked"),
        (DIALER, COMMON_NAMES, "good", "authentication failed"),  # an unverified name proves nothing
        (DIALER, HOST_NAMES, "good", "authentication failed"),
        *((side, "", "no certificate", "") for side in (CLIENT_PORT, PEER_PORT)),
        *(
            (side, f"--{{prefix}}trusted-ca-file=ca.pem {REVOCATION} {COMMON_NAMES}", name, REASONS[name])
            for side in (CLIENT_PORT, PEER_PORT)
            for name in ("no certificate", "unknown CA", "revoked", "other common name")
        ),
    ],
)
async def test_automatic_certificate_turns_off_only_the_dialers_check_of_the_chain(
    side: str, check: str, name: str, reason: str
) -> None:
    async with member_side(side, f"--{{prefix}}auto-tls {check}") as member:
        await member.assert_rejects(name, reason)


@pytest.mark.parametrize("is_revoked", [False, True])
def test_running_member_greets_no_revoked_peer(tmp_path: Path, is_revoked: bool) -> None:
    ca = Authority(tmp_path, fixed_size=True)
    own = ca.sign("n1", hosts=HOSTS)
    other = ca.sign("n2", hosts=HOSTS)
    revocations = Path(ca.revoke(other.serial if is_revoked else 1)).read_bytes()
    files = {"/ca": ca.certificate, "/crl": revocations}
    files |= {"/n1": own.certificate + own.key, "/n2": other.certificate + other.key}
    urls = ("https://127.0.0.1:2380",)
    config = MemberConfig(
        name="n1", data_dir="/data", seed=1, wal_segment_bytes=65536, listen_peer_urls=urls,
        initial_advertise_peer_urls=urls, initial_cluster={"n1": urls, "n2": ("https://127.0.0.1:22380",)},
        peer_tls=TlsSettings("/n1", "/n1", trusted_ca_file="/ca", crl_file="/crl"),
    )  # fmt: skip
    outcomes = []

    async def program(world: World) -> None:
        for path, data in files.items():
            world.disk.write_atomic(path, data)
        credentials = ServerCredentials(world, TlsSettings("/n2", "/n2"))
        listener = TlsListener(world, await world.net.listen("127.0.0.1", 22380), credentials)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_member, world, config)
            while not outcomes:  # the start sends HTTP requests first
                with closing(await listener.accept()) as connection:
                    try:
                        if (await connection.receive(100)).startswith(MAGIC):
                            outcomes.append("greeted")
                    except OSError as problem:
                        outcomes.append(problem.strerror)
            nursery.cancel_scope.cancel()

    async def main() -> None:
        with trio.fail_after(60):
            await simulation.sim.start("host", program).done.wait()

    simulation = Simulation(1, members=0)
    simulation.run(main)
    assert not simulation.sim.failures
    assert outcomes == ["remote error: tls: bad certificate" if is_revoked else "greeted"]


# The CA of a secret or of ``tercet certs``, which distinguishes members from clients.


def write_pair(name: str, pair: product.Pair) -> int:
    Path(f"{name}.crt").write_bytes(pair.certificate)
    Path(f"{name}.key").write_bytes(pair.key)
    return serial_of(pair.certificate)


@pytest.mark.parametrize("side", SIDES)
@pytest.mark.parametrize("source", ["secret", "tls-dir"])
async def test_only_a_members_certificate_is_valid_between_peers(
    side: str, source: str, authority: Authority
) -> None:
    [ca], [other] = (find_secret({}, text).authorities() for text in (SECRET, OTHER_SECRET))
    now = time.time()
    hosts = (MEMBER_NAME, *HOSTS)
    write_pair("ca", ca.pair)
    write_pair("n1", ca.sign("n1", hosts, now, 1))
    write_pair("member", ca.sign("member", hosts, now, 1))
    write_pair("client", ca.sign(MEMBER_NAME, (), now, 1))
    write_pair("other CA", other.sign("member", hosts, now, 1))
    write_pair("expired", ca.sign("member", hosts, now - 2 * 86400, 1))
    write_pair("other address", ca.sign("member", (MEMBER_NAME, "127.0.0.9"), now, 1))
    write_pair("other name", ca.sign("member", HOSTS, now, 1))
    authority.revoke(write_pair("revoked", ca.sign("member", hosts, now, 1)))
    has_secret = source == "secret"
    for option in ("", "--peer-skip-client-san-verification --trusted-network --tls-max-version=TLS1.2"):
        checks_address = side == DIALER or (side == PEER_PORT and not option)
        is_rejected = {
            "member": False,
            "client": side != CLIENT_PORT,
            "other CA": True,
            "expired": True,
            "revoked": True,
            "other address": checks_address and not has_secret,
            "other name": side == DIALER and has_secret,
            **({} if side == DIALER else {"no certificate": True}),
        }
        flags = f"{REVOCATION} {option} {'' if has_secret else '--tls-dir=.'}"
        async with member_side(side, flags, SECRET if has_secret else "") as member:
            assert {name: bool(await member.rejection(name)) for name in is_rejected} == is_rejected, option


# Files that change.


@pytest.mark.parametrize("side", SIDES)
async def test_next_connection_uses_the_current_revocation_list(side: str, authority: Authority) -> None:
    path = trio.Path("revoked.crl")
    async with member_side(side, f"{FILES} {REVOCATION}") as member:
        await member.assert_rejects("good", "")
        serial = serial_of(await trio.Path("good.crt").read_bytes())
        authority.revoke(serial)
        await member.assert_rejects("good", f"serial {serial:x} revoked")
        await path.write_bytes(x509.load_pem_x509_crl(await path.read_bytes()).public_bytes(Encoding.DER))
        await member.assert_rejects("good", "revoked")
        await member.assert_rejects("revoked", "")
        for content in (b"nonsense", b"", authority.certificate):
            await path.write_bytes(content)
            await member.assert_rejects("revoked", "cannot read the revocation list")
        await path.unlink()
        await member.assert_rejects("revoked", "no such file")
        authority.revoke()
        await member.assert_rejects("good", "")


@pytest.mark.parametrize("side", SIDES)
async def test_next_connection_uses_the_last_valid_ca_file(side: str, authority: Authority) -> None:
    path = trio.Path("ca.pem")
    other = await trio.Path("unknown.pem").read_bytes()
    async with member_side(side, FILES) as member:
        for content, accepted in (
            (authority.certificate, ["good"]),
            (b"", ["good"]),  # it must not fall back to the system's CAs
            (authority.certificate + other, ["good", "unknown CA"]),
            (other, ["unknown CA"]),
            (None, ["unknown CA"]),
            (authority.certificate, ["good"]),
        ):
            await (path.unlink() if content is None else path.write_bytes(content))
            assert [name for name in ("good", "unknown CA") if not await member.rejection(name)] == accepted
