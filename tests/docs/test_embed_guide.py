"""Run the program from ``docs/embed.md`` as a real cluster and in simulation."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.e2e.processes import TIMEOUT, free_ports
from tests.support.paths import ROOT
from tests.support.user_pytest import run_pytest

GUIDE = (ROOT / "docs" / "embed.md").read_text()


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Write the guide's files to a directory, replacing their ports with free ones."""
    ports: dict[str, str] = {}
    for name, text in re.findall(r"```python\n# (\w+\.py)\n(.*?)```", GUIDE, re.DOTALL):
        for port in re.findall(r"127\.0\.0\.1:(\d+)", text):
            ports.setdefault(port, str(free_ports(1)[0]))
        text = re.sub(r"(127\.0\.0\.1:)(\d+)", lambda found: found[1] + ports[found[2]], text)
        (tmp_path / name).write_text(text)
    return tmp_path


class Program:
    """One member process that runs the guide's program."""

    def __init__(self, folder: Path, name: str, stack: ExitStack) -> None:
        environment = {**os.environ, "PYTHONUNBUFFERED": "1"}
        self.process = stack.enter_context(
            subprocess.Popen(
                [sys.executable, "votes.py", name],
                cwd=folder,
                env=environment,
                text=True,
                stdout=subprocess.PIPE,
            )
        )
        stack.callback(self.process.kill)

    def read_line(self) -> str:
        """Read one line of output. Kill the process on timeout."""
        assert self.process.stdout is not None
        watchdog = threading.Timer(TIMEOUT, self.process.kill)
        watchdog.start()
        try:
            return self.process.stdout.readline().strip()
        finally:
            watchdog.cancel()


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    """Provide an exit stack that stops the processes that a test starts."""
    with ExitStack() as found:
        yield found


@pytest.mark.costly
def test_three_embedded_members_vote_and_a_killed_one_recovers(folder: Path, stack: ExitStack) -> None:
    programs = {name: Program(folder, name, stack) for name in ("n1", "n2", "n3")}
    lines = [program.read_line() for program in programs.values()]
    assert sorted(line.split(": ")[1] for line in lines) == ["1", "2", "3"]
    programs["n1"].process.kill()
    programs["n1"].process.wait()
    assert Program(folder, "n1", stack).read_line() == "n1 votes for ann: 4"


@pytest.mark.costly
def test_example_test_from_the_guide_passes(folder: Path) -> None:
    assert "1 passed" in run_pytest(folder, "test_votes.py")
