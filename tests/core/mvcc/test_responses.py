"""The memory and the steps that a response takes. ``test_evaluate.py`` checks its contents."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest

from tercet.core.mvcc.counters import Counters
from tercet.core.mvcc.evaluate import evaluate_txn
from tercet.core.mvcc.incremental import (
    Steps,
    finish,
)
from tercet.core.mvcc.responses import encode_response
from tercet.core.mvcc.store import Store
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.sim.faults.knobs import override_knobs

from tests.support.core.mvcc.kv_machine import delete_op, put_op, range_op
from tests.support.core.mvcc.stores import (
    Disk,
    numbered,
    put,
    step_count,
    store_of,
)
from tests.support.core.steps import work_of


def encoding(
    store: Store, operations: list[rpc.RequestOp], counters: Counters | None = None
) -> Steps[list[bytes]]:
    references = finish(evaluate_txn(store, rpc.TxnRequest(success=operations), (), Counters()))
    store.advance(references.delta)
    return encode_response(store, references, counters or Counters())


def read_all(**fields: Any) -> rpc.RequestOp:
    return rpc.RequestOp(request_range=rpc.RangeRequest(key=b"k", range_end=b"l", **fields))


#: Each returns the values of ten keys.
OPERATIONS = {
    "puts": [put_op(key, prev_kv=True) for key in numbered(10)],
    "gets": [range_op(key) for key in numbered(10)],
    "range": [read_all()],
    "deletion": [
        rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=b"k", range_end=b"l", prev_kv=True))
    ],
}


@pytest.mark.parametrize("name", OPERATIONS)
@override_knobs({"range.page_bytes": 2000, "range.first_batch": 1})
def test_values_are_counted_and_returned_in_parts_of_about_a_page(name: str) -> None:
    counters = Counters()
    parts = finish(encoding(store_of(10, bytes(1000)), OPERATIONS[name], counters))
    assert 10_000 < counters.response_bytes <= sum(map(len, parts)) < 11_000
    assert max(map(len, parts)) < 3000
    assert step_count(encoding(store_of(10, bytes(1000)), OPERATIONS[name])) == 1 + 5


def test_small_responses_share_a_part() -> None:
    assert len(finish(encoding(store_of(10), OPERATIONS["gets"]))) == 1


def test_replaced_values_do_not_enter_the_cache() -> None:
    store = store_of(10)
    Disk(store)
    finish(encoding(store, OPERATIONS["puts"]))
    assert [record.data for record in store.changes(2, 2)] == [None] * 10


def test_operation_without_a_request_has_an_empty_response() -> None:
    body = b"".join(finish(encoding(Store(), [rpc.RequestOp()])))
    assert rpc.TxnResponse.FromString(body) == rpc.TxnResponse(succeeded=True, responses=[rpc.ResponseOp()])


@override_knobs({"range.page_keys": 31})
def test_operations_visited_keys_and_earlier_writes_count_as_work() -> None:
    assert step_count(encoding(Store(), [range_op(b"a")] * 64)) == 1 + 2
    assert step_count(encoding(store_of(1), [range_op(b"k000")] * 31)) == 1
    assert step_count(encoding(store_of(16), [read_all(count_only=True)] * 6)) == 1 + 3
    assert step_count(encoding(store_of(4 * 31), [delete_op(b"k", b"l"), range_op(b"a")])) == 1 + 2


def test_each_range_replays_only_the_writes_since_the_previous_one() -> None:
    def work(count: int) -> int:
        operations = [operation for key in numbered(count) for operation in (put_op(key), range_op(key))]
        return work_of(partial(finish, encoding(Store(), operations)))

    assert work(50) < 11 * work(5)


@override_knobs({"range.page_bytes": 100, "range.first_batch": 1})
def test_deleted_values_of_different_sizes_are_counted() -> None:
    store = store_of(1, bytes(1000))
    put(store, b"kz", value=bytes(5000))
    counters = Counters()
    finish(encoding(store, OPERATIONS["deletion"], counters))
    assert 6000 < counters.response_bytes < 6100
