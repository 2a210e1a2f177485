"""The forms in which editors, Windows and archivers save a text file."""

from __future__ import annotations

import gzip
import io
import tarfile
import zipfile
from codecs import BOM_UTF8
from collections.abc import Callable

Change = Callable[[bytes], bytes]

EDITED: dict[str, Change] = {
    "CRLF": lambda data: data.replace(b"\n", b"\r\n"),
    "CR CR LF": lambda data: data.replace(b"\n", b"\r\r\n"),
    "BOM": lambda data: BOM_UTF8 + data,
    "blank lines": lambda data: b"\n" + data.replace(b"\n", b"\n\n"),
    "trailing spaces": lambda data: data.replace(b"\n", b" \t\n"),
    "indented": lambda data: b"  " + data.replace(b"\n", b"\n  "),
    "no final newline": bytes.rstrip,
}
#: Files that open through ``net.common.user_files`` may also be compressed.
READABLE: dict[str, Change] = {**EDITED, "gzip": gzip.compress}


def _zipped(data: bytes) -> bytes:
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("file", data)
    return file.getvalue()


def _tar_gz(data: bytes) -> bytes:
    header = tarfile.TarInfo("file")
    header.size = len(data)
    return gzip.compress(header.tobuf() + data)


def in_utf_16(data: bytes) -> bytes:
    return data.decode().encode("utf-16")


#: Each key is a part of the error.
UNREADABLE: dict[str, Change] = {
    "UTF-16": in_utf_16,
    "compressed with zip": _zipped,
    "tar archive": _tar_gz,
    "cannot decompress": lambda data: gzip.compress(data)[:-5],
}
