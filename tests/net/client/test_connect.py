"""``tercet.connect`` on real sockets: TLS variables, causes of failures, and hosts with several addresses."""

from __future__ import annotations

import os
import socket
from collections.abc import AsyncIterator
from contextlib import ExitStack, nullcontext
from itertools import product
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.abc
from click.testing import CliRunner

import tercet
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.real.world import RealNetwork
from tercet.net.tls import commands

from tests.support.e2e.processes import TIMEOUT, free_ports
from tests.support.net.tls.certificates import Authority


@pytest.fixture
async def tls_endpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[str]:
    """Run a member that requires client certificates, and set the variables that let a client connect."""
    authority = Authority(tmp_path)
    server, client = authority.sign("server", hosts=["127.0.0.1"]), authority.sign("client")
    for name, value in (("CACERT", authority.file), ("CERT", client.cert_file), ("KEY", client.key_file)):
        monkeypatch.setenv(f"ETCDCTL_{name}", value)
    endpoint, peer = (f"127.0.0.1:{port}" for port in free_ports(2))
    async with tercet.member(  # type: ignore[call-arg]
        "n1", data_dir=tmp_path / "n1", initial_cluster=f"n1=http://{peer}", log_level="fatal",
        listen_client_urls=f"https://{endpoint}", cert_file=server.cert_file, key_file=server.key_file,
        trusted_ca_file=authority.file,
    ):  # fmt: skip
        yield endpoint


async def put(endpoint: str, timeout: float = TIMEOUT, **options: Any) -> int:
    async with tercet.connect(endpoint, timeout=timeout, **options) as db:
        return await db.put("a", "1")


async def assert_unreachable(endpoint: str, cause: str) -> None:
    """Check the cause. A busy host may time out before the handshake fails; then use a longer timeout."""
    for timeout in (0.1, 1, 10):
        with pytest.raises(tercet.Unreachable) as caught:
            await put(endpoint, timeout)
        if "no response" not in str(caught.value):
            break
    caught.match(cause)


@pytest.mark.costly
async def test_tls_variables_apply_and_failures_are_definite_with_a_cause(
    tls_endpoint: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = await put(tls_endpoint)
    with pytest.raises(OSError, match="typo"):
        tercet.connect(tls_endpoint, cacert="typo.pem")
    files = {name: os.environ[f"ETCDCTL_{name.upper()}"] for name in ("cacert", "cert", "key")}
    monkeypatch.delenv("ETCDCTL_CACERT")
    await assert_unreachable(tls_endpoint, "certificate verify failed")
    monkeypatch.setenv("ETCDCTL_INSECURE_SKIP_TLS_VERIFY", "true")
    await put(tls_endpoint)
    monkeypatch.delenv("ETCDCTL_CERT")
    monkeypatch.delenv("ETCDCTL_KEY")
    await assert_unreachable(tls_endpoint, "certificate required")
    monkeypatch.delenv("ETCDCTL_INSECURE_SKIP_TLS_VERIFY")
    await assert_unreachable(tls_endpoint, "no HTTP/2 handshake")  # plaintext
    monkeypatch.setenv("ETCDCTL_INSECURE_TRANSPORT", "false")
    await assert_unreachable(tls_endpoint, "certificate verify failed")
    assert await put(tls_endpoint, **files) == first + 2


async def enable_authentication(db: tercet.Client) -> None:
    """Add the users "root" and "app", both with the password "p". The latter has no role."""
    for method, request in [
        ("UserAdd", rpc.AuthUserAddRequest(name="root", password="p")),
        ("UserAdd", rpc.AuthUserAddRequest(name="app", password="p")),
        ("UserGrantRole", rpc.AuthUserGrantRoleRequest(user="root", role="root")),
        ("AuthEnable", rpc.AuthEnableRequest()),
    ]:
        await db._rpc.call(f"/etcdserverpb.Auth/{method}", request, bytes)


async def test_client_takes_the_intended_credentials(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    secret = {"TERCET_SECRET": "5e" * 32}
    export = ["--from-secret", "--client=root", f"--out={tmp_path}/certs"]
    assert CliRunner().invoke(commands.certs, export, env=secret).exit_code == 0
    files = {"CACERT": "ca.crt", "CERT": "root.crt", "KEY": "root.key"}
    as_root = {f"ETCDCTL_{name}": str(tmp_path / "certs" / file) for name, file in files.items()}
    # The variables, the arguments, and the error.
    cases: list[tuple[dict[str, str], dict[str, Any], str]] = [
        (secret, {}, ""),
        (secret | {"ETCDCTL_INSECURE_TRANSPORT": "false"}, {}, ""),
        (secret | {"ETCDCTL_USER": "app"}, {}, "permission denied"),
        (secret | {"ETCDCTL_USER": "app:p"}, {}, "permission denied"),
        (secret | {"ETCDCTL_USER": "root:wrong"}, {}, "authentication failed"),
        (as_root | {"TERCET_SECRET": "5f" * 32}, {}, ""),
        (as_root, {"user": "app"}, "authentication failed"),  # it must not become the certificate's user
        (as_root, {"secret": secret["TERCET_SECRET"], "user": "app"}, "permission denied"),
        ({}, {"tls": tmp_path / "certs", "user": "root"}, ""),
        ({}, {"tls": tmp_path / "certs", "user": "app", "password": "p"}, "permission denied"),
    ]
    endpoint = f"127.0.0.1:{free_ports(1)[0]}"
    flags: Any = {"listen_client_urls": f"http://{endpoint}", "listen_peer_urls": [], "bcrypt_cost": 4}
    flags |= {"data_dir": tmp_path / "n1", "secret": secret["TERCET_SECRET"], "timeout": TIMEOUT}
    async with tercet.member("n1", **flags) as db:
        await enable_authentication(db)
        for variables, options, error in cases:
            with monkeypatch.context() as patch:
                for name, value in variables.items():
                    patch.setenv(name, value)
                with pytest.raises(tercet.Rejected, match=error) if error else nullcontext():
                    await put(endpoint, **options)


async def test_embedded_client_with_a_secret_is_root_only_without_a_user(tmp_path: Path) -> None:
    flags: Any = {"listen_client_urls": [], "listen_peer_urls": [], "bcrypt_cost": 4}
    flags |= {"data_dir": tmp_path / "n1", "secret": "5e" * 32, "timeout": TIMEOUT}
    async with tercet.member("n1", **flags) as db:
        await enable_authentication(db)
        await db.put("a", "1")
    async with tercet.member("n1", user="app", **flags) as db:
        with pytest.raises(tercet.Rejected, match="permission denied"):
            await db.put("a", "2")


@pytest.mark.parametrize(
    ("first", "second"),
    [("secret", "tls"), *product(("secret", "tls"), ("cacert", "cert", "key", "insecure_skip_tls_verify"))],
)
def test_no_credential_overrides_another_silently(first: str, second: str) -> None:
    values: dict[str, Any] = {"secret": "5e" * 32, "insecure_skip_tls_verify": True}
    with pytest.raises(ValueError, match=f"{first}= replaces"):
        tercet.connect(**{name: values.get(name, "path") for name in (first, second)})


def test_text_does_not_turn_off_the_verification() -> None:
    with pytest.raises(TypeError, match="insecure_skip_tls_verify"):
        tercet.connect("db:2379", insecure_skip_tls_verify="false")  # type: ignore[arg-type]


def test_simulation_ignores_the_secret() -> None:
    async def test(_: tercet.SimulatedWorld) -> None:
        tercet.connect("db:2379", secret="malformed")

    tercet.SimulatedWorld(1, clients=0).run(test)


def test_invalid_settings_are_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ValueError, match="at least one endpoint"):
        tercet.connect([])
    with pytest.raises(OSError, match="typo"):
        tercet.connect("db:2379", cacert="typo.pem")
    tercet.connect("http://db:2379", cacert="typo.pem")  # it does not use the file
    monkeypatch.setenv("ETCDCTL_INSECURE_TRANSPORT", "maybe")
    with pytest.raises(ValueError, match="ETCDCTL_INSECURE_TRANSPORT must be true or false"):
        tercet.connect_sync()


class Resolver(trio.abc.HostnameResolver):
    """Resolves every name to the given addresses."""

    def __init__(self, *addresses: tuple[str, int]) -> None:
        self._addresses = addresses

    async def getaddrinfo(self, *_: Any, **__: Any) -> Any:
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", address) for address in self._addresses]

    async def getnameinfo(self, *_: Any) -> Any:
        raise socket.gaierror


async def test_address_that_drops_packets_does_not_delay_the_next_one() -> None:
    with ExitStack() as stack:
        full, alive = (stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0)) for _ in "ab")
        stack.enter_context(socket.create_connection(full.getsockname()))  # further SYNs are dropped
        trio.socket.set_custom_hostname_resolver(Resolver(full.getsockname(), alive.getsockname()))
        with trio.fail_after(TIMEOUT):
            (await RealNetwork().connect("store.test", 2379)).close()
        alive.setblocking(False)
        alive.accept()[0].close()


async def test_client_moves_on_from_an_address_that_accepts_but_never_responds(tmp_path: Path) -> None:
    port, peer = free_ports(2)
    flags = {
        "initial_cluster": f"n1=http://127.0.0.1:{peer}",
        "listen_client_urls": f"http://127.0.0.1:{port}",
    }
    with socket.create_server(("127.0.0.1", 0)) as silent:
        async with tercet.member("n1", data_dir=tmp_path / "n1", **flags) as db:
            trio.socket.set_custom_hostname_resolver(Resolver(silent.getsockname(), ("127.0.0.1", port)))
            await put("store.test:2379")
            assert await db.get("a") == "1"
