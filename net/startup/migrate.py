"""Migrate an etcd data directory in place, keeping the member's name and IDs.

``member/snap/db`` holds etcd's state up to some index, and ``member/wal`` its log. They are converted into a
Tercet backend and a WAL with the entries after that index. etcd's files are preserved as ``db.etcd`` and
``wal.etcd``, so a rollback is possible until the first write. They lose their names because they become
stale, and a recovery that follows etcd's guides would silently restore the old ``member/snap/db``.

The migration is crash-safe, and a rejected one changes nothing. etcd's files are only moved, and only after
they have been read and a complete backend is staged. While that is there, the next start repeats the
migration, wherever etcd's segments are. The new WAL is created next, and etcd's database is renamed. The
backend is renamed last, so it never coexists with its source database.
"""

from __future__ import annotations

import posixpath
from collections.abc import Iterator
from typing import Final

from tercet.core.etcd.membership import read_membership
from tercet.core.etcd.restore import RestoreJob
from tercet.core.etcd.snapshot import Import
from tercet.core.etcd.wal import (
    EtcdLog,
    MigrationError,
    convert,
    is_new,
    padded_to,
    read_log,
    v2_store_at,
)
from tercet.core.raft.types import Entry
from tercet.core.v2.store import V2Store
from tercet.core.wal import Identity

from ..config.data_directory import DataDirectory
from ..statemachine.admin.backup_rows import machine_rows_of
from ..storage.wal import Storage
from ..world import Change, World

_ROWS_PER_COMMIT: Final = 2000


async def import_etcd(world: World, directory: DataDirectory, *, will_force: bool) -> None:
    """Execute ``core.start.ImportEtcd``.

    Args:
        will_force: The member will force a new cluster, so the log may end before the database
            (``etcdctl backup --with-v3`` omits entries).

    Raises:
        MigrationError: etcd is still running, its log ends with entries that Tercet cannot apply, it has
            not finished installing a snapshot, or its files do not determine the members.
        Corruption: The database or the WAL is corrupt.
        OSError, StorageFailed: The disk failed.
    """
    disk = world.disk
    database = directory.etcd_database
    # A crash may have left some segments in each directory, or one in two of them.
    moved = [directory.imported_wal] if directory.has_staged_backend() else []
    sources = (*moved, directory.default_wal, directory.wal)
    paths = [path for source in sources for path in directory.etcd_segments(source)]
    segments = {posixpath.basename(path): path for path in paths}
    try:
        lock = disk.lock(database)  # a running etcd holds this lock
    except BlockingIOError:
        raise MigrationError(f"etcd is still running on {directory.data_dir}") from None
    file = disk.open(database)
    try:
        log = read_log((name, disk.read(segments[name])) for name in sorted(segments))
        source = Import(file.read_at, file.size())
        if will_force:
            log = padded_to(log, source.state().applied_index)
        await _migrate(world, directory, log, source)
        disk.rename(database, directory.imported_database)
    finally:
        file.close()
        lock.release()


def finish_import(world: World, directory: DataDirectory) -> None:
    """Execute ``core.start.FinishImport``."""
    world.disk.sync_dir(directory.snap)  # a killed process may have skipped this
    world.disk.rename(directory.staged_backend, directory.backend)
    world.disk.sync_dir(directory.member)
    directory.write_placeholder()


async def _migrate(world: World, directory: DataDirectory, log: EtcdLog, source: Import) -> None:
    """Write a backend and a WAL from etcd's database (``source``) and log."""
    state = source.state()
    index = state.applied_index
    term = log.term_at(index)
    if term is None:
        raise MigrationError(f"etcd's WAL does not contain entry {index}, the applied index of its database")
    members, rejected = read_membership(log, state, _snap_files(world, directory))
    entries = convert(log, index, rejected)
    disk = world.disk

    # Stage the backend.
    unfinished = f"{directory.backend}.tmp"
    for leftover in (unfinished, f"{unfinished}-lock"):
        if disk.exists(leftover):
            disk.remove(leftover)
    v2_store = _migrated_v2_store(world, directory, log, source, index)
    # etcd does not record every entry in the applied index, so only a log that ends there shows a restore.
    is_snapshot = is_new(log, index) and not entries
    machines = machine_rows_of(source)
    job = RestoreJob(source, members, index, term, v2_store, machines=machines, is_snapshot=is_snapshot)
    await write_backend(world, unfinished, job)
    disk.rename(unfinished, directory.staged_backend)
    disk.sync_dir(directory.member)
    world.probe.point("adopt.staged")

    # Replace etcd's WAL with one that continues after the backend.
    _move_etcd_wal_aside(world, directory)
    world.probe.point("adopt.moved")
    await _create_wal(world, directory, log, entries, index=index, term=term)
    directory.mark()
    world.probe.point("adopt.logged")

    world.probe.log(
        "info", "migrated an etcd data directory; its WAL was moved", path=directory.imported_wal,
        applied_index=index, entries=len(entries),
    )  # fmt: skip


async def write_backend(world: World, path: str, restored: RestoreJob) -> None:
    """Write the restored rows to a backend. It becomes valid with the last row."""
    backend = world.disk.open_backend(path)
    try:
        for batch in _batches(restored.changes()):
            await backend.commit(batch)
    finally:
        backend.close()


def _batches(changes: Iterator[Change]) -> Iterator[list[Change]]:
    """Split the changes into batches. Any split is safe because only the last row validates the rest."""
    batch: list[Change] = []
    for change in changes:
        batch.append(change)
        if len(batch) >= _ROWS_PER_COMMIT:
            yield batch
            batch = []
    if batch:
        yield batch


def _migrated_v2_store(
    world: World, directory: DataDirectory, log: EtcdLog, source: Import, index: int
) -> V2Store | None:
    """Return the v2 store after the entry at ``index``. Warn and return None if it cannot be rebuilt."""
    v2_store = v2_store_at(log, index, _snap_files(world, directory))
    if is_new(log, index):  # after restoring a Tercet snapshot, the v2 keys are in the database
        v2_store = source.v2_store() or v2_store
    if v2_store is None:
        world.probe.log("warn", "v2 keys were not migrated: etcd's WAL starts after the last v2 snapshot")
    return v2_store


async def _create_wal(
    world: World,
    directory: DataDirectory,
    log: EtcdLog,
    entries: tuple[Entry, ...],
    *,
    index: int,
    term: int,
) -> None:
    """Create a WAL with the IDs and the hard state of etcd's log. ``entries`` follow the one at ``index``."""
    identity = Identity(log.cluster_id, log.member_id)
    storage, _ = await Storage.open(world, directory.data_dir, identity, directory=directory.wal)
    try:
        await storage.restart_at(index, term, log.hard_state)
        if entries:
            await storage.append(None, entries)
    finally:
        storage.close()


def _snap_files(world: World, directory: DataDirectory) -> Iterator[bytes]:
    """Yield the content of each of etcd's ``.snap`` files, newest first."""
    for name in sorted(world.disk.list(directory.snap), reverse=True):
        if name.endswith(".snap"):
            yield world.disk.read(posixpath.join(directory.snap, name))


def _move_etcd_wal_aside(world: World, directory: DataDirectory) -> None:
    """Move etcd's WAL to ``imported_wal``, and delete the segments of an earlier attempt.

    A crash may duplicate a file, but loses none.
    """
    disk = world.disk
    disk.make_dirs(directory.imported_wal)
    for source in filter(disk.exists, dict.fromkeys((directory.default_wal, directory.wal))):
        for path in directory.etcd_segments(source):
            target = posixpath.join(directory.imported_wal, posixpath.basename(path))
            if source == directory.default_wal:
                disk.rename(path, target)
            else:  # --wal-dir may be on another file system
                disk.write_atomic(target, disk.read(path))
                disk.remove(path)
        disk.sync_dir(directory.imported_wal)
        disk.sync_dir(source)
    for path in directory.segments(directory.wal):
        disk.remove(path)
