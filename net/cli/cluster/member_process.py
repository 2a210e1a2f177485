"""The process and log file of one member of a local cluster, and requests to its HTTP endpoints."""

from __future__ import annotations

import http.client
import json
import os
import signal
import subprocess
import urllib.error
import urllib.request
from collections.abc import Sequence
from typing import Any, Final, TypeAlias

import trio

from tercet.net.common import portable
from tercet.net.common.secret_variables import without_secret
from tercet.net.real.launch import TERCET, spawn, wait_or_kill

from .layout import ClusterLayout

STOP_SECONDS: Final = 5.0  # Fixed: all members run on this host.
Json: TypeAlias = dict[str, Any]
#: Bypasses any HTTP proxy configured in the environment.
_DIRECT: Final = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class MemberProcess:
    """A member's process, which may or may not be running."""

    def __init__(self, plan: ClusterLayout) -> None:
        self.plan = plan
        self.log_path = plan.data_dir / "log"
        self.paused = False
        self.exit_reported = True  # the launcher has no exit of this member left to announce
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def status(self) -> int | None:
        """The exit status (negative: killed by that signal), or None if running or never started."""
        return None if self._process is None else self._process.poll()

    def has_failed(self) -> bool:
        """Return whether the process has exited with an error status. A kill by a signal does not count."""
        status = self.status
        return status is not None and status > 0

    def has_process(self) -> bool:
        """Return whether the process exists, even if paused."""
        return self._process is not None and self._process.poll() is None

    def is_running(self) -> bool:
        """Return whether the process exists and is not paused."""
        return self.has_process() and not self.paused

    def start(self, arguments: Sequence[str]) -> None:
        """Start the process with its output appended to the log file."""
        self.plan.data_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
        argv = [*portable.parent_death_prefix(), *TERCET, *arguments]
        # The member gets a session of its own, so that Ctrl-C reaches only the launcher.
        self._process = spawn(argv, self.log_path, without_secret(os.environ), new_session=True)
        self.paused = False
        self.exit_reported = False

    def signal(self, number: signal.Signals) -> None:
        """Send a signal if the process exists. A paused process defers it, except for SIGKILL."""
        if self._process is not None and self._process.poll() is None:
            self._process.send_signal(number)
            if number in (signal.SIGSTOP, signal.SIGCONT):
                self.paused = number == signal.SIGSTOP

    def stop(self) -> None:
        """Request a graceful shutdown; call ``wait`` afterwards."""
        self.signal(signal.SIGTERM)
        self.signal(signal.SIGCONT)

    def wait(self) -> None:
        """Wait for the process to exit after ``stop``, and kill it on timeout."""
        if self._process is None:
            return
        wait_or_kill(self._process, STOP_SECONDS)
        self.paused = False

    def exit_reason(self) -> str:
        """Return the exit reason: the last ``tercet:`` line of the log, or else its last line."""
        lines = self.log_path.read_text("utf-8", errors="replace").splitlines() or ["(no log)"]
        reason = next((line for line in reversed(lines) if line.startswith("tercet: ")), lines[-1])
        return reason.removeprefix("tercet: ")


async def request_json(
    url: str,
    path: str,
    seconds: float = 1.0,  # Fixed: the member is on this host.
) -> Json:
    """Send one GET request, and return its JSON response as an object.

    An array is returned under ``items``, and the message of a failure under ``error``.
    """

    def call() -> Json:
        """Send the request in a worker thread."""
        try:
            with _DIRECT.open(f"{url}{path}", timeout=seconds) as response:
                document = json.load(response)
        except urllib.error.HTTPError as error:
            error.close()
            raise
        if isinstance(document, list):
            return {"items": document}
        if not isinstance(document, dict):
            return {"error": "response is not a JSON object"}
        return document

    try:
        return await trio.to_thread.run_sync(call, abandon_on_cancel=True)
    except (OSError, ValueError, http.client.HTTPException) as problem:  # also a truncated or non-HTTP reply
        return {"error": str(problem)}
