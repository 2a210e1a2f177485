"""The import of etcd's data directory keeps its log and its files, also after a power cut at any step."""

from __future__ import annotations

import pytest

from tercet.core.command import Command
from tercet.core.data_paths import PLACEHOLDER
from tercet.core.etcd import data_dir
from tercet.core.etcd.convert import state_of
from tercet.core.etcd.schema import EtcdState
from tercet.core.etcd.v2_store import apply_v2
from tercet.core.etcd.wal import MigrationError
from tercet.core.machine import Machine
from tercet.core.members import MemberView
from tercet.core.raft.types import HardState
from tercet.core.start import Restart, Settings, decide_start
from tercet.core.v2.store import V2Store
from tercet.core.wal import Identity
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.proto import stored_pb2 as stored
from tercet.net.config.data_directory import DataDirectory
from tercet.net.membership.lifecycle.start import latest_members
from tercet.net.storage.wal import Storage
from tercet.sim.world.world import SimWorld

from tests.support.core.etcd.snapshots import save
from tests.support.net.startup.bench import CLUSTER, FLAGS, URLS, on_bench
from tests.support.net.startup.imports import import_etcd_data
from tests.support.sweep import sweep

MEMBER = MemberView(1, "a", (URLS["a"],))
V2_PUT = stored.V2Request(method="PUT", path="/1/key", val="value").SerializeToString()
PUT = stored.RaftRequest(put=rpc.PutRequest(key=b"key").SerializeToString()).SerializeToString()


@pytest.fixture(autouse=True)
def small_segments(monkeypatch):
    """An import allocates a segment of the default size, which would take most of a test's time."""
    monkeypatch.setitem(Storage.open.__kwdefaults__, "segment_bytes", 4096)


def write_etcd_directory(disk, *, applied, requests=(), wal="/data/member/wal", has_founding=True):
    """Write a directory whose log adds ``MEMBER``, and has each request in a segment of its own."""
    log = data_dir._Log()
    log.add(data_dir._METADATA, data_dir._wal_metadata(MEMBER.id, CLUSTER))
    if has_founding:
        log.add(data_dir._ENTRY, data_dir._member_add_entry(1, MEMBER))
    log.add(data_dir._STATE, data_dir._hard_state(term=2, vote=1, commit_index=1 + len(requests)))
    files = {f"{wal}/0.wal": log.data}
    for index, request in enumerate(requests, 2):
        log = data_dir._Log(log.checksum)
        log.add(data_dir._ENTRY, stored.RaftEntry(term=2, index=index, data=request).SerializeToString())
        files[f"{wal}/{index}.wal"] = log.data
    state = EtcdState(applied_index=applied, cluster_version="3.5.0" if has_founding else "3.6.0")
    files["/data/member/snap/db"] = save(state, [])
    for path, content in files.items():
        disk.make_dirs(path.rpartition("/")[0])
        disk.write_atomic(path, content)
    return files


@pytest.mark.parametrize(
    ("applied", "requests", "is_restore"), [(1, (), True), (1, (PUT,), False), (2, (V2_PUT,), False)]
)
@on_bench
async def test_only_an_unused_directory_counts_as_a_restore(bench, applied, requests, is_restore):
    write_etcd_directory(bench.disk, applied=applied, requests=requests)
    for leftover in ("backend.tmp", "backend.tmp-lock"):
        bench.disk.write_atomic(f"/data/member/{leftover}", b"of an earlier attempt")
    recovered = (await bench.load(**FLAGS)).recovered
    machine = recovered.committer.machine
    assert (machine.incarnation.origin is not None) == is_restore
    assert ("/key" in machine.v2.tree.nodes) == (V2_PUT in requests)
    assert [member.id for member in latest_members(recovered).all()] == [MEMBER.id]
    assert not any("v2 keys" in message for _, _, message, _ in bench.sim.host("a").lines)
    bench.disk.lock(bench.directory.imported_database).release()


@on_bench
async def test_import_leaves_the_placeholder(bench):
    write_etcd_directory(bench.disk, applied=1)
    await import_etcd_data(bench.world, "/data")
    assert bench.disk.read(bench.directory.etcd_database) == PLACEHOLDER


@on_bench
async def test_newest_snap_file_has_the_v2_keys_that_the_log_lacks(bench):
    def store_file(index):
        v2 = V2Store()
        apply_v2(v2, stored.V2Request(method="PUT", path=f"/1/{index}", val="").SerializeToString())
        return data_dir.store_file([MEMBER] * index, v2)

    write_etcd_directory(bench.disk, applied=3, requests=(PUT, PUT))
    for index in (1, 2):
        bench.disk.write_atomic(f"/data/member/snap/{data_dir.store_name(index)}", store_file(index))
    bench.disk.write_atomic("/data/member/snap/9.snap.broken", store_file(3))
    machine = (await bench.load(**FLAGS)).recovered.committer.machine
    assert set(machine.v2.tree.nodes) == {"/", "/2"}


@on_bench
async def test_restore_by_etcds_tools_has_its_v2_keys_in_the_database(bench):
    source = Machine()
    apply_v2(source.v2, V2_PUT)
    write_etcd_directory(bench.disk, applied=1)
    bench.disk.write_atomic(
        "/data/member/snap/db", save(EtcdState(applied_index=1, v2=state_of(source).v2), [])
    )
    assert "/key" in (await bench.load(**FLAGS)).recovered.committer.machine.v2.tree.nodes


@on_bench
async def test_wal_directory_may_be_on_another_file_system(bench, monkeypatch):
    def rename(disk, source, target):
        assert source.startswith("/wal") == target.startswith("/wal")
        original(disk, source, target)

    original = type(bench.disk).rename
    monkeypatch.setattr(type(bench.disk), "rename", rename)
    write_etcd_directory(bench.disk, applied=1, wal="/wal")
    await bench.load(wal_dir="/wal", **FLAGS)


@on_bench
async def test_missing_history_of_the_v2_keys_is_logged(bench):
    write_etcd_directory(bench.disk, applied=2, requests=(PUT,), has_founding=False)
    await import_etcd_data(bench.world, "/data")
    assert any("v2 keys were not migrated" in message for _, _, message, _ in bench.sim.host("a").lines)


@on_bench
async def test_log_that_ends_before_the_database_is_imported_only_for_a_forced_start(bench):
    files = write_etcd_directory(bench.disk, applied=3, requests=(PUT,))
    assert isinstance(await bench.start(**FLAGS), MigrationError) and "applied index" in str(bench.outcome)
    assert {path: bench.disk.read(path) for path in files} == files
    assert (await bench.load(force_new_cluster=True, **FLAGS)).recovered.committer.machine.applied_index == 3


@on_bench
async def test_directory_of_a_running_etcd_is_not_imported(bench):
    write_etcd_directory(bench.disk, applied=1)
    lock = bench.disk.lock(bench.directory.etcd_database)
    assert "etcd is still running" in str(await bench.start(**FLAGS))
    lock.release()
    await bench.load(**FLAGS)


@on_bench
async def test_repeated_import_deletes_the_log_of_its_earlier_attempt(bench):
    await bench.store()
    bench.disk.rename(bench.directory.backend, bench.directory.staged_backend)
    write_etcd_directory(bench.disk, applied=1, wal=bench.directory.imported_wal)
    [earlier] = bench.directory.segments(bench.directory.wal)
    bench.disk.write_atomic(earlier, bench.disk.read(earlier).replace(b"2380", b"torn", 1))
    assert (await bench.load(**FLAGS)).recovered.state.log.last_index == 1


@on_bench
async def test_second_import_after_a_rollback_ignores_the_log_of_the_first(bench):
    write_etcd_directory(bench.disk, applied=1, requests=(PUT, PUT), wal="/data/member/wal.etcd")
    write_etcd_directory(bench.disk, applied=1)
    assert (await bench.load(**FLAGS)).recovered.state.log.last_index == 1


@pytest.mark.parametrize(
    ("etcd_wal", "wal_dir"),
    [
        pytest.param("/data/member/wal", "", marks=pytest.mark.costly),
        ("/wal", "/wal"),
        ("/data/member/wal", "/wal"),
    ],
)
def test_power_cut_at_any_step_loses_no_entry_and_no_file(etcd_wal, wal_dir):
    async def migrate(world):
        await import_etcd_data(world, "/data", wal_dir)

    async def attempt(sim, step):
        disk = sim.world_for("a").disk
        files = write_etcd_directory(disk, applied=2, requests=(V2_PUT, PUT), wal=etcd_wal)
        await sim.sleep(1)
        with step.armed(sim.host("a"), "disk"):
            await sim.start("a", migrate).done.wait()
        if step.event:
            await sim.start("a", migrate).done.wait()
        await sim.sleep(1)
        sim.crash("a", "lose")
        await sim.start("a", lambda world: check(world, files)).done.wait()
        assert sim.failures == []

    async def check(world, files):
        directory = DataDirectory(world, "/data", wal_dir)
        identity = Identity(CLUSTER, MEMBER.id)
        assert decide_start(directory.inspect(), Settings(url="")) == Restart(identity)
        kept = [*directory.segments(directory.imported_wal), directory.imported_database]
        assert list(map(world.disk.read, kept)) == list(files.values())
        _, log = await Storage.open(world, "/data", identity, directory=directory.wal)
        assert (log.base, log.hard_state) == ((2, 2), HardState(2, 1, 3))
        assert [entry.data[0] for entry in log.entries] == [Command.PUT]

    def run(step):
        sim = SimWorld(step.number, file_system="posix")
        sim.run(attempt, sim, step)

    sweep(run, steps_min=20)
