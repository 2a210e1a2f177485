"""A compact hash set of 64-bit digests that uses little more than 8 bytes per element.

Python's ``set`` uses about 90, because integers are objects and most slots are empty. This one uses open
addressing in 256 arrays, sharded by the top byte, so that each resize copies little data.

Source: Knuth, The Art of Computer Programming 3, section 6.4, algorithm L.
"""

from __future__ import annotations

from array import array

__all__ = ["Digests"]

_MASK = (1 << 64) - 1
_SHARDS = 256
_FIRST_SIZE = 16  # initial slots per shard; a power of two


class Digests:
    """The digests seen so far."""

    def __init__(self) -> None:
        self._shards = [array("Q", bytes(8 * _FIRST_SIZE)) for _ in range(_SHARDS)]
        self._free = [_FIRST_SIZE * 3 // 4] * _SHARDS  # insertions left before each shard grows
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def add(self, digest: int) -> bool:
        """Add the low 64 bits of an integer. Return False if they were already present."""
        digest = digest & _MASK or 1  # 0 marks an empty slot
        number = digest >> 56
        shard = self._shards[number]
        mask = len(shard) - 1
        slot = digest & mask
        while found := shard[slot]:
            if found == digest:
                return False
            slot = (slot + 1) & mask
        shard[slot] = digest
        self._count += 1
        self._free[number] -= 1
        if not self._free[number]:
            self._grow(number)
        return True

    def _grow(self, number: int) -> None:
        old = self._shards[number]
        size = 2 * len(old)
        mask = size - 1
        shard = array("Q", bytes(8 * size))
        for digest in old:
            if digest:
                slot = digest & mask
                while shard[slot]:
                    slot = (slot + 1) & mask
                shard[slot] = digest
        self._shards[number] = shard
        self._free[number] = size * 3 // 4 - len(old) * 3 // 4
