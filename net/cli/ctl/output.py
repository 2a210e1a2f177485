"""Unbuffered output to stdout and stderr. It is byte-exact, but text is subject to ``masked_streams``."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

from ...common.masked_streams import masked_for

#: The limits of ``errors_in_background``: the queued messages, and the wait for them at the end.
QUEUED_MESSAGES_MAX: Final = 1000
FLUSH_SECONDS: Final = 1.0  # Fixed: a wait for a process or thread on this host.

_queue_error: Callable[[bytes], None] | None = None


def write_bytes(data: bytes) -> None:
    """Write to stdout and flush, since another process may be waiting for the line."""
    sys.stdout.buffer.write(data)
    sys.stdout.buffer.flush()


def write(text: str) -> None:
    """Write text to stdout, restoring surrogate-escaped bytes."""
    write_bytes(masked_for(sys.stdout, text).encode("utf-8", "surrogateescape"))


def write_error(text: str) -> None:
    """Write text to standard error, unless that was closed at startup."""
    data = masked_for(sys.stderr, text).encode("utf-8", "surrogateescape")
    if _queue_error is not None:
        _queue_error(data)
    elif sys.stderr is not None:
        sys.stderr.buffer.write(data)
        sys.stderr.buffer.flush()


@contextmanager
def errors_in_background() -> Iterator[None]:
    """During the body, ``write_error`` and ``log`` neither block nor raise.

    A thread writes the messages. They are dropped if the reader has exited or is too far behind.
    """
    import queue  # lazy: only a supervisor needs these
    import threading

    global _queue_error
    if sys.stderr is None:  # its descriptor may now belong to a socket
        yield
        return
    descriptor = sys.stderr.fileno()
    messages = queue.SimpleQueue[bytes | None]()

    def put(data: bytes) -> None:
        if messages.qsize() < QUEUED_MESSAGES_MAX:
            messages.put(data)

    def write_messages() -> None:
        while (data := messages.get()) is not None:
            with suppress(OSError):
                while data:  # not through ``sys.stderr``, whose lock the exit of the process needs
                    data = data[os.write(descriptor, data) :]

    thread = threading.Thread(target=write_messages, name="stderr", daemon=True)
    thread.start()
    _queue_error = put
    try:
        yield
    finally:
        _queue_error = None
        messages.put(None)
        thread.join(FLUSH_SECONDS)


def log(level: str, message: str, **fields: object) -> None:
    """Write one JSON line to standard error, as the logger of etcd's tools does."""
    import json  # lazy: rarely needed; the server's logger is slower to import
    from datetime import UTC, datetime

    now = datetime.fromtimestamp(time.time(), UTC).isoformat(timespec="microseconds").replace("+00:00", "Z")
    line = {"level": level, "ts": now, "msg": message, **fields}
    write_error(json.dumps(line, separators=(",", ":"), ensure_ascii=False) + "\n")
