"""The comparisons of a transaction: their results and their steps."""

from __future__ import annotations

import random
from typing import Any

import pytest

from tercet.core.mvcc.compare import Branch, select_branch
from tercet.core.mvcc.counters import Counters
from tercet.core.mvcc.incremental import (
    Pace,
    Steps,
    finish,
)
from tercet.core.mvcc.store import Store
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.sim.faults.knobs import override_knobs

from tests.support.core.mvcc.model import (
    Model,
    random_compare,
)
from tests.support.core.mvcc.stores import (
    random_store,
    step_count,
    store_of,
)


def selection(store: Store, *compares: rpc.Compare) -> Steps[Branch]:
    return select_branch(store, rpc.TxnRequest(compare=compares), Counters(), Pace())


@pytest.mark.parametrize("seed", range(4))
@override_knobs({"range.page_keys": 2, "range.page_bytes": 10, "range.first_batch": 1})
def test_comparisons_match_the_model(seed: int) -> None:
    rng = random.Random(seed)
    store = random_store(rng)
    model = Model(store)
    outcomes = set()
    for _ in range(80):
        compares = [random_compare(rng, store) for _ in range(rng.choice([1, 1, 2]))]
        expected = all(map(model.holds, compares))
        assert finish(selection(store, *compares)).succeeded == expected, compares
        outcomes.add(expected)
    assert outcomes == {False, True}


def test_unknown_operator_holds_and_unknown_target_is_equal() -> None:
    unknown: Any = 9
    for key in (b"k000", b"missing"):
        assert finish(selection(store_of(1), rpc.Compare(key=key, result=unknown, version=7))).succeeded
        assert finish(selection(store_of(1), rpc.Compare(key=key, target=unknown, version=7))).succeeded


@override_knobs({"range.page_keys": 10})
def test_comparisons_take_a_step_per_page_of_keys() -> None:
    store = store_of(25)
    assert step_count(selection(store, *[rpc.Compare(key=b"a")] * 25)) == 3
    assert step_count(selection(store, rpc.Compare(key=b"k", range_end=b"l", version=1))) == 1 + 3
    assert step_count(selection(store, *[rpc.Compare(key=b"k", range_end=b"k005", version=1)] * 6)) == 1 + 3
    assert step_count(selection(store, *[rpc.Compare(key=b"k000", target="VALUE", value=b"v")] * 3)) == 1 + 3


@override_knobs({"range.page_bytes": 100, "range.first_batch": 1})
def test_large_values_of_a_range_are_compared_one_per_step() -> None:
    store = store_of(5, bytes(100))
    assert (
        step_count(selection(store, rpc.Compare(key=b"k", range_end=b"l", target="VALUE", value=bytes(100))))
        == 5
    )
