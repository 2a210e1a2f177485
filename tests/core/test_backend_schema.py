"""Loading the state machine from backend rows, at any stage of physical compaction."""

from __future__ import annotations

import pytest
from google.protobuf.message import Message

from tercet.core.backend_schema import META_BUCKET, META_KEY, Meta, decode_meta, encode_meta, load_machine
from tercet.core.errors import Corruption
from tercet.core.machine import Command, Machine, encode_command
from tercet.core.mvcc.chunks import GONE_BUCKET, RecordPosition, chunk_key, encode_gone, position_of
from tercet.core.mvcc.record import Record
from tercet.core.raft.types import Entry, SnapshotMeta
from tercet.core.wire.proto import rpc_pb2 as rpc

from tests.support.core.memory_rows import MemoryRows

#: One operation per revision, from revision 2. Lowercase letters are puts, uppercase ones deletions.
HISTORY = "abaabBcaAacc"


def apply(machine: Machine, kind: Command, request: Message) -> None:
    data = encode_command(kind, 1, 1, request.SerializeToString())
    assert machine.apply(Entry(1, machine.applied_index + 1, data)).error is None


def written() -> Machine:
    machine = Machine()
    for letter in HISTORY:
        key = letter.lower().encode()
        if letter.islower():
            apply(machine, Command.PUT, rpc.PutRequest(key=key, value=b"v"))
        else:
            apply(machine, Command.DELETE_RANGE, rpc.DeleteRangeRequest(key=key))
    return machine


def stored(records: list[Record], compacted: int, size: int) -> MemoryRows:
    """Return a backend with all ``records`` in chunks of ``size``, and a meta row."""
    memory = MemoryRows()
    for begin in range(0, len(records), size):
        memory.store(records[begin : begin + size])
    meta = Meta(len(HISTORY) + 1, 1, len(HISTORY) + 1, compacted, SnapshotMeta(len(HISTORY) + 1, 1, (1,)))
    memory.rows[META_BUCKET, META_KEY] = encode_meta(meta)
    return memory


def by_age(machine: Machine) -> list[Record]:
    return sorted(machine.store.records(), key=position_of)


def positions(records: list[Record]) -> list[RecordPosition]:
    return list(map(position_of, records))


@pytest.mark.parametrize("size", [1, 2, 3, 5, 20])
@pytest.mark.parametrize("compacted", range(len(HISTORY) + 2))
def test_load_drops_compacted_records_and_marks_them_gone(compacted: int, size: int) -> None:
    """The meta row records the compaction, but the ``gone`` rows have not been written yet."""
    machine = written()
    records = by_age(machine)
    if compacted:
        apply(machine, Command.COMPACTION, rpc.CompactionRequest(revision=compacted))
        while machine.purging:
            machine.purge(100)
    kept = positions(by_age(machine))
    assert compacted < 4 or len(kept) < len(records)
    memory = stored(records, machine.store.compacted, size)
    loaded = load_machine(memory)
    assert (loaded.machine.revision, loaded.machine.store.compacted) == (13, machine.store.compacted)
    assert (loaded.machine.applied_index, loaded.machine.applied_term) == (13, 1)
    assert positions(by_age(loaded.machine)) == kept
    gone: list[RecordPosition] = []
    while loaded.chunks.has_dirty:
        first = loaded.chunks.take_dirty()
        obsolete = loaded.chunks[first].gone or []
        gone += obsolete
        memory.rows[GONE_BUCKET, chunk_key(first)] = encode_gone(obsolete)
    assert sorted(gone + kept) == positions(records)
    for begin in range(0, len(records), size):
        chunk = positions(records[begin : begin + size])
        assert loaded.chunks[chunk[0]].live_count == len([place for place in chunk if place in kept])
    again = load_machine(memory)
    assert positions(by_age(again.machine)) == kept
    assert not again.chunks.has_dirty, "the gone rows are up to date"


def test_compacted_deleted_key_does_not_reappear_on_load() -> None:
    """The chunk with its tombstone has been removed, but the chunk with its last put has not."""
    records = by_age(written())
    memory = stored(records[:5], 8, 5)
    deleted = [one for one in records[:5] if one.key == b"b"]
    assert {one.key for one in load_machine(memory).machine.store.records()} == {b"a", b"b"}
    key = next(key for (bucket, key) in memory.rows if bucket == "key")
    memory.rows[GONE_BUCKET, key] = encode_gone(positions(deleted))
    assert {one.key for one in load_machine(memory).machine.store.records()} == {b"a"}


def test_empty_backend_loads_as_a_new_machine() -> None:
    loaded = load_machine(MemoryRows())
    assert (loaded.meta, len(loaded.chunks), loaded.machine.revision) == (None, 0, 1)


def test_undecodable_meta_row_raises_corruption() -> None:
    with pytest.raises(Corruption, match="meta row cannot be decoded"):
        decode_meta(b"\xc1")
