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

Terms: the *role* of a class is the kind of finalizer that its instances have. An *owner* is a process, or
None for the objects that a module creates while it is imported. To *hold* an object is to keep a strong
reference to it, which postpones its finalizer. Code *without any system* gets an error from each system call,
whether simulated or real.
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

#: The kind of finalizer that the instances of a class have; see ``_role_of``. "" means none that matters.
_Role: TypeAlias = Literal["", "marker", "destructor", "frame", "reference", "log handler", "buffer"]

_WRITE_BUFFERS: Final = frozenset({io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom})
#: The finalizers of these packages belong to the simulation or the test runner, and use no files.
_INFRASTRUCTURE: Final = ("tercet.sim.", "trio.", "outcome.", "hypothesis.", "_pytest.", "pluggy.")
#: The weak reference callbacks of these modules only update their own tables.
_BOOKKEEPERS: Final = ("weakref.", "_weakrefset.", "logging.", "threading.", "functools.", "concurrent.")
_FRAME_ATTRIBUTES: Final = {
    GeneratorType: "gi_frame",
    CoroutineType: "cr_frame",
    AsyncGeneratorType: "ag_frame",
}
#: The opcode with which each ``except`` and ``finally`` block begins.
_BEGINS_HANDLER: Final = opmap["PUSH_EXC_INFO"]
_CLOSE_ATTEMPTS: Final = 10  # each ``await`` in a ``finally`` block takes one
_ROLES_MAX: Final = 10_000
#: Set while code runs on behalf of a process that has ended.
_AFTER_DEATH: ContextVar[bool] = ContextVar("after_death", default=False)

_create_finalizer = weakref.finalize.__init__
_register_at_exit = atexit.register
_load_module = importlib._bootstrap._load_unlocked  # type: ignore[attr-defined]
_show_warning = warnings._showwarnmsg  # type: ignore[attr-defined]
_OBJECT_FUNCTION: Final = ctypes.PYFUNCTYPE(None, ctypes.py_object)  # ``void f(PyObject *)``
#: Calls the finalizer of an object and marks it as finalized, so that Python never calls it again.
_call_finalizer = _OBJECT_FUNCTION(("PyObject_CallFinalizer", ctypes.pythonapi))
_add_reference = _OBJECT_FUNCTION(("Py_IncRef", ctypes.pythonapi))
_drop_reference = _OBJECT_FUNCTION(("Py_DecRef", ctypes.pythonapi))
#: In the C structure of a weak reference, the callback follows the object's header and the referent.
_CALLBACK_OFFSET: Final = object.__basicsize__ + ctypes.sizeof(ctypes.c_void_p)


class _Marker:
    """The objects that are created after this one belong to ``owner``; None means a module."""

    __slots__ = ("owner",)

    def __init__(self, owner: Process | None) -> None:
        self.owner = owner


def _is_program_code(function: object, excluded: tuple[str, ...] = _INFRASTRUCTURE) -> bool:
    """Return whether ``function`` is a Python function that is not defined in the packages ``excluded``."""
    return type(function) is FunctionType and not f"{function.__module__}.".startswith(excluded)


def _class_attribute(kind: type, name: str) -> object:
    """Return an attribute that a class defines or inherits, or None. No code of a metaclass runs."""
    for base in kind.__mro__:
        if name in vars(base):
            return vars(base)[name]
    return None


def _role_of(kind: type) -> _Role:
    """Return which kind of cleanup the instances of a class need when their simulated process ends.

    The result is "" if they need none. It is "destructor" if freeing an instance runs a program's code.
    """
    bases = kind.__mro__
    # A marker needs no cleanup. It gets a role so that the scan for objects with a role also finds it.
    if kind is _Marker:
        return "marker"
    if kind in (GeneratorType, CoroutineType, AsyncGeneratorType):  # closing one runs its ``finally`` blocks
        return "frame"
    if weakref.ref in bases:  # it may have a callback
        return "reference"
    if logging.Handler in bases:
        return "log handler"

    destructor = _class_attribute(kind, "__del__")
    if destructor is None:
        return ""
    if _is_program_code(destructor):
        return "destructor"
    # All file classes derive from the built-in base class of ``io.IOBase``. Its destructor calls ``close``,
    # which a program can override.
    is_file_class = io.IOBase.__base__ in bases
    if is_file_class and _is_program_code(_class_attribute(kind, "close")):
        return "destructor"
    # A buffered file must be flushed when its process exits normally.
    if _WRITE_BUFFERS.intersection(bases):
        return "buffer"
    return ""


class _Roles(dict[type, _Role]):
    """Caches ``_role_of`` for each class."""

    def __missing__(self, kind: type) -> _Role:
        if len(self) >= _ROLES_MAX:  # programs can create classes in every run
            self.clear()
        return self.setdefault(kind, _role_of(kind))


_roles: Final = _Roles()


class _Callback:
    """Calls a function on behalf of the process that registered it, whichever process releases the object."""

    def __init__(self, function: Callable[..., Any], owner: Process | None) -> None:
        self.function = function
        self._kernel = weakref.ref(current_kernel())  # of the run that has registered it
        self._owner = None if owner is None else weakref.ref(owner)  # None: a module has registered it

    def __call__(self, /, *args: Any, **options: Any) -> Any:
        """Call the function so that its system calls count as those of the process that registered it.

        If that process or its run has ended, all the function's system calls fail.
        """
        call = partial(self.function, *args, **options)
        kernel = Kernel.current
        is_in_own_run = kernel is not None and kernel is self._kernel() and escape_guard.is_guarded_thread()
        if not is_in_own_run:
            return _call_after_death(call)
        if self._owner is None:  # a module has registered it, and all processes share that module
            return call()
        owner = self._owner()  # follows the weak reference
        if owner is None or not owner.alive:
            return _call_after_death(call)
        if owner is _caller():
            return call()
        return _call_as(owner, call)


def _caller() -> Process | None:
    """Return the simulated process of the calling thread or task, or None if it belongs to none."""
    with suppress(ProcessDied):
        return current_process()
    return None


def _call_as(process: Process | None, function: Callable[[], Any]) -> Any:
    """Return ``function()``, whose system calls count as those of a Trio task of ``process``.

    If ``process`` is None, they raise ``ProcessDied``, and the function's warnings are hidden.
    """
    kernel = current_kernel()
    # A system call belongs to the process of ``kernel.thread``, or, if that is None, to the process that the
    # context names. So hide the running thread, and use a new context.
    context = Context()
    if process is None:
        context.run(_AFTER_DEATH.set, True)  # ``is_silenced`` reads this
    else:
        context.run(CURRENT_PROCESS.set, process)
    running_thread = kernel.thread
    kernel.thread = None
    try:
        return context.run(function)
    finally:
        kernel.thread = running_thread


def _call_after_death(function: Callable[[], Any]) -> None:
    """Call a finalizer whose process has ended, so that it can reach no system, real or simulated.

    Its errors are ignored, because each of its system calls fails. There is one case in which it is not
    called at all: a run is in progress, but the calling thread is outside the simulation. Nothing could then
    keep the finalizer from the real system.
    """
    is_in_run = Kernel.current is not None and escape_guard.is_guarded_thread()
    is_between_runs = Kernel.current is None and not escape_guard.is_active()
    with suppress(Exception, ProcessDied):
        if is_in_run:
            _call_as(process=None, function=function)  # the stand-ins reject code that has no process
        elif is_between_runs:
            with escape_guard.guard(escapes=[]):  # rejects real system calls; its record of them is unused
                function()


def _wrap_callback(reference: weakref.ref[Any], owner: Process | None) -> None:
    """Make the callback of a weak reference run on behalf of ``owner``, if it could use the system."""
    # This reads ``reference.__callback__``, even if a subclass overrides that attribute.
    callback = vars(weakref.ref)["__callback__"].__get__(reference)
    if not _needs_wrapper(callback):
        return
    # The attribute is read-only, so write the pointer in the C structure, and adjust the reference counts.
    pointer = ctypes.c_void_p.from_address(id(reference) + _CALLBACK_OFFSET)
    if pointer.value != id(callback):  # this version of Python has another layout
        return
    wrapper = _Callback(callback, owner)
    _add_reference(wrapper)
    pointer.value = id(wrapper)
    _drop_reference(callback)


def _needs_wrapper(callback: Any) -> bool:
    """Return whether the callback of a weak reference may run a program's code, and is not wrapped yet.

    The wrapper, a ``_Callback``, makes a callback run on behalf of the process that has registered it.
    """
    function = callback
    while type(function) in (partial, MethodType):  # find the function inside
        function = function.func if type(function) is partial else function.__func__
    if function is None:  # the reference has no callback
        return False
    # These need no wrapper: a ``_Callback`` is one, and ``create_finalizer`` has already wrapped the function
    # inside a ``weakref.finalize``.
    if type(function) in (_Callback, weakref.finalize):
        return False
    if type(function) is FunctionType:
        # The callbacks of the simulator, the test runner and modules such as ``weakref`` use no files.
        return _is_program_code(function, excluded=_INFRASTRUCTURE + _BOOKKEEPERS)
    # Any other callable object may run a program's code, unless it is a built-in function.
    return not inspect.isbuiltin(function)


def _disable_destructors(objects: list[Any]) -> None:
    """Make sure that Python never calls the ``__del__`` methods of these objects.

    Python finalizes an object only once. So finalize them now, while their classes have an empty ``__del__``.
    """
    own_destructors = {kind: vars(kind).get("__del__") for kind in map(type, objects)}
    try:
        for kind in own_destructors:
            type.__setattr__(kind, "__del__", lambda _: None)  # unlike ``setattr``, this bypasses a metaclass
        for item in objects:
            _call_finalizer(ctypes.py_object(item))  # Python's C API, which also marks it as finalized
    finally:
        # Other instances of these classes belong to live processes, and still need the real method.
        for kind, destructor in own_destructors.items():
            if destructor is None:  # the class inherits it
                type.__delattr__(kind, "__del__")
            else:
                type.__setattr__(kind, "__del__", destructor)


def _frame_of(item: Any) -> Any:
    """Return the frame of a generator or coroutine, or None if it has finished."""
    return getattr(item, _FRAME_ATTRIBUTES[type(item)])


def _is_unstarted_coroutine(item: Any) -> bool:
    return type(item) is CoroutineType and inspect.getcoroutinestate(item) == inspect.CORO_CREATED


def _has_cleanup(item: Any) -> bool:
    """Return whether closing a generator or coroutine could run a program's ``except`` or ``finally``."""
    frame = _frame_of(item)
    if frame is None:  # it has finished
        return False
    module = str(frame.f_globals.get("__name__"))
    if module.startswith((*_INFRASTRUCTURE, "contextlib")):  # the code is not the program's
        return False
    # Each ``except`` and ``finally`` block begins with the opcode ``_BEGINS_HANDLER``. This searches the
    # whole function for it, wherever the function is suspended, so it errs on the side of True.
    opcodes = frame.f_code.co_code[::2]  # each instruction has an opcode byte and an argument byte
    return _BEGINS_HANDLER in opcodes


def _close(item: Any) -> None:
    """Close a generator or coroutine of a dead process, and ignore its errors.

    An attempt fails if a ``finally`` block yields or awaits, so this repeats until the item has finished.
    """
    for _ in range(_CLOSE_ATTEMPTS):
        has_finished = _frame_of(item) is None
        if has_finished:
            return
        with suppress(BaseException):  # including ``ProcessDied``, which each of its system calls raises
            if type(item) is AsyncGeneratorType:
                # There is no event loop to await this, so run it by hand until it first suspends.
                item.aclose().send(None)
            else:
                item.close()


def _frames_of_tasks(task: trio.lowlevel.Task) -> Iterator[object]:
    """Yield the coroutine frames of a Trio task and of all its descendants."""
    yield from (frame for frame, _ in task.iter_await_frames())
    for nursery in task.child_nurseries:
        for child in nursery.child_tasks:
            yield from _frames_of_tasks(child)


class _Owned:
    """The objects of one process that have finalizers, in order of creation."""

    def __init__(self) -> None:
        self.references: list[Callable[[], Any]] = []  # each returns its object, or None once that is freed
        self.finalizers: list[Any] = []  # instances of ``weakref.finalize``
        self.held: list[Any] = []  # strong references, so that no other process finalizes these objects

    def add(self, item: object) -> None:
        """Track an object, with a weak reference if possible."""
        try:
            self.references.append(weakref.ref(item))
        except TypeError:  # its class has ``__slots__``, so it stays alive until its process ends
            self.references.append(lambda: item)

    def hold_all(self) -> None:
        """Take strong references to all live objects, so that a garbage collection does not finalize them."""
        self.references = [reference for reference in self.references if reference() is not None]
        self.held = [reference() for reference in self.references]

    def hold_only_garbage(self) -> None:
        """Remove from ``held`` the objects that are still in use, and keep the garbage.

        An object is garbage if ``held`` has the only reference to it. Removing it would run its finalizer
        now, on behalf of whichever process is running. An object in use must be removed, so that it is freed
        as soon as its program drops it.
        """
        # ``getrefcount`` also counts the temporary references that this expression creates. A new object has
        # no other references, so its count shows how many are temporary.
        *counts, count_of_new_object = map(sys.getrefcount, [*self.held, object()])
        count_of_garbage = count_of_new_object + 1  # the one reference from ``held``
        self.held = [item for item, count in zip(self.held, counts, strict=True) if count == count_of_garbage]

    def find(self, role: _Role) -> list[Any]:
        """Return the live objects that have this kind of finalizer."""
        items = (reference() for reference in self.references)
        return [item for item in items if item is not None and _roles[type(item)] == role]


class Owners(trio.abc.Instrument):
    """Knows which process has created each object of a run that has a finalizer."""

    def __init__(self) -> None:
        #: The objects with finalizers, by the process that has created them. None stands for all modules.
        self._owned: dict[Process | None, _Owned] = {}
        self._markers: list[_Marker] = []  # keeps those in the youngest generation alive
        self._owner: Process | None = None  # of the objects that are created now
        self._is_assigning = False  # ``_assign_new_objects`` has started the collection in progress

    @contextmanager
    def tracking(self) -> Iterator[None]:
        """Record which process creates each object in the body, and disable their finalizers at its end."""
        self._switch_owner(None)  # no process is running yet
        trio.lowlevel.add_instrument(self)  # Trio then calls ``before_task_step``
        gc.callbacks.append(self._on_collection)
        try:
            yield
        finally:
            trio.lowlevel.remove_instrument(self)
            gc.callbacks.remove(self._on_collection)
            # Find the owners of the last objects, so that no finalizer of this run is left for a later one.
            self._read_youngest_generation()
            for owner in list(self._owned):
                self._release(owner)

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        """Attribute new objects to the process of the task that Trio is about to run.

        This also covers simulated threads, because each runs during a step of its task.
        """
        process = task.context.get(CURRENT_PROCESS)
        if process is not self._owner:
            self._switch_owner(process)

    def _switch_owner(self, owner: Process | None) -> None:
        """Attribute all objects that are created from now on to ``owner``, by creating a marker."""
        self._owner = owner
        self._markers.append(_Marker(owner))

    def _objects_of(self, owner: Process | None) -> _Owned:
        """Return the record of an owner's objects, and create it if necessary."""
        owned = self._owned.get(owner)
        if owned is None:
            owned = self._owned.setdefault(owner, _Owned())
        return owned

    def _read_youngest_generation(self) -> None:
        """Find the new objects that have finalizers, and record which process has created each.

        The garbage collector's youngest generation lists objects in order of creation, and a ``_Marker`` is
        created at each switch to another process. So an object belongs to the last marker before it.
        """
        objects = gc.get_objects(generation=0)
        # The role is the kind of finalizer, or "" for none. These iterators skip the many objects without
        # one, and are fast because they run no Python code.
        roles = map(_roles.__getitem__, map(type, objects))
        objects_with_role = compress(objects, roles)
        marker = None
        for item in objects_with_role:
            role = _roles[type(item)]
            if role == "marker":
                marker = item
            elif marker is not None:  # an object before the first marker is older than the run
                self._track(item, role, marker.owner)
        self._markers.clear()

    def _track(self, item: Any, role: _Role, owner: Process | None) -> None:
        """Record that ``owner`` has created ``item``, whose kind of finalizer is ``role``."""
        if role == "reference":
            # A weak reference needs no record, because the wrapper of its callback remembers the owner.
            _wrap_callback(item, owner)
        elif role == "frame":
            # ``item`` is a generator or coroutine. It matters only if closing it can run a program's
            # ``except`` or ``finally`` block, or if it has not started, so that Python would warn that it was
            # never awaited.
            if _has_cleanup(item) or _is_unstarted_coroutine(item):
                self._objects_of(owner).add(item)
        else:
            self._objects_of(owner).add(item)

    def _on_collection(self, phase: str, _: object) -> None:
        """Keep a garbage collection from running the finalizers of one process on behalf of another.

        Python calls this before and after each collection, with the phase "start" or "stop".
        """
        # A collection can be started by a simulated process, by the simulator's engine, by
        # ``_assign_new_objects``, or by a thread outside the simulation (which is not "guarded"). Only in the
        # first case is there a ``collecting_process``.
        is_by_program_or_engine = escape_guard.is_guarded_thread() and not self._is_assigning
        collecting_process = _caller() if is_by_program_or_engine else None
        if phase == "start":
            self._before_collection(collecting_process)
        else:
            self._after_collection(is_by_engine=is_by_program_or_engine and collecting_process is None)

    def _before_collection(self, collecting_process: Process | None) -> None:
        """Take references to all tracked objects, so that the collection does not finalize them.

        Args:
            collecting_process: The process that has called ``gc.collect``, if any. Its own objects are left
                to the collection.
        """
        self._read_youngest_generation()  # the collection will destroy the order of creation
        for owner, owned in list(self._owned.items()):
            owned.hold_all()
            # A process that collects may finalize its own garbage, so its objects need no protection.
            if collecting_process is not None and owner is collecting_process:
                owned.held.clear()

    def _after_collection(self, *, is_by_engine: bool) -> None:
        """Drop the references that have protected the objects in use from the collection.

        Before the collection, ``held`` received a reference to each tracked object. Only the garbage stays
        there, so that it can later be finalized on behalf of its own process.

        Args:
            is_by_engine: The engine has collected, to bound the memory of a long run. So also free the
                unused objects of each live process, on behalf of that process.
        """
        # The owner of a new object is found from the marker before it in the collector's youngest generation.
        # The collection has emptied that generation, so create a new marker for the same owner.
        self._switch_owner(self._owner)
        for owner, owned in list(self._owned.items()):
            owned.hold_only_garbage()
            if is_by_engine and owner is not None and owner.alive:
                _call_as(owner, owned.held.clear)  # this runs their finalizers

    def _assign_new_objects(self) -> None:
        """Record which process has created each new object, so that ``_owned`` is up to date.

        Python lists new objects in the garbage collector's youngest generation, in order of creation. A
        *marker* is an object in that list which names the process that has created the objects after it.
        This method reads the list and then empties it, so that no object is read a second time.
        """
        if Kernel.is_disposable:  # the real process exits after this run, so it need not free any garbage
            self._read_youngest_generation()
            gc.freeze()  # empties that generation without visiting its objects
            self._switch_owner(self._owner)  # gives the empty generation a first marker
            return
        # Python calls ``_on_collection`` before and after a collection, and that method reads the youngest
        # generation and creates the next marker. The collection itself empties the generation.
        self._is_assigning = True
        try:
            gc.collect(generation=0)
        finally:
            self._is_assigning = False

    def has_work_at_exit(self) -> bool:
        """Return whether ``finalize_at_exit`` may have anything to do for the calling process.

        That is so if the process has created a ``weakref.finalize``, a log handler, an object with a
        destructor, or a buffered file. To find out, this first records the owners of all new objects.
        """
        self._assign_new_objects()
        owned = self._objects_of(current_process())
        if owned.finalizers:
            return True
        roles: tuple[_Role, ...] = ("log handler", "destructor", "buffer")
        return any(map(owned.find, roles))

    def finalize_at_exit(self, is_alone: bool, run_handler: Callable[[Callable[[], object]], None]) -> None:
        """Finalize the objects of the calling process, which is ending normally, and flush its files.

        Args:
            is_alone: No daemon thread is left. If one is, the destructors are not called, because that thread
                may still use any object, and may hold its lock.
            run_handler: Calls an exit handler, and reports its error.
        """
        process = current_process()
        if not self.has_work_at_exit():  # this also records the process's newest objects
            return
        owned = self._objects_of(process)
        for finalizer in reversed(owned.finalizers):  # the newest first, as in CPython
            run_handler(partial(_call_exit_finalizer, finalizer))
        # Flush and close only this process's log handlers. The function takes them as weak references.
        logging.shutdown([weakref.ref(handler) for handler in owned.find("log handler")])
        if is_alone:
            for item in owned.find("destructor"):
                # A fault can kill the process during a destructor. The remaining ones must then not run.
                process.check()
                _call_finalizer(ctypes.py_object(item))  # calls ``__del__``, and prevents a second call
        _flush_files(owned.find("buffer"), is_alone=is_alone)

    def release(self, process: Process) -> None:
        """Disable the finalizers of a dead process whose threads and tasks have ended."""
        self._assign_new_objects()
        self._release(process)

    def _release(self, owner: Process | None) -> None:
        """Make sure that no object of an ended process runs a finalizer later, and stop tracking them.

        Args:
            owner: The process, or None for the objects that modules have created during the run.
        """
        owned = self._owned.pop(owner, None)
        if owned is None:
            return
        was_killed = owner is not None and owner.was_killed
        for finalizer in owned.finalizers:
            finalizer.atexit = False  # otherwise ``weakref`` would call it when the real process exits
        _disable_destructors(owned.find("destructor"))
        _hide_from_logging_shutdown(owned.find("log handler"))

        to_close = owned.find("frame")  # generators and coroutines
        if not was_killed:
            # Python warns that an unstarted coroutine was "never awaited", unless it has been closed. After a
            # kill, the warning would be noise. Without a kill, it points to a bug, so keep it.
            to_close = [item for item in to_close if not _is_unstarted_coroutine(item)]
        _close_abandoned(to_close)


def _call_exit_finalizer(finalizer: Any) -> None:
    """Call a ``weakref.finalize`` object if Python would do so at exit."""
    # Libraries clean up this way, and the program cannot catch their errors. For example, that of a
    # ``TemporaryDirectory`` issues a warning, and fails if a fault hits one of its file calls.
    with suppress(OSError, Warning):
        if finalizer.atexit:
            finalizer()


def _flush_files(files: list[Any], *, is_alone: bool) -> None:
    """Flush the buffered files of an exiting process, which are given in order of creation.

    Args:
        is_alone: No daemon thread is left. Otherwise pipes and sockets are skipped, because such a thread
            could be blocked in a write to one.
    """
    # Newest first, so that a text file is flushed before the binary buffer into which it writes.
    for file in reversed(files):
        with suppress(OSError, ValueError):  # it is closed, has no descriptor, or cannot be written
            # Simulated descriptors start at ``FIRST_DESCRIPTOR``. A file with a lower one is real.
            is_simulated = file.fileno() >= FIRST_DESCRIPTOR
            if not is_simulated or not file.writable():
                continue
            if is_alone or file.seekable():  # pipes and sockets are not seekable
                file.flush()


def _hide_from_logging_shutdown(handlers: list[logging.Handler]) -> None:
    """Keep ``logging.shutdown`` from flushing and closing these handlers when the real process exits."""
    if not handlers:
        return
    hidden_ids = set(map(id, handlers))
    references = logging._handlerList  # type: ignore[attr-defined]
    references[:] = [reference for reference in references if id(reference()) not in hidden_ids]


def _close_abandoned(items: list[Any]) -> None:
    """Close the generators and coroutines of a dead process, except those that a Trio task still runs.

    A program can start a task in a nursery that is not its own. Trio must finish that one.
    """
    if not items:
        return
    root_task = trio.lowlevel.current_root_task()
    frames_in_use = set() if root_task is None else set(_frames_of_tasks(root_task))
    for item in items:
        if _frame_of(item) not in frames_in_use:
            _call_as(process=None, function=partial(_close, item))  # its system calls fail


def current_owners() -> Owners:
    """Return the ``Owners`` of the run in progress."""
    return current_kernel().singleton(Owners)


def load_module(spec: object) -> object:
    """Stand in for the function that executes a module. The module's objects belong to no process."""
    owners = current_owners()
    previous = owners._owner
    owners._switch_owner(None)  # the objects that are created from now on belong to no process
    try:
        return _load_module(spec)
    finally:
        owners._switch_owner(previous)


def create_finalizer(finalizer: Any, item: object, function: Any, /, *args: Any, **options: Any) -> None:
    """Stand in for ``weakref.finalize.__init__``. The function will run on behalf of the calling process."""
    owners = current_owners()
    _create_finalizer(finalizer, item, _Callback(function, owners._owner), *args, **options)
    owners._objects_of(owners._owner).finalizers.append(finalizer)


def register_for_module(function: Callable[..., object], /, *args: Any, **options: Any) -> None:
    """Register the ``atexit`` handler of a module that a run imports.

    The handler runs when the real process exits. It then has no access to any system, because the paths that
    it knows are those of a simulated disk.
    """
    _register_at_exit(_Callback(function, None), *args, **options)


def is_silenced(problem: object) -> bool:
    """Return whether to hide a warning or a finalizer's exception, because only a process's end causes it.

    A simulated process ends without its objects disappearing, so Python reports things that the user of a
    real process would never see, such as unclosed sockets after a kill.
    """
    if isinstance(problem, ProcessDied):  # a finalizer has made a system call for a dead process
        return True
    is_about_open_resource = isinstance(problem, ResourceWarning)
    process = _caller()
    # If the caller belongs to no process, it is the simulator itself. While the simulator runs the finalizers
    # of a dead process, ``_AFTER_DEATH`` is true, and every problem is hidden. At other times, only warnings
    # about unclosed files and sockets are.
    if process is None:
        return _AFTER_DEATH.get() or is_about_open_resource
    if process.alive:
        # A program need not close its files and sockets before it exits.
        return is_about_open_resource and current_kernel().state().main_has_ended
    if process.was_killed:  # a real process would then have run no finalizers at all
        return True
    # The process has exited normally. Show only warnings, such as that about a coroutine that was never
    # awaited, but again none about open files.
    return is_about_open_resource or not isinstance(problem, Warning)


def show_warning(message: warnings.WarningMessage) -> None:
    """Stand in for the function that shows or records every warning."""
    if not is_silenced(message.message):
        _show_warning(message)
