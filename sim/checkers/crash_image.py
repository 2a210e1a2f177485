"""Crash images: simulate recovery from a power cut during an fsync, without crashing the member.

A real crash costs a run 1-2 s, and few crashes happen while a record is being written. So at the start of
some fsyncs, a power cut is applied to a copy of the disk. It keeps none, all or a random subset of the
unsynced sectors, with or without unsynced directory entries. The production startup code then reads the WAL
and reconciles it with the backend.
"""

from __future__ import annotations

import posixpath
import random

from tercet.core.backend_schema import META_BUCKET, META_KEY, Meta, decode_meta
from tercet.core.raft.types import HardState, SnapshotMeta
from tercet.core.wal import recover
from tercet.net.config import default_wal_dir
from tercet.net.startup.recovery import is_obsolete

from ..world.backend_inode import BackendInode
from ..world.disk import CUT_MODES, SimDisk

__all__ = ["CrashImage", "simulate_crash_recovery"]


class CrashImage:
    """The state that a member would recover."""

    def __init__(self, hard_state: HardState, terms: dict[int, int], applied: int) -> None:
        self.hard_state = hard_state
        self._terms = terms  # terms of the log entries, by index
        self._applied = applied  # the last entry applied to the backend

    def holds(self, index: int, term: int) -> bool:
        """Return whether the entry is in the log or has been applied to the backend."""
        return index <= self._applied or self._terms.get(index) == term

    def __str__(self) -> str:
        term, vote = self.hard_state.current_term, self.hard_state.voted_for
        return f"term {term}, a vote for {vote:x}, and entries up to {max([self._applied, *self._terms])}"


def simulate_crash_recovery(disk: SimDisk, data_dir: str, rng: random.Random) -> CrashImage:
    """Recover from a random power cut on a copy of the disk.

    Raises:
        Corruption: The member would refuse to start.
    """
    files = disk.names(synced=rng.random() < 0.5)
    mode, directory = rng.choice(CUT_MODES), default_wal_dir(data_dir)
    segments = [
        (posixpath.basename(path), files[path].after_power_cut(mode, rng))
        for path in sorted(files)
        if path.endswith(".wal") and posixpath.dirname(path) == directory
    ]
    found, meta = recover(segments, None), _meta(files.get(posixpath.join(data_dir, "member", "backend")))
    void = is_obsolete(found, meta)
    terms = {} if void else {entry.index: entry.term for entry in found.entries}
    return CrashImage(found.hard_state, terms, meta.index)


def _meta(inode: object) -> Meta:
    if isinstance(inode, BackendInode) and (bucket := inode.durable_state.get(META_BUCKET)) is not None:
        if (row := bucket.rows.get(META_KEY)) is not None:
            return decode_meta(row)
    return Meta(0, 0, 1, -1, SnapshotMeta(0, 0, ()))
