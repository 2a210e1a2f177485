"""``make coverage``: report the branches that the tests and their subprocesses take, by package."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from collections import Counter
from pathlib import Path
from typing import Any, Final

import click
import pytest

from .programs import Arguments, run
from tests.support.paths import ROOT

_SETTINGS: Final = "--rcfile=tests/tools/coverage.ini"
_OUTPUT: Final = ROOT / "build" / "coverage"


def table_by_package(report: dict[str, Any]) -> list[str]:
    """Return the lines of a table for coverage.py's JSON report. A package includes its subpackages."""
    taken: Counter[str] = Counter()
    total: Counter[str] = Counter()
    for file, details in report["files"].items():
        directories = Path(file).parent.parts
        for package in {"total", directories[0], "/".join(directories[:2])}:
            taken[package] += details["summary"]["covered_branches"]
            total[package] += details["summary"]["num_branches"]
    rows = [
        f"{package:<26}{branches:>9}{branches - taken[package]:>8}{taken[package] / branches:>8.1%}"
        for package, branches in sorted(total.items())
        if branches
    ]
    return [f"{'package':<26}{'branches':>9}{'missed':>8}{'taken':>8}", *rows]


@click.command(context_settings={"ignore_unknown_options": True})
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED, metavar="[PYTEST_ARGS]...")
def main(arguments: Arguments) -> None:
    """Run pytest under coverage.py, and report the branches of each package. Exit with pytest's status.

    A subprocess counts if it inherits the environment, and no signal kills it.
    """
    shutil.rmtree(_OUTPUT, ignore_errors=True)
    coverage = (sys.executable, "-m", "coverage")
    status = subprocess.call([*coverage, "run", _SETTINGS, "-m", "pytest", "-q", *arguments], cwd=ROOT)
    if status in (pytest.ExitCode.NO_TESTS_COLLECTED, pytest.ExitCode.USAGE_ERROR):
        click.echo("No test ran. For a costly test, add --tier=extended to PYTEST_ARGS.", err=True)
        sys.exit(status)
    run(*coverage, "combine", _SETTINGS, "--quiet")
    run(*coverage, "json", _SETTINGS, "--quiet", "-o", _OUTPUT / "report.json")
    click.echo("\n".join(table_by_package(json.loads((_OUTPUT / "report.json").read_bytes()))))
    click.echo(f"To see the missed lines: coverage report {_SETTINGS} -m --include=FILE")
    sys.exit(status)
