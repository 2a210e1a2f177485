"""Detect when a long-running client and its servers are idle.

A fixed delay would depend on the speed of the host. Instead, this module polls ``/proc``, which shows a
thread as runnable or in disk wait however long it has to wait. The processes are idle when, for several
consecutive samples, no thread is in either state and the client's CPU time does not increase.
"""

from __future__ import annotations

import os
import time
from pathlib import Path

__all__ = ["until", "wait_until_quiet"]

IDLE_SAMPLES = 6
POLL_INTERVAL = 0.03
TIMEOUT = 60.0


def until(condition, seconds=TIMEOUT):
    """Poll until ``condition`` is true. Return False on timeout."""
    end = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > end:
            return False
        time.sleep(POLL_INTERVAL)
    return True


def wait_until_quiet(program, servers, at_least=0.0):
    """Sleep for a minimum time, and then wait until the client and the servers are idle.

    Args:
        program: The client's process ID, or None to wait only for the servers. Children are included.
        servers: The servers' process IDs. Their CPU time is ignored, because they tick continuously.
        at_least: The minimum time in seconds.
    """
    time.sleep(at_least)
    idle_samples, spent = 0, -1

    def quiet():
        nonlocal idle_samples, spent
        busy, now = _sample(program) if program is not None else (False, 0)
        idle = not busy and now == spent and not any(_sample(server)[0] for server in servers)
        idle_samples, spent = idle_samples + 1 if idle else 0, now
        return idle_samples >= IDLE_SAMPLES

    until(quiet)


def _sample(pid):
    """Return whether any thread in a process tree is busy, and the tree's total CPU ticks."""
    busy, spent = False, 0
    try:
        threads = os.listdir(f"/proc/{pid}/task")
    except OSError:  # the process has exited
        return False, 0
    for thread in threads:
        directory = Path(f"/proc/{pid}/task/{thread}")
        try:
            fields = (directory / "stat").read_text().rpartition(")")[2].split()
            children = (directory / "children").read_text().split()
        except OSError:
            continue
        busy = busy or fields[0] in "RD"
        spent += int(fields[11]) + int(fields[12])
        for child in children:
            more = _sample(child)
            busy, spent = busy or more[0], spent + more[1]
    return busy, spent
