"""Start a command as a child of the calling process, and run it to its end.

The child is a command. The parent is a command too, or a function that the test runs on a host. The host's
*service manager* supervises its programs, and writes their events and output to the *timeline* that a failed
test shows. ``Process.check`` raises ``ProcessDied`` in a process that has been killed.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from enum import Enum, auto
from functools import partial
from typing import Final

from tercet.net.common.exception_groups import only_leaf

from ...engine.escape_guard import refuse
from ...host_os.kernel import current_kernel, current_process, machine_of, system_call
from ...host_os.process import family, shutdown
from ...host_os.process.threads import run_in_thread
from ...world.host import Process, ProcessDied, ServiceManager
from .command_line import Command, Target
from .main import current_commands, print_exit_message, print_uncaught_error, run_command
from .output import Output, open_standard_streams

__tracebackhide__ = True  # hide these frames in pytest tracebacks

#: Instead of a descriptor: the child gets the parent's standard stream.
INHERITED: Final = -1
_STDERR: Final = 2
_LOST_OUTPUT_STATUS: Final = 120  # Python exits with it if it cannot flush its standard streams


def start_child(
    command: Command,
    target: Target,
    name: str,
    descriptors: Iterable[int] = (),
    streams: tuple[int, ...] = (INHERITED, INHERITED, INHERITED),
) -> Process:
    """Start a child of the calling process, and return it. It runs once the caller waits or is preempted.

    Args:
        command: The child's arguments, environment and working directory.
        target: The Python code that the child runs.
        name: The name of the child in reports, which show it after the name of the parent.
        descriptors: The caller's descriptors that the child inherits, under the same numbers.
        streams: The caller's descriptors for the child's standard input, output and error.

    Raises:
        OSError: A descriptor is closed. No process has started.
        Escape: The caller is the test function.
    """
    kernel = current_kernel()
    parent = system_call()  # the caller can be preempted or killed here
    manager = parent.host.service_manager
    is_test_function = parent is parent.host.process
    if manager is None or is_test_function:
        refuse("starting a process", "only a program on a host can have children; use host.run(command)")
    # A run that starts processes must take place in a fork of the test's real process. If this one does not,
    # the test runner raises here, and repeats the run in a fork.
    kernel.on_command()
    # The parent may have patched the standard library since its last import. The child must not see that.
    current_commands().hide_patches_of_caller()

    # A parent that is a function, and not a command, has no standard streams to pass on.
    parent_streams = kernel.state(parent).standard_streams or (INHERITED, INHERITED, INHERITED)
    child_streams = _fill_inherited_streams(streams, parent_streams)
    inherited = [number for number in (*child_streams, *descriptors) if number != INHERITED]
    _require_open(inherited)

    is_stderr_redirected = child_streams[_STDERR] != parent_streams[_STDERR]
    child = _Child(command, target, child_streams, manager, is_stderr_redirected=is_stderr_redirected)
    process = _create_process(parent, child, name)
    family.adopt(process, inherited)
    # The host now runs several processes, so later runs may inject a fault that kills only one of them.
    manager.is_shared = True
    return process


def _require_open(descriptors: Iterable[int]) -> None:
    """Raise ``OSError`` unless the calling process has all these descriptors open."""
    kernel = current_kernel()
    for descriptor in descriptors:
        kernel.find(descriptor)


def _create_process(parent: Process, child: _Child, name: str) -> Process:
    """Create the simulated process that runs ``child`` on the host of ``parent``."""
    kernel = current_kernel()
    unique_name = _next_child_name(parent, name)
    kernel.durations.add_process_start(machine_of(parent))  # starting a process may advance ``time.time()``
    process = kernel.sim.spawn(parent.host.name, child.run, f"{parent.host.name}: {unique_name}")
    process.name = unique_name
    process.on_end[child] = partial(child.on_end, process)  # the key only has to be unique
    return process


def _next_child_name(parent: Process, name: str) -> str:
    """Return a unique name for a new child: first "gunicorn:python", then "gunicorn:python#2", and so on."""
    name_counts = current_kernel().state(parent).child_names
    name_counts[name] += 1
    if name_counts[name] == 1:
        return f"{parent.name}:{name}"
    return f"{parent.name}:{name}#{name_counts[name]}"


def _fill_inherited_streams(streams: Sequence[int], replacements: Sequence[int]) -> list[int]:
    """Return the three standard streams, with the corresponding replacement for each ``INHERITED``."""
    return [
        replacement if stream == INHERITED else stream
        for stream, replacement in zip(streams, replacements, strict=True)
    ]


class _NoStatus(Enum):
    """The reason why the main module of a command has ended without an exit status."""

    KEYBOARD_INTERRUPT = auto()


class _Child:
    """The main thread of a child process."""

    def __init__(
        self,
        command: Command,
        target: Target,
        streams: list[int],
        manager: ServiceManager,
        *,
        is_stderr_redirected: bool,
    ) -> None:
        """Store what the child's ``command`` needs. Nothing runs yet."""
        self._command = command
        self._target = target
        #: The child's descriptors for standard input, output and error. An entry is ``INHERITED`` if the
        #: child inherits a stream for which its parent has no simulated descriptor. That is so if the parent
        #: runs a Python function, and was not started from a command line.
        self._streams = streams
        #: The service manager of its host.
        self._manager = manager
        #: A parent that redirects standard error is assumed to handle the child's failure. An uncaught
        #: exception of the child then does not fail the test, unless it is a failed assertion.
        self._is_stderr_redirected = is_stderr_redirected
        #: The child's program and Python's shutdown have both run to their end.
        self._has_finished_normally = False

    async def run(self, process: Process) -> None:
        """Run the command in the process's main thread, and then end the process with its exit status."""
        try:
            # A kill raises ``ProcessDied`` or cancels ``process.scope``. Either is a normal end of this task.
            with suppress(ProcessDied), process.scope:
                process.check()  # it may have been killed before its first step
                # ``run_in_thread`` starts this thread with ``_main`` as its target. Because it is not a
                # daemon, it becomes the main thread of the process.
                main_thread = threading.Thread(name="MainThread", daemon=False)
                status = await run_in_thread(self._main, main_thread)
                self._has_finished_normally = True
                self._exit(status)
        finally:
            process.done.set()

    def on_end(self, process: Process) -> None:
        """Clean up after the process has exited or has been killed."""
        kernel = current_kernel()
        # ``was_killed`` tells the simulator that the process had no chance to clean up. That also holds for a
        # normal exit that has stopped daemon threads midway.
        has_running_threads = bool(kernel.state(process).threads)
        process.was_killed = has_running_threads or not self._has_finished_normally
        # The next process to start must read a later ``time.time()`` than this one did, as in reality.
        kernel.durations.record_process_end()
        shutdown.disable_finalizers_soon(process)
        if process.fatal_signal:
            self._manager.log(f"{process.name} is killed by {process.fatal_signal}")

    def _exit(self, status: int) -> None:
        """End the calling process immediately with an exit status, as ``os._exit`` does."""
        process = current_process()
        process.check()  # raises if it has been killed, in which case it gets no exit status
        state = current_kernel().state(process)
        state.exit_code = status & 0xFF  # as on Linux, the parent sees only the lowest byte
        if state.exit_code != 0:
            self._manager.log(f"{process.name} exits with status {state.exit_code}")
        current_kernel().sim.end_process(process)

    def _main(self) -> int:
        """Run the command and Python's shutdown, and return the exit status."""
        current_kernel().state().exit_process = self._exit
        status = self._run_command()
        # Join the threads, and run the exit handlers. A thread that is still running needs no extra action.
        shutdown.shut_down(on_lingering=lambda: None)
        if status is _NoStatus.KEYBOARD_INTERRUPT:
            # After an unhandled ``KeyboardInterrupt``, Python kills itself with SIGINT. The process is then
            # dead, so the returned status is never used.
            current_kernel().sim.end_process(current_process(), "SIGINT")
            return 0
        if current_kernel().state().has_lost_output:
            return _LOST_OUTPUT_STATUS
        return status

    def _run_command(self) -> int | _NoStatus:
        """Run the command, and return its exit status. Handle an uncaught exception as ``python`` does."""
        try:
            # An uncaught exception also fails the test. But a parent that has redirected standard error is
            # taken to expect failures of its child, so then only a failed assertion does.
            with reporting_errors(is_failure_expected=self._is_stderr_redirected):
                run_command(self._command, self._target, self._open_streams)
        except SystemExit as request:
            print_exit_message(request)
            return shutdown.exit_status(request)
        except BaseException as error:
            current_process().check()  # a killed process prints no traceback
            print_uncaught_error(error)
            if isinstance(error, KeyboardInterrupt):
                return _NoStatus.KEYBOARD_INTERRUPT
            return 1
        return 0

    def _open_streams(self) -> tuple[int, int, int]:
        """Return the descriptors for the child's standard input, output and error.

        A stream is still ``INHERITED`` here if the parent is a function, which has no streams to pass on.
        The child then gets an empty input, or an output whose lines go to the timeline.
        """
        streams = self._streams
        if INHERITED in streams:
            logged_streams = open_standard_streams(
                Output(self._log_output_line), Output(self._log_output_line)
            )
            streams = _fill_inherited_streams(streams, logged_streams)
        stdin, stdout, stderr = streams
        return stdin, stdout, stderr

    def _log_output_line(self, line: str) -> None:
        """Add a line of the child's output to the timeline, unless it is empty."""
        # If a log handler is writing the line, the timeline already has it as a log record.
        if line and not current_kernel().state().is_logging:
            self._manager.on_output(line)


@contextmanager
def reporting_errors(is_failure_expected: bool = False) -> Iterator[None]:
    """Fail the test if the body, which is a child's program, raises an exception that no fault explains.

    The exception propagates in any case.

    Args:
        is_failure_expected: The parent expects that the child can fail, so only a failed assertion fails
            the test.
    """
    try:
        yield
    except (ProcessDied, SystemExit, KeyboardInterrupt):  # these are normal ways for a program to end
        raise
    except BaseException as error:
        kernel = current_kernel()
        process = current_process()
        process.check()  # an error while a killed process unwinds could not happen in reality
        leaf = only_leaf(error)  # unwraps exception groups that have a single member
        is_ordinary_error = isinstance(leaf, Exception) and not isinstance(leaf, AssertionError)
        is_left_to_parent = is_failure_expected and is_ordinary_error
        if is_left_to_parent or kernel.is_exit_explained_by_disk_fault(process, leaf):
            log_event(f"{process.name} ends with {type(leaf).__name__}")
        else:
            kernel.on_thread_error(f"{process.name} on {process.host.name}", error)  # fails the test
        raise


def log_event(text: str) -> None:
    """Add an event of the caller's host to the timeline."""
    manager = current_process().host.service_manager
    if manager is not None:
        manager.log(text)
