"""Detectable corruption of a stopped member's WAL.

If a disk loses its newest record without a trace, no reader of that disk alone can detect it. These faults
therefore never remove only the last record. They hit checksummed bytes, a record that has successors, or the
length of a file.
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

__all__ = ["CORRUPTIONS", "DAMAGE"]

_HEADER_FIELD_BYTES: Final = 64  # the rest of a header is padding


def _segments(disk: SimDisk) -> list[Inode]:
    return [disk.files[path] for path in sorted(disk.files) if path.endswith(".wal")]


def _records(segment: Inode) -> list[int]:
    """Return the start offset of each record in a segment, and the end offset of the last one."""
    data, offset = segment.read(0, segment.size), HEADER_BYTES
    found = [offset]
    while frame := frame_at(data, offset):
        offset += record_bytes(frame.length)
        found.append(offset)
    return found


def _flip_bit(disk: SimDisk, rng: random.Random) -> bool:
    """Flip a bit in a random record."""
    rotten = [(segment, _records(segment)[-1]) for segment in _segments(disk)]
    rotten = [(segment, end) for segment, end in rotten if end > HEADER_BYTES]
    if not rotten:
        return False
    segment, end = rng.choice(rotten)
    segment.flip(rng.randrange(8 * HEADER_BYTES, 8 * end))
    return True


def _zero_sector(disk: SimDisk, rng: random.Random) -> bool:
    """Simulate a lost or misdirected write by zeroing a sector that later records follow."""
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


def _truncate_segment(disk: SimDisk, rng: random.Random) -> bool:
    """Truncate a segment by a random amount, possibly down to its header."""
    segment = rng.choice(_segments(disk))
    segment.cut_tail(rng.randint(1, segment.size - HEADER_BYTES))
    return True


def _misread(disk: SimDisk, rng: random.Random) -> bool:
    """Flip one bit in every read until the fault atlas resets ``misreads``. The stored data stays intact.

    One read is not enough: the format check at startup reads first, and it ignores corruption.
    """
    disk.misreads = 1 << 30
    return True


#: Corruption functions by fault kind. Each returns False if there was nothing to corrupt.
CORRUPTIONS: Final[Mapping[str, Callable[[SimDisk, random.Random], bool]]] = MappingProxyType({
    "rot": _flip_bit,
    "misread": _misread,
    "old-sector": _zero_sector,
    "cut-tail": _truncate_segment,
})  # fmt: skip


def _flip_header_bit(disk: SimDisk, rng: random.Random) -> bool:
    """Flip a bit in the fields at the start of a segment."""
    rng.choice(_segments(disk)).flip(rng.randrange(8 * _HEADER_FIELD_BYTES))
    return True


def _zero_last_record(disk: SimDisk, rng: random.Random) -> bool:
    """Erase the last record of a segment that another segment follows."""
    full = [segment for segment in _segments(disk)[:-1] if len(_records(segment)) > 1]
    if full:
        segment = rng.choice(full)
        start, end = _records(segment)[-2:]
        segment.write(start, bytes(end - start))
    return bool(full)


def _remove_file(disk: SimDisk, rng: random.Random) -> bool:
    """Remove the backend, or a segment other than the newest."""
    segments = [path for path in sorted(disk.files) if path.endswith(".wal")]
    backends = [path for path in disk.files if path.endswith("/backend")]
    if paths := [*segments[:-1], *backends]:
        del disk.files[rng.choice(paths)]
    return bool(paths)


#: After each of these, a member must either fail to start or lose nothing (``sim.checkers.restart``).
DAMAGE: Final[Mapping[str, Callable[[SimDisk, random.Random], bool]]] = MappingProxyType({
    "a flipped bit in a record": _flip_bit,
    "a flipped bit in a segment header": _flip_header_bit,
    "a zeroed sector": _zero_sector,
    "a zeroed record": _zero_last_record,
    "a truncated segment": _truncate_segment,
    "a missing file": _remove_file,
})  # fmt: skip
