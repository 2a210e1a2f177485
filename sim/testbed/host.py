"""A simulated host that runs commands and functions: async ones on Trio, and plain ones in a thread.

The host's main process is a service manager. It runs each program in a process of its own, and restarts it
after a crash until it has finished once. Exceptions are never lost: they propagate to the task that awaits
the program, or otherwise fail the test. Two kinds of exit count as a crash instead: one that a scheduled disk
fault explains, and that of a command with an error after any fault.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from inspect import isawaitable, iscoroutinefunction
from typing import Any, Final, Generic, TypeAlias, TypeVar, cast, overload

import outcome
import trio

from tercet.net.common.exception_groups import only_leaf
from tercet.net.world import World

from ..applications.commands.command_line import (
    default_environment,
    find_target,
    parse_command,
    reject_launcher,
)
from ..applications.commands.main import print_exit_message, print_uncaught_error, run_command
from ..applications.commands.output import Output, open_standard_streams
from ..engine.engine import seconds_to_ns
from ..engine.escape_guard import harness
from ..host_os.kernel import current_kernel, current_process
from ..host_os.process import family, shutdown, signals
from ..host_os.process.shutdown import exit_status
from ..host_os.process.threads import run_in_thread
from ..world.host import Process, ProcessDied
from ..world.world import SimWorld

__tracebackhide__ = True  # hide these frames in pytest tracebacks

T = TypeVar("T")
#: What a host can run: an async function for Trio, or a plain one, which may call ``asyncio.run``.
Function: TypeAlias = Callable[..., Awaitable[T]] | Callable[..., T]
#: A line of the shell, or a program with its arguments.
CommandLine: TypeAlias = str | Sequence[str]
#: How long after a fatal signal a program restarts, as with the default ``RestartSec`` of systemd.
_RESTART_NS: Final = 100_000_000
#: How long after its first failure a command restarts. The delay doubles with each further one.
_BACKOFF_NS: Final = 1_000_000_000
_SIGNAL_STATUS_OFFSET: Final = 128  # a shell adds the number of a fatal signal to this
_ERROR_LINES: Final = 20  # of standard error, in the message of ``ProgramExited``


class ProgramExited(Exception):
    """A program exited with a status other than 0, or a command sent itself a fatal signal."""

    #: The exit status as a shell would report it, from 1 to 255.
    status = 1


class Program(Generic[T]):
    """A function that runs on a host, in a process of its own, until it returns or raises."""

    def __init__(self, host: SimulatedHost, name: str, function: Function[T], args: tuple[Any, ...]) -> None:
        """Describe the call ``function(*args)``. The host's service manager starts it later."""
        self.host = host
        self.name = name  # unique on its host, such as "work" or "work#2"
        self.starts = 0  # greater than 1 if it was killed and restarted
        self.awaited = False  # a waiter will receive its exception
        self.exited = False  # its process has ended by itself, so it does not restart
        self._call = partial(function, *args)
        self._result: outcome.Outcome[T] | None = None
        self._finished = trio.Event()
        self._process: Process | None = None  # None while it is not running
        self._is_stopping = False  # a signal or a fault ends the process, so the program has not finished
        self._is_stopped = False  # the test has called ``stop``
        self._has_crashed = False  # it stops with an error that a fault explains
        self._restart_ns = _RESTART_NS  # the delay before the next start
        self._restart_holds: set[object] = set()  # it does not restart while there are any

    @property
    def pid(self) -> int | None:
        """The ID of the program's process, or None if it is not running."""
        return None if self._process is None else self._process.pid

    def kill(self) -> None:
        """Kill the program's process with SIGKILL, if it is running. The host's other programs go on.

        The program restarts after 0.1 s.
        """
        if self._process is not None:
            signals.send(self._process, signals.SIGKILL)

    async def stop(self, grace: float = 10.0) -> None:
        """Send SIGTERM, and SIGKILL after ``grace`` seconds. Return when the process has ended.

        The program never restarts, so the host can start another version. Unless the program has raised an
        error or had finished, ``wait`` then returns None, or a command's output.
        """
        self._is_stopped = True
        process = self._process
        if process is not None:
            ended = trio.Event()
            process.on_end[ended] = ended.set
            self.host.log(f"sends SIGTERM to {self.name}")
            self._terminate(process, seconds_to_ns(grace))
            await ended.wait()
        self._result = self._result or outcome.Value(cast("T", None))
        self._finished.set()

    def _terminate(self, process: Process, grace_ns: int) -> None:
        sim = self.host._sim
        self._is_stopping = True
        signals.send(process, signal.SIGTERM)
        sim.engine.after(grace_ns, partial(sim.end_process, fatal_signal="SIGKILL"), process)

    async def wait(self) -> T:
        """Return the function's result or raise its exception, waiting across any crashes of the host."""
        self.awaited = True
        await self._finished.wait()
        if isinstance(self._result, outcome.Error):
            raise self._result.error  # raised here, in a frame that pytest hides
        assert self._result is not None
        return self._result.unwrap()

    def _hold_restart(self) -> Callable[[], None]:
        """Keep the program from restarting until the returned function is called, or the host restarts."""
        hold = object()
        self._restart_holds.add(hold)

        def release() -> None:
            self._restart_holds.discard(hold)
            self.host._changed.set()

        return release

    def _start(self) -> None:
        """Run the program in a new process."""
        self.starts += 1
        if self.starts > 1:
            self.host.log(f"restarts {self.name}")
        self._is_stopping = False
        self._has_crashed = False
        self._restart_ns = _RESTART_NS
        current_kernel().durations.add_process_start(self.host._sim.host(self.host.name))
        process = self.host._sim.spawn(self.host.name, self._run, f"{self.host}: {self.name}")
        self._process = process
        process.name = self.name
        process.on_end[self] = partial(self._on_end, process)

    def _on_end(self, process: Process) -> None:
        """Wake the waiters if the program has finished. If only its process has ended, plan the restart."""
        self._process = None
        # A normal exit that stops daemon threads also counts as a kill, because they could not clean up.
        process.was_killed = not self.exited or bool(current_kernel().state(process).threads)
        # The next process must read a later ``time.time()`` than this one did.
        current_kernel().durations.record_process_end()
        shutdown.disable_finalizers_soon(process)
        if process.fatal_signal:
            self.host.log(f"{self.name} is killed by {process.fatal_signal}")
        if self.exited or isinstance(self._result, outcome.Error):
            self._finished.set()
        if not self.exited:
            self._schedule_restart(process)
        self.host._changed.set()

    def _schedule_restart(self, process: Process) -> None:
        """Let the program restart after its delay, unless its host or a fault decides when it does."""
        restarts_at_next_boot = process.ended is not None  # the whole host was killed
        restarts_when_fault_ends = bool(self._restart_holds)
        if not restarts_at_next_boot and not restarts_when_fault_ends:
            release = self._hold_restart()
            self.host._sim.engine.after(self._restart_ns, lambda _: release())

    async def _run(self, process: Process) -> None:
        """Run the function as the main task of ``process``, and then end the process."""
        with ExitStack() as stack, suppress(ProcessDied), process.scope:
            stack.callback(process.done.set)
            process.check()
            if iscoroutinefunction(self._call):
                await self._run_on_trio(process, self._call)
            else:
                # A plain function may return an awaitable, which then runs on Trio.
                awaitable = await _in_main_thread(partial(self._run_in_thread, process))
                if awaitable is not None:
                    await self._run_on_trio(process, lambda: awaitable)
            self._end_process(process)

    def _end_process(self, process: Process) -> None:
        """End the process, whose result has been recorded."""
        process.check()
        # A program that a signal or a fault has stopped restarts, unless its shutdown has raised an error.
        self.exited = not self._is_stopping or isinstance(self._result, outcome.Error)
        if not self.exited and not self._has_crashed:
            self.host.log(f"{self.name} has shut down")
        self.host._sim.end_process(process)

    def _run_in_thread(self, process: Process) -> Awaitable[T] | None:
        """Run a plain function and shut down, unless it returns an awaitable, as ``lambda: work(1)`` does."""
        result: outcome.Outcome[Any] = outcome.capture(self._call)
        if isinstance(result, outcome.Value) and isawaitable(result.value):
            return result.value
        self._record_result(process, result)
        del result  # the traceback of an exit refers to the program's objects
        shutdown.shut_down(self._on_threads_left_running)
        return None

    async def _run_on_trio(self, process: Process, function: Callable[[], Any]) -> None:
        """Run an async function, record how it has ended, and shut the process down."""
        try:
            result: outcome.Outcome[T] = outcome.Value(await signals.run_as_main(function))
        except BaseException as error:  # such as that of ``pytest.fail``, or asyncio's cancellation
            # Trio's cancellation is no result of the function, and must reach its cancel scope. The wrapping
            # group lets ``subgroup`` test a single error too.
            contains_cancellation = BaseExceptionGroup("", [error]).subgroup(trio.Cancelled) is not None
            if contains_cancellation:
                raise
            result = outcome.Error(error)
        self._record_result(process, result)
        if shutdown.has_work():
            await _in_main_thread(partial(shutdown.shut_down, self._on_threads_left_running))

    def _record_result(self, process: Process, result: outcome.Outcome[Any]) -> None:
        """Store the result, unless the program will restart. Raise ``ProcessDied`` if it was killed.

        An error of a program that has no waiter fails the test.
        """
        process.check()
        if isinstance(result, outcome.Error):
            error = only_leaf(result.error)
            if self._accept_as_crash(process, error):
                self._is_stopping = True
                self._has_crashed = True
                self.host.on_exit(self.name, error, self._last_error_line())
                return
            result = self._interpret_error(result, error)
        # A program that is being stopped will restart, so its return value is not the result.
        if isinstance(result, outcome.Error) or not self._is_stopping:
            self._result = result
        if isinstance(result, outcome.Error) and not self.awaited:
            self.host.on_unhandled(self, result.error)

    def _interpret_error(self, raised: outcome.Error, error: BaseException) -> outcome.Outcome[Any]:
        """Return the result of a main function that has raised ``error``, perhaps in an exception group.

        A shutdown after a signal, or an exit with status 0, counts as a return of None. Any other status
        becomes ``ProgramExited``, and other errors stay as they are.
        """
        if isinstance(error, KeyboardInterrupt):
            if not current_kernel().state().has_caught_signal:
                raise raised.error  # the user has interrupted the test
            self._is_stopping = True  # after a simulated signal, this is how the program shuts down
            return outcome.Value(None)
        if not isinstance(error, SystemExit):
            return raised
        # A program that is being stopped may exit with any status.
        if not exit_status(error) or self._is_stopping:
            return outcome.Value(None)
        failure = ProgramExited(self._describe_exit(error.code))
        failure.status = exit_status(error)
        failure.__cause__ = error
        return outcome.Error(failure)

    def _accept_as_crash(self, process: Process, error: BaseException) -> bool:
        """Return whether an error of the main function counts as a crash, so that the program restarts."""
        return current_kernel().is_exit_explained_by_disk_fault(process, error)

    def _last_error_line(self) -> str:
        return ""

    def _describe_exit(self, status: object) -> str:
        return f"{self.name} exited with {status!r}"

    def _on_threads_left_running(self) -> None:
        """Return the result early, because a thread that the function has left running may never end."""
        if self._has_crashed:  # the test is waiting for the restart
            self.kill()
            current_process().check()
        elif self._result is not None:
            self._finished.set()


class CommandProgram(Program[str]):
    """A command that runs on a host with its own modules. Its result is its standard output."""

    def __init__(self, host: SimulatedHost, line: CommandLine) -> None:
        """Parse the command and find its program. ``SimulatedHost.start`` lists the errors."""
        environment = default_environment(host.name) | host._sim.environment | host.env
        self._command = parse_command(line, environment, host.directory)
        reject_launcher(self._command)
        self._target = find_target(self._command)
        self._stdout = Output(self._on_line)
        self._stderr = Output(self._on_error_line)
        self._newest_error_line = ""  # of the present start
        self._crash_count = 0  # how often it has exited with an error and was restarted
        super().__init__(host, host._unique_name(self._target.name), self._main, ())

    @property
    def stdout(self) -> str:
        """The last MiB of the standard output of the command and its children, across restarts."""
        return self._stdout.text

    @property
    def stderr(self) -> str:
        """The same for standard error."""
        return self._stderr.text

    async def wait(self) -> str:
        """Return the standard output once the command has exited with status 0, across any crashes.

        Raises:
            ProgramExited: It has exited with another status.
            Exception: Its main module has raised this.
        """
        await super().wait()
        return self.stdout

    def _exit_process(self, status: int) -> None:
        self._record_result(current_process(), outcome.Error(SystemExit(status)))
        self._end_process(current_process())

    def _main(self) -> str:
        """Run the command in the calling thread, and return its standard output."""
        current_kernel().state().exit_process = self._exit_process
        self._newest_error_line = ""
        open_streams = partial(open_standard_streams, self._stdout, self._stderr)
        try:
            run_command(self._command, self._target, open_streams)
        except SystemExit as request:
            print_exit_message(request)
            raise
        except Exception as error:
            # The test receives the error, so only a hook of the program's own has anything to add.
            if sys.excepthook is not sys.__excepthook__ and current_process().alive:
                print_uncaught_error(error)
            raise
        return self.stdout

    def _on_end(self, process: Process) -> None:
        """Also report a fatal signal that an awaited command has sent itself, and the exit of a service."""
        state = current_kernel().state(process)
        # A program that has handled a signal often raises it again, to end as the sender has intended.
        if self.awaited and state.has_killed_itself and not state.has_caught_signal:
            self._fail_with_signal(process.fatal_signal)
        if self.exited and not self.awaited and not isinstance(self._result, outcome.Error):
            self.host.log(f"{self.name} exits with status 0, and is not restarted")
        super()._on_end(process)

    def _fail_with_signal(self, name: str) -> None:
        """Report a signal that the command has sent to itself. After a restart, it would send it again."""
        failure = ProgramExited(f"{self.name} has sent itself {name}")
        failure.status = _SIGNAL_STATUS_OFFSET + getattr(signal, name, 0)
        self._result = outcome.Error(failure)
        self.exited = True

    def _on_error_line(self, line: str) -> None:
        self._newest_error_line = line.strip() or self._newest_error_line
        self._on_line(line)

    def _on_line(self, line: str) -> None:
        if line and not current_kernel().state().is_logging:  # the timeline already has the log record
            self.host.on_output(line)

    def _accept_as_crash(self, process: Process, error: BaseException) -> bool:
        """Return whether an error counts as a crash. If any fault may excuse it, also set the restart delay.

        A command that has no waiter is a service. Many services exit after a fault and rely on being
        restarted, so such a command restarts with exponential backoff. A waiter receives the error instead.
        """
        if super()._accept_as_crash(process, error):
            return True
        has_succeeded = isinstance(error, SystemExit) and not exit_status(error)
        if self.awaited or has_succeeded or not current_kernel().tolerates_error(process, error):
            return False
        self._restart_ns = _BACKOFF_NS * 2**self._crash_count
        self._crash_count += 1
        return True

    def _last_error_line(self) -> str:
        return self._newest_error_line

    def _describe_exit(self, status: object) -> str:
        # The first line has the text of ``sys.exit("text")``, which also ends standard error.
        errors = self.stderr.removesuffix(f"{status}\n") if isinstance(status, str) else self.stderr
        last_lines = errors.splitlines()[-_ERROR_LINES:]
        return "\n  ".join([super()._describe_exit(status), *last_lines])

    def _on_threads_left_running(self) -> None:
        """A command has no result before its process ends. Many servers leave their work to other threads."""


async def _in_main_thread(function: Callable[[], T]) -> T:
    return await run_in_thread(function, threading.Thread(name="MainThread", daemon=False))


def _name_of(function: Callable[..., Any]) -> str:
    while isinstance(function, partial):
        function = function.func
    return getattr(function, "__name__", "program")


class SimulatedHost:
    """A named host with a separate address and clocks.

    Example::

        async def test(world):
            host = world.host("web")
            await host.run(trio.sleep, 1)
            return world.now

        assert tercet.SimulatedWorld(7).run(test) == 1
    """

    def __init__(
        self,
        sim: SimWorld,
        name: str,
        on_unhandled: Callable[[Program[Any], BaseException], None],
        log: Callable[[str], None],
        on_output: Callable[[str], None],
        on_exit: Callable[[str, BaseException, str], None],
    ) -> None:
        """Add the host to ``sim``, and start its service manager. Tests call ``world.host`` instead."""
        self.name = name
        #: The environment variables of the commands that start from now on, besides the default ones.
        self.env: dict[str, str] = {}
        with harness():
            #: The absolute path of the real directory in which commands start.
            self.directory = os.getcwd()
        self.on_output = on_output  # called with each line that a command prints
        #: Called with the name, the error and the last line of standard error of a program that will restart.
        self.on_exit = on_exit
        self.log = log  # adds an event to the timeline
        self.on_unhandled = on_unhandled  # called with the exception of a program that has no waiter
        self.is_shared = False  # it has run several processes at once
        self._sim = sim
        self._programs: list[Program[Any]] = []  # unfinished programs
        self._names: Counter[str] = Counter()  # how many programs it has started with each function name
        self._changed = trio.Event()  # set when a program may have to be started
        sim.host(name).service_manager = self
        sim.start(name, self._boot)

    def __repr__(self) -> str:
        return f"<SimulatedHost {self.name}>"

    def __str__(self) -> str:
        return self.name

    @property
    def running(self) -> bool:
        """Whether the host is powered on and has not been killed."""
        return self._sim.running(self.name)

    @overload
    def start(self, program: CommandLine, /) -> CommandProgram: ...

    @overload
    def start(self, program: Callable[..., Awaitable[T]], /, *args: Any) -> Program[T]: ...

    @overload
    def start(self, program: Callable[..., T], /, *args: Any) -> Program[T]: ...

    def start(self, program: CommandLine | Callable[..., Any], /, *args: Any) -> Program[Any]:
        """Start a command, or a function with ``args``, in a new process. It restarts after a crash.

        A command, such as ``"uvicorn shop:app"``, has its own modules, and the host's ``env`` and
        ``directory``. A function shares the modules of the test. An async function runs on Trio. A plain one
        runs in a simulated thread, where it may block, start threads and call ``asyncio.run``.

        Raises:
            FileNotFoundError: The program of the command is not installed.
            Escape: The command has an option or a variable for Python that is not simulated.
            ValueError: The command needs a shell, or its program is not written in Python.
        """
        started: Program[Any]
        if callable(program):
            started = Program(self, self._unique_name(_name_of(program)), program, args)
        elif isinstance(program, str | list | tuple) and not args:
            current_kernel().on_command()
            started = CommandProgram(self, program)
        else:
            raise TypeError(f"expected a command, or a function and its arguments, got {(program, *args)!r}")
        self._programs.append(started)
        self._changed.set()
        return started

    @overload
    async def run(self, program: CommandLine, /) -> str: ...

    @overload
    async def run(self, program: Callable[..., Awaitable[T]], /, *args: Any) -> T: ...

    @overload
    async def run(self, program: Callable[..., T], /, *args: Any) -> T: ...

    async def run(self, program: Any, /, *args: Any) -> Any:
        """Like ``start``, but return the function's result or the command's standard output."""
        return await self.start(program, *args).wait()

    def _unique_name(self, name: str) -> str:
        self._names[name] += 1
        return name if self._names[name] == 1 else f"{name}#{self._names[name]}"

    def kill_one(self, position: int) -> Callable[[], None] | None:
        """Inject the fault ``kill-process``: kill the process at ``position``, modulo their number.

        Return the function that lets its program restart, or None if no process is running.
        """
        running = self._running_processes()
        if not running:
            return None
        process = running[position % len(running)]
        releases = [program._hold_restart() for program in self._programs if program._process is process]
        signals.send(process, signals.SIGKILL)
        if not releases:  # the process is a child, which only its parent can replace
            return lambda: None
        return releases[0]

    def _running_processes(self) -> list[Process]:
        """Return the process of each running program, followed by its descendants."""
        processes = []
        for program in self._programs:
            if program._process is not None:
                processes += [program._process, *family.descendants_of(program._process)]
        return processes

    def position_of(self, process: Process) -> int | None:
        """Return the argument of ``kill_one`` that selects a process, or None if it is not running here."""
        running = self._running_processes()
        return running.index(process) if process in running else None

    def terminate(self, grace_ns: int) -> Callable[[], None] | None:
        """Inject the fault ``terminate``: send SIGTERM to all programs, and SIGKILL after ``grace_ns``.

        Return the function that lets them restart, or None if none is running.
        """
        running = [(program, program._process) for program in self._programs if program._process is not None]
        releases = [program._hold_restart() for program, _ in running]
        for program, process in running:
            program._terminate(process, grace_ns)

        def release_all() -> None:
            for release in releases:
                release()

        return release_all if running else None

    async def _boot(self, _: World) -> None:
        """Start each unfinished program whenever it is not running. Never returns."""
        # This runs at each start of the host, which ends all delays of restarts.
        for program in self._programs:
            program._restart_holds.clear()
        while True:
            self._changed = trio.Event()
            self._programs = [program for program in self._programs if not program.exited]
            for program in self._programs:
                if program._process is None and not program._restart_holds and not program._is_stopped:
                    program._start()
            self.is_shared |= len(self._sim.host(self.name).children) > 1
            await self._changed.wait()
