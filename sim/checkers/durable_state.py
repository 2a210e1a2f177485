"""The state that a member would recover if the power failed now and all unsynced data were lost.

It is decoded from the durable bytes with the production startup code. Each record is read only once, so a
refresh is cheap when little has changed.
"""

from __future__ import annotations

import posixpath

from tercet.core.backend_schema import META_BUCKET, META_KEY, Meta, decode_meta
from tercet.core.raft.types import HardState
from tercet.core.wal import HEADER_BYTES, Position, Record, decode_header, read_record
from tercet.net.config import default_wal_dir

from ..world.backend_inode import BackendInode, State
from ..world.disk import SimDisk
from ..world.inode import Inode

__all__ = ["DurableMember"]


class DurableMember:
    """The durable part of a member's data directory: its WAL and its backend's applied index."""

    def __init__(self, disk: SimDisk, data_dir: str) -> None:
        self._disk = disk
        self._directory = default_wal_dir(data_dir)
        self._backend = posixpath.join(data_dir, "member", "backend")
        self._rows: State | None = None
        self.meta: Meta | None = None  # backend metadata; None if the backend is empty
        self._reset()

    def _reset(self) -> None:
        self.hard_state = HardState()
        self.base: tuple[int, int] | None = None  # index and term at which the log was reset
        self.first = 1  # index of ``terms[0]``
        self.terms: list[int] = []  # terms of the log entries
        self._read: list[Inode] = []  # segments read so far; the last may still grow
        self._position = Position(0, 0, 0)

    @property
    def last(self) -> int:
        """The index of the last entry, or of the base if the log is empty."""
        return self.first + len(self.terms) - 1

    def term_at(self, index: int) -> int:
        """Return the term of a log entry, or 0 if it is absent."""
        position = index - self.first
        return self.terms[position] if 0 <= position < len(self.terms) else 0

    def refresh(self) -> None:
        """Read the data that has become durable since the last call.

        Raises:
            Corruption: The WAL or backend is unreadable, so startup would fail too.
        """
        inode = self._disk.durable_file(self._backend)
        if isinstance(inode, BackendInode) and inode.durable_state is not self._rows:
            self._rows = inode.durable_state
            bucket = self._rows.get(META_BUCKET)
            row = None if bucket is None else bucket.rows.get(META_KEY)
            self.meta = None if row is None else decode_meta(row)
        segments = self._disk.durable_directory(self._directory, ".wal")
        if [inode for _, inode in segments[: len(self._read)]] != self._read:
            self._reset()  # the oldest segments were deleted; the rest must suffice
        for name, inode in segments[max(0, len(self._read) - 1) :]:
            self._read_segment(name, inode)

    def _read_segment(self, name: str, inode: Inode) -> None:
        data = inode.durable_bytes()
        if not self._read or self._read[-1] is not inode:
            header = decode_header(name, data)
            self._read.append(inode)
            self._position = Position(header.seed, HEADER_BYTES, header.previous_crc)
        while (found := read_record(name, data, self._position)) is not None:
            record, self._position = found
            self._apply_record(record)

    def _apply_record(self, record: Record) -> None:
        if record.hard_state is not None:
            self.hard_state = record.hard_state
        if record.base is not None:
            self.base, self.first = record.base, record.base[0] + 1
            self.terms.clear()
        if record.entries:
            first = record.entries[0].index
            if not self.terms or first < self.first:  # the overwritten range may start in a deleted segment
                self.first = first
                self.terms.clear()
            del self.terms[first - self.first :]
            self.terms += [entry.term for entry in record.entries]

    def __str__(self) -> str:
        term, vote = self.hard_state.current_term, self.hard_state.voted_for
        return f"term {term}, a vote for {vote:x}, and entries {self.first} to {self.last}"

    def problem(self) -> str:
        """Return the reason why startup (``net.startup.recovery``) would reject this state, or ""."""
        meta = self.meta
        if self.base is not None and self.base[0] > (0 if meta is None else meta.index):
            applied = "nothing" if meta is None else f"entry {meta.index}"
            return f"its log starts after entry {self.base[0]}, but its backend has applied {applied}"
        if meta is None or (meta.installed and self.base != (meta.index, meta.term)):
            return ""  # only the log matters, or the log is about to be discarded
        if self.terms and self.first > meta.base_index + 1:
            return f"its log starts at entry {self.first}, but its backend needs all after {meta.base_index}"
        if self.last < meta.index and (self.terms or meta.index > (self.base or (meta.base_index,))[0]):
            return f"its log ends at entry {self.last}, but its backend has applied {meta.index}"
        return ""

    def holds(self, index: int, term: int) -> bool:
        """Return whether recovery would restore this entry or a snapshot that covers it."""
        return self.term_at(index) == term or (self.meta is not None and index <= self.meta.index)
