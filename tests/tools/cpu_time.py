"""Read the CPU time of another process on Linux."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from tercet.net.common.portable import UnsupportedPlatform, process_activity


def cpu_seconds(pid: int) -> float:
    """Return the user and system CPU time that a running process has used."""
    activity = process_activity(pid)
    if activity is None:
        raise UnsupportedPlatform(f"cannot read the CPU time of process {pid}: benchmarks need Linux's /proc")
    seconds, _ = activity
    return seconds


def thread_cpu_seconds(pid: int) -> dict[int, float]:
    """Return the CPU time of a process by thread ID, to within a scheduler tick. The main thread has ``pid``.

    Raises:
        OSError: The process has exited, or this is not Linux.
    """
    seconds_by_thread = {}
    for thread in os.listdir(f"/proc/{pid}/task"):
        with suppress(OSError):  # the thread may have just ended
            schedstat = Path(f"/proc/{pid}/task/{thread}/schedstat").read_text(encoding="utf-8")
            cpu_nanoseconds = int(schedstat.split()[0])
            seconds_by_thread[int(thread)] = cpu_nanoseconds / 1e9
    return seconds_by_thread
