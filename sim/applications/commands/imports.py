"""Stand-ins for the parts of the import system that differ for a command.

The top level of a private module is ordinary program code: it can wait, be preempted and be killed. A shared
module is imported with the state of the test, so that it never refers to the modules of one process.

An ``Interpreter`` holds the modules of one command, and the ``Switcher`` puts those of the running process in
place.
"""

from __future__ import annotations

import _imp
import builtins
import ctypes
import hashlib
import importlib._bootstrap
import os
import pkgutil
import re
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from copy import copy
from functools import partial
from importlib.machinery import FileFinder, ModuleSpec, PathFinder, SourceFileLoader
from importlib.metadata import PathDistribution
from importlib.util import spec_from_file_location
from types import CodeType, ModuleType
from typing import Any, Final

from ...engine.escape_guard import harness, refuse
from ...engine.origins import ORIGINS, TESTED, is_standard_library, part_of_importlib, tested_frame
from ...host_os.fs.paths import working_directory
from ...host_os.host_thread import HostThread
from ...host_os.kernel import block, current_kernel
from .host_files import file_of_host, is_directory_of_host, read_file_of_host
from .import_cache import ImportCache
from .interpreter import Interpreter, Switcher
from .libraries import CopyFailed, LibraryCopy, ProcessLibraries
from .sharing import MISSING, Attribute

__tracebackhide__ = True  # hide these frames in pytest tracebacks

_BOOTSTRAP: Final[Any] = importlib._bootstrap
_SHARING_ADVICE: Final = (
    "Each command loads its own copy of the extension module {module}. If that is the cause, let all commands"
    " use one copy, with simulate(shared_packages=[{package!r}])."
)
#: A library that is loaded with one of these flags serves the whole real process.
_PROCESS_WIDE_FLAGS: Final = ctypes.RTLD_GLOBAL | getattr(os, "RTLD_NOLOAD", 0)

_real_import = builtins.__import__
_real_find_and_load = _BOOTSTRAP._find_and_load
_real_lock_unlock_module = _BOOTSTRAP._lock_unlock_module
_real_find_spec = PathFinder.find_spec
_real_read_metadata = PathDistribution.read_text
_real_get_code = SourceFileLoader.get_code
_real_get_data = SourceFileLoader.get_data
_real_path_stats = SourceFileLoader.path_stats
_real_get_importer = pkgutil.get_importer
_real_create_dynamic = _imp.create_dynamic
_real_exec_dynamic = _imp.exec_dynamic
_real_dlopen = vars(ctypes)["_dlopen"]


class Importer:
    """The import system of one run's commands."""

    def __init__(self, switcher: Switcher, cache: ImportCache) -> None:
        self._switcher = switcher
        self._cache = cache
        #: The hooks with which the cache finds modules.
        self._usual_path_hooks = list(sys.path_hooks)
        self._libraries_by_interpreter: dict[Interpreter, ProcessLibraries] = {}

    def stand_ins(self) -> dict[Attribute, Any]:
        """Return the functions to replace while the run has commands, each with its replacement.

        The replacements also receive the calls of the test itself, for which they behave like the originals.
        """

        # These replace methods. Python passes the instance only to a plain function, and not to a bound
        # method such as ``self._get_code``.
        @part_of_importlib
        def get_code(loader: SourceFileLoader, name: str) -> CodeType | None:
            return self._get_code(loader, name)

        @part_of_importlib
        def get_data(loader: SourceFileLoader, path: str) -> bytes:
            if self._is_file_of_host(path):
                return read_file_of_host(_absolute_path(path)) or b""
            return _real_get_data(loader, self._real_path(path))

        @part_of_importlib
        def path_stats(loader: SourceFileLoader, path: str) -> Any:
            if self._is_file_of_host(path):
                raise OSError("the loader then neither reads nor writes a real file of bytecode")
            return _real_path_stats(loader, self._real_path(path))

        def read_metadata(distribution: PathDistribution, name: str) -> str | None:
            return self._read_metadata(distribution, name)

        stand_ins: dict[Attribute, Any] = {
            # importlib's own locks are real, so these two use simulated ones.
            Attribute(_BOOTSTRAP, "_find_and_load"): self._find_and_load,
            Attribute(_BOOTSTRAP, "_lock_unlock_module"): self._await_initialization,
            # These three read the real disk, and cache what they find.
            Attribute(PathFinder, "find_spec"): self._find_spec,
            Attribute(SourceFileLoader, "get_code"): get_code,
            Attribute(PathDistribution, "read_text"): read_metadata,
            # These let a command import the files that its host has written.
            Attribute(SourceFileLoader, "get_data"): get_data,
            Attribute(SourceFileLoader, "path_stats"): path_stats,
            Attribute(pkgutil, "get_importer"): self._switcher.only_in_commands(
                _finder_for, _real_get_importer
            ),
            # Each command loads its own copy of an extension module, and of a bundled library.
            Attribute(_imp, "create_dynamic"): self._create_extension,
            Attribute(_imp, "exec_dynamic"): self._execute_extension,
            Attribute(ctypes, "_dlopen"): self._open_library,
            # Each command would compile the same regular expressions again, so they are cached.
            Attribute(vars(re)["_compiler"], "compile"): self._cache.compile_pattern,
            # Each command has its own time zone.
            Attribute(time, "tzset"): self._switcher.update_zone,
        }
        if current_kernel().shared_packages:
            stand_ins[Attribute(builtins, "__import__")] = self._import
        return stand_ins | self._password_hash_stand_ins() | self._os_stand_ins()

    def _password_hash_stand_ins(self) -> dict[Attribute, Any]:
        """Return cached versions of the password hashes, which are slow and the same in every run."""
        return {
            Attribute(hashlib, name): partial(self._cache.derive_key, getattr(hashlib, name))
            for name in ("pbkdf2_hmac", "scrypt")
            if hasattr(hashlib, name)  # it depends on the build of OpenSSL
        }

    def _os_stand_ins(self) -> dict[Attribute, Any]:
        """Return the stand-ins that keep a command from changing the real process.

        A command has its own ``os.environ``, whose changes must reach only its children. And a fork handler
        cannot be removed, so it would outlast the run.
        """
        for_commands: dict[str, Callable[..., None]] = {
            "putenv": _record_variable,
            "unsetenv": _record_variable,
            "register_at_fork": lambda **_: None,
        }
        return {
            # Windows has no ``register_at_fork``.
            Attribute(os, name): self._switcher.only_in_commands(stand_in, getattr(os, name, stand_in))
            for name, stand_in in for_commands.items()
        }

    # -- modules ----------------------------------------------------------------------------------

    @part_of_importlib
    def _import(
        self, name: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0
    ) -> Any:
        """Stand in for ``__import__``, so that a function in a shared package finds the test's modules."""
        load = partial(_real_import, name, globals, locals, fromlist, level)
        # C code, such as that of ``pickle``, passes an empty list, and then reads ``sys.modules`` itself.
        is_statement = globals and (fromlist is None or fromlist)
        if is_statement and self._is_shared_code(globals):
            package = (globals["__name__"] if level else name).partition(".")[0]
            is_dependency = package not in self._switcher.shared and not is_standard_library(package)
            if is_dependency and package in self._switcher.test.modules and package != "__main__":
                return self._load_for_test(load)
        return load()

    def _is_shared_code(self, namespace: dict[str, Any]) -> bool:
        """Return whether a command runs the test's copy of the third-party module with these globals."""
        name = namespace.get("__name__", "")
        if not self._switcher.is_in_command or ORIGINS[name] != TESTED:
            return False
        return getattr(self._switcher.test.modules.get(name), "__dict__", None) is namespace

    @part_of_importlib
    def _find_and_load(self, name: str, import_: Any, **options: Any) -> Any:
        """Stand in for importlib's function that imports one module, and return the module.

        Args:
            name: The full name of the module.
            import_: importlib's function for importing the parent package.
            options: Those of later versions of Python, which are passed on.
        """
        if not self._switcher.is_in_command:
            return _real_find_and_load(name, import_, **options)
        if self._switcher.is_shared(name):  # the test and all commands use one copy of this module
            return self._import_shared(name, import_, **options)
        # A dependency of a shared package may load its own modules with ``import_module``.
        caller = tested_frame(sys._getframe()).f_globals if import_ is _BOOTSTRAP._gcd_import else {}
        if self._is_shared_code(caller) and caller["__name__"].partition(".")[0] == name.partition(".")[0]:
            return self._load_for_test(partial(_real_find_and_load, name, import_, **options))
        # The command gets its own copy. The rest follows importlib's function, but with a simulated lock.
        with _holding_import_lock(self._switcher.active, name):
            # Another thread may have imported the module while this one waited for the lock.
            module = sys.modules.get(name, MISSING)
            if module is MISSING:
                return _BOOTSTRAP._find_and_load_unlocked(name, import_, **options)
        if module is None:  # such an entry in ``sys.modules`` forbids the import
            raise ModuleNotFoundError(f"import of {name} halted; None in sys.modules", name=name)
        return module

    @part_of_importlib
    def _import_shared(self, name: str, import_: Any, **options: Any) -> Any:
        """Import a module that all commands share with the test, on behalf of the running command.

        The arguments are those of ``_find_and_load``.
        """
        # If this command already has the module, importlib only returns it, so no switch is needed.
        if name in sys.modules:
            return _real_find_and_load(name, import_, **options)
        module = self._load_for_test(partial(_real_find_and_load, name, import_, **options))
        # Note the name, so that the module can be imported in advance for later runs.
        self._cache.added.shared_modules.append(name)
        # So far, the module and those that it has imported are only in the test's ``sys.modules``.
        self._switcher.copy_new_shared_modules()
        return module

    @part_of_importlib
    def _load_for_test(self, load: Callable[[], Any]) -> Any:
        """Import with the test's ``sys.modules``, so that no shared module keeps a command's private ones."""
        command_interpreter = self._switcher.active
        self._switcher.activate(self._switcher.test)
        try:
            return load()
        finally:
            self._switcher.activate(command_interpreter)

    def _await_initialization(self, name: str) -> None:
        """Wait until another thread has finished importing the module ``name``.

        This stands in for importlib's ``_lock_unlock_module``, which Python calls if an import finds a module
        whose top level is still running.
        """
        # A command imports its own copy of each module that it does not share with the test. Those imports
        # take simulated locks, and all others take importlib's real ones.
        is_private_module = self._switcher.is_in_command and not self._switcher.is_shared(name)
        if is_private_module:
            _wait_for_import_lock(self._switcher.active, name)
        else:
            _real_lock_unlock_module(name)

    def _find_spec(self, name: str, path: Sequence[str] | None = None, target: Any = None) -> Any:
        """Stand in for ``PathFinder.find_spec``.

        Each command imports its modules anew, so a cache answers its searches of the real directories. The
        test's own imports use the original function.

        A command also finds the modules that its host has written to the simulated disk. In the same
        directory, such a module hides a real one.
        """
        if not self._switcher.is_in_command:
            return _real_find_spec(name, path, target)
        if path is None:  # a top-level module
            path = sys.path
        directories = [_absolute_path(entry) for entry in path if isinstance(entry, str)]
        for position, directory in enumerate(directories):
            spec_on_host = _find_source_on_host(name, directory)
            if spec_on_host is not None:
                # A real module in an earlier directory takes precedence, but a namespace package does not.
                earlier_spec = self._find_real_spec(name, directories[:position])
                if earlier_spec is not None and earlier_spec.has_location:
                    return earlier_spec
                return spec_on_host
        return self._find_real_spec(name, directories) or _find_namespace_on_host(name, directories)

    def _find_real_spec(self, name: str, directories: list[str]) -> ModuleSpec | None:
        """Search these absolute directories of the real disk for a module."""
        # The cache has the results of the usual hooks. A program can put its own hook first, as a type
        # checker does to change modules while it loads them, and then the cache does not apply.
        has_own_hook = sys.path_hooks[: len(self._usual_path_hooks)] != self._usual_path_hooks
        if has_own_hook:
            with harness():
                return _real_find_spec(name, directories)
        return self._cache.find_spec(name, directories)

    def _is_file_of_host(self, path: str) -> bool:
        """Return whether the caller is a command, and its host has written the file at ``path``."""
        return self._switcher.is_in_command and file_of_host(_absolute_path(os.fspath(path))) is not None

    def _real_path(self, path: str) -> str:
        """Return the path under which the real disk has a file of the caller."""
        return _absolute_path(os.fspath(path)) if self._switcher.is_in_command else path

    @part_of_importlib
    def _get_code(self, loader: SourceFileLoader, name: str) -> CodeType | None:
        """Stand in for ``SourceFileLoader.get_code``. A command gets the compiled code from the cache."""
        # A subclass of the loader may transform the source, so its code is not cached.
        if not self._switcher.is_in_command or type(loader) is not SourceFileLoader:
            return _real_get_code(loader, name)
        # The module may patch the standard library, which all processes share. This flag makes the next
        # switch of processes look for such patches, and hide them from the other processes.
        self._switcher.active.may_have_new_patches = True
        if self._is_file_of_host(loader.path):
            return _real_get_code(loader, name)
        # The cache reads the real disk, where a relative path would start in the wrong directory.
        if not loader.path.startswith("/"):
            loader = SourceFileLoader(name, _absolute_path(loader.path))
        return self._cache.get_code(loader, name)

    def _read_metadata(self, distribution: PathDistribution, name: str) -> str | None:
        """Stand in for ``PathDistribution.read_text``. A command gets the file's text from the cache."""
        if self._switcher.is_in_command:
            return self._cache.read_metadata(distribution, name)
        return _real_read_metadata(distribution, name)

    # -- extension modules ------------------------------------------------------------------------

    @part_of_importlib
    def _create_extension(self, spec: ModuleSpec, *args: Any) -> ModuleType:
        """Stand in for ``_imp.create_dynamic``, which loads an extension module.

        C code keeps its state in static variables, of which a loaded library has only one set. So each
        command loads a copy of the file.
        """
        if not self._switcher.is_in_command:
            return _real_create_dynamic(spec, *args)
        assert spec.origin is not None
        path = _absolute_path(spec.origin)
        spec_of_copy = copy(spec)
        package, _, _ = spec.name.partition(".")
        try:
            with self._choosing_libraries() as libraries:
                library_copy = libraries.copy_of_extension(path)
            spec_of_copy.origin = self._load_copy(library_copy, f"import {spec.name}", package)
        except OSError as error:
            raise ImportError(str(error), name=spec.name, path=spec.origin) from None
        with _advising_to_share_on_error(spec.name):
            module = _real_create_dynamic(spec_of_copy)
        # The file of the copy is already deleted, and packages find their data relative to this path.
        module.__file__ = spec.origin
        return module

    @part_of_importlib
    def _execute_extension(self, module: ModuleType) -> int:
        """Stand in for ``_imp.exec_dynamic``, which initializes a loaded extension module."""
        if not self._switcher.is_in_command:
            return _real_exec_dynamic(module)
        with _advising_to_share_on_error(module.__name__):
            return _real_exec_dynamic(module)

    def _open_library(self, name: Any, mode: int = ctypes.DEFAULT_MODE) -> Any:
        """Stand in for the ``dlopen`` of ``ctypes``. A command gets its own copy of a bundled library."""
        if not self._switcher.is_in_command or not name:  # no name selects the real process's own program
            return _real_dlopen(name, mode)
        path_or_name = os.fsdecode(name)
        if "/" in path_or_name:  # otherwise the linker searches for the name
            path_or_name = _absolute_path(path_or_name)
        if mode & _PROCESS_WIDE_FLAGS:
            return _real_dlopen(path_or_name, mode)
        with self._choosing_libraries() as libraries:
            library_copy = libraries.copy_of_library(path_or_name)
            package = libraries.package_of(path_or_name)
        if library_copy is not None:  # otherwise all processes share the original
            path_or_name = self._load_copy(library_copy, f"ctypes.CDLL({path_or_name!r})", package)
        return _real_dlopen(path_or_name, mode)

    @contextmanager
    def _choosing_libraries(self) -> Iterator[ProcessLibraries]:
        """Provide the libraries of the running command. The body uses the real disk.

        Afterward, add the bundled libraries that could not be copied to the run's untested assumptions.
        """
        interpreter = self._switcher.active
        if interpreter not in self._libraries_by_interpreter:
            libraries = ProcessLibraries(self._cache.libraries, self._switcher.shared)
            self._libraries_by_interpreter[interpreter] = libraries
        libraries = self._libraries_by_interpreter[interpreter]
        libraries.python_path = [_absolute_path(entry) for entry in sys.path if isinstance(entry, str)]
        with harness():
            yield libraries
        assumptions = current_kernel().untested_assumptions
        assumptions.update(f"that commands can share {name}" for name in libraries.uncopied)

    def _load_copy(self, library: LibraryCopy, call: str, package: str | None) -> str:
        """Return the path of a loaded copy. Fail the run if only the original can be loaded.

        Args:
            call: What the program has done, for the message.
            package: The top-level package to which the library belongs, if any.
        """
        try:
            return self._cache.load_library(library)
        except CopyFailed as error:
            problem = f"each command needs its own copy of {library.file}, and this one failed ({error})"
        if package:
            refuse(call, f"{problem}; let all use one copy, with simulate(shared_packages=[{package!r}])")
        refuse(call, f"{problem}; let all use one copy, by moving it out of the directories of sys.path")


def _record_variable(name: Any, value: Any = None, /) -> None:
    """Stand in for a command's ``os.putenv``, and without a value for its ``os.unsetenv``."""
    text = None if value is None else os.fsdecode(value)
    current_kernel().state().changed_variables[os.fsdecode(name)] = text


def _finder_for(directory: Any) -> Any:
    """Stand in for a command's ``pkgutil.get_importer``, with which ``iter_modules`` lists a directory."""
    path = os.fsdecode(directory)
    return FileFinder(path) if is_directory_of_host(_absolute_path(path)) else _real_get_importer(directory)


def _find_source_on_host(name: str, directory: str) -> ModuleSpec | None:
    """Return the spec of a module or package whose source the caller's host has written to a directory."""
    _, _, last_name = name.rpartition(".")
    stem = f"{directory}/{last_name}"
    for file in (f"{stem}/__init__.py", f"{stem}.py"):
        if file_of_host(file) is not None:
            return spec_from_file_location(name, file, loader=SourceFileLoader(name, file))
    return None


def _find_namespace_on_host(name: str, directories: list[str]) -> ModuleSpec | None:
    """Return the spec of a namespace package whose directories the caller's host has created, or None.

    Raises:
        Escape: One of the entries of the path is an archive that the host has written.
    """
    _, _, last_name = name.rpartition(".")
    portions = []
    for directory in directories:
        if file_of_host(directory) is not None:
            refuse(f"import of {name!r}", f"{directory} is an archive on a simulated disk; extract it first")
        portion = f"{directory}/{last_name}"
        if is_directory_of_host(portion):
            portions.append(portion)
    if not portions:
        return None
    spec = ModuleSpec(name, loader=None, is_package=True)
    spec.submodule_search_locations = portions
    return spec


def _absolute_path(entry: str) -> str:
    """Resolve an entry of ``sys.path`` from the simulated working directory, and not from the real one."""
    if entry.startswith("/"):
        return entry
    return os.path.normpath(os.path.join(working_directory().path, entry))


@contextmanager
def _advising_to_share_on_error(module: str) -> Iterator[None]:
    """Add a note about ``shared_packages`` to an exception from the loading of an extension module."""
    try:
        yield
    except Exception as error:
        error.add_note(_SHARING_ADVICE.format(module=module, package=module.partition(".")[0]))
        raise


@contextmanager
def _holding_import_lock(interpreter: Interpreter, name: str) -> Iterator[None]:
    """Hold the simulated import lock of the module ``name`` during the body.

    Python's own import locks are real, so waiting for one would stop the whole simulation. The simulated lock
    is the module's entry in ``interpreter.importer_by_module``.
    """
    _wait_for_import_lock(interpreter, name)
    # In a circular import, the lock is still taken. Like Python, continue without it.
    if name in interpreter.importer_by_module:
        yield
        return
    kernel = current_kernel()
    interpreter.importer_by_module[name] = kernel.running_thread
    try:
        # A run has a budget of profile events for finding preemption sites, and an import would use it up. So
        # during the import, preempt the thread only at system calls.
        with kernel.preemptor.preempting_only_at_calls(kernel.running_thread):
            yield
    finally:
        del interpreter.importer_by_module[name]
        interpreter.import_ended.fire()


def _wait_for_import_lock(interpreter: Interpreter, name: str) -> None:
    """Block the calling thread until no other thread is importing the module ``name``.

    Like Python, return immediately if waiting would be a deadlock, as in a circular import.
    """

    def is_lock_free() -> bool:
        return name not in interpreter.importer_by_module

    caller = current_kernel().running_thread
    if is_lock_free():
        return
    if caller is None:  # the caller is a Trio task, which cannot block
        return
    if _would_deadlock(interpreter, name, caller):
        return
    # With this record, other threads can detect that their own wait would be a deadlock.
    interpreter.awaited_module_by_thread[caller] = name
    try:
        no_timeout = None
        block("import", is_lock_free, no_timeout, interpreter.import_ended, ends_step=False)
    finally:
        del interpreter.awaited_module_by_thread[caller]


def _would_deadlock(interpreter: Interpreter, name: str, thread: HostThread) -> bool:
    """Return whether ``thread`` would wait for itself if it waited for the import of the module ``name``.

    This follows a chain: from the module to the thread that imports it, from there to the module for which
    that thread waits, and so on. The result is True if the chain reaches ``thread``.
    """
    awaited_module: str | None = name
    # Take at most one step per import in progress. A longer chain would be a cycle of other threads.
    for _ in range(len(interpreter.importer_by_module)):
        # The chain ends at a thread that waits for no module, or for one whose import has ended.
        if awaited_module not in interpreter.importer_by_module:
            return False
        importer = interpreter.importer_by_module[awaited_module]
        if importer is thread:
            return True
        awaited_module = interpreter.awaited_module_by_thread.get(importer)
    return False
