"""In-place migration: the imported members equal those of the etcd that has written the directory."""

from __future__ import annotations

import base64
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import trio

from tercet.core.backend_schema import load_machine
from tercet.core.etcd.wal import MigrationError, read_log
from tercet.core.wal import Identity
from tercet.net.real.launch import TERCET
from tercet.net.real.world import real_world
from tercet.net.storage.wal import Storage

from tests.support.e2e.processes import CTL_TIMEOUT_FLAGS, HOST, TIMEOUT, Cluster, Member, wait_until
from tests.support.net.startup.imports import import_etcd_data

pytestmark = pytest.mark.costly

#: Without the strict check, etcd does not make a new voter wait for 5 s of connectivity.
FLAGS = ("--strict-reconfig-check=false", "--heartbeat-interval=20", "--election-timeout=200")
#: The peer URLs and the role of each member, by its ID.
Members = dict[int, tuple[list[str], bool]]


class Release(NamedTuple):
    etcd: str
    etcdctl: str
    etcdutl: str


ETCD34 = Release("etcd", "etcdctl", "etcdctl")
ETCD37 = Release("etcd37", "etcdctl37", "etcdutl37")
each_release = pytest.mark.parametrize(
    "release",
    [pytest.param(each, id=each.etcd, marks=pytest.mark.needs(*each)) for each in (ETCD34, ETCD37)],
)


def peer_url(member: Member) -> str:
    return f"http://{HOST}:{member.peer_port}"


def call(member: Member, method: str, **request: Any) -> Any:
    """Call a method of the Cluster service. Return None if it fails."""
    return member.http(f"/v3/cluster/member/{method}", request)


def add(member: Member, url: str, *, is_learner: bool = True) -> str | None:
    """Add a member and return its ID, or None if etcd rejects it."""
    response = call(member, "add", peerURLs=[url], isLearner=is_learner)
    return response and response["member"]["ID"]  # type: ignore[no-any-return]


def listed(member: Member) -> Members:
    rows = call(member, "list")["members"]
    return {int(row["ID"]): (row["peerURLs"], row.get("isLearner", False)) for row in rows}


def write(member: Member, count: int) -> None:
    for _ in range(count):
        wait_until("a write", lambda: member.http("/v3/kv/put", {"key": "aw==", "value": "dg=="}))


def start(member: Member, *flags: str) -> None:
    member.program[1:] = flags
    member.start()
    wait_until(lambda: f"{member.name} is healthy:\n{member.log}", member.healthy)


def imported(member: Member) -> Members:
    """Import a copy of a stopped member's directory, apply the imported log, and return the members."""
    copy = member.data_dir.with_suffix(".copy")
    shutil.copytree(member.data_dir, copy, ignore=shutil.ignore_patterns("*.tmp"))
    world = real_world("import", durable=False, log_level="error")
    etcd_log = read_log((path.name, path.read_bytes()) for path in sorted(copy.glob("member/wal/*.wal")))

    async def run() -> Members:
        await import_etcd_data(world, str(copy))
        storage, log = await Storage.open(world, str(copy), Identity(etcd_log.cluster_id, etcd_log.member_id))
        storage.close()
        with closing(world.disk.open_backend(f"{copy}/member/backend")) as backend:
            machine = load_machine(backend).machine
            for entry in log.entries:
                machine.apply(entry)
        return {view.id: (list(view.peer_urls), view.is_learner) for view in machine.members.all()}

    try:
        return trio.run(run)
    finally:
        shutil.rmtree(copy)


def check_import(*members: Member) -> None:
    """Stop the members, and compare the import of each directory with the list of the first."""
    expected = listed(members[0])
    for member in members:
        wait_until("the last change is applied", lambda member=member: listed(member) == expected)
    for member in members:
        member.stop()
    for member in members:
        assert imported(member) == expected, member.name


@pytest.fixture
def restored(tmp_path: Path, release: Release) -> Iterator[Cluster]:
    """Return two stopped etcd members. n1 is restored alone from another cluster's snapshot. n2 is empty."""
    old = Cluster(tmp_path / "old", flags=FLAGS)
    new = Cluster(tmp_path / "new", size=2, flags=FLAGS)
    for member in (*old.members, *new.members):
        member.program = [release.etcd]
    snapshot = tmp_path / "snapshot.db"
    with old:
        save = [release.etcdctl, *CTL_TIMEOUT_FLAGS, "--endpoints", old.endpoints, "snapshot", "save"]
        subprocess.run([*save, snapshot], check=True, timeout=TIMEOUT)
    first = new.members[0]
    restore = [
        release.etcdutl, "snapshot", "restore", str(snapshot), "--name=n1", f"--data-dir={first.data_dir}",
        f"--initial-cluster=n1={peer_url(first)}", f"--initial-advertise-peer-urls={peer_url(first)}",
    ]  # fmt: skip
    subprocess.run(restore, check=True, timeout=TIMEOUT)
    yield new
    new.kill_all()


@pytest.mark.nightly
@each_release
def test_members_after_a_restore_a_promotion_a_removal_and_a_purge(restored: Cluster) -> None:
    first, second = restored.members
    assert list(imported(first).values()) == [([peer_url(first)], False)]

    # The second member receives a snapshot, so its WAL does not start at entry 1.
    start(first, "--snapshot-count=5")
    write(first, 6)
    second_id = add(first, peer_url(second))
    second.arguments.append("--initial-cluster-state=existing")
    second.start()
    wait_until("the promotion", lambda: call(first, "promote", ID=second_id))
    wait_until("the new voter is healthy", second.healthy)
    check_import(first, second)

    second.start()
    start(first, "--snapshot-count=5")
    wait_until("the removal", lambda: call(first, "remove", ID=second_id) or len(listed(first)) == 1)
    check_import(first)

    # A segment has 64 MB. These requests fill it, but not the database. etcd purges at its start.
    start(first, "--snapshot-count=5")
    large_key = base64.b64encode(b"k" * 1_000_000).decode()
    for _ in range(65):
        wait_until("a large entry", lambda: first.http("/v3/kv/deleterange", {"key": large_key}))
    write(first, 12)
    first.stop()
    start(first, "--max-wals=1")
    wait_until("the purge", lambda: not list(first.data_dir.glob(f"member/wal/{0:016x}-*")))
    expected = listed(first)
    first.stop()

    first.program = list(TERCET)
    first.start()
    restored.wait_healthy([first])
    write(first, 1)
    assert listed(first) == expected


@each_release
def test_changes_that_etcd_has_rejected_are_not_imported(restored: Cluster) -> None:
    first = restored.members[0]
    start(first)
    learner_id = add(first, "http://127.0.0.1:1")
    assert learner_id
    assert not add(first, "http://127.0.0.1:2")  # too many learners
    write(first, 1)
    assert not add(first, "http://127.0.0.1:1", is_learner=False)  # the URL is taken
    assert not call(first, "update", ID=learner_id, peerURLs=[peer_url(first)])
    expected = listed(first)
    check_import(first)

    # After a restart, etcd 3.7 lists the rejected URL, and writes it to its next .snap file.
    start(first, "--snapshot-count=2")
    write(first, 4)
    first.stop()
    assert imported(first) == expected


@each_release
def test_updated_learner_stays_a_learner(restored: Cluster) -> None:
    """etcd 3.4 lists it as a voter, but still commits without it."""
    first = restored.members[0]
    start(first, "--snapshot-count=2")
    learner_id = add(first, "http://127.0.0.1:1")
    assert learner_id and call(first, "update", ID=learner_id, peerURLs=["http://127.0.0.1:2"])
    write(first, 4)
    first.stop()
    assert imported(first)[int(learner_id)] == (["http://127.0.0.1:2"], True)


@pytest.mark.needs(*ETCD37)
@pytest.mark.parametrize("release", [ETCD37])
def test_all_learners_that_etcd_has_accepted_are_imported(restored: Cluster) -> None:
    first = restored.members[0]
    start(first, "--max-learners=2")
    assert add(first, "http://127.0.0.1:1") and add(first, "http://127.0.0.1:2")
    check_import(first)


@pytest.mark.needs(*ETCD34)
@pytest.mark.parametrize("release", [ETCD34])
def test_directory_without_its_snap_files_is_rejected_untouched(restored: Cluster) -> None:
    first, second = restored.members
    start(first)
    add(first, peer_url(second))
    second.arguments.append("--initial-cluster-state=existing")
    second.start()
    wait_until("the learner has the snapshot", lambda: second.http("/version") and second.knows_version())
    second.stop()
    for path in second.data_dir.glob("member/snap/*.snap"):
        path.unlink()
    before = {path: path.stat().st_mtime_ns for path in second.data_dir.rglob("*")}
    world = real_world("import")
    with pytest.raises(MigrationError, match="cannot determine etcd's members"):
        trio.run(import_etcd_data, world, str(second.data_dir))
    assert {path: path.stat().st_mtime_ns for path in second.data_dir.rglob("*")} == before
