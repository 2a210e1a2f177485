"""The summary and the steps of a transaction's validation. ``test_requests.py`` has etcd's errors."""

from __future__ import annotations

import random

import pytest

from tercet.core import rpc_errors
from tercet.core.mvcc.incremental import (
    Steps,
    finish,
)
from tercet.core.mvcc.validate import TxnSummary, check_compaction, check_txn
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.sim.faults.knobs import override_knobs

from tests.support.core.mvcc.kv_machine import delete_op, nested, put_op, range_op
from tests.support.core.mvcc.stores import (
    numbered,
    step_count,
)
from tests.support.core.steps import error_of


def validation(*operations: rpc.RequestOp) -> Steps[TxnSummary]:
    return check_txn(rpc.TxnRequest(success=operations), 1000)


def test_summary_counts_the_kept_values_of_all_branches() -> None:
    a, b, c = (put_op(key, b"", ignore_value=True) for key in (b"a", b"b", b"c"))
    request = rpc.TxnRequest(
        success=[a, b, nested(c, failure=(c,))], failure=[a, put_op(b"b", ignore_lease=True)]
    )
    assert finish(check_txn(request, 9)) == TxnSummary(can_write=True, kept_values=5)


def test_each_operation_is_checked_like_a_standalone_request() -> None:
    for operation, error in [
        (put_op(b"a", ignore_value=True), rpc_errors.VALUE_PROVIDED),
        (put_op(b"a", lease=1, ignore_lease=True), rpc_errors.LEASE_PROVIDED),
        (delete_op(b""), rpc_errors.EMPTY_KEY),
        (range_op(b""), rpc_errors.EMPTY_KEY),
    ]:
        assert error_of(validation(nested(), operation)) == error


def test_compaction_needs_a_revision_after_the_previous_one() -> None:
    errors = [check_compaction(revision, 3, 5) for revision in range(3, 7)]
    assert errors == [rpc_errors.COMPACTED, None, None, rpc_errors.FUTURE_REVISION]


def test_put_conflicts_with_a_put_beside_a_nested_transaction() -> None:
    inner = nested(put_op(b"a"), nested(put_op(b"b")))
    assert error_of(validation(inner, put_op(b"a"))) == rpc_errors.DUPLICATE_KEY


@pytest.mark.parametrize("seed", range(5))
def test_put_conflicts_with_the_union_of_nested_deletions(seed: int) -> None:
    rng = random.Random(seed)
    keys = numbered(24)
    starts = rng.choices(range(1, 21), k=10)
    spans = [(keys[start], keys[start + rng.randint(-1, 3)]) for start in starts]
    deletions = [delete_op(*span) for span in spans]
    for key in keys:
        steps = validation(*deletions[:2], nested(*deletions[2:7]), nested(*deletions[7:]), put_op(key))
        assert (error_of(steps) is not None) == any(start <= key < end for start, end in spans)


@override_knobs({"range.page_keys": 31})
def test_each_pass_over_a_transaction_takes_a_step_per_page() -> None:
    puts = list(map(put_op, numbered(64)))
    assert step_count(check_txn(rpc.TxnRequest(compare=[rpc.Compare(key=b"a")] * 64), 64)) == 1 + 2
    assert step_count(validation(*puts)) == 1 + 2
    assert step_count(validation(*puts, delete_op(b"a"))) == 1 + 2 + 2
    few = nested(*map(delete_op, numbered(32, b"a")))
    many = nested(*map(delete_op, numbered(96)))
    assert (
        step_count(validation(few, many)) == step_count(validation(many, few)) == 1 + 4 + 1
    )  # it merges the few
