"""Read local snapshot files."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from tercet.core.etcd.bbolt import DamagedDatabase
from tercet.core.etcd.bbolt import Read as Read
from tercet.core.etcd.snapshot import HASH_BYTES, has_hash
from tercet.net.common import portable
from tercet.net.real.part_file import PartFileError
from tercet.net.real.part_file import reason as reason

from .errors import ERROR, Failure

_READ_BYTES: Final = 1 << 20


@contextmanager
def opened(path: str, operation: str = "open") -> Iterator[tuple[Read, int]]:
    """Yield a positional read function for a file, and the file's size.

    Args:
        path: The file to open.
        operation: The operation to name in the error message.

    Raises:
        Failure: The file cannot be read, or the body found it to be an invalid database.
    """
    if os.path.isdir(path):  # on tmpfs, its size is so small that no read would be attempted
        raise Failure(ERROR, f"open {path}: is a directory")
    try:
        descriptor = portable.open_file(path, os.O_RDONLY)
    except OSError as problem:
        raise Failure(ERROR, f"{operation} {path}: {reason(problem)}") from None

    def read(offset: int, length: int) -> bytes:
        return portable.read_at(descriptor, length, offset)

    try:
        yield read, os.fstat(descriptor).st_size
    except PartFileError:  # the body has failed to write another file
        raise
    except DamagedDatabase:
        raise Failure(ERROR, "invalid database") from None
    except OSError as problem:
        raise Failure(ERROR, f"open {path}: {reason(problem)}") from None
    finally:
        os.close(descriptor)


def verify_checksum(read: Read, size: int, progress: Callable[[str], None]) -> None:
    """Raise ``Failure`` unless the file ends with the SHA-256 hash of its content."""
    if not has_hash(size):
        raise Failure(
            ERROR, "the snapshot has no checksum: it is truncated, or `snapshot save` did not write it"
        )
    end = size - HASH_BYTES
    digest = hashlib.sha256()
    for offset in range(0, end, _READ_BYTES):
        progress(f"Verifying the snapshot: {offset} of {end} bytes")
        digest.update(read(offset, min(_READ_BYTES, end - offset)))
    if digest.digest() != read(end, HASH_BYTES):
        raise Failure(ERROR, "the snapshot is damaged: its SHA-256 checksum does not match. Use another one")
