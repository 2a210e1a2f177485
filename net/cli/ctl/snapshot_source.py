"""Find the snapshot file that an argument of a command stands for.

``snapshot status``, ``snapshot restore`` and ``hashkv`` also accept the path of a ``member/backend`` or of
its data directory. Only those need ``backend_export``, which imports Trio and a member's state machine.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from tercet.core.data_paths import PLACEHOLDER, DataPaths
from tercet.net.common.user_files import START_BYTES, unreadable_form
from tercet.net.real.pipes import as_regular_file

from .errors import ERROR, Failure

#: LMDB's magic number, which follows the 16-byte header of the first page.
_LMDB_MAGIC: Final = (0xBEEFC0DE).to_bytes(4, "little")
_LMDB_HEADER_BYTES: Final = 16


@contextmanager
def as_snapshot(path: str, *, allow_damaged: bool = False, directory: str | None = None) -> Iterator[str]:
    """Yield the path of a snapshot file: ``path`` itself, or a temporary file for a pipe or a backend.

    Args:
        allow_damaged: Accept rows with bad checksums, and report the affected keys.
        directory: Directory for the temporary file; None uses the system default.

    Raises:
        Failure: The database is in use or corrupt, or ``path`` is ``member/snap/db`` of a Tercet member, or
            is empty or compressed.
        PartFileError: A pipe cannot be copied.
        UnsupportedFormat, CannotApply: This build does not support its format or its apply version.
    """
    with as_regular_file(path, directory) as file:
        _reject_unreadable_form(file, name=path)
        with _exported_if_backend(file, allow_damaged, directory) as snapshot:
            yield snapshot


@contextmanager
def _exported_if_backend(path: str, allow_damaged: bool, directory: str | None) -> Iterator[str]:
    _reject_etcd_path(path)
    if os.path.isdir(path):
        from .data_dir import check_data_format  # lazy: it imports Trio

        check_data_format(path)
    if not is_backend(path):
        yield path
        return
    from .backend_export import exported

    with exported(_database_of(path), allow_damaged=allow_damaged, directory=directory) as export:
        yield export


def is_backend(path: str) -> bool:
    """Return whether ``path`` is the backend of a Tercet member, or its data directory."""
    database = _database_of(path)
    return os.path.isfile(database) and _is_tercet_backend(database)


def _database_of(path: str) -> str:
    backend_in_directory = DataPaths(path).backend
    return backend_in_directory if os.path.isfile(backend_in_directory) else path


def _reject_unreadable_form(path: str, name: str) -> None:
    """Raise ``Failure`` for a file that would otherwise be reported as a truncated or damaged snapshot."""
    try:
        with open(path, "rb") as file:
            start = file.read(START_BYTES)
    except OSError:
        return  # it is a data directory, or the command reports the error in etcd's words
    problem = unreadable_form(start) if start else "the file is empty"
    if problem:
        raise Failure(ERROR, f"{name}: {problem}")


def _reject_etcd_path(path: str) -> None:
    """Raise ``Failure`` for ``member/snap/db`` of a Tercet member, which etcd's recovery guides name."""
    paths = DataPaths(os.path.abspath(os.path.join(path, "..", "..", "..")))
    if os.path.abspath(path) == paths.etcd_database and _is_tercet_backend(paths.backend):
        raise Failure(ERROR, f"{path} does not hold the data of a Tercet member: use {paths.backend}")
    if _has_bytes_at(path, 0, PLACEHOLDER):  # a copy
        raise Failure(ERROR, f"{path} is a placeholder without data: use a snapshot or member/backend")


def _is_tercet_backend(path: str) -> bool:
    return _has_bytes_at(path, _LMDB_HEADER_BYTES, _LMDB_MAGIC)


def _has_bytes_at(path: str, offset: int, expected: bytes) -> bool:
    try:
        with open(path, "rb") as file:
            file.seek(offset)
            return file.read(len(expected)) == expected
    except OSError:
        return False
