"""Storage for the systems."""

from __future__ import annotations

import json
import os
from contextlib import suppress
from typing import Any


def sync_current_directory() -> None:
    directory = os.open(".", os.O_RDONLY)
    os.fsync(directory)
    os.close(directory)


def replace_file(path: str, data: bytes, *, sync_file: bool, sync_directory: bool) -> None:
    with open(f"{path}.tmp", "wb") as file:
        file.write(data)
        file.flush()
        if sync_file:
            os.fsync(file.fileno())
    os.replace(f"{path}.tmp", path)
    if sync_directory:
        sync_current_directory()


class Log:
    """A file with one JSON value per line. Opening it discards a torn tail."""

    def __init__(self, path: str) -> None:
        self.file = open(path, "ab+")  # noqa: SIM115
        self.records: list[Any] = []
        self.file.seek(0)
        size = 0
        with suppress(ValueError):
            for line in self.file.read().split(b"\n")[:-1]:
                self.records.append(json.loads(line.decode()))
                size += len(line) + 1
        self.file.truncate(size)
        self.sync()
        sync_current_directory()

    def append(self, record: object) -> None:
        self.file.write(json.dumps(record).encode() + b"\n")
        self.file.flush()  # after a short write, the buffer keeps the rest
        self.records.append(record)
        self.is_dirty = True

    def sync(self) -> None:
        self.is_dirty = False
        os.fsync(self.file.fileno())
