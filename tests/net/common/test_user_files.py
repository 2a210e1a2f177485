"""A user's file opens in its ordinary forms, in bounded memory, or the error names the cause."""

from __future__ import annotations

import bz2
import gzip
import lzma
import os
import sys
import tracemalloc
from codecs import BOM_UTF8
from collections.abc import Callable
from pathlib import Path

import pytest

from tercet.net.common import user_files
from tercet.net.common.user_files import UnusableFile, open_text, read_content, read_source, read_text

from tests.support.saved_files import UNREADABLE, Change

TEXT = "caf\xe9\nb\n"
COMPRESSIONS = [gzip.compress, bz2.compress, lzma.compress]


def read_twice(path: Path) -> str:
    with open_text(path) as file:
        file.read()
        file.seek(0)
        return file.read()


@pytest.mark.parametrize("read", [read_text, read_twice])
@pytest.mark.parametrize("compress", [bytes, *COMPRESSIONS])
def test_text_from_windows_is_read(tmp_path: Path, read: Callable[[Path], str], compress: Change) -> None:
    (tmp_path / "file").write_bytes(compress(BOM_UTF8 + TEXT.replace("\n", "\r\n").encode()))
    assert read(tmp_path / "file") == TEXT


@pytest.mark.parametrize("read", [read_text, read_twice])
@pytest.mark.parametrize("cause", UNREADABLE)
def test_unreadable_form_is_named(tmp_path: Path, read: Callable[[Path], object], cause: str) -> None:
    (tmp_path / "file").write_bytes(UNREADABLE[cause](TEXT.encode()))
    with pytest.raises(UnusableFile, match=cause):
        read(tmp_path / "file")


@pytest.mark.parametrize("compress", COMPRESSIONS)
def test_damaged_compression_is_named(tmp_path: Path, compress: Change) -> None:
    (tmp_path / "file").write_bytes(compress(TEXT.encode())[:10] + b"\xff" * 50)
    with pytest.raises(UnusableFile, match="cannot decompress"):
        read_twice(tmp_path / "file")


def test_compression_that_python_lacks_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "file").write_bytes(lzma.compress(b"a"))
    monkeypatch.setitem(sys.modules, "lzma", None)
    with pytest.raises(UnusableFile, match="compressed with xz: decompress it first"):
        read_text(tmp_path / "file")


def test_other_encoding_is_rejected_except_in_python_source(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"# coding: latin-1\n# caf\xe9\n")
    with pytest.raises(UnusableFile, match="line 2: this is not UTF-8"):
        read_text(path)
    with pytest.raises(UnusableFile, match="is not UTF-8"):
        read_twice(path)
    assert read_source(path) == path.read_bytes()


@pytest.mark.parametrize("compress", [bytes, gzip.compress])
def test_pipe_is_read(compress: Change) -> None:
    read_end, write_end = os.pipe()
    with open(read_end, "rb"):
        with open(write_end, "wb") as writer:
            writer.write(compress(TEXT.encode()))
        assert read_text(f"/dev/fd/{read_end}") == TEXT


def test_compressed_file_is_not_expanded_beyond_the_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "file"
    path.write_bytes(gzip.compress(b"a" * (1 << 20)) * 100)
    monkeypatch.setattr(user_files, "CONTENT_BYTES_MAX", 100)
    tracemalloc.start()
    try:
        with open_text(path) as file:
            assert file.readline(3) == "aaa"
        with pytest.raises(UnusableFile, match="exceeds 100 bytes"):
            read_content(path)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 10 << 20
    path.write_bytes(b"a" * 200)
    assert len(read_content(path)) == 200
