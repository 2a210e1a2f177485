"""Grade submissions, each in its own process with limits on time and memory. This is not a security sandbox.

A grade depends only on the submission and the ``Rules``. Processes share no modules, working directory or
input, and their hash seed and random seed are fixed. Time limits count the time in which a process runs or
blocks, but not the time in which it waits for a core, so the load of the host does not change a grade.
"""

from __future__ import annotations

import csv
import os
import subprocess
import sys
import time
from collections import deque
from collections.abc import Generator, Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, Literal

import msgspec

from tercet.net.common import portable

from .submission import Job, Report

__all__ = ["MEMORY_MIB", "SECONDS", "Grade", "PartGrade", "Rules", "grade_all", "write_grades"]

SECONDS: Final = 120.0  # the default time limit per part
MEMORY_MIB: Final = 1024  # the default memory limit
_POLL_SECONDS: Final = 0.02
_START_SECONDS: Final = 60.0  # limit for starting Python and importing Tercet
_IMPORT_SECONDS: Final = 3.0  # limit for importing a submission
_PAGE_SECONDS: Final = 60.0  # limit for shrinking a failure and writing its page
_MAX_FILE_BYTES: Final = 256 << 20
#: Wall-clock time counts at least at this rate, so that a process in an uninterruptible wait ends too.
_MIN_RATE: Final = 0.01


class Rules(msgspec.Struct, frozen=True):
    """The teacher's settings."""

    points: dict[str, int]  # by part name, in order; only these parts run
    runs: int  # per part
    first_seed: int
    seconds: float = SECONDS  # time limit per part
    memory_mib: int = MEMORY_MIB  # limit on the address space of a process


class PartGrade(msgspec.Struct, frozen=True):
    """The result of one part. ``problem`` is "" if it passed; ``seed`` is None unless a run failed."""

    part: str
    status: Literal["passed", "failed", "timeout", "crashed", "not run"]
    points: int = 0
    problem: str = ""
    seed: int | None = None


class Grade(msgspec.Struct, frozen=True):
    """The result of one submission. ``page`` is relative to the output directory, or "" if there is none."""

    file: str
    points: int
    max_points: int
    parts: tuple[PartGrade, ...]
    problem: str  # the first one; "" if all parts passed
    page: str

    def line(self) -> str:
        """Return the result as one line."""
        passed = sum(part.status == "passed" for part in self.parts)
        result = f"{passed} of {len(self.parts)} parts passed"
        if (self.points, self.max_points) != (passed, len(self.parts)):
            result += f", {self.points} of {self.max_points} points"
        return f"{self.file}: {result}; {self.problem}" if self.problem else f"{self.file}: {result}"


def grade_all(
    files: Sequence[Path], rules: Rules, output: Path | None, jobs: int
) -> Generator[Grade, None, None]:
    """Grade up to ``jobs`` files at a time, and yield one grade per file as soon as it is known.

    Failure pages are written below ``output``, which mirrors the directories of the files; None writes
    none. Closing the iterator kills the processes that still run.
    """
    root = os.path.commonpath([os.path.dirname(os.path.abspath(file)) for file in files])
    pending = deque(files)
    running = list[_Submission]()
    try:
        while pending or running:
            while pending and len(running) < jobs:
                file = pending.popleft()
                page = Path(f"{os.path.relpath(file, root).removesuffix('.py')}.html")
                running.append(_Submission(file, rules, output, page))
            time.sleep(_POLL_SECONDS)
            for submission in running.copy():
                if (grade := submission.poll()) is not None:
                    running.remove(submission)
                    yield grade
    finally:
        for submission in running:
            submission.stop()


def write_grades(grades: Sequence[Grade], rules: Rules, output: Path) -> None:
    """Write ``grades.csv`` and ``grades.json`` to the directory ``output``, sorted by file name."""
    grades = sorted(grades, key=lambda grade: grade.file)
    document = msgspec.json.encode({"rules": rules, "grades": grades})
    (output / "grades.json").write_bytes(msgspec.json.format(document) + b"\n")
    with (output / "grades.csv").open("w", encoding="utf-8", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(["file", "points", "max_points", *rules.points, "problem", "page"])
        for grade in grades:
            points = [grade.points, grade.max_points, *(part.points for part in grade.parts)]
            writer.writerow([_text_cell(grade.file), *points, grade.problem, _text_cell(grade.page)])


def _text_cell(path: str) -> str:
    """Keep a spreadsheet from evaluating a path that a student chose."""
    return f"./{path}" if path.startswith(("=", "+", "-", "@")) else path


def _printable(path: Path) -> str:
    return "".join(each if each.isprintable() else "?" for each in str(path))


class _Submission:
    """Runs the parts of one file, in a new process after each part that did not pass."""

    def __init__(self, file: Path, rules: Rules, output: Path | None, page: Path) -> None:
        self._file = file
        self._rules = rules
        self._page = page
        self._page_file = "" if output is None else str((output / page).absolute())
        with suppress(OSError):
            os.unlink(self._page_file)  # from an earlier grading
        self._grades: list[PartGrade] = []
        self._process = self._start()

    def poll(self) -> Grade | None:
        """Enforce the time limit. Return the grade, or None if parts remain."""
        ending = self._process.poll()
        if ending is None:
            return None
        reports = self._process.stop()
        if len(reports) < 2 or reports[1].problem:
            stage = "the import" if reports else "the grader's own process"
            problem = reports[1].problem if reports[1:] else f"{stage} {ending.problem}"
            self._grades += [PartGrade(part, "not run", problem=problem) for part in self._remaining()]
        else:
            self._record(reports[2:], ending)
        if not self._remaining():
            return self._grade()
        self._process = self._start()
        return None

    def stop(self) -> None:
        """Kill the current process."""
        self._process.stop()

    def _remaining(self) -> tuple[str, ...]:
        return tuple(self._rules.points)[len(self._grades) :]

    def _start(self) -> _Process:
        first_failure = all(grade.seed is None for grade in self._grades)
        page = self._page_file if first_failure else ""
        return _Process(self._file, self._remaining(), self._rules, page)

    def _record(self, reports: list[Report], ending: _Ending) -> None:
        for part, report in zip(self._remaining(), reports, strict=False):
            if report.problem:
                return self._grades.append(PartGrade(part, "failed", 0, report.problem, report.seed))
            self._grades.append(PartGrade(part, "passed", self._rules.points[part]))
        for part in self._remaining()[:1]:  # the process ended during this part
            self._grades.append(PartGrade(part, ending.status, 0, f"the process {ending.problem}"))
        return None

    def _grade(self) -> Grade:
        problems = (
            grade.problem if grade.status == "not run" else f"{grade.part}: {grade.problem}"
            for grade in self._grades
            if grade.problem
        )
        page = _printable(self._page) if os.path.isfile(self._page_file) else ""
        return Grade(
            _printable(self._file), sum(grade.points for grade in self._grades),
            sum(self._rules.points.values()), tuple(self._grades), next(problems, ""), page,
        )  # fmt: skip


class _Ending(msgspec.Struct, frozen=True):
    """Why a process ended. ``problem`` is a predicate, such as "exited with status 3"."""

    status: Literal["timeout", "crashed"]
    problem: str


class _Process:
    """A running ``submission`` module in an empty working directory, and the timer of its current stage."""

    def __init__(self, file: Path, parts: tuple[str, ...], rules: Rules, page: str) -> None:
        self._seconds = rules.seconds
        self._directory = TemporaryDirectory(prefix="tercet-grade-", ignore_cleanup_errors=True)
        self._reports = Path(self._directory.name, "reports")
        self._reports.touch()
        (work := Path(self._directory.name, "work")).mkdir()
        job = Job(
            os.path.abspath(file), parts, rules.runs, rules.first_seed, rules.memory_mib << 20,
            str(self._reports), page,
        )  # fmt: skip
        command = [sys.executable, "-B", "-P", "-m", f"{__package__}.submission", job.to_argument()]
        self._popen = subprocess.Popen(
            [*portable.parent_death_prefix("KILL"), *command], cwd=work, start_new_session=True,
            env=os.environ | {"PYTHONHASHSEED": "0"},
            stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
        )  # fmt: skip
        with suppress(OSError, portable.UnsupportedPlatform):
            portable.limit_file_size(self._popen.pid, _MAX_FILE_BYTES)
        self._stage = 0  # the number of reports
        self._used = self._cpu = 0.0  # seconds: counted in this stage; CPU time at the last poll
        self._polled = time.monotonic()

    def poll(self) -> _Ending | None:
        """Return why the process has ended or must end, or None if it may continue."""
        status = self._popen.poll()
        if status is not None:
            killed = f"was killed by {portable.signal_name(-status)}"
            return _Ending("crashed", killed if status < 0 else f"exited with status {status}")
        self._used += self._elapsed()
        reports = self._read_reports()
        if len(reports) != self._stage:
            self._stage = len(reports)
            self._used = 0.0
        if self._stage < 2:
            limit = (_START_SECONDS, min(_IMPORT_SECONDS, self._seconds))[self._stage]
        else:
            limit = _PAGE_SECONDS if reports[-1].problem else self._seconds
        return _Ending("timeout", f"exceeded the time limit of {limit:g} s") if self._used > limit else None

    def stop(self) -> list[Report]:
        """Kill the process and its descendants, delete its directory, and return its reports."""
        with suppress(OSError):
            portable.kill_process_group(self._popen.pid)
        self._popen.kill()
        self._popen.wait()
        reports = self._read_reports()
        self._directory.cleanup()
        return reports

    def _elapsed(self) -> float:
        """Return the seconds since the last call in which the process ran or was blocked."""
        now = time.monotonic()
        # The cap ignores the time in which the grader itself was suspended or waited for a core.
        wall = min(now - self._polled, 2 * _POLL_SECONDS)
        self._polled = now
        activity = portable.process_activity(self._popen.pid)
        if activity is None:
            return wall
        cpu = activity[0] - self._cpu
        self._cpu = activity[0]
        return max(cpu, wall if activity[1] else wall * _MIN_RATE)

    def _read_reports(self) -> list[Report]:
        reports = []
        with suppress(OSError, msgspec.DecodeError):
            for line in self._reports.read_bytes().splitlines():  # the last one may be incomplete
                reports.append(msgspec.json.decode(line, type=Report))
        return reports
