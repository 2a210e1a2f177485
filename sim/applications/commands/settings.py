"""Stand-ins that keep a command's settings of the interpreter, such as its recursion limit, to that command.

A setting that C code keeps has no attribute that ``Switcher`` could exchange. So the function that changes it
first registers it with the switcher. A command pays at each switch only for the settings that it has changed.
"""

from __future__ import annotations

import csv
import faulthandler
import gc
import locale
import os
import random
import signal
import sqlite3
import sys
import threading
import traceback
import tracemalloc
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from operator import index
from typing import Any, Final

from ...engine.escape_guard import refuse
from ...host_os.kernel import current_kernel
from ...world.host import ProcessDied
from .interpreter import Switcher
from .sharing import Attribute, Setting, contents_of

__tracebackhide__ = True  # hide these frames in pytest tracebacks

DEFAULT_RECURSION_LIMIT: Final = 1000
#: The real limit is higher by this, for the simulator's frames below the main module and in a system call.
_SIMULATOR_FRAMES: Final = 50
#: From Python 3.12, the real limit also applies to the test's thread, which waits deep inside pytest.
_REAL_RECURSION_LIMIT_MIN: Final = 250
_C_INT_MAX: Final = 2**31 - 1
_LOCALE_CATEGORIES: Final = ("LC_CTYPE", "LC_COLLATE", "LC_MESSAGES", "LC_MONETARY", "LC_NUMERIC", "LC_TIME")

_real_set_recursion_limit = sys.setrecursionlimit
_real_set_locale = vars(locale)["_setlocale"]
_real_set_threshold = gc.set_threshold
_real_stack_size = threading.stack_size
_real_add_audit_hook = sys.addaudithook


def _set_real_recursion_limit(limit: int) -> None:
    # Python rejects a limit below the caller's depth. A command with a high limit can be deeper than the
    # test's limit when it switches to the test's modules for an import.
    with suppress(RecursionError):
        _real_set_recursion_limit(limit)


def _get_stack_size() -> int:
    size = _real_stack_size()  # without an argument, this also resets the size
    _real_stack_size(size)
    return size


_RECURSION_LIMIT: Final = Setting(sys.getrecursionlimit, _set_real_recursion_limit)
_LOCALE: Final = Setting(partial(_real_set_locale, locale.LC_ALL), partial(_real_set_locale, locale.LC_ALL))
_RANDOM_STATE: Final = Setting(random.getstate, random.setstate)
_ADAPTERS: Final = contents_of(sqlite3.adapters)
_CONVERTERS: Final = contents_of(sqlite3.converters)
#: The functions that work as they are, once the setting that they change is private.
_SETTING_BY_FUNCTION: Final = {
    Attribute(sys, "set_int_max_str_digits"): Setting(sys.get_int_max_str_digits, sys.set_int_max_str_digits),
    Attribute(sys, "setswitchinterval"): Setting(sys.getswitchinterval, sys.setswitchinterval),
    Attribute(gc, "set_threshold"): Setting(gc.get_threshold, lambda values: _real_set_threshold(*values)),
    Attribute(threading, "stack_size"): Setting(_get_stack_size, _real_stack_size),
    Attribute(csv, "field_size_limit"): Setting(csv.field_size_limit, csv.field_size_limit),
    Attribute(random, "seed"): _RANDOM_STATE,
    Attribute(random, "setstate"): _RANDOM_STATE,
    Attribute(sqlite3, "register_adapter"): _ADAPTERS,
    Attribute(sqlite3, "register_converter"): _CONVERTERS,
    Attribute(sqlite3.dbapi2, "register_adapter"): _ADAPTERS,
    Attribute(sqlite3.dbapi2, "register_converter"): _CONVERTERS,
}


class Settings:
    """The stand-ins for one run's commands."""

    def __init__(self, switcher: Switcher) -> None:
        self._switcher = switcher

    def stand_ins(self) -> dict[Attribute, Any]:
        """Return the functions to replace while the run has commands, each with its replacement."""
        for_commands: dict[Attribute, Callable[..., Any]] = {
            Attribute(sys, "getrecursionlimit"): lambda: self._switcher.active.recursion_limit,
            Attribute(sys, "setrecursionlimit"): self._set_recursion_limit,
            Attribute(sys, "addaudithook"): self._add_audit_hook,
            Attribute(sys, "is_finalizing"): _is_finalizing,
            Attribute(tracemalloc, "start"): _refuse_tracing_of_allocations,
            Attribute(locale, "_setlocale"): self._set_locale,
            # The simulator decides when to collect, and needs the generations to find the owners of objects.
            Attribute(gc, "isenabled"): lambda: self._switcher.active.is_collector_enabled,
            Attribute(gc, "enable"): partial(self._enable_collector, True),
            Attribute(gc, "disable"): partial(self._enable_collector, False),
            Attribute(gc, "freeze"): lambda: None,
            Attribute(gc, "unfreeze"): lambda: None,
            # The real handlers would replace those of the test, and write to a simulated descriptor.
            Attribute(faulthandler, "is_enabled"): lambda: self._switcher.active.has_fault_handler,
            Attribute(faulthandler, "enable"): self._enable_fault_handler,
            Attribute(faulthandler, "disable"): self._disable_fault_handler,
            Attribute(faulthandler, "register"): self._print_stack_on_signal,
            Attribute(faulthandler, "unregister"): self._stop_printing_stack,
            Attribute(faulthandler, "dump_traceback"): _print_stack,
            Attribute(faulthandler, "dump_traceback_later"): _refuse_delayed_dump,
            Attribute(faulthandler, "cancel_dump_traceback_later"): lambda: None,
        }
        for attribute, setting in _SETTING_BY_FUNCTION.items():
            for_commands[attribute] = partial(self._change, setting, attribute.get())
        return {
            attribute: self._switcher.only_in_commands(stand_in, attribute.get())
            for attribute, stand_in in for_commands.items()
        }

    def _change(self, setting: Setting, function: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        """Call a function that changes ``setting``, so that only the running command sees the change."""
        self._switcher.make_private(setting)
        return function(*args, **options)

    def _set_recursion_limit(self, limit: int, /) -> None:
        """Stand in for ``sys.setrecursionlimit``. The command reads ``limit`` back, but gets a higher one."""
        if index(limit) < 1:
            raise ValueError("recursion limit must be greater or equal than 1")
        self._switcher.make_private(_RECURSION_LIMIT)
        # The addition must not take a valid limit beyond the range of an integer in C.
        real_limit = min(limit + _SIMULATOR_FRAMES, _C_INT_MAX)
        _real_set_recursion_limit(max(real_limit, _REAL_RECURSION_LIMIT_MIN))
        self._switcher.active.recursion_limit = limit

    def _add_audit_hook(self, hook: Callable[[str, tuple[Any, ...]], object]) -> None:
        """Stand in for ``sys.addaudithook``. A hook cannot be removed, so mute it outside its command."""
        interpreter = self._switcher.active

        def filter_events(event: str, args: tuple[Any, ...]) -> None:
            if self._switcher.active is interpreter and self._switcher.is_in_command:
                hook(event, args)

        _real_add_audit_hook(filter_events)

    def _set_locale(self, category: int, name: str | None = None, /) -> Any:
        """Stand in for the function in C behind ``locale.setlocale``."""
        if name is None:  # a query
            return _real_set_locale(category)
        self._switcher.make_private(_LOCALE)
        if name:
            return _real_set_locale(category, name)
        _set_locale_from_environment(category)  # that is the meaning of the empty name
        return _real_set_locale(category)

    def _enable_collector(self, is_enabled: bool) -> None:
        self._switcher.active.is_collector_enabled = is_enabled

    def _enable_fault_handler(self, *_: object, **__: object) -> None:
        self._switcher.active.has_fault_handler = True

    def _disable_fault_handler(self) -> bool:
        was_enabled = self._switcher.active.has_fault_handler
        self._switcher.active.has_fault_handler = False
        return was_enabled

    def _print_stack_on_signal(
        self, signum: int, file: Any = None, all_threads: bool = True, chain: bool = False
    ) -> None:
        """Stand in for ``faulthandler.register``. Only the stack of the main thread is printed."""
        previous_handlers = self._switcher.active.handlers_before_fault_handler
        # A second call for the same signal must not take the handler of the first for the program's own.
        previous_handlers.setdefault(signum, signal.getsignal(signum))

        def handle(number: int, frame: object) -> None:
            _print_stack(file)
            if chain and callable(previous_handlers[signum]):
                previous_handlers[signum](number, frame)

        signal.signal(signum, handle)

    def _stop_printing_stack(self, signum: int, /) -> bool:
        """Stand in for ``faulthandler.unregister``."""
        previous_handlers = self._switcher.active.handlers_before_fault_handler
        if signum not in previous_handlers:
            return False
        signal.signal(signum, previous_handlers.pop(signum))
        return True


def _is_finalizing() -> bool:
    with suppress(ProcessDied):  # the caller is the simulator, or a finalizer whose process has ended
        return current_kernel().state().is_finalizing
    return False


def _set_locale_from_environment(category: int) -> None:
    """Set the locale that the calling command's variables select. C code would read the real variables."""
    if category == locale.LC_ALL:  # this covers the categories that the loop below omits
        _real_set_locale(category, _locale_of_environment("LC_ALL"))
    for variable in _LOCALE_CATEGORIES:
        category_of_variable = getattr(locale, variable)
        if category in (locale.LC_ALL, category_of_variable):
            _real_set_locale(category_of_variable, _locale_of_environment(variable))


def _locale_of_environment(variable: str) -> str:
    """Return the locale that the calling command's variables select for a category, such as "LC_TIME"."""
    return os.environ.get("LC_ALL") or os.environ.get(variable) or os.environ.get("LANG") or "C"


def _print_stack(file: Any = None, all_threads: bool = True) -> None:
    """Stand in for ``faulthandler.dump_traceback``. ``file`` can also be a descriptor."""
    if file is None:
        file = sys.stderr
    descriptor = file if isinstance(file, int) else file.fileno()
    os.write(descriptor, "".join(traceback.format_stack()).encode())


def _refuse_delayed_dump(*_: object, **__: object) -> None:
    refuse("faulthandler.dump_traceback_later", "its thread would wait in real time; use threading.Timer")


def _refuse_tracing_of_allocations(*_: object) -> None:
    refuse("tracemalloc.start", "all processes and the simulator share one heap; turn this tracing off")
