"""The Raft log as an immutable view of a shared, append-only buffer.

Appending to the newest view extends the buffer in place in O(1). Appending to an older view (after a
truncation, or when a model checker branches from an old state) copies the buffer. A buffer position is never
overwritten, so every view stays valid and rolling digests of prefixes can be cached. Compaction starts a new
buffer to free memory.

``base_index`` and ``base_term`` identify the last compacted entry; both are 0 before the first compaction.

Source: Ongaro and Ousterhout 2014, sections 5.3 and 5.4.1. The conflict search is the optimization at the end
of 5.3, as the thesis describes it.
"""

from __future__ import annotations

from hashlib import blake2b
from struct import Struct as Layout

import msgspec

from .types import Entry

#: Limits on memory count an entry with its data plus this, for the objects that hold it.
ENTRY_OVERHEAD_BYTES = 256

_ENTRY_HEADER = Layout(">QQQ")
_NO_TERM = -1  # returned by term_at outside the log; never equals an entry's term


class Log(msgspec.Struct, frozen=True, gc=False, eq=False):
    """The entries ``base_index + 1 .. last_index``. ``==`` compares the entries."""

    buffer: list[Entry]  # shared; positions beyond this view belong to newer views
    digests: list[bytes]  # shared; digests[k] covers the first k + 1 entries of the buffer
    base_index: int
    base_term: int
    last_index: int
    last_term: int
    last_change: int = 0  # index of the last configuration change; 0 if there is none

    def term_at(self, index: int) -> int:
        """Return the term at ``index``: ``base_term`` at the base, and -1 outside the log."""
        if index == self.last_index:
            return self.last_term
        if self.base_index < index < self.last_index:
            return self.buffer[index - self.base_index - 1].term
        return self.base_term if index == self.base_index else _NO_TERM

    def entry(self, index: int) -> Entry:
        """Return the entry at ``index``, which must be in the log."""
        assert self.base_index < index <= self.last_index, (self.base_index, index, self.last_index)
        return self.buffer[index - self.base_index - 1]

    def entries(self, first: int, last: int) -> tuple[Entry, ...]:
        """Return the entries ``first .. last``, inclusive; empty if ``first > last``."""
        base = self.base_index
        assert base < first and last <= self.last_index, (base, first, last, self.last_index)
        return tuple(self.buffer[first - base - 1 : last - base])

    def batch(self, first: int, max_entries: int, max_bytes: int) -> tuple[Entry, ...]:
        """Return entries from ``first`` within both limits, but at least one if any exists."""
        start = first - self.base_index - 1
        candidates = self.buffer[start : min(start + max_entries, self.last_index - self.base_index)]
        size_bytes = 0
        for count, entry in enumerate(candidates):
            size_bytes += len(entry.data)
            if size_bytes > max_bytes and count:
                return tuple(candidates[:count])
        return tuple(candidates)

    def append(self, entries: tuple[Entry, ...], *, plain: bool = False) -> Log:
        """Return this log with ``entries`` appended: at least one, contiguous from ``last_index + 1``.

        Args:
            plain: The caller guarantees that none of them is a configuration change.
        """
        assert entries[0].index == self.last_index + 1, (entries[0].index, self.last_index)
        buffer = self.buffer
        digests = self.digests
        length = self.last_index - self.base_index
        if len(buffer) != length:  # a newer view has appended to the buffer
            buffer = buffer[:length]
            digests = digests[:length]
        buffer.extend(entries)
        last_change = self.last_change
        if not plain:
            for entry in entries:
                if entry.kind:  # a configuration change
                    last_change = entry.index
        last = entries[-1]
        return Log(buffer, digests, self.base_index, self.base_term, last.index, last.term, last_change)

    def truncated(self, last_index: int) -> Log:
        """Return this log without the entries after ``last_index``, which must be >= ``base_index``."""
        assert self.base_index <= last_index <= self.last_index, (self.base_index, last_index)
        last_term = self.term_at(last_index)
        last_change = self.last_change
        if last_change > last_index:  # it is truncated, so search for the change before it
            last_change = last_index
            while last_change > self.base_index and not self.entry(last_change).kind:
                last_change -= 1
            if last_change == self.base_index:
                last_change = 0
        return Log(
            self.buffer, self.digests, self.base_index, self.base_term, last_index, last_term, last_change
        )

    def compacted(self, index: int) -> Log:
        """Return this log without the entries up to ``index``, which must be in the log and becomes the base.

        The remaining entries are copied, so the dropped ones are freed with the last older view.
        """
        assert self.base_index <= index <= self.last_index, (self.base_index, index, self.last_index)
        rest = self.buffer[index - self.base_index : self.last_index - self.base_index]
        last_change = self.last_change if self.last_change > index else 0
        return Log(rest, [], index, self.term_at(index), self.last_index, self.last_term, last_change)

    def changes(self, first: int, last: int) -> tuple[Entry, ...]:
        """Return the configuration changes in ``first .. last``; empty if ``first > last``."""
        base = self.base_index
        assert base < first and last <= self.last_index, (base, first, last, self.last_index)
        if self.last_change < first:
            return ()
        return tuple([entry for entry in self.buffer[first - base - 1 : last - base] if entry.kind])

    def last_not_after_term(self, index: int, term: int) -> int:
        """Return the greatest index <= ``index`` whose term is <= ``term``, or the base if there is none.

        Terms never decrease along a log, so this skips whole terms that cannot match.
        """
        index = min(index, self.last_index)
        while index > self.base_index and self.term_at(index) > term:
            index -= 1
        return index

    def digest(self) -> bytes:
        """Return a 16-byte rolling digest of all entries. It is computed lazily, in O(new entries)."""
        length = self.last_index - self.base_index
        digests = self.digests
        while len(digests) < length:
            entry = self.buffer[len(digests)]
            rolling = blake2b(digests[-1] if digests else b"", digest_size=16)
            rolling.update(_ENTRY_HEADER.pack(entry.term, entry.index, entry.kind))
            rolling.update(entry.data)
            digests.append(rolling.digest())
        return digests[length - 1] if length else bytes(16)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Log):
            return NotImplemented
        mine = (self.base_index, self.base_term, self.last_index, self.last_term)
        if mine != (other.base_index, other.base_term, other.last_index, other.last_term):
            return False
        length = self.last_index - self.base_index
        return self.buffer is other.buffer or self.buffer[:length] == other.buffer[:length]

    __ne__ = object.__ne__  # negates ``__eq__``; that of Struct would compare identities
    __hash__ = None  # type: ignore[assignment]


def empty_log(base_index: int = 0, base_term: int = 0) -> Log:
    """Return a log that has no entries after ``base_index``."""
    return Log([], [], base_index, base_term, base_index, base_term)


def log_of(entries: tuple[Entry, ...], base_index: int = 0, base_term: int = 0) -> Log:
    """Build a log from ``entries``, which must be contiguous from ``base_index + 1``.

    Raises:
        ValueError: An index is out of order or a term decreases.
    """
    index = base_index
    term = base_term
    for entry in entries:
        if entry.index != index + 1 or entry.term < term:
            raise ValueError(
                f"entry {entry.index} of term {entry.term} cannot follow entry {index} of term {term}"
            )
        index = entry.index
        term = entry.term
    log = empty_log(base_index, base_term)
    return log.append(entries) if entries else log
