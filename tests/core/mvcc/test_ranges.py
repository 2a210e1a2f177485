"""Immediate, paged and streamed ranges match a naive model."""

from __future__ import annotations

import random
from functools import partial

import pytest

from tercet.core.mvcc.incremental import (
    finish,
)
from tercet.core.mvcc.pagination import (
    serve_range_in_pages,
    serve_range_in_slices,
)
from tercet.core.mvcc.ranges import serve_range
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.sim.faults.knobs import override_knobs

from tests.support.core.mvcc.model import (
    Model,
    random_range,
)
from tests.support.core.mvcc.stores import (
    Disk,
    cached_keys,
    random_store,
    store_of,
)
from tests.support.core.steps import work_of


@pytest.mark.parametrize("seed", range(8))
@override_knobs({"range.page_keys": 3, "range.first_batch": 1, "range.head_bytes": 2})
def test_ranges_match_the_model(seed: int) -> None:
    rng = random.Random(seed)
    store = random_store(rng, 20)
    model = Model(store)
    Disk(store)
    responses = []
    for _ in range(60):
        request = random_range(rng, store)
        responses.append(model.range(request))
        expected = responses[-1].SerializeToString()
        assert serve_range(store, request) == expected, request
        assert b"".join(finish(serve_range_in_pages(store, request))) == expected, request
        slices = serve_range_in_slices(store, request)
        assert b"".join(b"".join(part.kvs) + part.count_and_more for part in slices) == expected, request
    assert any(response.more for response in responses)
    assert any(len(response.kvs) > 3 for response in responses), "no range has had several pages"


def test_cost_of_a_limited_range_is_independent_of_its_keys() -> None:
    request = rpc.RangeRequest(key=b"k", range_end=b"l", limit=2)
    assert work_of(partial(serve_range, store_of(200), request)) < 1.2 * work_of(
        partial(serve_range, store_of(5), request)
    )


def test_only_the_read_of_a_single_key_fills_the_cache() -> None:
    store = store_of(3)
    Disk(store)
    serve_range(store, rpc.RangeRequest(key=b"k", range_end=b"l"))
    serve_range(store, rpc.RangeRequest(key=b"k001"))
    assert cached_keys(store) == [b"k001"]
