"""The backend schema: how the state machine is stored as rows in buckets, and how it is loaded.

Rows are committed in batches, each with the index of the last entry that it covers, so the backend always
holds the state after some log entry. Small objects have one row each (``Machine.change``); MVCC records are
stored in chunks (``mvcc.chunks``). The single row in ``meta`` holds the applied index, the cluster
configuration at that index, and the base of the matching log.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from .data_format import DATA_FORMAT, check_format
from .errors import Corruption
from .machine import Machine
from .members import Members
from .mvcc.chunk_map import ChunkMap
from .mvcc.chunks import (
    GONE_BUCKET,
    INDEX_BUCKET,
    Chunk,
    Rows,
    decode_gone,
    decode_index_with_sizes,
    position_of,
    position_of_key,
)
from .mvcc.record import Record, share_revisions
from .raft.types import SnapshotMeta

__all__ = [
    "META_BUCKET",
    "META_KEY",
    "LoadedState",
    "Meta",
    "decode_meta",
    "encode_meta",
    "load_machine",
    "load_members",
]

META_BUCKET = "meta"
META_KEY = b"state"


class Meta(msgspec.Struct, frozen=True, array_like=True):
    """The backend's meta row. Fields may only be appended."""

    index: int  # the last applied entry
    term: int  # its term
    revision: int  # the MVCC store's revision
    compacted: int
    configuration: SnapshotMeta  # as applied at ``index``, with that index and term
    base_index: int = 0  # entries up to here may have been compacted from the log; <= index
    base_term: int = 0  # the term of that entry
    installed: bool = False  # installed from a snapshot: the WAL may still hold an older, obsolete log


class LoadedState(msgspec.Struct):
    """The state loaded from the backend."""

    machine: Machine
    chunks: ChunkMap
    meta: Meta | None  # None if the backend is empty


def encode_meta(meta: Meta) -> bytes:
    """Return the row in ``meta``: the format version in decimal, a newline, and the fields in msgpack."""
    return b"%d\n" % DATA_FORMAT + msgspec.msgpack.encode(meta)


def decode_meta(row: bytes) -> Meta:
    """Decode the row in ``meta``.

    Raises:
        UnsupportedFormat: the backend has another format version.
        Corruption: the row is malformed.
    """
    version, _, fields = row.partition(b"\n")
    if not version.isdigit():
        raise Corruption("the backend's meta row cannot be decoded: it has no format version")
    check_format(version, "the backend")
    try:
        return msgspec.msgpack.decode(fields, type=Meta)
    except msgspec.MsgspecError as problem:
        raise Corruption(f"the backend's meta row cannot be decoded: {problem}") from problem


def load_members(rows: Rows) -> tuple[Meta | None, Members]:
    """Load only the meta row (None if the backend is empty) and the membership.

    Raises:
        Corruption: A row is malformed.
        UnsupportedFormat: The backend has another format version.
    """
    members = Members()
    row = rows.get(META_BUCKET, META_KEY)
    meta = None if row is None else decode_meta(row)
    for bucket, load in members.loaders().items():
        for key, value in rows.scan(bucket):
            load(key, value)
    return meta, members


def load_machine(rows: Rows) -> LoadedState:
    """Build the state machine from its rows.

    Values stay on disk; the caller must connect ``store.value_cache`` to the backend.

    Raises:
        Corruption: A row is malformed.
        UnsupportedFormat: The backend has another format version.
        CannotApply: This build does not support the apply version of the rows.
    """
    machine = Machine()
    chunks = ChunkMap()
    row = rows.get(META_BUCKET, META_KEY)
    if row is None:
        return LoadedState(machine, chunks, None)
    meta = decode_meta(row)
    for bucket, load in machine.loaders().items():
        for key, value in rows.scan(bucket):
            load(key, value)
    machine.changes.clear()
    dropped_by_chunk = {key: decode_gone(row) for key, row in rows.scan(GONE_BUCKET)}
    compacted_chunks: list[Chunk] = []  # with records that may be obsolete

    def records() -> Iterator[Record]:
        """Yield the stored records in order, and register their chunks on the way."""
        for key, index_row in rows.scan(INDEX_BUCKET):
            chunk, sizes = decode_index_with_sizes(index_row)
            dropped = dropped_by_chunk.get(key, ())
            chunks.add(position_of_key(key), sizes, dropped)
            if dropped:
                chunk = [record for record in chunk if position_of(record) not in dropped]
            share_revisions(chunk)
            yield from chunk
            # Records are ordered by age, so the first shows whether the compaction has reached the chunk.
            if chunk and chunk[0].mod_revision <= meta.compacted:
                compacted_chunks.append(chunk)

    machine.load_records(meta.revision, meta.compacted, records())
    machine.applied_index = meta.index
    machine.applied_term = meta.term
    # The member may have stopped before it had removed what the last compaction made obsolete.
    holds = machine.store.holds
    for chunk in compacted_chunks:
        chunks.drop(
            position_of(record) for record in chunk if not holds(record.key, record.mod_revision, record.sub)
        )
    chunks.purged = meta.compacted
    return LoadedState(machine, chunks, meta)
