"""Which chunks a commit rewrites, and what a reader finds in them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest

from tercet.core.errors import Corruption
from tercet.core.mvcc import incremental
from tercet.core.mvcc.chunk_map import ChunkMap
from tercet.core.mvcc.chunks import (
    CHUNK_BYTES,
    CHUNK_RECORDS,
    DATA_BUCKET,
    GONE_BUCKET,
    INDEX_BUCKET,
    chunk_key,
    decode_index,
    position_of,
)
from tercet.core.mvcc.incremental import finish
from tercet.core.mvcc.record import Record, make_record, restore_data
from tercet.net.real.backend import RealBackend
from tercet.net.real.thread_pool import DiskThreads
from tercet.net.storage import record_chunks
from tercet.net.storage.record_chunks import ChunkCommit, ValueReader


class Chunks:
    """Commits numbered records, two per revision from revision 2. The test decides which are obsolete."""

    purged = -1

    def __init__(self, backend: RealBackend) -> None:
        self.backend = backend
        self.map = ChunkMap()
        self.reader = ValueReader(backend, self.map)
        self.records: list[Record] = []
        self.steps = 0  # the pauses of the last commit

    def commit(self, *sizes: int, drop: tuple[int, ...] = (), **limits: Any) -> ChunkCommit:
        """Add records whose encoded values have these sizes, and drop those with the given numbers."""
        fresh = []
        for number, size in enumerate(sizes, len(self.records)):
            record = make_record(b"%d" % number, 2, 2 + number // 2, number % 2, 1, b"", 0)
            fresh.append(record)
            restore_data(record, (b"%d" % number).ljust(size))
        self.records += fresh
        dropped = [self.records[number] for number in drop]
        store: Any = SimpleNamespace(purged=self.purged, take_fresh=lambda: (fresh, dropped))
        commit = ChunkCommit(self.backend, self.map, store)
        self.steps = len(list(commit.prepare(**limits)))
        self.backend.commit_now(commit.rows())
        commit.done()
        return commit

    def stored(self) -> list[list[int]]:
        """Return the numbers of the records in each chunk, after checking that their values are readable."""
        rows = dict(self.backend.scan(INDEX_BUCKET))
        assert rows.keys() == dict(self.backend.scan(DATA_BUCKET)).keys() >= self.marked()
        assert len(rows) == len(self.map)
        chunks = [decode_index(row) for row in rows.values()]
        for chunk in chunks:
            assert [value.strip() for value in self.reader.fetch_all(chunk)] == [
                record.key for record in chunk
            ]
        return [[int(record.key) for record in chunk] for chunk in chunks]

    def marked(self) -> set[bytes]:
        """Return the keys of the chunks that have a list of obsolete records."""
        return {key for key, _ in self.backend.scan(GONE_BUCKET)}


@pytest.fixture
def chunks(tmp_path: Path) -> Iterator[Chunks]:
    with closing(RealBackend(str(tmp_path / "backend"), DiskThreads(1))) as backend:
        yield Chunks(backend)


@pytest.mark.parametrize(
    ("sizes", "drop", "stored"),
    [
        ((100, 100), (0,), [0, 1]),
        ((101, 100), (0,), [1]),
        ((150, 50, 100, 100), (0, 1), [0, 1, 2, 3]),
        ((151, 50, 100, 100), (0, 1), [2, 3]),
        ((5, 5, 50), (0, 1), [2]),  # each record also has an overhead
    ],
)
def test_chunk_is_rewritten_once_less_than_half_of_it_is_live(
    chunks: Chunks, sizes: tuple[int, ...], drop: tuple[int, ...], stored: list[int]
) -> None:
    chunks.commit(*sizes)
    chunks.commit(drop=drop)
    assert chunks.stored() == [stored]
    assert bool(chunks.marked()) == (0 in stored)
    finish(chunks.map.select_for_repacking())
    chunks.commit()
    assert chunks.stored() == [[number for number in stored if number not in drop]]


def test_commit_reads_no_chunk_that_is_certainly_half_live_or_obsolete(chunks: Chunks) -> None:
    chunks.commit(100, 100)
    chunks.commit(100, 100)
    with (
        patch.object(chunks.backend, "get", side_effect=AssertionError),
        patch.object(chunks.backend, "borrow", side_effect=AssertionError),
    ):
        chunks.commit(drop=(0, 2, 3))
    assert chunks.stored() == [[0, 1]]


@pytest.mark.parametrize("excess", [0, 1])
@pytest.mark.parametrize("limit", ["bytes", "records"])
def test_rewritten_chunk_absorbs_only_a_small_predecessor(chunks: Chunks, limit: str, excess: int) -> None:
    sizes = [CHUNK_BYTES // 4 - 10 + excess] if limit == "bytes" else [5] * (CHUNK_RECORDS // 4 - 1 + excess)
    chunks.commit(*sizes)
    chunks.commit(100, 10)
    chunks.commit(drop=(len(sizes),))
    assert len(chunks.stored()) == 1 + excess


def test_only_adjacent_chunks_are_packed_together(chunks: Chunks) -> None:
    for sizes in ((100, 10), (10_000, 10_000), (100, 10), (100, 10)):
        chunks.commit(*sizes)
    chunks.commit(drop=(0, 4, 6))
    assert chunks.stored() == [[1], [2, 3], [5, 7]]


def test_record_that_is_dropped_before_its_commit_is_written_and_cleaned_later(
    chunks: Chunks, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(record_chunks, "PAGE_KEYS", 2)
    chunks.commit(10, 10, 10_000)
    commit = chunks.commit(10, 10, 10, 10, drop=(0, 3, 4, 1, 5))
    assert chunks.steps == 2
    assert commit.records == [chunks.records[6]]
    assert chunks.stored() == [[0, 1, 2], [3, 4, 5, 6]]
    chunks.commit()
    assert chunks.stored() == [[0, 1, 2], [6]]
    chunks.commit(drop=(2,))
    assert chunks.stored() == [[6]]


@pytest.mark.parametrize(
    ("limits", "repacks", "cleaned"),
    [
        ({"clean": False}, False, 0),
        ({"clean_bytes": 400}, False, 2),
        ({"clean_bytes": 401}, False, 3),
        ({"repack_bytes": 400}, True, 2),
        ({"repack_bytes": 401}, True, 3),
        ({"repack_bytes": 400}, False, 4),
    ],
)
def test_cleaning_stops_at_its_limits(
    chunks: Chunks, limits: dict[str, Any], repacks: bool, cleaned: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(record_chunks, "_REWRITES", 4)
    monkeypatch.setattr(incremental, "PAGE_KEYS", 1)
    for _ in range(5):
        chunks.commit(36, 36)  # 200 bytes with their overhead
    if repacks:
        finish(chunks.map.select_for_repacking())
    chunks.commit(drop=(0, 2, 4, 6, 8), **limits)
    assert chunks.map.dirty_count == 5 - cleaned
    assert chunks.steps == cleaned


def test_deleting_a_chunk_counts_as_little_work(chunks: Chunks, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(record_chunks, "_REWRITES", 2)
    monkeypatch.setattr(record_chunks, "_DELETES_PER_REWRITE", 2)
    monkeypatch.setattr(incremental, "PAGE_KEYS", 1)
    for _ in range(5):
        chunks.commit(5, 5)
    chunks.commit(drop=tuple(range(10)))
    assert chunks.stored() == [[8, 9]] and chunks.steps == 2


@pytest.mark.parametrize(
    ("numbers", "whole_chunks"),
    [
        (range(7), 0),
        (range(8), 1),
        (range(24), 3),
        (range(23, -1, -1), 3),
        (range(4, 20), 3),
        (range(1, 9), 0),
    ],
)
def test_whole_chunks_are_read_only_for_dense_requests(
    chunks: Chunks, numbers: range, whole_chunks: int
) -> None:
    for _ in range(3):
        chunks.commit(*[5] * 8)
    with patch.object(chunks.backend, "borrow", wraps=chunks.backend.borrow) as borrow:
        values = chunks.reader.fetch_all([chunks.records[number] for number in numbers])
    assert list(map(int, values)) == list(numbers)
    assert borrow.call_count == whole_chunks


@pytest.mark.parametrize(
    ("drop", "rest"),
    [((), [4, 5, 6, 7]), ((4, 5), [6, 7]), ((0, 2, 3, 4, 5, 6), [7])],
    ids=["unchanged", "merged", "deleted"],
)
def test_scan_yields_each_live_record_once_although_its_chunks_change(
    chunks: Chunks, drop: tuple[int, ...], rest: list[int]
) -> None:
    chunks.commit(5, 5, 5, 5)
    chunks.commit(5, 5, 5)
    assert chunks.reader.scan(5, ()) is None
    chunks.purged = 5  # the revision of records 6 and 7
    chunks.commit(5, 5, drop=(1,))
    chunks.commit(5)
    scan = chunks.reader.scan(5, {position_of(chunks.records[2])})
    assert scan is not None
    revisions, subs, values = next(scan)
    assert list(zip(revisions, subs, map(int, values), strict=True)) == [(2, 0, 0), (3, 1, 3)]
    chunks.commit(drop=drop)
    pages = [list(map(int, values)) for _, _, values in scan]
    assert all(pages) and [number for page in pages for number in page] == rest


@pytest.mark.parametrize("operation", ["fetch", "fetch_all", "scan", "rewrite", "read index"])
def test_missing_row_is_reported_with_its_revision(chunks: Chunks, operation: str) -> None:
    chunks.purged = 9
    chunks.commit(10_000)
    chunks.commit(5_000, *[5] * 7)
    bucket = INDEX_BUCKET if operation == "read index" else DATA_BUCKET
    chunks.backend.commit_now([(bucket, chunk_key(position_of(chunks.records[1])), None)])
    with pytest.raises(Corruption, match=r" 2\.1$"):
        if operation == "fetch":
            chunks.reader.fetch(2, 1)
        elif operation == "fetch_all":
            chunks.reader.fetch_all(chunks.records[1:])
        elif operation == "scan":
            list(chunks.reader.scan(9, ()) or ())
        else:
            chunks.commit(drop=(1,))


def test_records_of_a_deleted_chunk_are_reported_as_missing(chunks: Chunks) -> None:
    chunks.commit(*[5] * 8)
    chunks.commit(drop=tuple(range(8)))
    for count in (1, 8):
        with pytest.raises(Corruption):
            chunks.reader.fetch_all(chunks.records[:count])
