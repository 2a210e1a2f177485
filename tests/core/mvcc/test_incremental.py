"""The helpers that split work into steps."""

from __future__ import annotations

import pytest

from tercet.core.mvcc.incremental import (
    PAGE_BYTES,
    PAGE_KEYS,
    Pace,
    clear_in_pages,
    finish,
    groups_of,
    next_batch,
    run_first_step,
    sorted_in_pages,
)
from tercet.sim.faults.knobs import override_knobs

from tests.support.core.mvcc.stores import (
    numbered,
    step_count,
)


def test_pace_ends_a_step_each_time_that_keys_and_bytes_exceed_a_page() -> None:
    pace = Pace()
    for _ in range(2):
        assert not pace.add(PAGE_KEYS // 2, PAGE_BYTES // 2)
        assert pace.add()


@pytest.mark.parametrize("count", [0, 1, 32, 33, 200])
def test_groups_are_small_and_contain_each_item_once(count: int) -> None:
    groups = list(groups_of(range(count)))
    assert [item for group in groups for item in group] == list(range(count))
    assert max(map(len, groups)) < PAGE_KEYS / 10


@override_knobs({"range.page_keys": 10})
def test_list_is_cleared_a_page_per_step() -> None:
    items = numbered(40)
    assert [len(items) for _ in clear_in_pages(items)] == [40, 30, 20]
    assert items == []


def test_next_batch_fills_the_budget_with_at_least_a_record_and_at_most_a_page() -> None:
    assert [next_batch(4, size, 100) for size in (0, 1, 30, 1000)] == [400, 400, 13, 1]
    assert next_batch(4, 4) == PAGE_KEYS


@pytest.mark.parametrize(("count", "steps"), [(0, 1), (10, 1), (11, 2), (25, 3)])
@override_knobs({"range.page_keys": 10})
def test_keys_are_sorted_a_page_per_step(count: int, steps: int) -> None:
    keys = numbered(count)
    assert list(finish(sorted_in_pages(keys[::-1]))) == keys
    assert step_count(sorted_in_pages(keys)) == steps


@override_knobs({"range.page_keys": 10})
def test_first_step_returns_the_result_or_the_remaining_steps() -> None:
    assert run_first_step(clear_in_pages(numbered(10))) is None
    steps = clear_in_pages(numbered(30))
    assert run_first_step(steps) is steps
    assert step_count(steps) == 2
