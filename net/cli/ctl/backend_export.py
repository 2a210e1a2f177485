"""Export a stopped member's backend to a temporary snapshot file in etcd's format."""

from __future__ import annotations

import hashlib
import os
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from struct import Struct as Layout
from typing import Final

from tercet.core import __version__
from tercet.core.backend_schema import load_machine
from tercet.core.errors import Corruption
from tercet.core.etcd.convert import StoredKeys, StoredState
from tercet.core.etcd.schema import Entries
from tercet.core.etcd.snapshot import database_writes
from tercet.core.mvcc.chunks import DATA_BUCKET, INDEX_BUCKET, decode_index
from tercet.net.real.backend import RealBackend
from tercet.net.real.thread_pool import DiskThreads
from tercet.net.storage.verification import verify_backend
from tercet.net.world import Change

from .data_dir import in_use, is_open
from .errors import ERROR, Failure
from .output import write_error

#: The page size and the number of the commit, in each of the first two pages, which hold LMDB's roots.
_LMDB_ROOT: Final = Layout("<40xI100xQ")
_LISTED_KEYS_MAX: Final = 20


@contextmanager
def exported(database: str, *, allow_damaged: bool, directory: str | None) -> Iterator[str]:
    """Yield the path of a temporary export of a backend. See ``as_snapshot`` for the arguments and errors."""
    if is_open(database):
        raise in_use(database)
    with tempfile.NamedTemporaryFile(dir=directory, prefix=".snapshot-") as file:
        for offset, data in _export_writes(database, allow_damaged, directory):
            file.seek(offset)
            file.write(data)
        file.seek(0)
        digest = hashlib.file_digest(file, "sha256").digest()
        file.write(digest)
        file.flush()
        yield file.name


def _export_writes(path: str, allow_damaged: bool, directory: str | None) -> Iterator[tuple[int, bytes]]:
    """Yield the ``database_writes`` of a backend. Raises ``Failure`` if it is empty or unreadable."""
    try:
        with _salvaged(path, directory) if allow_damaged else _verified(path) as backend:
            yield from database_writes(_buckets_of(backend, path))
    except Corruption as problem:
        advice = "Restore with --skip-hash-check to salvage the readable data and list the affected keys"
        if allow_damaged:
            advice = "The data cannot be salvaged: restore a snapshot"
        raise Failure(ERROR, f"{problem}. {advice}") from None
    except OSError as problem:
        raise Failure(ERROR, f"cannot export {path}: {problem.strerror}") from None


@contextmanager
def _verified(path: str) -> Iterator[RealBackend]:
    with closing(RealBackend(path, DiskThreads(1), read_only=True)) as backend:
        _check_commit_numbers(path)
        verify_backend(backend)
        yield backend


def _check_commit_numbers(path: str) -> None:
    """Raise ``Corruption`` unless the two roots of a file that LMDB has opened are consecutive commits.

    The numbers have no checksum, and a damaged one can select the previous commit, whose rows are intact.
    A member then replays its WAL, but an export would lack the last writes.
    """
    with open(path, "rb") as file:
        page_bytes, first = _LMDB_ROOT.unpack(file.read(_LMDB_ROOT.size))
        file.seek(page_bytes)
        _, second = _LMDB_ROOT.unpack(file.read(_LMDB_ROOT.size))
    if abs(first - second) > 1:
        raise Corruption(f"the database {path} is damaged: its last two commits are {first} and {second}")


@contextmanager
def _salvaged(path: str, directory: str | None) -> Iterator[RealBackend]:
    """Yield a temporary copy of the readable rows, and report the damage.

    The copy sorts the rows again, so that a damaged key hides no other row.
    """
    damaged: dict[tuple[str, bytes], None] = {}  # an ordered set of (bucket, row key)

    def record_damage(bucket: str, key: bytes) -> None:
        damaged[bucket, key] = None

    with (
        tempfile.TemporaryDirectory(dir=directory, prefix=".salvage-") as temporary,
        closing(RealBackend(os.path.join(temporary, "backend"), DiskThreads(1))) as copy,
    ):
        with closing(RealBackend(path, DiskThreads(1), record_damage, read_only=True)) as original:
            try:
                _check_commit_numbers(path)
            except Corruption as problem:
                write_error(f"The last writes may be missing, because {problem}\n")
            copy.commit_now(_readable_rows(original))
        _report_damage(damaged, copy)
        yield copy


def _readable_rows(backend: RealBackend) -> Iterator[Change]:
    with closing(backend.view()) as view:
        try:
            for bucket, key, value in view.rows():
                yield bucket, key, bytes(value)
        except Corruption as problem:
            write_error(f"Rows may be missing, because {problem}\n")


def _buckets_of(backend: RealBackend, path: str) -> list[tuple[bytes, Entries]]:
    """Return the backend's state as etcd's buckets. Raises ``Failure`` if it is empty."""
    loaded = load_machine(backend)
    if loaded.meta is None:
        raise Failure(ERROR, f"{path} is empty: the member has never committed any state")
    store = loaded.machine.store
    keys = StoredKeys(backend, loaded.meta.compacted, store.holds, lambda: store.compacted)
    return StoredState(backend, loaded.meta, keys, __version__).buckets


def _report_damage(damaged: dict[tuple[str, bytes], None], backend: RealBackend) -> None:
    """Print the keys whose values are in rows with bad checksums, and the buckets of other damaged rows."""
    # Both dictionaries serve as ordered sets.
    quoted_keys: dict[str, None] = {}
    other_buckets: dict[str, None] = {}
    for bucket, key in damaged:
        # The index row with the same row key lists the records in a data row.
        index = backend.get(INDEX_BUCKET, key) if bucket == DATA_BUCKET else None
        if index is None:
            other_buckets[bucket] = None
        else:
            for record in decode_index(index):
                quoted_keys[repr(record.key).removeprefix("b")] = None
    if quoted_keys:
        shown = ", ".join(list(quoted_keys)[:_LISTED_KEYS_MAX])
        omitted_count = len(quoted_keys) - _LISTED_KEYS_MAX
        more = f" and {omitted_count} more" if omitted_count > 0 else ""
        write_error(f"One or more values of these keys are damaged: {shown}{more}\n")
    if other_buckets:
        write_error(f"These buckets have damaged rows, now wrong or missing: {', '.join(other_buckets)}\n")
