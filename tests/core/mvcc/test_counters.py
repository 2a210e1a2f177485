"""The counters behind etcd's MVCC and lease metrics."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from tercet.core.mvcc.counters import Counters
from tercet.core.mvcc.evaluate import evaluate_delete, evaluate_put, evaluate_txn
from tercet.core.mvcc.incremental import (
    finish,
)
from tercet.core.mvcc.multi_get import serve_multi_get
from tercet.core.mvcc.store import Store
from tercet.core.wire.proto import rpc_pb2 as rpc

from tests.support.core.mvcc.kv_machine import put_op, range_op
from tests.support.core.mvcc.stores import (
    store_of,
)


def totals(counters: Counters) -> dict[str, object]:
    return {name: getattr(counters, name) for name in Counters.__slots__ if getattr(counters, name)}


def assert_counts(request: Callable[[Store, Counters], object], **expected: int) -> None:
    """Check what each of two equal requests adds. The key k000 has a value of 10 bytes."""
    counters = Counters()
    for times in (1, 2):
        request(store_of(3, bytes(10)), counters)
        assert totals(counters) == {name: times * count for name, count in expected.items() if count}


@pytest.mark.parametrize(("option", "ranges", "ranges_in_txn", "kept"), [
    ({}, 0, 0, 0), ({"prev_kv": True}, 1, 1, 0), ({"ignore_lease": True}, 1, 2, 0),
    ({"ignore_value": True, "value": b""}, 1, 2, 10),
])  # fmt: skip
def test_put_that_reads_its_key_counts_as_a_transaction(
    option: dict[str, Any], ranges: int, ranges_in_txn: int, kept: int
) -> None:
    operation = put_op(b"k000", **{"value": bytes(10), **option})
    txn = rpc.TxnRequest(success=[operation])
    expected = {"puts": 1, "put_bytes": 14, "txns": ranges, "unsaved_kept_bytes": kept}
    assert_counts(
        lambda store, counters: evaluate_put(store, operation.request_put, (), counters),
        ranges=ranges,
        **expected,
    )
    assert_counts(
        lambda store, counters: finish(evaluate_txn(store, txn, (), counters)),
        ranges=ranges_in_txn,
        **expected,
    )


@pytest.mark.parametrize("reads", [0, 1])
def test_deletion_counts_once_for_all_of_its_keys(reads: int) -> None:
    request = rpc.DeleteRangeRequest(key=b"k", range_end=b"l", prev_kv=bool(reads))
    assert_counts(
        lambda store, counters: finish(evaluate_delete(store, request, counters)),
        deletes=1,
        ranges=reads,
        txns=reads,
    )


@pytest.mark.parametrize(
    ("count", "writes", "txns"), [(1, True, 0), (1, False, 1), (2, True, 2), (2, False, 1)]
)
def test_comparisons_of_a_write_are_a_unit_of_their_own(count: int, writes: bool, txns: int) -> None:
    request = rpc.TxnRequest(compare=[rpc.Compare(key=b"a")] * count, success=[range_op(b"a")] * count)
    assert_counts(
        lambda store, counters: finish(evaluate_txn(store, request, (), counters, writes=writes)),
        ranges=2 * count,
        txns=txns,
    )


@pytest.mark.parametrize(("count", "txns"), [(1, 0), (2, 1)])
def test_multi_get_counts_each_range(count: int, txns: int) -> None:
    gets = [rpc.RangeRequest(key=b"a")] * count
    assert_counts(lambda store, counters: serve_multi_get(store, gets, counters), ranges=count, txns=txns)


def test_grants_are_counted_by_their_ttl_rounded_up_to_a_power_of_two() -> None:
    counters = Counters()
    for ttl in (0, 1, 2, 3, 4, 5, 60):
        counters.grant(ttl)
    assert totals(counters) == {"lease_seconds": 75, "lease_ttls": {1: 2, 2: 1, 4: 2, 8: 1, 64: 1}}
    assert counters.leases_granted == 7
    counters.clear()
    assert totals(counters) == {}
