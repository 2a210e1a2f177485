"""The keys that each revision changed.

A request that changes nothing does not create a revision, so every revision above 1 has an entry and the log
is indexed by revision. It stores only keys; events are looked up in each key's history. Entries are dropped
one at a time, and their space is reclaimed rarely enough for an amortized constant cost.

A watcher that catches up needs only the changes in its range. The first one that reads an aligned block of
revisions sorts the block's keys (``block_at``), and all others search them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import chain
from typing import Final, NamedTuple, TypeAlias

from .history import History

__all__ = ["Block", "ChangeLog", "Keys"]

#: One key, or several ordered by ``sub``.
Keys: TypeAlias = bytes | tuple[bytes, ...]

#: The number of revisions in a small block. A large block has the square of it.
_BLOCK_REVISIONS: Final = 16
#: A block with more changes is not sorted, because that would take too long for one step.
_BLOCK_CHANGES_MAX: Final = 4096


class Block(NamedTuple):
    """Consecutive revisions up to ``last``, and the distinct keys that they changed, sorted."""

    last: int
    keys: tuple[bytes, ...]


class ChangeLog:
    """The changed keys by revision. ``first`` is the oldest retained revision."""

    __slots__ = ("_base", "_blocks", "_entries", "_last_sorted", "first")

    def __init__(self, first: int = 2) -> None:
        self._entries: list[Keys] = []
        self._base = first  # the revision of _entries[0]
        self._blocks: dict[tuple[int, int], Block | None] = {}  # by last revision and size; None: too large
        self._last_sorted = 0  # the newest revision whose keys are known to be in ascending order
        self.first = first

    @property
    def end(self) -> int:
        """The revision that the next ``append`` records."""
        return self._base + len(self._entries)

    def append(self, keys: Keys) -> None:
        """Record the keys that the next revision changed."""
        self._entries.append(keys)

    def mark_sorted(self) -> None:
        """Record that the keys of the newest revision are in ascending order."""
        self._last_sorted = self.end - 1

    def sorted_keys(self, first: int, last: int) -> Sequence[bytes]:
        """Return the keys that the revisions ``first`` to ``last`` changed, in ascending order."""
        if first == last == self._last_sorted:
            return self.keys_at(last)
        return sorted(chain.from_iterable(map(self.keys_at, range(first, last + 1))))

    def keys_at(self, revision: int) -> tuple[bytes, ...]:
        """Return the keys that ``revision`` (``first`` .. ``end - 1``) changed, ordered by ``sub``.

        A key's position is its ``sub``, except in the compacted revision of data from etcd, whose compaction
        may have dropped some records of that revision.
        """
        keys = self._entries[revision - self._base]
        return keys if type(keys) is tuple else (keys,)  # type: ignore[return-value]

    def has_more_changes(self, revision: int, changes: int) -> bool:
        """Return whether the revisions from ``revision`` on have more than ``changes`` changes in total."""
        if self.end - revision > changes:
            return True
        return sum(len(self.keys_at(later)) for later in range(revision, self.end)) > changes

    def block_at(self, revision: int) -> tuple[Block | None, int]:
        """Return the largest complete block with ``revision``, and how many changes this call had to sort.

        The number is 0 for a cached block. The block is None for the newest few revisions, and for very large
        ones.
        """
        for size in (_BLOCK_REVISIONS * _BLOCK_REVISIONS, _BLOCK_REVISIONS):
            last = revision - revision % size + size - 1  # blocks start at multiples of their size
            if last >= self.end:  # the block is not complete yet
                continue
            if (last, size) not in self._blocks:
                first = max(self.first, last + 1 - size)
                entries = [self.keys_at(number) for number in range(first, last + 1)]
                changes = sum(map(len, entries))
                if changes <= _BLOCK_CHANGES_MAX:
                    keys = tuple(sorted({key for entry in entries for key in entry}))
                    self._blocks[last, size] = Block(last, keys)
                    return self._blocks[last, size], changes
                # The block has too many changes. Remember that, and try the next smaller size.
                self._blocks[last, size] = None
            block = self._blocks[last, size]
            if block is not None:
                return block, 0
        return None, 0

    def forget(self, revision: int) -> None:
        """Drop ``revision``, which must equal ``first``."""
        assert revision == self.first
        self._entries[revision - self._base] = ()
        self.first = revision + 1
        if self._blocks and self.first % _BLOCK_REVISIONS == 0:  # ``revision`` was the last of a block
            self._blocks.pop((revision, _BLOCK_REVISIONS), None)
            self._blocks.pop((revision, _BLOCK_REVISIONS * _BLOCK_REVISIONS), None)

    def reclaim(self) -> None:
        """Reclaim the space of dropped entries if they make up more than half of the list."""
        stale = self.first - self._base
        if stale > len(self._entries) // 2:
            del self._entries[:stale]
            self._base = self.first

    @classmethod
    def of(cls, histories: Mapping[bytes, History], first: int, newest: int) -> ChangeLog:
        """Rebuild the log of revisions ``first`` to ``newest`` from key histories."""
        changes = cls(first)
        entries: list[Keys] = [()] * (newest + 1 - first)
        multi_key: dict[int, list[bytes]] = {}
        for key, history in histories.items():
            for record in history:
                position = record.mod_revision - first
                if position >= 0:
                    if entries[position]:  # the revision has several keys, which a second pass orders
                        multi_key[position] = []
                    entries[position] = key
        if multi_key:
            _fill_multi_key(histories.items(), first, entries, multi_key)
        changes._entries = entries
        return changes


def _fill_multi_key(
    histories: Iterable[tuple[bytes, History]],
    first: int,
    entries: list[Keys],
    multi_key: dict[int, list[bytes]],
) -> None:
    """Fill in the entries of revisions that changed more than one key, ordered by ``sub``.

    Args:
        first: The revision of ``entries[0]``.
        multi_key: An empty list for the position in ``entries`` of each such revision.
    """
    for key, history in histories:
        for record in history:
            keys = multi_key.get(record.mod_revision - first)
            if keys is not None:
                if record.sub >= len(keys):
                    keys += [b""] * (record.sub + 1 - len(keys))
                keys[record.sub] = key
    for position, keys in multi_key.items():
        entries[position] = tuple(filter(None, keys))  # etcd omits tombstones of the compacted revision
        keys.clear()
