"""Errors for busy addresses and locked files, with notes that name the owning process and a remedy."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

__all__ = ["bind_error", "lock_error", "port_owner"]

_ADVICE: Final = {
    errno.EADDRINUSE: "{holder} is already listening on this address. Stop it or use another port.",
    errno.EADDRNOTAVAIL: "This host does not have that address. Use one that it has (see ip address), or "
    "0.0.0.0 for all interfaces.",
    errno.EACCES: "Permission denied for this port: ports below 1024 are privileged. Use a higher port.",
}  # fmt: skip
_THIS_PROCESS: Final = "This process"
_TCP_LISTEN: Final = "0A"  # the state in /proc/net/tcp


def bind_error(problem: OSError, address: str, port: int) -> OSError:
    """Return the error for a failed TCP bind, with etcd's message and advice in a note."""
    number = problem.errno or 0
    error = OSError(number, f"listen tcp {address}: bind: {os.strerror(number).lower()}")
    found = port_owner(port) if number == errno.EADDRINUSE else ""
    if found == _THIS_PROCESS:
        error.add_note(
            "This process is already listening on this address: each listener needs a different port."
        )
    elif number in _ADVICE:
        error.add_note(_ADVICE[number].format(holder=found or "Another process"))
    return error


def lock_error(path: str) -> BlockingIOError:
    """Return the error for a file that is already locked. Close the file before calling this."""
    error = BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN), path)
    if found := _process_holding({os.path.realpath(path)}):
        error.add_note(f"{found} holds the lock. Stop it or use another directory.")
    return error


def port_owner(port: int) -> str:
    """Name the listener on a local TCP port: "Process 4711 (etcd)", "This process", or "" if unknown."""
    return _process_holding(
        {f"socket:[{inode}]" for table in ("tcp", "tcp6") for inode in _listening(table, port)}
    )


def _process_holding(wanted: set[str]) -> str:
    """Name a process that has one of these files open. Linux only; other users' processes require root."""
    for process in Path("/proc").glob("[0-9]*") if wanted else ():
        with suppress(OSError):  # the process has exited or is not accessible
            if not wanted.isdisjoint(_open_files(process)):
                if process.name == str(os.getpid()):
                    return _THIS_PROCESS
                # truncated to 15 bytes, possibly mid-character
                name = (process / "comm").read_text(errors="replace")
                return f"Process {process.name} ({name.strip()})"
    return ""


def _open_files(process: Path) -> Iterator[str]:
    for link in (process / "fd").iterdir():
        with suppress(OSError):  # closed concurrently
            yield os.readlink(link)


def _listening(table: str, port: int) -> list[str]:
    """Return the inodes of the sockets that listen on a port."""
    try:
        rows = [line.split() for line in Path("/proc/net", table).read_text().splitlines()[1:]]
    except OSError:
        return []
    return [row[9] for row in rows if row[3] == _TCP_LISTEN and int(row[1].rpartition(":")[2], 16) == port]
