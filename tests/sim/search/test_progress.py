"""A search shows its progress early, also during a run, and a short test shows none."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tercet.sim.search.progress_line import Outlook, ProgressLine, ProgressOutput

from tests.support.plugins.tiers import nightly


class Screen:
    """A file that receives the progress, and the clock that the progress line reads."""

    def __init__(self, path: Path, descriptor: int) -> None:
        self.path = path
        self.descriptor = descriptor
        self.now = 0.0

    def create_line(self, *, can_redraw: bool = False) -> ProgressLine:
        line = ProgressLine(ProgressOutput(self.descriptor, can_redraw), "test_a", lambda: self.now)
        line.enter_phase("searching")
        return line

    def refresh_until(self, line: ProgressLine, seconds: float) -> None:
        while self.now < seconds:
            self.now += 0.5
            line.refresh()


@pytest.fixture
def screen(tmp_path: Path) -> Iterator[Screen]:
    with (tmp_path / "screen").open("wb") as file:
        yield Screen(tmp_path / "screen", file.fileno())


@pytest.mark.parametrize("can_redraw", [False, True])
def test_short_test_shows_nothing(screen: Screen, can_redraw: bool) -> None:
    line = screen.create_line(can_redraw=can_redraw)
    screen.refresh_until(line, 1)
    line.enter_phase("shrinking")
    line.add_run()
    line.close()
    assert screen.path.read_text() == ""


def test_line_on_a_terminal_appears_within_two_seconds_and_is_erased(screen: Screen) -> None:
    line = screen.create_line(can_redraw=True)
    line.add_run()
    screen.refresh_until(line, 2)
    line.close()
    screen.refresh_until(line, 5)
    texts = re.findall(r"\x1b\[K\x1b\[\?7l(.*?)\x1b", screen.path.read_text())
    assert texts[-2:] == ["[searching: 1 run in 2 s, 0.5 runs/s]", ""]


def test_plain_lines_become_rarer_but_a_new_phase_gets_one(screen: Screen) -> None:
    line = screen.create_line()
    screen.refresh_until(line, 1000)
    line.enter_phase("shrinking")
    screen.refresh_until(line, 1005)
    lines = screen.path.read_text().splitlines()
    assert [int(text.split()[-2]) for text in lines] == [2, 12, 23, 46, 92, 184, 368, 668, 968, 1002]
    assert lines[-1] == "test_a [shrinking: no run has ended in 1002 s]"


def test_end_of_the_main_faults_gets_a_line_immediately(screen: Screen) -> None:
    line = screen.create_line()
    screen.now = 2
    line.outlook = lambda: outlook
    for made in (1, 2, 3, 3):
        outlook = Outlook(runs_left=9 - made, main_faults_made=made, main_faults=3)
        line.add_run()
    line.enter_phase("shrinking")
    screen.refresh_until(line, 4)
    assert screen.path.read_text().splitlines() == [
        "test_a [searching: 1 of about 9 runs in 2 s, 0.5 runs/s; 1 of 3 main faults at writes]",
        "test_a [searching: 3 of about 9 runs in 2 s, 1.5 runs/s; every write has had its main faults]",
        "test_a [shrinking: 4 runs in 4 s, 1.1 runs/s]",
    ]


def test_rate_of_slow_runs_is_not_rounded_to_zero(screen: Screen) -> None:
    line = screen.create_line()
    screen.now = 25
    line.add_run()
    assert screen.path.read_text() == "test_a [searching: 1 run in 25 s, 25 s/run]\n"


def test_closed_pipe_does_not_fail_the_test() -> None:
    read_end, write_end = os.pipe()
    os.close(read_end)
    with open(write_end, "wb"):
        ProgressLine(ProgressOutput(write_end), "test_a").show_before_slow_step()


#: The first run goes on until the file "seen" exists, which the outer test creates when it has read progress.
ENDLESS_TEST = """
import os, trio, tercet
from tercet.sim.engine.escape_guard import harness
from tercet.sim.search import progress_line

progress_line._FIRST_DRAW_SECONDS = 0

async def wait_until_seen(world):
    while True:
        with harness():
            if os.path.exists("seen"):
                return
        await trio.sleep(1e-6)

@tercet.simulate(faults="none", seeds=0)
async def test_run(world):
    await wait_until_seen(world)

@tercet.simulate(faults="none", seeds=0, setup=wait_until_seen)
async def test_set_up(world):
    pass

if __name__ == "__main__":
    test_run()
"""


@pytest.mark.costly
@pytest.mark.parametrize(
    ("arguments", "is_terminal", "expected"),
    [
        ("-m pytest -k test_run", True, b"\x1b[?7l[searching: no run has ended"),
        nightly("-m pytest -k test_set_up", False, b"\ntest_a.py::test_set_up [set-up: no run has ended"),
        nightly("test_a.py", False, b"__main__.test_run [searching: no run has ended"),
    ],
    ids=["terminal", "forked set-up", "script"],
)
def test_progress_appears_before_the_first_run_ends(
    tmp_path: Path, arguments: str, is_terminal: bool, expected: bytes
) -> None:
    (tmp_path / "test_a.py").write_text(ENDLESS_TEST)
    read_end, write_end = os.openpty() if is_terminal else os.pipe()
    environment = os.environ | {"TERM": "xterm", "PYTEST_ADDOPTS": ""}
    command = [sys.executable, *arguments.split()]
    output = b""
    with (
        open(read_end, "rb", buffering=0) as reader,
        subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=write_end, stderr=write_end) as child,
    ):
        os.close(write_end)
        with suppress(OSError):  # a terminal reports its end with EIO
            while chunk := reader.read(4096):
                output += chunk
                if b"no run has ended" in output:
                    (tmp_path / "seen").touch()
    assert child.returncode == 0, output
    assert expected in output


BUSY_PROGRAM = """
import asyncio, time, trio
async def through_thread():
    while True: await asyncio.to_thread(int)
async def on_asyncio():
    while True: await asyncio.sleep(0)
async def on_trio():
    while True: await trio.sleep(1e-6)
def in_thread():
    while True: time.sleep(1e-6)
"""
BUSY_TEST = """
import asyncio, busy, tercet
from tercet.sim.search import progress_line

progress_line._FIRST_DRAW_SECONDS = progress_line._PLAIN_INTERVAL_SECONDS_MAX = 0.1

@tercet.simulate(faults="none", seeds=[1], limit=1e9)
async def test_run(world):
    if world._sim.seed:
        await world.host("app").run({})
"""


@pytest.mark.costly
@pytest.mark.parametrize(
    ("program", "line"),
    [
        ("lambda: asyncio.run(busy.through_thread())", "through_thread at busy.py:4"),
        nightly("lambda: asyncio.run(busy.on_asyncio())", "on_asyncio at busy.py:6"),
        nightly("busy.on_trio", "on_trio at busy.py:8"),
        nightly("['python', '-c', 'import busy; busy.in_thread()']", "in_thread at busy.py:10"),
    ],
    ids=["worker thread", "asyncio", "trio", "command"],
)
def test_busy_loop_is_named_and_ctrl_c_prints_the_summary(tmp_path: Path, program: str, line: str) -> None:
    (tmp_path / "busy.py").write_text(BUSY_PROGRAM)
    (tmp_path / "test_a.py").write_text(BUSY_TEST.format(program))
    environment = os.environ | {"PYTEST_ADDOPTS": ""}
    # A shell makes its background jobs ignore SIGINT.
    command = ["env", "--default-signal=INT", sys.executable, "-m", "pytest"]
    with subprocess.Popen(command, cwd=tmp_path, env=environment, stderr=subprocess.PIPE, text=True) as child:
        assert child.stderr is not None
        progress = next(text for text in child.stderr if "busy in" in text)
        child.send_signal(signal.SIGINT)
        output = child.stderr.read()
    assert f"s of virtual time, busy in {line}]" in progress
    assert re.search(r"was interrupted at [\d.]+ s of virtual time.*\nThe search covered: 1 run", output)
    assert re.search(r"The run in progress: pytest test_a.py::test_run --tercet-replay '1\b", output)
