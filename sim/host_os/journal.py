"""Which changes of names and attributes are durable, and which of the others a power cut keeps.

There are two models, after Pillai et al., "All File Systems Are Not Created Equal" (OSDI 2014). In both, each
call is atomic, and the data of a file is durable only after its own fsync.

``common`` loses only what ext4 with ``data=ordered`` or XFS can lose. Changes persist in the order of the
calls. The fsync of a file or directory persists all changes up to the last one that involved it.

``posix`` loses everything that POSIX does not promise. The fsync of a directory persists the changes to its
entries, and that of a file persists its attributes. A power cut keeps any subset of the other changes, except
that a change never persists without those that made it possible: the earlier changes of the same names, and
those that emptied a removed directory. Moves of directories persist in order, or they could form a cycle.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Hashable, Iterable
from typing import Final, Literal, TypeAlias

from .nodes import Node

__all__ = ["MODELS", "Journal", "Model"]

Model: TypeAlias = Literal["common", "posix"]
#: The crash models, from the one that loses least.
MODELS: Final[tuple[Model, ...]] = ("common", "posix")


class _Change:
    """A call that is not durable yet. ``Journal.record`` describes the fields."""

    __slots__ = ("after", "keys", "owners", "persist", "stamp")

    def __init__(
        self, stamp: int, persist: Callable[[], None], owners: Iterable[Node], keys: Iterable[Hashable]
    ) -> None:
        self.stamp, self.persist = stamp, persist
        self.owners, self.keys = list(dict.fromkeys(owners)), list(keys)
        self.after: list[int] = []  # the stamps of the changes without which it cannot persist


class Journal:
    """The changes of one file system that are not durable yet."""

    def __init__(self, model: Model) -> None:
        self.is_ordered = model == "common"
        self.stamp = 0  # numbers the changes and the writes, from 1
        self._pending: dict[int, _Change] = {}  # by increasing stamp
        self._by_owner: dict[Node, dict[int, None]] = {}
        self._last: dict[Hashable, int] = {}  # the stamp of the last pending change of each key

    def next_stamp(self) -> int:
        """Return the stamp for a new change or write."""
        self.stamp += 1
        return self.stamp

    def record(
        self,
        persist: Callable[[], None],
        owners: Iterable[Node] = (),
        keys: Iterable[Hashable] = (),
        emptied: Node | None = None,
    ) -> int:
        """Add a change, and return its stamp.

        Args:
            persist: Applies the change to the durable state.
            owners: The nodes whose fsync persists the change.
            keys: What it changes. Changes that share a key persist in order.
            emptied: The directory that it removes, or None.
        """
        change = _Change(self.next_stamp(), persist, owners, keys)
        change.after += [self._last[key] for key in change.keys if key in self._last]
        if emptied is not None:
            change.after += self._by_owner.get(emptied, ())
        self._pending[change.stamp] = change
        self._last.update(dict.fromkeys(change.keys, change.stamp))
        for owner in change.owners:
            self._by_owner.setdefault(owner, {})[change.stamp] = None
        return change.stamp

    def needed_by(self, node: Node | None) -> list[int]:
        """Return the stamps of the changes that an fsync of ``node`` persists. None stands for all nodes."""
        if node is None:
            return list(self._pending)
        if not self.is_ordered:
            return list(self._by_owner.get(node, ()))
        stamps = []
        for stamp in self._pending:
            if stamp > node.logged:
                break
            stamps.append(stamp)
        return stamps

    def commit(self, stamps: Iterable[int]) -> None:
        """Make these changes durable, and those that they need."""
        found: dict[int, _Change] = {}
        wanted = list(stamps)
        while wanted:
            if (change := self._pending.pop(wanted.pop(), None)) is not None:
                found[change.stamp] = change
                wanted += change.after
        for stamp, change in sorted(found.items()):
            change.persist()
            for key in change.keys:
                if self._last.get(key) == stamp:
                    del self._last[key]
            for owner in change.owners:
                del self._by_owner[owner][stamp]
                if not self._by_owner[owner]:
                    del self._by_owner[owner]

    def power_cut(self, mode: str, rng: random.Random) -> int | None:
        """Persist some changes, forget the others, and return the stamp of the first lost one or None.

        ``mode`` is that of ``SimDisk.power_cut``.
        """
        stamps = list(self._pending)
        if mode == "scatter" and not self.is_ordered and stamps:
            # Most bugs need one lost change among many that persist, which independent choices rarely give.
            lost = {rng.choice(stamps)} if rng.getrandbits(1) else {n for n in stamps if rng.getrandbits(1)}
            for stamp, change in self._pending.items():
                if not lost.isdisjoint(change.after):
                    lost.add(stamp)
            stamps = [stamp for stamp in stamps if stamp not in lost]
        elif mode in ("prefix", "scatter"):
            del stamps[rng.randrange(len(stamps) + 1) :]
        self.commit(() if mode == "lose" else stamps)
        first_lost = next(iter(self._pending), None)
        self._pending, self._by_owner, self._last = {}, {}, {}
        return first_lost
