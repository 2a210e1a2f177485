"""Damage to a member's log while its machine is off, chosen so that the member must notice it.

A disk that forgets the newest record without a trace cannot be found out by anybody who has only that disk.
So no damage here takes the last record alone: what is hit is bytes that a checksum covers, a record that
others follow, or the length of a file.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Final

from tercet.core.wal.format import HEADER_BYTES
from tercet.core.wal.record import frame_at, record_bytes

from ..world.disk import SimDisk
from ..world.inode import SECTOR, Inode

__all__ = ["DAMAGES"]


def _segments(disk: SimDisk) -> list[Inode]:
    return [disk.files[path] for path in sorted(disk.files) if path.endswith(".wal")]


def _records(segment: Inode) -> list[int]:
    """Where the records of a segment begin, and where the last one ends."""
    data, offset = segment.read(0, segment.size), HEADER_BYTES
    found = [offset]
    while frame := frame_at(data, offset):
        offset += record_bytes(frame.length)
        found.append(offset)
    return found


def _flip_a_bit(disk: SimDisk, rng: random.Random) -> bool:
    """Bit rot in some record."""
    rotten = [(segment, _records(segment)[-1]) for segment in _segments(disk)]
    rotten = [(segment, end) for segment, end in rotten if end > HEADER_BYTES]
    if not rotten:
        return False
    segment, end = rng.choice(rotten)
    segment.flip(rng.randrange(8 * HEADER_BYTES, 8 * end))
    return True


def _bring_back_a_sector(disk: SimDisk, rng: random.Random) -> bool:
    """A write was lost or went elsewhere: a sector holds the zeros that were there before; others follow."""
    lost = [
        (segment, start)
        for segment in _segments(disk)
        for start in range(HEADER_BYTES, _records(segment)[-2:][0] - SECTOR + 1, SECTOR)
    ]
    if not lost:
        return False
    segment, start = rng.choice(lost)
    segment.write(start, bytes(SECTOR))
    segment.commit(segment.written)
    return True


def _cut_the_tail(disk: SimDisk, rng: random.Random) -> bool:
    """The end of a file is gone, perhaps nearly all of it."""
    segment = rng.choice(_segments(disk))
    segment.cut_tail(rng.randint(1, segment.size - HEADER_BYTES))
    return True


def _read_wrongly(disk: SimDisk, rng: random.Random) -> bool:
    """Flip one bit in every read until the ward resets ``misreads``; the stored data stays intact.

    One read would not do: the format check at startup reads first, and it ignores damage.
    """
    disk.misreads = 1 << 30
    return True


#: What each kind of fault does to the disk of a machine that is off; False: there was nothing to damage.
DAMAGES: Final[Mapping[str, Callable[[SimDisk, random.Random], bool]]] = MappingProxyType({
    "rot": _flip_a_bit,
    "misread": _read_wrongly,
    "old-sector": _bring_back_a_sector,
    "cut-tail": _cut_the_tail,
})  # fmt: skip
