"""Records and events."""

from __future__ import annotations

import random

import pytest

from tercet.core.mvcc.record import (
    Record,
    encode_event,
    share_revisions,
)
from tercet.core.wire.proto import kv_pb2

from tests.support.core.mvcc.stores import (
    Disk,
    random_store,
)


@pytest.mark.parametrize("prev_kv", [False, True])
def test_events_with_evicted_values_are_encoded_as_by_protobuf(prev_kv: bool) -> None:
    store = random_store(random.Random(1))
    Disk(store)
    for event in store.events_since(2, b"", None, 1000)[0]:
        encoded = encode_event(event, prev_kv=prev_kv, data_of=store.data_of)
        expected = kv_pb2.Event(type="PUT" if event.record.version else "DELETE")
        expected.kv.ParseFromString(store.data_of(event.record))
        if prev_kv and event.previous:
            expected.prev_kv.ParseFromString(store.data_of(event.previous))
        assert encoded == expected.SerializeToString()


def test_equal_revisions_of_consecutive_records_become_one_object() -> None:
    revisions = [("1001", "1001"), ("1000", "1001"), ("1002", "1002")]
    records = [Record(b"k", int(create), int(mod), 0, 1, 0) for create, mod in revisions]
    share_revisions(records)
    assert [(str(record.create_revision), str(record.mod_revision)) for record in records] == revisions
    assert records[0].create_revision is records[0].mod_revision is records[1].mod_revision
