"""In-place migration: Tercet members start from data directories written by etcd."""

from __future__ import annotations

import json
import posixpath
import signal
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest

from tercet.core.backend_schema import load_machine
from tercet.core.data_paths import PLACEHOLDER
from tercet.core.etcd.wal import read_log
from tercet.core.wal import Identity
from tercet.net.storage.wal import Storage
from tercet.net.world import World
from tercet.sim.world.world import SimWorld

from tests.support.e2e.processes import TIMEOUT, Cluster, environment, wait_until
from tests.support.net.startup.imports import import_etcd_data
from tests.support.plugins.tiers import nightly

pytestmark = [pytest.mark.needs("etcd", "etcdctl"), pytest.mark.costly]


def run_as(cluster: Cluster, program: str) -> None:
    for member in cluster.members:
        member.program = ["etcd"] if program == "etcd" else [sys.executable, "-m", "tercet"]


def v2_key(cluster: Cluster, path: str, form: bytes | None = None) -> str:
    """Read or write a key through the v2 API."""
    method = "GET" if form is None else "PUT"
    url = f"http://{cluster.members[0].endpoint}/v2/keys/{path}"
    with urllib.request.urlopen(
        urllib.request.Request(url, form, method=method), timeout=TIMEOUT
    ) as response:
        return str(response.read().decode())


def test_separate_wal_dir_is_adopted_in_place(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, token="swap", flags=("--wal-dir", str(tmp_path / "log")))
    run_as(cluster, "etcd")
    with cluster:
        cluster.etcdctl("put", "from", "etcd")
        cluster.members[0].stop()
    run_as(cluster, "tercet")
    for value in ("tercet", "again"):
        with cluster:
            assert cluster.etcdctl("get", "from", "--print-value-only").strip() in ("etcd", "tercet")
            cluster.etcdctl("put", "from", value)
            cluster.members[0].stop(signal.SIGKILL)
    assert not (tmp_path / "n1" / "member" / "wal").exists()
    assert list((tmp_path / "log").glob("*.wal")) and list(tmp_path.glob("*/member/wal.etcd/*.wal"))


@pytest.mark.parametrize("number", [nightly(signal.SIGTERM), signal.SIGKILL])
@pytest.mark.parametrize("size", [1, nightly(3)])
def test_adoption_preserves_every_write_acknowledged_by_etcd(
    tmp_path: Path, size: int, number: signal.Signals
) -> None:
    """A killed etcd leaves WAL entries that its backend has not applied."""
    cluster = Cluster(tmp_path, size, token="swap", flags=("--enable-v2", "--snapshot-count", "20"))
    run_as(cluster, "etcd")
    with cluster:
        for key in range(20):
            cluster.etcdctl("put", f"key/{key}", f"value {key}")
        cluster.etcdctl("compaction", "9")
        lease = cluster.etcdctl("lease", "grant", "600").split()[1]
        cluster.etcdctl("put", "leased", "x", f"--lease={lease}")
        cluster.etcdctl("txn", stdin="\n\nput txn/a 1\ndel key/3\n\n\n\n")
        cluster.etcdctl("put", "last", "word")
        ids = {line.split(",")[0] for line in cluster.etcdctl("member", "list").splitlines()}
        before = json.loads(cluster.etcdctl("get", "", "--prefix", "-w", "json"))
        for key in ("a", "_hidden/b", "a", "c/d"):
            v2_key(cluster, key, b"value=%d" % number)
        before_v2 = v2_key(cluster, "?recursive=true&sorted=true"), v2_key(cluster, "_hidden/b")
        for member in cluster.members:
            member.stop(number)
    run_as(cluster, "tercet")
    with cluster:
        after_v2 = v2_key(cluster, "?recursive=true&sorted=true"), v2_key(cluster, "_hidden/b")
        assert after_v2 == before_v2
        after = json.loads(cluster.etcdctl("get", "", "--prefix", "-w", "json"))
        assert (after["kvs"], after["header"]["revision"]) == (before["kvs"], before["header"]["revision"])
        assert after["header"]["cluster_id"] == before["header"]["cluster_id"]
        assert {line.split(",")[0] for line in cluster.etcdctl("member", "list").splitlines()} == ids
        assert "attached keys([leased])" in cluster.etcdctl("lease", "timetolive", lease, "--keys")
        assert "compacted" in cluster.etcdctl("get", "key/1", "--rev=8", check=False)
        cluster.etcdctl("put", "key/new", "1")

        def hashes() -> set[str]:
            return set(cluster.etcdctl("endpoint", "hashkv").split()[1::2])

        wait_until("all members agree", lambda: len(hashes()) == 1)
        for member in cluster.members:
            member.stop(signal.SIGKILL)
            member.start()
        cluster.wait_healthy()
        assert cluster.etcdctl("get", "key/new", "--print-value-only") == "1\n"


def test_directory_with_an_empty_backend_is_adopted_from_the_wal(tmp_path: Path) -> None:
    """The membership comes from the first WAL entries."""
    cluster = Cluster(tmp_path, 3, token="swap")
    for member in cluster.members:
        member.program = ["etcd", "--backend-batch-interval=1h"]
    with cluster:
        cluster.etcdctl("put", "k", "v")
        for member in cluster.members:
            member.stop(signal.SIGKILL)
    run_as(cluster, "tercet")
    with cluster:
        assert cluster.etcdctl("get", "k", "--print-value-only") == "v\n"
        assert cluster.etcdctl("put", "k", "w") == "OK\n"
        assert len(cluster.etcdctl("member", "list").splitlines()) == 3


@pytest.fixture(scope="module")
def etcds_files(tmp_path_factory: pytest.TempPathFactory) -> dict[str, bytes]:
    """Return the files, by path, of an etcd that was killed while its backend lagged behind its WAL.

    The 64 MiB of zeros at the end of the WAL are trimmed, because every simulated disk would store them.
    """
    cluster = Cluster(tmp_path_factory.mktemp("left"), token="swap")
    run_as(cluster, "etcd")
    member = cluster.members[0]
    with cluster:
        for key in range(5):
            cluster.etcdctl("put", f"key/{key}", "seen")
        member.stop()
        member.program = ["etcd", "--backend-batch-interval=1h"]
        member.start()
        cluster.wait_healthy()
        for key in range(5, 10):
            cluster.etcdctl("put", f"key/{key}", "in the log")
        member.stop(signal.SIGKILL)
    directory = member.data_dir
    found = {f"/data/{path.relative_to(directory)}": path.read_bytes()
             for path in sorted(directory.rglob("*")) if path.is_file()}  # fmt: skip
    logs = [path for path in found if "/wal/" in path]
    return found | {path: found[path].rstrip(b"\0") + bytes(64) for path in logs}


class Adoption:
    """A simulated host that adopts the etcd files on its disk."""

    def __init__(self, seed: int, files: dict[str, bytes]) -> None:
        self.sim = SimWorld(seed, ("n",))
        self.files = files
        self.found: tuple[int, list[tuple[int, bytes]]] | None = None

    async def write_files(self, world: World) -> None:
        for path, data in self.files.items():
            world.disk.make_dirs(posixpath.dirname(path))
            world.disk.write_atomic(path, data)

    async def adopt(self, world: World) -> None:
        await import_etcd_data(world, "/data")

    async def read(self, world: World) -> None:
        """Record the state that a member would start from: backend key count and log entries."""
        identity = read_log(
            (path, world.disk.read(path)) for path in sorted(self.sim.host("n").disk.files)
            if "wal.etcd" in path and path.endswith(".wal")
        )  # fmt: skip
        storage, log = await Storage.open(world, "/data", Identity(identity.cluster_id, identity.member_id))
        storage.close()
        backend = world.disk.open_backend("/data/member/backend")
        keys = load_machine(backend).machine.store.live_count()
        backend.close()
        self.found = keys, [(entry.index, entry.data) for entry in log.entries]

    async def run(self, operation: str, crash_at: int) -> bool:
        """Crash the first attempt at operation number ``crash_at``; return whether it got that far."""
        sim = self.sim
        await sim.start("n", self.write_files).done.wait()
        host = sim.host("n")
        host.arm(operation, crash_at)
        await sim.start("n", self.adopt).done.wait()
        crashed = not host.is_armed(operation)
        host.disarm()
        sim.crash("n")
        self.assert_etcd_files_intact()
        for program in (self.adopt, self.adopt, self.read):  # the second adoption is a no-op
            await sim.start("n", program).done.wait()
        self.assert_etcd_files_intact()
        database = host.disk.files.get("/data/member/snap/db")
        if database is None:
            assert crashed  # a later step of the start writes the placeholder
        else:
            assert bytes(database.data) == PLACEHOLDER
        return crashed

    def assert_etcd_files_intact(self) -> None:
        """Assert that each etcd file is unchanged: at its own path, in ``wal.etcd`` or as ``db.etcd``."""
        now = self.sim.host("n").disk.files
        for path, data in self.files.items():
            if path.endswith(".tmp"):  # preallocated, without records
                continue
            paths = (path, path.replace("/wal/", "/wal.etcd/"), f"{path}.etcd")
            assert data in [bytes(now[write_files].data) for write_files in paths if write_files in now], path


@pytest.mark.parametrize("operation", [nightly("disk"), "sync"])
def test_adoption_survives_a_crash_at_any_disk_operation(
    etcds_files: dict[str, bytes], operation: str
) -> None:
    """After each crash, etcd's files are intact and the next start recovers all data."""
    baseline = Adoption(1, etcds_files)
    baseline.sim.run(baseline.run, operation, 10_000)
    assert baseline.found is not None
    assert baseline.found[0] + len([data for _, data in baseline.found[1] if b"in the log" in data]) == 10
    for crash_at in range(1, 200):
        attempt = Adoption(crash_at, etcds_files)
        crashed = attempt.sim.run(attempt.run, operation, crash_at)
        assert attempt.sim.failures == []
        assert attempt.found == baseline.found
        if not crashed:
            break
    assert crash_at > {"disk": 15, "sync": 4}[operation]


def test_wal_with_unsupported_pending_entries_is_rejected_untouched(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 1, token="swap")
    member = cluster.members[0]
    member.program = ["etcd", "--backend-batch-interval=1h"]  # no backend commit before the kill
    with cluster:
        cluster.etcdctl("user", "add", "joe:pw")
        member.stop(signal.SIGKILL)
    run_as(cluster, "tercet")
    directory = member.data_dir / "member"
    before = sorted(path.name for path in directory.iterdir())
    member.start()
    assert member.process is not None
    assert member.process.wait(TIMEOUT) == 1
    assert "start and stop etcd once more" in member.log
    assert sorted(path.name for path in directory.iterdir()) == before
    run_as(cluster, "etcd")
    with cluster:
        assert cluster.etcdctl("user", "list") == "joe\n"
        member.stop()
    run_as(cluster, "tercet")
    with cluster:
        assert cluster.etcdctl("user", "list") == "joe\n"


@pytest.mark.parametrize(
    ("backup", "program", "snapshot_count"),
    [nightly("etcdctl", "tercet", 1000), ("etcdctl", "tercet", 2), ("tercetctl", "etcd", 1000)],
)
def test_v2_backup_from_either_tool_starts_a_new_cluster(
    tmp_path: Path, backup: str, program: str, snapshot_count: int
) -> None:
    old = Cluster(tmp_path / "old", flags=("--enable-v2", f"--snapshot-count={snapshot_count}"))
    new = Cluster(tmp_path / "new", flags=("--enable-v2",))
    run_as(old, "etcd")
    run_as(new, program)
    with old:
        v2_key(old, "a/b", b"value=1")
        old.etcdctl("put", "k", "v")
        old_cluster = old.members[0].status()["header"]["cluster_id"]
        old.members[0].stop()
    directory_flags = [
        "--data-dir",
        str(old.members[0].data_dir),
        "--backup-dir",
        str(new.members[0].data_dir),
    ]
    ctl = [backup] if backup == "etcdctl" else [sys.executable, "-m", "tercet.net.cli.ctl"]
    done = subprocess.run(
        [*ctl, "backup", "--with-v3", *directory_flags],
        capture_output=True, text=True, timeout=TIMEOUT, env=environment() | {"ETCDCTL_API": "2"},
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    new.members[0].arguments.append("--force-new-cluster")
    with new:
        assert '"value":"1"' in v2_key(new, "a/b")
        assert new.etcdctl("get", "k", "--print-value-only") == "v\n"
        assert new.members[0].status()["header"]["cluster_id"] != old_cluster
        assert '"value":"2"' in v2_key(new, "a/b", b"value=2")
