"""Row checksums: corrupt data in the database is reported and never served."""

from __future__ import annotations

import random
from pathlib import Path

import lmdb
import pytest

from tercet.core.errors import Corruption
from tercet.net.real.backend import RealBackend
from tercet.net.real.thread_pool import DiskThreads

ROWS = [("key", b"%04d" % number, bytes([number]) * size) for number, size in enumerate((3, 300, 30_000) * 8)]


def create_database(path: Path) -> bytes:
    """Create a database with all rows and return its bytes."""
    backend = RealBackend(str(path), DiskThreads(1))
    backend.commit_now(ROWS)
    backend.close()
    return path.read_bytes()


def read(path: Path) -> list[tuple[str, bytes, bytes]]:
    backend = RealBackend(str(path), DiskThreads(1))
    try:
        return [("key", key, value) for key, value in backend.scan("key")]
    finally:
        backend.close()


def test_a_flipped_bit_is_never_served(tmp_path: Path) -> None:
    whole = create_database(tmp_path / "whole")
    rng = random.Random(1)
    detected = 0
    for number in range(60):
        data = bytearray(whole)
        offset = rng.randrange(2 * 4096, len(data))  # skip the two redundant root pages
        data[offset] ^= 1 << rng.randrange(8)
        path = tmp_path / str(number)
        path.write_bytes(data)
        try:
            assert read(path) == ROWS, f"byte {offset}"
        except Corruption:
            detected += 1
    assert detected > 30


@pytest.mark.parametrize("share", [0.3, 0.9])
def test_truncated_file_raises_corruption_without_crashing(tmp_path: Path, share: float) -> None:
    path = tmp_path / "cut"
    whole = create_database(path)
    path.write_bytes(whole[: int(len(whole) * share)])
    with pytest.raises(Corruption, match="is damaged"):
        read(path)


def test_row_without_a_checksum_is_corruption(tmp_path: Path) -> None:
    path = tmp_path / "bare"
    with lmdb.open(str(path), subdir=False) as bare, bare.begin(write=True) as transaction:
        transaction.put(b"key\0a", b"a value without a checksum")
    with pytest.raises(Corruption, match="does not match its checksum"):
        read(path)
