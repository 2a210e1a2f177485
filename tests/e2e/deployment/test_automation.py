"""Replay the steps of automation that was written for etcd, with real processes.

The steps are those of k0smotron 37bab484f4af, ClusterLabs/resource-agents 3caa03f3b6e6 and Kubespray
3d3302afa060. Each sequence also runs on etcd, with etcd's tools.
"""

from __future__ import annotations

import json
import shutil
import signal
import subprocess
from pathlib import Path

import pytest

from tercet.net.common.safeguards import VARIABLE

from tests.support.e2e.processes import (
    CTL,
    CTL_TIMEOUT_FLAGS,
    HOST,
    TIMEOUT,
    UTL,
    Cluster,
    Member,
    environment,
    wait_until,
)

#: The control, which shows that the scripts are correct.
ETCD = pytest.param(
    "etcd", marks=[pytest.mark.nightly, pytest.mark.needs("etcd37", "etcdctl37", "etcdutl37")]
)
pytestmark = [pytest.mark.costly, pytest.mark.parametrize("server", ["tercet", ETCD])]


class Deployment:
    """A cluster of one server, and the commands that scripts run against its first member."""

    def __init__(self, server: str, directory: Path, size: int) -> None:
        self.cluster = Cluster(directory, size)
        self.ctl_program = CTL
        self.utl_program = UTL
        if server == "etcd":
            self.ctl_program = ["etcdctl37"]
            self.utl_program = ["etcdutl37"]
            for member in self.cluster.members:
                member.program = ["etcd37"]

    def ctl(self, *arguments: str) -> str:
        """Return a command's output. Retry it, because membership changes wait for stable connections."""
        endpoint = self.cluster.members[0].endpoint
        argv = [*self.ctl_program, f"--endpoints={endpoint}", *CTL_TIMEOUT_FLAGS, *arguments]
        attempts = []

        def attempt() -> bool:
            attempts.append(
                subprocess.run(argv, capture_output=True, text=True, timeout=TIMEOUT, env=environment())
            )
            return attempts[-1].returncode == 0

        wait_until(lambda: str(attempts[-1]), attempt)
        return attempts[-1].stdout

    def member_ids(self) -> dict[str, str]:
        rows = json.loads(self.ctl("member", "list", "-w", "json"))["members"]
        return {url: f"{row['ID']:x}" for row in rows for url in row["peerURLs"]}

    def add(self, member: Member, *flags: str) -> None:
        self.ctl("member", "add", member.name, f"--peer-urls={peer_url(member)}", *flags)
        member.arguments.append("--initial-cluster-state=existing")

    def start(self, member: Member) -> None:
        member.start()
        self.cluster.wait_healthy([member])


def peer_url(member: Member) -> str:
    return f"http://{HOST}:{member.peer_port}"


def has_data(member: Member) -> bool:
    return (member.data_dir / "member/snap/db").is_file()


@pytest.mark.nightly
def test_k0smotron_replaces_a_member_only_if_its_volume_is_lost(server: str, tmp_path: Path) -> None:
    deployment = Deployment(server, tmp_path, 3)
    pod = deployment.cluster.members[-1]

    def start_pod() -> str:
        if not has_data(pod):
            deployment.ctl("member", "remove", deployment.member_ids()[peer_url(pod)])
            deployment.add(pod)
        deployment.start(pod)
        return deployment.member_ids()[peer_url(pod)]

    with deployment.cluster:
        initial_id = deployment.member_ids()[peer_url(pod)]
        pod.stop()
        assert start_pod() == initial_id
        pod.stop()
        shutil.rmtree(pod.data_dir)
        replacement_id = start_pod()
        assert replacement_id != initial_id
        pod.stop(signal.SIGKILL)
        assert start_pod() == replacement_id


@pytest.mark.nightly
def test_podman_etcd_fails_over_twice_to_the_same_node(
    server: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(VARIABLE, "force-once")
    deployment = Deployment(server, tmp_path, 2)
    survivor, fenced = deployment.cluster.members
    # The agent writes a configuration file, with which a member ignores all ETCD_* variables.
    names = [flag.removeprefix("--") for flag in survivor.arguments[::2]]
    settings: dict[str, object] = dict(zip(names, survivor.arguments[1::2], strict=True))
    settings["initial-cluster"] = f"{survivor.name}={peer_url(survivor)}"
    settings["force-new-cluster"] = True
    config_file = tmp_path / "failover.yaml"
    config_file.write_text(json.dumps(settings))

    def fail_over(value: str) -> None:
        deployment.ctl("put", "key", value)
        fenced.stop(signal.SIGKILL)
        survivor.stop()
        survivor.arguments = [f"--config-file={config_file}"]
        deployment.start(survivor)
        assert list(deployment.member_ids()) == [peer_url(survivor)]
        assert deployment.ctl("get", "key") == f"key\n{value}\n"

    with deployment.cluster:
        fail_over("first")
        deployment.add(fenced, "--learner")
        (fenced.data_dir / "member").rename(tmp_path / "archive")
        fenced.start()
        deployment.ctl("member", "promote", deployment.member_ids()[peer_url(fenced)])
        deployment.cluster.wait_healthy()
        fail_over("second")


def test_kubespray_recovers_a_lost_quorum_from_a_new_snapshot(
    server: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(VARIABLE, "stale-snapshot")
    deployment = Deployment(server, tmp_path, 2)
    survivor, broken = deployment.cluster.members
    snapshot = str(tmp_path / "snapshot.db")
    with deployment.cluster:
        deployment.ctl("put", "key", "value")
        broken.stop(signal.SIGKILL)
        deployment.ctl("snapshot", "save", snapshot)
        survivor.stop()
        shutil.rmtree(survivor.data_dir)
        identity = [
            f"--name={survivor.name}",
            f"--data-dir={survivor.data_dir}",
            f"--initial-cluster={survivor.name}={peer_url(survivor)}",
            f"--initial-advertise-peer-urls={peer_url(survivor)}",
            "--initial-cluster-token=recovered",
        ]
        restore = [*deployment.utl_program, "snapshot", "restore", snapshot, *identity]
        subprocess.run(restore, check=True, timeout=TIMEOUT, env=environment())
        survivor.arguments += identity
        deployment.start(survivor)
        assert has_data(survivor)

        shutil.rmtree(broken.data_dir)
        deployment.add(broken)
        deployment.start(broken)
        assert deployment.ctl("get", "key") == "key\nvalue\n"
