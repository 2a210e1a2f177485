"""The production ``World`` for clients, which has no logging or metrics."""

from __future__ import annotations

import os
import socket
import sys
from functools import cache, partial

from trio._core._thread_cache import THREAD_CACHE

from ..common.portable import after_fork
from ..common.warning_limiter import WarningLimiter
from ..common.work_budget import WorkBudget
from ..world import CURRENT_WORLD, PlainIoWaker, World
from .disk import RealDisk
from .world import RealClock, RealNetwork, RealRng


class _NullProbe:
    """A probe that discards everything."""

    step = None
    limiter = WarningLimiter(write=lambda *_: None)

    def log(self, level: str, message: str, /, **fields: object) -> None: ...

    def count(self, metric: str, amount: float = 1.0, /, **labels: str) -> None: ...

    def gauge(self, metric: str, value: float, /, **labels: str) -> None: ...

    def observe(self, metric: str, value: float, /, **labels: str) -> None: ...

    def add_source(self, source: object) -> None: ...

    def point(self, name: str) -> None: ...


def client_world(name: str) -> World:
    """Return this process's client world with the given name or, in the simulator, that of the caller."""
    if (simulated := CURRENT_WORLD.get(None)) is not None:
        return simulated
    _forget_threads_of_parent()
    return _world_of(name, os.getpid())  # a child process must not repeat its parent's random numbers


def process_name(world: World) -> str:
    """Return ``HOST:PID`` or, for a simulated world, the name of its host."""
    return f"{socket.gethostname()}:{os.getpid()}" if isinstance(world.clock, RealClock) else world.name


@cache
def _world_of(name: str, pid: int) -> World:
    """Create a client world. ``pid`` only keys the cache, so that a forked child gets its own."""
    return World(
        name=name,
        clock=RealClock(),
        net=RealNetwork(),
        disk=RealDisk(threads=sys.maxsize),  # several Trio runs share it, so no job may wait for another
        rng=RealRng(),
        probe=_NullProbe(),
        environment=os.environ,
        new_waker=partial(PlainIoWaker, RealClock()),  # unused: only a member needs one
        budget=WorkBudget(RealClock.monotonic),  # unused: the threads of a program share this world
    )


_known_pids = {os.getpid()}  # processes in which Trio's cache of idle threads is valid
after_fork(lambda: _known_pids.add(os.getpid()))  # Trio's own hook clears the cache


def _forget_threads_of_parent() -> None:
    """Clear Trio's idle threads after a ``fork()`` that skipped Python's hooks, as uWSGI's does by default.

    Otherwise a name lookup would go to a thread that exists only in the parent.
    """
    if os.getpid() not in _known_pids:
        THREAD_CACHE._idle_workers.clear()
        _known_pids.add(os.getpid())
