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
        #: None until the first command starts.
        self._switcher: Switcher | None = None
        #: What each process that runs a command has started with.
        self.started: dict[Process, Command] = {}
        #: Undoes the replacements.
        self._restore = ExitStack()

    @property
    def is_in_command(self) -> bool:
        """Whether the caller runs with the modules of a command."""
        return self._switcher is not None and self._switcher.is_in_command

    def begin(self, command: Command) -> None:
        """Give the calling process its own modules and environment."""
        if self._switcher is None:
            self._switcher = self._install()
        current_kernel().state().runs_command = True
        current_kernel().state().arguments = command.arguments
        self.started[current_process()] = command
        self._switcher.add(current_process(), command.environment)

    def _install(self) -> Switcher:
        """Replace the parts of Python that commands need for their own modules. ``close`` undoes that."""
        kernel = current_kernel()
        switcher = Switcher(SharedNames(kernel.shared_packages))
        # The simulator cannot check that sharing these packages is safe, so the summary of a search lists
        # that among its assumptions.
        kernel.trusted.update(f"that commands can share {name}" for name in kernel.shared_packages)
        # Replace functions of the import system. ``_restore`` puts each original back.
        importer = Importer(switcher, self.lasting_cache or ImportCache())
        for attribute, stand_in in importer.stand_ins().items():
            self._restore.callback(attribute.set, attribute.get())
            attribute.set(stand_in)
        # Hash objects by the seed instead of by address, so that sets have the same order in a replay.
        self._restore.enter_context(seeded_hashes(switcher))
        # Trio calls an instrument before each step of a task, so the switcher can put the state of that
        # task's process in place. Callbacks run in reverse order: the switching stops before ``finish``
        # restores the state of the test.
        trio.lowlevel.add_instrument(switcher)
        self._restore.callback(switcher.finish)
        self._restore.callback(trio.lowlevel.remove_instrument, switcher)
        # The kernel sometimes runs a thread outside the step of its own task, and must then switch itself.
        kernel.switch_to = switcher.switch_to
        return switcher

    def close(self) -> None:
        """Restore the real process at the end of the run."""
        self._restore.close()


def current_commands() -> Commands:
    """Return the ``Commands`` of the run in progress."""
    return current_kernel().singleton(Commands)


def run_command(command: Command, target: Target, open_streams: Callable[[], tuple[int, int, int]]) -> None:
    """Run a command's main module. The caller must be the main thread of a new process.

    Args:
        open_streams: Returns the descriptors for standard input, output and error.

    Raises:
        BaseException: Whatever the program raises, including ``SystemExit``.
    """
    # The command finds the same packages as the test. A relative entry would mean something else in the
    # command's working directory.
    inherited_path = [entry for entry in sys.path if os.path.isabs(entry)]
    state = current_kernel().state()
    # The calls of this preparation are not the program's, so the call log omits them while this is set.
    state.is_starting = True
    # From here on, ``sys`` and ``os.environ`` hold this command's own values, and can be changed freely.
    current_commands().begin(command)
    os.chdir(command.directory)
    _set_standard_streams(open_streams())
    sys.orig_argv = [sys.executable, *_python_arguments(target)]
    python_path = command.environment.get("PYTHONPATH", "").split(os.pathsep)
    sys.path = [os.path.abspath(entry) for entry in python_path if entry] + inherited_path
    # ``begin`` has created an empty main module. Below, ``sys.argv[0]`` and ``sys.path[0]`` get the values
    # that Python gives them for each kind of target.
    namespace = vars(sys.modules["__main__"])
    namespace["__builtins__"] = builtins
    if target.kind is TargetKind.MODULE:
        sys.argv = ["-m", *target.arguments]
        sys.path.insert(0, command.directory)
        state.is_starting = False
        run_module_as_main = vars(runpy)["_run_module_as_main"]  # what ``python -m`` calls
        run_module_as_main(target.source)
    elif target.kind is TargetKind.CODE:
        sys.argv = ["-c", *target.arguments]
        sys.path.insert(0, "")
        state.is_starting = False
        code = compile(target.source, "<string>", "exec", dont_inherit=True)
        exec(code, namespace)
    else:
        sys.argv = [target.source, *target.arguments]
        _run_script(os.path.abspath(target.source), namespace)


def _python_arguments(target: Target) -> list[str]:
    """Return the arguments with which the ``python`` program would run a target."""
    if target.kind is TargetKind.MODULE:
        return ["-m", target.source, *target.arguments]
    if target.kind is TargetKind.CODE:
        return ["-c", target.source, *target.arguments]
    return [target.source, *target.arguments]


def _set_standard_streams(descriptors: tuple[int, int, int]) -> None:
    """Open ``sys.stdin``, ``sys.stdout`` and ``sys.stderr`` on these descriptors.

    Output is line-buffered, so that a kill loses no complete line of the log.
    """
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


def _run_script(path: str, namespace: dict[str, Any]) -> None:
    """Run a file in the ``namespace`` of the main module, as ``python PATH`` does."""
    # Like Python, follow symbolic links to find the directory from which the script can import.
    sys.path.insert(0, os.path.dirname(os.path.realpath(path)))
    with open(path, "rb") as file:
        code = compile(file.read(), path, "exec", dont_inherit=True)
    namespace["__file__"] = path
    namespace["__cached__"] = None
    # From here on, calls are the program's own, and appear in the call log.
    current_kernel().state().is_starting = False
    exec(code, namespace)
