"""``tercetctl snapshot save`` against real members that lose their quorum."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tercet.net.common.safeguards import VARIABLE

from tests.support.e2e.console_page import put
from tests.support.e2e.etcd_servers import cluster_of, etcd_cases
from tests.support.e2e.processes import (
    CTL,
    CTL_TIMEOUT_FLAGS,
    HOST,
    TIMEOUT,
    Cluster,
    Member,
    environment,
    free_ports,
)

pytestmark = pytest.mark.costly


def save(member: Member, file: Path, *flags: str) -> subprocess.CompletedProcess[str]:
    argv = [*CTL, f"--endpoints={member.endpoint}", "snapshot", "save", str(file), *flags]
    return subprocess.run(argv, capture_output=True, text=True, timeout=TIMEOUT, env=environment())


def lose_quorum(member: Member) -> None:
    """Add a second voter that never starts."""
    assert member.http("/v3/cluster/member/add", {"peerURLs": [f"http://{HOST}:{free_ports(1)[0]}"]})


@pytest.mark.parametrize("server", ["tercet", *etcd_cases(["etcd37"], in_ci=[])])
def test_save_without_a_quorum_fails_and_keeps_the_earlier_file(server: str, tmp_path: Path) -> None:
    file = tmp_path / "a.db"
    with cluster_of(server, tmp_path / "members") as cluster:
        [member] = cluster.members
        put(member, "key", "old")
        assert save(member, file, *CTL_TIMEOUT_FLAGS).returncode == 0
        earlier = file.read_bytes()
        revision = put(member, "key", "new")
        lose_quorum(member)
        failed = save(member, file)
        assert (failed.returncode, failed.stdout) == (5, "")
        assert list(tmp_path.glob("a.db*")) == [file]
        assert file.read_bytes() == earlier
        stale = save(member, file, "--allow-stale", *CTL_TIMEOUT_FLAGS)
        assert stale.stdout.splitlines()[-1].startswith(f"Revision {revision}, possibly stale"), stale.stderr


def test_corrupt_member_is_saved_only_on_request(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "a.db"
    with Cluster(tmp_path / "members") as cluster:
        [member] = cluster.members
        member_id = member.status()["header"]["member_id"]
        member.http(
            "/v3/maintenance/alarm", {"action": "ACTIVATE", "alarm": "CORRUPT", "memberID": member_id}
        )
        monkeypatch.setenv(VARIABLE, "stale-snapshot")
        failed = save(member, file, *CTL_TIMEOUT_FLAGS)
        assert failed.returncode == 5
        assert "this member is corrupt" in failed.stderr
        assert not list(tmp_path.glob("a.db*"))
        assert save(member, file, "--allow-stale", *CTL_TIMEOUT_FLAGS).returncode == 0
        monkeypatch.setenv(VARIABLE, "corrupt-snapshot")
        assert save(member, file, *CTL_TIMEOUT_FLAGS).returncode == 0
