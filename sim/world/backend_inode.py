"""The rows of a simulated backend: as its process sees them, and as a power cut would leave them."""

from __future__ import annotations

import random
from bisect import bisect_left
from typing import TypeAlias

from .inode import Inode

__all__ = ["BackendInode", "Bucket", "State"]

_PAGE_BYTES = 4096
_ROW_BYTES = 16  # about what a row takes beside key and value


class Bucket:
    """Never changed once it is in a state: commits put a changed copy in its place."""

    __slots__ = ("_order", "rows", "used")

    def __init__(self, rows: dict[bytes, bytes], used: int) -> None:
        self.rows = rows
        self.used = used  # bytes of all rows
        self._order: list[bytes] | None = None  # the sorted keys, once somebody asked

    def copy(self) -> Bucket:
        return Bucket(self.rows.copy(), self.used)

    def put(self, key: bytes, value: bytes) -> None:
        old = self.rows.get(key)
        self.used += len(value) - len(old) if old is not None else len(key) + len(value) + _ROW_BYTES
        self.rows[key] = value

    def remove(self, key: bytes) -> None:
        old = self.rows.pop(key, None)
        if old is not None:
            self.used -= len(key) + len(old) + _ROW_BYTES

    def keys(self, start: bytes, end: bytes | None) -> list[bytes]:
        """The keys from ``start`` to below ``end``, in order."""
        order = self._order
        if order is None:
            order = self._order = sorted(self.rows)
        return order[bisect_left(order, start) : len(order) if end is None else bisect_left(order, end)]


State: TypeAlias = dict[str, Bucket]


class BackendInode(Inode):
    """The file: rows as its process sees them, and as they would be after a power cut."""

    __slots__ = ("durable_state", "high_water", "state")

    def __init__(self, number: int) -> None:
        super().__init__(number)
        self.state: State = {}
        self.durable_state: State = {}
        self.high_water = 0  # bytes: the file does not shrink by itself

    def settle(self, state: State, *, durable: bool) -> None:
        """A commit takes effect."""
        self.state = state
        if durable:
            self.durable_state = state
        self.high_water = max(self.high_water, self.in_use())
        self.size = self.high_water

    def in_use(self) -> int:
        """The bytes of all rows, in whole pages."""
        used = sum([bucket.used for bucket in self.state.values()])
        return (used // _PAGE_BYTES + 3) * _PAGE_BYTES

    def power_cut(self, mode: str, rng: random.Random) -> str:
        self.state = self.durable_state
        return mode

    def forget_after(self, now: int) -> None:
        """Commits take effect at once or never: nothing is ahead of time."""
