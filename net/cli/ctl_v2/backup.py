"""``backup``: copy an etcd data directory for use with ``--force-new-cluster``.

The WAL and the latest snapshot can be copied while etcd runs. The copy gets a new cluster ID, so that it
cannot communicate with the old members. It is otherwise identical, so keys keep their indexes (etcdctl drops
entries and renumbers). v3 keys are in the database, which a running etcd locks: ``--with-v3`` waits for the
lock, and without it the copy gets an empty database that records the applied index.
"""

from __future__ import annotations

import os
import secrets
import shutil
import time
from pathlib import Path
from typing import Final

from tercet.core.data_format import UnsupportedFormat
from tercet.core.data_paths import DataPaths
from tercet.core.errors import Corruption
from tercet.core.etcd.data_dir import log_with_cluster_id
from tercet.core.etcd.snapshot import HASH_BYTES, Export
from tercet.core.etcd.wal import read_log
from tercet.net.common import portable

from ..ctl.connect import world
from ..ctl.data_dir import check_data_format
from ..ctl.errors import Failure
from ..ctl.files import reason
from ..ctl.output import write_error
from .context import Context
from .errors import BAD_ARGS, plain

CHUNK_BYTES: Final = 1 << 20


def backup(context: Context) -> None:
    """Run ``backup``. Nothing is overwritten: the target directories must be new or empty."""
    source = DataPaths(context.text("data-dir"), context.text("wal-dir"))
    target = DataPaths(context.text("backup-dir"), context.text("backup-wal-dir"))
    is_tercet = os.path.exists(source.backend)
    try:
        check_data_format(source.data_dir, source.wal_dir)
        with_v3 = context.flag("with-v3")
        if is_tercet:
            from .backup_native import back_up_member

            os.stat(source.wal)  # fails for a missing WAL directory before anything is created
            _create_empty_directories(Path(target.member), Path(target.wal))
            back_up_member(source, target, with_v3=with_v3)
        else:
            _back_up_etcd(source, target, with_v3=with_v3)
    except OSError as problem:
        _log(f"open {problem.filename}: {reason(problem)}")
        raise Failure(BAD_ARGS, "") from None
    except UnsupportedFormat as problem:
        raise plain(str(problem)) from None
    except Corruption as problem:
        raise plain(f"{problem}; if etcd was writing to it, retry") from None


def _back_up_etcd(source: DataPaths, target: DataPaths, *, with_v3: bool) -> None:
    """Copy etcd's latest snapshot, its WAL with a new cluster ID and, if ``with_v3``, its database."""
    wal_target = Path(target.wal)
    snapshots = _files(Path(source.snap), "*.snap")
    segments = _files(Path(source.wal), "*.wal")
    _create_empty_directories(Path(target.snap), wal_target)
    if snapshots:
        latest = snapshots[-1]
        shutil.copyfile(latest, Path(target.snap) / latest.name)
    files = ((path.name, path.read_bytes()) for path in segments)
    new_cluster_id = secrets.randbits(63)
    for name, data in log_with_cluster_id(files, new_cluster_id):
        (wal_target / name).write_bytes(data)
    if with_v3:
        _copy_database(Path(source.etcd_database), Path(target.etcd_database))
    else:
        copied_log = read_log((path.name, (wal_target / path.name).read_bytes()) for path in segments)
        _write_empty_database(Path(target.etcd_database), copied_log.hard_state.commit_index)
    _sync_files(Path(target.snap))
    _sync_files(wal_target)


def _create_empty_directories(*directories: Path) -> None:
    """Create the directories that are missing. Raise ``Failure`` if an existing one is not empty."""
    for directory in directories:
        world().disk.make_dirs(str(directory))
        if any(directory.iterdir()):
            raise plain(f"{directory} is not empty")


def _sync_files(directory: Path) -> None:
    """Make the files in a directory durable, with their names."""
    for path in directory.iterdir():
        with open(path, "r+b") as file:
            portable.sync_file(file.fileno())
    portable.sync_directory(str(directory))


def _files(directory: Path, pattern: str) -> list[Path]:
    """Return the matching files sorted by name. Raises ``OSError`` if the directory is missing."""
    os.stat(directory)
    return sorted(directory.glob(pattern))


def _copy_database(source: Path, target: Path) -> None:
    """Copy etcd's database under a shared lock, for which it waits while etcd runs."""
    with open(source, "rb") as database:
        try:
            portable.lock_file(database.fileno(), shared=True)
        except BlockingIOError:
            _log(f"waiting to acquire lock on {source}")
            portable.lock_file(database.fileno(), shared=True, wait=True)
        shutil.copyfile(source, target)


def _write_empty_database(path: Path, applied_index: int) -> None:
    """Write an etcd database without keys."""
    meta = [(b"consistent_index", applied_index.to_bytes(8, "big"))]
    export = Export([(b"meta", lambda: meta)])
    for _ in export.measure():  # the first pass, which computes the layout
        pass
    data = b"".join(export.chunks(CHUNK_BYTES))
    path.write_bytes(data[:-HASH_BYTES])  # unlike a snapshot file, a database has no trailing hash


def _log(text: str) -> None:
    """Write one line to standard error in the log format of etcdctl 3.4."""
    now = time.time()
    moment = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(now)) + f".{int(now % 1 * 1e6):06d}"
    write_error(f"{moment} I | {text}\n")
