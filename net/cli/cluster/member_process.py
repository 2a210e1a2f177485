"""A member of the playground: its process, its log file, and questions to it."""

from __future__ import annotations

import http.client
import json
import shutil
import signal
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Sequence
from typing import IO, Any, Final, TypeAlias

import trio

from .layout import ClusterLayout

__all__ = ["Json", "MemberProcess", "ask"]

STOP_SECONDS: Final = 5.0
Json: TypeAlias = dict[str, Any]
#: No proxy of the environment's stands between us and this machine.
_DIRECT: Final = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class MemberProcess:
    """One member, running or not."""

    def __init__(self, plan: ClusterLayout) -> None:
        self.plan = plan
        self.log_path = plan.data_dir / "log"
        self.paused = False
        self.noticed = True  # somebody has been told that it does not run
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def status(self) -> int | None:
        """The exit status; below 0: the signal that killed it; None: it runs, or never has."""
        return None if self._process is None else self._process.poll()

    def has_process(self) -> bool:
        """Whether there is a process, perhaps a paused one."""
        return self._process is not None and self._process.poll() is None

    def runs(self) -> bool:
        """Whether it does something."""
        return self.has_process() and not self.paused

    def start(self, arguments: Sequence[str]) -> None:
        """Start it; its output goes to its log file."""
        self.plan.data_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
        log: IO[bytes]
        with open(self.log_path, "ab") as log:
            self._process = subprocess.Popen(
                [*_ends_with_us(), sys.executable, "-m", "tercet", *arguments],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,  # Ctrl-C is ours to pass on
            )
        self.paused = self.noticed = False

    def signal(self, number: signal.Signals) -> None:
        """Send a signal, if there is a process; a paused one sees it when it goes on, but for SIGKILL."""
        if self._process is not None and self._process.poll() is None:
            self._process.send_signal(number)
            if number in (signal.SIGSTOP, signal.SIGCONT):
                self.paused = number == signal.SIGSTOP

    def stop(self) -> None:
        """Ask it to stop; ``wait`` waits for it."""
        self.signal(signal.SIGTERM)
        self.signal(signal.SIGCONT)

    def wait(self) -> None:
        """Wait for the end after ``stop``; a member that does not end is killed."""
        if self._process is None:
            return
        try:
            self._process.wait(STOP_SECONDS)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self.paused = False

    def last_words(self) -> str:
        """Why it ended, by the newest line of its log that is for people; steps that help may follow it."""
        lines = self.log_path.read_text(errors="replace").splitlines() or ["(no log)"]
        told = next((line for line in reversed(lines) if line.startswith("tercet: ")), lines[-1])
        return told.removeprefix("tercet: ")


def _ends_with_us() -> tuple[str, ...]:
    """What has a member stopped when the launcher is killed; nothing where there is no such program."""
    program = shutil.which("setpriv") if sys.platform == "linux" else None
    return (program, "--pdeathsig", "TERM", "--") if program else ()


async def ask(
    url: str, path: str, body: Json | None = None, seconds: float = 1.0, token: str = "", method: str = "POST"
) -> Json:
    """Send one JSON request to a client URL as the token's user; a failure is returned under ``error``."""
    headers = {"Authorization": token} if token else {}
    data = json.dumps(body or {}).encode() if method == "POST" else None
    request = urllib.request.Request(f"{url}{path}", data, headers, method=method)

    def call() -> Json:
        try:
            with _DIRECT.open(request, timeout=seconds) as response:
                found = json.load(response)
        except urllib.error.HTTPError as refused:
            with refused:
                found = json.load(refused)
        return found if isinstance(found, dict) else {"error": "this is no member"}

    try:
        return await trio.to_thread.run_sync(call, abandon_on_cancel=True)
    except (OSError, ValueError, http.client.HTTPException) as problem:  # also half an answer, or no HTTP
        return {"error": str(problem)}
