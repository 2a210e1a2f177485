"""The on-disk layout of MVCC records: chunks of consecutive records, each stored as two rows.

One row per record would dominate the cost of a put, so many records share a row, in revision order. The row
in ``index`` has the metadata that is loaded at startup. The row in ``key`` has the encoded values and an
offset table for random access. Both rows are keyed by the position (``mod_revision``, ``sub``) of the chunk's
first record, so they sort by age.

A chunk with a few compacted records stays on disk, and a row in ``gone`` lists them (``mvcc.chunk_map``).
Without that row, a deleted key would reappear after a restart once the chunk with its tombstone is removed.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from struct import Struct as Layout
from struct import error as LayoutError
from typing import NamedTuple, Protocol, TypeAlias

import google_crc32c
import msgspec

from ..errors import Corruption
from .record import Record

DATA_BUCKET = "key"
INDEX_BUCKET = "index"
GONE_BUCKET = "gone"

#: The maximum size of a chunk's encoded values. A larger record gets its own chunk.
CHUNK_BYTES = 32 << 10
#: The maximum number of records in a chunk.
CHUNK_RECORDS = 512

_KEY = Layout(">QI")
_COUNT = Layout(">I")
_ROW = Layout(">QIII")  # mod_revision, sub, the checksum and the end offset of the encoded value
_PREVIOUS_END_AND_ROW = Layout(">IQIII")  # a ``_ROW`` with the last field of the one before it
_COUNT_AND_FIRST_POSITION = Layout(">IQI")  # the start of a row in ``key``
#: A value's checksum starts from ``mod_revision + sub * _SUB_FACTOR``. Otherwise a damaged position in the
#: table could select the intact value of another record.
_SUB_FACTOR = 0x9E3779B1
_SUB_BITS = 32
_SUB_MASK = (1 << _SUB_BITS) - 1
_SCAN_THRESHOLD = 16  # below this many records per chunk, a search for each beats a scan

#: A record's position: its revision and sub-revision packed into one integer that sorts by age.
RecordPosition: TypeAlias = int
Chunk: TypeAlias = list[Record]
#: Records in order of age, as three columns of equal length: mod_revision, sub and the encoded value.
Values: TypeAlias = tuple[Sequence[int], Sequence[int], Sequence[bytes]]

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(tuple[list[Record], list[int]]).decode


class Rows(Protocol):
    """Read access to rows by bucket and key: a backend or a view of one."""

    def get(self, bucket: str, key: bytes) -> bytes | None: ...

    def scan(
        self, bucket: str, start: bytes = b"", end: bytes | None = None, limit: int = 0
    ) -> Iterator[tuple[bytes, bytes]]: ...


def position_of(record: Record) -> RecordPosition:
    """Return the record's position."""
    return record.mod_revision << _SUB_BITS | record.sub


def chunk_key(position: RecordPosition) -> bytes:
    """Return the row key, in both buckets, of the chunk that starts at ``position``."""
    return _KEY.pack(position >> _SUB_BITS, position & _SUB_MASK)


def position_of_key(key: bytes) -> RecordPosition:
    """Return the start position of the chunk with this row key.

    Raises:
        Corruption: The key has the wrong length.
    """
    if len(key) != _KEY.size:
        raise Corruption(f"a backend chunk has a key of {len(key)} bytes, expected {_KEY.size}")
    revision, sub = _KEY.unpack(key)
    return int(revision) << _SUB_BITS | int(sub)


def fits_in_chunk(count: int, size: int) -> bool:
    """Return whether ``count`` records with ``size`` bytes of encoded values may share a chunk."""
    return count <= CHUNK_RECORDS and size <= CHUNK_BYTES


def split_into_chunks(records: Iterable[Record]) -> Iterator[Chunk]:
    """Split records into chunks. They must be sorted by position and have their values in memory."""
    chunk: Chunk = []
    chunk_bytes = 0
    for record in records:
        value_bytes = len(record.data or b"")
        if chunk and (chunk_bytes + value_bytes > CHUNK_BYTES or len(chunk) >= CHUNK_RECORDS):
            yield chunk
            chunk = []
            chunk_bytes = 0
        chunk.append(record)
        chunk_bytes += value_bytes
    if chunk:
        yield chunk


def encode_index(chunk: Chunk) -> bytes:
    """Encode a chunk's row in ``index``: the records without their values, and the sizes of the values."""
    records = [
        (record.key, record.create_revision, record.mod_revision, record.sub, record.version, record.lease)
        for record in chunk
    ]
    return _encode((records, [len(record.data or b"") for record in chunk]))


def encode_data(chunk: Chunk) -> bytes:
    """Encode a chunk's row in ``key``: the count, the checksums and offsets, and the encoded values."""
    table = [_COUNT.pack(len(chunk))]
    parts: list[bytes] = []
    end = 0
    for record in chunk:
        data = record.data
        assert data is not None, position_of(record)
        end += len(data)
        revision = record.mod_revision
        sub = record.sub
        checksum_seed = (revision + sub * _SUB_FACTOR) & _SUB_MASK
        checksum = google_crc32c.extend(checksum_seed, data)
        table.append(_ROW.pack(revision, sub, checksum, end))
        parts.append(data)
    return b"".join(table + parts)


def decode_index(row: bytes) -> Chunk:
    """Decode a row in ``index`` into records without values.

    Raises:
        Corruption: The row is malformed.
    """
    return decode_index_with_sizes(row)[0]


def decode_index_with_sizes(row: bytes) -> tuple[Chunk, list[int]]:
    """Like ``decode_index``, but also return the size in bytes of each record's encoded value."""
    try:
        return _decode(row)
    except msgspec.MsgspecError as problem:
        raise Corruption(f"a row of the backend's index cannot be decoded: {problem}") from problem


def encode_gone(positions: Iterable[RecordPosition]) -> bytes:
    """Encode a row in ``gone``: the positions of obsolete records."""
    return b"".join([_KEY.pack(position >> _SUB_BITS, position & _SUB_MASK) for position in positions])


def decode_gone(row: bytes) -> frozenset[RecordPosition]:
    """Decode the positions in a row of ``gone``.

    Raises:
        Corruption: The row is malformed.
    """
    if len(row) % _KEY.size:
        raise Corruption(f"a row of the backend's dropped records has {len(row)} bytes")
    return frozenset(revision << _SUB_BITS | sub for revision, sub in _KEY.iter_unpack(row))


def data_in(row: bytes | memoryview, mod_revision: int, sub: int) -> bytes | None:
    """Return one record's encoded value from a row in ``key``, verified with the record's own checksum.

    The row itself need not be verified, so the cost does not depend on the size of the other values.

    Returns:
        None if the row lacks the record, or if the record or the table is damaged.
    """
    try:
        count, first_revision, first_sub = _COUNT_AND_FIRST_POSITION.unpack_from(row)
        values_start = _COUNT.size + count * _ROW.size
        # Guess the record's index in the table, to avoid a search. Most chunks have one record per revision,
        # or the end of one large transaction followed by the start of the next.
        if not sub or mod_revision == first_revision:
            index = (mod_revision - first_revision) + (sub - first_sub)
        else:
            _, last_sub = _KEY.unpack_from(row, values_start - _ROW.size)
            index = count - 1 - (last_sub - sub)
        if not 0 <= index < count:
            index = 0
        # A value begins where the previous one ends, so read that offset together with the table entry.
        begin, found_revision, found_sub, checksum, end = _PREVIOUS_END_AND_ROW.unpack_from(
            row, index * _ROW.size
        )
        if found_revision != mod_revision or found_sub != sub:  # the guess was wrong
            table = bytes(row[_COUNT.size : values_start])
            index = _search(table, _KEY.pack(mod_revision, sub))
            if index < 0:
                return None
            begin, _, _, checksum, end = _PREVIOUS_END_AND_ROW.unpack_from(row, index * _ROW.size)
    except LayoutError:
        return None
    if index == 0:  # the first entry has no predecessor, so ``begin`` holds the count that precedes the table
        begin = 0
    data = bytes(row[values_start + begin : values_start + end])
    checksum_seed = (mod_revision + sub * _SUB_FACTOR) & _SUB_MASK
    if google_crc32c.extend(checksum_seed, data) != checksum:
        return None
    return data


def _search(table: bytes, position: bytes) -> int:
    """Return the index of the table's entry for an encoded position, or -1 if there is none."""
    offset = table.find(position)
    while offset > 0 and offset % _ROW.size:  # the bytes matched across two fields
        offset = table.find(position, offset + 1)
    return offset // _ROW.size  # -1 stays -1


def find_all(row: bytes | memoryview, positions: Sequence[RecordPosition], values: list[bytes]) -> None:
    """Append to ``values`` the encoded values at the sorted ``positions`` of a verified row in ``key``.

    Raises:
        Corruption: A value is missing.
    """
    if len(positions) < _SCAN_THRESHOLD:
        for position in positions:
            data = data_in(row, position >> _SUB_BITS, position & _SUB_MASK)
            if data is None:
                raise missing_value(position >> _SUB_BITS, position & _SUB_MASK)
            values.append(data)
        return
    (count,) = _COUNT.unpack_from(row)
    # Scan the table once, in step with the wanted positions.
    values_start = _COUNT.size + count * _ROW.size
    begin = values_start
    wanted = iter(positions)
    position = next(wanted)
    for revision, sub, _, end in _ROW.iter_unpack(row[_COUNT.size : values_start]):
        end += values_start
        if (revision << _SUB_BITS | sub) == position:
            values.append(bytes(row[begin:end]))
            position = next(wanted, -1)
            if position < 0:  # all were found
                return
        begin = end
    raise missing_value(position >> _SUB_BITS, position & _SUB_MASK)


def _table_of(row: bytes | memoryview) -> tuple[Sequence[int], Sequence[int], Sequence[int]]:
    """Return the table of a row in ``key`` as columns: mod_revision, sub and the end offset of the value."""
    (count,) = _COUNT.unpack_from(row)
    table = row[_COUNT.size : _COUNT.size + count * _ROW.size]
    revisions, subs, _, ends = zip(*_ROW.iter_unpack(table), strict=True)
    return revisions, subs, ends


def values_in(row: bytes | memoryview) -> Values:
    """Return all records of a row in ``key``."""
    revisions, subs, ends = _table_of(row)
    body = bytes(row[_COUNT.size + len(ends) * _ROW.size :])
    return revisions, subs, [body[begin:end] for begin, end in pairwise((0, *ends))]


class StoredChunk(NamedTuple):
    """A chunk whose two rows agree."""

    records: Chunk  # without their values
    row: bytes  # the one in ``key``, for ``values_in``
    value_ends: Sequence[int]  # the total size of the encoded values, up to and including each one
    gone: frozenset[RecordPosition]  # the positions of the compacted records


def stored_chunks(rows: Rows) -> Iterator[StoredChunk]:
    """Yield every chunk, oldest first.

    Raises:
        Corruption: The index row and the value row of a chunk disagree.
    """
    for key, row in rows.scan(DATA_BUCKET):
        index_row = rows.get(INDEX_BUCKET, key)
        chunk = decode_index(index_row) if index_row is not None else []
        (count,) = _COUNT.unpack_from(row)
        is_table_truncated = _COUNT.size + count * _ROW.size > len(row)
        if not chunk or count != len(chunk) or is_table_truncated:
            raise missing_value(*_KEY.unpack(key))
        revisions = [record.mod_revision for record in chunk]
        subs = [record.sub for record in chunk]
        stored_revisions, stored_subs, ends = _table_of(row)
        if revisions != list(stored_revisions) or subs != list(stored_subs):
            raise missing_value(*_KEY.unpack(key))
        yield StoredChunk(chunk, row, ends, decode_gone(rows.get(GONE_BUCKET, key) or b""))


def missing_value(mod_revision: int, sub: int) -> Corruption:
    """Build the error for a value that is missing from the backend."""
    return Corruption(f"the backend lacks the value of revision {mod_revision}.{sub}")
