"""Stand-ins for what a process reads from its host: clocks, entropy and its identity."""

from __future__ import annotations

import logging
import os
import random
import socket
import sys
import threading
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from os import urandom as _real_urandom
from time import monotonic_ns as _real_monotonic_ns
from typing import Any, Final

import time_machine

from ...engine.escape_guard import is_guarded_thread, is_importing
from ...world.clock import HostClock
from ...world.host import CURRENT_PROCESS
from ..kernel import Kernel, current_kernel, current_process, machine_of

__all__ = [
    "add_log_handler", "clock_ns", "host_dates", "monotonic_ns",
    "process_id", "restored_settings", "seed_generator", "time_based_uuid", "uname", "urandom",
    "wall_ns",
]  # fmt: skip

_seed_generator = random.Random.seed
_add_log_handler = logging.Logger.addHandler
_UUID_EPOCH: Final = 0x01B21DD213814000  # 1970, in units of 100 ns since 1582 (RFC 9562, section 5.1)
_CLOCK_REALTIME: Final = 0
#: The fields of the real ``os.uname``, which Windows lacks.
_SYSTEM: Final = tuple(getattr(os, "uname", tuple)())
_SEED_BYTES: Final = 32


def _clock() -> HostClock | None:
    """Return the clock of the caller's host, or None if the caller belongs to no process.

    A thread that keeps reading the clock is charged virtual time, so that a busy wait ends.
    """
    thread = None if Kernel.current is None else Kernel.current.thread
    if thread is not None:
        thread.charge()
        # An alarm must be able to end a loop that only watches the clock.
        if thread.state.caught_signals and thread.thread is thread.main:
            thread.state.run_signal_handlers()
    process = CURRENT_PROCESS.get(None) if thread is None else thread.process
    return None if process is None else machine_of(process).clock


def _elapsed_ns() -> int:
    """Return the time that file calls and process starts have taken."""
    return 0 if Kernel.current is None else Kernel.current.durations.elapsed_ns


def wall_ns() -> int:
    """Stand in for ``time.time_ns``."""
    clock = _clock()
    return 0 if clock is None else clock.wall_ns() + _elapsed_ns()


def monotonic_ns() -> int:
    """Stand in for ``time.monotonic_ns``, and for the clocks that count CPU time."""
    clock = _clock()
    return 0 if clock is None else clock.monotonic_ns() + _elapsed_ns()


def clock_ns(clock: int) -> int:
    """Stand in for ``time.clock_gettime_ns``."""
    return wall_ns() if clock == _CLOCK_REALTIME else monotonic_ns()


@contextmanager
def host_dates() -> Iterator[None]:
    """Make ``datetime.now`` and all references to ``time.time`` read the clock of the caller's host."""
    # Remember how the real wall clock relates to the real monotonic clock, which stays readable.
    real_offset_ns = time.time_ns() - _real_monotonic_ns()

    def time_ns() -> int:
        if is_guarded_thread():
            return wall_ns()
        # Threads outside the simulation get the real time, which ``time.time_ns`` no longer returns.
        return real_offset_ns + _real_monotonic_ns()

    # ``time_machine`` hooks the C functions behind ``datetime`` and ``time``, and they ask its ``time_ns``
    # for the time. That method is replaced, so the destination 0 does not matter.
    with time_machine.travel(0, tick=False) as traveller:
        traveller.time_ns = time_ns  # type: ignore[method-assign]
        yield


def urandom(size: int, flags: int = 0) -> bytes:
    """Stand in for ``os.urandom``."""
    # An import must not advance the stream, or the first run in a process would differ from later ones.
    if is_importing():
        return _real_urandom(size)
    return current_kernel().entropy.randbytes(size)


def seed_generator(generator: random.Random, a: Any = None, version: int = 2) -> None:
    """Stand in for ``Random.seed``, which would read the kernel's entropy directly for the seed None."""
    seed = a  # the parameter has the name that ``Random.seed`` gives it
    if seed is None:
        seed = int.from_bytes(urandom(_SEED_BYTES))
    _seed_generator(generator, seed, version)


def time_based_uuid(node: int | None = None, clock_seq: int | None = None) -> uuid.UUID:
    """Stand in for ``uuid.uuid1``: the host's time, with a random clock sequence and node by default."""
    ticks = wall_ns() // 100 + _UUID_EPOCH
    # The fields of RFC 9562, section 5.1. ``uuid.UUID`` adds the bits for the version and the variant.
    time_low = ticks & 0xFFFF_FFFF
    time_mid = (ticks >> 32) & 0xFFFF
    time_high = ticks >> 48
    timestamp = (time_low << 32) | (time_mid << 16) | time_high
    sequence_bytes = os.urandom(2) if clock_seq is None else (clock_seq & 0x3FFF).to_bytes(2)
    node_bytes = os.urandom(6) if node is None else node.to_bytes(6)
    return uuid.UUID(bytes=timestamp.to_bytes(8) + sequence_bytes + node_bytes, version=1)


def process_id() -> int:
    """Stand in for ``os.getpid``. Code that belongs to no simulated process gets 1."""
    thread = current_kernel().thread
    process = CURRENT_PROCESS.get(None) if thread is None else thread.process
    return 1 if process is None else process.pid


def uname() -> os.uname_result:
    """Stand in for ``os.uname``: the real system's fields, with the name of the caller's host."""
    system, _, release, version, machine = _SYSTEM
    return os.uname_result((system, current_process().host.name, release, version, machine))


def add_log_handler(logger: logging.Logger, handler: logging.Handler) -> None:
    """Stand in for ``Logger.addHandler``. The handler is removed when its process ends."""
    is_shared = isinstance(logger, logging.Logger)  # a command has its own copy of ``logging``
    # All functions share the loggers, so a handler would outlive its program. One that a module adds while it
    # is imported has to stay, because the import is not repeated.
    if is_shared and handler not in logger.handlers and not is_importing():
        process = current_process()
        # A dead process has already run its ``on_end`` functions, and would never remove the handler.
        process.check()
        process.on_end[logger, id(handler)] = partial(_remove_log_handler, logger, handler)
    _add_log_handler(logger, handler)


def _remove_log_handler(logger: logging.Logger, handler: logging.Handler) -> None:
    """Remove a handler without the lock of ``logging``, which a stalled thread may hold during a kill."""
    logger.handlers = [other for other in logger.handlers if other is not handler]


@contextmanager
def _restored_loggers() -> Iterator[None]:
    """Restore the level, the handlers and the flags of every existing logger after the body.

    A program can change them all. ``logging.config.dictConfig`` even disables the loggers that it omits.
    """
    manager = logging.root.manager
    # The level up to which ``logging.disable`` has turned off all loggers.
    threshold = manager.disable
    # ``loggerDict`` also has placeholders for the parents of loggers, which have no settings.
    saved = [
        (logger, logger.level, logger.disabled, logger.propagate, list(logger.handlers))
        for logger in (logging.root, *manager.loggerDict.values())
        if isinstance(logger, logging.Logger)
    ]
    try:
        yield
    finally:
        # ``disable`` and ``setLevel`` clear the caches of all loggers, so call them only after a change.
        if manager.disable != threshold:
            logging.disable(threshold)
        for logger, level, is_disabled, propagates, handlers in saved:
            if logger.level != level:
                logger.setLevel(level)
            logger.disabled = is_disabled
            logger.propagate = propagates
            if logger.handlers != handlers:  # a handler that a late import has added stays
                logger.handlers += [handler for handler in handlers if handler not in logger.handlers]


@contextmanager
def restored_settings() -> Iterator[None]:
    """Undo what the body changes in the real process, so that it affects no later run or test."""
    variables = dict(os.environ)
    socket_timeout = socket.getdefaulttimeout()
    time_zone = time.tzname
    recursion_limit = sys.getrecursionlimit()
    stdin = sys.stdin
    stdout = sys.stdout
    stderr = sys.stderr
    argv = sys.argv
    arguments = list(argv)  # a program can both replace the list and change it
    exception_hook = sys.excepthook
    thread_exception_hook = threading.excepthook
    try:
        with _restored_loggers():
            yield
    finally:
        sys.setrecursionlimit(recursion_limit)
        sys.stdin = stdin
        sys.stdout = stdout
        sys.stderr = stderr
        sys.argv = argv
        argv[:] = arguments
        sys.excepthook = exception_hook
        threading.excepthook = thread_exception_hook
        socket.setdefaulttimeout(socket_timeout)
        _restore_environment_variables(variables)
        if time.tzname != time_zone:  # the body has set TZ and called ``tzset``
            getattr(time, "tzset")()  # noqa: B009 - not on Windows


def _restore_environment_variables(variables: dict[str, str]) -> None:
    """Make ``os.environ`` equal to ``variables``, and leave the variables alone that already match."""
    for name in os.environ.keys() - variables.keys():
        del os.environ[name]
    changed = variables.items() - os.environ.items()
    os.environ.update(changed)
