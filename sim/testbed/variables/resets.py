"""Reset the variables that a host has changed when it crashes, and when the run ends.

Only one process runs at a time. So a change that is found when another process is about to run belongs to
the previous one.

A reset is sound only if nothing that survives the crash relies on the value. So a variable is kept if the
test can reach it, or if a process that survives has changed it too. It is also kept if it cannot be restored,
or has gained an object such as a metric, which a library would refuse to create a second time. A module's
variables may depend on each other, so one that is kept for any reason but the first keeps the others too.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, field
from functools import cache
from itertools import takewhile
from traceback import walk_stack
from types import CodeType, FrameType, ModuleType
from typing import Any, Final

import trio

from ...world.host import CURRENT_PROCESS, Process
from ..own_code import is_own, is_own_globals
from .contents import ABSENT, Contents, References
from .uses import Owner, ProgramUses, TestUses, modules_of_test, own_variables

_CachedFunction: Final = type(cache(int))


class _Namespace:
    """The variables of a module or a class."""

    def __init__(self, owner: Owner, test_modules: set[str]) -> None:
        self.owner = owner
        # A class shows only a proxy of its dictionary.
        self.values: dict[str, Any] = owner if isinstance(owner, dict) else gc.get_referents(vars(owner))[0]
        self.module = str(owner.get("__name__") if isinstance(owner, dict) else owner.__module__)
        self.label = self.module if isinstance(owner, dict) else f"{self.module}.{owner.__qualname__}"
        file = self.module.rpartition(".")[2]
        is_named_as_test = file.startswith("test_") or file.endswith("_test") or file == "conftest"
        self.is_of_test = is_named_as_test or self.module in test_modules
        self.initial_names = set(self.values)

    def assign(self, name: str, value: object) -> None:
        if isinstance(self.owner, dict):
            if value is ABSENT:
                del self.owner[name]
            else:
                self.owner[name] = value
        elif value is ABSENT:
            type.__delattr__(self.owner, name)
        else:
            type.__setattr__(self.owner, name, value)


@dataclass(eq=False)
class _Variable:
    """A variable that a program can reach."""

    namespace: _Namespace
    name: str
    initial: Contents
    latest: Contents | None  # None: it cannot be reset, so its changes are not followed
    #: The processes that have changed it since the last reset, each with its host's main process at the time.
    writers: dict[Process, Process | None] = field(default_factory=dict)

    def __str__(self) -> str:
        return f"{self.namespace.label}.{self.name}"

    @property
    def value(self) -> object:
        return self.namespace.values.get(self.name, ABSENT)

    def differs_from(self, contents: Contents) -> bool:
        return self.value is not contents.value or contents.has_changed()

    @property
    def is_changed(self) -> bool:
        return bool(self.writers) or (self.latest is None and self.differs_from(self.initial))

    def add_writer(self, process: Process, *, is_permanent: bool) -> None:
        """Record a change. ``is_permanent``: nothing would repeat it after a reset."""
        latest = Contents(self.value)
        if is_permanent and not self.writers:  # a reset will return to this value
            self.initial = latest
            self.latest = latest if latest.is_restorable else None
            return
        self.writers.setdefault(process, process.host.process)
        can_reset = latest.is_restorable and latest.resources <= self.initial.resources and not is_permanent
        self.latest = latest if can_reset else None

    def reset(self) -> None:
        self.initial.restore()
        if self.value is not self.initial.value:
            self.namespace.assign(self.name, self.initial.value)
        self.latest = self.initial
        self.writers.clear()


class VariableResets(trio.abc.Instrument):
    """Follows the variables of one run.

    Args:
        test_host: The name of the host that runs the test function.
        log: Adds a text to the timeline of a host.

    Attributes:
        kept: The changed variables that hosts have shared, or that a crash did not or would not reset.
        teardowns: The functions that tear the test's fixtures down, which may check a variable.
    """

    def __init__(self, test_host: str, log: Callable[[str, str], None]) -> None:
        self.kept: set[str] = set()
        self.teardowns: list[object] = []
        self._test_host = test_host
        self._log = log
        self._test: object = None
        self._callers: list[tuple[CodeType, dict[str, Any]]] = []
        self._test_modules: set[str] = set()
        self._uses = ProgramUses(self._add_variable, self._namespace_of)
        self._namespaces: dict[int, _Namespace] = {}  # by the ``id`` of the owner
        self._variables: dict[tuple[int, str], _Variable] = {}
        #: The user's functions with ``functools.cache`` and their first statistics, by name.
        self._caches: dict[str, tuple[Any, object]] = {}
        self._references: References | None = None  # of all followed variables; None until there is one
        self._running: Process | None = None  # since the last comparison
        #: The writers whose changes no crash has handled yet, as in ``_Variable.writers``.
        self._writers: dict[Process, Process | None] = {}

    def set_test(self, test: object) -> None:
        """Note the test function. The user's functions on the stack belong to the test too."""
        self._test = test
        # A worker of pytest-xdist starts in a ``__main__`` without a file, which looks like the user's code.
        stack = takewhile(_is_inside_pytest_hook, (frame for frame, _ in walk_stack(sys._getframe())))
        frames = list(filter(is_own, stack))
        self._callers = [(frame.f_code, frame.f_globals) for frame in frames]
        modules = [*modules_of_test(test), *(frame.f_globals for frame in frames)]
        self._test_modules = {str(module.get("__name__")) for module in modules}

    def add_program(self, program: object, *args: object) -> None:
        """Follow the variables of a function with its arguments, or of a state machine's class."""
        self._compare()
        self._uses.add(program, *args)
        self._follow()

    def add_module(self, module: object) -> None:
        """Follow the variables of a module that has just been imported, if it is the user's."""
        variables = own_variables(module)
        if variables is not None:
            self._compare(has_imported=True)
            self._uses.add_module(variables)
            self._follow()

    def _follow(self) -> None:
        """Look for changes of the known variables from now on."""
        if all(namespace.is_of_test for namespace in self._namespaces.values()):
            return
        if self._references is None:
            self._running = CURRENT_PROCESS.get(None)
            trio.lowlevel.add_instrument(self)
        self._save_references()

    def _namespace_of(self, owner: Owner) -> _Namespace:
        if id(owner) not in self._namespaces:
            self._namespaces[id(owner)] = _Namespace(owner, self._test_modules)
        return self._namespaces[id(owner)]

    def _add_variable(self, owner: Owner, name: str) -> None:
        # Python, libraries and the simulator keep their own state under special names.
        if name.endswith("__") or (id(owner), name) in self._variables:
            return
        namespace = self._namespace_of(owner)
        initial = Contents(namespace.values.get(name, ABSENT) if name in namespace.initial_names else ABSENT)
        is_followed = initial.is_restorable and not namespace.is_of_test
        self._variables[id(owner), name] = _Variable(
            namespace, name, initial, initial if is_followed else None
        )
        if _is_own_cache(initial.value):
            function: Any = initial.value
            self._caches[f"{function.__module__}.{function.__qualname__}"] = (function, function.cache_info())

    def _add_new_variables(self) -> None:
        for namespace in self._namespaces.values():
            for name in [name for name in namespace.values if name not in namespace.initial_names]:
                if type(namespace.values[name]) is not ModuleType:  # an import adds a module to its package
                    self._add_variable(namespace.owner, name)

    def _save_references(self) -> None:
        followed = (variable.latest for variable in self._variables.values() if variable.latest is not None)
        parts = [part for contents in followed for part, _ in contents.parts.values()]
        namespaces = [namespace.values for namespace in self._namespaces.values() if not namespace.is_of_test]
        self._references = References([*namespaces, *parts])

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        process = task.context.get(CURRENT_PROCESS)
        if process is self._running or process is None:
            return
        self._compare()
        self._running = process
        if self._writers and process.alive:
            self._handle_crashes(process)

    def _compare(self, *, has_imported: bool = False) -> None:
        """Attribute the changes since the last call to the process that has been running."""
        process = self._running
        if process is None or self._references is None or not self._references.have_changed():
            return
        # A module that registers itself in another one is imported only once.
        is_permanent = has_imported or process.host.name == self._test_host
        self._add_new_variables()
        for variable in self._variables.values():
            if variable.latest is not None and variable.differs_from(variable.latest):
                variable.add_writer(process, is_permanent=is_permanent)
                self._writers.setdefault(process, process.host.process)
                if len({writer.host for writer in variable.writers}) > 1:
                    self.kept.add(str(variable))
        self._save_references()

    def _handle_crashes(self, next_process: Process) -> None:
        """Reset the variables of the processes that have crashed."""
        # A killed process still unwinds, and its ``finally`` blocks should find what it has stored.
        crashed = [
            process
            for process, main in self._writers.items()
            if _has_crashed(process, main) and (process.done.is_set() or process.host is next_process.host)
        ]
        if not crashed:
            return
        for process in crashed:
            del self._writers[process]
        affected = [
            variable
            for variable in self._variables.values()
            if not variable.writers.keys().isdisjoint(crashed)
        ]
        lost = self._resettable(_has_crashed)
        self.kept.update(str(variable) for variable in affected if variable not in lost)
        for variable in lost:
            self._log(next(iter(variable.writers)).host.name, f"has lost the variable {variable}")
            variable.reset()
        self._save_references()

    @asynccontextmanager
    async def finishing_in(self, operating_system: AbstractAsyncContextManager[Any]) -> AsyncIterator[None]:
        """Reset the variables after the body, but before the operating system undoes its patches of them."""
        async with operating_system:
            try:
                yield
            finally:
                self._finish()

    def _finish(self) -> None:
        """Reset what the hosts have changed, so that it does not reach the next run."""
        self._compare()
        self._add_new_variables()
        for variable in self._resettable(lambda *_: True):
            variable.reset()
        self.kept.update(str(variable) for variable in self._variables.values() if variable.is_changed)
        # A cache does not show its entries, so nothing can tell whether it is safe to clear.
        self.kept.update(name for name, (cached, info) in self._caches.items() if cached.cache_info() != info)
        self._caches.clear()
        self._variables.clear()
        self._writers.clear()
        self._references = None

    def _resettable(self, has_ended: Callable[[Process, Process | None], bool]) -> list[_Variable]:
        """Return the variables to reset, if the writers for which ``has_ended`` is true have ended."""
        changed = [
            variable
            for variable in self._variables.values()
            if not variable.namespace.is_of_test and variable.is_changed
        ]
        if not any(variable.latest for variable in changed):
            return []
        changed = self._without_those_of_test(changed)
        kept_modules = set()
        lost = []
        for variable in changed:
            ends = [has_ended(process, main) for process, main in variable.writers.items()]
            if variable.latest is not None and all(ends):
                lost.append(variable)
            elif any(ends) or not ends:  # one that only the survivors have changed is irrelevant
                kept_modules.add(variable.namespace.module)
        return [variable for variable in lost if variable.namespace.module not in kept_modules]

    def _without_those_of_test(self, variables: Iterable[_Variable]) -> list[_Variable]:
        owners = [namespace.owner for namespace in self._namespaces.values()]
        test = TestUses([self._test, *self.teardowns], self._callers, owners, self._uses.entry_points)
        # A test module may have imported the object of another module's variable.
        shared = [variable.initial for variable in self._variables.values() if variable.namespace.is_of_test]
        parts = test.parts.union(*(contents.parts for contents in shared))
        return [
            variable
            for variable in variables
            if variable.name not in test.names and parts.isdisjoint(variable.initial.parts)
        ]


def _is_inside_pytest_hook(frame: FrameType) -> bool:
    """Return False for the frame that calls a hook of pytest. No frame outside that belongs to a test."""
    return frame.f_globals.get("__package__") != "pluggy"


def _is_own_cache(value: Any) -> bool:
    """Return whether a value is one of the user's functions with ``functools.cache`` or ``lru_cache``."""
    return type(value) is _CachedFunction and is_own_globals(getattr(value.__wrapped__, "__globals__", {}))


def _has_crashed(process: Process, main: Process | None) -> bool:
    """Return whether a process was killed, or has ended before its host, whose main process was ``main``."""
    return not process.alive and (process.was_killed or main is None or not main.alive)
