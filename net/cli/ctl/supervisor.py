"""Supervise the command of ``register``, as an init process does in a container.

The command runs in its own session. So Ctrl-C, or a signal to the supervisor's process group, cannot stop it
while it is still registered. It is stopped as by systemd's ``KillMode=mixed``: the stop signal goes to the
main process, which may shut down its workers in order, and only afterwards to the processes that are left.
"""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final

import trio

from tercet.net.common import portable
from tercet.net.common.tasks import in_background
from tercet.net.real.exec_check import may_be_check

from .errors import Failure
from .exec import start_error
from .run import HELD_SIGNALS

_FORWARDED: Final = ("HUP", "QUIT", "ABRT", "USR1", "USR2", "ALRM", "CONT", "WINCH", "PWR", "RT")
#: gunicorn uses these to change its number of workers. On a terminal, they are needed for job control.
_FORWARDED_WITHOUT_TERMINAL: Final = ("TTIN", "TTOU")
POLL_SECONDS: Final = 0.02
#: The wait for the exit after SIGKILL, which does not end an uninterruptible sleep.
KILL_SECONDS: Final = 5.0  # Fixed: a wait for a process or thread on this host.
#: The exit statuses of a shell.
_STATUS_NOT_EXECUTABLE: Final = 126
_STATUS_NOT_FOUND: Final = 127
_STATUS_SIGNAL_BASE: Final = 128
_STATUS_KILLED: Final = _STATUS_SIGNAL_BASE + 9


def _forwardable_signals() -> set[int]:
    on_terminal = any(os.isatty(descriptor) for descriptor in (0, 1, 2))
    names = _FORWARDED if on_terminal else (*_FORWARDED, *_FORWARDED_WITHOUT_TERMINAL)
    return set(portable.signals_named(*names))


class Supervisor:
    """Handles signals and child processes while the caller runs each phase in its cancel scope.

    SIGTERM, SIGINT or ``stop_signal`` cancels ``starting`` or ``serving``. Only SIGINT (Ctrl-C) also cuts a
    later phase short, because tools such as ``timeout`` deliver SIGTERM twice. The command's exit cancels
    ``serving`` and ``draining``.

    Args:
        command: The program and its arguments. Empty: only handle the signals that stop this process.
        stop_signal: The signal that makes the command shut down gracefully.
        grace_period: Seconds between ``stop_signal`` and SIGKILL, >= 0.
        report: Prints one line.
    """

    def __init__(
        self, command: Sequence[str], stop_signal: int, grace_period: float, report: Callable[[str], object]
    ) -> None:
        """Choose the signals to forward, and create the cancel scopes. Nothing is started yet."""
        self._command = command
        self._stop_signal = stop_signal
        self._grace_period = grace_period
        self._report = report
        self._stop_signals = {*HELD_SIGNALS, stop_signal}
        self._forwarded = (_forwardable_signals() if command else set()) - self._stop_signals
        # Under nohup, the command must inherit that SIGHUP is ignored.
        self._ignored = [number for number in self._forwarded if signal.getsignal(number) == signal.SIG_IGN]
        self._process: subprocess.Popen[bytes] | None = None
        self._started = trio.Event()
        self._exited = trio.Event()
        self.starting = trio.CancelScope()
        self.serving = trio.CancelScope()
        self.draining = trio.CancelScope()
        self._stopping = trio.CancelScope()

    @property
    def status(self) -> int:
        """The command's exit status, with 128 + N for signal N as in a shell; 0 if it was never started."""
        if self._process is None:
            return 0
        status = self._process.returncode
        if status is None:  # ``stop`` has sent SIGKILL, but has not seen the exit
            return _STATUS_KILLED
        return _STATUS_SIGNAL_BASE - status if status < 0 else status

    @asynccontextmanager
    async def handle_signals(self) -> AsyncIterator[None]:
        """Handle signals, including those that arrived while blocked, and reap orphans during the body."""
        numbers = (*self._stop_signals, *self._forwarded, *portable.signals_named("CHLD"))
        with trio.open_signal_receiver(*numbers) as signals:
            portable.unblock_signals(numbers)
            portable.adopt_orphans()
            async with in_background(partial(self._dispatch, signals)), in_background(self._wait_for_exit):
                yield

    def start(self, environment: Mapping[str, str]) -> None:
        """Start the command with this process's descriptors. Raises ``Failure`` with a shell's status."""
        if self._command:
            options = portable.supervised_options(self._stop_signal, self._ignored)
            try:  # not in one of Trio's threads: the command would be signaled when that thread ends
                self._process = subprocess.Popen(self._command, env=environment, close_fds=False, **options)
            except OSError as error:
                status = _STATUS_NOT_FOUND if isinstance(error, FileNotFoundError) else _STATUS_NOT_EXECUTABLE
                raise Failure(status, start_error(self._command[0], error)) from None
        self._started.set()

    async def stop(self) -> None:
        """Stop the command and the rest of its process group, and kill them after the grace period."""
        self.serving.cancel()
        self.draining.cancel()
        process = self._process
        if process is None:
            return
        with self._stopping, trio.move_on_after(self._grace_period):
            await self._stop_gracefully(process.pid)
            return
        self._report("the grace period has ended; killing the command's processes")
        with suppress(OSError):  # they have just exited
            portable.kill_process_group(process.pid)
        with trio.move_on_after(KILL_SECONDS):
            await self._exited.wait()

    async def _stop_gracefully(self, group_id: int) -> None:
        """Send the stop signal to the command, and after its exit to its process group. Wait for both."""
        # SIGCONT follows, as in systemd: a suspended process would not handle its stop signal.
        signals = (self._stop_signal, *portable.signals_named("CONT"))
        if not self._exited.is_set():
            self._report(f"sending {portable.signal_name(self._stop_signal)} to the command")
            for number in signals:
                self._signal_command(number)
            await self._exited.wait()
        for number in signals:
            portable.signal_group(group_id, number)
        # Signal 0 only tests whether the group still has a process.
        while portable.signal_group(group_id, 0):  # noqa: ASYNC110 - there is no event for this
            await trio.sleep(POLL_SECONDS)

    def _signal_command(self, number: int) -> None:
        if self._process is not None:
            try:
                self._process.send_signal(number)
            except (OSError, ValueError) as error:  # such as a command that runs as another user
                self._report(f"cannot send {portable.signal_name(number)} to the command: {error}")

    async def _wait_for_exit(self) -> None:
        await self._started.wait()
        if self._process is not None:
            await trio.to_thread.run_sync(self._process.wait, abandon_on_cancel=True)
            self._exited.set()
            self.serving.cancel()
            self.draining.cancel()

    async def _dispatch(self, signals: AsyncIterator[int]) -> None:
        """Forward each signal to the command, or let it end the current phase; see the class."""
        async for number in signals:
            if number in self._forwarded:
                self._signal_command(number)
            elif number not in self._stop_signals:  # SIGCHLD
                await self._reap_orphans()
            else:
                self._end_current_phase(number)

    def _end_current_phase(self, stop_signal: int) -> None:
        """Cancel ``starting`` or ``serving``. After those, only Ctrl-C cuts a phase short."""
        if not self._started.is_set():
            self.starting.cancel()
        elif not self.serving.cancel_called:
            self.serving.cancel()
        elif stop_signal == signal.SIGINT:
            # Skip the rest of the draining, or if that has ended, the rest of the grace period.
            current_phase = self._stopping if self.draining.cancel_called else self.draining
            current_phase.cancel()

    async def _reap_orphans(self) -> None:
        """Reap exited children, except for the command and health checks, whose owners do that."""
        while pid := portable.exited_child():
            process = self._process
            is_unreaped_command = process is not None and process.pid == pid and not self._exited.is_set()
            if may_be_check(pid) or is_unreaped_command:
                await trio.sleep(POLL_SECONDS)  # until its owner has read the exit status
            else:
                with suppress(ChildProcessError):
                    os.waitpid(pid, 0)  # noqa: ASYNC222 - it has exited
