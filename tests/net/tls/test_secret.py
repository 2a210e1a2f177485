"""The secret: how it is read, which CA it gives, whom it admits, and how a mismatch is named."""

from __future__ import annotations

import asyncio
import base64
import os
import ssl
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path

import pytest
import trio
from click.testing import CliRunner
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

import tercet
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.connections.dial import Dialer
from tercet.net.connections.http_client import http_request
from tercet.net.real.client_world import client_world
from tercet.net.tls import commands
from tercet.net.tls.context import ClientCredentials, ServerCredentials, peer_client_tls
from tercet.net.tls.directory import client_tls
from tercet.net.tls.host_names import prepare_dial, verify_host
from tercet.net.tls.secret import certificate_user, find_secret
from tercet.net.tls.settings import ClientTls, TlsError, TlsSettings
from tercet.net.tls.verify import common_name_in

from tests.support.e2e.processes import CTL, CTL_TIMEOUT_FLAGS, TIMEOUT, free_ports
from tests.support.plugins.tiers import costly

OLD = "3f9c1b7e5a0d4c2e8b6f1a9d7c3e5b0a2d4f6e8c1b3a5d7f9e0c2b4a6d8f1e3c"
NEW = "a17d40c9e2b85f63019ec7a4d2b6f8531c0e9a7b4d2f6185e3c9a0b7d5f2e461"
ENCODED = base64.b64encode(f"{OLD}\n".encode()).decode()  # as kubectl prints it
RANDOM = base64.b64encode(bytes.fromhex(OLD)).decode()  # as from ``openssl rand -base64 32``


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@asynccontextmanager
async def node(**options):
    """Yield the client of a single node, and the addresses of its client port and its peer port."""
    client, peer = (f"127.0.0.1:{port}" for port in free_ports(2))
    async with tercet.member(
        "n1", peers={"n1": peer}, listen_client_urls=[f"http://{client}"], timeout=TIMEOUT, **options
    ) as db:
        yield db, client, peer


def export(arguments="--client root"):
    return CliRunner().invoke(commands.certs, ["--from-secret", *arguments.split()])


# Reading.


def test_command_prints_a_new_valid_secret_each_time():
    first, second = (CliRunner().invoke(commands.secret).output for _ in range(2))
    assert len(first) == 65 and find_secret({}, first) != find_secret({}, second)


def test_key_of_the_ca_is_pinned():
    # With another key, a new build could not join its cluster, and exported certificates would fail.
    [authority] = find_secret({}, OLD).authorities()
    key = x509.load_pem_x509_certificate(authority.pair.certificate).public_key()
    point = key.public_bytes(Encoding.X962, PublicFormat.CompressedPoint)
    assert point.hex() == "0328aeb65fa231f67120b5b321bea1d11a9e1163a25cece340b515487ba0a6b0cb"


@pytest.mark.parametrize(
    "content",
    [
        f"{OLD},{NEW}", f"{OLD}, {NEW}\n", f"\ufeff{OLD}\r\n{NEW}\r\n\r\n", f" {OLD.upper()}\t{NEW},",
        ",".join([OLD, NEW] * 4), f"{OLD} {NEW}".ljust(4096),
    ],
)  # fmt: skip
def test_every_source_accepts_a_list_as_people_save_it(content):
    Path("secret").write_bytes(content.encode())
    found = [
        find_secret({}, content),
        find_secret({"TERCET_SECRET": content}),
        find_secret({"TERCET_SECRET_FILE": "secret"}),
    ]
    assert [secret.keys for secret in found] == [(bytes.fromhex(OLD), bytes.fromhex(NEW))] * 3
    assert OLD not in repr(found) and repr(bytes.fromhex(OLD)) not in repr(found)


def test_argument_replaces_the_environment():
    environment = {"TERCET_SECRET": OLD, "TERCET_SECRET_FILE": "missing"}
    assert find_secret(environment, NEW).keys == (bytes.fromhex(NEW),)
    assert find_secret(environment, False) is None
    assert find_secret({}) is None


@pytest.mark.parametrize(
    ("environment", "cause"),
    [
        ({"TERCET_SECRET": ""}, "TERCET_SECRET is empty"),
        ({"TERCET_SECRET": "hunter2-is-my-passphrase"}, "has other characters.*'tercet secret'"),
        ({"TERCET_SECRET": f"'{OLD}'"}, "remove the quotes"),
        ({"TERCET_SECRET": f"export SECRET={OLD}"}, "must have only the secret"),
        ({"TERCET_SECRET_FILE": "path"}, "has other characters"),
        ({"TERCET_SECRET": OLD[:-1]}, "^TERCET_SECRET must have 64 hexadecimal digits, but has 63"),
        ({"TERCET_SECRET": OLD + NEW}, "but has 128"),
        ({"TERCET_SECRET": f"{OLD},{NEW[1:]}"}, "entry 2 of TERCET_SECRET"),
        ({"TERCET_SECRET": f'"{OLD}"'}, "remove the quotes"),
        ({"TERCET_SECRET": "/run/hunter2"}, "For a path, set TERCET_SECRET_FILE"),
        ({"TERCET_SECRET": f"TERCET_SECRET={OLD}"}, "must have only the secret"),
        ({"TERCET_SECRET": ",".join([OLD] * 9)}, "lists 9 secrets"),
        ({"TERCET_SECRET": OLD, "TERCET_SECRET_FILE": "empty"}, "both TERCET_SECRET and TERCET_SECRET_FILE"),
        ({"TERCET_SECRET_FILE": ""}, "TERCET_SECRET_FILE is empty"),
        ({"TERCET_SECRET_FILE": OLD}, "must be a path"),
        ({"TERCET_SECRET_FILE": OLD[:30]}, "must be a path"),
        ({"TERCET_SECRET_FILE": f"/run/{OLD}"}, "must be a path"),
        ({"TERCET_SECRET_FILE": NEW}, r"the file \*\*\* .* is empty"),
        ({"TERCET_SECRET_FILE": ENCODED}, "must be a path.*base64"),
        ({"TERCET_SECRET_FILE": RANDOM}, "must be a path.*base64"),
        ({"TERCET_SECRET": ENCODED}, "base64 -d"),
        ({"TERCET_SECRET": RANDOM}, "base64 -d"),
        ({"TERCET_SECRET_FILE": "empty\r"}, r"cannot read the file empty\\r "),
        ({"TERCET_SECRET_FILE": f"/{'0' * 20}/missing"}, "cannot read the file /0+/missing"),
        ({"TERCET_SECRET_FILE": "missing"}, "cannot read the file missing.*No such file"),
        ({"TERCET_SECRET_FILE": "empty"}, "the file empty .* is empty"),
        ({"TERCET_SECRET_FILE": "utf-16"}, "is not UTF-8 text"),
        ({"TERCET_SECRET_FILE": "/dev/zero"}, "is longer than 4096 bytes"),
    ],
)
def test_invalid_secret_is_rejected_without_being_quoted(environment, cause):
    Path("empty").write_text("\n")
    Path(NEW).touch()
    Path("path").write_text("/run/hunter2")
    Path("utf-16").write_text(OLD, encoding="utf-16")
    with pytest.raises(TlsError, match=cause) as raised:
        find_secret(environment)
    assert not any(part in str(raised.value) for part in (OLD[8:24], NEW[8:24], "hunter2"))
    assert ENCODED[8:24] not in str(raised.value) and RANDOM[8:24] not in str(raised.value)
    assert raised.value.__context__ is None


@pytest.mark.parametrize("option", ["tls", "cacert"])
@pytest.mark.parametrize("text", [OLD, OLD[:-1], f"{OLD}\n{NEW}", ENCODED])
def test_secret_as_the_path_of_certificates_is_not_quoted(option, text):
    with pytest.raises((OSError, ValueError), match=r"\*\*\*") as raised:
        tercet.connect("localhost:1", **{option: text})
    assert not any(part in str(raised.value) for part in (OLD[8:24], NEW[8:24], ENCODED[8:24]))


@pytest.mark.parametrize("value", [True, OLD.encode(), Path("secret")])
def test_secret_of_another_type_is_rejected(value):
    with pytest.raises(TypeError, match="secret must be a str, None or False") as raised:
        tercet.connect(secret=value)
    assert OLD not in str(raised.value)


@pytest.mark.parametrize(
    "options", [{"tls": "certs"}, {"auto_tls": True}, {"peer_trusted_ca_file": "ca.crt"}]
)
async def test_member_with_a_secret_and_certificates_is_rejected(options, monkeypatch):
    monkeypatch.setenv("TERCET_SECRET", OLD)
    with pytest.raises(ValueError, match=r"has both a secret and --.*secret=False"):
        async with node(**options):
            pass


def test_client_with_a_secret_and_certificates_as_arguments_is_rejected():
    values = dict.fromkeys(("cacert", "cert", "key"), "given") | {
        "tls": True,
        "insecure_skip_tls_verify": True,
    }
    for option, value in values.items():
        with pytest.raises(ValueError, match="secret= replaces"):
            tercet.connect(secret=OLD, **{option: value})


# Admission.


async def test_variable_reaches_the_node_and_all_three_clients(monkeypatch):
    monkeypatch.setenv("TERCET_SECRET", OLD)

    async def on_asyncio(url):
        async with tercet.connect(url, timeout=TIMEOUT) as db:
            await db.put("asyncio", "1")

    def blocking(url):
        with tercet.connect_sync(url, timeout=TIMEOUT) as db:
            db.put("blocking", "1")

    async with node() as (db, client, _):
        async with tercet.connect(client, timeout=TIMEOUT) as connected:
            await connected.put("trio", "1")
        await trio.to_thread.run_sync(lambda: asyncio.run(on_asyncio(f"http://{client}")))
        await trio.to_thread.run_sync(blocking, f"https://{client}")
        assert [await db.get(key) for key in ("trio", "asyncio", "blocking")] == ["1"] * 3
        [member] = await db.members()
        assert member.client_urls == (f"https://{client}",)


async def test_client_verifies_no_address():
    # The certificate lacks this address, as it lacks that of a NAT gateway.
    port, peer = free_ports(2)
    options = {"peers": {"n1": f"127.0.0.1:{peer}"}, "listen_client_urls": [f"http://0.0.0.0:{port}"]}
    async with (
        tercet.member("n1", secret=OLD, timeout=TIMEOUT, initial_cluster_state="new", **options),
        tercet.connect(f"127.0.0.77:{port}", secret=OLD, timeout=TIMEOUT) as db,
    ):
        assert await db.get("key") is None


async def test_unix_socket_requires_the_secret_too():
    options = {"listen_peer_urls": [], "listen_client_urls": ["unix://client.sock:0"]}
    async with tercet.member("n1", secret=OLD, timeout=TIMEOUT, **options):
        async with tercet.connect("unix://client.sock:0", secret=OLD, timeout=TIMEOUT) as db:
            assert await db.get("key") is None
        with pytest.raises(OSError):
            await http_request(Dialer(client_world("test")), "unix://client.sock:0", "/version")


async def version_status(url, tls):
    return (await http_request(Dialer(client_world("test"), tls), url, "/version")).status


def as_member(text):
    return peer_client_tls(find_secret({}, text).member_tls(TlsSettings(), TlsSettings(), ())[1])


@pytest.mark.parametrize(
    ("own", "admitted", "rejected"),
    [
        (OLD, [OLD, f"{OLD},{NEW}"], [NEW, f"{NEW},{OLD}"]),
        (f"{OLD},{NEW}", [OLD, f"{OLD},{NEW}", f"{NEW},{OLD}"], [NEW]),
        (f"{NEW},{OLD}", [f"{OLD},{NEW}", f"{NEW},{OLD}", NEW], [OLD]),
        (NEW, [f"{NEW},{OLD}", NEW], [OLD, f"{OLD},{NEW}"]),
    ],
    ids=["old", "old,new", "new,old", "new"],
)
async def test_each_step_of_a_rotation_admits_only_its_neighbors(own, admitted, rejected):
    async with node(secret=own, trusted_network=True) as (_, client, peer):
        for text in admitted:
            assert await version_status(client, find_secret({}, text).client_tls()) == 200
            assert await version_status(peer, as_member(text)) == 200
        for text in rejected:
            for url, tls in ((client, find_secret({}, text).client_tls()), (peer, as_member(text))):
                with pytest.raises(OSError):
                    await version_status(url, tls)
        for url in (client, peer):
            for tls in (None, ClientTls(insecure_skip_verify=True)):
                with pytest.raises(OSError):
                    await version_status(url, tls)


async def test_holder_is_root_unless_it_names_a_user(monkeypatch):
    async def call(db, method, request):
        await db._rpc.call(f"/etcdserverpb.Auth/{method}", request, bytes)

    monkeypatch.setenv("TERCET_SECRET", OLD)
    async with node(bcrypt_cost=4) as (_, client, _), tercet.connect(client, timeout=TIMEOUT) as root:
        for name in ("root", "reader"):
            await call(root, "UserAdd", rpc.AuthUserAddRequest(name=name, password="p"))
        await call(root, "UserGrantRole", rpc.AuthUserGrantRoleRequest(user="root", role="root"))
        async with tercet.connect(client, user="reader", password="p", timeout=TIMEOUT) as early:
            await early.put("key", "before")
            await call(root, "AuthEnable", rpc.AuthEnableRequest())
            with pytest.raises(tercet.Rejected, match="permission denied"):
                await early.put("key", "without a token")
        await root.put("key", "root")
        async with tercet.connect(client, user="reader", timeout=TIMEOUT) as reader:
            with pytest.raises(tercet.Rejected, match="permission denied"):
                await reader.get("key")


async def test_embedded_client_has_the_identity_that_connect_would_give_it(monkeypatch):
    async def call(db, method, request):
        await db._rpc.call(f"/etcdserverpb.Auth/{method}", request, bytes)

    monkeypatch.setenv("TERCET_SECRET", OLD)
    async with node(bcrypt_cost=4) as (db, client, _):
        for name in ("root", "reader"):
            await call(db, "UserAdd", rpc.AuthUserAddRequest(name=name, password="p"))
        await call(db, "UserGrantRole", rpc.AuthUserGrantRoleRequest(user="root", role="root"))
        await call(db, "AuthEnable", rpc.AuthEnableRequest())
        async with db.watch("key") as events, db.lock("lock") as held:  # streams too
            await db.put("key", "root", held=held)
            assert (await anext(events)).value == "root"
        # A login that lacks a part is nobody's.
        async with tercet.connect(client, password="p", timeout=TIMEOUT) as nobody:
            with pytest.raises(tercet.Rejected, match="user name is empty"):
                await nobody.get("key")
        for flag in ("--user=reader:", "--user=:p", "--password=p"):
            command = [*CTL, *CTL_TIMEOUT_FLAGS, f"--endpoints={client}", flag, "del", "key"]
            done = await trio.run_process(command, capture_stderr=True, check=False)
            assert b"user name is empty" in done.stderr
    for options in ({"user": "reader"}, {"user": "reader", "password": "p"}):
        async with node(**options) as (db, _, _):
            with pytest.raises(tercet.Rejected, match="permission denied"):
                await db.get("key")
    async with node(secret=False) as (db, _, _):
        with pytest.raises(tercet.Rejected, match="user name is empty"):
            await db.get("key")


def test_name_that_no_certificate_holds_needs_a_password():
    with pytest.raises(ValueError, match="needs a password"):
        tercet.connect(secret=OLD, user="u" * 65)
    tercet.connect(secret=OLD, user="u" * 65, password="p")
    tercet.connect(secret=OLD, user="u" * 64)


@pytest.mark.parametrize(
    ("user", "password", "name"), [("", "", "root"), ("ann", "", "ann"), ("ann", "p", ""), ("", "p", "")]
)
def test_certificate_names_the_user_only_without_a_password(user, password, name):
    tls = find_secret({}, OLD).client_tls(certificate_user(user, password))
    assert tls.files.reload() == ""
    assert common_name_in(tls.files.read(tls.cert_file)) == name


# Mismatches.


@pytest.mark.parametrize(
    ("members", "clients", "error", "logged"),
    [
        (OLD, NEW, "it has another secret", "it has another secret than this member"),
        (OLD, f"{NEW},{OLD}", "another secret than the first one here", "another secret than this member"),
        costly(OLD, False, "it may require a secret", "it has no secret, but this member has one"),
        costly(False, OLD, "it has no secret", "it may have a secret, but this member has none"),
    ],
    ids=["wrong", "rotated early", "missing", "unexpected"],
)
async def test_mismatch_is_named_on_both_sides(members, clients, error, logged):
    async with node(secret=members, log_outputs=["log"]) as (_, client, _):
        with trio.fail_after(TIMEOUT):
            while True:  # on a busy host, the timeout may end before the first handshake does
                with pytest.raises(tercet.Unreachable) as raised:
                    async with tercet.connect(client, secret=clients, timeout=0.2) as db:
                        await db.put("key", "value")
                if error in str(raised.value) and logged in await trio.Path("log").read_text():
                    break
    assert "TERCET_SECRET" in str(raised.value)


# Exported certificates.


async def test_exported_certificate_is_a_clients_and_not_a_peers(monkeypatch):
    monkeypatch.setenv("TERCET_SECRET", OLD)
    assert export().exit_code == 0
    assert sorted(os.listdir("certs")) == ["ca.crt", "root.crt", "root.key"]
    async with node() as (_, client, peer):
        monkeypatch.setenv("TERCET_SECRET", NEW)  # a client prefers its certificates
        files = {"cacert": "certs/ca.crt", "cert": "certs/root.crt", "key": "certs/root.key"}
        for options in ({"tls": "certs"}, files):
            async with tercet.connect(client, timeout=TIMEOUT, **options) as db:
                await db.put("key", "value")
        with pytest.raises(OSError):
            await version_status(peer, client_tls(client_world("test"), "certs", "root"))


def test_certificates_of_a_secret_start_with_1970():
    # Firefox and rustls reject an earlier date, and a host without a battery would reject a later one.
    tls = as_member(OLD)
    chain = x509.load_pem_x509_certificates(tls.files.read(tls.cert_file) + tls.files.read("secret:ca.crt"))
    assert [certificate.not_valid_before_utc.timestamp() for certificate in chain] == [0, 0, 0]


async def test_export_whose_ca_starts_in_1969_still_works(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("TERCET_SECRET", OLD)
        patch.setattr("tercet.net.tls.authority._EARLIEST_START", datetime(1969, 1, 1, tzinfo=UTC))
        export()
    ca = await trio.Path("certs/ca.crt").read_bytes()
    assert x509.load_pem_x509_certificate(ca).not_valid_before_utc.year == 1969
    async with node(secret=OLD) as (_, client, _):
        assert await version_status(client, client_tls(client_world("test"), "certs", "root")) == 200


def test_exported_certificate_cannot_impersonate_a_member(monkeypatch):
    monkeypatch.setenv("TERCET_SECRET", OLD)
    assert export("--client member.tercet.invalid").exit_code == 0
    world = client_world("test")
    impostor = TlsSettings("certs/member.tercet.invalid.crt", "certs/member.tercet.invalid.key")
    settings = find_secret({}, OLD).client_tls()
    to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = ServerCredentials(world, impostor).context().wrap_bio(to_server, to_client, server_side=True)
    context = ClientCredentials(world, settings).context()
    client = context.wrap_bio(
        to_client, to_server, server_hostname=prepare_dial(context, settings.server_name)
    )
    for side in (client, server):
        with pytest.raises(ssl.SSLWantReadError):
            side.do_handshake()
    client.do_handshake()
    with pytest.raises(ssl.SSLCertVerificationError, match="Hostname mismatch"):
        verify_host(client, settings.server_name)


def test_export_follows_a_rotation(monkeypatch):
    for text, count in ((OLD, 1), (f"{OLD},{NEW}", 2), (f"{NEW},{OLD}", 2), (NEW, 1)):
        monkeypatch.setenv("TERCET_SECRET", text)
        assert export("--client root --renew").exit_code == 0
        assert Path("certs/ca.crt").read_text().count("BEGIN CERTIFICATE") == count
        client_tls(client_world("test"), "certs", "root")  # verifies the chain


def test_export_names_what_a_rotation_ends_and_renews_the_browsers_file(monkeypatch):
    monkeypatch.setenv("TERCET_SECRET", OLD)
    export("--client app --client ops --browser")
    for_browser = Path("certs/app.p12").read_bytes()
    monkeypatch.setenv("TERCET_SECRET", f"{NEW},{OLD}")
    renewed = export("--client app --renew")
    assert renewed.exit_code == 0 and "ops.crt is from an earlier secret" in renewed.stderr
    assert Path("certs/app.p12").read_bytes() != for_browser
    assert export("--client ops").exit_code == 1


def test_export_creates_its_directory_and_names_no_key_of_the_ca(monkeypatch):
    monkeypatch.setenv("TERCET_SECRET", OLD)
    previous = os.umask(0)
    try:
        result = export("--client root --out new/certs")
    finally:
        os.umask(previous)
    assert "new/certs/ca.crt  " in result.stdout and "ca.key" not in result.stdout and not result.stderr
    assert os.stat("new/certs/ca.crt").st_mode & 0o777 == 0o644


def test_export_does_not_complete_a_key_of_another_ca(monkeypatch):
    monkeypatch.setenv("TERCET_SECRET", OLD)
    Path("ca.key").touch()
    assert "has another CA" in export("--client root --out .").output
    assert os.listdir() == ["ca.key"]


@pytest.mark.parametrize("other", ["with its key", "without its key", "another secret", "a bundle", "text"])
def test_export_never_replaces_another_ca(other, monkeypatch):
    ca = Path("certs/ca.crt")
    monkeypatch.setenv("TERCET_SECRET", NEW if other == "another secret" else OLD)
    if other == "another secret":
        export("--client first")
    else:
        CliRunner().invoke(commands.certs, ["--client", "first"])
        if other != "with its key":
            Path("certs/ca.key").unlink()
    if other == "a bundle":
        ca.write_bytes(ca.read_bytes() + find_secret({}, OLD).authorities()[0].pair.certificate)
    if other == "text":
        ca.write_text("not a certificate")
    before = ca.read_bytes()
    monkeypatch.setenv("TERCET_SECRET", OLD)
    result = export()
    assert result.exit_code == 1 and "has another CA than that of the secret" in result.output
    assert ca.read_bytes() == before and not Path("certs/root.crt").exists()


def test_export_needs_a_secret_and_issues_no_member(monkeypatch):
    assert "needs the cluster's secret in TERCET_SECRET" in export().output
    monkeypatch.setenv("TERCET_SECRET", OLD)
    assert "no --member" in export("--member n1=10.0.0.1 --client root").output
    misread = export(f"{OLD} --client root")
    assert misread.exit_code == 2 and OLD not in misread.output
    assert not Path("certs").exists()


# Cost.


def test_clients_with_equal_credentials_build_one_context(monkeypatch):
    monkeypatch.setenv("TERCET_SECRET", OLD)
    export("--client root --out counted")
    world = client_world("test")

    def context(**options):
        return tercet.connect("localhost:1", **options)._rpc.connector._dialer._credentials.context()

    for options in ({}, {"tls": "counted"}):
        assert context(**options) is context(**options)
    before = context(tls="counted")
    export("--client root --out counted --renew")
    assert context(tls="counted") is not before
    assert context(user="reader") is not context()
    # A context that trusts the system's CAs would not see them change.
    first, second = (ClientCredentials(world, ClientTls(), cached=world.cached).context() for _ in range(2))
    assert first is not second
