"""The state of Python that each command has for itself, and the switch between the commands of a run.

All simulated processes run in one real interpreter. Whenever another process gets to run, ``Switcher``
exchanges the contents of ``sys.modules`` and the other per-process state. Functions and Tercet's members use
the state of the test.

An ``Interpreter`` holds the saved state of one command, or that of the test.
"""

from __future__ import annotations

import asyncio.events
import concurrent.futures
import copyreg
import operator
import os
import socket
import sys
import tempfile
import threading
import time
import typing
import urllib.request
import warnings
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial, wraps
from importlib import import_module
from importlib.machinery import BuiltinImporter, FrozenImporter, PathFinder
from importlib.metadata import MetadataPathFinder
from types import ModuleType
from typing import Any, Final

import trio

from tercet.net.cli.ctl import output as ctl_output

from ...engine import escape_guard
from ...host_os.host_thread import HostThread
from ...host_os.waiting import WaitQueue
from ...world.host import CURRENT_PROCESS, Process
from .bindings import Registries, RegistryEntry
from .sharing import MISSING, Attribute, Setting, SharedNames, SharedNamespaces, contents_of

__tracebackhide__ = True  # hide these frames in pytest tracebacks

_STREAMS: Final = ("stdin", "stdout", "stderr", "__stdin__", "__stdout__", "__stderr__")
#: The attributes of shared objects for which each command has a value of its own.
_PER_PROCESS_ATTRIBUTES: Final = (
    *(Attribute(sys, name) for name in ("argv", "orig_argv", "path", "meta_path", "path_hooks", *_STREAMS)),
    *(Attribute(sys, name) for name in ("flags", "warnoptions", "_xoptions", "dont_write_bytecode")),
    *(Attribute(sys, name) for name in ("excepthook", "unraisablehook", "breakpointhook")),
    Attribute(sys, "path_importer_cache"),
    Attribute(tempfile, "tempdir"),
    Attribute(threading, "excepthook"),
    Attribute(os.environ, "_data"),
    Attribute(getattr(os, "environb", os.environ), "_data"),
    Attribute(warnings, "filters"),
    Attribute(warnings, "showwarning"),
    Attribute(warnings, "formatwarning"),
    Attribute(warnings, "_showwarnmsg_impl"),
    Attribute(asyncio.events, "_event_loop_policy"),
    Attribute(urllib.request, "_opener"),
    Attribute(ctl_output, "_queue_error"),
)
#: Those of them that belong to modules, and not to ``os.environ``.
_PER_PROCESS_MODULE_ATTRIBUTES: Final = frozenset(
    attribute for attribute in _PER_PROCESS_ATTRIBUTES if attribute.name != "_data"
)
#: The ``__dict__`` and the name of each of them, for a fast switch.
_PER_PROCESS_NAMESPACES: Final = tuple(vars(attribute.owner) for attribute in _PER_PROCESS_ATTRIBUTES)
_PER_PROCESS_NAMES: Final = tuple(attribute.name for attribute in _PER_PROCESS_ATTRIBUTES)
#: Python ignores these warnings by default.
_IGNORED_WARNINGS: Final = (DeprecationWarning, PendingDeprecationWarning, ImportWarning, ResourceWarning)
_UTC: Final = "UTC"
#: The functions that ``copyreg.pickle`` has registered, by the class whose instances they reduce.
_PICKLE_REDUCERS: Final = contents_of(copyreg.dispatch_table)

_real_missing_attribute = vars(concurrent.futures).get("__getattr__")
_real_putenv = os.putenv
_real_unsetenv = os.unsetenv
_real_tzset = getattr(time, "tzset", lambda: None)  # not on Windows


class Interpreter:
    """The state of one command, or that of the test. Its fields are outdated while it is the active one."""

    def __init__(self, modules: dict[str, Any], attribute_values: list[Any], zone: str | None) -> None:
        """Start with these globals, no patches of the standard library, and no import in progress."""
        #: The contents of ``sys.modules``.
        self.modules = modules
        #: The value of each attribute in ``_PER_PROCESS_ATTRIBUTES``.
        self.attribute_values = attribute_values
        #: The time zone as in the variable TZ. None stands for that of the machine.
        self.zone = zone
        #: The default timeout of new sockets in seconds, or None.
        self.socket_timeout: float | None = None
        #: The attributes of the standard library that this command has patched. Other processes must not see
        #: the patches, so their values are swapped with these whenever the command starts or stops running.
        #: This holds the original values while the command runs, and the command's own values otherwise.
        self.overrides: dict[Attribute | Setting, Any] = {}
        #: The registries of pybind11 and nanobind.
        self.registries: list[RegistryEntry] = []
        #: Since the command became active, it has imported a module or reached another point at which the
        #: switcher looks for new patches.
        self.may_have_new_patches = False
        #: The names in the standard library for which the command's path has another module or package.
        self.shadowed_names: frozenset[str] = frozenset()
        #: What the command has set with the stand-ins in ``settings``, where the real state is another.
        self.recursion_limit = 0
        self.is_collector_enabled = True
        self.has_fault_handler = False
        self.handlers_before_fault_handler: dict[int, Any] = {}  # by signal
        #: The thread that is importing each module; None stands for a Trio task.
        self.importer_by_module: dict[str, HostThread | None] = {}
        #: The module for which each thread waits.
        self.awaited_module_by_thread: dict[HostThread | None, str] = {}
        #: Fires when an import ends.
        self.import_ended = WaitQueue()


class Switcher(trio.abc.Instrument):
    """Activates the interpreter of the running process. Create it while the test's is active."""

    def __init__(self, shared: SharedNames) -> None:
        """Treat the present globals as those of the test."""
        #: The names of the modules that all commands share with the test.
        self.shared = shared
        #: The state of the test, of the functions that it runs on hosts, and of the cluster's members. It
        #: starts empty, because an interpreter's state is saved only when another one becomes active.
        self.test = Interpreter(modules={}, attribute_values=[], zone=_time_zone_of_test())
        #: The interpreter whose state is in ``sys.modules`` and the other globals right now.
        self.active = self.test
        #: The interpreter of each process that runs a command. None is never a key, but is looked up for a
        #: task that belongs to no process.
        self._interpreters: dict[Process | None, Interpreter] = {}
        #: Finds the objects that a command has stored in the standard library.
        self._namespaces = SharedNamespaces(shared)
        self._registries = Registries()

    @property
    def is_in_command(self) -> bool:
        """Whether the caller runs with the modules of a command."""
        return self.active is not self.test and escape_guard.is_guarded_thread()

    def add_and_activate(self, process: Process, environment: Mapping[str, str]) -> None:
        """Create the interpreter of a command that is starting in the calling ``process``, and activate it.

        It starts with the shared modules, an empty main module, and the variables in ``environment``.
        """
        # A process without an interpreter uses the test's, so ``sys.modules`` below is that of the test.
        assert self.active is self.test
        values = _initial_attribute_values(environment)
        modules = self._select_and_watch_shared(sys.modules)
        modules["__main__"] = ModuleType("__main__")
        interpreter = Interpreter(modules, values, zone=environment.get("TZ", _UTC))
        self._add_initial_overrides(interpreter)
        self._interpreters[process] = interpreter
        self.activate(interpreter)

    def _add_initial_overrides(self, interpreter: Interpreter) -> None:
        """Give a new command its own values for the parts of the standard library that it cannot share."""
        _hide_shared_process_pool(interpreter)
        # A fresh Python lacks this attribute. As an override, it stays private if the command sets it.
        interpreter.overrides[Attribute(sys, "tracebacklimit")] = MISSING
        # The backport ``importlib_metadata`` deletes this method, and adds a finder to its own process only.
        find_distributions = staticmethod(MetadataPathFinder.find_distributions)
        interpreter.overrides[Attribute(PathFinder, "find_distributions")] = find_distributions
        interpreter.overrides[_PICKLE_REDUCERS] = self._select_shared_reducers(copyreg.dispatch_table)

    def only_in_commands(self, stand_in: Callable[..., Any], original: Callable[..., Any]) -> Any:
        """Return a function that calls ``stand_in`` in a command, and ``original`` elsewhere."""

        @wraps(original)
        def choose(*args: Any, **options: Any) -> Any:
            function = stand_in if self.is_in_command else original
            return function(*args, **options)

        return staticmethod(choose)  # like the original, it does not become a method in a class

    def is_shared(self, name: str) -> bool:
        """Return whether the active command uses the test's copy of the module ``name``."""
        return name in self.shared and name.partition(".")[0] not in self.active.shadowed_names

    def shadow(self, names: frozenset[str]) -> None:
        """Make the active command search its path for these top-level names of the standard library."""
        self.active.shadowed_names = names
        shadowed_modules = [name for name in sys.modules if name.partition(".")[0] in names]
        for name in shadowed_modules:
            del sys.modules[name]

    def make_private(self, setting: Setting) -> None:
        """Hide the changes that the active command makes to ``setting`` from now on from other processes."""
        if setting not in self.active.overrides:
            self.active.overrides[setting] = setting.get()

    def copy_new_shared_modules(self) -> None:
        """Let the active command see the shared modules that have been imported since it started."""
        for name, module in self._select_and_watch_shared(self.test.modules).items():
            if name.partition(".")[0] not in self.active.shadowed_names:
                sys.modules.setdefault(name, module)
        # Those modules were imported with the state of the test, so their reducers are in the test's table.
        reducers_of_test = self.active.overrides[_PICKLE_REDUCERS]
        for cls, reducer in self._select_shared_reducers(reducers_of_test).items():
            copyreg.dispatch_table.setdefault(cls, reducer)

    def _select_shared_reducers(self, reducers: Mapping[type, Any]) -> dict[type, Any]:
        """Return the entries of the test's ``copyreg.dispatch_table`` that a command can use.

        A reducer from any other module returns functions of the test's copy of that module. ``pickle`` would
        look for them in the command's copy, and fail. For example, tblib has a reducer for all exceptions.
        """
        return {cls: reducer for cls, reducer in reducers.items() if self.shared.has_code_of(reducer)}

    def _select_and_watch_shared(self, modules: Mapping[str, Any]) -> dict[str, Any]:
        """Return those of ``modules`` that a simulated Python process shares with the test.

        Such a process (a command) imports its own copy of all other modules. The result also keeps each entry
        whose value is None, because that is how ``sys.modules`` blocks an import.
        """
        selected = {name: module for name, module in modules.items() if module is None or name in self.shared}
        # Take a snapshot before a command can patch these modules, to hide its changes from other processes.
        self._namespaces.watch(selected)
        return selected

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        """Switch to the process of the task that Trio is about to run. A thread runs in its task's step."""
        self.switch_to(task.context.get(CURRENT_PROCESS))

    def switch_to(self, process: Process | None) -> None:
        """Activate the interpreter of a process."""
        interpreter = self._interpreters.get(process, self.test)
        if interpreter is not self.active:
            self.activate(interpreter)

    def activate(self, new: Interpreter) -> None:
        """Save the state of the active interpreter, and put that of ``new`` in its place."""
        old = self.active
        self._save(old)
        _restore(new, previous=old)
        self._registries.restore(new.registries)
        self.active = new
        # Code that runs during an import may normally use real files and clocks, because it runs only once
        # per real process. A command imports its modules again in every run, so it gets no such exemption.
        escape_guard.set_modules_private(new is not self.test)

    def _save(self, interpreter: Interpreter) -> None:
        """Save Python's global state in ``interpreter``, before another simulated process gets to run.

        Also undo the changes that the process has made to attributes of the standard library (its patches),
        because other processes must not see them.
        """
        interpreter.registries = self._registries.remove()
        # Searching the standard library is slow, so it happens only after an import, which is when packages
        # usually patch it.
        if interpreter.may_have_new_patches:
            self._record_new_patches(interpreter)
        interpreter.modules = sys.modules.copy()
        # Read each per-process attribute, such as ``sys.path``. This runs at every switch, and ``map`` is
        # faster than a loop over ``namespace.get(name)``.
        interpreter.attribute_values = list(map(dict.get, _PER_PROCESS_NAMESPACES, _PER_PROCESS_NAMES))
        interpreter.socket_timeout = socket.getdefaulttimeout()
        # Put the shared values back in place of the interpreter's patches of the standard library.
        _swap_with_current_values(interpreter.overrides)

    def _record_new_patches(self, interpreter: Interpreter) -> None:
        """Find the patches that a command has made to the standard library, and keep them to that command.

        A package may patch a shared module or class when it is imported, as Sentry does with ``http.client``.
        This adds such attributes to ``overrides``. The simulator swaps their values whenever it switches to
        or from this command, so no other process sees the patch.
        """
        interpreter.may_have_new_patches = False
        # Every switch already swaps these attributes, so their changes need no attention.
        already_swapped = _PER_PROCESS_MODULE_ATTRIBUTES.union(interpreter.overrides)
        interpreter.overrides.update(self._namespaces.private_changes(ignored=already_swapped).items())
        _clear_typing_caches()  # the imports may also have left the command's own classes in these caches

    def update_zone(self) -> None:
        """Give the active interpreter the time zone of its variable TZ, as ``time.tzset`` does."""
        default = _UTC if self.is_in_command else None
        self.active.zone = os.environ.get("TZ", default)
        _set_real_time_zone(self.active.zone)

    def finish(self) -> None:
        """Leave the real process with the state of the test."""
        self.switch_to(None)
        _set_real_time_zone(os.environ.get("TZ"))


def _restore(interpreter: Interpreter, previous: Interpreter) -> None:
    """Give the real process the saved state of ``interpreter``, in place of that of ``previous``."""
    _replace_sys_modules(interpreter.modules)
    # Set each per-process attribute, such as ``sys.path``. This runs at every switch, and ``map`` is faster
    # than a loop over ``namespace[name] = value``.
    list(map(operator.setitem, _PER_PROCESS_NAMESPACES, _PER_PROCESS_NAMES, interpreter.attribute_values))
    if interpreter.socket_timeout != previous.socket_timeout:
        socket.setdefaulttimeout(interpreter.socket_timeout)
    _swap_with_current_values(interpreter.overrides)  # puts its patches of the standard library in place
    if interpreter.zone != previous.zone:
        _set_real_time_zone(interpreter.zone)


def _replace_sys_modules(modules: dict[str, Any]) -> None:
    """Replace the contents of ``sys.modules`` atomically.

    The watchdog runs in another real thread, and must never find ``sys.modules`` empty.
    """
    # Python switches threads only between bytecodes, so let ``map`` make both calls from C.
    steps: list[Any] = [sys.modules.clear, partial(sys.modules.update, modules)]
    list(map(operator.call, steps))


def _hide_shared_process_pool(interpreter: Interpreter) -> None:
    """Make a new command import its own ``concurrent.futures.process`` when it first uses that.

    All commands share ``concurrent.futures``, but this submodule must use the command's own
    ``multiprocessing``. So the command gets a package without these attributes, whose hook imports it.
    """
    for name in ("process", "ProcessPoolExecutor"):
        interpreter.overrides[Attribute(concurrent.futures, name)] = MISSING
    interpreter.overrides[Attribute(concurrent.futures, "__getattr__")] = _missing_attribute_of_futures


def _missing_attribute_of_futures(name: str) -> Any:
    """Stand in for ``concurrent.futures.__getattr__``. Python 3.15 has a lazy import instead of that hook."""
    if name == "ProcessPoolExecutor":
        return import_module("concurrent.futures.process").ProcessPoolExecutor
    if _real_missing_attribute is None:
        raise AttributeError(f"module 'concurrent.futures' has no attribute {name!r}")
    return _real_missing_attribute(name)


def _clear_typing_caches() -> None:
    """Clear the caches of ``typing``, which all processes share.

    A cached ``Optional["Order"]`` remembers the class that the name referred to in one process, and would
    hand that class to another one.
    """
    for clear_cache in vars(typing)["_cleanups"]:
        clear_cache()


def _initial_attribute_values(environment: Mapping[str, str]) -> list[Any]:
    """Return the initial values of the interpreter's state that each command has its own copy of.

    There is one value for each of ``_PER_PROCESS_ATTRIBUTES``, such as ``sys.path``. It is None if
    ``run_command`` sets the attribute later, or if Python creates it on demand.
    """
    # ``os.environ`` keeps its variables as bytes, in its attribute ``_data``.
    variables = {os.fsencode(name): os.fsencode(value) for name, value in environment.items()}
    # A warning filter consists of action, message, category, module and line number.
    warning_filters: list[object] = [("default", None, DeprecationWarning, "__main__", 0)]
    warning_filters += [("ignore", None, category, None, 0) for category in _IGNORED_WARNINGS]
    # These are the values of a fresh Python, without what pytest or the test has installed.
    defaults = {
        Attribute(sys, "path"): list(sys.path),
        Attribute(sys, "meta_path"): [BuiltinImporter, FrozenImporter, PathFinder],
        Attribute(sys, "path_hooks"): list(sys.path_hooks),
        Attribute(sys, "path_importer_cache"): dict(sys.path_importer_cache),
        Attribute(sys, "flags"): sys.flags,
        Attribute(sys, "excepthook"): sys.__excepthook__,
        Attribute(sys, "unraisablehook"): sys.unraisablehook,  # the run's, which reports to the test
        Attribute(sys, "breakpointhook"): sys.breakpointhook,
        Attribute(tempfile, "tempdir"): tempfile.tempdir,
        Attribute(warnings, "formatwarning"): vars(warnings)["_formatwarning_orig"],
        Attribute(threading, "excepthook"): threading.__excepthook__,
        Attribute(warnings, "filters"): warning_filters,
        Attribute(warnings, "showwarning"): vars(warnings)["_showwarning_orig"],
        Attribute(warnings, "_showwarnmsg_impl"): _print_warning,
    }
    values: list[Any] = []
    for attribute in _PER_PROCESS_ATTRIBUTES:
        if attribute.name == "_data":  # ``os.environ`` and ``os.environb`` share it
            values.append(variables)
        else:
            values.append(defaults.get(attribute))
    return values


def _swap_with_current_values(overrides: dict[Attribute | Setting, Any]) -> None:
    """Swap the current value of each attribute with the one in ``overrides``."""
    for attribute, value in overrides.items():
        overrides[attribute] = attribute.get()
        attribute.set(value)


def _time_zone_of_test() -> str | None:
    """Return the test's time zone as a value of the variable TZ, or None for the zone of the machine.

    If that zone is UTC, return "UTC" even if TZ is unset. Commands use "UTC" by default, and a switch between
    equal values skips ``tzset``, which reads a file.
    """
    return _UTC if time.tzname == (_UTC, _UTC) else os.environ.get("TZ")


def _set_real_time_zone(zone: str | None) -> None:
    """Set the time zone of the real process. None selects that of the machine."""
    if zone is None:
        _real_unsetenv("TZ")
    else:
        _real_putenv("TZ", zone)
    _real_tzset()


def _print_warning(message: warnings.WarningMessage) -> None:
    """Write a warning to the running command's standard error, as Python does by default."""
    # The compiler warns while the import cache uses the real system. Only the first run compiles a module, so
    # the warning is dropped, as if its bytecode had been cached.
    if not escape_guard.is_guarded_thread():
        return
    file = message.file or sys.stderr
    if file is not None:
        with suppress(OSError):
            file.write(vars(warnings)["_formatwarnmsg"](message))
