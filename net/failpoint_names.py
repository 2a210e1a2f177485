"""The named points of a member's program, and what has just happened there.

``Probe.point(name)`` does nothing in production. A simulation counts who comes by, and cuts the power there;
a real member with ``GOFAIL_HTTP`` sleeps or dies there (``net.failpoints``).
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

__all__ = ["POINTS"]

POINTS: Final[Mapping[str, str]] = MappingProxyType({
    "adopt.logged": "the log made of an etcd's is written",
    "adopt.moved": "an etcd's folders are moved aside",
    "adopt.staged": "the state of an etcd is converted, under another name",
    "keeper.commit.after": "applied state is in the database",
    "keeper.commit.before": "applied state is about to be written to the database",
    "keeper.defragment.after": "the database is written anew",
    "keeper.defragment.before": "the database is about to be written anew",
    "keeper.install.done": "a received snapshot has taken the place of database and log",
    "keeper.install.durable": "the new database has its name for good; the log is still the old one",
    "keeper.install.renamed": "the new database has its name, which a power cut may take back",
    "keeper.install.staged": "a received snapshot is written, under another name",
    "keeper.release.announced": "Raft knows which entries the log lets go",
    "keeper.scrub.done": "all that a compaction leaves over is dropped from memory",
    "keeper.scrub.step": "some of what a compaction leaves over is dropped from memory",
    "loop.applied": "entries are applied, their clients' answers wait to be flushed",
    "snapshot.receive.begun": "another member offers a snapshot, and there is a database to keep it aside in",
    "snapshot.receive.whole": "all of a snapshot is here, and Raft is about to hear of it",
    "snapshot.receive.written": "some chunks of a snapshot are in the database kept aside",
    "snapshot.send.begun": "a snapshot is about to be offered to another member",
    "snapshot.send.chunk": "a chunk of a snapshot has left",
    "start.counted": "this start has its number; nothing has been said or answered yet",
    "start.matched": "log and database are read, and go together",
    "wal.append.after": "a record is in the log, synced; nobody has been told",
    "wal.append.before": "a record is about to be written to the log",
    "wal.recover.read": "the log is read at a start; a torn end may still be there",
    "wal.release.removed": "the oldest segment of the log is removed, which a power cut may take back",
    "wal.restart.rotated": "a new segment begins the log that follows a snapshot, without a word of that yet",
    "wal.restart.written": "the log says that it follows a snapshot; older segments are still there",
    "wal.rotate.renamed": "a new segment has its name, which a power cut may take back",
    "wal.rotate.written": "a new segment is written, under another name",
})  # fmt: skip
