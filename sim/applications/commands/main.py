"""Start a command in the calling process, as the ``python`` program does.

All commands run in this one real interpreter, but each has its own modules, environment and ``sys``
attributes. The ``Switcher`` puts those in place whenever the command gets to run.
"""

from __future__ import annotations

import _imp
import builtins
import io
import os
import runpy
import sys
import traceback
import zipfile
from collections.abc import Callable
from contextlib import ExitStack, suppress
from enum import Enum, auto
from importlib.machinery import BuiltinImporter, SourceFileLoader
from typing import Any, Final

import trio

from ...engine.escape_guard import harness
from ...engine.origins import is_tercet
from ...host_os.kernel import current_kernel, current_process
from ...world.host import Process
from . import startup
from .command_line import Command, Target, TargetKind
from .import_cache import ImportCache
from .imports import Importer
from .interpreter import Switcher
from .seeded_hash import seeded_hashes
from .settings import DEFAULT_RECURSION_LIMIT, Settings
from .sharing import SharedNames

__tracebackhide__ = True  # hide these frames in pytest tracebacks

#: Python imports these from files before it looks at the directory of the program.
_IMPORTED_AT_STARTUP: Final = ("encodings", "importlib")
_CANNOT_OPEN_STATUS: Final = 2


class _Imported(Enum):
    """The kinds of program that Python imports, instead of reading their source from one file."""

    MODULE = auto()  # ``python -m``
    DIRECTORY_OR_ARCHIVE = auto()  # it contains a ``__main__.py``


class Commands:
    """The support for commands in one run. Nothing is replaced until the first one starts."""

    #: The cache for all runs. Only an interpreter that forks its runs sets it: elsewhere, the files may
    #: change between two runs.
    lasting_cache: ImportCache | None = None

    def __init__(self) -> None:
        #: Puts the modules of a process in place whenever it runs. None until the first command starts.
        self._switcher: Switcher | None = None
        #: What each process that runs a command has started with.
        self.command_by_process: dict[Process, Command] = {}
        #: Restores the parts of Python, such as the import system, that ``_patch_python`` has replaced.
        self._undo_patches = ExitStack()

    def begin(self, command: Command) -> None:
        """Prepare the calling process to run a command line: give it its own modules and environment."""
        # The switcher puts a process's modules and environment in place whenever that process runs. Python is
        # patched for that only when the run's first command begins.
        if self._switcher is None:
            self._switcher = self._patch_python()
        state = current_kernel().state()
        state.runs_command = True
        state.arguments = command.arguments  # the simulated /proc shows them
        self.command_by_process[current_process()] = command
        self._switcher.add_and_activate(current_process(), command.environment)
        sys.setrecursionlimit(DEFAULT_RECURSION_LIMIT)

    def hide_patches_of_caller(self) -> None:
        """Make the next switch look for the calling command's patches of the standard library."""
        if self._switcher is not None and self._switcher.is_in_command:
            self._switcher.active.may_have_new_patches = True

    def prefer_to_standard_library(self, directories: list[str]) -> None:
        """Let the modules in these real directories hide the shared ones, for the calling command."""
        assert self._switcher is not None
        with harness():
            names = frozenset(name for directory in directories for name in _standard_names_in(directory))
        if names:
            self._switcher.shadow(names)

    def _patch_python(self) -> Switcher:
        """Patch Python so that each command can have its own modules. ``close`` undoes all of this.

        Returns:
            The object that puts the modules of a process in place whenever that process runs.
        """
        kernel = current_kernel()
        switcher = Switcher(SharedNames(kernel.shared_packages))
        # The simulator cannot check that sharing these packages is safe, so the test's summary says so.
        kernel.untested_assumptions.update(
            f"that commands can share {name}" for name in kernel.shared_packages
        )
        self._install_stand_ins(switcher)
        # Hash objects by the seed instead of by address, so that sets have the same order in a replay.
        self._undo_patches.enter_context(seeded_hashes(switcher))
        self._start_switching(switcher)
        return switcher

    def _install_stand_ins(self, switcher: Switcher) -> None:
        """Replace the functions for imports and settings that differ for commands, until ``close``."""
        importer = Importer(switcher, self.lasting_cache or ImportCache())
        stand_ins = importer.stand_ins() | Settings(switcher).stand_ins()
        for attribute, stand_in in stand_ins.items():
            original = attribute.get()
            self._undo_patches.callback(attribute.set, original)
            attribute.set(stand_in)

    def _start_switching(self, switcher: Switcher) -> None:
        """Have ``switcher`` called whenever another process is about to run, until ``close``."""
        # Trio calls an instrument before each step of a task.
        trio.lowlevel.add_instrument(switcher)
        # These run in reverse order: the switching stops before ``finish`` restores the state of the test.
        self._undo_patches.callback(switcher.finish)
        self._undo_patches.callback(trio.lowlevel.remove_instrument, switcher)
        # A task that needs a lock can resume the thread that holds it (``HostThread.hurry``). Trio does not
        # see that switch, so the kernel reports it.
        current_kernel().activate_modules_of = switcher.switch_to
        current_kernel().is_in_command = lambda: switcher.is_in_command

    def close(self) -> None:
        """Restore the real process at the end of the run."""
        self._undo_patches.close()


def _standard_names_in(directory: str) -> list[str]:
    """Return the modules and packages in a directory that Python would import instead of standard ones."""
    try:
        entries = os.listdir(directory)
    except OSError:
        return []
    names = []
    for entry in entries:
        name = entry.removesuffix(".py")
        if name not in sys.stdlib_module_names or name in _IMPORTED_AT_STARTUP:
            continue
        # Python finds built-in and frozen modules before it searches any directory.
        is_in_interpreter = name in sys.builtin_module_names or _imp.is_frozen(name)
        is_module = entry.endswith(".py")
        is_module_or_package = is_module or os.path.exists(os.path.join(directory, entry, "__init__.py"))
        if is_module_or_package and not is_in_interpreter:
            names.append(name)
    return names


def current_commands() -> Commands:
    """Return the ``Commands`` of the run in progress."""
    return current_kernel().singleton(Commands)


def run_command(command: Command, target: Target, open_streams: Callable[[], tuple[int, int, int]]) -> None:
    """Run a command as the ``python`` program would. The caller must be the main thread of a new process.

    Args:
        command: The arguments, environment and working directory of the process.
        target: The module, code or script to run.
        open_streams: Returns the descriptors for standard input, output and error.

    Raises:
        BaseException: Whatever the program raises, including ``SystemExit``.
    """
    kernel = current_kernel()
    # A run has a budget of profile events for finding preemption sites, and the start would use it up.
    with kernel.preemptor.preempting_only_at_calls(kernel.running_thread):
        program = _start_python(command, target, open_streams)

    run_module_as_main = vars(runpy)["_run_module_as_main"]  # the private function that ``python -m`` calls
    if program is _Imported.MODULE:
        run_module_as_main(target.source)
    elif program is _Imported.DIRECTORY_OR_ARCHIVE:
        run_module_as_main("__main__", alter_argv=False)
    else:
        _run_source(target, program, vars(sys.modules["__main__"]))


def _start_python(
    command: Command, target: Target, open_streams: Callable[[], tuple[int, int, int]]
) -> str | bytes | _Imported:
    """Do all that Python does before it runs the main module. Return its source, or how to import it."""
    kernel = current_kernel()
    path_of_test = list(sys.path)  # the command finds the same packages as the test
    # Keep the system calls below out of a failure report. They are not the program's own.
    kernel.state().is_starting = True
    # From here on, ``sys`` and ``os.environ`` hold this command's own values, and can be changed freely.
    current_commands().begin(command)
    os.chdir(command.directory)
    startup.open_streams(open_streams(), target.options)
    startup.apply_options(target.options)
    _set_arguments(target)
    sys.path = startup.module_search_path(target.options, path_of_test)
    first_entry = _first_path_entry(target, command.directory)
    program = _read_program(target)
    _initialize_main_module()
    kernel.state().is_starting = False

    startup.import_site(target.options)
    if program is _Imported.DIRECTORY_OR_ARCHIVE:
        sys.path.insert(0, os.path.abspath(target.source))
    elif "P" not in target.options.letters:  # -P keeps this entry off the path
        sys.path.insert(0, first_entry)
    _let_own_modules_hide_standard_ones(command, path_of_test, first_entry)
    current_commands().hide_patches_of_caller()  # the main module is not imported, but can patch too
    return program


def _set_arguments(target: Target) -> None:
    """Set ``sys.argv`` and ``sys.orig_argv`` as Python does before it runs the main module."""
    sys.orig_argv = [sys.executable, *target.python_arguments]
    first_argument = {TargetKind.MODULE: "-m", TargetKind.CODE: "-c"}.get(target.kind, target.source)
    sys.argv = [first_argument, *target.arguments]


def _let_own_modules_hide_standard_ones(command: Command, path_of_test: list[str], first_entry: str) -> None:
    """Make a module in one of the command's own directories hide a standard one, as in a real Python.

    Those directories are the entries that the command has added to the test's ``sys.path``, and
    ``first_entry``, the directory of the program, even if the test has it too.
    """
    own_entries = [entry for entry in sys.path if entry not in path_of_test or entry == first_entry]
    directories = [entry or command.directory for entry in own_entries]  # "" is the working directory
    current_commands().prefer_to_standard_library(directories)


def _first_path_entry(target: Target, working_directory: str) -> str:
    """Return the entry that Python puts at the start of ``sys.path``."""
    if target.kind is TargetKind.MODULE:
        return working_directory
    if target.kind is TargetKind.SCRIPT:
        # Like Python, follow symbolic links to find the directory from which the script can import.
        return os.path.dirname(os.path.realpath(os.path.abspath(target.source)))
    return ""  # the working directory, even after it has changed


def _read_program(target: Target) -> str | bytes | _Imported:
    """Return the source of the main module, or how to import it. Like Python, exit if it is unreadable."""
    if target.kind is TargetKind.MODULE:
        return _Imported.MODULE
    if target.kind is TargetKind.CODE:
        return target.source
    if target.kind is TargetKind.STANDARD_INPUT:
        return sys.stdin.buffer.read()
    path = os.path.abspath(target.source)
    try:
        with open(path, "rb") as file:
            source = file.read()
    except IsADirectoryError:
        return _Imported.DIRECTORY_OR_ARCHIVE
    except OSError as error:
        reason = f"[Errno {error.errno}] {error.strerror}"
        print(f"{sys.executable}: can't open file {path!r}: {reason}", file=sys.stderr)
        raise SystemExit(_CANNOT_OPEN_STATUS) from None
    if zipfile.is_zipfile(io.BytesIO(source)):
        return _Imported.DIRECTORY_OR_ARCHIVE
    return source


def _initialize_main_module() -> None:
    """Give the empty main module of the calling command its first attributes."""
    namespace = vars(sys.modules["__main__"])
    namespace["__builtins__"] = builtins
    namespace["__loader__"] = BuiltinImporter
    if sys.version_info < (3, 14):
        namespace["__annotations__"] = {}


def _run_source(target: Target, source: str | bytes, namespace: dict[str, Any]) -> None:
    """Run a script, the code of ``-c`` or that from standard input in the main module's ``namespace``."""
    if target.kind is TargetKind.CODE:
        file = "<string>"
    else:
        file = "<stdin>"
        if target.kind is TargetKind.SCRIPT:
            file = os.path.abspath(target.source)
            namespace["__loader__"] = SourceFileLoader("__main__", file)
        namespace["__file__"] = file
        if sys.version_info < (3, 15):
            namespace["__cached__"] = None  # a script has no file of cached bytecode
    # ``dont_inherit`` keeps this module's ``__future__`` imports from applying to the program.
    exec(compile(source, file, "exec", dont_inherit=True), namespace)


def print_exit_message(request: SystemExit) -> None:
    """Print the text of ``sys.exit("text")`` to the calling command's standard error, as Python does."""
    if request.code is not None and not isinstance(request.code, int):
        with suppress(Exception):  # standard error can be a broken pipe
            print(request.code, file=sys.stderr)


def print_uncaught_error(error: BaseException) -> None:
    """Pass the error that has ended the calling command's main module to ``sys.excepthook``."""
    # Skip the outermost frames, which are Tercet's and have only started the program.
    whole_traceback = error.__traceback__
    program_traceback = whole_traceback
    while program_traceback is not None and is_tercet(program_traceback.tb_frame.f_globals.get("__name__")):
        program_traceback = program_traceback.tb_next
    # The built-in hook would read the source lines in C, without the simulator.
    hook: Any = traceback.print_exception if sys.excepthook is sys.__excepthook__ else sys.excepthook
    with suppress(Exception):  # standard error can be a broken pipe
        hook(type(error), error.with_traceback(program_traceback), program_traceback)
    error.with_traceback(whole_traceback)  # the caller may go on to raise the error in the test
