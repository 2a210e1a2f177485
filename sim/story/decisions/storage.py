"""Describe what the WAL and the backend make durable, the quota, and the receipt of snapshots."""

from __future__ import annotations

from typing import Any, Final

from tercet.core.backend_schema import Meta
from tercet.core.raft.types import Entry, HardState
from tercet.net.peers.snapshot_receive import SnapshotReceiver
from tercet.net.storage.committer import Committer
from tercet.net.storage.quota import Quota
from tercet.net.storage.wal import Storage

from ...common.objects import Component, ObjectId
from ...recording.timeline import Importance
from .describers import Area, DecisionLog, Description, notable_if

_STORAGE: Final = Area(Component.STORAGE)
_SNAPSHOTS: Final = Area(Component.SNAPSHOTS)
_ALARMS: Final = Area(Component.ALARMS)
AREAS: Final = (_STORAGE, _SNAPSHOTS, _ALARMS)
_SLOW_SECONDS: Final = 0.1  # the duration of a faster commit gets no line


def _entries(entries: tuple[Entry, ...]) -> str:
    return f"the entries {entries[0].index}..{entries[-1].index}" if entries else "no entries"


def _hard_state(log: DecisionLog, state: HardState) -> str:
    vote = f"the vote for {log.member(state.voted_for)}" if state.voted_for else "no vote"
    return f"term {state.current_term}, {vote}, commit index {state.commit_index}"


@_STORAGE.describes(Storage, "_recover")
def _wal_recovery(log: DecisionLog, storage: Storage) -> Description:
    """Describe what a starting member reads from its WAL, or that the WAL is unreadable or has vanished."""
    outcome = yield
    if outcome.error:
        log.add("cannot read the WAL: {}", outcome.error, importance=Importance.MILESTONE)
    elif not outcome.value.fresh:
        log.add(
            "reads {} and {} from {} WAL segments, after {} earlier entries that it does not load",
            _hard_state(log, outcome.value.hard_state),
            _entries(outcome.value.entries),
            len(storage._segments),
            outcome.value.omitted,
        )
    elif log.run.memory.get(("has WAL", log.host)):
        log.add("finds no WAL, although it had one", importance=Importance.MILESTONE)
    log.run.memory["has WAL", log.host] = True


@_STORAGE.describes(Storage, "release")
def _wal_release(log: DecisionLog, storage: Storage, index: int) -> None:
    """Describe a release that can delete a WAL segment. It is notable if the backend lacks those entries."""
    older_segments = storage._segments[:-1]  # the last one is still being written
    if index and any(segment.highest_index <= index for segment in older_segments):
        saved = log.memory.get(("saved index",), "unchanged since the start")
        pattern = "begins to release the WAL up to index {}; the backend's applied index is {}"
        log.add(pattern, index, saved, importance=notable_if(isinstance(saved, int) and saved < index))


@_STORAGE.describes(Committer, "_write")
def _commit(log: DecisionLog, committer: Committer, records: Any, changes: object, meta: Meta) -> Description:
    """Describe a commit of the backend. It is notable if it fails, or is ahead of the durable WAL."""
    replica = committer._replica
    durable_index = meta.index if replica is None else replica.state.persisted_index
    began = log.run.now()
    outcome = yield
    if outcome.error:
        pattern = "the commit of the backend at applied index {} fails: {}"
        log.add(pattern, meta.index, outcome.error, importance=Importance.NOTABLE)
        return
    log.memory["saved index",] = meta.index
    if log.run.now() - began >= _SLOW_SECONDS:
        log.add("the commit of the backend has taken {} s", log.run.now() - began)
    is_ahead = durable_index < meta.index
    pattern = "commits the backend at applied index {}, revision {} (compacted {}), with {} new records"
    if is_ahead:
        pattern += "; the WAL was durable only up to index {}"
    log.add(
        pattern,
        meta.index,
        meta.revision,
        meta.compacted,
        len(records.records),
        durable_index,
        importance=notable_if(is_ahead),
    )


@_STORAGE.describes(Committer, "defragment")
def _defragmentation(log: DecisionLog, committer: Committer, **options: object) -> Description:
    size, used = committer.sizes()
    pattern = "begins to defragment {} bytes ({} in use) at applied index {}"
    log.add(pattern, size, used, committer.meta.index, importance=Importance.NOTABLE)
    outcome = yield
    if outcome.error:
        log.add("the defragmentation fails: {}", outcome.error, importance=Importance.NOTABLE)
    else:
        pattern = "has defragmented the backend to {} bytes ({} in use), at applied index {}"
        log.add(pattern, *committer.sizes(), committer.meta.index, importance=Importance.NOTABLE)


@_ALARMS.describes(Quota, "reject_if_full")
def _admission(log: DecisionLog, quota: Quota, cost: int, on_rejected: object) -> Description:
    """Describe the quota's decision on a write, when that or the fullness of the backend has changed."""
    outcome = yield
    # A request without a cost always passes.
    if not cost:
        return
    size, used = quota._database_size()
    disk_room = min(quota._file_room(), quota.disk_room())
    exceeds_quota = 0 <= quota.limit < used + cost  # a negative limit disables the quota
    is_full = exceeds_quota or disk_room < cost
    is_rejected = outcome.value
    if log.has_changed(("quota",), (is_rejected, is_full), initial=(False, False)):
        verb = "rejects" if is_rejected else "admits"
        log.add(
            f"the quota {verb} a write of {{}} bytes: the backend uses "
            "{} of {} bytes, {} more are admitted, the quota is {}, and the disk has room for {}",
            cost,
            used,
            size,
            quota._admitted_bytes,
            quota.limit,
            f"{disk_room:.0f}",
            about=[ObjectId.component(Component.STORAGE, log.host)],
            importance=Importance.NOTABLE,
        )


@_SNAPSHOTS.describes(SnapshotReceiver, "_check_offer")
def _offer(log: DecisionLog, receiver: SnapshotReceiver, offer: Any) -> Description:
    """Describe whether a member accepts a snapshot. The method returns None if it does."""
    staged = _staged(receiver)
    outcome = yield
    index = offer.request.meta.index
    if outcome.value is None:
        log.add("accepts the offer of a snapshot at index {}; it has {}", index, staged)
    else:
        reason = outcome.value.reason or "it was received before"
        log.add("declines the offer of a snapshot at index {}: {}; it has {}", index, reason, staged)


@_SNAPSHOTS.describes(SnapshotReceiver, "_finish", "_drop", "forget")
def _staging(log: DecisionLog, receiver: SnapshotReceiver, *_: object, **options: object) -> Description:
    before = _staged(receiver)
    yield
    after = _staged(receiver)
    if after != before and not options.get("taken"):
        log.add("had {}, and now has {}", before, after)


def _staged(receiver: SnapshotReceiver) -> str:
    staged = receiver._partial
    if staged is None:
        return "no staged snapshot"
    part = "all" if staged.complete else "a part"
    return f"{part} of the snapshot at index {staged.offer.request.meta.index}"
