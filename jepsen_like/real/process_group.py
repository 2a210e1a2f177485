"""Run a server in a process group of its own, so that signals also reach the children of a wrapper script.

The group's leader is a watchdog: a shell that kills the group when its input ends. The kernel closes that
pipe however this process exits, even after SIGKILL. The group's ID cannot be reused before ``close``.
"""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from tercet.net.common import portable
from tercet.net.real.launch import environment, spawn

#: Each line of input is a further argument for ``kill``.
_WATCHDOG: Final = 'trap "" HUP INT TERM; while read id; do ids="$ids $id"; done; kill -s KILL -- $ids 0'


class ProcessGroup:
    """The ``process`` of a command, and its descendants. The caller must close it."""

    def __init__(self, argv: Sequence[str], log_path: Path) -> None:
        """Start the command, which appends its output to ``log_path``. Raise ``OSError`` if that fails."""
        portable.require_unix()
        self._adopted: list[int] = []
        self._watchdog = subprocess.Popen(
            ["/bin/sh", "-c", _WATCHDOG],
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            process_group=0,
        )
        try:
            self.process = spawn(argv, log_path, environment(), process_group=self._watchdog.pid)
        except BaseException:
            self._watchdog.communicate()
            raise
        self._tell_watchdog(-self.process.pid)

    def _tell_watchdog(self, target: int) -> None:
        assert self._watchdog.stdin is not None
        with suppress(BrokenPipeError):  # the command has killed its own group
            self._watchdog.stdin.write(b"%d\n" % target)

    def _group_ids(self) -> list[int]:
        """Return the group's ID, and that of the group which a command such as ``timeout`` creates."""
        if self.process.poll() is None:
            return [self._watchdog.pid, self.process.pid]
        return [self._watchdog.pid]

    def pids(self) -> list[int]:
        """Return the processes that ``send_signal`` reaches. Empty except on Linux."""
        return portable.processes_in_groups(self._group_ids())

    def adopt(self, pid: int) -> None:
        """Also kill a descendant that has left the group, at ``close`` or when this process exits."""
        self._adopted.append(pid)
        self._tell_watchdog(pid)

    def send_signal(self, number: int) -> None:
        """Signal every process of the group. Do nothing after ``close``."""
        if self._watchdog.returncode is not None:
            return
        for group in self._group_ids():
            portable.signal_group(group, number)
        if number == signal.SIGSTOP:
            os.kill(self._watchdog.pid, signal.SIGCONT)  # the campaign may be killed during the pause

    def close(self) -> None:
        """Kill all processes, and wait for the command's own. Idempotent."""
        while self._adopted:
            with suppress(OSError):
                os.kill(self._adopted.pop(), signal.SIGKILL)
        self.send_signal(signal.SIGKILL)
        with self._watchdog:
            self.process.wait()
