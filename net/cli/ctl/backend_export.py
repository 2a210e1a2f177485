"""A member's own database as a snapshot file: what works on snapshots works on it, while no member uses it.

``snapshot status``, ``snapshot restore`` and ``hashkv`` take the path of a ``member/backend``, or of the data
directory with one. It is turned into etcd's format in a temporary file first.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from tercet.core.backend_schema import load_machine
from tercet.core.errors import Corruption
from tercet.core.etcd.convert import StoredKeys, state_in
from tercet.core.etcd.schema import encode_state
from tercet.core.etcd.snapshot import Export
from tercet.core.mvcc.chunks import DATA_BUCKET, INDEX_BUCKET, decode_index
from tercet.net.real.backend import RealBackend
from tercet.net.real.thread_pool import DiskThreads

from .data_dir import check_data_format, in_use, is_open
from .errors import ERROR, Failure
from .output import complain

__all__ = ["as_snapshot"]

_CHUNK_BYTES: Final = 1 << 20
#: LMDB's first page begins with a header of 16 bytes and this number.
_LMDB: Final = (0xBEEFC0DE).to_bytes(4, "little")
_KEYS_NAMED: Final = 20


@contextmanager
def as_snapshot(path: str, *, damaged_too: bool = False, folder: str | None = None) -> Iterator[str]:
    """The path of a snapshot file: ``path`` itself, or one made of the database that it names.

    Args:
        damaged_too: take rows that do not match their checksums as they are, and say which keys are in doubt.
        folder: for the temporary file; None: the system's.

    Raises:
        Failure: a member uses the database, or it is damaged.
        UnsupportedFormat, CannotApply: this build does not support its format or its apply version.
    """
    if os.path.isdir(path):
        check_data_format(path)
    inside = os.path.join(path, "member", "backend")
    database = inside if os.path.isfile(inside) else path
    if not _is_ours(database):
        yield path
        return
    if is_open(database):
        raise in_use(database)
    with tempfile.NamedTemporaryFile(dir=folder, prefix=".snapshot-") as file:
        for piece in _pieces(database, damaged_too):
            file.write(piece)
        file.flush()
        yield file.name


def _is_ours(path: str) -> bool:
    try:
        with open(path, "rb") as file:
            return file.read(20)[16:] == _LMDB
    except OSError:
        return False


def _pieces(path: str, damaged_too: bool) -> Iterator[bytes]:
    damaged: dict[tuple[str, bytes], None] = {}

    def note(bucket: str, key: bytes) -> None:
        damaged[bucket, key] = None

    try:
        backend = RealBackend(path, DiskThreads(1), note if damaged_too else None)
        try:
            loaded = load_machine(backend)
            if loaded.meta is None:
                raise Failure(ERROR, f"{path} is empty: its member has never written anything")
            store = loaded.machine.store
            keys = StoredKeys(backend, loaded.meta.compacted, store.holds, lambda: store.compacted)
            export = Export(encode_state(state_in(backend, loaded.meta), keys))
            for _ in export.measure():
                pass
            yield from export.chunks(_CHUNK_BYTES)
            if damaged:
                _tell(damaged, backend)
        finally:
            backend.close()
    except Corruption as problem:
        raise Failure(
            ERROR,
            f"{problem}. With --skip-hash-check a restore takes what can be read, and names the "
            f"keys in doubt",
        ) from None


def _tell(damaged: dict[tuple[str, bytes], None], backend: RealBackend) -> None:
    """Name the keys whose values lie in rows that are not what was written."""
    names: dict[str, None] = {}
    others: dict[str, None] = {}
    for bucket, key in damaged:
        index = backend.get(INDEX_BUCKET, key) if bucket == DATA_BUCKET else None
        if index is None:
            others[bucket] = None
        else:
            names.update((repr(record.key)[1:], None) for record in decode_index(index))
    if names:
        shown = ", ".join(list(names)[:_KEYS_NAMED])
        more = f" and {len(names) - _KEYS_NAMED} more" if len(names) > _KEYS_NAMED else ""
        complain(f"One or more values of these keys are damaged: {shown}{more}\n")
    if others:
        complain(f"Damaged rows, taken as they are, of: {', '.join(others)}\n")
