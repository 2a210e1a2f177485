"""Writes and their responses match a naive model, and large transactions take steps."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import pytest

from tercet.core import rpc_errors
from tercet.core.mvcc.counters import Counters
from tercet.core.mvcc.evaluate import evaluate_delete, evaluate_put, evaluate_txn
from tercet.core.mvcc.incremental import (
    Steps,
    finish,
)
from tercet.core.mvcc.record import (
    Delta,
)
from tercet.core.mvcc.responses import References, encode_response
from tercet.core.mvcc.store import Store
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.sim.faults.knobs import override_knobs

from tests.support.core.mvcc.kv_machine import delete_op, put_op, range_op
from tests.support.core.mvcc.model import (
    Model,
    random_delete,
    random_put,
    random_txn,
)
from tests.support.core.mvcc.stores import (
    LEASES,
    Disk,
    cached_keys,
    delete,
    numbered,
    put,
    random_delta,
    random_store,
    step_count,
    store_of,
)
from tests.support.core.steps import error_of


@pytest.mark.parametrize("page_keys", [2, 3, 1000])
@pytest.mark.parametrize("seed", [0, 1, 2, 4])
def test_requests_match_the_model_even_if_their_responses_are_encoded_late(seed: int, page_keys: int) -> None:
    rng = random.Random(seed)
    store = random_store(rng)
    compactions = 0  # between the evaluation of a request and its response
    with override_knobs({"range.page_keys": page_keys, "range.page_bytes": 50 * page_keys}):
        for _ in range(20):
            model = Model(store)
            execute: Callable[[Any], Any]
            request: Any
            if rng.random() < 0.2:
                request = random_delete(rng)
                execute = model.delete_range
                steps = evaluate_delete(store, request, Counters())
            else:
                request = random_txn(rng, store)
                execute = model.txn
                steps = evaluate_txn(store, request, LEASES, Counters())
            try:
                expected = execute(request)
            except RpcError as error:
                assert error_of(steps) == error
                continue
            references = finish(steps)
            assert_delta(references.delta, model)
            store.advance(references.delta)
            store.pin(references.oldest_revision)
            if rng.random() < 0.6:
                store.advance(random_delta(store, rng))
                if rng.random() < 0.4:
                    store.compact(store.revision)
                    store.purge(1000)
                    compactions += 1
            assert (
                b"".join(finish(encode_response(store, references, Counters())))
                == expected.SerializeToString()
            )
            store.unpin(references.oldest_revision)
    assert compactions


def assert_delta(delta: Delta, model: Model) -> None:
    assert [(event.record.sub, event.record.data) for event in delta] == [
        (sub, kv.SerializeToString()) for sub, kv in enumerate(model.written)
    ]


def test_puts_match_the_model() -> None:
    rng = random.Random(1)
    store = Store()
    for _ in range(50):
        model = Model(store)
        request = random_put(rng)
        if rng.random() < 0.1:
            request.lease = 99
        try:
            expected = model.put(request)
        except RpcError as error:
            with pytest.raises(RpcError, match=error.message):
                evaluate_put(store, request, LEASES, Counters())
            continue
        body, delta = evaluate_put(store, request, LEASES, Counters())
        assert_delta(delta, model)
        store.advance(delta)
        assert isinstance(body, References) == expected.HasField("prev_kv")
        if isinstance(body, References):
            body = b"".join(finish(encode_response(store, body, Counters())))
        assert body == expected.SerializeToString()


def evaluation(store: Store, *operations: rpc.RequestOp) -> Steps[References]:
    return evaluate_txn(store, rpc.TxnRequest(success=operations), (), Counters())


@pytest.mark.parametrize(
    ("revisions", "oldest"), [([0], 3), ([-1], 3), ([3], 3), ([2, 3], 2), ([2, 1, 2], 1)]
)
def test_response_needs_the_oldest_revision_that_a_range_reads(revisions: list[int], oldest: int) -> None:
    store = store_of(1)
    put(store, b"a")
    ranges = [range_op(b"a", revision) for revision in revisions]
    assert finish(evaluation(store, *ranges)).oldest_revision == oldest


def test_limit_on_copied_values_is_exact() -> None:
    """Members with different limits would disagree on the result of an entry."""
    store = store_of(2)
    size = sum(len(store.data_of(record)) for record in store.records())
    Disk(store)
    copies = [put_op(key, b"", ignore_value=True) for key in numbered(2)]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("tercet.core.mvcc.evaluate.KEPT_BYTES_MAX", size - 1)
        assert error_of(evaluation(store, *copies)) == rpc_errors.REQUEST_TOO_LARGE
        assert cached_keys(store) == []
        patch.setattr("tercet.core.mvcc.evaluate.KEPT_BYTES_MAX", size)
        assert error_of(evaluation(store, *copies)) is None


@override_knobs({"range.page_bytes": 100})
def test_large_values_are_measured_and_copied_one_per_step() -> None:
    store = store_of(3, bytes(100))
    copies = [put_op(key, b"", ignore_value=True) for key in numbered(3)]
    assert Disk(store).values_per_step(evaluation(store, *copies)) == [1] * 6


@override_knobs({"range.page_keys": 31, "range.page_bytes": 31})
def test_selection_validation_and_execution_each_take_a_step_per_page_of_operations() -> None:
    assert step_count(evaluation(Store(), *[range_op(b"a")] * 64)) == 1 + 3 * 2


@override_knobs({"range.page_keys": 10})
def test_deletion_counts_the_deleted_keys_that_it_skips_as_work() -> None:
    store = store_of(10)
    delete(store, *numbered(10))
    assert step_count(evaluation(store, *[delete_op(b"k", b"l")] * 3)) == 1 + 3
