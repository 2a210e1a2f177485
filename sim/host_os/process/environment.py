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
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from os import urandom as _real_urandom
from time import monotonic_ns as _real_monotonic_ns
from typing import Any, Final, NamedTuple

import time_machine

from tercet.net.common.optional_libraries import require_recent

from ...engine.engine import SECOND
from ...engine.escape_guard import is_guarded_thread, is_importing, shared_module_being_imported
from ...world.clock import HostClock
from ...world.host import CURRENT_PROCESS
from ..kernel import Kernel, current_kernel, current_process, machine_of
from ..start_time import MONOTONIC_RESOLUTION_SECONDS, MONOTONIC_START_NS, WALL_START_NS

require_recent("time-machine")

_real_clock_info = time.get_clock_info
_real_seed = random.Random.seed
_real_add_handler = logging.Logger.addHandler
_UUID_EPOCH: Final = 0x01B21DD213814000  # 1970, in units of 100 ns since 1582 (RFC 9562, section 5.1)
_UUID_SEQUENCE_MASK: Final = 0x3FFF  # the clock sequence has 14 bits
_CLOCK_REALTIME: Final = 0
#: The fields of the real ``os.uname``, which Windows lacks.
_REAL_UNAME: Final = tuple(getattr(os, "uname", tuple)())
_SEED_BYTES: Final = 32
_IMPORT_LEAD_NS: Final = SECOND  # a shared module seems to be imported this long before the run


def _clock_for_reading() -> HostClock | None:
    """Return the clock of the caller's host, which the caller is about to read; None outside any process.

    Computing takes no virtual time, so a loop that polls the clock would never end. A thread therefore sleeps
    here after many readings. Such a loop may also wait for a signal, so a main thread runs its handlers here.
    """
    thread = None if Kernel.current is None else Kernel.current.running_thread
    if thread is None:  # the caller is a Trio task, or is outside the simulation
        process = CURRENT_PROCESS.get(None)
        return None if process is None else machine_of(process).clock
    thread.sleep_if_polling()
    is_main_thread = thread.is_main
    if is_main_thread and thread.state.caught_signals:
        thread.state.run_signal_handlers()
    return machine_of(thread.process).clock


def _time_spent_in_calls_ns() -> int:
    """Return the total time that file calls and process starts have added to the clocks of programs."""
    return 0 if Kernel.current is None else Kernel.current.durations.elapsed_ns


class _ImportTimes(dict[str, int]):
    """By name, the virtual time in ns at which a shared module has first read a clock during its import."""


def _time_in_shared_import_ns() -> int | None:
    """Return the time for the top level of a module that all runs share, relative to the start of a run.

    Only the first run imports such a module. With its host's time, it would keep values that lie in the
    future of the next run. So its clock starts ``_IMPORT_LEAD_NS`` before the run, and the result is negative
    at first. Return None for any other caller.
    """
    module = shared_module_being_imported()
    if module is None or Kernel.current is None:
        return None
    now = Kernel.current.sim.engine.now
    first_reading_at = Kernel.current.singleton(_ImportTimes).setdefault(module, now)
    # The result has to advance, because the module may sleep until a deadline.
    return now - first_reading_at - _IMPORT_LEAD_NS


def wall_ns() -> int:
    """Stand in for ``time.time_ns``. Code that belongs to no simulated process gets 0."""
    clock = _clock_for_reading()
    if clock is None:
        return 0
    import_time_ns = _time_in_shared_import_ns()
    if import_time_ns is not None:
        return WALL_START_NS + import_time_ns
    return clock.wall_ns() + _time_spent_in_calls_ns()


def monotonic_ns() -> int:
    """Stand in for ``time.monotonic_ns``, and for the clocks that count CPU time."""
    clock = _clock_for_reading()
    if clock is None:
        return 0
    import_time_ns = _time_in_shared_import_ns()
    if import_time_ns is not None:
        return MONOTONIC_START_NS + import_time_ns
    return MONOTONIC_START_NS + clock.monotonic_ns() + _time_spent_in_calls_ns()


def clock_info(name: Any) -> Any:
    """Stand in for ``time.get_clock_info``.

    asyncio runs the timers before ``now + resolution``. If that sum were rounded to ``now``, the loop would
    spin at the exact time of a timer, because computing takes no virtual time.
    """
    info: Any = _real_clock_info(name)
    is_wall_clock = name == "time"
    if not is_wall_clock:
        info.resolution = MONOTONIC_RESOLUTION_SECONDS
    return info


def clock_ns(clock: int) -> int:
    """Stand in for ``time.clock_gettime_ns``."""
    return wall_ns() if clock == _CLOCK_REALTIME else monotonic_ns()


@contextmanager
def host_dates() -> Iterator[None]:
    """Make ``datetime.now`` and ``time.time`` read the clock of the caller's simulated host, in the body.

    They are written in C, so this uses the library ``time_machine``, which hooks them for all threads.
    """
    # The hooks hide the real wall clock, but not the real monotonic one, from which it can be computed.
    real_offset_ns = time.time_ns() - _real_monotonic_ns()

    def time_ns() -> int:
        if is_guarded_thread():  # the caller is in the simulation
            return wall_ns()
        return real_offset_ns + _real_monotonic_ns()

    # The hooks ask the traveller's ``time_ns`` for the time. That is replaced, so the destination is unused.
    with time_machine.travel(destination=0, tick=False) as traveller:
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
    _real_seed(generator, seed, version)


def time_based_uuid(node: int | None = None, clock_seq: int | None = None) -> uuid.UUID:
    """Stand in for ``uuid.uuid1``: the host's time, with a random clock sequence and node by default."""
    ticks = wall_ns() // 100 + _UUID_EPOCH  # a UUID counts units of 100 ns since 1582
    sequence_bytes = os.urandom(2) if clock_seq is None else (clock_seq & _UUID_SEQUENCE_MASK).to_bytes(2)
    node_bytes = os.urandom(6) if node is None else node.to_bytes(6)
    # ``uuid.UUID`` adds the bits for the version and the variant.
    return uuid.UUID(bytes=_uuid_time_fields(ticks) + sequence_bytes + node_bytes, version=1)


def _uuid_time_fields(ticks: int) -> bytes:
    """Return the first 8 bytes of a version 1 UUID, which hold the time (RFC 9562, section 5.1)."""
    time_low = ticks & 0xFFFF_FFFF
    time_mid = (ticks >> 32) & 0xFFFF
    time_high = ticks >> 48
    return ((time_low << 32) | (time_mid << 16) | time_high).to_bytes(8)


def process_id() -> int:
    """Stand in for ``os.getpid``. Code that belongs to no simulated process gets 1."""
    thread = current_kernel().running_thread
    process = CURRENT_PROCESS.get(None) if thread is None else thread.process
    return 1 if process is None else process.pid


def uname() -> os.uname_result:
    """Stand in for ``os.uname``: the real system's fields, with the name of the caller's host."""
    system, _, release, version, machine = _REAL_UNAME
    return os.uname_result((system, current_process().host.name, release, version, machine))


def add_log_handler(logger: logging.Logger, handler: logging.Handler) -> None:
    """Stand in for ``Logger.addHandler``, and arrange for the handler to be removed when its process ends.

    Programs that run as functions share the test's loggers, so a handler would otherwise outlive its program.
    """
    # A command has its own copy of ``logging``, whose loggers are not instances of this class.
    is_shared_logger = isinstance(logger, logging.Logger)
    is_new_shared_handler = is_shared_logger and handler not in logger.handlers
    # A handler that a module adds while it is imported has to stay, because the import is not repeated.
    if is_new_shared_handler and not is_importing():
        process = current_process()
        process.check()  # raises if the process is dead, because it would then never remove the handler
        unique_key = (logger, id(handler))
        # The program may remove and drop the handler earlier, which must free it.
        process.on_end[unique_key] = partial(_remove_log_handler, logger, weakref.ref(handler))
    _real_add_handler(logger, handler)


def _remove_log_handler(logger: logging.Logger, handler: weakref.ref[logging.Handler]) -> None:
    """Remove a handler without the lock of ``logging``, which a stalled thread may hold during a kill."""
    logger.handlers = [other for other in logger.handlers if other is not handler()]


class _LoggerSettings(NamedTuple):
    """The attributes of a logger that a program can change, as they were before a run."""

    logger: logging.Logger
    level: int
    is_disabled: bool
    propagates: bool
    handlers: list[logging.Handler]

    def restore(self) -> None:
        """Put the saved settings back, and add the handlers that were removed meanwhile.

        No handler is removed here. A program's handlers are removed when its process ends. One that a module
        has added during its import must stay, because the import is not repeated.
        """
        logger = self.logger
        if logger.level != self.level:  # ``setLevel`` is slow, because it clears the caches of all loggers
            logger.setLevel(self.level)
        logger.disabled = self.is_disabled
        logger.propagate = self.propagates
        if logger.handlers != self.handlers:
            logger.handlers += [handler for handler in self.handlers if handler not in logger.handlers]


@contextmanager
def _restored_loggers() -> Iterator[None]:
    """Restore the level, the handlers and the flags of every existing logger after the body.

    A program can change them all. ``logging.config.dictConfig`` even disables the loggers that it omits.
    """
    manager = logging.root.manager
    disabled_level = manager.disable  # the argument of the latest ``logging.disable``
    saved = [
        _LoggerSettings(logger, logger.level, logger.disabled, logger.propagate, list(logger.handlers))
        for logger in (logging.root, *manager.loggerDict.values())
        if isinstance(logger, logging.Logger)  # the others are placeholders for the parents of loggers
    ]
    try:
        yield
    finally:
        if manager.disable != disabled_level:  # the call is slow, because it clears the caches of all loggers
            logging.disable(disabled_level)
        for settings in saved:
            settings.restore()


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
    argv_list = sys.argv
    argv_items = list(argv_list)  # a program can both replace the list and change it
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
        sys.argv = argv_list
        argv_list[:] = argv_items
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
