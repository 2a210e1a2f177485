"""A state machine with some history, and its round trip through etcd's snapshot format."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

import msgspec

from tercet.core.etcd.schema import (
    EtcdState,
    StoredAuth,
    StoredLease,
    StoredMember,
    encode_revision,
    encode_state,
    tombstone_entry,
)
from tercet.core.etcd.snapshot import HASH_BYTES, Export, Import
from tercet.core.mvcc.record import Record, make_record, make_tombstone
from tercet.core.wire.proto import auth_pb2

FULL = EtcdState(
    applied_index=79,
    compacted=20,
    cluster_version="3.4.0",
    leases=(StoredLease(5, 1000, 333), StoredLease(-7, 60)),
    alarms=((1, 1), (2, 2)),
    members=(
        StoredMember(id=0xABC, peer_urls=("http://a:2380",), name="n1", client_urls=("http://a:2379",)),
        StoredMember(id=0xFFFFFFFFFFFFFFFF, peer_urls=("http://b:2380",), is_learner=True),
    ),
    removed=(0x12,),
    auth=StoredAuth(
        True,
        7,
        {
            b"root": auth_pb2.User(
                name=b"root", password=b"x", roles=["root"], options=auth_pb2.UserAddOptions()
            ).SerializeToString()
        },
        {b"r": auth_pb2.Role(name=b"r").SerializeToString()},
    ),
)


def history(count: int) -> list[Record]:
    records: list[Record] = [make_record(b"first", 2, 2, 0, 1, b"", 5)]
    for revision in range(3, count + 3):
        key = b"key-%d" % (revision % 97)
        if revision % 13 == 0:
            records.append(make_tombstone(key, revision, 0))
        else:
            records.append(make_record(key, revision, revision, 0, 1, b"v" * (revision % 400), 0))
    records.append(make_record(b"a", count + 3, count + 3, 0, 1, b"one", 0))
    records.append(make_record(b"b", count + 3, count + 3, 1, 1, b"two", 0))
    return records


def key_entries(records: Iterable[Record]) -> Iterator[tuple[bytes, bytes]]:
    """Convert records with encoded values, in revision order, to entries of the ``key`` bucket."""
    for record in records:
        assert record.data is not None, record
        name = encode_revision(record.mod_revision, record.sub)
        yield (name, record.data) if record.version else tombstone_entry(name, record.key)


def save(state: EtcdState, records: Sequence[Record], chunk_bytes: int = 32_768) -> bytes:
    export = Export(encode_state(state, lambda: key_entries(records)))
    for _ in export.measure():
        pass
    chunks = list(export.chunks(chunk_bytes))
    assert all(len(chunk) == chunk_bytes for chunk in chunks[:-2])
    assert sum(map(len, chunks)) == export.size + HASH_BYTES
    return b"".join(chunks)


def load(data: bytes) -> tuple[EtcdState, list[Record]]:
    source = Import(lambda offset, length: data[offset : offset + length], len(data))
    return source.state(), list(source.records())


def plain(state: object) -> object:
    return msgspec.msgpack.decode(msgspec.msgpack.encode(state))
