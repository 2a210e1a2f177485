"""Long-running commands exit promptly and cleanly on SIGINT or a closed stdout."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.e2e.processes import TIMEOUT, environment

CAMPAIGN = ("campaign", "run", "--seeds", "1..100000", "--seconds", "0.2", "--nodes", "1", "--json")


@pytest.fixture
def busy(tmp_path: Path) -> Iterator[subprocess.Popen[str]]:
    """Start a long-running command and wait for its first line of output."""
    with subprocess.Popen(
        [sys.executable, "-m", "tercet", *CAMPAIGN], stdout=subprocess.PIPE, stderr=subprocess.PIPE,
        text=True, cwd=tmp_path, env=environment(), start_new_session=True,
    ) as process:  # fmt: skip
        assert process.stdout is not None
        try:
            assert process.stdout.readline()
            yield process
        finally:
            process.kill()


@pytest.mark.costly
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_signal_exits_with_a_summary(busy: subprocess.Popen[str], number: int) -> None:
    os.killpg(busy.pid, number)  # signal the whole process group, as a terminal does
    stdout, stderr = busy.communicate(timeout=TIMEOUT)
    assert busy.returncode == 130
    assert '"verdict":"unknown"' in stdout.splitlines()[-1]
    assert "interrupted" in stderr
    assert "Traceback" not in stderr


@pytest.mark.costly
def test_closed_pipe_exits_without_a_traceback(busy: subprocess.Popen[str]) -> None:
    assert busy.stdout is not None and busy.stderr is not None
    busy.stdout.close()
    stderr = busy.stderr.read()
    busy.wait(TIMEOUT)
    assert "Traceback" not in stderr and "Exception ignored" not in stderr
