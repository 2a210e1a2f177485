"""Run user commands and describe their failures as Go does."""

from __future__ import annotations

import subprocess
from collections.abc import Mapping, Sequence
from typing import Final

import trio

from tercet.net.common.portable import signal_name

from ...config.goflags.go_format import quoted
from .errors import ERROR, Failure

#: Go's names for the signals that terminate a process.
_SIGNALS: Final = {
    "SIGHUP": "hangup", "SIGINT": "interrupt", "SIGQUIT": "quit", "SIGABRT": "aborted", "SIGKILL": "killed",
    "SIGSEGV": "segmentation fault", "SIGPIPE": "broken pipe", "SIGALRM": "alarm clock",
    "SIGTERM": "terminated",
}  # fmt: skip


def start_error(program: str, error: OSError) -> str:
    """Describe why a program could not be started."""
    if "/" not in program and isinstance(error, FileNotFoundError):
        return f"exec: {quoted(program)}: executable file not found in $PATH"
    return f"fork/exec {program}: {(error.strerror or '').lower()}"


async def run_command(command: Sequence[str], environment: Mapping[str, str]) -> Failure | None:
    """Run a command with inherited stdout and stderr. Return its failure, or None on success."""
    try:
        process = await trio.run_process(
            list(command), check=False, env=dict(environment), stdin=subprocess.DEVNULL
        )
    except OSError as error:
        return Failure(ERROR, start_error(command[0], error))
    if process.returncode == 0:
        return None
    if process.returncode > 0:
        return Failure(process.returncode, f"exit status {process.returncode}")
    return Failure(255, f"signal: {_SIGNALS.get(signal_name(-process.returncode), -process.returncode)}")
