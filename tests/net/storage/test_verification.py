"""A flipped bit in a real backend reaches neither a started member, nor a backup, nor a peer.

These tests change only keys and values, never the sizes and offsets that LMDB follows.
"""

from __future__ import annotations

import mmap
import random
import re
import shutil
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import asynccontextmanager, closing, contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tercet.core.apply_version import SUPPORTED
from tercet.core.backend_schema import META_BUCKET, META_KEY, Meta, encode_meta
from tercet.core.errors import Corruption, Damaged
from tercet.core.etcd.snapshot import HASH_BYTES
from tercet.core.machine import Machine
from tercet.core.mvcc.chunk_map import ChunkMap
from tercet.core.mvcc.chunks import DATA_BUCKET, GONE_BUCKET, INDEX_BUCKET, encode_gone
from tercet.core.mvcc.incremental import finish
from tercet.core.raft.types import Entry, HardState, SnapshotMeta
from tercet.net.cli.ctl.connect import world
from tercet.net.cli.ctl.definitions.etcdutl import ETCDUTL
from tercet.net.cli.ctl.errors import Failure
from tercet.net.cli.ctl.run import run_program
from tercet.net.cli.ctl.snapshot_source import as_snapshot
from tercet.net.real.backend import RealBackend, add_checksum
from tercet.net.real.thread_pool import DiskThreads
from tercet.net.server.services.snapshots import SnapshotService, SnapshotView, _messages_in_steps
from tercet.net.storage.committer import Committer, CommitterConfig
from tercet.net.storage.record_chunks import ChunkCommit
from tercet.net.storage.verification import STEP_BYTES, verify_backend, verify_in_steps
from tercet.net.storage.views import ViewDamaged
from tercet.net.storage.wal import Storage
from tercet.net.world import Change

from tests.support.core import recorded_workload
from tests.support.net.idle_replica import apply_entry
from tests.support.net.storage.entries import ME, TERM, attach_replica

BUCKETS = (*Machine().loaders(), META_BUCKET, DATA_BUCKET, INDEX_BUCKET, GONE_BUCKET)
NUMBERED_ROWS = [("rows", b"%04d" % number, bytes(100)) for number in range(1000)]


def create(path: Path, rows: Iterable[Change]) -> RealBackend:
    path.parent.mkdir(parents=True, exist_ok=True)
    backend = RealBackend(str(path), DiskThreads(1))
    backend.commit_now(rows)
    return backend


@pytest.fixture(scope="module")
def rows(tmp_path_factory: pytest.TempPathFactory) -> list[tuple[str, bytes, bytes]]:
    """Return the rows after a workload with each kind of entry. Disarmed alarms keep their rows."""
    machine = Machine()
    changes: list[Change] = []
    for entry in recorded_workload.entries(machine, SUPPORTED[-1]):
        machine.apply(entry)
        changes += [change for change in machine.take_rows() if change[2] is not None or change[0] != "alarm"]
    index = machine.applied_index
    meta = Meta(index, 1, machine.revision, machine.store.compacted, SnapshotMeta(index, 1, (1,)))
    changes.append((META_BUCKET, META_KEY, encode_meta(meta)))
    with closing(create(tmp_path_factory.mktemp("rows") / "backend", changes)) as backend:
        commit = ChunkCommit(backend, ChunkMap(), machine.store)
        finish(commit.prepare(clean=False))
        backend.commit_now(commit.rows())
        [(chunk_key, _)] = backend.scan(INDEX_BUCKET, limit=1)
        backend.commit_now([(GONE_BUCKET, chunk_key, encode_gone([]))])
        with closing(backend.view()) as view:
            return [(bucket, key, bytes(value)) for bucket, key, value in view.rows()]


def offsets_of(path: Path, part: bytes) -> list[int]:
    offsets = [match.start() for match in re.finditer(re.escape(part), path.read_bytes())]
    assert offsets
    return offsets


@contextmanager
def flipped(path: Path, offsets: list[int], mask: int) -> Iterator[None]:
    """Flip bits in place during the body, so that an open backend sees them."""
    original = path.read_bytes()
    with path.open("r+b", buffering=0) as file:
        for offset in offsets:
            file.seek(offset)
            file.write(bytes([original[offset] ^ mask]))
        yield
        file.seek(0)
        file.write(original)


def flips_in_row(path: Path, bucket: str, key: bytes, value: bytes) -> Iterator[tuple[list[int], int]]:
    """Yield offsets and masks for the bucket's name, its terminator, the key, the checksum and the value."""
    full_key = bucket.encode() + b"\0" + key
    stored = add_checksum(full_key, value)
    for part, positions in ((full_key, (0, len(bucket), len(full_key) - 1)), (stored, (1, len(stored) - 1))):
        for position in positions:
            for mask in (0x20, 0x80):  # the first makes a lowercase letter sort earlier, the second later
                yield [offset + position for offset in offsets_of(path, part)], mask


def export(path: Path, *, allow_damaged: bool = False) -> bytes:
    with as_snapshot(str(path), allow_damaged=allow_damaged) as snapshot:
        return Path(snapshot).read_bytes()


@pytest.mark.parametrize("bucket", BUCKETS)
async def test_flip_in_each_kind_of_row_fails_start_backup_and_transfer(
    tmp_path: Path, rows: list[tuple[str, bytes, bytes]], bucket: str
) -> None:
    path = tmp_path / "member/backend"
    stopped = tmp_path / "stopped/member/backend"
    stopped.parent.mkdir(parents=True)
    create(path, rows).close()
    storage, _ = await Storage.open(world(), str(tmp_path), ME, segment_bytes=4096)
    committer = Committer(world(), str(tmp_path), storage, CommitterConfig())
    parts: Any = SimpleNamespace(committer=committer, replica=attach_replica(world(), committer))
    row = max(row for row in rows if row[0] == bucket)

    async def download(view: SnapshotView) -> None:
        await SnapshotService(world(), parts)._read(view, world().budget.run(_messages_in_steps(view)))

    with closing(storage), closing(committer.backend), SnapshotView(parts, "build", 0) as backup:
        assert list(_messages_in_steps(backup))
        for offsets, mask in flips_in_row(path, *row):
            with flipped(path, offsets, mask):
                shutil.copy(path, stopped)
                with pytest.raises(ViewDamaged), SnapshotView(parts, "build", 0) as new_backup:
                    await download(new_backup)
                with pytest.raises(ViewDamaged):  # the damage appears during a download
                    await download(backup)
                with pytest.raises(ViewDamaged), closing(committer.view_for_peer(2)[1]) as view:
                    list(view.rows())
                assert "is damaged" in parts.replica.integrity.damage
            with pytest.raises(Damaged):
                Committer(world(), str(tmp_path / "stopped"), storage, CommitterConfig())
            with pytest.raises(Failure, match="is damaged"):
                export(stopped)


def test_damaged_key_in_a_branch_page_is_detected_or_harmless(tmp_path: Path) -> None:
    path = tmp_path / "backend"
    errors = []
    with closing(create(path, NUMBERED_ROWS)) as backend:
        data = path.read_bytes()
        # Unlike in a leaf page, no checksum follows the key.
        for match in list(re.finditer(rb"rows\x00\d{4}(?!.?\xc1)", data, re.DOTALL))[:5]:
            with flipped(path, [match.start()], 0x80):
                try:
                    verify_backend(backend)
                    assert all(backend.get(bucket, key) == value for bucket, key, value in NUMBERED_ROWS)
                except Corruption as error:
                    errors.append(str(error))
    assert any("out of order" in error for error in errors)


def test_lost_page_write_is_detected_by_the_sum(tmp_path: Path) -> None:
    path = tmp_path / "backend"
    with closing(create(path, [*NUMBERED_ROWS, ("seats", b"7", b"owner 0")])) as backend:
        backend.start_summing()
        backend.commit_now([("seats", b"7", b"owner 1")])
        verify_backend(backend)
        # A page that has missed its last write holds an older version of the row, with a valid checksum.
        old_row = add_checksum(b"seats\x007", b"owner 0")
        with path.open("r+b") as file:
            for offset in offsets_of(path, add_checksum(b"seats\x007", b"owner 1")):
                file.seek(offset)
                file.write(old_row)
        assert backend.get("seats", b"7") == b"owner 0"
        backend.commit_now([("seats", b"7", b"owner 2")])  # overwriting the row does not hide the loss
        with pytest.raises(Damaged, match="from different commits"):
            verify_backend(backend)


async def test_sum_stays_correct_through_commits_a_defragmentation_and_a_tool(tmp_path: Path) -> None:
    path = tmp_path / "backend"
    rng = random.Random(1)
    rows = {b"%04d" % number: bytes(5000) for number in range(2000)}  # a copy takes several steps

    def change_rows() -> None:
        changes = [(b"%04d" % rng.randrange(2100), rng.choice((None, rng.randbytes(9)))) for _ in range(50)]
        rows.update(changes)
        backend.commit_now(("rows", key, value) for key, value in changes)
        verify_backend(backend)

    @asynccontextmanager
    async def between_steps() -> AsyncIterator[None]:
        change_rows()
        yield

    with closing(create(path, [("rows", key, value) for key, value in rows.items()])) as backend:
        backend.start_summing()
        await backend.defragment(guard=between_steps)
    with closing(RealBackend(str(path), DiskThreads(1))) as backend:  # as a tool, which starts no sum
        change_rows()
        with closing(backend.view()) as view:
            stored = {key: bytes(value) for _, key, value in view.rows()}
        assert stored == {key: value for key, value in rows.items() if value is not None}
        assert backend._environment.row_count() == len(stored) + 1


async def test_first_commit_of_a_member_stores_the_sum(tmp_path: Path) -> None:
    storage, _ = await Storage.open(world(), str(tmp_path), ME, segment_bytes=4096)
    with (
        closing(storage),
        closing(Committer(world(), str(tmp_path), storage, CommitterConfig())) as committer,
    ):
        replica = attach_replica(world(), committer)
        entry = Entry(TERM, 1, b"")
        await storage.append(HardState(TERM), (entry,))
        apply_entry(replica, entry)
        await committer.commit()
        with closing(committer.backend.view()) as view:
            hidden_rows = committer.backend._environment.row_count() - len(list(view.rows()))
        assert hidden_rows == 1


def test_wrong_number_of_rows_is_detected(tmp_path: Path) -> None:
    path = tmp_path / "backend"
    with closing(create(path, NUMBERED_ROWS)) as backend:
        count_offset = offsets_of(path, len(NUMBERED_ROWS).to_bytes(8, "little"))[0]
        with flipped(path, [count_offset], 1), pytest.raises(Corruption, match="1000 rows instead of 1001"):
            verify_backend(backend)


@pytest.mark.parametrize(("count", "size"), [(1000, 0), (7, STEP_BYTES)])
def test_steps_are_bounded_in_rows_and_bytes(tmp_path: Path, count: int, size: int) -> None:
    changes = [("rows", b"%d" % number, bytes(size)) for number in range(count)]
    with closing(create(tmp_path / "backend", changes)) as backend, closing(backend.view()) as view:
        assert len(list(verify_in_steps(view))) == 7


def test_salvage_keeps_the_rows_after_a_damaged_key(
    tmp_path: Path, rows: list[tuple[str, bytes, bytes]], capfd: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "backend"
    create(path, [*rows, *(("machine", b"shop\0%d" % n, b"order %d" % n) for n in range(9))]).close()
    with flipped(path, offsets_of(path, b"machine\0shop\x004"), 0x80):
        saved = export(path, allow_damaged=True)
    assert [n for n in range(9) if b"order %d" % n not in saved] == [4]
    assert "damaged rows" in capfd.readouterr().err


def test_export_writes_nothing_next_to_the_backend(
    tmp_path: Path, rows: list[tuple[str, bytes, bytes]]
) -> None:
    create(tmp_path / "backend", rows).close()
    (tmp_path / "backend-lock").rename(tmp_path / "backend.defrag")
    assert export(tmp_path / "backend")
    assert sorted(path.name for path in tmp_path.iterdir()) == ["backend", "backend.defrag"]


def test_snapshot_status_rejects_a_damaged_backup(
    tmp_path: Path, rows: list[tuple[str, bytes, bytes]], capfd: pytest.CaptureFixture[str]
) -> None:
    create(tmp_path / "backend", rows).close()
    path = tmp_path / "backup"
    path.write_bytes(export(tmp_path / "backend").replace(b"http://n1", b"http://o1"))
    assert run_program(ETCDUTL, ["snapshot", "status", str(path)], {}) == 1
    assert "checksum does not match" in capfd.readouterr().err


@pytest.mark.parametrize(
    ("missing_bytes", "status", "message"),
    [(1, 1, "it is truncated"), (HASH_BYTES, 0, "was not verified"), (HASH_BYTES + 1, 1, "Error")],
)
def test_snapshot_status_reports_a_truncated_backup(
    tmp_path: Path,
    rows: list[tuple[str, bytes, bytes]],
    capfd: pytest.CaptureFixture[str],
    missing_bytes: int,
    status: int,
    message: str,
) -> None:
    create(tmp_path / "backend", rows).close()
    path = tmp_path / "backup"
    path.write_bytes(export(tmp_path / "backend")[:-missing_bytes])
    assert run_program(ETCDUTL, ["snapshot", "status", str(path)], {}) == status
    assert message in capfd.readouterr().err


def test_export_does_not_take_the_previous_commit_for_the_last(
    tmp_path: Path, rows: list[tuple[str, bytes, bytes]], capfd: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "backend"
    with closing(create(path, rows)) as backend:
        backend.commit_now([("machine", b"shop\0last", b"last order")])
    assert b"last order" in export(path)
    number_of_first_commit = mmap.PAGESIZE + 144
    with flipped(path, [number_of_first_commit], 0x80):
        with pytest.raises(Failure, match="is damaged"):
            export(path)
        assert export(path, allow_damaged=True)
    assert "last writes may be missing" in capfd.readouterr().err
