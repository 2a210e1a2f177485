"""The keys that each revision changed.

A request that changes nothing does not create a revision, so every revision above 1 has an entry and the log
is indexed by revision. It stores only keys; events are looked up in each key's history. Entries are dropped
one at a time, and their space is reclaimed rarely enough for an amortized constant cost.

Only a raise of the revision (``skip_to``) leaves a gap. It can have any size, so no loop may visit it.

A watcher that catches up needs only the changes in its range. The first one that reads an aligned block of
revisions sorts the block's keys (``block_at``), and all others search them.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Final, NamedTuple, TypeAlias

from .history import History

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

    def keys_in(self, start: bytes, end: bytes | None) -> tuple[bytes, ...]:
        """Return the changed keys in [start, end). ``end`` None is unbounded."""
        low = bisect_left(self.keys, start)
        high = len(self.keys) if end is None else bisect_left(self.keys, end, low)
        return self.keys[low:high]


class _Run(NamedTuple):
    """The entries of consecutive revisions before a gap."""

    base: int  # the revision of the first one
    entries: list[Keys]

    @property
    def end(self) -> int:
        return self.base + len(self.entries)


class ChangeLog:
    """The changed keys by revision. ``first`` is the oldest retained revision."""

    __slots__ = ("_base", "_blocks", "_earlier", "_entries", "_last_sorted", "first")

    def __init__(self, first: int = 2) -> None:
        self._entries: list[Keys] = []
        self._base = first  # the revision of _entries[0]
        self._earlier: list[_Run] = []  # the retained revisions before ``_base``, oldest first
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

    def skip_to(self, revision: int) -> None:
        """Record that the next revision is ``revision``, at least ``end``, and that it changed no key."""
        if self.first < self.end:
            self._earlier.append(_Run(self._base, self._entries))
        else:
            self.first = revision
        self._base = revision
        self._entries = [()]

    def after_gap(self, revision: int) -> int:
        """Return ``revision``, or the first one after the gap that contains it."""
        for run in self._earlier:
            if revision < run.end:
                return max(revision, run.base)
        return max(revision, self._base)

    def between(self, first: int, last: int) -> Iterator[int]:
        """Iterate over the revisions from ``first`` to ``last``, without those in gaps."""
        earlier = [range(max(first, run.base), min(last + 1, run.end)) for run in self._earlier]
        return chain(*earlier, range(max(first, self._base), last + 1))

    def mark_sorted(self) -> None:
        """Record that the keys of the newest revision are in ascending order."""
        self._last_sorted = self.end - 1

    def sorted_keys(self, first: int, last: int) -> Sequence[bytes]:
        """Return the keys that the revisions ``first`` to ``last`` changed, in ascending order."""
        if first == last == self._last_sorted:
            return self.keys_at(last)
        return sorted(chain.from_iterable(map(self.keys_at, self.between(first, last))))

    def keys_at(self, revision: int) -> tuple[bytes, ...]:
        """Return the keys that ``revision`` (``first`` .. ``end - 1``) changed, ordered by ``sub``.

        A key's position is its ``sub``, except in the compacted revision of data from etcd, whose compaction
        may have dropped some records of that revision.
        """
        position = revision - self._base
        keys = self._entries[position] if position >= 0 else self._earlier_keys_at(revision)
        return keys if type(keys) is tuple else (keys,)  # type: ignore[return-value]

    def _earlier_keys_at(self, revision: int) -> Keys:
        for run in self._earlier:
            if run.base <= revision < run.end:
                return run.entries[revision - run.base]
        return ()

    def has_more_changes(self, revision: int, changes: int) -> bool:
        """Return whether the revisions from ``revision`` on have more than ``changes`` changes in total."""
        if self.end - revision > changes:
            return True
        return sum(len(self.keys_at(later)) for later in range(revision, self.end)) > changes

    def block_at(self, revision: int) -> tuple[Block | None, int]:
        """Return the largest sorted block that contains ``revision``, and sort it if no earlier call has.

        Returns:
            The block, or None if even the small block is still incomplete or has too many changes. The second
            value is the work of this call: the number of changes that it has sorted.
        """
        for size in (_BLOCK_REVISIONS * _BLOCK_REVISIONS, _BLOCK_REVISIONS):
            last = revision - revision % size + size - 1  # blocks start at multiples of their size
            if last >= self.end:  # the block is not complete yet
                continue
            sorted_changes = 0
            if (last, size) not in self._blocks:
                sorted_changes = self._sort_block(last, size)
            block = self._blocks[last, size]
            if block is not None:
                return block, sorted_changes
        return None, 0

    def _sort_block(self, last: int, size: int) -> int:
        """Cache the block of the ``size`` revisions up to ``last``, and return how many changes were sorted.

        A block with too many changes is cached as None, so that its changes are not counted again.
        """
        first = max(self.first, last + 1 - size)
        keys_by_revision = [self.keys_at(revision) for revision in range(first, last + 1)]
        change_count = sum(map(len, keys_by_revision))
        if change_count > _BLOCK_CHANGES_MAX:
            self._blocks[last, size] = None
            return 0
        distinct_keys = {key for keys in keys_by_revision for key in keys}
        self._blocks[last, size] = Block(last, tuple(sorted(distinct_keys)))
        return change_count

    def forget(self, revision: int) -> None:
        """Drop ``revision``, which must equal ``first``."""
        assert revision == self.first
        self.first = self.after_gap(revision + 1)
        if not self._earlier:
            self._entries[revision - self._base] = ()
        elif self.first >= self._earlier[0].end:
            del self._earlier[0]
            self._blocks.clear()  # some may end in the gap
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
        log = cls(first)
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
        log._entries = entries
        return log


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
                if record.sub >= len(keys):  # extend the list with placeholders, since no key is empty
                    keys += [b""] * (record.sub + 1 - len(keys))
                keys[record.sub] = key
    for position, keys in multi_key.items():
        # A placeholder remains where etcd has dropped a tombstone of the compacted revision.
        entries[position] = tuple(filter(None, keys))
        keys.clear()
