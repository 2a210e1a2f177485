"""Values read from a real backend are verified, one record or one chunk at a time."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from tercet.core.errors import Corruption
from tercet.core.mvcc.chunk_map import ChunkMap
from tercet.core.mvcc.record import Event, make_record
from tercet.core.mvcc.store import Store
from tercet.net.real.backend import RealBackend
from tercet.net.real.thread_pool import DiskThreads
from tercet.net.storage.record_chunks import ChunkCommit, ValueReader


def test_damaged_value_raises_corruption_and_single_reads_skip_other_values(tmp_path: Path) -> None:
    records = [make_record(b"k", 2, revision, 0, 1, b"value-%02d" % revision, 0) for revision in range(2, 40)]
    path, store, chunks = tmp_path / "backend", Store(), ChunkMap()
    for record in records:
        store.advance((Event(record, store.latest(b"k")),))
    with closing(RealBackend(str(path), DiskThreads(1))) as backend:
        commit = ChunkCommit(backend, chunks, store)
        backend.commit_now(commit.rows())
        commit.done()
    path.write_bytes(path.read_bytes().replace(b"value-20", b"value-xx"))
    with closing(RealBackend(str(path), DiskThreads(1))) as backend:
        reader = ValueReader(backend, chunks)
        assert reader.fetch_all([records[30], records[0]]) == [records[30].data, records[0].data]
        for wanted in (records[18:19], records):
            with pytest.raises(Corruption, match="does not match its checksum"):
                reader.fetch_all(wanted)
        with pytest.raises(Corruption, match="lacks the value of revision 1"):
            reader.fetch(1, 0)
