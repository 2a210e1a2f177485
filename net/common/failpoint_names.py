"""The names of all failpoints and the state of the member at each.

``Probe.point(name)`` is a no-op in production. The simulator counts hits and injects power failures there. A
real member started with ``GOFAIL_HTTP`` can sleep or exit there (``net.server.failpoints``).
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

POINTS: Final[Mapping[str, str]] = MappingProxyType({
    "adopt.logged": "the WAL for migrated etcd data is written",
    "adopt.moved": "etcd's original directories are moved aside",
    "adopt.staged": "etcd's state is converted into a temporary file",
    "committer.commit.after": "applied state is committed to the backend",
    "committer.commit.before": "applied state is about to be committed to the backend",
    "committer.defragment.after": "the backend is defragmented",
    "committer.defragment.before": "the backend is about to be defragmented",
    "committer.install.done": "a received snapshot has replaced the backend and the WAL",
    "committer.install.durable": "the rename of the new backend is durable; the WAL is still the old one",
    "committer.install.renamed": "the new backend is renamed, but the rename is not durable yet",
    "committer.install.staged": "a received snapshot is written to a temporary file",
    "committer.release.announced": "Raft is notified of the entries to be truncated",
    "committer.purge.done": "all compacted revisions are removed from memory",
    "committer.purge.step": "some compacted revisions are removed from memory",
    "loop.applied": "entries are applied; their responses are not flushed yet",
    "snapshot.receive.begun": "a peer has offered a snapshot and the staging backend exists",
    "snapshot.receive.whole": "a snapshot is fully received and about to be passed to Raft",
    "snapshot.receive.written": "some snapshot chunks are in the staging backend",
    "snapshot.send.begun": "a snapshot is about to be offered to a peer",
    "snapshot.send.chunk": "a snapshot chunk is sent",
    "start.counted": "the start count is assigned; no message is sent yet",
    "start.matched": "the WAL and the backend are loaded and consistent",
    "wal.append.after": "a WAL record is fsynced but not acknowledged yet",
    "wal.append.before": "a record is about to be written to the WAL",
    "wal.recover.read": "the WAL is read at startup; a torn tail may remain",
    "wal.release.removed": "the oldest WAL segment is removed, but not durably yet",
    "wal.restart.rotated": "the segment after a snapshot exists, without its restart record",
    "wal.restart.written": "the restart record is written; older segments still exist",
    "wal.rotate.renamed": "a new segment is renamed, but the rename is not durable yet",
    "wal.rotate.written": "a new segment is written to a temporary file",
})  # fmt: skip
