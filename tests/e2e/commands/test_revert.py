"""``tercetctl revert`` as a process. Every test runs against Tercet and etcd 3.4 to 3.7."""

from __future__ import annotations

import json
import os
import pty
import subprocess
from base64 import b64decode, b64encode
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.e2e.etcd_servers import cluster_of, etcd_cases
from tests.support.e2e.processes import CTL, CTL_TIMEOUT_FLAGS, TIMEOUT, Cluster, environment

pytestmark = [pytest.mark.costly, pytest.mark.needs("etcdctl")]


@pytest.fixture(scope="module", params=["tercet", *etcd_cases(in_ci=[])])
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    configured = cluster_of(request.param, tmp_path_factory.mktemp("revert"))
    configured.members[0].arguments += ["--max-txn-ops=5", "--max-request-bytes=100000"]
    with configured as running:
        yield running


def command(cluster: Cluster, *arguments: str) -> list[str]:
    return [*CTL, *CTL_TIMEOUT_FLAGS, "--endpoints", cluster.endpoints, *arguments]


def ctl(cluster: Cluster, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        command(cluster, *arguments),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        env=environment(),
    )


def put(cluster: Cluster, key: bytes, value: bytes, lease: int = 0) -> int:
    """Put a key, and return the revision."""
    body = {"key": b64encode(key).decode(), "value": b64encode(value).decode(), "lease": lease}
    return int(cluster.members[0].http("/v3/kv/put", body)["header"]["revision"])


def content(cluster: Cluster, prefix: str, revision: int = 0) -> dict[bytes, tuple[str, int]]:
    response = json.loads(cluster.etcdctl("get", prefix, "--prefix", f"--rev={revision}", "-w", "json"))
    entries = response.get("kvs", [])
    return {b64decode(entry["key"]): (entry.get("value", ""), entry.get("lease", 0)) for entry in entries}


def test_prefix_is_restored_within_the_limits_of_the_server_but_only_with_yes(cluster: Cluster) -> None:
    put(cluster, b"a/\xff\0", b"")
    for number in range(20):
        before = put(cluster, b"a/%02d" % number, bytes([number]) * (90_000 if number > 11 else 1))
    cluster.etcdctl("del", "a/", "--prefix")
    put(cluster, b"a/00", b"changed")
    put(cluster, b"a/new", b"created")
    damaged = content(cluster, "a/")

    preview = ctl(cluster, "revert", "a/", f"--to-revision={before}")
    assert preview.returncode == 128, preview.stderr
    assert f"  DELETE 1 key that did not exist at revision {before}\n" in preview.stdout
    assert content(cluster, "a/") == damaged

    done = ctl(cluster, "revert", "a/", f"--to-revision={before}", "--yes")
    assert done.returncode == 0, done.stderr
    assert content(cluster, "a/") == content(cluster, "a/", before)


@pytest.mark.parametrize(("answer", "status", "keys"), [("yes", 7, [b"kept", b"plain"]), ("", 5, [b"kept"])])
def test_changes_at_the_prompt_are_kept(
    cluster: Cluster, answer: str, status: int, keys: list[bytes]
) -> None:
    cluster.members[0].http("/v3/lease/grant", {"ID": status, "TTL": 3600})
    put(cluster, b"b/leased", b"old", lease=status)
    for name in (b"plain", b"kept", b"deleted"):
        before = put(cluster, b"b/" + name, b"old")
    cluster.etcdctl("del", "b/", "--prefix")
    keyboard, terminal = pty.openpty()
    arguments = command(cluster, "revert", "b/", f"--to-revision={before}")
    with subprocess.Popen(arguments, stdin=terminal, stdout=subprocess.PIPE, env=environment()) as process:
        try:
            assert process.stdout is not None
            assert any(b"--keep-changes-after" in line for line in process.stdout)
            put(cluster, b"b/kept", b"new")
            put(cluster, b"b/deleted", b"new")
            cluster.etcdctl("del", "b/deleted")
            cluster.etcdctl("lease", "revoke", str(status))
            os.write(keyboard, f"{answer}\n".encode())
            assert process.wait(TIMEOUT) == status
        finally:
            process.kill()
            os.close(keyboard)
            os.close(terminal)
    assert list(content(cluster, "b/")) == [b"b/" + key for key in keys]
    assert cluster.etcdctl("get", "b/kept", "--print-value-only") == "new\n"


def test_compacted_revision_is_restored_from_a_snapshot(cluster: Cluster, tmp_path: Path) -> None:
    cluster.members[0].http("/v3/lease/grant", {"ID": 2, "TTL": 3600})
    put(cluster, b"c/leased", b"old", lease=2)
    before = put(cluster, b"c/plain", b"old")
    put(cluster, b"c/plain", b"newer")
    backup = str(tmp_path / "backup.db")
    assert ctl(cluster, "snapshot", "save", backup).returncode == 0
    cluster.etcdctl("lease", "revoke", "2")
    cluster.etcdctl("del", "c/", "--prefix")
    latest = put(cluster, b"other", b"")
    cluster.etcdctl("compact", str(latest))

    failed = ctl(cluster, "revert", "c/", f"--to-revision={before}", "--yes")
    assert failed.returncode == 1
    assert f"the oldest available revision is {latest}." in failed.stderr

    done = ctl(cluster, "revert", "c/", f"--to-revision={before}", "--from-snapshot", backup, "--yes")
    assert done.returncode == 7, done.stderr
    assert 'leave "c/leased": belongs to lease 0000000000000002\n' in done.stdout
    assert cluster.etcdctl("get", "c/", "--prefix") == "c/plain\nold\n"
