"""Planted bugs in the drivers that blind trials of the campaign missed, or found only by a rare effect."""

from __future__ import annotations

from functools import partial

from tercet.core.machine import Machine
from tercet.core.mvcc.incremental import Steps
from tercet.net.background.lease_expiry import LeaseExpirer
from tercet.net.peers.snapshot_receive import SnapshotReceiver, _Partial
from tercet.net.replica.read_index import ReadIndexQueue
from tercet.net.server.services.watch import _Stream
from tercet.net.server.services.watcher import Watcher

from .mutation import Mutation, replaced

_release = ReadIndexQueue.release
_write = SnapshotReceiver._write
_read_history = _Stream._read_history


def _release_one_early(self: ReadIndexQueue, applied_index: int) -> bool:
    return _release(self, applied_index + 1)


async def _keep_transfer_after_error(self: SnapshotReceiver, transfer: _Partial) -> None:
    drop = self._drop
    self._drop = lambda other: None if other is transfer else drop(other)  # type: ignore[method-assign, assignment]
    try:
        await _write(self, transfer)
    finally:
        self._drop = drop  # type: ignore[method-assign]


async def _wait_for_any_outcome(self: LeaseExpirer, lease_id: int) -> None:
    finished = self._expiring.get(lease_id)
    await (self._propose_expiry(lease_id) if finished is None else finished).wait()


def _skip_one_compacted(
    self: _Stream, watcher: Watcher, begin: int, limit: int, machine: Machine
) -> Steps[list[bytes]]:
    return _read_history(self, watcher, begin + (begin == machine.store.compacted - 1), limit, machine)


MUTATIONS = (
    Mutation(
        "read-released-early",
        "blind trial",
        "A linearizable read is served one entry before its read index is applied.",
        "a read on a member that has yet to apply the latest committed entry",
        partial(replaced, ReadIndexQueue, "release", _release_one_early),
        world="simulated",
    ),
    Mutation(
        "snapshot-resumes-after-failed-write",
        "blind trial",
        "A snapshot transfer resumes after a write has failed, without the rows of that write.",
        "a disk error while a snapshot is received",
        partial(replaced, SnapshotReceiver, "_write", _keep_transfer_after_error),
        world="simulated",
    ),
    Mutation(
        "failed-expiry-reported",
        "blind trial",
        "A renewal reports that an overdue lease has expired, although proposing its expiry failed.",
        "a late renewal at a leader that rejects proposals",
        partial(replaced, LeaseExpirer, "_wait_expired", _wait_for_any_outcome),
        world="simulated",
    ),
    Mutation(
        "watch-before-compaction",
        "blind trial",
        "A watch from the revision just before the compaction revision is not canceled.",
        "a compaction, and a watch from exactly that revision",
        partial(replaced, _Stream, "_read_history", _skip_one_compacted),
        world="simulated",
    ),
)
