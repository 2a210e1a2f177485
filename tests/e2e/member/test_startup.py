"""Startup with a locked data directory, or after a crash during the first start or a restore."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.e2e.processes import (
    CTL_TIMEOUT_ENV,
    TIMEOUT,
    Cluster,
    Member,
    environment,
    free_ports,
    wait_until,
)
from tests.support.plugins.tiers import nightly_except

#: Paths that the first start of a member creates in its data directory, in order.
_FIRST_START_PATHS = ("member", "member/wal/lock", "member/wal/*.wal", "member/backend*")
#: Paths that a restore creates, in order.
_RESTORE_PATHS = ("member", "member/identity", "member/snap/db", "member/wal/*.wal")


def kill_when(process: subprocess.Popen[bytes], directory: Path, pattern: str) -> None:
    """Kill the process as soon as a path matches ``pattern``, unless it has already exited."""
    wait_until(
        f"{pattern} appears or the process exits",
        lambda: any(directory.glob(pattern)) or process.poll() is not None,
    )
    process.kill()
    process.wait()


@pytest.mark.costly
def test_second_process_on_a_data_directory_exits_and_the_first_serves(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        first = cluster.members[0]
        client, peer = free_ports(2)
        arguments = [
            word.replace(str(first.client_port), str(client)).replace(str(first.peer_port), str(peer))
            for word in first.arguments
        ]
        second = Member("second", client, peer, tmp_path, arguments)
        second.start()
        assert second.process is not None
        assert second.process.wait(TIMEOUT) == 1
        assert f"{first.data_dir} is in use by another process" in second.log
        assert first.process is not None
        assert f"\nProcess {first.process.pid} (python" in second.log
        assert "Traceback" not in second.log
        assert first.http("/v3/kv/put", {"key": "YQ==", "value": "MQ=="}) is not None
        first.stop()
        first.start()
        cluster.wait_healthy()
        assert first.http("/v3/kv/range", {"key": "YQ=="})["count"] == "1"


@pytest.mark.costly
@pytest.mark.parametrize("appearing", nightly_except(_FIRST_START_PATHS, ["member/wal/*.wal"]))
def test_member_killed_during_its_first_start_can_start_again(tmp_path: Path, appearing: str) -> None:
    cluster = Cluster(tmp_path)
    (member,) = cluster.members
    try:
        member.start()
        assert member.process is not None
        kill_when(member.process, member.data_dir, appearing)
        with cluster:
            assert member.http("/v3/kv/put", {"key": "YQ==", "value": "MQ=="}) is not None
            assert member.http("/v3/kv/range", {"key": "YQ=="})["count"] == "1"
            assert '"level":"error"' not in member.log
    finally:
        cluster.kill_all()


@pytest.fixture(scope="module")
def snapshot(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Create a snapshot with 50 keys."""
    directory = tmp_path_factory.mktemp("snapshot")
    with Cluster(directory / "source", token="old") as source:
        for number in range(50):
            body = {"key": f"a{number:03d}", "value": "eHh4"}
            assert source.members[0].http("/v3/kv/put", body) is not None
        done = tercetctl("--endpoints", source.endpoints, "snapshot", "save", str(directory / "snapshot.db"))
        assert done.wait(TIMEOUT) == 0
    return directory / "snapshot.db"


@pytest.mark.costly
@pytest.mark.parametrize("appearing", nightly_except(_RESTORE_PATHS, ["member/identity", "member/snap/db"]))
def test_interrupted_restore_is_never_served_as_complete(
    tmp_path: Path, snapshot: Path, appearing: str
) -> None:
    """A member either serves all keys or fails to start. A second restore into the directory fails."""
    target = Cluster(tmp_path / "target", token="new")
    (member,) = target.members
    peer = member.arguments[member.arguments.index("--initial-advertise-peer-urls") + 1]
    args = (
        "snapshot", "restore", str(snapshot), "--data-dir", str(member.data_dir), "--name", member.name,
        "--initial-cluster", f"{member.name}={peer}", "--initial-cluster-token", "new",
        "--initial-advertise-peer-urls", peer,
    )  # fmt: skip
    restoring = tercetctl(*args)
    kill_when(restoring, member.data_dir, appearing)
    began = any(path.name != "identity.tmp" for path in (member.data_dir / "member").glob("*"))
    if (member.data_dir / "member").exists():
        assert tercetctl(*args).wait(TIMEOUT) == 1
    try:
        member.start()
        assert member.process is not None
        wait_until("the member serves or exits", lambda: member.healthy() or not member.running())
        if member.running():
            found = member.http("/v3/kv/range", {"key": "AA==", "range_end": "AA==", "count_only": True})
            assert found.get("count") == "50" or not began
        else:
            assert member.process.returncode == 1
            assert "is incomplete: move it aside and restore again" in member.log
            assert "Traceback" not in member.log
    finally:
        target.kill_all()


def tercetctl(*args: str) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        [sys.executable, "-m", "tercet.net.cli.ctl", *args],
        stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, env=environment() | CTL_TIMEOUT_ENV,
    )  # fmt: skip
