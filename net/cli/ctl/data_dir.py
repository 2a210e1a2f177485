"""Offline operations on the data directory of a stopped member."""

from __future__ import annotations

import glob
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final

import trio

from tercet.core.data_paths import DataPaths
from tercet.core.etcd.schema import Entries
from tercet.core.etcd.snapshot import Export, Import
from tercet.core.etcd.wal import newest_version, read_log
from tercet.core.versions import minor_version
from tercet.net.common import portable
from tercet.net.common.safeguards import Safeguard
from tercet.net.real.part_file import PartFile

from .errors import ERROR, Failure
from .files import opened, reason

CHUNK_BYTES: Final = 1 << 20
POLL_SECONDS: Final = 0.05
#: The storage versions that ``migrate`` knows. They differ only in the recorded version number.
STORAGE_VERSIONS: Final = ((3, 5), (3, 6), (3, 7))
#: The version of a database that records none.
_ETCD_3_5: Final = (3, 5)


def check_data_format(data_dir: str, wal_dir: str = "") -> None:
    """Raise ``UnsupportedFormat`` unless this build can read the directory, or ``Failure`` if unreadable."""

    from tercet.net.config.data_directory import DataDirectory

    from .connect import world

    try:
        DataDirectory(world(), data_dir, wal_dir).check_format()
    except OSError as problem:
        raise Failure(ERROR, f"open {problem.filename}: {reason(problem)}") from None


def defragment(data_dir: str, wal_dir: str = "", timeout: float | None = None) -> None:
    """Defragment the directory's database, which may be in Tercet's or etcd's format.

    Args:
        data_dir: The directory that contains ``member``.
        wal_dir: The WAL directory, or "" for the default. Its lock keeps a member from starting meanwhile.
        timeout: Seconds to wait for a running member to stop; 0 waits forever, and None does not wait.

    Raises:
        Failure: There is no database, it is in use, or the disk has no room for its copy.
        UnsupportedFormat: This build cannot read the directory; nothing was modified.
    """
    check_data_format(data_dir, wal_dir)
    paths = DataPaths(data_dir, wal_dir)
    if os.path.exists(paths.backend):
        _defragment_backend(paths, timeout)
    else:
        with _rewritten(data_dir, timeout):  # etcd's format: the rewrite itself compacts it
            pass


def _defragment_backend(paths: DataPaths, timeout: float | None) -> None:
    """Defragment Tercet's backend under the WAL's lock. See ``defragment`` for ``timeout``."""
    path = paths.backend
    lock_path = paths.wal_lock
    if not glob.glob(os.path.join(glob.escape(paths.wal), "*.wal")):
        if Safeguard.DEFRAG_LOCK.is_enabled(os.environ):
            raise Failure(ERROR, f"there is no WAL in {paths.wal}: specify its directory with --wal-dir")
        lock_path = f"{path}-defrag-lock"  # excludes another defragmentation, but not a member's start
    _wait_until_closed(path, is_open, timeout)
    try:
        trio.run(_defragment, lock_path, path)
    except OSError as problem:
        raise Failure(ERROR, f"{path} is unchanged: {problem.strerror}") from None


def set_storage_version(data_dir: str, target: tuple[int, int], force: bool, timeout: float) -> None:
    """Record ``target`` (major, minor) as the storage version of etcd's database, like ``etcdutl migrate``.

    ``force`` skips the check that the target release can read the directory. See ``defragment`` for
    ``timeout``.

    Raises:
        Failure: The directory is not a stopped etcd's, or the check failed. Nothing was modified.
    """
    if os.path.exists(DataPaths(data_dir).backend):
        raise Failure(
            ERROR,
            f"{data_dir} is in Tercet's format, which needs no migration; to move to etcd, save a snapshot "
            "and restore it",
        )
    with _rewritten(data_dir, timeout) as buckets:
        meta = dict(buckets[b"meta"]()) if b"meta" in buckets else {}
        current = minor_version(meta.pop(b"storageVersion", b"").decode(errors="replace"))
        # A database of etcd 3.5 has no storage version, but a nonzero term. One with neither is rejected.
        has_term = any(meta.get(b"term", b""))  # one of its bytes is not 0
        if current is None and not has_term:
            raise Failure(ERROR, "missing term information")
        if not force:
            _check_migration(data_dir, current or _ETCD_3_5, target)
        # The field was removed above, and stays absent for 3.5.
        if target > _ETCD_3_5:
            meta[b"storageVersion"] = b"%d.%d.0" % target
        buckets[b"meta"] = partial(sorted, meta.items())


def _check_migration(data_dir: str, current: tuple[int, int], target: tuple[int, int]) -> None:
    """Raise ``Failure`` if a version is unknown, or if the WAL has entries that ``target`` cannot read."""
    newer = max(current, target)
    if current != target and newer not in STORAGE_VERSIONS:
        raise Failure(
            ERROR, f'cannot create migration plan: version "{newer[0]}.{newer[1]}.0" is not supported'
        )
    if target < current:
        segments = sorted(Path(DataPaths(data_dir).wal).glob("*.wal"))
        needed = newest_version(read_log((path.name, path.read_bytes()) for path in segments))
        if target < needed:
            raise Failure(
                ERROR,
                "cannot downgrade storage, WAL contains newer entries, as the target version "
                f"({target[0]}.{target[1]}.0) is lower than the version ({needed[0]}.{needed[1]}.0) detected "
                "from WAL logs",
            )


def _wait_until_closed(path: str, is_held: Callable[[str], bool], timeout: float | None) -> None:
    """Poll until ``is_held`` is false, or raise ``Failure``. See ``defragment`` for ``timeout``."""
    started = time.monotonic()
    while is_held(path):
        if timeout is None:
            raise in_use(path)
        waits_forever = timeout == 0
        if not waits_forever and time.monotonic() - started >= timeout:
            raise in_use(path)
        time.sleep(POLL_SECONDS)


def _is_locked(path: str) -> bool:
    """Return whether etcd holds the lock of its database."""
    with open(path, "rb") as file:
        try:
            portable.lock_file(file.fileno(), shared=True)
        except BlockingIOError:
            return True
    return False


def in_use(path: str) -> Failure:
    """Return the failure for a database that a member has open."""
    return Failure(ERROR, f"cannot open database at {path} (the data directory is in use)")


def is_open(path: str) -> bool:
    """Return whether a process has the backend open, based on LMDB's lock file.

    This detects a running member even if the wrong WAL directory was given.
    """
    return portable.has_record_lock(f"{path}-lock")


@contextmanager
def _rewritten(data_dir: str, timeout: float | None) -> Iterator[dict[bytes, Entries]]:
    """Yield the buckets of etcd's database for changes, then atomically replace it with a compact copy."""
    path = DataPaths(data_dir).etcd_database
    try:
        _wait_until_closed(path, _is_locked, timeout)
    except OSError as problem:
        raise Failure(ERROR, f"stat {path}: {reason(problem)}") from None
    with _locked(lock_path=path, path=path), opened(path) as (read, size):
        buckets: dict[bytes, Entries] = {name: bucket.items for name, bucket in Import(read, size).buckets()}
        yield buckets
        _replace_database(path, buckets)


def _replace_database(path: str, buckets: dict[bytes, Entries]) -> None:
    """Atomically replace the file at ``path`` with an etcd database that holds ``buckets``."""
    export = Export(sorted(buckets.items()))
    for _ in export.measure():  # the first pass, which computes the layout
        pass
    file = PartFile(path)
    offset = 0
    try:
        for chunk in export.chunks(CHUNK_BYTES):
            if offset < export.size:  # omit the snapshot's trailing hash
                file.write(chunk)
            offset += len(chunk)
        file.finish()
    finally:
        file.close()


@contextmanager
def _locked(lock_path: str, path: str) -> Iterator[None]:
    """Hold the lock file during the body. If that fails, raise ``Failure`` about the database ``path``."""
    from .connect import world

    try:
        lock = world().disk.lock(lock_path)
    except BlockingIOError:
        raise in_use(path) from None
    except OSError as problem:
        raise Failure(ERROR, f"cannot open database at {path} ({reason(problem)})") from None
    try:
        yield
    finally:
        lock.release()


async def _defragment(lock_path: str, path: str) -> None:
    from .connect import world

    with _locked(lock_path, path):
        backend = world().disk.open_backend(path)
        try:
            await backend.defragment()
        finally:
            backend.close()
