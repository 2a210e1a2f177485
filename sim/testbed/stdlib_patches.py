"""Redirect the standard library's clocks, entropy, sockets and threads to the caller's simulated host.

Tercet's drivers use their ``World``, but other code calls ``datetime.now``, ``uuid.uuid4`` or
``trio.to_thread.run_sync``. In a simulation, these use the host of the calling task. Work meant for a thread
runs inline, takes no virtual time, and must not access the real system either.

Not patched: references to ``time.monotonic`` or ``time.perf_counter`` that were bound before the run.
"""

from __future__ import annotations

import socket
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
from ..world.sockets import SimSocket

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


# A ``socket.socket`` replacement for servers that bind and listen before passing the socket to Trio.
#
# hypercorn and anyio do this. Blocking methods are omitted, because only Trio may wait in a simulation.


class PlainSocket:
    """A simulated socket that has not been passed to Trio yet."""

    def __init__(self, family: int = -1, type: int = -1, proto: int = -1, fileno: int | None = None) -> None:
        if fileno is not None:
            raise OSError("real file descriptors are not available in a simulation")
        known = socket.AF_INET if family == -1 else family, socket.SOCK_STREAM if type == -1 else type
        made = trio.socket.socket(*known, max(proto, 0))
        assert isinstance(made, SimSocket)
        self.simulated = made
        self.family, self.type, self.proto = made.family, made.type, made.proto

    def __enter__(self) -> PlainSocket:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def bind(self, address: Any) -> None:
        self.simulated.bind_now(address)

    def listen(self, backlog: int = 128) -> None:
        self.simulated.listen(backlog)

    def setsockopt(self, *options: Any) -> None:
        self.simulated.setsockopt(*options)

    def getsockopt(self, level: int, option: int, buffersize: int = 0) -> Any:
        return self.simulated.getsockopt(level, option, buffersize)

    def getsockname(self) -> tuple[str, int]:
        return self.simulated.getsockname()

    def fileno(self) -> int:
        return self.simulated.fileno()

    def setblocking(self, flag: bool) -> None:
        """Do nothing: the socket never blocks."""

    def set_inheritable(self, inheritable: bool) -> None:
        """Do nothing: there are no child processes."""

    def close(self) -> None:
        self.simulated.close()


def new_socket(_: type[socket.socket], *args: Any, **options: Any) -> PlainSocket:
    """Stand in for ``socket.socket.__new__``."""
    return PlainSocket(*args, **options)


def from_plain_socket(sock: PlainSocket) -> trio.socket.SocketType:
    """Stand in for ``trio.socket.from_stdlib_socket``."""
    return sock.simulated
