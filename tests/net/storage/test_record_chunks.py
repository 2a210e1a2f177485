"""Chunks in a real backend, under writes of mixed sizes, compaction and defragmentation."""

from __future__ import annotations

import random
import resource
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import pytest
import trio
from hypothesis import example, given, settings
from hypothesis import strategies as st

from tercet.core.backend_schema import META_BUCKET, META_KEY, Meta, encode_meta, load_machine
from tercet.core.machine import Command, encode_command
from tercet.core.mvcc import chunks as layout
from tercet.core.mvcc import incremental
from tercet.core.mvcc.chunk_map import ChunkMap
from tercet.core.mvcc.chunks import CHUNK_BYTES, DATA_BUCKET, INDEX_BUCKET, decode_index, position_of
from tercet.core.mvcc.hashing import hash_history, hash_in_pages
from tercet.core.mvcc.incremental import finish
from tercet.core.mvcc.record import Event, make_record, make_tombstone
from tercet.core.mvcc.store import Store
from tercet.core.raft.types import Entry, SnapshotMeta
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.real.backend import RealBackend
from tercet.net.real.thread_pool import DiskThreads
from tercet.net.real.world import real_world
from tercet.net.storage import record_chunks
from tercet.net.storage.committer import Committer, CommitterConfig
from tercet.net.storage.record_chunks import ChunkCommit, ValueReader
from tercet.net.storage.wal import Storage

from tests.support.net.idle_replica import (
    apply_entry,
)
from tests.support.net.storage.entries import ME, TERM, attach_replica
from tests.support.plugins.tiers import nightly_except


class Stored:
    """A store whose records are committed to a real backend, and a copy that is only in memory."""

    def __init__(self, backend: RealBackend) -> None:
        self.backend, self.store, self.copy, self.chunks = backend, Store(), Store(), ChunkMap()
        reader, cache = ValueReader(backend, self.chunks), self.store.value_cache
        cache.fetch, cache.fetch_all, cache.scan, cache.limit = reader.fetch, reader.fetch_all, reader.scan, 0

    def write(self, changes: dict[int, int | None]) -> None:
        """Put values of these sizes in one revision; None deletes the key if it exists."""
        for store in (self.store, self.copy):
            events: list[Event] = []
            for number, size in changes.items():
                key, revision, sub = b"%d" % number, store.revision + 1, len(events)
                previous = store.latest(key)
                if size is not None:
                    events.append(
                        Event(make_record(key, revision, revision, sub, 1, bytes(size), 0), previous)
                    )
                elif previous is not None:
                    events.append(Event(make_tombstone(key, revision, sub), previous))
            store.advance(tuple(events))

    def compact(self, revision: int) -> None:
        if revision > self.store.compacted:
            self.store.compact(revision)
            self.copy.compact(revision)

    def commit(self, *, purge: int = 1_000_000) -> None:
        store = self.store
        store.purge(purge)
        commit = ChunkCommit(self.backend, self.chunks, store)
        finish(commit.prepare())
        meta = Meta(1, 1, store.revision, store.compacted, SnapshotMeta(1, 1, ()))
        self.backend.commit_now([*commit.rows(), (META_BUCKET, META_KEY, encode_meta(meta))])
        commit.done()
        store.mark_persisted(commit.records)


@contextmanager
def stored() -> Iterator[Stored]:
    with TemporaryDirectory() as folder, closing(RealBackend(f"{folder}/backend", DiskThreads(1))) as backend:
        yield Stored(backend)


def live_bytes(store: Store) -> int:
    return sum(map(len, store.data_of_all(list(store.records()))))


@pytest.mark.costly
def test_steady_load_with_one_put_per_commit_keeps_dead_bytes_and_chunks_bounded() -> None:
    rng = random.Random(0)
    with stored() as state:
        for number in range(300):
            puts = 1 if number % 4 else 30
            state.write({rng.randrange(100): rng.choice((100, 100, 9_000, CHUNK_BYTES)) for _ in range(puts)})
            if number % 20 == 19:
                state.compact(state.store.revision)
            state.commit()
            if number % 20 == 19:
                state.commit()
                rows = list(
                    zip(state.backend.scan(INDEX_BUCKET), state.backend.scan(DATA_BUCKET), strict=True)
                )
                assert len(rows) == len(state.chunks) <= state.store.live_count()
                assert sum(len(data) for _, (_, data) in rows) < 2 * live_bytes(state.store)
                for (_, index), (_, data) in rows:
                    assert len(decode_index(index)) == 1 or len(data) <= CHUNK_BYTES + 1_000


def test_compaction_frees_a_large_dead_value_among_small_live_ones() -> None:
    with stored() as state:
        for number in range(1, 40):
            state.write({0: 20_000, number: 5, -number: 5})
        state.commit()
        state.compact(state.store.revision)
        state.commit()
        assert sum(len(row) for _, row in state.backend.scan(DATA_BUCKET)) < 25_000


def test_commit_reads_no_large_neighbor_and_cleans_a_bounded_number_of_chunks() -> None:
    with stored() as state, patch.object(record_chunks, "_REWRITES", 2):
        for number in range(1, 6):
            state.write({number: 100_000, 0: 1_000, -number: 5})
        state.write({0: 1})
        state.commit()
        state.compact(state.store.revision)
        with patch.object(state.backend, "borrow", wraps=state.backend.borrow) as borrow:
            state.commit()
        assert borrow.call_count == 2 and state.chunks.has_dirty
    with (
        stored() as state,
        patch.object(record_chunks, "_REWRITES", 2),
        patch.object(layout, "CHUNK_RECORDS", 1),
    ):
        for _ in range(100):
            state.write({0: 1})
        state.commit()
        state.compact(state.store.revision)
        state.commit()
        assert len(state.chunks) == 100 - 2 * record_chunks._DELETES_PER_REWRITE


@pytest.mark.costly
@pytest.mark.parametrize("seed", nightly_except(range(12), range(0, 12, 2)))
def test_restart_and_hash_match_a_store_in_memory_after_every_commit(seed: int) -> None:
    """Commits lag behind the compactions, and run between the steps of a hash."""
    rng = random.Random(seed)
    with (
        stored() as state,
        patch.object(layout, "CHUNK_RECORDS", rng.choice((1, 3, 12))),
        patch.object(incremental, "PAGE_KEYS", 2),
        patch.multiple(record_chunks, _REWRITES=1, _DELETES_PER_REWRITE=rng.choice((1, 3))),
    ):
        store, copy = state.store, state.copy
        for _ in range(25):
            for _ in range(rng.randrange(5)):
                state.write({rng.randrange(3 + seed): rng.choice((1, 90, None)) for _ in range(3)})
            if rng.random() < 0.4:
                state.compact(store.revision - rng.randrange(3))
            state.commit(purge=rng.choice((3, 1_000, 1_000)))
            loaded = load_machine(state.backend).machine.store
            assert list(map(position_of, loaded.records())) == list(map(position_of, copy.records()))
            revision = rng.randint(max(1, store.compacted), store.revision)
            steps = hash_in_pages(store, revision)
            with pytest.raises(StopIteration) as end:  # it carries the result
                while True:
                    next(steps)
                    if state.chunks.has_dirty and rng.random() < 0.3:
                        state.commit()
            assert end.value.value == hash_history(copy, revision)


def test_hash_after_a_compaction_reads_the_chunks_instead_of_the_key_index() -> None:
    with stored() as state:
        for number in range(50):
            state.write({number % 20: 10})
        state.compact(40)
        state.commit()
        expected = hash_history(state.copy, 51)
        with patch.object(Store, "keys_from", side_effect=AssertionError):
            assert hash_history(state.store, 51) == expected


SIZES = st.sampled_from((0, 100, 2_100, 4_100, 12_000, 17_000, 40_000)) | st.integers(0, 70_000)


@pytest.mark.costly
@settings(max_examples=15, deadline=None)
@given(st.lists(st.tuples(SIZES, st.booleans()), min_size=1, max_size=4), st.sampled_from((1, 7, 1_000)))
@example([(20_000, True), (5, False), (5, False)], 1_000)
@example([(12_000, True), (13_000, False)], 1_000)
def test_file_size_follows_the_live_bytes_after_compaction_and_defragmentation(
    values: list[tuple[int, bool]], rounds_per_commit: int
) -> None:
    """Each round puts these values: (size, whether it overwrites that of the previous round)."""

    async def body(folder: str) -> None:
        world = real_world("test", seed=1, log_level="error", environment={})
        storage, _ = await Storage.open(world, folder, ME, segment_bytes=4096)
        with closing(storage), closing(Committer(world, folder, storage, CommitterConfig())) as committer:
            replica = attach_replica(world, committer)

            def apply(kind: Command, request: bytes) -> None:
                apply_entry(
                    replica, Entry(TERM, replica.applied_index + 1, encode_command(kind, 1, 1, request))
                )

            for turn in range(40):
                for number, (size, overwrites) in enumerate(values):
                    key = b"%d/%d" % (number, 0 if overwrites else turn)
                    apply(Command.PUT, rpc.PutRequest(key=key, value=bytes(size)).SerializeToString())
                if (turn + 1) % rounds_per_commit == 0 or turn == 39:
                    await committer.commit()
            store = replica.machine.store
            apply(Command.COMPACTION, rpc.CompactionRequest(revision=store.revision).SerializeToString())
            await committer.defragment()
            backend, live = committer.backend, live_bytes(store)
            indexes = [decode_index(row) for _, row in backend.scan(INDEX_BUCKET)]
            assert sum(map(len, indexes)) == store.live_count()
            # A row takes whole pages. Two neighboring chunks hold at least CHUNK_BYTES.
            page = resource.getpagesize()
            pages = 8 + 2 * (2 * live // CHUNK_BYTES + 1)
            assert (Path(folder) / "member/backend").stat().st_size <= live + pages * page

    with TemporaryDirectory() as folder:
        trio.run(body, folder)


@pytest.mark.costly
async def test_defragmentation_of_a_file_without_free_pages_hardly_extends_it(tmp_path: Path) -> None:
    world = real_world("test", seed=1, log_level="error", environment={})
    storage, _ = await Storage.open(world, str(tmp_path), ME, segment_bytes=4096)
    with closing(storage), closing(Committer(world, str(tmp_path), storage, CommitterConfig())) as committer:
        replica = attach_replica(world, committer)

        def apply(kind: Command, request: rpc.PutRequest | rpc.CompactionRequest) -> None:
            apply_entry(
                replica,
                Entry(
                    TERM, replica.applied_index + 1, encode_command(kind, 1, 1, request.SerializeToString())
                ),
            )

        for keys in (range(2_000), range(0, 2_000, 8)):  # every chunk gets an obsolete record
            for key in keys:
                apply(Command.PUT, rpc.PutRequest(key=b"%d" % key, value=bytes(3_000)))
            await committer.commit()
        apply(Command.COMPACTION, rpc.CompactionRequest(revision=replica.machine.revision))
        backend = committer.backend
        before = backend.size()
        sizes: list[int] = []
        committer.on_commit.append(lambda: sizes.append(backend.size()))
        await committer.defragment()
        assert max(sizes) < before + (1 << 20)
        assert backend.size() < before - 500_000
        assert committer.reclaimable_bytes() < 64 << 10  # the pages that the last steps of the copy freed
