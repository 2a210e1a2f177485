"""Build WAL segments in memory, and recover them."""

from __future__ import annotations

from tercet.core.raft.types import Entry, HardState
from tercet.core.wal import (
    HEADER_BYTES,
    Identity,
    Position,
    Recovery,
    SegmentHeader,
    encode_header,
    encode_record,
    recover,
    segment_name,
)

OWNER = Identity(cluster_id=0xC1, member_id=0xA1)
CAPACITY = 8192


class Log:
    """An in-memory segment under construction."""

    def __init__(
        self, sequence: int = 0, first_index: int = 1, previous_crc: int = 0, nonce: int = 7
    ) -> None:
        self.header = SegmentHeader(OWNER, sequence, first_index, CAPACITY, previous_crc, nonce)
        self.position = Position(self.header.seed, HEADER_BYTES, previous_crc)
        self.parts = [encode_header(self.header)]
        self.ends = [HEADER_BYTES]

    def add(self, hard_state: HardState | None, *entries: Entry, base: tuple[int, int] | None = None) -> Log:
        data, self.position = encode_record(self.position, hard_state, entries, base)
        self.parts.append(data)
        self.ends.append(self.position.offset)
        return self

    @property
    def name(self) -> str:
        return segment_name(self.header)

    @property
    def file(self) -> bytes:
        return b"".join(self.parts).ljust(CAPACITY, b"\0")


def read(*files: bytes) -> Recovery:
    return recover([(f"segment-{number}", data) for number, data in enumerate(files)], OWNER)
