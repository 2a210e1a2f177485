"""The machine as ordinary programs see it: clocks, entropy, sockets and threads of the host that they run on.

A driver of ours asks its ``World``. Other code calls ``datetime.now``, ``uuid.uuid4`` or
``trio.to_thread.run_sync``; in a simulated world these answer for the host of the task that calls. A thread's
work is done in place: it takes no time, and it must not touch the real machine either.

Not seen: a copy of ``time.monotonic`` or ``time.perf_counter`` that a module made before the run.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from time import monotonic_ns as _real_monotonic_ns
from typing import Any

import time_machine
import trio

from tercet.net.world import CURRENT_WORLD

from ..engine.escape_guard import StandIns, guards_me
from ..engine.seeds import stream
from .plain_socket import from_plain_socket, new_socket

__all__ = ["host_dates", "stand_ins"]


def stand_ins(seed: int) -> StandIns:
    """What answers for the real machine in the world of a seed."""
    return {
        "os.urandom": stream(seed, "entropy").randbytes,
        "socket.socket": new_socket,
        "trio.socket.from_stdlib_socket": from_plain_socket,
        "trio.to_thread.run_sync": _in_place,
        **_clock("time", _wall),
        **_clock("monotonic", _monotonic),
        **_clock("perf_counter", _monotonic),
    }


@contextmanager
def host_dates() -> Iterator[None]:
    """Let ``datetime.now`` and every copy of ``time.time`` read the clock of the caller's host."""
    began = time.time_ns() - _real_monotonic_ns()

    def time_ns() -> int:
        return round(_wall() * 1e9) if guards_me() else began + _real_monotonic_ns()

    with time_machine.travel(0, tick=False) as traveller:
        traveller.time_ns = time_ns  # type: ignore[method-assign]
        yield


def _clock(name: str, read: Callable[[], float]) -> StandIns:
    """``time.NAME`` in seconds and ``time.NAME_ns``."""
    return {f"time.{name}": read, f"time.{name}_ns": lambda: round(read() * 1e9)}


def _wall() -> float:
    world = CURRENT_WORLD.get(None)
    return 0.0 if world is None else world.clock.wall()


def _monotonic() -> float:
    world = CURRENT_WORLD.get(None)
    return 0.0 if world is None else world.clock.monotonic()


async def _in_place(sync_fn: Callable[..., Any], *args: Any, **_: Any) -> Any:
    await trio.lowlevel.checkpoint()
    return sync_fn(*args)
