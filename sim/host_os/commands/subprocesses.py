"""Stand-ins for the calls that start a program. The rest of ``subprocess`` runs as it is.

A *command* is a Python program that a simulated host starts from a command line. It has its own modules and
standard streams. A program that the test starts as a function has neither. ``refuse`` and ``_reject`` fail
the run because of a call that cannot be simulated.
"""

from __future__ import annotations

import errno
import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from typing import Any, Final, NoReturn

from tercet.net.common.portable import require_unix

from ...engine.escape_guard import is_importing, refuse
from ..io import descriptors
from ..kernel import FIRST_DESCRIPTOR, current_kernel, current_process, os_error
from .children import INHERITED, exit_now, log_event, start_child
from .command_line import Command, NotPython, Target, TargetKind, find_target, parse_command
from .fork_hints import HINTS

__tracebackhide__ = True  # hide these frames in pytest tracebacks

__all__ = ["execute", "execute_child", "system"]

#: Applications query these for a version or the machine, and must cope with a container that lacks them.
_NOT_INSTALLED: Final = frozenset(
    {
        "git",
        "hg",
        "svn",
        "bzr",
        "uname",
        "hostname",
        "lsb_release",
        "ldconfig",
        "file",
        "nvidia-smi",
    }
)
#: The numbers of SIGHUP, SIGINT, SIGQUIT, SIGUSR1, SIGUSR2, SIGALRM and SIGTERM on Linux.
_FORWARDED_SIGNALS: Final = (1, 2, 3, 10, 12, 14, 15)
_COMMAND_NOT_FOUND: Final = (
    "import sys; print(f'sh: {sys.argv[1]}: not found', file=sys.stderr); sys.exit(127)"
)


def execute_child(
    popen: Any,
    args: Any,
    executable: Any,
    preexec_fn: Any,
    close_fds: bool,
    pass_fds: Sequence[int],
    cwd: Any,
    env: Mapping[Any, Any] | None,
    _startupinfo: object,
    _creationflags: object,
    shell: bool,
    child_stdin: int,
    parent_stdin: int,
    parent_stdout: int,
    child_stdout: int,
    parent_stderr: int,
    child_stderr: int,
    _restore_signals: bool,
    gid: int | None,
    _extra_groups: object,
    uid: int | None,
    umask: int,
    starts_session: bool,
    group: int,
) -> None:
    """Stand in for ``Popen._execute_child``, which forks and executes the program.

    The parameters are that method's. The six descriptors are the ends of the pipes for the standard streams.
    For them, ``umask`` and ``group``, -1 means that the caller has given none.
    """
    require_unix("a simulated child process")
    # Find out what to run.
    given = [args] if isinstance(args, str | bytes | os.PathLike) else args
    words = [os.fsdecode(word) for word in given]
    if executable is not None and not shell:
        words[0] = os.fsdecode(executable)
    command = Command(tuple(words), _environment(env), _working_directory(cwd))
    # The top level of a shared module runs only once, so only the first run would have this child.
    if is_importing():
        _reject(words[0], "all processes and runs share this module, so import it before the run")
    try:
        if shell:
            command, target = _resolve_line(command)
        else:
            target = _resolve(command)
    except ValueError as error:
        _reject(words[0], str(error))
    if uid not in (None, os.getuid()) or gid not in (None, os.getgid()):
        _reject(words[0], "all programs run as the user of the test")
    if preexec_fn not in (None, os.setsid, os.setpgrp):
        _reject(words[0], "preexec_fn needs fork; use start_new_session, process_group or umask")

    # Start the child. In a command, the numbers 0, 1 and 2 stand for other, simulated descriptors.
    inherited = list(map(descriptors.resolve_standard, pass_fds))
    if not close_fds:
        inherited += _inheritable()
    streams = (_stream(child_stdin), _stream(child_stdout), _stream(child_stderr))
    child = start_child(command, target, target.name, inherited, streams)
    # The child has not run yet, so it is not too late for what ``Popen`` does between fork and exec.
    state = current_kernel().state(child)
    if umask >= 0:
        state.umask = umask
    if starts_session or preexec_fn is os.setsid:
        state.group = state.session = child.pid
    elif group > 0:
        state.group = group
    elif group == 0 or preexec_fn is not None:  # ``os.setpgrp`` also makes it the leader of a new group
        state.group = child.pid
    # Leave ``popen`` as the real method does. The parent closes its copies of the child's ends of the pipes.
    popen.pid = child.pid
    popen._child_created = True
    popen._close_pipe_fds(child_stdin, parent_stdin, parent_stdout, child_stdout, parent_stderr, child_stderr)


def system(command: str | bytes) -> int:
    """Stand in for ``os.system``."""
    code = subprocess.call(command, shell=True, close_fds=False)
    # The result is a wait status: the number of the fatal signal, or the exit status in the second byte.
    if code < 0:
        return -code
    return code << 8


def execute(path: Any, argv: Sequence[Any], env: Mapping[Any, Any] | None = None) -> NoReturn:
    """Stand in for ``os.execv`` and ``os.execve``.

    A simulated process cannot replace its program. So the caller starts the program as a child, forwards
    signals to it, and then ends in the same way as the child.
    """
    kernel = current_kernel()
    state = kernel.state()
    os.stat(path)  # raises if it is missing, so that ``execvp`` tries the next directory of PATH
    # The path replaces ``argv[0]``, because the first word of a ``Command`` selects its program.
    words = [os.fsdecode(word) for word in (os.path.abspath(path), *argv[1:])]
    call = f"os.execv({words[0]!r})"
    # A real exec ends the other threads. Here they would keep running in the caller.
    if not state.runs_command or len(state.threads) > 1:
        refuse(call, "only a command with one thread can call it; use subprocess")
    command = Command(tuple(words), _environment(env), os.getcwd())
    try:
        target = _resolve(command)
    except ValueError as error:
        refuse(call, str(error))
    child = start_child(command, target, target.name, _inheritable())
    # The child has its own copies. Ours would keep pipes and sockets open after it has closed them.
    for descriptor in kernel.descriptors_of(current_process()):
        kernel.close(descriptor)

    # Others still send their signals to this process. From now on it only forwards them, and the old
    # program's handler of SIGCHLD must not run when the child ends.
    state.blocked_signals = set()
    for signal_number in _FORWARDED_SIGNALS:
        state.signal_handlers[signal_number] = lambda caught, _: os.kill(child.pid, caught)
    state.signal_handlers.pop(signal.SIGCHLD, None)

    _, wait_status = os.waitpid(child.pid, 0)
    code = os.waitstatus_to_exitcode(wait_status)
    if code < 0:  # a signal has killed the child
        kernel.sim.end_process(current_process(), child.fatal_signal)
    exit_now(code)


def _inheritable() -> list[int]:
    """Return the caller's descriptors that lack the flag close-on-exec."""
    kernel = current_kernel()
    return [number for number in kernel.descriptors_of(current_process()) if number in kernel.inheritable]


def _environment(variables: Mapping[Any, Any] | None) -> dict[str, str]:
    """Return a child's environment as strings. None stands for the caller's."""
    if variables is None:
        variables = os.environ
    return {os.fsdecode(name): os.fsdecode(value) for name, value in variables.items()}


def _reject(program: str, reason: str) -> NoReturn:
    refuse(f"subprocess.Popen({program!r})", reason)


def _working_directory(cwd: Any) -> str:
    if cwd is None:
        return os.getcwd()
    if not os.path.isdir(cwd):
        raise os_error(errno.ENOTDIR if os.path.exists(cwd) else errno.ENOENT, cwd)
    return os.path.abspath(os.fsdecode(cwd))


def _stream(descriptor: int) -> int:
    """Return the simulated descriptor for a child's standard stream, or ``INHERITED``.

    Args:
        descriptor: The parent's descriptor that ``Popen`` has chosen for the stream, or ``INHERITED`` for
            none.
    """
    descriptor = descriptors.resolve_standard(descriptor)
    # Simulated descriptors have the numbers from ``FIRST_DESCRIPTOR``, and real ones are below it.
    if descriptor == INHERITED or descriptor >= FIRST_DESCRIPTOR:
        return descriptor
    # The descriptor is real, because the parent is a function and not a command. A child cannot use a real
    # file, so only a standard stream is accepted, and the child treats it as if none had been given.
    if descriptor != 0:  # standard input needs no check
        descriptors.require_standard_stream("subprocess.Popen", descriptor)
    return INHERITED


def _resolve(command: Command) -> Target:
    """Return the code that a command runs.

    Raises:
        FileNotFoundError: The program is missing. The error is the one of Linux.
        ValueError: The program cannot be simulated.
    """
    program = command.arguments[0]
    name = os.path.basename(program)
    # Applications run tools such as git to learn a version, and cope if those are missing. So these tools
    # appear to be missing, whereas any other program that is not written in Python is an error.
    if name in _NOT_INSTALLED:
        log_event(f"{current_process().name} cannot start {name}, which a simulated host does not have")
        raise os_error(errno.ENOENT, program)
    try:
        return find_target(command)
    except FileNotFoundError:
        raise os_error(errno.ENOENT, program) from None
    except NotPython as error:
        hint = HINTS.get(name, "if the application can do without it, give its host a PATH that lacks it")
        raise NotPython(f"{error}; {hint}") from None


def _resolve_line(command: Command) -> tuple[Command, Target]:
    """Parse the shell line in the first argument. Return the resulting command, and the code that it runs."""
    line = command.arguments[0]
    words = line.split()
    if words and words[0] in _NOT_INSTALLED:
        line = words[0]  # the rest may have a redirection, which ``parse_command`` would reject
    command = parse_command(line, command.environment, command.directory)
    try:
        return command, _resolve(command)
    except FileNotFoundError:  # the shell starts nevertheless, prints an error and exits
        return command, Target(TargetKind.CODE, _COMMAND_NOT_FOUND, command.arguments[:1])
