"""A restore replaces no data, keeps a cluster's ID only in that cluster's place, and raises the revision."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path

import pytest

from tercet.core.etcd.data_dir import LOG_NAME
from tercet.core.etcd.schema import CLUSTER_ID, SAVED_AT, EtcdState, StoredMember, encode_state
from tercet.core.etcd.snapshot import Export
from tercet.core.etcd.wal import read_log
from tercet.core.incarnation import Claim, Incarnation
from tercet.core.repair import StoredVoter
from tercet.core.revision_raise import MICROSECONDS, ROUNDED_MIN, TICKS
from tercet.net.config.data_directory import DataDirectory
from tercet.net.config.side_files import REVISION_SAMPLES, VOTER
from tercet.net.real.client_world import client_world
from tercet.net.replica.incarnation_guard import IncarnationGuard
from tercet.net.startup.predecessors import Predecessor, find_predecessors
from tercet.net.startup.restore import RestoreError, RestoreOptions, restore

from tests.support.net.startup.bench import CLUSTER, ELSEWHERE, MEMBERS, URLS, on_bench


def save_backup(disk, *, has_cluster_id=True, saved_at=0):
    state = EtcdState(members=tuple(StoredMember(id=one.id, peer_urls=one.peer_urls) for one in MEMBERS))
    buckets = list(encode_state(state, lambda: iter(())))
    buckets.append((SAVED_AT + b"%d" % saved_at, lambda: iter(())))
    if has_cluster_id:
        buckets.append((CLUSTER_ID + b"%016x" % CLUSTER, lambda: iter(())))
    export = Export(sorted(buckets))
    for _ in export.measure():
        pass
    disk.write_atomic("/backup.db", b"".join(export.chunks(32_768)))


@pytest.mark.parametrize(
    ("names", "is_restored"),
    [("", True), ("found", True), ("other", False), ("found other", False)],
)
@on_bench
async def test_directory_may_have_only_a_request_to_found_a_cluster(bench, names, is_restored):
    save_backup(bench.disk)
    bench.disk.make_dirs("/data")
    for name in names.split():
        bench.disk.write_atomic(f"/data/{name}", b"")
    if is_restored:
        await restore(bench.world, "/backup.db", RestoreOptions(data_dir="/data"))
    else:
        with pytest.raises(RestoreError):
            await restore(bench.world, "/backup.db", RestoreOptions(data_dir="/data"))
    assert bench.disk.list("/data") == (["member"] if is_restored else names.split())


@pytest.mark.parametrize(
    ("has_cluster_id", "token", "other_url", "keeps_id"),
    [
        (True, "etcd-cluster", URLS["b"], True),
        (True, "etcd-cluster", ELSEWHERE, False),
        (True, "new", URLS["b"], False),
        (False, "etcd-cluster", URLS["b"], False),
    ],
)
@on_bench
async def test_cluster_id_stays_only_without_a_token_and_with_saved_addresses(
    bench, has_cluster_id, token, other_url, keeps_id
):
    save_backup(bench.disk, has_cluster_id=has_cluster_id)
    options = RestoreOptions(
        bump_revision=1, mark_compacted=True,
        name="a", data_dir="/data", initial_cluster={"a": (URLS["a"],), "b": (other_url,)},
        initial_cluster_token=token, initial_advertise_peer_urls=(URLS["a"],),
    )  # fmt: skip
    await restore(bench.world, "/backup.db", options)
    cluster_id = read_log([(LOG_NAME, bench.disk.read(f"/data/member/wal/{LOG_NAME}"))]).cluster_id
    assert cluster_id and (cluster_id == CLUSTER) == keeps_id


@pytest.mark.parametrize(
    ("has_cluster_id", "url", "seconds_behind", "is_rejected"),
    [(True, URLS["a"], 60, True), (True, URLS["a"], 5, False), (True, ELSEWHERE, 60, False),
     (False, URLS["a"], 60, False)],
)  # fmt: skip
@on_bench
async def test_slow_clock_stops_only_the_restore_of_a_node_in_its_clusters_place(
    bench, has_cluster_id, url, seconds_behind, is_rejected
):
    save_backup(bench.disk, has_cluster_id=has_cluster_id, saved_at=bench.world.clock.wall() + seconds_behind)
    options = RestoreOptions(
        name="a", data_dir="/data", initial_cluster={"a": (url,)}, initial_advertise_peer_urls=(url,)
    )
    with pytest.raises(RestoreError, match="correct the clock") if is_rejected else nullcontext():
        await restore(bench.world, "/backup.db", options)
    assert bench.disk.exists("/data/member") != is_rejected


@on_bench
async def test_predecessors_are_the_readable_directories_of_the_cluster_beside_the_data(bench):
    incarnation = Incarnation(id=7, origin=5, created_at=TICKS.start + 1)
    owners = {"/srv/aside": CLUSTER, "/srv/damaged": CLUSTER, "/srv/other": CLUSTER + 1, "/far": CLUSTER}
    for path, cluster_id in owners.items():
        directory = DataDirectory(bench.world, path)
        bench.disk.make_dirs(directory.member)
        directory.write(VOTER, StoredVoter(cluster_id, 1, incarnation))
        directory.write(REVISION_SAMPLES, ((9.0, 30), (1.0, 40)))
    bench.disk.write_atomic("/srv/damaged/member/revision-samples", b"damaged")
    bench.disk.write_atomic("/srv/backup.db", b"")
    bench.disk.make_dirs("/srv/unreadable/member/wal")
    bench.disk.write_atomic("/srv/unreadable/member/wal/0-0.wal", b"damaged")
    assert find_predecessors(bench.world, "/srv/data", CLUSTER) == [
        Predecessor("/srv/aside", incarnation, 40),
        Predecessor("/srv/damaged", incarnation, 0),
    ]
    assert find_predecessors(bench.world, "/missing/data", CLUSTER) == []


def store_predecessor(path: Path, *, samples=((1.0, 40),)) -> Predecessor:
    incarnation = Incarnation(id=7, origin=5, created_at=TICKS.start + 1)
    (path / "member").mkdir(parents=True)
    (path / "member/voter").write_bytes(VOTER.encode(StoredVoter(CLUSTER, 1, incarnation)))
    if samples:
        (path / "member/revision-samples").write_bytes(REVISION_SAMPLES.encode(samples))
    return Predecessor(str(path), incarnation, 40 if samples else 0)


def test_predecessor_keeps_its_date_if_its_samples_cannot_be_read(tmp_path):
    aside = store_predecessor(tmp_path / "aside", samples=())
    (tmp_path / "aside/member/revision-samples").mkdir()  # fails like a bad sector, also for root
    (tmp_path / "unrelated/member/voter").mkdir(parents=True)
    (tmp_path / "loop").symlink_to("loop")
    assert find_predecessors(client_world("test"), str(tmp_path / "data"), CLUSTER) == [aside]


def test_predecessors_are_found_beside_a_symbolic_link_and_beside_its_target(tmp_path):
    beside_link = store_predecessor(tmp_path / "home/aside")
    beside_target = store_predecessor(tmp_path / "volume/aside")
    (tmp_path / "volume/restored").mkdir()
    (tmp_path / "home/data").symlink_to("../volume/restored")
    for name in ("data", "data/"):
        found = find_predecessors(client_world("test"), f"{tmp_path}/home/{name}", CLUSTER)
        assert found == [beside_link, beside_target]


@pytest.mark.parametrize(
    ("origin", "ancestors", "sampled", "restored", "expected"),
    [
        (0, (), 40, 1, 40),  # a founding raises no revision
        (5, (), 40, 1, 100_000),
        (0, (3,), 40, 1, 100_000),
        (5, (), 100_040, 1, 100_040),
        (5, (), ROUNDED_MIN, 1, MICROSECONDS.revision_at(TICKS.start + 1)),
        (5, (), 0, ROUNDED_MIN, MICROSECONDS.revision_at(TICKS.start + 1)),
    ],
)
def test_revision_of_a_predecessor_follows_from_its_sample_and_its_date(
    origin, ancestors, sampled, restored, expected
):
    incarnation = Incarnation(id=7, origin=origin, ancestors=ancestors, created_at=TICKS.start + 1)
    assert Predecessor("aside", incarnation, sampled).revision(restored) == expected


@pytest.mark.parametrize(("proposed_id", "is_later"), [(0, True), (7, False)])
@on_bench
async def test_proposal_follows_a_snapshots_future_date_and_keeps_that_of_an_earlier_proposal(
    bench, proposed_id, is_later
):
    date = bench.world.clock.wall() + 3600
    claim = Claim(Incarnation(id=proposed_id, origin=5, created_at=date))
    proposal = Incarnation.decode(IncarnationGuard(bench.world, claim, None, peer_timeout=1).proposal())
    assert proposal.created_at > date if is_later else proposal.created_at == date
