"""The watch index finds the watchers of a key, at a cost that is logarithmic in the other ranges."""

from __future__ import annotations

import random
from collections.abc import Sequence
from functools import partial
from typing import Any

import pytest

from tercet.core.mvcc.watch_index import WatchIndex

from tests.support.core.mvcc.stores import (
    KEYS,
    numbered,
)
from tests.support.core.steps import work_of


@pytest.mark.parametrize("seed", range(4))
def test_index_matches_a_set_while_watchers_come_and_go(seed: int) -> None:
    rng = random.Random(seed)
    watchers = [(rng.choice(KEYS), rng.choice([None, *KEYS]), number) for number in range(40)]
    index: WatchIndex[int] = WatchIndex()
    added: set[tuple[bytes, bytes | None, int]] = set()
    for watcher in rng.choices(watchers, k=100):
        index.remove(*watcher)
        if watcher not in added:
            index.add(*watcher)
        added ^= {watcher}
        for key in KEYS:
            expected = [number for start, end, number in added if start <= key and (end is None or key < end)]
            assert sorted(index.matching(key)) == sorted(expected)


def lookup_work(keys: Sequence[bytes], suffix: bytes = b"z") -> int:
    """Watch a range at each key, and return the work of the most expensive lookup."""
    index: WatchIndex[int] = WatchIndex()
    for key in keys:
        index.add(key, key + suffix, 0)
    return max(work_of(partial(index.matching, key)) for key in keys)


def test_lookup_is_logarithmic_in_ranges_and_constant_in_single_keys() -> None:
    assert lookup_work(numbered(63)) < 2 * lookup_work(numbered(7))
    assert lookup_work(numbered(20), b"\0") == lookup_work(numbered(1), b"\0")


@pytest.mark.parametrize("seed", range(4))
def test_tree_is_balanced_after_each_insertion_and_removal(seed: int) -> None:
    def checked_height(node: Any) -> int:
        if node is None:
            return 0
        lower, higher = sorted([checked_height(node.left), checked_height(node.right)])
        assert higher - lower <= 1
        return higher + 1

    rng = random.Random(seed)
    index: WatchIndex[int] = WatchIndex()
    for change in (index.add, index.remove):
        for key in rng.sample(numbered(100), 100):
            change(key, None, 0)
            checked_height(index._tree)
