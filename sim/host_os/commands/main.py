"""Start a command in the calling process, as the ``python`` program does.

A *command* is a Python program that a simulated host starts from a command line. All commands run in this one
real interpreter, but each has its own modules, environment and ``sys`` attributes. The ``Switcher`` puts
those in place whenever the command gets to run.
"""

from __future__ import annotations

import builtins
import os
import runpy
import sys
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, Final

import trio

from ...world.host import Process
from ..kernel import current_kernel, current_process
from .command_line import Command, Target, TargetKind
from .import_cache import ImportCache
from .imports import Importer
from .interpreter import Switcher
from .seeded_hash import seeded_hashes
from .sharing import SharedNames

__tracebackhide__ = True  # hide these frames in pytest tracebacks

__all__ = ["Commands", "current_commands", "run_command"]

_STREAM_NAMES: Final = ("stdin", "stdout", "stderr")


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

    @property
    def is_in_command(self) -> bool:
        """Whether the caller runs with the modules of a command."""
        return self._switcher is not None and self._switcher.is_in_command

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
        self._replace_import_system(switcher)
        # Hash objects by the seed instead of by address, so that sets have the same order in a replay.
        self._undo_patches.enter_context(seeded_hashes(switcher))
        self._start_switching(switcher)
        return switcher

    def _replace_import_system(self, switcher: Switcher) -> None:
        """Replace the functions of the import system that differ for commands, until ``close``."""
        importer = Importer(switcher, self.lasting_cache or ImportCache())
        for attribute, stand_in in importer.stand_ins().items():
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

    def close(self) -> None:
        """Restore the real process at the end of the run."""
        self._undo_patches.close()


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
    # The command finds the same packages as the test. A relative entry would mean something else in the
    # command's working directory.
    path_of_test = [entry for entry in sys.path if os.path.isabs(entry)]
    # Keep the system calls below out of a failure report, until ``_start_logging_calls``.
    current_kernel().state().is_starting = True
    # From here on, ``sys`` and ``os.environ`` hold this command's own values, and can be changed freely.
    current_commands().begin(command)
    os.chdir(command.directory)
    _set_standard_streams(open_streams())
    sys.orig_argv = [sys.executable, *_python_arguments(target)]
    sys.path = _python_path(command) + path_of_test

    # ``begin`` has created an empty main module.
    namespace = vars(sys.modules["__main__"])
    namespace["__builtins__"] = builtins
    if target.kind is TargetKind.MODULE:
        _run_module(target, command.directory)
    elif target.kind is TargetKind.CODE:
        _run_code(target, namespace)
    else:
        _run_script(target, namespace)


def _python_path(command: Command) -> list[str]:
    """Return the absolute paths of the directories in a command's variable PYTHONPATH."""
    entries = command.environment.get("PYTHONPATH", "").split(os.pathsep)
    return [os.path.abspath(entry) for entry in entries if entry]


def _python_arguments(target: Target) -> list[str]:
    """Return the arguments with which the ``python`` program would run a target."""
    if target.kind is TargetKind.MODULE:
        return ["-m", target.source, *target.arguments]
    if target.kind is TargetKind.CODE:
        return ["-c", target.source, *target.arguments]
    return [target.source, *target.arguments]


def _set_standard_streams(descriptors: tuple[int, int, int]) -> None:
    """Open ``sys.stdin``, ``sys.stdout`` and ``sys.stderr`` on these descriptors.

    Output is line-buffered (``buffering=1``), so that a kill loses no complete line of the log.
    """
    # From now on, the simulator maps this process's uses of the numbers 0, 1 and 2 to these descriptors.
    current_kernel().state().standard_streams = descriptors
    for name, descriptor in zip(_STREAM_NAMES, descriptors, strict=True):
        mode = "r" if name == "stdin" else "w"
        # These are the error handlers that Python uses for its standard streams in the locale C.UTF-8.
        errors = "backslashreplace" if name == "stderr" else "surrogateescape"
        stream = open(  # noqa: SIM115 - never closed
            descriptor, mode, buffering=1, encoding="utf-8", errors=errors, closefd=False
        )
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)


def _run_module(target: Target, working_directory: str) -> None:
    """Run a module as the main module, as ``python -m NAME`` does."""
    sys.argv = ["-m", *target.arguments]
    sys.path.insert(0, working_directory)
    _start_logging_calls()
    run_module_as_main = vars(runpy)["_run_module_as_main"]  # the private function that ``python -m`` calls
    run_module_as_main(target.source)


def _run_code(target: Target, namespace: dict[str, Any]) -> None:
    """Run source code in the ``namespace`` of the main module, as ``python -c CODE`` does."""
    sys.argv = ["-c", *target.arguments]
    sys.path.insert(0, "")  # the empty entry stands for the working directory
    _start_logging_calls()
    code = compile(target.source, "<string>", "exec", dont_inherit=True)
    exec(code, namespace)


def _run_script(target: Target, namespace: dict[str, Any]) -> None:
    """Run a file in the ``namespace`` of the main module, as ``python PATH`` does."""
    sys.argv = [target.source, *target.arguments]
    path = os.path.abspath(target.source)
    # Like Python, follow symbolic links to find the directory from which the script can import.
    sys.path.insert(0, os.path.dirname(os.path.realpath(path)))
    with open(path, "rb") as file:
        # ``dont_inherit`` keeps this module's ``__future__`` imports from applying to the script.
        code = compile(file.read(), path, "exec", dont_inherit=True)
    namespace["__file__"] = path
    namespace["__cached__"] = None  # a script has no file of cached bytecode
    _start_logging_calls()
    exec(code, namespace)


def _start_logging_calls() -> None:
    """Note that the caller's further system calls are the program's own, which a failure report lists."""
    current_kernel().state().is_starting = False
