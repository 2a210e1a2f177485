"""An address or a file that somebody else has: who that is and what to do, as notes of the error."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

__all__ = ["holder", "locked", "refused"]

_ADVICE: Final = {
    errno.EADDRINUSE: "{holder} listens there already. Stop that, or take another port.",
    errno.EADDRNOTAVAIL: "This machine does not have that address. Take one that it has (ip address), or "
    "0.0.0.0 for all of them.",
    errno.EACCES: "This user may not have that port: those below 1024 are the system's. Take a higher one.",
}  # fmt: skip
_ITSELF: Final = "This program itself"
_LISTENS: Final = "0A"  # the state in /proc/net/tcp


def refused(problem: OSError, place: str, port: int) -> OSError:
    """The error for a TCP address that could not be bound: in etcd's words, with advice as its note."""
    number = problem.errno or 0
    error = OSError(number, f"listen tcp {place}: bind: {os.strerror(number).lower()}")
    found = holder(port) if number == errno.EADDRINUSE else ""
    if found == _ITSELF:
        error.add_note("This program itself listens there already: each of its addresses needs its own port.")
    elif number in _ADVICE:
        error.add_note(_ADVICE[number].format(holder=found or "Another program"))
    return error


def locked(path: str) -> BlockingIOError:
    """The error for a file that somebody else has locked; this program does not have it open any more."""
    error = BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN), path)
    if found := _who_has({os.path.realpath(path)}):
        error.add_note(f"{found} has it. Stop that, or take another folder.")
    return error


def holder(port: int) -> str:
    """Who listens on a TCP port here: "Process 4711 (etcd)", "This program itself", or "": nobody says it."""
    return _who_has({f"socket:[{inode}]" for table in ("tcp", "tcp6") for inode in _listening(table, port)})


def _who_has(wanted: set[str]) -> str:
    """Who has one of these files open; Linux alone says it, and of other users' processes only to root."""
    for process in Path("/proc").glob("[0-9]*") if wanted else ():
        with suppress(OSError):  # it has ended meanwhile, or is not ours to look at
            if not wanted.isdisjoint(_open_files(process)):
                if process.name == str(os.getpid()):
                    return _ITSELF
                name = (process / "comm").read_text(errors="replace")  # 15 bytes: a letter may be cut
                return f"Process {process.name} ({name.strip()})"
    return ""


def _open_files(process: Path) -> Iterator[str]:
    for link in (process / "fd").iterdir():
        with suppress(OSError):  # closed meanwhile
            yield os.readlink(link)


def _listening(table: str, port: int) -> list[str]:
    """The inodes of the sockets that listen on a port."""
    try:
        rows = [line.split() for line in Path("/proc/net", table).read_text().splitlines()[1:]]
    except OSError:
        return []
    return [row[9] for row in rows if row[3] == _LISTENS and int(row[1].rpartition(":")[2], 16) == port]
