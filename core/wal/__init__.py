"""The write-ahead log's format and recovery logic, without I/O.

Writing and syncing the files belongs in ``net.storage.wal``.
"""

from .format import (
    HEADER_BYTES,
    SECTOR,
    SEGMENT_BYTES,
    Identity,
    SegmentHeader,
    WrongDirectory,
    decode_header,
    encode_header,
    segment_name,
)
from .reader import Recovery, Tail, Torn, next_valid_position, read_record, recover
from .record import Position, Record, encode_record

__all__ = [
    "HEADER_BYTES",
    "SECTOR",
    "SEGMENT_BYTES",
    "Identity",
    "Position",
    "Record",
    "Recovery",
    "SegmentHeader",
    "Tail",
    "Torn",
    "WrongDirectory",
    "decode_header",
    "encode_header",
    "encode_record",
    "next_valid_position",
    "read_record",
    "recover",
    "segment_name",
]
