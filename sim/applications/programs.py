"""Commands and real servers as the programs of a simulated host."""

from __future__ import annotations

import signal
import sys
from collections.abc import Callable
from functools import partial
from typing import Final

import outcome

from ..host_os.kernel import current_kernel, current_process
from ..host_os.process.shutdown import exit_status
from ..testbed.host import CommandLine, CommandProgram, ProgramExited, ProgramKinds, SimulatedHost
from ..world.host import Process
from .commands.command_line import default_environment, find_target, parse_command, reject_launcher
from .commands.main import print_exit_message, print_uncaught_error, run_command
from .commands.output import Output, open_standard_streams
from .servers.programs import require_valid_servers
from .servers.relay import running_servers

__tracebackhide__ = True  # hide these frames in pytest tracebacks

#: How long after its first failure a command restarts. The delay doubles with each further one.
_BACKOFF_NS: Final = 1_000_000_000
_SIGNAL_STATUS_OFFSET: Final = 128  # a shell adds the number of a fatal signal to this
_ERROR_LINES: Final = 20  # of standard error, in the message of ``ProgramExited``


class PythonCommand(CommandProgram):
    """A command whose program is written in Python, and runs in the test's interpreter."""

    def __init__(self, host: SimulatedHost, line: CommandLine, unique_name: Callable[[str], str]) -> None:
        """Parse the command and find its program. ``SimulatedHost.start`` lists the errors."""
        environment = default_environment(host.name) | current_kernel().sim.environment | host.env
        self._command = parse_command(line, environment, host.directory)
        reject_launcher(self._command)
        self._target = find_target(self._command)
        self._stdout = Output(self._on_line)
        self._stderr = Output(self._on_error_line)
        self._newest_error_line = ""  # of the present start
        self._crash_count = 0  # how often it has exited with an error and was restarted
        super().__init__(host, unique_name(self._target.name), self._main, ())

    @property
    def stdout(self) -> str:
        return self._stdout.text

    @property
    def stderr(self) -> str:
        return self._stderr.text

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


EXTENSION: Final = ProgramKinds(PythonCommand, require_valid_servers, running_servers)
