"""Keep the descriptors of members and clients from the children that their program forks.

A worker of a process pool would otherwise hold a member's ports, connections and locks for as long as it
lives. The child gets /dev/null under each number, because its copy of the owner may still close that number.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from io import FileIO
from typing import Final, Protocol, TypeVar
from weakref import WeakSet

from .portable import after_fork

_FORK_WAIT_SECONDS: Final = 1.0  # Fixed: a hung disk must not block the program's fork.
_FORK_POLL_SECONDS: Final = 0.001


class _Owner(Protocol):
    def fileno(self) -> int:
        """Return the descriptor. Once it is closed, return -1 or raise ``ValueError``."""


T = TypeVar("T", bound=_Owner)

_owners: WeakSet[_Owner] = WeakSet()
_opening_threads: list[int] = []


def close_on_fork(owner: T) -> T:
    """Keep the descriptor of ``owner`` from forked children. Return ``owner``."""
    _owners.add(owner)
    return owner


def close_number_on_fork(descriptor: int) -> FileIO:
    """Keep a descriptor from forked children until the result is closed or freed, which leaves it open."""
    return close_on_fork(FileIO(descriptor, closefd=False))


@contextmanager
def delaying_forks() -> Iterator[None]:
    """Make a fork in another thread wait while the block opens a descriptor and registers it."""
    thread = threading.get_ident()
    _opening_threads.append(thread)
    try:
        yield
    finally:
        with suppress(ValueError):  # a signal handler has forked, and this is the child
            _opening_threads.remove(thread)


def _wait_for_opening_threads() -> None:
    deadline = time.monotonic() + _FORK_WAIT_SECONDS
    while _opening_threads and time.monotonic() < deadline:
        time.sleep(_FORK_POLL_SECONDS)


def _close_in_child() -> None:
    _opening_threads.clear()
    with FileIO(os.devnull) as null:
        for owner in _owners:
            with suppress(ValueError, OSError):  # already closed
                os.dup2(null.fileno(), owner.fileno(), inheritable=False)
    _owners.clear()


after_fork(_close_in_child, before=_wait_for_opening_threads)
