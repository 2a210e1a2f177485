"""Planted bugs in the storage drivers and in recovery."""

from __future__ import annotations

import posixpath
from collections.abc import Iterable
from contextlib import AbstractContextManager
from pathlib import PurePosixPath
from typing import Any

import msgspec

from tercet.core.backend_schema import META_BUCKET, META_KEY, Meta, decode_meta
from tercet.core.machine import Machine
from tercet.core.raft import RaftState
from tercet.core.raft.types import Effects, Persisted, SnapshotMeta
from tercet.core.wal import Tail
from tercet.net.common import directories
from tercet.net.peers.snapshot_receive import SnapshotReceiver
from tercet.net.replica.loop import RaftLoop
from tercet.net.replica.replica import Replica
from tercet.net.replica.startup_gate import StartupGate
from tercet.net.storage.committer import Committer
from tercet.net.storage.wal import Storage
from tercet.net.world import Backend, BackendView, Change, Probe

from .mutation import Mutation, replaced

_gather = RaftLoop._collect_effects
_attach = Committer.attach
_next_meta = Committer._next_meta
_view = Committer.view
_begin = SnapshotReceiver._start_or_resume


def _report_persisted_early(self: RaftLoop, effects: Effects) -> None:
    _gather(self, effects)
    entries = effects.entries
    if entries and len(self._replica.state.configuration.members) == 1:
        self._inbox.post(Persisted(entries[-1].index, entries[-1].term, self._replica.state.current_term))


def _single_node_skips_fsync() -> AbstractContextManager[None]:
    return replaced(RaftLoop, "_collect_effects", _report_persisted_early)


class _TwoCommits:
    """A backend that commits the applied index separately from, and before, the rows."""

    def __init__(self, backend: Backend, probe: Probe) -> None:
        self._backend = backend
        self._probe = probe

    def __getattr__(self, name: str) -> Any:
        return getattr(self._backend, name)

    async def commit(self, changes: Iterable[Change]) -> None:
        rows = list(changes)
        await self._backend.commit([row for row in rows if row[0] == META_BUCKET])
        self._probe.point("committer.commit.between")
        await self._backend.commit([row for row in rows if row[0] != META_BUCKET])


def _attach_with_two_commits(self: Committer, replica: Replica) -> None:
    self.backend = _TwoCommits(self.backend, self._world.probe)
    _attach(self, replica)


def _applied_index_not_atomic() -> AbstractContextManager[None]:
    return replaced(Committer, "attach", _attach_with_two_commits)


async def _resume_without_fsync(self: Storage, tail: Tail) -> None:
    self._file = self._world.disk.open(posixpath.join(self._directory, tail.name))
    self._header = tail.header
    self._position = tail.position
    self._zeroed_to = tail.position.offset
    if tail.torn is not None:
        self._file.write_at(tail.torn.offset, bytes(tail.torn.end - tail.torn.offset))


def _trust_page_cache() -> AbstractContextManager[None]:
    return replaced(Storage, "_resume", _resume_without_fsync)


def _meta_without_running_compaction(self: Committer, machine: Machine, state: RaftState) -> Meta:
    meta = _next_meta(self, machine, state)
    if machine.purging:
        return msgspec.structs.replace(meta, compacted=self.meta.compacted)
    return meta


def _compaction_not_atomic() -> AbstractContextManager[None]:
    return replaced(Committer, "_next_meta", _meta_without_running_compaction)


async def _begin_at_any_time(self: SnapshotReceiver, *arguments: Any) -> Any:
    present = self._partial
    if present is not None:
        present.complete = False
    return await _begin(self, *arguments)


def _snapshot_replaced_during_install() -> AbstractContextManager[None]:
    return replaced(SnapshotReceiver, "_start_or_resume", _begin_at_any_time)


def _serve_before_replay() -> AbstractContextManager[None]:
    return replaced(StartupGate, "_has_caught_up", lambda _: True)


def _only_parent(path: str) -> Iterable[PurePosixPath]:
    return [PurePosixPath(path).parent]


def _data_directory_not_synced() -> AbstractContextManager[None]:
    return replaced(directories, "_ancestors", _only_parent)


def _view_with_metadata_of_backend(self: Committer) -> tuple[SnapshotMeta, BackendView]:
    metadata, view = _view(self)
    row = self.backend.get(META_BUCKET, META_KEY)
    return metadata if row is None else decode_meta(row).configuration, view


def _snapshot_ahead_of_metadata() -> AbstractContextManager[None]:
    return replaced(Committer, "view", _view_with_metadata_of_backend)


MUTATIONS = (
    Mutation(
        "single-node-skips-fsync",
        "etcd 14370",
        "A single-node cluster treats an entry as durable as soon as it is queued for writing.",
        "one member, a write, and a power loss before the fsync",
        _single_node_skips_fsync,
        world="simulated",
    ),
    Mutation(
        "applied-index-not-atomic",
        "etcd 13766, 14685",
        "The applied index is committed to the backend separately from, and before, the applied data.",
        "a crash between the two commits",
        _applied_index_not_atomic,
        world="simulated",
    ),
    Mutation(
        "trust-page-cache",
        "etcd 14143",
        "Recovery treats WAL records as durable without an fsync, even if they came from the page cache.",
        "slow disks; a majority that is killed during fsync, restarts, and then loses power",
        _trust_page_cache,
        world="simulated",
    ),
    Mutation(
        "compaction-not-atomic",
        "etcd 17780, 18667",
        "A compaction deletes rows before it persists the compaction revision.",
        "a crash in the middle of a compaction",
        _compaction_not_atomic,
        world="simulated",
    ),
    Mutation(
        "snapshot-replaced-during-install",
        "etcd 18055, 20271",
        "A new snapshot may replace one that is still being installed.",
        "a lagging follower, and two snapshots in quick succession",
        _snapshot_replaced_during_install,
        world="simulated",
    ),
    Mutation(
        "serve-before-replay",
        "Tercet",
        "A restarted member serves clients before it has applied its recovered log.",
        "a restart right after a write, and a serializable read before the member has caught up",
        _serve_before_replay,
        world="simulated",
    ),
    Mutation(
        "data-directory-not-synced",
        "Tercet",
        "A member syncs the directories inside its data directory, but not the one that contains it.",
        "a first start, and a power loss on a file system that promises only what POSIX requires",
        _data_directory_not_synced,
        world="simulated",
        stays_hypothetical="Only half of the seeds choose the crash model that can lose the directory.",
    ),
    Mutation(
        "snapshot-ahead-of-metadata",
        "Tercet",
        "A snapshot takes its index from the last commit that has returned, but its rows from a new view.",
        "a snapshot that begins after a commit has become visible, and before the committing task resumes",
        _snapshot_ahead_of_metadata,
        world="simulated",
    ),
)
