"""Parents and children: inheritance, the end of a process, and the stand-ins for ``wait``.

As in a container, all descendants of a program are killed when its first process ends. The children of any
other process become orphans.

``kernel.state(process)`` has a process's relatives, group and signal settings. ``host.children`` lists the
live processes of all programs on a host.

Sources: the Linux manual pages execve(2), wait(2), setpgid(2), setsid(2) and pid_namespaces(7).
"""

from __future__ import annotations

import errno
import os
import signal
from collections.abc import Iterable
from functools import partial
from operator import index
from typing import Any, Final

from ...world.host import Process
from ..kernel import block, current_kernel, current_process, os_error, system_call
from ..process_state import ProcessState
from ..waiting import until
from . import signals

__tracebackhide__ = True  # hide these frames in pytest tracebacks

# The values of Linux
_SIGCHLD: Final = 17
_WNOHANG: Final = 1
_WNOWAIT: Final = 0x0100_0000
_P_ALL: Final = 0
_P_PID: Final = 1
_P_PGID: Final = 2
_CLD_EXITED: Final = 1
_CLD_KILLED: Final = 2
_ANY_CHILD: Final = -1  # as the PID for ``waitpid``
_OWN_GROUP: Final = 0  # as the PID for ``waitpid``; a PID below -1 is the negated ID of a group
_EXIT_CODE_SHIFT: Final = 8  # in a wait status, whose low byte has the fatal signal


def adopt(child: Process, descriptors: Iterable[int]) -> None:
    """Make a new process a child of the calling process, as ``fork`` and ``execve`` would.

    Args:
        descriptors: The caller's open descriptors that the child inherits.
    """
    kernel = current_kernel()
    parent = current_process()
    parent_state = kernel.state(parent)
    child_state = kernel.state(child)
    child_state.parent = parent
    _inherit_settings(child_state, parent_state)
    for descriptor in dict.fromkeys(descriptors):  # a number that is listed twice is inherited only once
        kernel.pass_descriptor_to_child(descriptor, child)
    parent_state.children.append(child)

    # When either process ends, it must close the descriptors that they share, and update its relatives.
    _install_end_hooks(parent)
    _install_end_hooks(child)


def _install_end_hooks(process: Process) -> None:
    """Make a process close its shared descriptors and update its relatives when it ends.

    Calling this again for the same process, as for each child of a parent, adds no second hook.
    """
    process.before_end = partial(_close_shared_descriptors, process)
    # ``on_end`` is a dict of hooks. Two ``partial`` objects are never equal, so the function is the key.
    hook_key = _update_relatives_at_end
    process.on_end.setdefault(hook_key, partial(_update_relatives_at_end, process))


def _inherit_settings(child: ProcessState, parent: ProcessState) -> None:
    """Copy the settings that a new process gets from its parent."""
    child.program = parent.program
    child.group = parent.group
    child.session = parent.session
    child.umask = parent.umask
    child.limits = dict(parent.limits)
    child.niceness = parent.niceness
    child.affinity = parent.affinity
    child.blocked_signals = set(parent.blocked_signals)
    # As across ``execve``, an ignored signal stays ignored, and all other handlers are reset.
    for number, handler in parent.signal_handlers.items():
        if handler is signal.SIG_IGN:
            child.signal_handlers[number] = handler


def descendants_of(program: Process) -> list[Process]:
    """Return the live processes that descend from the first process of a program, oldest first."""
    kernel = current_kernel()
    other_processes = [process for process in program.host.children if process is not program]
    return [process for process in other_processes if kernel.state(process).program is program]


def _close_shared_descriptors(process: Process) -> None:
    """Close those descriptors of an ending process whose closing another process of the host can notice.

    Its other descriptors need no ``close``, because their sockets and files end with the process.
    """
    kernel = current_kernel()
    for number in kernel.descriptors_of(process):
        description = kernel.descriptors[number]
        # It was inherited, or it is one end of a pipe or socket pair.
        if description.sharers or description.has_local_peer:
            kernel.close(number, process)


def _update_relatives_at_end(process: Process) -> None:
    """Handle the end of a process: orphan its children, and send SIGCHLD to its parent.

    If it was the first process of a program, also kill all its descendants.
    """
    kernel = current_kernel()
    # At the end of the run, all processes are killed anyway.
    if not kernel.sim.is_running:
        return
    state = kernel.state(process)
    for child in state.children:
        kernel.state(child).parent = None
    for descendant in descendants_of(process):  # none, unless it was the first process of a program
        kernel.sim.end_process(descendant, "SIGKILL")
    if state.parent is not None and state.parent.alive:
        _notify_parent(state.parent, ended_child=process)


def _notify_parent(parent: Process, ended_child: Process) -> None:
    """Wake a parent that is in ``waitpid``, and send it SIGCHLD."""
    state = current_kernel().state(parent)
    # As on Linux, a parent that ignores SIGCHLD need not wait for its children, and cannot.
    if state.signal_handlers.get(_SIGCHLD) is signal.SIG_IGN:
        state.children.remove(ended_child)
    state.child_ended.fire()
    signals.send(parent, _SIGCHLD)


def parent_id() -> int:
    """Stand in for ``os.getppid``. A process without a parent gets 1, the PID of init."""
    parent = current_kernel().state().parent
    return 1 if parent is None else parent.pid


# -- waiting --------------------------------------------------------------------------------------


def _wait_and_reap(pid: int, options: int) -> Process | None:
    """Wait until a child of the caller has ended, and return it. This is the core of ``waitpid``.

    The caller then forgets the child, so that no later wait returns it, unless ``options`` has WNOWAIT.

    Args:
        pid: Selects children as for ``waitpid``: a PID, -1 for all, 0 for the caller's process group, or the
            negated ID of another group.

    Returns:
        None if ``options`` has WNOHANG, and all selected children are alive.

    Raises:
        ChildProcessError: No child is selected.
    """
    caller = system_call()
    state = current_kernel().state(caller)
    can_stop_waiting = partial(_can_stop_waiting, state, pid)
    timeout = 0 if options & _WNOHANG else None
    if not block("os.waitpid", can_stop_waiting, timeout, state.child_ended):  # only with WNOHANG
        return None
    for child in _select_children(state, pid):
        if not child.alive:
            if not options & _WNOWAIT:
                state.children.remove(child)
            return child
    raise os_error(errno.ECHILD)  # the wait has ended because ``pid`` selects no child


async def wait_without_reaping(pid: int) -> None:
    """Suspend a Trio task until its child ``pid`` has ended. Trio itself would wait in a real thread."""
    state = current_kernel().state()
    await until(partial(_can_stop_waiting, state, pid), seconds=None, queues=[state.child_ended])


def _can_stop_waiting(parent: ProcessState, pid: int) -> bool:
    """Return whether ``pid`` selects a child that has ended, or no child at all."""
    children = _select_children(parent, pid)
    return not children or any(not child.alive for child in children)


def _select_children(parent: ProcessState, pid: int) -> list[Process]:
    """Return the children of a process that the argument ``pid`` of ``waitpid`` selects, alive or not."""
    if pid == _ANY_CHILD:
        return list(parent.children)
    if pid > 0:
        return [child for child in parent.children if child.pid == pid]
    group = parent.group if pid == _OWN_GROUP else -pid
    kernel = current_kernel()
    return [child for child in parent.children if kernel.state(child).group == group]


def _fatal_signal_number(child: Process) -> int:
    """Return the number of the signal that has ended a process, or 0."""
    name = child.fatal_signal
    if not name:
        return 0
    if hasattr(signal, name):
        return int(getattr(signal, name))
    return int(name.removeprefix("signal "))  # a signal without a name, such as "signal 40"


def wait_for_pid(pid: int, options: int, /) -> tuple[int, int]:
    """Stand in for ``os.waitpid``."""
    child = _wait_and_reap(index(pid), index(options))
    # With WNOHANG, this is the result if no child has ended.
    if child is None:
        return 0, 0
    # A wait status has the fatal signal in its low byte, or else the exit code in the byte above.
    if child.fatal_signal:
        return child.pid, _fatal_signal_number(child)
    return child.pid, current_kernel().state(child).exit_code << _EXIT_CODE_SHIFT


def wait_for_id(kind: int, number: int, options: int, /) -> Any:
    """Stand in for ``os.waitid``. ``kind`` says whether ``number`` is a PID, a process group or unused."""
    # ``waitpid`` expresses the same selections with one number.
    pid_by_kind = {_P_ALL: _ANY_CHILD, _P_PID: number, _P_PGID: -number}
    if kind not in pid_by_kind:
        raise os_error(errno.EINVAL)
    child = _wait_and_reap(pid_by_kind[kind], options)
    if child is None:  # ``options`` has WNOHANG, and no child has ended
        return None
    if child.fatal_signal:
        si_code = _CLD_KILLED
        si_status = _fatal_signal_number(child)
    else:
        si_code = _CLD_EXITED
        si_status = current_kernel().state(child).exit_code
    return os.waitid_result((child.pid, os.getuid(), _SIGCHLD, si_status, si_code))


# -- groups ---------------------------------------------------------------------------------------


def set_group(pid: int, group: int, /) -> None:
    """Stand in for ``os.setpgid``. The PID 0 means the caller, and the group 0 means that process's PID."""
    caller = system_call()
    process = signals.find_process(caller, index(pid))
    group = index(group)
    current_kernel().state(process).group = process.pid if group == 0 else group


def start_session() -> None:
    """Stand in for ``os.setsid``."""
    process = system_call()
    state = current_kernel().state()
    if state.group == process.pid:  # the leader of a process group cannot start a session
        raise os_error(errno.EPERM)
    state.group = process.pid
    state.session = process.pid
