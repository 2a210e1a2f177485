"""``tercet top`` against a real member with authentication."""

from __future__ import annotations

from collections.abc import Iterator
from urllib.request import urlopen

import pytest
from click.testing import CliRunner, Result

from tercet import LocalCluster
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.cli.ctl import top
from tercet.net.cli.ctl.blocking_client import call_once
from tercet.net.cli.ctl.settings import Settings

from tests.support.e2e.processes import TIMEOUT, Cluster, wait_until


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("login"), flags=["--bcrypt-cost=4"]) as running:
        member = running.members[0]
        assert member.http("/v3/auth/user/add", {"name": "root", "password": "se:cret"})
        assert member.http("/v3/auth/user/grant", {"user": "root", "role": "root"})
        assert member.http("/v3/auth/enable", {})
        yield running


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(top, "ONCE_TIMEOUT_SECONDS", TIMEOUT)


def run_top(cluster: Cluster, flags: str, typed: str = "") -> Result:
    return CliRunner().invoke(top.top, [f"--endpoints={cluster.endpoints}", *flags.split()], input=typed)


@pytest.mark.parametrize(
    ("flags", "typed"),
    [("--user=root:se:cret", ""), ("--user=root --password=se:cret", ""), ("--user=root", "se:cret\n")],
)
def test_top_logs_in(cluster: Cluster, flags: str, typed: str) -> None:
    result = run_top(cluster, flags, typed)
    assert result.exit_code == 0, result.output
    assert "leader" in result.output


@pytest.mark.parametrize(("flags", "reason"), [("", "pass --user"), ("--user=root:x", "invalid user ID")])
def test_top_says_why_it_is_not_logged_in(cluster: Cluster, flags: str, reason: str) -> None:
    result = run_top(cluster, flags)
    assert result.exit_code == 1
    assert result.output.startswith("Request rejected: ")
    assert reason in " ".join(result.output.split())


def test_poller_that_knows_the_members_reports_a_rejection(cluster: Cluster) -> None:
    root = Settings((cluster.endpoints,), TIMEOUT, None, ("root", "se:cret"))
    poller = top.StatusPoller(root)
    assert poller.poll().health().leader
    # The same state as after a change of the password, which also invalidates the token.
    poller._settings = root._replace(login=None, token="expired.1")
    poller._login = ("root", "old")
    status = poller.poll()
    assert status.is_rejected
    assert not status.members  # otherwise they are shown as unreachable


def test_poller_replaces_an_invalid_token_and_keeps_the_new_one(cluster: Cluster) -> None:
    def logins() -> list[str]:
        with urlopen(f"http://{cluster.endpoints}/metrics", timeout=TIMEOUT) as response:
            lines = response.read().decode().splitlines()
        return [line for line in lines if 'grpc_method="Authenticate"' in line]

    settings = Settings((cluster.endpoints,), TIMEOUT, None, ("root", "se:cret"), token="expired.1")
    poller = top.StatusPoller(settings)
    assert poller.poll().health().leader
    before = logins()
    assert before
    assert poller.poll().health().leader
    assert logins() == before


@pytest.mark.costly
def test_poller_logs_in_at_another_member_if_the_first_is_cut_off() -> None:
    with LocalCluster(flags=["--bcrypt-cost=4"]) as local:
        leader = local.leader
        isolated = next(name for name in local.members if name != leader)
        others = tuple(local.endpoint(name) for name in local.members if name != isolated)
        admin = Settings(others, TIMEOUT, None, None)
        user = rpc.AuthUserAddRequest(name="root", password="secret")
        call_once(admin, "/etcdserverpb.Auth/UserAdd", user, rpc.AuthUserAddResponse)
        grant = rpc.AuthUserGrantRoleRequest(user="root", role="root")
        call_once(admin, "/etcdserverpb.Auth/UserGrantRole", grant, rpc.AuthUserGrantRoleResponse)
        call_once(admin, "/etcdserverpb.Auth/AuthEnable", rpc.AuthEnableRequest(), rpc.AuthEnableResponse)
        anonymous = Settings((local.endpoint(isolated),), TIMEOUT, None, None)
        wait_until("the member requires a login", lambda: top.StatusPoller(anonymous).poll().is_rejected)

        local.cut(isolated)
        settings = Settings((local.endpoint(isolated), *others), 1.0, None, ("root", "secret"))

        def first_poll() -> top.ClusterStatus | None:
            status = top.StatusPoller(settings).poll()
            return status if status.health().accepts_writes else None

        # Each attempt is a first poll, as with --once. Only a busy machine needs more than one.
        status = wait_until("a first poll finds the quorum", first_poll)
        assert "tercetutl recover" not in " ".join(status.errors.values())
