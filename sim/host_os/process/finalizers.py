"""Tie the finalizers of objects to the simulated process that created them.

All processes share one heap, so an object can outlive its process: a test, a traceback or a module may keep
it. Its ``__del__`` method would then use the disk of another process, of a later run, or the real one. So
when a process ends, this module leaves none of its objects with a finalizer that could do so:

| Finalizer | At a normal exit | Once the process is dead |
|---|---|---|
| ``__del__``, and ``close`` of a file class | is called | is disabled |
| ``weakref.finalize`` | is called | runs without access to any system |
| the callback of a weak reference | | runs without access to any system |
| ``finally`` in a generator or coroutine | | runs now, and its system calls fail |
| a log handler | is flushed and closed | is hidden from ``logging.shutdown`` |

The owner of an object follows from its position in the collector's youngest generation, which is in order of
creation. A run disables automatic collection, and this module creates a marker whenever another process gets
the turn. It reads the generation before each collection.
"""

from __future__ import annotations

import atexit
import ctypes
import gc
import importlib._bootstrap
import inspect
import io
import logging
import sys
import warnings
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context, ContextVar
from functools import partial
from itertools import compress
from opcode import opmap
from types import AsyncGeneratorType, CoroutineType, FunctionType, GeneratorType, MethodType
from typing import Any, Final, Literal, TypeAlias

import trio

from ...engine import escape_guard
from ...world.host import CURRENT_PROCESS, Process, ProcessDied
from ..kernel import FIRST_DESCRIPTOR, Kernel, current_kernel, current_process

__tracebackhide__ = True  # hide these frames in pytest tracebacks

__all__ = [
    "Owners", "create_finalizer", "current_owners", "is_silenced", "load_module", "register_for_module",
    "show_warning",
]  # fmt: skip

_Role: TypeAlias = Literal["", "marker", "destructor", "frame", "reference", "log handler", "buffer"]

#: The finalizers of these packages belong to the simulation or the test runner, and use no files.
_WRITE_BUFFERS: Final = frozenset({io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom})
_INFRASTRUCTURE: Final = ("tercet.sim.", "trio.", "outcome.", "hypothesis.", "_pytest.", "pluggy.")
#: The weak reference callbacks of these modules only update their own tables.
_BOOKKEEPERS: Final = ("weakref.", "_weakrefset.", "logging.", "threading.", "functools.", "concurrent.")
_FRAME_ATTRIBUTES: Final = {
    GeneratorType: "gi_frame", CoroutineType: "cr_frame", AsyncGeneratorType: "ag_frame",
}  # fmt: skip
_BEGINS_HANDLER: Final = opmap["PUSH_EXC_INFO"]
_CLOSE_ATTEMPTS: Final = 10  # each ``await`` in a ``finally`` block takes one
_ROLES_MAX: Final = 10_000
#: Set while code runs on behalf of a process that has ended.
_AFTER_DEATH: ContextVar[bool] = ContextVar("after_death", default=False)

_create_finalizer, _register_at_exit = weakref.finalize.__init__, atexit.register
_load_module = importlib._bootstrap._load_unlocked  # type: ignore[attr-defined]
_show_warning = warnings._showwarnmsg  # type: ignore[attr-defined]
# It calls the finalizer of an object and marks it as finalized, so that Python never calls it again.
_call_finalizer, _add_reference, _drop_reference = (
    ctypes.PYFUNCTYPE(None, ctypes.py_object)((name, ctypes.pythonapi))
    for name in ("PyObject_CallFinalizer", "Py_IncRef", "Py_DecRef")
)


class _Marker:
    """The objects that are created after this one belong to ``owner``; None means a module."""

    __slots__ = ("owner",)

    def __init__(self, owner: Process | None) -> None:
        self.owner = owner


def _is_program_code(function: object, excluded: tuple[str, ...] = _INFRASTRUCTURE) -> bool:
    return type(function) is FunctionType and not f"{function.__module__}.".startswith(excluded)


def _role_of(kind: type) -> _Role:
    def inherited(name: str) -> object:
        return next((vars(base)[name] for base in kind.__mro__ if name in vars(base)), None)

    bases = kind.__mro__
    if kind is _Marker or kind in (GeneratorType, CoroutineType, AsyncGeneratorType):
        return "marker" if kind is _Marker else "frame"
    if weakref.ref in bases or logging.Handler in bases:
        return "reference" if weakref.ref in bases else "log handler"
    if (destructor := inherited("__del__")) is None:
        return ""
    if _is_program_code(destructor) or (io.IOBase.__base__ in bases and _is_program_code(inherited("close"))):
        return "destructor"
    return "buffer" if _WRITE_BUFFERS.intersection(bases) else ""


class _Roles(dict[type, _Role]):
    def __missing__(self, kind: type) -> _Role:
        if len(self) >= _ROLES_MAX:  # programs can create classes in every run
            self.clear()
        return self.setdefault(kind, _role_of(kind))


_roles: Final = _Roles()


class _Callback:
    """Calls a function on behalf of the process that registered it, whichever process releases the object."""

    def __init__(self, function: Callable[..., Any], owner: Process | None) -> None:
        self.function = function
        self._kernel = weakref.ref(current_kernel())
        self._owner = None if owner is None else weakref.ref(owner)

    def __call__(self, /, *args: Any, **options: Any) -> Any:
        call, kernel = partial(self.function, *args, **options), Kernel.current
        if kernel is not None and kernel is self._kernel() and escape_guard.is_guarded_thread():
            owner = None if self._owner is None else self._owner()
            if self._owner is None or (owner is _caller() and owner is not None and owner.alive):
                return call()
            if owner is not None and owner.alive:
                return _call_as(owner, call)
        return _call_after_death(call)


def _caller() -> Process | None:
    with suppress(ProcessDied):
        return current_process()
    return None


def _call_as(process: Process | None, function: Callable[[], Any]) -> Any:
    """Call ``function`` as a task of ``process`` would. With None, its system calls raise ``ProcessDied``."""
    context, kernel = Context(), current_kernel()
    if process is None:
        context.run(_AFTER_DEATH.set, True)
    else:
        context.run(CURRENT_PROCESS.set, process)
    thread, kernel.thread = kernel.thread, None
    try:
        return context.run(function)
    finally:
        kernel.thread = thread


def _call_after_death(function: Callable[[], Any]) -> None:
    """Call ``function`` so that it can reach no system, real or simulated. Ignore its errors."""
    with suppress(Exception, ProcessDied):
        if Kernel.current is not None and escape_guard.is_guarded_thread():
            _call_as(None, function)
        elif Kernel.current is None and not escape_guard.is_active():
            with escape_guard.guard([]):
                function()


def _wrap_callback(reference: weakref.ref[Any], owner: Process | None) -> None:
    """Bind the callback of a weak reference to its owner, if it is a program's own code."""
    function = callback = vars(weakref.ref)["__callback__"].__get__(reference)
    while type(function) in (partial, MethodType):
        function = function.func if type(function) is partial else function.__func__
    if type(function) is FunctionType:
        if not _is_program_code(function, _INFRASTRUCTURE + _BOOKKEEPERS):
            return
    elif function is None or type(function) in (_Callback, weakref.finalize) or inspect.isbuiltin(function):
        return
    # The attribute is read-only. In C, the field follows the object's header and the referent.
    field = ctypes.c_void_p.from_address(
        id(reference) + object.__basicsize__ + ctypes.sizeof(ctypes.c_void_p)
    )
    if field.value == id(callback):
        _add_reference(wrapper := _Callback(callback, owner))
        field.value = id(wrapper)
        _drop_reference(callback)


def _disable_destructors(objects: list[Any]) -> None:
    """Mark the objects as finalized, by finalizing them while their classes have an empty ``__del__``."""
    saved = {kind: vars(kind).get("__del__") for kind in map(type, objects)}
    try:
        for kind in saved:
            type.__setattr__(kind, "__del__", lambda _: None)
        for item in objects:
            _call_finalizer(ctypes.py_object(item))
    finally:
        for kind, own in saved.items():
            type.__delattr__(kind, "__del__") if own is None else type.__setattr__(kind, "__del__", own)


def _frame_of(item: Any) -> Any:
    return getattr(item, _FRAME_ATTRIBUTES[type(item)])


def _is_unstarted_coroutine(item: Any) -> bool:
    return type(item) is CoroutineType and inspect.getcoroutinestate(item) == inspect.CORO_CREATED


def _has_cleanup(item: Any) -> bool:
    """Return whether closing a generator or coroutine could run a program's handler."""
    frame = _frame_of(item)
    if frame is None or str(frame.f_globals.get("__name__")).startswith((*_INFRASTRUCTURE, "contextlib")):
        return False
    return _BEGINS_HANDLER in frame.f_code.co_code[::2]


def _close(item: Any) -> None:
    for _ in range(_CLOSE_ATTEMPTS):
        if _frame_of(item) is not None:
            with suppress(BaseException):
                item.aclose().send(None) if type(item) is AsyncGeneratorType else item.close()


def _frames_of_tasks(task: trio.lowlevel.Task) -> Iterator[object]:
    yield from (frame for frame, _ in task.iter_await_frames())
    for nursery in task.child_nurseries:
        for child in nursery.child_tasks:
            yield from _frames_of_tasks(child)


class _Owned:
    """The objects of one process that have finalizers, in order of creation."""

    def __init__(self) -> None:
        self.references: list[Callable[[], Any]] = []
        self.finalizers: list[Any] = []  # instances of ``weakref.finalize``
        self.held: list[Any] = []  # kept from being finalized on behalf of another process

    def add(self, item: object) -> None:
        try:
            self.references.append(weakref.ref(item))
        except TypeError:  # its class has ``__slots__``, so it stays alive until its process ends
            self.references.append(lambda: item)

    def hold_all(self) -> None:
        self.references = [reference for reference in self.references if reference() is not None]
        self.held = [reference() for reference in self.references]

    def hold_only_garbage(self) -> None:
        """Let go of the objects that are still in use, so that their reference counts can reach zero."""
        *counts, unused = map(sys.getrefcount, [*self.held, object()])
        self.held = [item for item, count in zip(self.held, counts, strict=True) if count == unused + 1]

    def find(self, role: _Role) -> list[Any]:
        found = (reference() for reference in self.references)
        return [item for item in found if item is not None and _roles[type(item)] == role]


class Owners(trio.abc.Instrument):
    """Knows which process has created each object of a run that has a finalizer."""

    def __init__(self) -> None:
        self._owned: dict[Process | None, _Owned] = {}
        self._markers: list[_Marker] = []  # those in the youngest generation
        self._owner: Process | None = None  # of the objects that are created now
        self._is_sorting = False

    @contextmanager
    def tracking(self) -> Iterator[None]:
        """Track the objects that the body creates, and release them all at its end."""
        self._mark(None)
        trio.lowlevel.add_instrument(self)
        gc.callbacks.append(self._on_collection)
        try:
            yield
        finally:
            trio.lowlevel.remove_instrument(self)
            gc.callbacks.remove(self._on_collection)
            self._read_youngest_generation()
            for owner in list(self._owned):
                self._release(owner)

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        """Note whose turn it is. A simulated thread runs during a step of its task."""
        if (process := task.context.get(CURRENT_PROCESS)) is not self._owner:
            self._mark(process)

    def _mark(self, owner: Process | None) -> None:
        self._owner = owner
        self._markers.append(_Marker(owner))

    def _of(self, owner: Process | None) -> _Owned:
        return self._owned.get(owner) or self._owned.setdefault(owner, _Owned())

    def _read_youngest_generation(self) -> None:
        objects, marker = gc.get_objects(0), None
        for item in compress(objects, map(_roles.__getitem__, map(type, objects))):
            role = _roles[type(item)]
            if role == "marker":
                marker = item
            elif marker is None:  # it is older than the run
                continue
            elif role == "reference":
                _wrap_callback(item, marker.owner)
            elif role != "frame" or _has_cleanup(item) or _is_unstarted_coroutine(item):
                self._of(marker.owner).add(item)
        self._markers.clear()

    def _on_collection(self, phase: str, _: object) -> None:
        """Keep a collection from running the finalizers of one process on behalf of another."""
        is_simulated = escape_guard.is_guarded_thread() and not self._is_sorting
        collector = _caller() if is_simulated else None
        if phase == "start":
            self._read_youngest_generation()
            for owner, owned in list(self._owned.items()):
                owned.hold_all()
                if owner is collector is not None:
                    owned.held.clear()
            return
        self._mark(self._owner)
        for owner, owned in list(self._owned.items()):
            owned.hold_only_garbage()
            if is_simulated and collector is None and owner is not None and owner.alive:
                _call_as(owner, owned.held.clear)  # the engine's collections bound the memory of a long run

    def _sort(self) -> None:
        """Find the owners of the newest objects. The collection only moves them to the next generation."""
        if Kernel.is_disposable:
            self._read_youngest_generation()
            gc.freeze()  # empties that generation without visiting its objects
            self._mark(self._owner)
            return
        self._is_sorting = True
        try:
            gc.collect(0)
        finally:
            self._is_sorting = False

    def has_work_at_exit(self) -> bool:
        """Return whether ``finalize_at_exit`` may have anything to do for the calling process."""
        self._sort()
        owned = self._of(current_process())
        roles: tuple[_Role, ...] = "log handler", "destructor", "buffer"
        return bool(owned.finalizers) or any(map(owned.find, roles))

    def finalize_at_exit(self, is_alone: bool) -> None:
        """Finalize the objects of the calling process, which is ending normally, and flush its files.

        Args:
            is_alone: No daemon thread is left. Such a thread may be using any object, and holding its lock.
        """
        process = current_process()
        if not self.has_work_at_exit():
            return
        owned = self._of(process)
        for finalizer in reversed(owned.finalizers):
            with suppress(Exception):  # CPython only prints it
                if finalizer.atexit:
                    finalizer()
        logging.shutdown([weakref.ref(handler) for handler in owned.find("log handler")])
        for item in owned.find("destructor") if is_alone else ():
            process.check()
            _call_finalizer(ctypes.py_object(item))
        for file in reversed(owned.find("buffer")):
            with suppress(OSError, ValueError):  # it is closed, has no descriptor, or cannot be written
                if file.fileno() >= FIRST_DESCRIPTOR and file.writable() and (is_alone or file.seekable()):
                    file.flush()

    def release(self, process: Process) -> None:
        """Disable the finalizers of a dead process whose threads and tasks have ended."""
        self._sort()
        self._release(process)

    def _release(self, owner: Process | None) -> None:
        was_interrupted = owner is not None and owner.was_killed  # so an unawaited coroutine is no bug
        if (owned := self._owned.pop(owner, None)) is None:
            return
        for finalizer in owned.finalizers:
            finalizer.atexit = False
        _disable_destructors(owned.find("destructor"))
        if handlers := set(map(id, owned.find("log handler"))):
            known = logging._handlerList  # type: ignore[attr-defined]
            known[:] = [reference for reference in known if id(reference()) not in handlers]
        if frames := [
            one for one in owned.find("frame") if was_interrupted or not _is_unstarted_coroutine(one)
        ]:
            # A program can start a task in a nursery that is not its own. Trio must finish that one.
            root = trio.lowlevel.current_root_task()
            in_use = set() if root is None else set(_frames_of_tasks(root))
            for item in frames:
                if _frame_of(item) not in in_use:
                    _call_as(None, partial(_close, item))


def current_owners() -> Owners:
    """Return the ``Owners`` of the run in progress."""
    return current_kernel().singleton(Owners)


def load_module(spec: object) -> object:
    """Stand in for the function that executes a module. The module's objects belong to no process."""
    owners = current_owners()
    previous = owners._owner
    owners._mark(None)
    try:
        return _load_module(spec)
    finally:
        owners._mark(previous)


def create_finalizer(finalizer: Any, item: object, function: Any, /, *args: Any, **options: Any) -> None:
    """Stand in for ``weakref.finalize.__init__``."""
    owners = current_owners()
    _create_finalizer(finalizer, item, _Callback(function, owners._owner), *args, **options)
    owners._of(owners._owner).finalizers.append(finalizer)


def register_for_module(function: Callable[..., object], /, *args: Any, **options: Any) -> None:
    """Register the exit handler of a module that a run imports. The files that it knows are simulated."""
    _register_at_exit(_Callback(function, None), *args, **options)


def is_silenced(problem: object) -> bool:
    """Return whether a warning or an error of a finalizer only results from the end of its process."""
    process = _caller()
    if process is None or isinstance(problem, ProcessDied):
        return _AFTER_DEATH.get() or isinstance(problem, ResourceWarning | ProcessDied)
    if not process.alive:
        return process.was_killed or isinstance(problem, ResourceWarning) or not isinstance(problem, Warning)
    return isinstance(problem, ResourceWarning) and current_kernel().state().main_has_ended


def show_warning(message: warnings.WarningMessage) -> None:
    """Stand in for the function that shows or records every warning."""
    if not is_silenced(message.message):
        _show_warning(message)
