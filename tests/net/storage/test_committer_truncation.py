"""When the committer truncates the log, and how much of it remains for followers."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from tercet.core.raft.log import ENTRY_OVERHEAD_BYTES, log_of
from tercet.core.raft.types import Entry, SnapshotReady
from tercet.net.storage import committer as committer_module
from tercet.net.storage.committer import (
    CommitterConfig,
    LogRetention,
)
from tercet.net.world import DiskSpace

from tests.support.net.idle_replica import (
    set_state,
)
from tests.support.net.storage.committer_bench import CommitterBench, on_bench


async def truncations(bench: CommitterBench, last_index: int) -> dict[int, int]:
    """Commit puts of one size singly. Return the log bases that Raft has received, by the applied index."""
    while bench.replica.applied_index < last_index:
        await bench.put()
        await bench.committer.commit()
    return {
        event.meta.index: event.release
        for event in bench.replica.inbox.events
        if isinstance(event, SnapshotReady)
    }


async def commit_two_entries(bench: CommitterBench) -> int:
    """Return the bytes that each takes in the WAL."""
    await truncations(bench, 2)
    return bench.storage.written_bytes // 2


def scale_disk(bench: CommitterBench, scale: float) -> None:
    """Report a disk of ``scale`` times the size that the log's full limits need."""
    total_bytes = int(8 * committer_module.RELEASE_BYTES * scale)
    bench.committer.space.wal_space = DiskSpace(total_bytes, total_bytes)


def follower(match_index: int = 0, *, node_id: int = 2, is_paused: bool = False, active: bool = False) -> Any:
    return SimpleNamespace(node_id=node_id, match_index=match_index, is_paused=is_paused, active=active)


def leading(*followers: Any) -> Any:
    return SimpleNamespace(leadership=SimpleNamespace(progress=followers))


@pytest.mark.parametrize(
    ("count", "tail", "expected"), [(8, 3, {9: 5, 14: 10}), (2, 4, {9: 4, 13: 8}), (11, 11, {13: 1, 14: 2})]
)
def test_log_is_truncated_by_count(count: int, tail: int, expected: dict[int, int]) -> None:
    async def test(bench: CommitterBench) -> None:
        assert await truncations(bench, 14) == expected

    on_bench(test, snapshot_count=count, catchup_entries=tail)


@pytest.mark.parametrize(("scale", "expected"), [(None, {17: 9}), (2, {17: 9}), (0.5, {9: 4, 13: 8, 17: 12})])
def test_log_is_truncated_by_size_and_earlier_on_a_small_disk(
    scale: float | None, expected: dict[int, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test(bench: CommitterBench) -> None:
        entry_bytes = await commit_two_entries(bench)
        monkeypatch.setattr(committer_module, "RELEASE_BYTES", 16 * entry_bytes)
        monkeypatch.setattr(committer_module, "TAIL_BYTES", 6 * entry_bytes)
        if scale is not None:
            scale_disk(bench, scale)
        assert await truncations(bench, 17) == expected

    on_bench(test, snapshot_count=100)


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(("room", "expected"), [(0, {}), (-1, {2: 1})])
def test_full_member_keeps_no_tail_from_before_its_start(
    restarts: bool, room: int, expected: dict[int, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test(bench: CommitterBench) -> None:
        await bench.put()
        await bench.committer.commit_replayed(bench.replica.state.configuration)
        if restarts:
            bench.committer.close()
            bench = CommitterBench(bench.host, bench.world, bench.storage, CommitterConfig(), bench.nursery)
        monkeypatch.setattr(bench.committer.space, "room", lambda: room)
        assert await truncations(bench, 3) == expected

    on_bench(test)


def test_log_base_is_never_one_that_raft_has_dropped() -> None:
    async def test(bench: CommitterBench) -> None:
        def drop_five_entries() -> None:
            if bench.replica.applied_index >= 5:
                kept = range(6, bench.replica.applied_index + 1)
                set_state(
                    bench.replica, log=log_of(tuple(Entry(100 + index, index, b"") for index in kept), 5)
                )

        bench.replica.on_applied.append(drop_five_entries)
        assert await truncations(bench, 11) == {10: 6}
        assert bench.committer.meta.base_term == 106

    on_bench(test, snapshot_count=8, catchup_entries=3)


@pytest.mark.parametrize(
    ("activity", "is_full", "released_at"),
    [
        ("receiving", False, 20),
        ("receiving", True, 20),
        ("loading", False, 12),
        ("loading", True, 10),
        ("paused", False, 12),
        ("paused", True, 10),
    ],
)
def test_log_is_retained_for_a_follower_up_to_a_size(
    activity: str, is_full: bool, released_at: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test(bench: CommitterBench) -> None:
        entry_bytes = await commit_two_entries(bench)
        monkeypatch.setattr(committer_module, "SNAPSHOT_RETENTION_BYTES", 16 * entry_bytes)
        monkeypatch.setattr(
            committer_module, "PAUSE_RETENTION_BYTES", 16 * (entry_bytes + ENTRY_OVERHEAD_BYTES)
        )
        monkeypatch.setattr(committer_module, "LOADING_SECONDS", 0.0)
        scale_disk(bench, 0.5)
        set_state(
            bench.replica,
            leadership=leading(follower(2, is_paused=activity == "paused", active=True)).leadership,
        )
        if activity != "paused":
            _, view = bench.committer.view_for_peer(2)
            if activity == "loading":
                view.close()
        assert await truncations(bench, 9) == {9: 2}
        if is_full:
            monkeypatch.setattr(bench.committer.space, "room", lambda: -1)
        assert await truncations(bench, released_at) == {9: 2, released_at: released_at - 4}

    on_bench(test, snapshot_count=8, catchup_entries=3)


@pytest.mark.parametrize(
    ("index", "match_index", "needed"),
    [(9, 0, None), (10, 0, 10), (9, 12, 12), (10, 20, 20), (10, 21, None), (25, 25, 25), (25, 26, None)],
)
def test_snapshot_needs_the_log_until_its_follower_has_passed_it_and_the_tail(
    index: int, match_index: int, needed: int | None
) -> None:
    async def test(bench: CommitterBench) -> None:
        retention = LogRetention(bench.world.clock)
        retention.track(9, 15, bench.committer.backend.view())  # of a removed member
        retention.track(2, index, bench.committer.backend.view())
        assert retention.needed_from(leading(follower(match_index)), base_index=10, tail_index=20) == needed
        assert retention.open_views == (needed is not None)

    on_bench(test)


def test_loading_period_starts_again_only_if_that_follower_responds(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(bench: CommitterBench) -> None:
        monkeypatch.setattr(committer_module, "LOADING_SECONDS", 1.0)
        retention = LogRetention(bench.world.clock)
        for member_id in (2, 3):
            retention.track(member_id, 10 + member_id, bench.committer.backend.view()).close()
        assert bench.committer.backend.readers() == 1
        state = leading(follower(), follower(node_id=3, active=True))
        await bench.sleep(0.75)
        retention.extend_for_responsive(state)
        for needed in (12, 13, None):
            assert retention.needed_from(state, 10, 20) == needed
            await bench.sleep(0.75)

    on_bench(test)


@pytest.mark.parametrize(("match_index", "needed"), [(9, None), (10, 10), (19, 19), (20, None)])
def test_follower_that_has_paused_needs_the_log_until_it_reaches_the_tail(
    match_index: int, needed: int | None
) -> None:
    async def test(bench: CommitterBench) -> None:
        retention = LogRetention(bench.world.clock)
        other = follower(11, node_id=3)
        retention.note_paused(leading(follower(is_paused=True), other))
        assert retention.needed_after_pause(leading(follower(match_index), other), 10, 20) == needed
        assert retention.needed_after_pause(leading(follower(match_index), other), 0, 30) == needed

    on_bench(test)
