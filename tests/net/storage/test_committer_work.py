"""When the committer commits, compacts and copies, and what it reports about that work."""

from __future__ import annotations

from math import inf
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import trio
import trio.testing

from tercet.core.backend_schema import META_BUCKET, META_KEY, load_machine
from tercet.core.errors import Corruption
from tercet.core.machine import Alarm, Command
from tercet.core.mvcc.chunks import DATA_BUCKET
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.replica.verdict import Problem, Verdict
from tercet.net.storage import committer as committer_module
from tercet.net.storage import record_chunks
from tercet.net.storage.committer import (
    COMMIT_SECONDS,
    QUIET_COMMIT_SECONDS,
    Committer,
    CommitterConfig,
    CompactionRunner,
    gc_paused,
)
from tercet.net.storage.views import ViewRevoked
from tercet.net.storage.wal import StorageFailed

from tests.support.net.idle_replica import (
    idle_replica,
    set_state,
)
from tests.support.net.storage.committer_bench import CommitterBench, on_bench
from tests.support.net.work_report import RecordedWork


async def start(bench: CommitterBench) -> None:
    """Run the committer until it is idle."""
    bench.nursery.start_soon(bench.committer.run)
    await bench.sleep(0.5)


async def write_history(bench: CommitterBench) -> None:
    """Commit two versions of each of six keys."""
    for number in range(12):
        await bench.put(b"%d" % (number // 2), size=100 if number % 2 else 3_000)
    await bench.committer.commit()


def evicted(bench: CommitterBench) -> list[bool]:
    return [record.data is None for record in bench.machine.store.records()]


@pytest.mark.parametrize(
    ("reason", "seconds"),
    [
        ("none", QUIET_COMMIT_SECONDS),
        ("urgent", 0.02),
        *((reason, COMMIT_SECONDS) for reason in ("backlog", "membership", "large", "many", "awaited")),
    ],
)
def test_few_small_entries_are_collected_unless_something_waits(reason: str, seconds: float) -> None:
    async def test(bench: CommitterBench) -> None:
        committer = bench.committer
        await start(bench)
        committer.is_urgent = reason == "urgent"
        bench.replica.backlog.is_full = reason == "backlog"
        await bench.put()
        await bench.sleep(0.001)
        if reason == "membership":
            bench.replica.members_index = 2
        await bench.put(size=256 << 10 if reason == "large" else 1)
        if reason == "many":
            await bench.put()
        elif reason == "awaited":
            bench.nursery.start_soon(committer.wait_saved, 1)
        assert await bench.seconds_until(lambda: bench.saved_indexes) == seconds
        await bench.sleep(2)
        assert bench.saved_indexes == [bench.replica.applied_index]

    on_bench(test, snapshot_count=199)


def test_saved_entries_do_not_count_toward_the_next_commit() -> None:
    async def test(bench: CommitterBench) -> None:
        committer = bench.committer
        await write_history(bench)
        await start(bench)
        await bench.put()
        started = bench.world.clock.monotonic()
        await bench.sleep(0.5)
        assert committer.meta.index == 12
        await committer.wait_saved(13)
        assert committer.meta.index == 13
        assert bench.world.clock.monotonic() - started < 0.55

    on_bench(test, snapshot_count=200)


def test_slow_commit_is_reported_and_followed_by_a_full_interval() -> None:
    async def test(bench: CommitterBench) -> None:
        committer = bench.committer
        fitness = bench.replica.fitness
        bench.replica.backlog.is_full = True
        bench.replica.update_backlog = lambda: None  # so that it stays full
        bench.host.disk.commit_ns = 200_000_000
        await bench.put()
        bench.nursery.start_soon(committer.run)
        await bench.sleep(0.2)
        assert fitness.backend_commit is not None
        assert not committer.has_stored_compaction(-1)
        assert not RecordedWork(committer.report_work).queues
        await bench.put()
        await bench.sleep(0.15)
        assert fitness.backend_commit is None and bench.saved_indexes == [1]
        assert await bench.seconds_until(lambda: committer.meta.index == 2) == 0.25

    on_bench(test)


def test_unsaved_bytes_include_kept_values_and_the_entries_that_arrive_during_a_commit() -> None:
    async def test(bench: CommitterBench) -> None:
        committer = bench.committer
        assert committer.unsaved_bytes() == 0
        await bench.put()
        assert committer.unsaved_bytes() == bench.storage.written_bytes
        keep_value = rpc.PutRequest(key=b"key", ignore_value=True)
        await bench.apply(Command.PUT, keep_value)
        saved_bytes = bench.storage.written_bytes
        bench.host.disk.commit_ns = 100_000_000
        bench.nursery.start_soon(committer.commit)
        await bench.sleep(0.05)
        for _ in range(2):
            await bench.apply(Command.PUT, keep_value)
        await committer.wait_saved(2)
        assert committer.unsaved_bytes() == bench.storage.written_bytes - saved_bytes + 200

    on_bench(test)


@pytest.mark.parametrize("raft", [{"applied_index": 0}, {"persisted_index": 0}, {"installing": True}])
def test_commit_waits_for_raft_and_is_not_repeated(raft: dict[str, object]) -> None:
    async def test(bench: CommitterBench) -> None:
        committer = bench.committer
        await bench.put()
        in_step = bench.replica.state
        set_state(bench.replica, **raft)
        await committer.commit()
        assert not bench.saved_indexes
        bench.replica.state = in_step
        async with trio.open_nursery() as nursery:
            nursery.start_soon(committer.commit)
            nursery.start_soon(committer.commit)
        with trio.testing.assert_no_checkpoints():
            await committer.commit()
        assert bench.saved_indexes == [1]

    on_bench(test)


@pytest.mark.parametrize("is_replay", [False, True])
def test_committed_values_are_evicted_and_read_back(is_replay: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(bench: CommitterBench) -> None:
        committer = bench.committer
        monkeypatch.setattr(committer_module, "_SETTLE_BATCH", 2)
        for _ in range(4):
            await bench.put()
        await bench.apply(Command.PUT, rpc.PutRequest(key=b"key", ignore_value=True))
        store = bench.machine.store
        values = [record.data for record in store.records()]
        if is_replay:
            await committer.commit_replayed(bench.replica.state.configuration)
        else:
            await committer.commit()
        assert committer.meta == load_machine(committer.backend).meta
        assert committer.meta.index == 5
        assert bench.machine.counters.unsaved_kept_bytes == 0
        assert all(evicted(bench))
        assert store.data_of_all(list(store.records())) == values

    on_bench(test, value_cache_bytes=0)


def test_records_that_a_replay_drops_are_deleted_afterward() -> None:
    async def test(bench: CommitterBench) -> None:
        committer = bench.committer
        await write_history(bench)
        await bench.compact()
        bench.machine.purge(100)
        assert committer.is_compacting()
        await committer.commit_replayed(bench.replica.state.configuration)
        assert committer.is_compacting() and not committer.has_stored_compaction(13)
        file_bytes, used_bytes = committer.sizes()
        assert committer.reclaimable_bytes() == file_bytes - used_bytes + committer.obsolete_bytes() > 0
        progress = committer.compaction_progress
        await start(bench)
        assert not committer.is_compacting() and committer.has_stored_compaction(13)
        assert committer.compaction_progress > progress

    on_bench(test)


@pytest.mark.parametrize(
    ("problem", "alarms", "waits"),
    [(None, [], False), (Problem.NO_SPACE, [], True), (None, [rpc.NOSPACE], True)],
)
def test_physical_compaction_is_paced_and_waits_for_its_commit_only_without_space(
    problem: Problem | None, alarms: list[int], waits: bool
) -> None:
    async def test(bench: CommitterBench) -> None:
        committer = bench.committer
        await write_history(bench)
        await start(bench)
        bench.replica.fitness.verdict = Verdict(problem=problem)
        bench.machine.alarms = tuple(Alarm(1, kind) for kind in alarms)
        await bench.compact()
        assert committer.is_compacting()
        is_stored: list[bool] = []
        committer.when_compacted(lambda _: is_stored.append(committer.has_stored_compaction(13)))
        await bench.sleep(0.015)
        assert bench.machine.purging and not is_stored
        await bench.sleep(0.15)
        assert is_stored == [waits]
        await bench.sleep(0.5)
        committer.when_compacted(lambda _: is_stored.append(True))
        assert is_stored == [waits, True]

    on_bench(test, purge_records=4)


def test_compaction_continues_after_its_entry_is_committed() -> None:
    async def test(bench: CommitterBench) -> None:
        await write_history(bench)
        await bench.compact()
        await bench.committer.commit()
        await start(bench)
        assert bench.committer.has_stored_compaction(13)

    on_bench(test, purge_records=4)


def test_compaction_that_drops_nothing_is_stored() -> None:
    async def test(bench: CommitterBench) -> None:
        await bench.put()
        await bench.compact()
        await bench.committer.commit()
        await start(bench)
        assert bench.committer.has_stored_compaction(2)

    on_bench(test)


def test_chunks_are_cleaned_during_a_compaction_only_if_it_may_not_end_soon() -> None:
    async def test(bench: CommitterBench) -> None:
        await write_history(bench)
        runner = CompactionRunner(bench.world, records=4)
        machine = bench.machine
        machine.store.pin(1)
        await bench.compact()
        assert not runner.is_midway(machine) and runner.dropped == 0
        await runner.step(machine)
        assert not runner.is_midway(machine)
        machine.store.unpin(1)
        await runner.step(machine)
        assert runner.is_midway(machine)
        await bench.put(b"0")
        await bench.compact()
        assert not runner.is_midway(machine)
        while machine.purging:
            await runner.step(machine)
        assert runner.dropped == 7
        await bench.put(b"0")
        await bench.compact()
        await runner.step(machine)
        assert runner.dropped == 1

    on_bench(test)


def test_defragmentation_finishes_a_compaction_without_pauses_and_frees_all_obsolete_records(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test(bench: CommitterBench) -> None:
        committer = bench.committer
        monkeypatch.setattr(committer_module, "_SETTLE_BATCH", 4)
        monkeypatch.setattr(record_chunks, "_REWRITES", 1)
        for _ in range(3):
            await write_history(bench)
        await bench.put(b"live", size=20_000)
        await bench.put(size=8_000)
        await bench.put()
        await committer.commit()
        await bench.compact()
        is_purging: list[bool] = []
        committer.on_commit.append(lambda: is_purging.append(bench.machine.purging))
        with bench.world.clock.timeout(0.005):
            await committer.defragment()
        assert any(is_purging)  # no commit takes all dropped records
        assert not committer.is_compacting()
        assert committer.reclaimable_bytes() == 0

    on_bench(test, purge_records=4)


def test_defragmentation_copies_only_after_the_compaction_is_stored(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(bench: CommitterBench) -> None:
        committer = bench.committer
        monkeypatch.setattr(record_chunks, "_REWRITES", 1)
        for number in range(3):
            await bench.put(b"live%d" % number)
            await write_history(bench)
        await bench.compact()
        set_state(bench.replica, persisted_index=0)
        bench.host.disk.copy_ns = 1_000_000_000
        bench.nursery.start_soon(committer.defragment)
        await bench.sleep(0.25)
        assert not committer.space.temporary_files
        set_state(bench.replica, persisted_index=bench.replica.applied_index)
        await bench.sleep(0.1)
        assert committer.space.temporary_files and not committer.is_compacting()

    on_bench(test)


def test_copy_reports_the_disk_space_and_its_failure_is_harmless() -> None:
    async def test(bench: CommitterBench) -> None:
        committer = bench.committer
        replica = idle_replica(bench.world)
        replica.fitness.room_bytes = 0
        committer.attach(replica)
        assert replica.fitness.room_bytes == inf
        bench.host.disk.capacity = 1_000_000
        with pytest.raises(OSError):
            await committer.defragment(spare_bytes=1_000_000)
        assert not committer.space.temporary_files
        await committer.defragment()
        assert replica.fitness.room_bytes == committer.space.room() < 1_000_000
        assert committer.file_room() + committer.backend.size() == committer.backend.size_limit()

    on_bench(test)


def test_commits_revoke_a_view_that_extends_the_file_toward_the_quota() -> None:
    async def test(bench: CommitterBench) -> None:
        await write_history(bench)
        _, view = bench.committer.view_for_peer(2)
        assert len(list(view.scan(DATA_BUCKET))) == 1
        await write_history(bench)
        assert view.get(META_BUCKET, META_KEY)
        for _ in range(12):
            await bench.put()
            await bench.committer.commit()
        with pytest.raises(ViewRevoked):
            list(view.rows())

    on_bench(test, quota_bytes=150_000)


def test_empty_backend_is_no_snapshot() -> None:
    async def test(bench: CommitterBench) -> None:
        committer = bench.committer
        meta = committer.meta
        machine = bench.machine
        assert (meta.index, meta.term, meta.configuration.index, meta.configuration.term) == (0, 0, 0, 0)
        assert (meta.revision, meta.compacted) == (machine.revision, machine.store.compacted)
        with pytest.raises(OSError):
            committer.view()
        assert committer.backend.readers() == 1
        with pytest.raises(Corruption):
            await bench.install(await committer.receive())

    on_bench(test)


def test_installation_closes_and_removes_the_files_that_it_replaces() -> None:
    async def test(bench: CommitterBench) -> None:
        committer = bench.committer
        await write_history(bench)
        await start(bench)
        disk = bench.world.disk
        names = disk.list("/data/member")
        old = committer.backend
        staged = await bench.stage_snapshot()
        assert committer.space.temporary_files
        for name in ("backend-lock", "backend.new-lock"):
            disk.write_atomic(f"/data/member/{name}", b"")
        await bench.install(staged)
        assert disk.list("/data/member") == names and not committer.space.temporary_files
        assert committer.meta.installed
        assert await bench.seconds_until(lambda: not committer.meta.installed) == COMMIT_SECONDS
        assert not bench.replica.inbox.events  # Raft knows the base of its snapshot
        committer.close()
        for backend in (old, staged, committer.backend):
            with pytest.raises(OSError):
                backend.get(META_BUCKET, META_KEY)

    on_bench(test)


def test_discarded_snapshot_leaves_no_rows_and_no_file() -> None:
    async def test(bench: CommitterBench) -> None:
        committer = bench.committer
        await bench.put()
        staged = await bench.stage_snapshot()
        committer.discard(staged)
        with pytest.raises(OSError):
            staged.get(META_BUCKET, META_KEY)
        assert RecordedWork(committer.report_work).queues == [True]
        staged = await committer.receive()
        assert staged.get(META_BUCKET, META_KEY) is None
        await start(bench)
        assert RecordedWork(committer.report_work, expects_idle=True).leftovers
        committer.discard(staged)
        await bench.sleep(0.01)
        work = RecordedWork(committer.report_work, expects_idle=True)
        assert work.queues == [False] and not work.leftovers and not committer.space.temporary_files

    on_bench(test)


def test_snapshot_that_does_not_fit_is_rejected_and_removed_at_the_next_start() -> None:
    async def test(bench: CommitterBench) -> None:
        committer = bench.committer
        await committer.receive()
        bench.host.disk.capacity = 1_000_000
        with pytest.raises(OSError):
            await committer.require_space(1_000_000)
        committer.close()
        restarted = Committer(bench.world, "/data", bench.storage, CommitterConfig())
        assert not bench.world.disk.exists("/data/member/backend.new")
        results: list[None] = []
        restarted.when_compacted(results.append)
        assert results == [None]

    on_bench(test)


def test_unsaved_entries_and_open_views_are_reported_as_pending_work() -> None:
    async def test(bench: CommitterBench) -> None:
        committer = bench.committer
        assert RecordedWork(committer.report_work).queues == [False]
        await write_history(bench)
        await bench.put()
        work = RecordedWork(committer.report_work, expects_idle=True)
        assert work.queues == [True] and work.leftovers == [(1, 13)]
        assert [(wait.entry, wait.needs_disk) for wait in work.waits] == [(13, True)]
        set_state(bench.replica, installing=True)
        assert not RecordedWork(committer.report_work).waits
        set_state(bench.replica, installing=None)
        await bench.compact()
        await committer.commit()
        committer.view_for_peer(2)
        work = RecordedWork(committer.report_work, expects_idle=True)
        assert work.queues == [True] and work.leftovers == [(1, None)] and not work.waits

    on_bench(test)


@pytest.mark.parametrize(
    "failpoint",
    [
        "committer.commit.before",
        "committer.commit.after",
        "committer.purge.step",
        "committer.purge.done",
        "committer.release.announced",
        "committer.defragment.before",
        "committer.defragment.after",
        "committer.install.staged",
        "committer.install.renamed",
        "committer.install.durable",
        "committer.install.done",
        "wal.release.removed",
    ],
)
def test_failpoint_delays_its_operation(failpoint: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(bench: CommitterBench) -> None:
        monkeypatch.setattr(bench.world.probe, "point", lambda name: 0.25 if name == failpoint else None)
        started = bench.world.clock.monotonic()
        for _ in range(3):
            await bench.put(size=3_000)
            await bench.committer.commit()
        await bench.compact()
        await bench.committer.defragment()
        await bench.install(await bench.stage_snapshot())
        assert bench.world.clock.monotonic() - started >= 0.25

    on_bench(test, snapshot_count=1, catchup_entries=0, purge_records=1)


@pytest.mark.parametrize("owns_process", [False, True])
@pytest.mark.parametrize("is_enabled", [False, True])
def test_loading_pauses_only_the_enabled_collector_of_its_own_process(
    owns_process: bool, is_enabled: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    collector = Mock(isenabled=lambda: is_enabled)  # freezing the real one would affect later tests
    monkeypatch.setattr(committer_module, "gc", collector)
    world: Any = SimpleNamespace(owns_process=owns_process)
    with gc_paused(world):
        pass
    calls = [name for name, _, _ in collector.mock_calls]
    assert calls == (["disable", "freeze", "enable"] if owns_process and is_enabled else [])


@pytest.mark.parametrize("event", ["none", "compactions", "snapshot"])
def test_defragmentation_ends_although_writes_never_pause(event: str) -> None:
    async def test(bench: CommitterBench) -> None:
        async def write() -> None:
            while True:
                await bench.put()
                if event == "compactions":
                    await bench.compact()
                    bench.machine.purge(100)
                await bench.sleep(0.02)

        await write_history(bench)
        staged = await bench.stage_snapshot()
        await bench.compact()
        set_state(bench.replica, installing=True)
        with bench.world.clock.timeout(1) as scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(bench.committer.defragment)
                await bench.sleep(0.05)
                if event == "snapshot":
                    await bench.install(staged)
                set_state(bench.replica, installing=None)
                bench.host.disk.commit_ns = 50_000_000
                bench.nursery.start_soon(write)
        assert not scope.cancelled_caught

    on_bench(test)


def test_corrupt_backend_is_reported_and_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(bench: CommitterBench) -> None:
        backend = bench.committer.backend
        await backend.commit([(META_BUCKET, META_KEY, b"\xc1")])
        monkeypatch.setattr(bench.world.disk, "open_backend", lambda *_, **__: backend)
        with pytest.raises(Corruption):
            Committer(bench.world, "/data", bench.storage, CommitterConfig())
        with pytest.raises(OSError):
            backend.get(META_BUCKET, META_KEY)

    on_bench(test)


def test_failed_reception_leaves_no_temporary_file() -> None:
    async def test(bench: CommitterBench) -> None:
        committer = bench.committer
        committer.discard(await committer.receive())
        bench.host.arm("disk-error", 2)  # after the deletion
        with pytest.raises(OSError):
            await committer.receive()
        assert not committer.space.temporary_files

    on_bench(test)


def test_commit_rewrites_an_eighth_of_the_free_disk_space(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(bench: CommitterBench) -> None:
        committer = bench.committer
        monkeypatch.setattr(committer_module, "_REPACK_BYTES_MIN", 1)
        for number in range(4):
            await bench.put(size=10_000)
            await bench.put(b"%d" % number)
            await committer.commit()
        await bench.compact()
        bench.machine.purge(100)
        monkeypatch.setattr(committer.space, "free_bytes", lambda: 8 * 15_000)
        for is_compacting in (True, False):
            await committer.commit()
            assert committer.is_compacting() == is_compacting

    on_bench(test)


@pytest.mark.parametrize(("quota_bytes", "expected"), [(0, 2 << 30), (8 << 30, 8 << 30)])
def test_backend_is_opened_with_the_quota(
    quota_bytes: int, expected: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test(bench: CommitterBench) -> None:
        open_backend = Mock(wraps=bench.world.disk.open_backend)
        monkeypatch.setattr(bench.world.disk, "open_backend", open_backend)
        await bench.committer.receive()
        assert open_backend.call_args.kwargs == {"quota_bytes": expected}

    on_bench(test, quota_bytes=quota_bytes)


def test_installed_backend_is_durable_before_the_log_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(bench: CommitterBench) -> None:
        async def lose_power(*_: object) -> None:
            bench.host.disk.power_cut("lose")
            raise StorageFailed("the power has failed")

        await bench.put()
        monkeypatch.setattr(bench.storage, "restart_at", lose_power)
        with pytest.raises(StorageFailed):
            await bench.install(await bench.stage_snapshot())
        with pytest.raises(StorageFailed):
            await bench.committer.commit()
        assert Committer(bench.world, "/data", bench.storage, CommitterConfig()).meta.installed

    on_bench(test)


def test_other_tasks_run_between_the_compaction_steps_of_a_defragmentation() -> None:
    async def test(bench: CommitterBench) -> None:
        await write_history(bench)
        await bench.compact()
        bench.nursery.start_soon(bench.committer.defragment)
        while not bench.machine.store.dropped:
            await trio.lowlevel.checkpoint()
        assert bench.machine.purging

    on_bench(test, purge_records=1)


@pytest.mark.parametrize("work", ["dropped records", "saved records"])
def test_other_tasks_run_between_the_pages_of_a_commit(work: str, monkeypatch: pytest.MonkeyPatch) -> None:
    steps: list[int] = []  # by commit

    class StepCounter(trio.abc.Instrument):
        def before_task_step(self, task: trio.lowlevel.Task) -> None:
            steps[-1] += 1

    async def test(bench: CommitterBench) -> None:
        for _ in range(30):
            await bench.put()
        if work == "dropped records":
            await bench.compact()
            bench.machine.purge(100)
        steps.append(0)
        trio.lowlevel.add_instrument(StepCounter())
        await bench.committer.commit()

    on_bench(test)
    if work == "dropped records":
        monkeypatch.setattr(record_chunks, "PAGE_KEYS", 1)
    else:
        monkeypatch.setattr(committer_module, "_SETTLE_BATCH", 1)
    on_bench(test)
    assert steps[1] - steps[0] >= 28


def test_commits_and_compactions_report_their_own_durations(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(bench: CommitterBench) -> None:
        observed: dict[str, float] = {}
        monkeypatch.setattr(bench.world.probe, "observe", observed.__setitem__)
        bench.host.disk.commit_ns = 200_000_000
        runner = CompactionRunner(bench.world, records=4)
        for _ in range(2):
            await write_history(bench)
            await bench.compact()
            await runner.step(bench.machine)
            await bench.sleep(0.3)
            while bench.machine.purging:
                await runner.step(bench.machine)
        assert observed["etcd_disk_backend_commit_duration_seconds"] == pytest.approx(0.2, abs=0.01)
        assert round(observed["etcd_debugging_mvcc_db_compaction_total_duration_milliseconds"]) == 300
        assert round(observed["etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds"]) == 0

    on_bench(test)
