"""Stand-ins for the calls that start a program. The rest of ``subprocess`` runs as it is."""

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
_NOT_INSTALLED: Final = frozenset({
    "git", "hg", "svn", "bzr", "uname", "hostname", "lsb_release", "ldconfig", "file", "nvidia-smi",
})  # fmt: skip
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
    *rest: Any,
) -> None:
    """Stand in for ``Popen._execute_child``, which forks and executes the program."""
    require_unix("a simulated child process")
    pipes = rest[:6]
    _, gid, _, uid, umask, starts_session, group = rest[6:]
    given = [args] if isinstance(args, str | bytes | os.PathLike) else args
    words = [os.fsdecode(word) for word in given]
    if executable is not None and not shell:
        words[0] = os.fsdecode(executable)
    command = Command(tuple(words), _environment(env), _working_directory(cwd))
    if is_importing():
        _reject(words[0], "all processes and runs share this module, so import it before the run")
    try:
        command, target = _resolve_line(command) if shell else (command, _resolve(command))
    except ValueError as error:
        _reject(words[0], str(error))
    if uid not in (None, os.getuid()) or gid not in (None, os.getgid()):
        _reject(words[0], "all programs run as the user of the test")
    if preexec_fn not in (None, os.setsid, os.setpgrp):
        _reject(words[0], "preexec_fn needs fork; use start_new_session, process_group or umask")

    inherited = list(map(descriptors.resolve_standard, pass_fds))
    if not close_fds:
        inherited += _inheritable()
    streams = tuple(map(_stream, (pipes[0], pipes[3], pipes[5])))
    child = start_child(command, target, target.name, inherited, streams)
    state = current_kernel().state(child)
    if umask >= 0:
        state.umask = umask
    if starts_session or preexec_fn is os.setsid:
        state.group = state.session = child.pid
    elif group >= 0 or preexec_fn is not None:
        state.group = max(group, 0) or child.pid
    popen.pid = child.pid
    popen._child_created = True
    popen._close_pipe_fds(*pipes)


def system(command: str | bytes) -> int:
    """Stand in for ``os.system``."""
    code = subprocess.call(command, shell=True, close_fds=False)
    return -code if code < 0 else code << 8


def execute(path: Any, argv: Sequence[Any], env: Mapping[Any, Any] | None = None) -> NoReturn:
    """Stand in for ``os.execv`` and ``os.execve``. The caller runs a child, and ends with it."""
    kernel = current_kernel()
    state = kernel.state()
    os.stat(path)  # ``execvp`` tries each directory of PATH
    words = [os.fsdecode(word) for word in (os.path.abspath(path), *argv[1:])]
    call = f"os.execv({words[0]!r})"
    if not state.runs_command or len(state.threads) > 1:
        refuse(call, "only a command with one thread can call it; use subprocess")
    command = Command(tuple(words), _environment(env), os.getcwd())
    try:
        target = _resolve(command)
    except ValueError as error:
        refuse(call, str(error))
    child = start_child(command, target, target.name, _inheritable())
    for number in kernel.descriptors_of(current_process()):
        kernel.close(number)
    state.blocked_signals = set()
    for number in _FORWARDED_SIGNALS:
        state.signal_handlers[number] = lambda caught, _: os.kill(child.pid, caught)
    state.signal_handlers.pop(signal.SIGCHLD, None)
    code = os.waitstatus_to_exitcode(os.waitpid(child.pid, 0)[1])
    if code < 0:
        kernel.sim.end_process(current_process(), child.fatal_signal)
    exit_now(code)


def _inheritable() -> list[int]:
    kernel = current_kernel()
    return [number for number in kernel.descriptors_of(current_process()) if number in kernel.inheritable]


def _environment(variables: Mapping[Any, Any] | None) -> dict[str, str]:
    items = (os.environ if variables is None else variables).items()
    return {os.fsdecode(name): os.fsdecode(value) for name, value in items}


def _reject(program: str, reason: str) -> NoReturn:
    refuse(f"subprocess.Popen({program!r})", reason)


def _working_directory(cwd: Any) -> str:
    if cwd is None:
        return os.getcwd()
    if not os.path.isdir(cwd):
        raise os_error(errno.ENOTDIR if os.path.exists(cwd) else errno.ENOENT, cwd)
    return os.path.abspath(os.fsdecode(cwd))


def _stream(descriptor: int) -> int:
    descriptor = descriptors.resolve_standard(descriptor)
    if descriptor == INHERITED or descriptor >= FIRST_DESCRIPTOR:
        return descriptor
    if descriptor:  # a function has the real standard streams
        descriptors.require_standard_stream("subprocess.Popen", descriptor)
    return INHERITED


def _resolve(command: Command) -> Target:
    """Raise ``FileNotFoundError`` as Linux does, or ``ValueError`` if the program cannot be simulated."""
    program = command.arguments[0]
    name = os.path.basename(program)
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
    """Return what the shell would execute for the line in the first argument."""
    line = command.arguments[0]
    first_word = "".join(line.split()[:1])
    if first_word in _NOT_INSTALLED:  # the line may go on with a redirection
        line = first_word
    command = parse_command(line, command.environment, command.directory)
    try:
        return command, _resolve(command)
    except FileNotFoundError:
        return command, Target(TargetKind.CODE, _COMMAND_NOT_FOUND, command.arguments[:1])
