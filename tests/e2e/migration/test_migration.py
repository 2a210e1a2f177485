"""Migration between Tercet and etcd 3.5, 3.6 and 3.7, in both directions. See ``test_adoption`` for 3.4."""

from __future__ import annotations

import json
import signal
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from tercet.net.real.launch import TERCET

from tests.support.e2e.differential import KEYS, Server
from tests.support.e2e.etcd_servers import cluster_of, etcd_case, etcd_cases
from tests.support.e2e.processes import TIMEOUT, UTL, Cluster

pytestmark = [pytest.mark.needs("etcdctl"), pytest.mark.costly]

RELEASES = ("etcd35", "etcd36", "etcd37")
ROOT = ("--user", "root:secret")
FAST_LOGIN = "--bcrypt-cost=4"


def populate(cluster: Cluster) -> None:
    """Write a history with a compaction, a lease and a user, and enable authentication."""
    lease = cluster.etcdctl("lease", "grant", "600").split()[1]
    for command in ("put a 1", "put a 2", "put b 1", "del b", "compaction 3", f"put leased x --lease={lease}",
                    "user add root:secret", "auth enable"):  # fmt: skip
        cluster.etcdctl(*command.split())


def contents(cluster: Cluster) -> list[object]:
    """Return the keys, the revision, the leases, the users and the roles."""
    keys = json.loads(cluster.etcdctl(*ROOT, "get", "", "--prefix", "-w", "json"))
    lists = [cluster.etcdctl(*ROOT, kind, "list") for kind in ("lease", "user", "role")]
    return [keys["kvs"], keys["header"]["revision"], *lists]


def restore(program: list[str], snapshot: Path, cluster: Cluster) -> None:
    """Restore a one-member cluster into an existing, empty directory."""
    (member,) = cluster.members
    member.data_dir.mkdir()
    names = (
        "--name",
        "--data-dir",
        "--initial-cluster",
        "--initial-cluster-token",
        "--initial-advertise-peer-urls",
    )
    flags = [f"{name}={member.arguments[member.arguments.index(name) + 1]}" for name in names]
    subprocess.run([*program, "snapshot", "restore", snapshot, *flags], check=True, timeout=TIMEOUT)


def assert_serves(cluster: Cluster, expected: list[object]) -> None:
    with cluster:
        assert contents(cluster) == expected
        assert cluster.etcdctl(*ROOT, "put", "after", "1") == "OK\n"
        assert cluster.etcdctl(*ROOT, "member", "list").count(", started, n1, ") == 1
        assert "user name is empty" in cluster.etcdctl("get", "a", check=False)


@pytest.fixture(scope="module")
def tercet_snapshot(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, list[object]]:
    """Return a snapshot file of Tercet and its contents."""
    directory = tmp_path_factory.mktemp("source")
    with Cluster(directory, flags=[FAST_LOGIN]) as source:
        populate(source)
        source.etcdctl(*ROOT, "snapshot", "save", str(directory / "saved.db"))
        return directory / "saved.db", contents(source)


@pytest.mark.parametrize(
    ("release", "program"),
    [
        *(etcd_case(release, UTL) for release in RELEASES),
        pytest.param("etcd37", ["etcdutl37"], id="etcdutl37", marks=pytest.mark.needs("etcd37", "etcdutl37")),
    ],
)
def test_etcd_elects_a_leader_on_a_restored_tercet_snapshot(
    tmp_path: Path, tercet_snapshot: tuple[Path, list[object]], release: str, program: list[str]
) -> None:
    target = cluster_of(release, tmp_path)
    restore(program, tercet_snapshot[0], target)
    assert_serves(target, tercet_snapshot[1])


@pytest.mark.parametrize("release", etcd_cases(RELEASES, in_ci=["etcd37"]))
def test_tercet_starts_on_the_snapshot_and_on_the_directory_of_a_killed_etcd(
    tmp_path: Path, release: str
) -> None:
    """The WAL ends with authenticated entries that the database lacks; only some of them change anything."""
    source = cluster_of(release, tmp_path / "source")
    (member,) = source.members
    member.arguments += [FAST_LOGIN, "--backend-batch-interval=1h"]
    with source:
        populate(source)
        source.etcdctl(*ROOT, "snapshot", "save", str(tmp_path / "saved.db"))
        saved = contents(source)
        for command in (
            "put late 1",
            "user add joe:pw",
            "user add joe:again",
            "role delete none",
            "alarm list",
        ):
            source.etcdctl(*ROOT, *command.split(), check=False)
        assert "denied" in source.etcdctl("--user", "joe:pw", "put", "denied", "1", check=False)
        member.http("/v3/auth/status", {})
        killed = contents(source)
        member.stop(signal.SIGKILL)
    assert killed != saved
    member.program = list(TERCET)
    assert_serves(source, killed)
    target = Cluster(tmp_path / "target")
    restore(UTL, tmp_path / "saved.db", target)
    assert_serves(target, saved)


def put(key: str) -> dict[str, object]:
    return {"request_put": {"key": key, "value": key}}


def delete(key: str, end: str = "") -> dict[str, object]:
    return {"request_delete_range": {"key": key, "range_end": end}}


@pytest.mark.parametrize("release", etcd_cases(in_ci=["etcd37"]))
def test_watch_and_hash_on_a_restored_snapshot_agree_with_its_etcd(tmp_path: Path, release: str) -> None:
    """The releases differ in which records of the compacted revision they keep."""
    a, b, c = KEYS
    compacted_revisions = [
        [delete(a), put(b)],
        [put(c), delete(b), put(a)],
        [put(b), delete(c, "AA=="), put(a)],
        [put(c), delete(b, "AA=="), put(a)],
        [delete(a, "AA==")],
    ]
    with ExitStack() as resources:
        source = resources.enter_context(cluster_of(release, tmp_path / "source"))
        etcd = Server(source.members[0], resources)

        def commit(*operations: dict[str, object]) -> int:
            response = etcd.over_grpc("/kv/txn", json.dumps({"success": operations}), "root")
            return int(response["header"]["revision"])

        for number, operations in enumerate(compacted_revisions):
            commit(put(a), put(b), put(c))
            compacted = commit(*operations)
            source.etcdctl("compaction", "--physical", str(compacted))
            last = commit(put(b))
            saved = tmp_path / f"{number}.db"
            source.etcdctl("snapshot", "save", str(saved))
            target = Cluster(tmp_path / f"target{number}")
            restore(UTL, saved, target)
            with target:
                tercet = Server(target.members[0], resources)
                for key, end in ((a, "AA=="), (b, "AA=="), (b, "")):
                    watch = {"key": key, "range_end": end, "start_revision": compacted, "prev_kv": True}
                    request = json.dumps({"create_request": watch})
                    assert tercet.events_until(request, last) == etcd.events_until(request, last), operations
                hashes = [server.over_grpc("/maintenance/hashkv", "{}", "root") for server in (tercet, etcd)]
                assert hashes[0]["hash"] == hashes[1]["hash"], operations
