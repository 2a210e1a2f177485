"""``tercet campaign run --endpoints`` on a member that requires client certificates and a login."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import trio
from click.testing import CliRunner, Result

from tercet.core.rpc_errors import INVALID_AUTH_TOKEN, PERMISSION_DENIED
from tercet.core.wire.proto import auth_pb2
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.jepsen_like.campaign.plan import Record, RunResult, check_run
from tercet.jepsen_like.campaign_command import campaign
from tercet.jepsen_like.history.format import Operation
from tercet.jepsen_like.real import external_cluster
from tercet.jepsen_like.real.processes import ProcessCluster
from tercet.net.client.rpc.client import RpcClient, open_client
from tercet.net.real.world import real_world
from tercet.net.tls.settings import ClientTls
from tercet.sim.faults.operator import call_unary

PASSWORD = "never-stored-9f3a"
TOKEN_SECONDS = 3
#: A workload that fails after it has proved that it can write.
FAILING = """
async def client(db, rng):
    await db.put("key", "value")

async def check(db):
    assert await db.get("key") != "value", "the write has succeeded"
"""


class TlsCluster(ProcessCluster):
    def url(self, name: str) -> str:
        return super().url(name).replace("http://", "https://")


class Member(NamedTuple):
    """A member. ``writer`` may use the campaign's keys, ``reader`` may only read them, ``guest`` neither."""

    url: str
    certs: Path

    def tls_flags(self, user: str) -> list[str]:
        return [
            f"--cacert={self.certs}/ca.crt",
            f"--cert={self.certs}/{user}.crt",
            f"--key={self.certs}/{user}.key",
        ]

    def client(self, login: tuple[str, str] | None = None) -> RpcClient:
        tls = ClientTls(
            ca_file=f"{self.certs}/ca.crt",
            cert_file=f"{self.certs}/root.crt",
            key_file=f"{self.certs}/root.key",
        )
        world = real_world("test", write_log=lambda line: None)
        return open_client(world, (self.url,), tls=tls, login=login, request_timeout=60)

    def run(self, folder: Path, *flags: str, workload: str = "register", seconds: float = 2.0) -> Result:
        """Run one seed against an endpoint without a scheme.

        On a busy host, a shorter run can end before its first operation, and its verdict is then unknown.
        """
        endpoint = self.url.removeprefix("https://")
        common = ["--seeds=1..1", f"--seconds={seconds}", f"--workload={workload}", f"--folder={folder}"]
        return CliRunner().invoke(campaign, ["run", f"--endpoints={endpoint}", *common, *flags])


async def enable_auth(member: Member) -> None:
    async with member.client() as client:
        await client.get(b"ready")
        for name in ("root", "writer", "reader", "guest"):
            await call_unary(client, "Auth/UserAdd", rpc.AuthUserAddRequest(name=name, password=PASSWORD))
            await call_unary(client, "Auth/RoleAdd", rpc.AuthRoleAddRequest(name=name))
            await call_unary(client, "Auth/UserGrantRole", rpc.AuthUserGrantRoleRequest(user=name, role=name))
        for name, kind in (("writer", auth_pb2.Permission.READWRITE), ("reader", auth_pb2.Permission.READ)):
            permission = auth_pb2.Permission(permType=kind, key=b"tercet/", range_end=b"tercet0")
            request = rpc.AuthRoleGrantPermissionRequest(name=name, perm=permission)
            await call_unary(client, "Auth/RoleGrantPermission", request)
        await call_unary(client, "Auth/AuthEnable", rpc.AuthEnableRequest())


async def token_of(member: Member, user: str) -> str:
    async with member.client((user, PASSWORD)) as client:
        await client.log_in()
    return dict(client.metadata)["token"]


@pytest.fixture(
    scope="module",
    params=[
        pytest.param((), id="tercet", marks=pytest.mark.costly),
        pytest.param(("etcd37",), id="etcd", marks=[pytest.mark.needs("etcd37"), pytest.mark.nightly]),
    ],
)
def member(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Member]:
    directory = tmp_path_factory.mktemp("secured")
    users = ["--client=root", "--client=writer", "--client=guest"]
    create = [sys.executable, "-m", "tercet", "certs", "--member=n1=127.0.0.1", *users]
    subprocess.run(create, cwd=directory, check=True, capture_output=True)
    certs = directory / "certs"
    (directory / "jwt.key").write_text("k" * 32)
    flags = (
        f"--cert-file={certs}/n1.crt",
        f"--key-file={certs}/n1.key",
        f"--trusted-ca-file={certs}/ca.crt",
        "--client-cert-auth",
        "--bcrypt-cost=4",
        # Unlike a simple token, a JWT expires even while a client uses it.
        f"--auth-token=jwt,priv-key={directory}/jwt.key,sign-method=HS256,ttl={TOKEN_SECONDS}s",
    )
    with TlsCluster(directory, 1, flags, request.param) as cluster:
        cluster.start("n1", cluster.names)
        secured = Member(cluster.url("n1"), certs)
        trio.run(enable_auth, secured)
        yield secured


def test_certificate_names_the_user(member: Member, tmp_path: Path) -> None:
    result = member.run(tmp_path, *member.tls_flags("writer"))
    assert result.exit_code == 0, result.output


def test_clients_renew_tokens_that_expire_during_the_run(
    member: Member, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    operations: list[Operation] = []

    def check_and_keep(*arguments: Any) -> tuple[RunResult, Record]:
        outcome, record = check_run(*arguments)
        operations.extend(record.history.operations)
        return outcome, record

    monkeypatch.setattr(external_cluster, "check_run", check_and_keep)
    flags = [*member.tls_flags("guest"), f"--user=writer:{PASSWORD}"]
    result = member.run(tmp_path, *flags, workload="watch", seconds=TOKEN_SECONDS + 0.5)
    assert result.exit_code == 0, result.output
    errors = {operation.error for operation in operations}
    assert "" in errors
    assert errors.isdisjoint((INVALID_AUTH_TOKEN.message, PERMISSION_DENIED.message))


def test_token_that_cannot_be_renewed_gives_no_verdict(member: Member, tmp_path: Path) -> None:
    token = trio.run(token_of, member, "writer")
    flags = [*member.tls_flags("guest"), f"--auth-jwt-token={token}"]
    result = member.run(tmp_path, *flags, seconds=TOKEN_SECONDS + 1)
    assert result.exit_code == 2, result.output
    assert "invalid auth token; pass an --auth-jwt-token that outlasts the campaign" in result.output
    assert token not in result.output


@pytest.mark.parametrize(
    ("login", "advice"),
    [
        ("writer:wrong", "check --user and --password"),
        (f"reader:{PASSWORD}", "role grant-permission ROLE --prefix readwrite tercet/"),
        (f"guest:{PASSWORD}", "role grant-permission ROLE --prefix readwrite tercet/"),
    ],
)
def test_denied_access_names_the_next_step(member: Member, tmp_path: Path, login: str, advice: str) -> None:
    result = member.run(tmp_path, *member.tls_flags("root"), f"--user={login}")
    assert result.exit_code == 2, result.output
    assert "cannot use the cluster" in result.output
    assert advice in result.output


def test_unknown_authority_names_the_next_step(member: Member, tmp_path: Path) -> None:
    result = member.run(tmp_path, "--insecure-transport=false")
    assert result.exit_code == 2, result.output
    assert "certificate verify failed" in result.output
    assert "needs --cacert" in result.output


def test_stored_run_has_no_secret_and_replays_with_the_variables(member: Member, tmp_path: Path) -> None:
    workload = tmp_path / "failing.py"
    workload.write_text(FAILING)
    folder = tmp_path / "runs"
    tls_flags = member.tls_flags("guest")
    first = member.run(folder, *tls_flags, "--user=writer", f"--password={PASSWORD}", workload=str(workload))
    assert first.exit_code == 1, first.output

    replay = ["replay", str(folder / "seed-1"), f"--trust={workload}", *tls_flags]
    variables = {"ETCDCTL_USER": f"writer:{PASSWORD}"}
    untrusted = CliRunner().invoke(campaign, replay, env=variables)
    assert "nothing was run" in untrusted.output
    again = CliRunner().invoke(campaign, [*replay, f"--trust={member.url}"], env=variables)
    assert again.exit_code == 1, again.output
    assert "the write has succeeded" in again.output

    stored = b"".join(path.read_bytes() for path in folder.rglob("*") if path.is_file())
    everything = stored + (first.output + again.output).encode()
    assert member.url.encode() in stored
    assert PASSWORD.encode() not in everything
    assert b"PRIVATE KEY" not in everything
    assert b"eyJhbGci" not in everything  # the start of every JWT


@pytest.mark.parametrize(
    ("arguments", "variables", "message"),
    [
        ([f"--user=a:{PASSWORD}"], {}, "--user applies only to runs against an existing cluster"),
        ([f"--endpoints=a:{PASSWORD}@host:1"], {}, "must not contain a user or a password"),
        ([f"--endpoints=a:{PASSWORD},b@host:1"], {}, "must not contain a user or a password"),
        (["--endpoints=host"], {}, "need http://host:port"),
        (["--endpoints=host:1", "--cacert=missing.crt"], {}, "missing.crt"),
        (["--endpoints=host:1", "--insecure-transport=maybe"], {}, "maybe"),
        (["--endpoints=host:1", "--user=a:b"], {"ETCDCTL_USER": "c"}, "both --user and ETCDCTL_USER are set"),
    ],
)
def test_wrong_options_are_usage_errors(
    arguments: list[str], variables: dict[str, str], message: str
) -> None:
    result = CliRunner().invoke(campaign, ["run", *arguments], env=variables)
    assert result.exit_code == 2, result.output
    assert message in result.output
    assert PASSWORD not in result.output
