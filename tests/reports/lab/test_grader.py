"""Tests for ``tercet lab grade``. The tool ``lab-grading`` also runs the long test with 100 submissions."""

from __future__ import annotations

import csv
import json
import os
import random
import signal
import subprocess
import sys
from collections.abc import Iterable
from itertools import cycle
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from click.testing import CliRunner

from tercet.net.common.portable import process_activity
from tercet.reports.lab.commands import lab

from tests.support.e2e.processes import wait_until
from tests.support.paths import SUPPORT
from tests.support.plugins.tiers import nightly

FIGURE_2 = (SUPPORT / "reports/lab/figure2.py").read_text()
MAIN = "from helpers import Raft as Base\nclass Raft(Base): pass\n"
COMMAND = [sys.executable, "-m", "tercet", "lab", "grade"]


class Kind(NamedTuple):
    """A kind of submission, and the expected result of its first part."""

    source: str
    status: str
    problem: str = ""
    helpers: str = ""


def in_handler(*lines: str) -> str:
    """Return a server that runs ``lines`` when its election timeout expires."""
    head = "import os, sys, time\nfrom tercet.lab import Server\nclass Raft(Server):\n"
    return head + "    def on_election_timeout(self):\n" + "".join(f"        {line}\n" for line in lines)


KINDS = {
    "correct-helpers": Kind(MAIN, "passed", helpers=FIGURE_2),
    "wrong-helpers": Kind(MAIN, "failed", "ValueError: mine", in_handler("raise ValueError('mine')")),
    "no-helpers": Kind(MAIN, "not run", "No module named 'helpers'"),
    "import-loop": Kind("while True: pass", "not run", "the import exceeded the time limit"),
    "import-exit": Kind("import sys; sys.exit(0)", "not run", "SystemExit"),
    "import-input": Kind("input()", "not run", "EOFError"),
    "import-memory": Kind("kept = []\nwhile True: kept.append(bytes(1 << 24))", "not run", "MemoryError"),
    "import-fork": Kind("import os; os.fork()", "not run", "must not start processes"),
    "handler-exit": Kind(in_handler("os._exit(0)"), "crashed", "exited with status 0"),
    "handler-sleep": Kind(in_handler("time.sleep(1e6)"), "timeout", "exceeded the time limit"),
    "untidy": Kind(
        f"{FIGURE_2}\nimport os, threading, time\nos.chdir('/')\nos.write(1, bytes(1 << 22))\n"
        "threading.Thread(target=time.sleep, args=(1e6,)).start()\n"
        "import ctypes; ctypes.CDLL(None).system(f'sleep 100 & echo $! > {__file__}.child'.encode())",
        "passed",
    ),
}
MORE_KINDS = {
    "correct": Kind(FIGURE_2, "passed"),
    "two-votes": Kind(FIGURE_2.replace("and self.voted_for in (None, sender)", ""), "failed", "Two servers"),
    "syntax": Kind("class Raft(", "not run", "SyntaxError"),
    "import-sleep": Kind("import time\nwhile True: time.sleep(0.01)", "not run", "time limit"),
    "import-flood": Kind("while True: print('x' * 1000)", "not run", "time limit"),
    "import-os-exit": Kind("import os; os._exit(0)", "not run", "exited with status 0"),
    "import-child": Kind("import subprocess; subprocess.Popen(['sleep', '60'])", "not run", "processes"),
    "handler-sys-exit": Kind(in_handler("sys.exit(0)"), "failed", "SystemExit"),
    "handler-fork": Kind(in_handler("os.fork()"), "failed", "must not start processes"),
    "handler-input": Kind(in_handler("input()"), "failed", "EOFError"),
    "handler-signal": Kind(in_handler("os.kill(os.getpid(), 9)"), "crashed", "SIGKILL"),
    "handler-memory": Kind(
        in_handler("self.kept = []", "while True: self.kept.append(bytes(1 << 24))"), "failed", "MemoryError"
    ),
    "hash-order": Kind(in_handler("raise ValueError(list(set('abcdefgh')))"), "failed", "ValueError"),
}
#: These take seconds to detect and shrink, so the long test has only one of each.
SLOW_KINDS = {
    "handler-loop": Kind(in_handler("while True: pass"), "failed", "does not return"),
    "handler-flood": Kind(in_handler("while True: print('x')"), "failed", "does not return"),
}


def submit(directory: Path, kinds: Iterable[tuple[str, Kind]]) -> list[str]:
    """Write one directory per submission, and return the main files."""
    files = []
    for name, kind in kinds:
        (directory / name).mkdir()
        (directory / name / "raft.py").write_text(kind.source)
        if kind.helpers:
            (directory / name / "helpers.py").write_text(kind.helpers)
        files.append(f"{name}/raft.py")
    return files


def grade(files: list[str], options: str) -> dict[str, Any]:
    """Grade files in the current directory, and return the JSON grades by file."""
    result = CliRunner().invoke(lab, ["grade", "--runs", "2", *options.split(), "--", *files])
    assert result.exit_code == 0, result.output
    assert sorted(line.partition(": ")[0] for line in result.stdout.splitlines()) == sorted(files)
    return {each["file"]: each for each in json.loads(Path("grades/grades.json").read_text())["grades"]}


def assert_expected(grades: dict[str, Any], kinds: Iterable[tuple[str, Kind]]) -> None:
    for name, kind in kinds:
        first = grades[f"{name}/raft.py"]["parts"][0]
        assert first["status"] == kind.status and kind.problem in first["problem"], (name, first)
        assert bool(grades[f"{name}/raft.py"]["page"]) == (kind.status == "failed"), name
    children = [int(file.read_text()) for file in Path().glob("*/raft.py.child")]
    assert children
    wait_until("the children end", lambda: not any(map(is_sleeping, children)))


def is_sleeping(pid: int) -> bool:
    """Return False for a process that has ended, even if it has not been reaped."""
    return (process_activity(pid) or (0.0, False))[1]


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.costly
def test_misbehaving_submissions_get_results_in_any_order(tmp_path: Path) -> None:
    files = submit(tmp_path, KINDS.items())
    grades = grade([*files, "missing.py"], "--part 1 --time-limit 1 --jobs 4")
    assert_expected(grades, KINDS.items())
    assert "No such file" in grades["missing.py"]["problem"]
    again = grade(files[2::-1], "--part 1 --time-limit 1 --jobs 1")
    assert [grades[file]["parts"] for file in again] == [each["parts"] for each in again.values()]


@pytest.mark.costly
def test_parts_after_a_failure_earn_points_and_the_page_is_written(tmp_path: Path) -> None:
    """The server fails only in its first process."""
    marker = tmp_path / "failed"
    fail = f"if not os.path.exists({str(marker)!r}): open({str(marker)!r}, 'w'); Raft.on_start = None"
    files = submit(tmp_path, [("=ana", Kind(f"{FIGURE_2}\nimport os\n{fail}", ""))])
    (result,) = grade(files, "--part 1-2 --points 1-4=10 --points log=25 --seed 700").values()
    assert [(part["points"], part["seed"]) for part in result["parts"]] == [(0, 700), (25, None)]
    with open("grades/grades.csv", newline="") as file:
        (row,) = csv.DictReader(file)
    assert list(row.values())[:5] == ["./=ana/raft.py", "25", "35", "0", "25"]
    assert "--part election --seed 700" in Path("grades", row["page"]).read_text()


@pytest.mark.costly
def test_brief_check_prints_the_lines_of_the_grader_and_writes_no_file(tmp_path: Path) -> None:
    files = submit(tmp_path, list(KINDS.items())[:2])
    before = set(tmp_path.rglob("*"))
    result = CliRunner().invoke(lab, ["check", "--brief", "--part=1", "--runs=2", *files])
    correct, wrong = sorted(result.stdout.splitlines())
    assert (result.exit_code, correct) == (1, f"{files[0]}: 1 of 1 parts passed")
    assert wrong.startswith(f"{files[1]}: 0 of 1 parts passed; election: ")
    assert set(tmp_path.rglob("*")) == before


@pytest.mark.nightly
def test_time_limit_ignores_the_wait_for_a_core(tmp_path: Path) -> None:
    """The submission shares one core with a busy process, at a lower priority."""
    core = min(os.sched_getaffinity(0))
    pin = f"import os, time\nos.sched_setaffinity(0, [{core}])\n"
    wait = "os.nice(10)\nend = time.monotonic() + 1.5\nwhile time.monotonic() < end: pass"
    files = submit(tmp_path, [("ana", Kind(f"{FIGURE_2}\n{pin}{wait}", ""))])
    loop = f"{pin}os.setsid()\nwhile True: pass"
    busy = [subprocess.Popen([sys.executable, "-c", loop]) for _ in range(2)]
    try:
        assert grade(files, "--part 1 --time-limit 1")[files[0]]["points"] == 1
    finally:
        for process in busy:
            process.kill()
            process.wait()


@pytest.mark.costly
@pytest.mark.parametrize("stop", [nightly(signal.SIGINT), signal.SIGKILL])
def test_stopping_the_grader_stops_the_submission(tmp_path: Path, stop: int) -> None:
    pid = tmp_path / "pid"
    source = in_handler(f"os.symlink(str(os.getpid()), {str(pid)!r})", "time.sleep(100)")
    command = [*COMMAND, *submit(tmp_path, [("ana", Kind(source, ""))])]
    with subprocess.Popen(command, env=os.environ | {"TMPDIR": str(tmp_path)}) as grader:
        wait_until("the handler runs", pid.is_symlink)
        grader.send_signal(stop)
    wait_until("the submission ends", lambda: not is_sleeping(int(os.readlink(pid))))


@pytest.mark.parametrize(
    ("option", "message"),
    [
        ("--points=log", "expected PARTS=N"),
        ("--points=lgo=1", "unknown part 'lgo'"),
        ("--part=4-1", "write 1-4"),
    ],
)
def test_invalid_option_is_rejected(option: str, message: str) -> None:
    result = CliRunner().invoke(lab, ["grade", option, "raft.py"])
    assert result.exit_code == 2 and message in result.output


@pytest.mark.skipif("LAB_GRADING" not in os.environ, reason="run python -m tests.tools lab-grading")
def test_100_submissions_get_the_same_grades_in_any_order_and_with_any_jobs(tmp_path: Path) -> None:
    repeated = zip(range(100 - len(SLOW_KINDS)), cycle((KINDS | MORE_KINDS).items()))
    kinds = [(f"{number}-{name}", kind) for number, (name, kind) in repeated] + list(SLOW_KINDS.items())
    files = submit(tmp_path, kinds)
    results = []
    for jobs in (1, 4, 16):
        random.Random(jobs).shuffle(files)
        results.append(grade(files, f"--part 1-2 --runs 10 --time-limit 3 --jobs {jobs}"))
        Path("grades").rename(f"grades-{jobs}")
        assert_expected(results[-1], kinds)
    assert results[0] == results[1] == results[2]


def test_check_has_the_hash_seed_of_the_grader(tmp_path: Path) -> None:
    file = tmp_path / "raft.py"
    file.write_text("import sys\nraise ValueError(f'randomized: {sys.flags.hash_randomization}')\n")
    command = [sys.executable, "-m", "tercet", "lab", "check", str(file)]
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONHASHSEED"}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=90)
    assert done.returncode == 2
    assert "randomized: 0" in done.stderr
