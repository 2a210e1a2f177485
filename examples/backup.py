"""Distributed lock: a backup can start on any host, but only one runs at a time."""

import sys
from collections.abc import Callable

import trio

import tercet


class Archive:
    """The protected resource. It rejects writes with a fencing token below the highest one it has seen."""

    def __init__(self, write: Callable[[str], object]) -> None:
        self.highest_token = 0
        self._write = write

    def add(self, token: int, line: str) -> None:
        if token < self.highest_token:
            raise PermissionError(f"token {token} is older than {self.highest_token}")
        self.highest_token = token
        self._write(line)


async def back_up(name: str, archive: Archive) -> None:
    """Write three parts while holding the lock, so that backups never interleave."""
    async with tercet.connect() as db, db.lock("backup", ttl=5) as held:
        for part in (1, 2, 3):
            archive.add(held.revision, f"{name}: part {part} of 3")
            await trio.sleep(0.1)


if __name__ == "__main__":
    trio.run(back_up, sys.argv[1], Archive(print))
