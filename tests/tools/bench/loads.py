"""Compare the latency of ordinary loads, in virtual time, between the checkout and earlier commits."""

from __future__ import annotations

import hashlib
import json
import shutil
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from fnmatch import fnmatch
from functools import cached_property
from pathlib import Path
from typing import Final

import click

from . import load_programs
from .load_programs import LOADS
from tests.support.e2e.builds import install_build
from tests.support.paths import ROOT

_RATIO_MAX: Final = 1.2
_PROGRAMS: Final = Path(load_programs.__file__)
_COLUMNS: Final = ("median ms", "p99 ms", "requests", "failures")

#: The figures by column, or the reason why the load did not finish.
Result = dict[str, float] | str


class _Checkout:
    name = "checkout"

    def __init__(self, processes: ExitStack) -> None:
        self._processes = processes

    def _interpreter(self) -> Path:
        return Path(sys.executable)

    @cached_property
    def _process(self) -> subprocess.Popen[str]:
        command = [str(self._interpreter()), "-P", str(_PROGRAMS)]
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, encoding="utf-8")
        return self._processes.enter_context(process)

    def measure(self, request: str) -> Result:
        assert self._process.stdout is not None
        print(request, file=self._process.stdin, flush=True)
        line = self._process.stdout.readline()
        if not line:
            raise click.ClickException(f"{self.name} cannot run {_PROGRAMS.name}")
        result: Result = json.loads(line)
        return result


class _Commit(_Checkout):
    """An earlier build. Its results stay valid until the programs change."""

    def __init__(self, processes: ExitStack, revision: str, cache: Path) -> None:
        super().__init__(processes)
        command = ["git", "rev-parse", "--verify", "--short=8", f"{revision}^{{commit}}"]
        self.name = subprocess.run(command, cwd=ROOT, capture_output=True, encoding="utf-8").stdout.strip()
        if not self.name:
            raise click.UsageError(f"{revision} is not a commit of this clone")
        self._directory = cache.resolve() / self.name

    def _interpreter(self) -> Path:
        # An interrupted installation leaves no such file.
        installed = self._directory / "interpreter.txt"
        if not installed.exists():
            click.echo(f"Installing {self.name} in {self._directory}", err=True)
            shutil.rmtree(self._directory, ignore_errors=True)
            self._directory.mkdir(parents=True)
            python = install_build(self.name, self._directory, ".[testing]")
            installed.write_text(str(python), encoding="utf-8")
        return Path(installed.read_text(encoding="utf-8"))

    def measure(self, request: str) -> Result:
        digest = hashlib.sha256(_PROGRAMS.read_bytes() + request.encode()).hexdigest()
        cached = self._directory / f"{digest}.json"
        if not cached.exists():
            cached.write_text(json.dumps(super().measure(request)), encoding="utf-8")
        result: Result = json.loads(cached.read_bytes())
        return result


def regressions(result: Result, earlier: Sequence[Result]) -> list[str]:
    """Describe each figure of ``result`` that is more than 1.2 times the best earlier one."""
    finished = [figures for figures in earlier if not isinstance(figures, str)]
    if isinstance(result, str):
        return [result] if finished or result == "error" else []
    if not finished:
        return []
    fewest_failures = min(figures["failures"] for figures in finished)
    marks = ["failures"] if result["failures"] > _RATIO_MAX * fewest_failures else []
    # A build that rejects more operations can have lower latencies for that reason alone.
    comparable = [figures for figures in finished if figures["failures"] <= result["failures"]]
    for column in ("median ms", "p99 ms", "requests"):
        ratio = max((result[column] / figures[column] for figures in comparable), default=1)
        if ratio > _RATIO_MAX:
            marks.append(f"{column.split()[0]} x{ratio:.2f}")
    return marks


def _row(load: str, tasks: object, build: str, cells: Sequence[str]) -> str:
    return f"{load:17}{tasks:>5}  {build:9}" + "".join(f"{cell:>11}" for cell in cells)


def _cells(result: Result) -> list[str]:
    if isinstance(result, str):
        return [result]
    return [f"{result[column]:.2f}" for column in _COLUMNS[:-1]] + [str(result["failures"])]


@click.command(epilog=f"The loads are {', '.join(LOADS)}.")
@click.argument("commits", nargs=-1)
@click.option("--load", "patterns", multiple=True, help="A name, or a pattern such as 'queue*'. Repeatable.")
@click.option("--tasks", "task_counts", multiple=True, type=click.IntRange(1), help="Default: 1, 30, 1000.")
@click.option("--seed", default=1, show_default=True)
@click.option("--cpu-seconds", default=20, type=click.IntRange(1), show_default=True, help="For each row.")
@click.option("--cache", default=ROOT / "build/loads", type=Path, help="Default: build/loads.")
def main(
    commits: Sequence[str],
    patterns: Sequence[str],
    task_counts: Sequence[int],
    seed: int,
    cpu_seconds: int,
    cache: Path,
) -> None:
    """Run small programs in the simulator, on COMMITS and on the checkout.

    The command fails if a figure of the checkout is more than 1.2 times the best of COMMITS.
    """
    for pattern in patterns:
        if not any(fnmatch(load, pattern) for load in LOADS):
            raise click.UsageError(f"no load matches {pattern}; the loads are {', '.join(LOADS)}")
    loads = [load for load in LOADS if any(fnmatch(load, pattern) for pattern in patterns or ["*"])]
    worse = []
    with ExitStack() as processes:
        builds = [*(_Commit(processes, commit, cache) for commit in commits), _Checkout(processes)]
        click.echo(_row("load", "tasks", "build", _COLUMNS))
        for load in loads:
            for tasks in task_counts or LOADS[load].task_counts:
                results = []
                for build in builds:
                    results.append(build.measure(json.dumps([load, tasks, seed, cpu_seconds])))
                    click.echo(_row(load, tasks, build.name, _cells(results[-1])))
                marks = ", ".join(regressions(results[-1], results[:-1]))
                if marks:
                    click.echo(_row("", "", "WORSE", [f" {marks}"]))
                    worse.append(f"{load} with {tasks} tasks: {marks}")
    if worse:
        raise click.ClickException("\n  ".join(["the checkout is worse in these loads:", *worse]))
