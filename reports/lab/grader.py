"""Grade submissions, each in its own process with limits on time and memory. This is not a security sandbox.

A grade depends only on the submission and the ``Rules``. Processes share no modules, working directory or
input, and their hash seed and random seed are fixed. Time limits count the time in which a process runs or
blocks, but not the time in which it waits for a core, so the load of the host does not change a grade.
"""

from __future__ import annotations

import csv
import os
import subprocess
import time
from collections import deque
from collections.abc import Generator, Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, Literal

import msgspec

from tercet.net.common import portable
from tercet.net.common.python_command import python_command

from .submission import Job, Report

SECONDS: Final = 120.0  # the default time limit per part
MEMORY_MIB: Final = 1024  # the default memory limit
_POLL_SECONDS: Final = 0.02
_START_SECONDS: Final = 60.0  # limit for starting Python and importing Tercet
_IMPORT_SECONDS: Final = 3.0  # limit for importing a submission
_PAGE_SECONDS: Final = 60.0  # limit for shrinking a failure and writing its page
#: A process reports its start, then the import of the submission, and then each part.
_IMPORT_STAGE: Final = 1
_FIRST_PART_STAGE: Final = 2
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
    running: list[_Submission] = []
    try:
        while pending or running:
            while pending and len(running) < jobs:
                file = pending.popleft()
                page = Path(f"{os.path.relpath(file, root).removesuffix('.py')}.html")
                running.append(_Submission(file, rules, output, page))
            time.sleep(_POLL_SECONDS)
            for submission in running.copy():
                grade = submission.poll()
                if grade is not None:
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
    return "".join(char if char.isprintable() else "?" for char in str(path))


class _Submission:
    """Runs the parts of one file, in a new process after each part that did not pass."""

    def __init__(self, file: Path, rules: Rules, output: Path | None, page: Path) -> None:
        self._file = file
        self._rules = rules
        self._page = page
        # The absolute path of the failure page, or "" if none is written.
        self._page_file = "" if output is None else str((output / page).absolute())
        with suppress(OSError):
            os.unlink(self._page_file)  # from an earlier grading
        self._part_grades: list[PartGrade] = []
        self._process = self._start_process()

    def poll(self) -> Grade | None:
        """Record the results of a process that has ended or timed out, and start the next one if needed.

        Returns:
            The grade, or None if parts remain.
        """
        ending = self._process.poll()
        if ending is None:
            return None
        reports = self._process.stop()
        problem = _problem_before_parts(reports, ending)
        if problem:
            self._part_grades += [
                PartGrade(part, "not run", problem=problem) for part in self._remaining_parts()
            ]
        else:
            self._grade_parts(reports[_FIRST_PART_STAGE:], ending)
        if not self._remaining_parts():
            return self._total_grade()
        self._process = self._start_process()
        return None

    def stop(self) -> None:
        """Kill the current process."""
        self._process.stop()

    def _remaining_parts(self) -> tuple[str, ...]:
        return tuple(self._rules.points)[len(self._part_grades) :]

    def _start_process(self) -> _Process:
        """Start a process for the remaining parts. Only the first failing run of a file gets a page."""
        has_no_failed_run = all(grade.seed is None for grade in self._part_grades)
        page = self._page_file if has_no_failed_run else ""
        return _Process(self._file, self._remaining_parts(), self._rules, page)

    def _grade_parts(self, reports: list[Report], ending: _Ending) -> None:
        """Grade the parts that a process has reported, and the one during which it has ended, if any."""
        for part, report in zip(self._remaining_parts(), reports, strict=False):
            if report.problem:
                self._part_grades.append(PartGrade(part, "failed", problem=report.problem, seed=report.seed))
                return  # the process exits after a failure, so it has not begun another part
            self._part_grades.append(PartGrade(part, "passed", points=self._rules.points[part]))
        if self._remaining_parts():
            interrupted = self._remaining_parts()[0]
            self._part_grades.append(
                PartGrade(interrupted, ending.status, problem=f"the process {ending.problem}")
            )

    def _total_grade(self) -> Grade:
        """Return the total of all parts, with the first problem."""
        problems = (
            grade.problem if grade.status == "not run" else f"{grade.part}: {grade.problem}"
            for grade in self._part_grades
            if grade.problem
        )
        page = _printable(self._page) if os.path.isfile(self._page_file) else ""
        return Grade(
            file=_printable(self._file),
            points=sum(grade.points for grade in self._part_grades),
            max_points=sum(self._rules.points.values()),
            parts=tuple(self._part_grades),
            problem=next(problems, ""),
            page=page,
        )


class _Ending(msgspec.Struct, frozen=True):
    """Why a process ended. ``problem`` is a predicate, such as "exited with status 3"."""

    status: Literal["timeout", "crashed"]
    problem: str


def _problem_before_parts(reports: list[Report], ending: _Ending) -> str:
    """Return why a process has not reached its first part, or "" if it has."""
    if not reports:
        return f"the grader's own process {ending.problem}"
    if len(reports) == _IMPORT_STAGE:  # it has reported only its start
        return f"the import {ending.problem}"
    return reports[_IMPORT_STAGE].problem


class _Process:
    """A running ``submission`` module in an empty working directory, and the timer of its current stage."""

    def __init__(self, file: Path, parts: tuple[str, ...], rules: Rules, page: str) -> None:
        """Start the process in a session of its own. ``page`` is the path for a failure page, or ""."""
        self._part_limit_seconds = rules.seconds
        self._directory = TemporaryDirectory(prefix="tercet-grade-", ignore_cleanup_errors=True)
        self._reports = Path(self._directory.name, "reports")
        self._reports.touch()
        working_directory = Path(self._directory.name, "work")
        working_directory.mkdir()
        job = Job(
            file=os.path.abspath(file),
            parts=parts,
            runs=rules.runs,
            first_seed=rules.first_seed,
            memory_bytes=rules.memory_mib << 20,
            reports=str(self._reports),
            page=page,
        )
        command = python_command("-B", "-m", f"{__package__}.submission", job.to_argument())
        self._popen = subprocess.Popen(
            [*portable.parent_death_prefix("KILL"), *command],
            cwd=working_directory,
            start_new_session=True,
            env=os.environ | {"PYTHONHASHSEED": "0"},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        with suppress(OSError, portable.UnsupportedPlatform):
            portable.limit_file_size(self._popen.pid, _MAX_FILE_BYTES)
        self._stage = 0  # the number of reports
        self._stage_seconds = 0.0
        self._cpu_seconds = 0.0  # at the last poll
        self._last_poll_time = time.monotonic()

    def poll(self) -> _Ending | None:
        """Return why the process has ended or must end, or None if it may continue.

        Every exit is reported as "crashed". The caller ignores that if the reports are complete.
        """
        status = self._popen.poll()
        if status is not None:
            if status < 0:
                return _Ending("crashed", f"was killed by {portable.signal_name(-status)}")
            return _Ending("crashed", f"exited with status {status}")
        self._stage_seconds += self._take_elapsed_seconds()
        reports = self._read_reports()
        # Each stage has a time limit of its own, and a new report starts the next stage.
        if len(reports) != self._stage:
            self._stage = len(reports)
            self._stage_seconds = 0.0
        limit = self._limit_seconds(reports)
        if self._stage_seconds > limit:
            return _Ending("timeout", f"exceeded the time limit of {limit:g} s")
        return None

    def _limit_seconds(self, reports: list[Report]) -> float:
        """Return the time limit of the stage that follows ``reports``.

        After a report with a problem, the process only writes the failure page.
        """
        if not reports:
            return _START_SECONDS
        if len(reports) == _IMPORT_STAGE:
            return min(_IMPORT_SECONDS, self._part_limit_seconds)
        return _PAGE_SECONDS if reports[-1].problem else self._part_limit_seconds

    def stop(self) -> list[Report]:
        """Kill the process and its descendants, delete its directory, and return its reports."""
        with suppress(OSError):
            portable.kill_process_group(self._popen.pid)
        self._popen.kill()
        self._popen.wait()
        reports = self._read_reports()
        self._directory.cleanup()
        return reports

    def _take_elapsed_seconds(self) -> float:
        """Return the seconds since the last call in which the process ran or was blocked."""
        now = time.monotonic()
        # The cap ignores the time in which the grader itself was suspended or waited for a core.
        wall = min(now - self._last_poll_time, 2 * _POLL_SECONDS)
        self._last_poll_time = now
        activity = portable.process_activity(self._popen.pid)
        # Without the CPU time of the process, only the wall-clock time is available.
        if activity is None:
            return wall
        cpu_seconds, is_blocked = activity
        cpu = cpu_seconds - self._cpu_seconds
        self._cpu_seconds = cpu_seconds
        # A process that is not blocked may be waiting for a core, so only its CPU time counts in full.
        counted_wall = wall if is_blocked else wall * _MIN_RATE
        return max(cpu, counted_wall)

    def _read_reports(self) -> list[Report]:
        reports = []
        with suppress(OSError, msgspec.DecodeError):
            for line in self._reports.read_bytes().splitlines():  # the last one may be incomplete
                reports.append(msgspec.json.decode(line, type=Report))
        return reports
