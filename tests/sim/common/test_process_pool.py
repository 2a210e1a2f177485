"""The worker processes of a parallel search do not outlive it."""

import signal
import subprocess
import sys

PROGRAM = """
import os, signal
from tercet.sim.common.process_pool import parallel_map

for _ in parallel_map(abs, range(100), jobs=2):
    os.kill(os.getpid(), signal.SIGTERM)
"""


def test_workers_exit_when_the_search_is_terminated() -> None:
    """The workers share the search's standard output, so it closes only when all of them have exited."""
    finished = subprocess.run(
        [sys.executable, "-c", PROGRAM], stdout=subprocess.PIPE, timeout=120, check=False
    )
    assert finished.returncode == -signal.SIGTERM
