"""The index of live and deleted keys, compared with sorted lists."""

from __future__ import annotations

import random
from itertools import product

import pytest

from tercet.core.mvcc.key_index import KeyIndex
from tercet.sim.faults.knobs import override_knobs

from tests.support.core.mvcc.stores import (
    KEYS,
    numbered,
)


@pytest.mark.parametrize("dead", [[], KEYS[::3], KEYS])
def test_every_range_matches_sorted_lists(dead: list[bytes]) -> None:
    index = KeyIndex(set(KEYS) - set(dead), dead)
    for start, end in product([b"", *KEYS], [None, *KEYS]):
        known = [key for key in KEYS if start <= key and (end is None or key < end)]
        live = [key for key in known if key not in dead]
        assert (index.known(start, end), index.first_known(start, end, 2)) == (known, known[:2])
        assert (list(index.live(start, end, 0)), list(index.live(start, end, 2))) == (live, live[:2])
        assert (index.known_count(start, end), index.live_count(start, end)) == (len(known), len(live))


@pytest.mark.parametrize("count", [31, 32, 33, 200])
@override_knobs({"key_index.sort_batch": 16})
def test_index_that_is_sorted_in_batches_has_all_keys(count: int) -> None:
    keys = numbered(count)
    assert KeyIndex(random.Random(1).sample(keys, count)).known(b"", None) == keys
