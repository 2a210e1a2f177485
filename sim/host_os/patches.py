"""Install the stand-ins of ``stand_ins`` for a run, and restore the originals afterwards.

A replaced function calls its stand-in only in the thread that has the turn. Other threads, and references
that outlive the run, get the real behavior. ``sim.engine.escape_guard`` rejects the remaining system calls.

A *replacement* is what is installed under the original's name; it chooses between the stand-in and the
original at each call. A *test double* is a mock that the test itself has installed. In the body of
``harness()``, all calls reach the real system.
"""

from __future__ import annotations

import gc
import importlib._bootstrap
import os
import pkgutil
import sys
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import ExitStack, asynccontextmanager, contextmanager, nullcontext, suppress
from functools import cache, partial, update_wrapper
from types import FunctionType, MethodDescriptorType
from typing import Any, Final, NamedTuple

import trio

from ..common.extensions import load_extension
from ..engine.escape_guard import harness, is_guarded_thread
from ..engine.origins import part_of_importlib
from . import trio_api
from .fs import file_objects
from .io import descriptors
from .isolation import mocking
from .isolation.barrier import Barrier, supervisor_connection
from .isolation.loop_thread import LoopThread
from .isolation.rebinding import Reference, ReferenceFinder
from .isolation.watchdog import watch
from .kernel import Kernel, current_kernel, end_call
from .process import (
    environment,
    finalizers,
    hashes,
    ignored_errors,
    thread_locks,
)
from .stand_ins import (
    MAY_USE_REAL_FILES,
    STABLY_HASHED_CLASSES,
    STAND_INS,
    SYSTEM_MODULE,
    ClassStandIn,
    ConditionalStandIn,
    FreshValue,
    FurtherStandIns,
    stand_ins_by_name,
)

__tracebackhide__ = True  # hide these frames in pytest tracebacks

_FURTHER: Final = load_extension("stand_ins", default=FurtherStandIns())
ALL_STAND_INS: Final = {**STAND_INS, **_FURTHER.table}
#: The sets in ``os`` in which programs look up whether a function supports an argument.
_CAPABILITIES: Final = (
    "supports_dir_fd",
    "supports_fd",
    "supports_follow_symlinks",
    "supports_effective_ids",
)
#: The keywords under which a call can pass its first argument.
_FIRST_ARGUMENT_NAMES: Final = ("fd", "file", "path")
#: Stands for the value of an attribute or key that does not exist.
_ABSENT: Final = object()
_real_load_module = vars(importlib._bootstrap)["_load_unlocked"]


@part_of_importlib
def _load_module(spec: Any) -> object:
    """Stand in for the function with which ``import`` executes a module, and return the module.

    A package that is first imported during a run was not there when the stand-ins were installed, so it gets
    its stand-ins here.
    """
    if current_kernel().is_in_command():
        # A process that was started with a command line imports its own copy of each module.
        module = _real_load_module(spec)
        _adapt_private_copy(spec.name, module)
    else:
        # All other processes, and later runs, share the module. So load it in a way that gives the objects
        # that it creates no owner. Otherwise their finalizers would end with the importing process.
        module = finalizers.load_module(spec)
        _patches().install_for_package(spec.name)
        current_kernel().on_import(module)
    return module


def _adapt_private_copy(name: str, module: Any) -> None:
    """Make a private copy of the module ``name`` use the simulated operating system.

    Each command imports its own copies of modules.
    """
    adapt = _FURTHER.adapters.get(name)  # a few modules, such as those of gunicorn, need special changes
    if adapt is not None:
        adapt(module)
    else:
        _patch_private_copy(name)


def _patch_private_copy(package: str) -> None:
    """Install the stand-ins in a command's own copy of a top-level package, which it has just imported.

    The originals are not saved, because the copy ends with the run.
    """
    for qualified_name, stand_in in _stand_ins_by_package().get(package, ()):
        owner_name, _, attribute = qualified_name.rpartition(".")
        with suppress(ImportError, AttributeError):  # this version of the package lacks the name
            owner = pkgutil.resolve_name(owner_name)  # a module or a class
            if isinstance(stand_in, FreshValue):  # a variable, for which each run gets a new value
                value = stand_in.create()
            else:
                value = _replacement_of(getattr(owner, attribute), stand_in)
            setattr(owner, attribute, value)


@cache
def _stand_ins_by_package() -> dict[str, list[tuple[str, Any]]]:
    """Return the qualified names and stand-ins in ``ALL_STAND_INS``, grouped by top-level package."""
    packages: dict[str, list[tuple[str, Any]]] = {}
    for names, stand_in in ALL_STAND_INS.items():
        for name in names.split():
            package = name.partition(".")[0]
            packages.setdefault(package, []).append((name, stand_in))
    return packages


class _BuiltinLikeFunction(staticmethod):  # type: ignore[type-arg]
    """Wraps a Python function so that it behaves like the built-in function that it replaces.

    It does not become a method when it is stored in a class, and it is pickled by name.
    """

    def __reduce__(self) -> str:
        return self.__func__.__qualname__


def _replacement(original: Any, stand_in: Any, *, is_method: bool) -> Any:
    """Return a function that calls ``stand_in`` in the simulation, and ``original`` elsewhere.

    Args:
        stand_in: The simulated version of ``original``. A ``ConditionalStandIn`` gets only the calls that
            its predicate accepts, such as those on a simulated descriptor.
        is_method: The result must bind ``self`` when it is stored in a class, as ``original`` does.
    """
    if isinstance(stand_in, ConditionalStandIn):
        replacement = _replacement_for_some_calls(original, stand_in.stand_in, stand_in.applies)
    else:
        replacement = _replacement_for_all_calls(original, stand_in)
    # This replacement runs inside each import, so Python must treat its frames like those of importlib.
    if original is _real_load_module:
        part_of_importlib(replacement)
    update_wrapper(replacement, original, updated=())  # copies the name and docstring, but no ``__dict__``
    # Unlike a built-in function, a Python function becomes a method if a program stores it in a class. The
    # wrapper ``_BuiltinLikeFunction`` prevents that.
    return replacement if is_method else _BuiltinLikeFunction(replacement)


def _replacement_for_all_calls(
    original: Callable[..., Any], stand_in: Callable[..., Any]
) -> Callable[..., Any]:
    """Return a function that passes each call in the simulation to ``stand_in``, others to ``original``."""

    def replacement(*args: Any, **options: Any) -> Any:
        # The caller is outside the simulation if no run is in progress, or if its thread is not the one that
        # is executing the run.
        if Kernel.current is None or not is_guarded_thread():
            return original(*args, **options)
        return stand_in(*args, **options)

    return replacement


def _replacement_for_some_calls(
    original: Callable[..., Any], stand_in: Callable[..., Any], applies: Callable[[tuple[Any, ...]], bool]
) -> Callable[..., Any]:
    """Return a function that passes a call in the simulation to ``stand_in`` if ``applies(args)`` is true.

    All other calls go to ``original``. This is for functions such as ``os.read`` and ``open``, which must
    still work on real descriptors, and for the test runner.
    """
    # During a run, a guard forbids access to the real disk. For the predicates in ``MAY_USE_REAL_FILES``, a
    # false result means that the caller needs the real disk, as the import system does. ``original`` then
    # runs under ``harness``, which suspends the guard.
    real_call_context = harness if applies in MAY_USE_REAL_FILES else nullcontext

    def replacement(*args: Any, **options: Any) -> Any:
        """Call ``stand_in`` for a simulated path or descriptor, and ``original`` for anything else."""
        if Kernel.current is None or not is_guarded_thread():  # the caller is outside the simulation
            return original(*args, **options)

        if args and type(args[0]) is int:  # a command has simulated descriptors in place of 0, 1 and 2
            args = (descriptors.resolve_standard(args[0]), *args[1:])
        inspected_args = args or _path_or_descriptor_among(options)  # as in ``os.stat(path="a")``
        # The predicates find the caller by its depth in the stack, so they must be called from this frame.
        if not applies(inspected_args):
            with real_call_context():
                return original(*args, **options)

        call_log = Kernel.current.call_log  # None except in the run that a failure report shows
        # The call can trigger a fault that kills the process. ``end_call`` then raises ``ProcessDied``
        # instead of returning the result.
        if call_log is None:
            return end_call(stand_in(*args, **options))
        perform = partial(stand_in, *args, **options)
        return end_call(call_log.file_call(original.__name__, args, perform))

    return replacement


def _path_or_descriptor_among(options: dict[str, Any]) -> tuple[Any, ...]:
    """Return the path or descriptor of a call such as ``os.stat(path="a")``, as its positional arguments."""
    return tuple(options[name] for name in _FIRST_ARGUMENT_NAMES if name in options)


def _replacement_of(original: Any, stand_in: Any) -> Any:
    """Return the class or function to install in place of ``original``, given its simulated ``stand_in``.

    Callers outside the simulation must still get the original behavior. A class ensures that itself, in its
    ``__new__``. A function gets a wrapper that chooses between ``stand_in`` and ``original``.
    """
    if isinstance(stand_in, ClassStandIn):
        return stand_in.value
    is_method = isinstance(original, FunctionType | MethodDescriptorType)
    return _replacement(original, stand_in, is_method=is_method)


class _Attribute(NamedTuple):
    """A value for the attribute ``name`` of the module or class ``owner``."""

    owner: Any
    name: str
    value: Any


class _Original(NamedTuple):
    """A real function or class that runs replace."""

    package: str  # the top-level one, such as "os"
    attribute: _Attribute


def _current_attribute(owner: Any, name: str, default: Any = _ABSENT) -> _Attribute:
    """Return what ``owner`` itself stores under ``name``. If it only inherits that, return ``default``."""
    return _Attribute(owner, name, vars(owner).get(name, default))


def _restore_attributes(saved: list[_Attribute]) -> None:
    """Give each attribute the value that ``_current_attribute`` has saved."""
    for owner, name, previous_value in saved:
        if previous_value is _ABSENT:  # the owner had only inherited the attribute
            delattr(owner, name)
        else:
            setattr(owner, name, previous_value)


class _Patches:
    """``ALL_STAND_INS`` with its names resolved to attributes, ready to be installed for a run.

    A real process has one instance, so that it recognizes a replacement that is left from an earlier run.
    """

    def __init__(self) -> None:
        """Start with all stand-ins unresolved. Nothing is installed yet."""
        #: The attributes to replace. Each value is the replacement or, for a variable that gets a new value
        #: in every run, a ``FreshValue`` that creates that value.
        self.targets: list[_Attribute] = []
        #: The previous value of each attribute that the latest run has replaced.
        self._values_before_run: list[_Attribute] = []
        self._replacement_by_original_id: dict[int, Any] = {}
        self._original_by_replacement_id: dict[int, Any] = {}
        self._patched_objects: dict[int, Any] = {}  # all originals and replacements, by their own ``id``
        self._reference_finder = ReferenceFinder(self._patched_objects)  # finds them in other modules
        self._originals: list[_Original] = []
        #: The functions that the test has replaced before the run. They take precedence over the stand-ins.
        self._test_doubles: list[_Attribute] = []
        #: The length of ``sys.modules`` after the latest ``resolve``.
        self.module_count = 0

        #: The stand-ins that are not in ``targets`` yet, by qualified name.
        self._unresolved = stand_ins_by_name(ALL_STAND_INS)
        # The installer hooks into the import system, to reach the packages that are imported during a run.
        self._unresolved["importlib._bootstrap._load_unlocked"] = _load_module

        classes = [pkgutil.resolve_name(name) for name in STABLY_HASHED_CLASSES.split()]
        #: The library classes whose instances get deterministic hashes.
        self._stably_hashed_classes = [kind for kind in classes if hashes.can_number(kind)]

    def resolve(self) -> None:
        """Find out what the next run has to replace, given the modules and mocks that exist now.

        No run may be in progress, because its replacements would be taken for originals.
        """
        self._test_doubles = self._find_test_doubles()
        # Resolving a name imports its module, so skip the third-party packages that are not imported yet.
        self._resolve_packages(lambda package: package in sys.stdlib_module_names or package in sys.modules)
        # Find copies of the originals, such as those of ``from time import sleep``, and the classes whose
        # instances need deterministic hashes.
        self._found_in_modules = self._reference_finder.search()
        self.module_count = len(sys.modules)

    def _find_test_doubles(self) -> list[_Attribute]:
        """Return the mocks that the current test has put in place of functions that a run replaces."""
        doubles = []
        for package, original in self._originals:
            current = _current_attribute(original.owner, original.name, default=original.value)
            if current.value is not original.value and mocking.is_test_double(current.value, package):
                doubles.append(current)
        return doubles

    def install_for_package(self, imported: str) -> None:
        """Install the stand-ins of a package that the run in progress has just imported."""
        # Resolving a package looks up the attributes to replace in it, and appends them to ``targets``.
        first_new_target = len(self.targets)
        self._resolve_packages(lambda package: package == imported)
        for owner, name, replacement in self.targets[first_new_target:]:
            self._values_before_run.append(_current_attribute(owner, name))  # the end of the run restores it
            setattr(owner, name, _value_to_install(replacement))

    def _resolve_packages(self, is_available: Callable[[str], bool]) -> None:
        """Look up the attributes that the stand-ins are to replace, and add them to ``targets``.

        This covers the names not yet looked up, in each top-level package for which ``is_available`` is true.
        """
        for qualified_name in list(self._unresolved):
            package = qualified_name.partition(".")[0]
            if is_available(package):
                self._resolve_name(package, qualified_name)

    def _resolve_name(self, package: str, qualified_name: str) -> None:
        """Look up the target of a name such as "os.stat", and add it to the attributes that runs replace.

        The name leaves ``_unresolved`` for good, even if its target does not exist. The exception is a
        function that the test has mocked. Its name is put back, so that a later run finds the original.

        Args:
            package: The first component of ``qualified_name``.
        """
        owner_name, _, name = qualified_name.rpartition(".")
        stand_in = self._unresolved.pop(qualified_name)
        try:
            owner = pkgutil.resolve_name(owner_name)  # a module or a class
            original = getattr(owner, name)
        except (ImportError, AttributeError):  # this platform, or this version of the package, lacks the name
            return

        if isinstance(stand_in, FreshValue):
            # The target is a variable. It has no fixed replacement, because each run creates a new value.
            self._add_target(owner, name, original, replacement=stand_in)
        elif mocking.is_test_double(original, package):
            # The test's mock hides the real function. Keep the mock for this run, and retry before the next.
            self._test_doubles.append(_current_attribute(owner, name, default=original))
            self._unresolved[qualified_name] = stand_in
        else:
            # Remember the real function, to recognize the mocks of later tests.
            self._originals.append(_Original(package, _current_attribute(owner, name, default=original)))
            replacement = self._get_or_create_replacement(owner, original, stand_in)
            self._add_target(owner, name, original, replacement)

    def _add_target(self, owner: Any, name: str, original: Any, replacement: Any) -> None:
        """Make each run replace an attribute of ``owner``, whose value is now ``original``."""
        self.targets.append(_Attribute(owner, name, replacement))
        # ``os.stat`` is also available as ``posix.stat``, so replace it there too.
        if owner is os and getattr(SYSTEM_MODULE, name, None) is original:
            self.targets.append(_Attribute(SYSTEM_MODULE, name, replacement))

    def _get_or_create_replacement(self, owner: Any, original: Any, stand_in: Any) -> Any:
        """Return the function to install in place of ``original``, which the module or class ``owner`` has.

        A function with several names, such as ``io.open`` and ``builtins.open``, gets one replacement, so
        that the names still refer to the same object.
        """
        replacement = self._replacement_by_original_id.get(id(original))
        if replacement is not None:
            return replacement
        replacement = _replacement_of(original, stand_in)
        # Other modules may have copied a module's function with ``from ... import``. These tables serve to
        # find such copies, and to swap them in both directions. A method is replaced only in its class.
        if not isinstance(owner, type):
            self._replacement_by_original_id[id(original)] = replacement
            self._original_by_replacement_id[id(replacement)] = original
            self._patched_objects[id(original)] = original
            self._patched_objects[id(replacement)] = replacement
        return replacement

    def remove_leftovers(self) -> None:
        """Put the original back wherever a replacement is installed. No run may be in progress.

        A fixture can save a replacement during a run, and put it back in its teardown after the run.
        """
        replacement_ids = {id(target.value) for target in self.targets}
        for _, original in self._originals:
            installed_value = vars(original.owner).get(original.name)
            if id(installed_value) in replacement_ids:
                setattr(original.owner, original.name, original.value)
        # Do the same for the copies that ``resolve`` has found in other modules, such as those of ``from time
        # import sleep``.
        _rebind(self._found_in_modules.references, self._original_by_replacement_id)

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Install all replacements for the duration of the body, and then put the originals back."""
        changes = self._changes_for_run()
        saved = [_current_attribute(owner, name) for owner, name, _ in changes]
        self._values_before_run = saved  # ``install_for_package`` appends to this list during the run
        for owner, name, value in changes:
            setattr(owner, name, value)
        # Also redirect copies of the originals, such as those of ``from time import sleep``.
        _rebind(self._found_in_modules.references, self._replacement_by_original_id)
        try:
            yield
        finally:
            _restore_attributes(saved)
            # Search again, because a module that the body has imported may have copied a replacement.
            _rebind(self._reference_finder.search().references, self._original_by_replacement_id)

    def _changes_for_run(self) -> list[_Attribute]:
        """Return the attributes to set at the start of a run. A later entry overrides an earlier one."""
        return [
            *self._hash_changes(),
            *self._stand_in_changes(),
            *self._test_doubles,  # the test's own mocks override the stand-ins
            *self._capability_changes(),
        ]

    def _hash_changes(self) -> Iterator[_Attribute]:
        """Yield the methods that make classes hash their instances by order of creation, and not by address.

        Otherwise a set of such instances would have another order in each run.
        """
        distinct_classes = dict.fromkeys([*self._stably_hashed_classes, *self._found_in_modules.classes])
        for kind in distinct_classes:
            yield _Attribute(kind, "__hash__", hashes.numbered_hash)
            yield _Attribute(kind, "__init__", hashes.NumberingInit(vars(kind)["__init__"]))

    def _stand_in_changes(self) -> list[_Attribute]:
        """Return the replacement of each function and class, and a new value for each replaced variable."""
        return [_Attribute(owner, name, _value_to_install(value)) for owner, name, value in self.targets]

    def _capability_changes(self) -> Iterator[_Attribute]:
        """Yield the sets such as ``os.supports_fd``, extended by the replacements of their functions.

        Libraries test ``os.stat in os.supports_fd``, which has to stay true while ``os.stat`` is replaced.
        """
        for name in _CAPABILITIES:
            functions = getattr(os, name)
            replacements = {
                self._replacement_by_original_id.get(id(function), function) for function in functions
            }
            yield _Attribute(os, name, functions | replacements)


#: Returns the only instance of ``_Patches``.
_patches = cache(_Patches)


def _value_to_install(replacement: Any) -> Any:
    """Return a newly created value for a ``FreshValue``, and otherwise ``replacement`` itself."""
    return replacement.create() if isinstance(replacement, FreshValue) else replacement


def _rebind(references: list[Reference], substitutes: Mapping[int, Any]) -> None:
    """Swap the functions that other modules have copied, as with ``from time import sleep``.

    Args:
        references: The attributes that hold such copies, each as an object and the attribute's name.
        substitutes: The new functions, by the ``id`` of the functions that they replace.
    """
    for owner, name in references:
        if type(owner) is dict:
            if id(owner.get(name)) in substitutes:
                owner[name] = substitutes[id(owner[name])]
            continue
        if isinstance(owner, type):
            value = vars(owner).get(name)  # ``getattr`` would unwrap a static method
        else:
            value = getattr(owner, name, None)

        if id(value) in substitutes:
            setattr(owner, name, substitutes[id(value)])
        elif type(value) is staticmethod and id(value.__func__) in substitutes:
            setattr(owner, name, staticmethod(substitutes[id(value.__func__)]))
        elif name == "__defaults__" and value:  # as in ``def retry(sleep=time.sleep)``
            owner.__defaults__ = tuple(substitutes.get(id(default), default) for default in value)
        elif name == "__kwdefaults__" and value:  # as in ``def retry(*, sleep=time.sleep)``
            owner.__kwdefaults__ = {
                keyword: substitutes.get(id(default), default) for keyword, default in value.items()
            }


def prepare() -> None:
    """Find the functions to replace and start the barrier, before a test's fixtures can mock any function."""
    supervisor_connection()  # starts the process that enforces the barrier
    _patches().resolve()


def remove_leftovers() -> None:
    """Remove the stand-ins that a fixture has saved during a run, and has put back in its teardown."""
    _patches().remove_leftovers()


@contextmanager
def installed(kernel: Kernel) -> Iterator[None]:
    """Make the run in the body use the simulated operating system ``kernel``. Restore everything afterwards.

    The stand-ins themselves are installed later, when the run's Trio loop has started.
    """
    _resolve_patches_unless_inherited()
    loop = _create_loop_thread(kernel)
    # The simulation enters this context on Trio, before its first program starts.
    kernel.sim.operating_system = _simulated_os(kernel, loop.barrier)
    # Move all existing objects to the oldest generation. The young generations then hold only the run's own
    # objects, so the end of the run can free them without a slow, full collection.
    gc.collect(generation=1)

    with ExitStack() as stack:
        stack.callback(_run_cleanups, kernel)
        # Programs can change settings of the real process, such as its environment and ``sys.stdout``.
        stack.enter_context(environment.restored_settings())
        # Subclasses of the file classes that were defined before the run must be simulated too.
        restore_subclasses = file_objects.adopt_subclasses()
        stack.callback(restore_subclasses)
        stack.enter_context(_FURTHER.around_run())
        # The watchdog ends a run in which a thread waits for something real, or computes forever.
        stack.enter_context(watch(kernel, loop))
        # Make ``datetime.now`` and ``time.time`` read the clock of the caller's simulated host.
        stack.enter_context(environment.host_dates())
        yield


def _resolve_patches_unless_inherited() -> None:
    """Search all modules for what the run must replace, unless the parent process has already done so.

    A process that was forked for a single run inherits the result, which is valid until it imports another
    module. Repeating the search there would be slow, because Linux copies each inherited page that changes.
    """
    has_inherited_result = Kernel.is_single_run_process and _patches().module_count == len(sys.modules)
    if not has_inherited_result:
        _patches().resolve()


def _create_loop_thread(kernel: Kernel) -> LoopThread:
    """Make the run's Trio loop use a thread of its own, and return the object that will start that thread.

    The thread gets the barrier, a seccomp filter that keeps C code from the real system. A filter can never
    be removed, so the test's own thread must not get it.
    """
    loop = LoopThread(kernel)
    # The engine passes the function that runs Trio to ``launch``, which by default simply calls it.
    kernel.sim.engine.launch = loop.run
    kernel.sim.engine.before_advance = kernel.native_threads.before_advance
    kernel.allow_real = loop.barrier.allow
    return loop


def _run_cleanups(kernel: Kernel) -> None:
    """Call the functions that the run has registered for its end, newest first."""
    for cleanup in reversed(kernel.cleanups):
        cleanup()


@asynccontextmanager
async def _simulated_os(kernel: Kernel, barrier: Barrier) -> AsyncIterator[None]:
    """Install the stand-ins for the body, which runs on Trio. All processes must be dead at its end."""
    engine = kernel.sim.engine
    trio.socket.set_custom_hostname_resolver(trio_api.Resolver())
    # The engine collects garbage periodically. If it collects only generation 0, the run's objects never get
    # beyond generation 1, so the end of the run can free them without a slow, full collection.
    engine.collect = partial(gc.collect, generation=0)
    gc_stats_before = gc.get_stats()
    errors: list[BaseException] = []  # the body's exception, if any

    # These are ordinary exit stacks, except that another thread can unwind them if this one hangs forever.
    with engine.exit_stack() as outer_stack:
        _install_stand_ins(outer_stack, kernel, barrier)
        with engine.exit_stack() as inner_stack:
            # The test's mocks have to be undone before the stand-ins are removed.
            inner_stack.enter_context(mocking.undoing_changes_at_exit())
            # Track which process creates each object, so that no finalizer is left for a later run.
            inner_stack.enter_context(finalizers.current_owners().tracking())
            async with trio.open_nursery() as kernel.nursery:
                try:
                    yield
                except BaseException as error:  # raised again outside the nursery, which would wrap it
                    errors.append(error)
        # The finalizers of the run's objects make system calls, so free those objects while the stand-ins are
        # still installed.
        _free_objects_of_run(kernel, gc_stats_before)
    if errors:
        raise errors.pop()


def _install_stand_ins(stack: ExitStack, kernel: Kernel, barrier: Barrier) -> None:
    """Cut off the real operating system, and put ``kernel`` in its place. Closing ``stack`` undoes that."""
    # This keeps C code from changing real files and from using real sockets.
    stack.enter_context(barrier.blocking_calls())

    Kernel.current = kernel
    stack.callback(setattr, Kernel, "current", None)

    # Python reports the exceptions of finalizers to this hook. Hide those that occur only because a simulated
    # process has ended.
    previous_hook = sys.unraisablehook
    sys.unraisablehook = partial(_report_unless_dead, previous_hook)
    stack.callback(setattr, sys, "unraisablehook", previous_hook)

    stack.enter_context(_patches().applied())
    stack.enter_context(thread_locks.simulated_locks(kernel))
    stack.enter_context(thread_locks.without_coverage_lock())
    # If the run starts a command, the import system is patched to give it its own modules. Undo that too.
    stack.callback(_FURTHER.undo_patches, kernel)


def _report_unless_dead(report: Callable[[Any], object], unraisable: Any) -> None:
    """Show the error of a finalizer, unless it only results from the end of its process."""
    if finalizers.is_silenced(unraisable.exc_value):
        return
    # ``report`` is the hook of pytest, which under ``-W error`` would fail a program that goes on correctly.
    if current_kernel().is_in_command() or current_kernel().has_had_fault():
        report = sys.__unraisablehook__
    report(unraisable)
    ignored_errors.report("a finalizer", unraisable.exc_value)


def _free_objects_of_run(kernel: Kernel, gc_stats_before: list[dict[str, Any]]) -> None:
    """Drop the run's descriptors, and collect its garbage with the cheapest collection that finds it all.

    Args:
        gc_stats_before: The result of ``gc.get_stats`` at the start of the run, with an item per generation.
    """
    kernel.descriptors.clear()
    kernel.holders.clear()
    if Kernel.is_single_run_process:  # the real process is about to exit
        return
    # The simulator collects only generation 0 during a run, and the survivors move to generation 1. So
    # collecting up to generation 1 normally finds all of the run's garbage. But if the statistics of an older
    # generation have changed, a program has called ``gc.collect``, which has moved objects to generation 2.
    older_generations = slice(1, None)
    has_program_collected = gc.get_stats()[older_generations] != gc_stats_before[older_generations]
    gc.collect(generation=2 if has_program_collected else 1)
