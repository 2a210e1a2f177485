"""Redirect the standard library's clocks, entropy, sockets and threads to the caller's simulated host.

Tercet's drivers use their ``World``, but other code calls ``datetime.now``, ``uuid.uuid4`` or
``trio.to_thread.run_sync``. In a simulation, these use the host of the calling task. Work meant for a thread
runs inline, takes no virtual time, and must not access the real system either.

Not patched: references to ``time.monotonic`` or ``time.perf_counter`` that were bound before the run.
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

from ..engine.escape_guard import StandIns, is_guarded_thread
from ..engine.seeds import stream
from .plain_socket import from_plain_socket, new_socket

__all__ = ["host_dates", "stand_ins"]


def stand_ins(seed: int) -> StandIns:
    """Return the replacements for system functions in the world with this seed."""
    return {
        "os.urandom": stream(seed, "entropy").randbytes,
        "socket.socket": new_socket,
        "trio.socket.from_stdlib_socket": from_plain_socket,
        "trio.to_thread.run_sync": _run_inline,
        **_clock("time", _wall),
        **_clock("monotonic", _monotonic),
        **_clock("perf_counter", _monotonic),
    }


@contextmanager
def host_dates() -> Iterator[None]:
    """Make ``datetime.now`` and all references to ``time.time`` read the clock of the caller's host."""
    began = time.time_ns() - _real_monotonic_ns()

    def time_ns() -> int:
        return round(_wall() * 1e9) if is_guarded_thread() else began + _real_monotonic_ns()

    with time_machine.travel(0, tick=False) as traveller:
        traveller.time_ns = time_ns  # type: ignore[method-assign]
        yield


def _clock(name: str, read: Callable[[], float]) -> StandIns:
    """Return replacements for ``time.NAME`` and ``time.NAME_ns``."""
    return {f"time.{name}": read, f"time.{name}_ns": lambda: round(read() * 1e9)}


def _wall() -> float:
    world = CURRENT_WORLD.get(None)
    return 0.0 if world is None else world.clock.wall()


def _monotonic() -> float:
    world = CURRENT_WORLD.get(None)
    return 0.0 if world is None else world.clock.monotonic()


async def _run_inline(sync_fn: Callable[..., Any], *args: Any, **_: Any) -> Any:
    await trio.lowlevel.checkpoint()
    return sync_fn(*args)
