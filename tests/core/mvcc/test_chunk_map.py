"""The directory of chunks, compared with a sorted list."""

from __future__ import annotations

from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tercet.core.mvcc import chunk_map
from tercet.core.mvcc.chunk_map import ChunkMap
from tercet.core.mvcc.chunks import CHUNK_BYTES, CHUNK_RECORDS
from tercet.core.mvcc.incremental import (
    finish,
)
from tercet.sim.faults.knobs import override_knobs

from tests.support.core.mvcc.stores import (
    step_count,
)


@given(st.lists(st.integers(1, 20), max_size=60))
def test_lookups_match_a_sorted_list_while_chunks_are_added_and_removed(toggled: list[int]) -> None:
    chunks, model = ChunkMap(), set[int]()
    with patch.object(chunk_map, "_BLOCK_CHUNKS", 3):
        for first in toggled:
            if first in model:
                chunks.remove(first)
            else:
                chunks.add(first, [1])
            model ^= {first}
            assert len(chunks) == len(model)
            assert all(len(block) <= 3 for block in chunks._blocks)
    positions = list(range(22))
    for position in positions:
        holder = max((first for first in model if first <= position), default=None)
        following = min((first for first in model if first > position), default=None)
        assert (chunks.chunk_of(position), chunks.chunk_after(position)) == (holder, following)
        assert chunks.run_of(positions, position) == (holder, following or len(positions))


def test_obsolete_bytes_follow_loaded_dropped_and_removed_records() -> None:
    chunks = ChunkMap()
    chunks.add(10, [100] * 4, [13])
    chunks.add(20, [10, 30])
    chunks.drop([11, 20])
    assert chunks.obsolete_bytes == 220
    chunks.remove(chunks.take_dirty())
    assert chunks.obsolete_bytes == 20


def test_dirty_chunks_are_taken_once_and_oldest_first() -> None:
    chunks = ChunkMap()
    for first in (10, 20, 30):
        chunks.add(first, [1] * 4, [first + 3])
    assert not chunks.has_dirty, "these obsolete records are already listed on disk"
    chunks.drop([31, 11, 30, 9])  # 9 belongs to no chunk
    assert [chunks[first].live_count for first in (10, 20, 30)] == [2, 3, 1]
    assert (chunks.take_dirty(), chunks.take_dirty(), chunks.has_dirty) == (10, 30, False)


def test_repacking_selects_chunks_with_obsolete_records_and_small_neighbors() -> None:
    chunks = ChunkMap()
    for first, size in ((10, CHUNK_BYTES), (20, 1), (30, 1), (40, CHUNK_BYTES), (50, 1)):
        chunks.add(first, [0, size])
    chunks.add(60, [0, CHUNK_BYTES], [61])
    finish(chunks.select_for_repacking())
    for first in (20, 30, 60):
        assert chunks.repacking and chunks.take_dirty() == first
        chunks.remove(first)
    assert (chunks.repacking, chunks.has_dirty) == (0, False)


def test_new_map_reflects_no_compaction() -> None:
    assert ChunkMap().purged == -1


def test_chunk_has_the_sizes_of_its_values() -> None:
    chunks = ChunkMap()
    for first, sizes, mean, largest in [(10, [], 0, 0), (20, [7], 7, 7), (30, [2, 9, 3], 4, 9)]:
        chunks.add(first, sizes)
        assert (chunks[first].live_count, chunks[first].mean_size, chunks[first].largest) == (
            len(sizes),
            mean,
            largest,
        )


def test_obsolete_records_accumulate_and_make_a_cleaned_chunk_dirty_again() -> None:
    chunks = ChunkMap()
    for first in (10, 20):
        chunks.add(first, [5] * 4, [first])
    for position in (11, 12):
        chunks.drop([9, position])
        assert (chunks.dirty_count, chunks.take_dirty()) == (1, 10)
    assert (chunks.obsolete_bytes, chunks[10].gone) == (20, [10, 11, 12])


@pytest.mark.parametrize(("sizes", "repacking"), [
    ([CHUNK_BYTES // 2], 6), ([CHUNK_BYTES // 2 + 1], 0),
    ([1] * (CHUNK_RECORDS // 2), 6), ([1] * (CHUNK_RECORDS // 2 + 1), 0),
])  # fmt: skip
@override_knobs({"chunks.block_chunks": 3})
def test_neighbors_that_fit_in_a_chunk_are_selected_once_and_in_steps(
    sizes: list[int], repacking: int
) -> None:
    chunks = ChunkMap()
    for first in range(0, 6000, 1000):
        chunks.add(first, sizes)
    assert step_count(chunks.select_for_repacking()) == 1 + 3
    assert chunks.repacking == chunks.dirty_count == repacking


@override_knobs({"chunks.block_chunks": 3})
def test_position_of_a_removed_chunk_belongs_to_the_previous_one() -> None:
    chunks = ChunkMap()
    for first in range(8):
        chunks.add(first, [1])
    for first in range(1, 7):
        chunks.remove(first)
        assert (chunks.chunk_of(first), chunks.chunk_after(0)) == (0, first + 1)
