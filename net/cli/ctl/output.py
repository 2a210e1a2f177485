"""Unbuffered, byte-exact output to stdout and stderr."""

from __future__ import annotations

import sys
import time

__all__ = ["warn", "write", "write_bytes", "write_error"]


def write_bytes(data: bytes) -> None:
    """Write to stdout and flush, since another process may be waiting for the line."""
    sys.stdout.buffer.write(data)
    sys.stdout.buffer.flush()


def write(text: str) -> None:
    """Write text to stdout, restoring surrogate-escaped bytes."""
    write_bytes(text.encode("utf-8", "surrogateescape"))


def write_error(text: str) -> None:
    """Write text to standard error."""
    sys.stderr.buffer.write(text.encode("utf-8", "surrogateescape"))
    sys.stderr.buffer.flush()


def warn(level: str, text: str) -> None:
    """Write one line to stderr in the log format of etcdctl 3.4."""
    now = time.time()
    moment = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(now)) + f".{int(now % 1 * 1e6):06d}"
    write_error(f"{moment} {level} | {text}\n")
