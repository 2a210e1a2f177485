"""The WAL record format. One record holds everything that one fsync makes durable.

A record has a hard state, entries, or both. At most one record is written but not yet synced, so a crash can
tear only the last one. Recovery must distinguish a torn record (not yet synced: discard it) from a
corrupted one (acknowledged: stop). A disk writes each sector atomically and segments are zero-filled, so a
torn record has a sector that is still all zeros. The format guarantees that a complete record has none:

* The first 8 bytes (length, kind, mask, and a check over those three) are never all zero. They never straddle
  a sector boundary, because records are aligned to 8 bytes.
* A payload with a long run of zeros is XORed with a byte (the mask) that removes such runs.
* A record ends with 1 to 8 bytes of nonzero padding.

Layout, little-endian: payload length u32, kind u8, mask u8, check u16, previous record's checksum u32,
checksum u32, payload, padding. The checksum is CRC-32C, seeded by the segment header, over the file offset,
the first three fields, the previous checksum and the stored payload.
"""

from __future__ import annotations

import struct
from typing import Protocol

import msgspec

from ..raft.types import Entry, HardState
from .format import SECTOR, checksum

#: The only record kind. Other values are reserved (for snapshots).
KIND_STATE = 1

_FIRST = struct.Struct("<IBB")  # length, kind and mask
_HEADER = struct.Struct("<IBBHII")
_COVERED = struct.Struct("<QIBBI")  # what the checksum covers besides the payload
RECORD_HEADER = _HEADER.size  # 16
_ZEROS = bytes(SECTOR)
_PADDING = tuple(bytes([size]) * size for size in range(9))  # by size


class SegmentData(Protocol):
    """The contents of a segment: ``bytes``, or a file that is read on demand.

    A disk can return wrong data once. So that verified bytes stay verified, a slice that starts within the
    previous one must not read their common bytes again.
    """

    def __len__(self) -> int: ...

    def __getitem__(self, span: slice, /) -> bytes: ...


class Record(msgspec.Struct, frozen=True, array_like=True):
    """The contents of one durable append. ``entries`` are contiguous."""

    hard_state: HardState | None
    entries: tuple[Entry, ...] = ()
    base: tuple[int, int] | None = None  # snapshot index and term: the log restarts after this entry


class Position(msgspec.Struct, frozen=True):
    """The offset of a segment's next record, and the inputs for its checksum."""

    seed: int  # of the segment
    offset: int  # in bytes from the start of the file; a multiple of 8
    crc: int  # of the previous record


class Frame(msgspec.Struct, frozen=True):
    """A decoded record header."""

    length: int  # of the payload
    kind: int
    mask: int
    previous_crc: int
    crc: int


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Record)


def record_bytes(length: int) -> int:
    """Return the on-disk size of a record with a payload of ``length`` bytes."""
    return (RECORD_HEADER + length + 8) & ~7  # 1 to 8 bytes of padding complete a multiple of 8


def _check(first: bytes) -> int:
    """Return the 16-bit check over a record's length, kind and mask."""
    return checksum(first) & 0xFFFF


def _crc(seed: int, offset: int, length: int, kind: int, mask: int, previous_crc: int, payload: bytes) -> int:
    return checksum(payload, checksum(_COVERED.pack(offset, length, kind, mask, previous_crc), seed))


def _choose_mask(payload: bytes) -> int:
    """Return the lowest nonzero byte that the payload does not repeat for the length of a sector.

    XORing the payload with that byte leaves no sector of zeros. Return 0 if there is no such byte, which
    takes a crafted payload of 128 KiB. The only consequence is that corruption of such a last record cannot
    be distinguished from a torn write.
    """
    for mask in range(1, 256):
        if bytes([mask]) * SECTOR not in payload:
            return mask
    return 0


def _masked(payload: bytes, mask: int) -> bytes:
    """XOR each byte with ``mask``. Applying it twice restores the payload."""
    return payload.translate(bytes(byte ^ mask for byte in range(256))) if mask else payload


def encode_record(
    position: Position,
    hard_state: HardState | None,
    entries: tuple[Entry, ...],
    base: tuple[int, int] | None = None,
) -> tuple[bytes, Position]:
    """Encode one record at ``position``. Return its bytes and the next position."""
    payload = _encoder.encode((hard_state, entries) if base is None else (hard_state, entries, base))
    mask = 0
    if _ZEROS in payload:  # recovery could mistake a sector of zeros for a torn write
        mask = _choose_mask(payload)
        payload = _masked(payload, mask)
    length = len(payload)
    crc = _crc(position.seed, position.offset, length, KIND_STATE, mask, position.crc, payload)
    check = _check(_FIRST.pack(length, KIND_STATE, mask))
    header = _HEADER.pack(length, KIND_STATE, mask, check, position.crc, crc)
    padding = _PADDING[8 - (RECORD_HEADER + length) % 8]
    data = b"".join((header, payload, padding))
    return data, Position(position.seed, position.offset + len(data), crc)


def frame_at(data: SegmentData, offset: int) -> Frame | None:
    """Return the record header at ``offset``, or None if its first 8 bytes fail their check."""
    header = data[offset : offset + RECORD_HEADER]
    if len(header) < RECORD_HEADER:
        return None
    length, kind, mask, check, previous_crc, crc = _HEADER.unpack(header)
    if kind == 0 or _check(header[: _FIRST.size]) != check:
        return None
    return Frame(length, kind, mask, previous_crc, crc)


def payload_of(data: SegmentData, offset: int, frame: Frame, seed: int) -> bytes | None:
    """Return the unmasked payload of the record at ``offset``, or None if it is incomplete or damaged."""
    record = data[offset : offset + record_bytes(frame.length)]
    payload_end = RECORD_HEADER + frame.length
    if record[payload_end:] != _PADDING[8 - payload_end % 8]:
        return None
    stored = record[RECORD_HEADER:payload_end]
    crc = _crc(seed, offset, frame.length, frame.kind, frame.mask, frame.previous_crc, stored)
    return _masked(stored, frame.mask) if crc == frame.crc else None


def decode_payload(payload: bytes) -> Record:
    """Decode a payload. Raises ``msgspec.DecodeError`` if it is not a record of this version."""
    return _decoder.decode(payload)
