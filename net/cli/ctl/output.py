"""Where a command's words go: standard output and standard error, byte for byte, at once."""

from __future__ import annotations

import sys
import time

__all__ = ["complain", "warn", "write", "write_bytes"]


def write_bytes(data: bytes) -> None:
    """Write to standard output at once: others may be waiting for a line."""
    sys.stdout.buffer.write(data)
    sys.stdout.buffer.flush()


def write(text: str) -> None:
    """Write text to standard output; what came in as bytes leaves as the same bytes."""
    write_bytes(text.encode("utf-8", "surrogateescape"))


def complain(text: str) -> None:
    """Write text to standard error."""
    sys.stderr.buffer.write(text.encode("utf-8", "surrogateescape"))
    sys.stderr.buffer.flush()


def warn(level: str, text: str) -> None:
    """One line of the log format that etcd 3.4's command line has, on standard error."""
    now = time.time()
    moment = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(now)) + f".{int(now % 1 * 1e6):06d}"
    complain(f"{moment} {level} | {text}\n")
