"""Migrate an etcd data directory in place, keeping the member's name and IDs.

``member/snap/db`` holds etcd's state up to some index, and ``member/wal`` its log. They are converted into a
Tercet backend and a WAL with the entries after that index. etcd's files are preserved as ``db.etcd`` and
``wal.etcd``, so a rollback is possible until the first write. They lose their names because they become
stale, and a recovery that follows etcd's guides would silently restore the old ``member/snap/db``.

The migration is crash-safe, and a rejected one changes nothing. etcd's files are only moved, and only after
they have been read and a temporary backend is written. The new WAL is created next, and the backend is
renamed into place. Without a backend, the next start finds etcd's WAL in either directory and repeats the
migration. The database is renamed last; if a crash prevents that, the next start does it.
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
    is_etcd_log,
    is_new,
    padded_to,
    read_log,
    v2_store_at,
)
from tercet.core.raft.types import Entry
from tercet.core.v2.store import V2Store
from tercet.core.wal import Identity

from ..directory.data_directory import DataDirectory
from ..statemachine.admin.backup_rows import machine_rows_of
from ..storage.wal import Storage
from ..world import World
from .restore import write_backend

_HEAD_BYTES: Final = 16


async def adopt_etcd_directory(
    world: World, data_dir: str, wal_dir: str, *, force_new_cluster: bool = False
) -> None:
    """Migrate the etcd data in ``data_dir``. Do nothing if there is none.

    Args:
        wal_dir: The WAL directory, both etcd's and the new one: ``--wal-dir``, or "" for the default.
        force_new_cluster: The member will force a new cluster, so the log may end before the database
            (``etcdctl backup --with-v3`` omits entries).

    Raises:
        MigrationError: etcd is still running, its log ends with entries that Tercet cannot apply, it has
            not finished installing a snapshot, or its files do not determine the members.
        Corruption: The database or the WAL is corrupt.
        OSError, StorageFailed: The disk failed.
    """
    directory = DataDirectory(world, data_dir, wal_dir)
    database = directory.etcd_database
    disk = world.disk
    if not directory.has_etcd_database():
        return
    segments = _etcd_segments(world, directory)
    if directory.has_backend():
        # An earlier start has crashed before its last step, or an operator has moved etcd's segments back
        # for a rollback. In that case, etcd may be using the database.
        is_rolled_back = any(posixpath.dirname(path) != directory.imported_wal for path in segments)
        if not is_rolled_back:
            world.probe.log(
                "warn", "ignoring an etcd database because this member already has data; if it is a backup, "
                "use `tercetutl snapshot restore`", moved_to=directory.imported_database,
            )  # fmt: skip
            _retire_database(world, directory)
        return
    if not segments:
        return

    try:
        lock = disk.lock(database)  # a running etcd holds this lock
    except BlockingIOError:
        raise MigrationError(f"etcd is still running on {data_dir}") from None
    file = disk.open(database)
    try:
        log = read_log((posixpath.basename(path), disk.read(path)) for path in segments)
        source = Import(file.read_at, file.size())
        if force_new_cluster:
            log = padded_to(log, source.state().applied_index)
        await _migrate(world, directory, log, source)
    finally:
        file.close()
        lock.release()
    _retire_database(world, directory)


def _retire_database(world: World, directory: DataDirectory) -> None:
    """Replace etcd's database, whose content is in the backend, with the placeholder."""
    # The backend's name must be durable first, or a power cut could leave neither it nor the database.
    world.disk.sync_dir(directory.member)
    world.disk.rename(directory.etcd_database, directory.imported_database)
    world.disk.sync_dir(directory.snap)
    directory.write_placeholder()


def _etcd_segments(world: World, directory: DataDirectory) -> list[str]:
    """Return etcd's WAL segments in order, including those already moved."""
    paths = (*directory.segments(directory.wal), *directory.segments(directory.imported_wal))
    paths_by_name = {posixpath.basename(path): path for path in paths if _is_etcd_segment(world, path)}
    return [paths_by_name[name] for name in sorted(paths_by_name)]


def _is_etcd_segment(world: World, path: str) -> bool:
    file = world.disk.open(path)
    try:
        return is_etcd_log(file.read_at(0, _HEAD_BYTES))
    finally:
        file.close()


async def _migrate(world: World, directory: DataDirectory, log: EtcdLog, source: Import) -> None:
    """Write a backend and a WAL from etcd's database (``source``) and log. The last rename commits it."""
    state = source.state()
    index = state.applied_index
    term = log.term_at(index)
    if term is None:
        raise MigrationError(f"etcd's WAL does not contain entry {index}, the applied index of its database")
    members, rejected = read_membership(log, state, _snap_files(world, directory))
    entries = convert(log, index, rejected)
    staged = directory.staged_backend
    disk = world.disk

    # Stage the backend.
    for leftover in (staged, f"{staged}-lock"):
        if disk.exists(leftover):
            disk.remove(leftover)
    v2_store = _migrated_v2_store(world, directory, log, source, index)
    # etcd does not record every entry in the applied index, so only a log that ends there shows a restore.
    is_snapshot = is_new(log, index) and not entries
    machines = machine_rows_of(source)
    job = RestoreJob(source, members, index, term, v2_store, machines=machines, is_snapshot=is_snapshot)
    await write_backend(world, staged, job)
    world.probe.point("adopt.staged")

    # Replace etcd's WAL with one that continues after the backend.
    _move_etcd_wal_aside(world, directory)
    world.probe.point("adopt.moved")
    await _create_wal(world, directory, log, entries, index=index, term=term)
    directory.mark()
    world.probe.point("adopt.logged")

    disk.rename(staged, directory.backend)
    world.probe.log(
        "info", "migrated an etcd data directory; its WAL was moved", path=directory.imported_wal,
        applied_index=index, entries=len(entries),
    )  # fmt: skip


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
    """Move etcd's files out of the WAL directory and delete segments from an earlier attempt."""
    disk = world.disk
    wal_dir = directory.wal
    etcd_dir = directory.imported_wal
    disk.make_dirs(etcd_dir)
    for name in disk.list(wal_dir):
        path = posixpath.join(wal_dir, name)
        if name.endswith(".wal") and not _is_etcd_segment(world, path):
            disk.remove(path)
        elif path != directory.wal_lock:
            disk.rename(path, posixpath.join(etcd_dir, name))
    disk.sync_dir(etcd_dir)  # first, so that a crash may duplicate a file but never lose it
    disk.sync_dir(wal_dir)
