"""Stand-ins for the calls that start a program. The rest of ``subprocess`` runs as it is.

A command has its own modules and standard streams. A program that the test starts as a function has neither.
``refuse`` fails the run because of a call that cannot be simulated.
"""

from __future__ import annotations

import errno
import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from typing import Any, Final, NoReturn

from ...engine.escape_guard import is_importing, refuse
from ...host_os.io import descriptors
from ...host_os.kernel import FIRST_DESCRIPTOR, current_kernel, current_process, os_error
from ...host_os.process.shutdown import os_exit
from ...world.host import Process
from .children import INHERITED, log_event, start_child
from .command_line import Command, NotPython, Target, find_target, is_executable, parse_command
from .fork_hints import HINTS

__tracebackhide__ = True  # hide these frames in pytest tracebacks

#: Applications query these for a version or the machine, and must cope with a container that lacks them.
_TOOLS_REPORTED_MISSING: Final = frozenset(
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
_COMMAND_NOT_FOUND_CODE: Final = (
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
    """Stand in for ``Popen._execute_child``, and start the program as a simulated process.

    The parameters are that method's. The six descriptors are the ends of the pipes for the standard streams.
    In these six, in ``umask`` and in ``group``, the value -1 means that the caller has given none.
    """
    words = _words_of(args)
    if executable is not None and not shell:
        words[0] = os.fsdecode(executable)
    requested = Command(tuple(words), _child_environment(env), _child_directory(cwd))
    command, target = _resolve_for_popen(requested, shell=shell)
    _reject_unsupported_options(words[0], uid, gid, preexec_fn)

    # A command's standard streams are simulated descriptors with higher numbers. Map 0, 1 and 2 to those.
    inherited = [descriptors.resolve_standard(number) for number in pass_fds]
    if not close_fds:
        inherited += _inheritable_descriptors()
    streams = (_child_stream(child_stdin), _child_stream(child_stdout), _child_stream(child_stderr))
    child = start_child(command, target, target.name, inherited, streams)

    # The child has not run yet, so it is not too late for what ``Popen`` does between fork and exec.
    if umask >= 0:
        current_kernel().state(child).umask = umask
    _set_process_group(child, starts_session, group, preexec_fn)

    # Set the attributes that the real method sets. Then close the parent's copies of the child's ends of the
    # pipes, as it does too.
    popen.pid = child.pid
    popen._child_created = True
    popen._close_pipe_fds(child_stdin, parent_stdin, parent_stdout, child_stdout, parent_stderr, child_stderr)


def _words_of(args: Any) -> list[str]:
    """Convert the first argument of ``Popen``, a single word or a sequence of words, to a list of strings."""
    if isinstance(args, str | bytes | os.PathLike):
        return [os.fsdecode(args)]
    return [os.fsdecode(word) for word in args]


def _resolve_for_popen(command: Command, *, shell: bool) -> tuple[Command, Target]:
    """Return the command to start for a call of ``Popen``, and the Python code that it runs.

    With ``shell``, the first argument of ``command`` is a line of the shell, which is parsed here.

    Raises:
        FileNotFoundError: The program is missing.
        Escape: The program cannot be simulated.
    """
    program = command.arguments[0]
    # The caller may be the top-level code of a module that all runs share. Python imports such a module only
    # once, so only the first run would start this child, and the run could not be replayed.
    if is_importing():
        _reject_popen(program, "all processes and runs share this module, so import it before the run")
    try:
        if shell:
            return _resolve_shell_line(command)
        return command, _find_child_target(command)
    except ValueError as error:
        _reject_popen(program, str(error))


def _reject_unsupported_options(program: str, uid: int | None, gid: int | None, preexec_fn: Any) -> None:
    """Fail the run if ``Popen`` would have to change the user or group, or to run code after a fork."""
    if uid not in (None, os.getuid()) or gid not in (None, os.getgid()):
        _reject_popen(program, "all programs run as the user of the test")
    # ``_set_process_group`` imitates these two functions.
    if preexec_fn not in (None, os.setsid, os.setpgrp):
        _reject_popen(program, "preexec_fn needs fork; use start_new_session, process_group or umask")


def _set_process_group(child: Process, starts_session: bool, group: int, preexec_fn: Any) -> None:
    """Move a new child to the session and the process group that the options of ``Popen`` select.

    Args:
        starts_session: The option ``start_new_session``.
        group: The ID of the group to join, 0 for a new group, or -1 to stay in the parent's.
        preexec_fn: ``os.setsid`` for a new session, ``os.setpgrp`` for a new group, or None.
    """
    state = current_kernel().state(child)
    # The ID of a new session or group is the PID of its first process.
    if starts_session or preexec_fn is os.setsid:
        state.session = child.pid
        state.group = child.pid
    elif group > 0:
        state.group = group
    elif group == 0 or preexec_fn is not None:  # the only other function allowed is ``os.setpgrp``
        state.group = child.pid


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
    has_other_threads = len(state.threads) > 1
    if not state.runs_command or has_other_threads:
        refuse(call, "only a command with one thread can call it; use subprocess")
    command = Command(tuple(words), _child_environment(env), os.getcwd())
    try:
        target = _find_child_target(command)
    except ValueError as error:
        refuse(call, str(error))

    child = start_child(command, target, target.name, _inheritable_descriptors())
    # The child has its own descriptors. Ours would keep pipes and sockets open after it has closed them.
    for descriptor in kernel.descriptors_of(current_process()):
        kernel.close(descriptor)
    _forward_signals_to(child)
    _wait_and_exit_like(child)


def _forward_signals_to(child: Process) -> None:
    """Make the calling process pass the usual signals on to ``child``, instead of handling them.

    This is part of the simulated ``os.execv``. A real one would replace the caller's program. Here, ``child``
    runs the new program, but other processes still send their signals to the caller's PID.
    """

    def forward(signal_number: int, _frame: object) -> None:
        os.kill(child.pid, signal_number)

    state = current_kernel().state()
    # A signal that the caller blocks would not be forwarded. The child has already inherited the mask.
    state.blocked_signals = set()
    for signal_number in _FORWARDED_SIGNALS:
        state.signal_handlers[signal_number] = forward
    # After a real exec, the old program's handlers would be gone. So its SIGCHLD handler must not run when
    # the child ends.
    state.signal_handlers.pop(signal.SIGCHLD, None)


def _wait_and_exit_like(child: Process) -> NoReturn:
    """Wait for the end of ``child``, and end the calling process with the same exit status or signal."""
    _, wait_status = os.waitpid(child.pid, 0)
    code = os.waitstatus_to_exitcode(wait_status)
    if code < 0:  # a signal has killed the child
        current_kernel().sim.end_process(current_process(), child.fatal_signal)
    # If the caller has just been killed, this only raises ``ProcessDied``, which unwinds its thread.
    os_exit(code)


def _inheritable_descriptors() -> list[int]:
    """Return the caller's descriptors that lack the flag close-on-exec."""
    kernel = current_kernel()
    return [number for number in kernel.descriptors_of(current_process()) if number in kernel.inheritable]


def _child_environment(variables: Mapping[Any, Any] | None) -> dict[str, str]:
    """Return a child's environment as strings. None stands for the caller's."""
    if variables is None:
        # A child also sees the calls of ``os.putenv`` and ``os.unsetenv``, which bypass ``os.environ``. The
        # latter are recorded as None.
        inherited = {**os.environ, **current_kernel().state().changed_variables}
        variables = {name: value for name, value in inherited.items() if value is not None}
    return {os.fsdecode(name): os.fsdecode(value) for name, value in variables.items()}


def encoded_environment() -> dict[bytes, bytes]:
    """Stand in for a command's ``os._create_environ``, which returns the variables that C code would see."""
    return {os.fsencode(name): os.fsencode(value) for name, value in _child_environment(None).items()}


def _reject_popen(program: str, reason: str) -> NoReturn:
    """Fail the run, because ``Popen`` cannot start ``program`` in the simulation."""
    refuse(f"subprocess.Popen({program!r})", reason)


def _child_directory(cwd: Any) -> str:
    """Return the absolute path for ``Popen``'s option ``cwd``. Raise ``OSError`` if it is no directory."""
    if cwd is None:
        return os.getcwd()
    if not os.path.isdir(cwd):
        raise os_error(errno.ENOTDIR if os.path.exists(cwd) else errno.ENOENT, cwd)
    return os.path.abspath(os.fsdecode(cwd))


def _child_stream(descriptor: int) -> int:
    """Return the simulated descriptor for a child's standard stream, or ``INHERITED``.

    Args:
        descriptor: The parent's descriptor that ``Popen`` has chosen for the stream, or ``INHERITED`` for
            none.
    """
    # A command's standard streams are simulated descriptors with higher numbers. Map 0, 1 and 2 to those.
    descriptor = descriptors.resolve_standard(descriptor)
    is_simulated = descriptor >= FIRST_DESCRIPTOR
    if descriptor == INHERITED or is_simulated:
        return descriptor
    # The descriptor is real, so a simulated child cannot use it. That happens if the parent is a function of
    # the test, and passes something like ``sys.stdout``. Treat the test's standard input, output and error as
    # if the parent had passed nothing. For any other real descriptor, ``require_standard_stream`` fails the
    # run.
    is_standard_input = descriptor == 0
    if not is_standard_input:
        descriptors.require_standard_stream("subprocess.Popen", descriptor)
    return INHERITED


def _find_child_target(command: Command) -> Target:
    """Return the code that a command runs.

    Raises:
        OSError: The program is missing or not executable. The error has the same text as on Linux.
        ValueError: The program cannot be simulated.
    """
    program = command.arguments[0]
    name = os.path.basename(program)
    # Applications run tools such as git to learn a version, and cope if those are missing. So these tools
    # appear to be missing, whereas any other program that is not written in Python is an error.
    if name in _TOOLS_REPORTED_MISSING:
        log_event(f"{current_process().name} cannot start {name}, which a simulated host does not have")
        raise os_error(errno.ENOENT, program)
    is_path_of_script = os.sep in program and program != sys.executable
    try:
        if is_path_of_script and not is_executable(command):
            raise os_error(errno.EACCES, program)
        return find_target(command)
    except FileNotFoundError:
        raise os_error(errno.ENOENT, program) from None
    except NotPython as error:
        hint = HINTS.get(name, "if the application can do without it, give its host a PATH that lacks it")
        raise NotPython(f"{error}; {hint}") from None


def _resolve_shell_line(shell_command: Command) -> tuple[Command, Target]:
    """Return the command that ``sh -c LINE`` would start, and the Python code that it runs.

    The line is the first argument of ``shell_command``.
    """
    line = shell_command.arguments[0]
    words = line.split()
    # A tool such as git will be reported as missing, so its arguments do not matter. Drop them, because they
    # may include a redirection, which ``parse_command`` would reject.
    if words and words[0] in _TOOLS_REPORTED_MISSING:
        line = words[0]
    command = parse_command(line, shell_command.environment, shell_command.directory)
    try:
        return command, _find_child_target(command)
    except FileNotFoundError:
        # A real shell would start nevertheless, print an error and exit. This code imitates that.
        program = command.arguments[0]
        imitation = command._replace(arguments=(sys.executable, "-Ic", _COMMAND_NOT_FOUND_CODE, program))
        return command, find_target(imitation)
