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
from tercet.core.start import ImportStep
from tercet.core.v2.store import V2Store
from tercet.core.wal import Identity

from ..directory.data_directory import DataDirectory
from ..statemachine.admin.backup_rows import machine_rows_of
from ..storage.wal import Storage
from ..world import World
from .restore import write_backend


async def import_etcd(world: World, directory: DataDirectory, step: ImportStep, *, will_force: bool) -> None:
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
    match step:
        case ImportStep.TAKE_RESTORED_LOG:
            world.disk.rename(directory.default_wal, directory.imported_wal)
            world.disk.sync_dir(directory.member)
        case ImportStep.CONVERT:
            await _convert(world, directory, will_force=will_force)
            _retire_database(world, directory)
        case ImportStep.RETIRE_DATABASE:
            _retire_database(world, directory)


async def _convert(world: World, directory: DataDirectory, *, will_force: bool) -> None:
    """Read etcd's files under its lock, and write a backend and a WAL."""
    disk = world.disk
    database = directory.etcd_database
    # A crash may have left some segments in each directory, or one in both.
    paths = (*directory.etcd_segments(directory.imported_wal), *directory.etcd_segments(directory.wal))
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
    finally:
        file.close()
        lock.release()


def _retire_database(world: World, directory: DataDirectory) -> None:
    """Replace etcd's database, whose content is in the backend, with the placeholder."""
    # The backend's name must be durable first, or a power cut could leave neither it nor the database.
    world.disk.sync_dir(directory.member)
    world.disk.rename(directory.etcd_database, directory.imported_database)
    world.disk.sync_dir(directory.snap)
    directory.write_placeholder()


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
    _remove_earlier_attempt(world, directory)
    v2_store = _migrated_v2_store(world, directory, log, source, index)
    # etcd does not record every entry in the applied index, so only a log that ends there shows a restore.
    is_snapshot = is_new(log, index) and not entries
    machines = machine_rows_of(source)
    job = RestoreJob(source, members, index, term, v2_store, machines=machines, is_snapshot=is_snapshot)
    await write_backend(world, staged, job)
    disk.sync_dir(directory.member)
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


def _remove_earlier_attempt(world: World, directory: DataDirectory) -> None:
    """Delete what an interrupted import has written. The WAL goes first: the backend marks it as unused."""
    disk = world.disk
    etcd_segments = directory.etcd_segments(directory.wal)
    own_segments = [path for path in directory.segments(directory.wal) if path not in etcd_segments]
    for path in own_segments:
        disk.remove(path)
    if own_segments:
        disk.sync_dir(directory.wal)
    for leftover in (directory.staged_backend, f"{directory.staged_backend}-lock"):
        if disk.exists(leftover):
            disk.remove(leftover)


def _move_etcd_wal_aside(world: World, directory: DataDirectory) -> None:
    """Move etcd's WAL to ``imported_wal``. A crash may duplicate a file, but loses none."""
    disk = world.disk
    disk.make_dirs(directory.imported_wal)
    if not disk.exists(directory.wal):
        return
    if directory.wal_dir:  # it may be on another file system, and have other files, such as lost+found
        for path in directory.etcd_segments(directory.wal):
            disk.write_atomic(
                posixpath.join(directory.imported_wal, posixpath.basename(path)), disk.read(path)
            )
            disk.remove(path)
    else:
        for name in disk.list(directory.wal):
            path = posixpath.join(directory.wal, name)
            if path != directory.wal_lock:
                disk.rename(path, posixpath.join(directory.imported_wal, name))
        disk.sync_dir(directory.imported_wal)
    disk.sync_dir(directory.wal)
