"""Run pytest in a separate process, as a user would."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path


def run_pytest(directory: Path, *arguments: str) -> str:
    plugins = ("-p", "pytest_trio.plugin", "-p", "tercet.pytest_plugin", "-o", "trio_mode=true")
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *plugins, *arguments],
        cwd=directory, capture_output=True, text=True,
        env={**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""},
    )  # fmt: skip
    # Whether a search shows its progress depends on the speed of the machine.
    return done.stdout + re.sub(r"\n?.* \[[\w-]+: .* in \d+ s.*\]\n", "", done.stderr)


def apply_diff(example: str, diff: str) -> str:
    lines = diff.splitlines(keepends=True)
    before = "".join(line[1:] for line in lines if not line.startswith("+"))
    after = "".join(line[1:] for line in lines if not line.startswith("-"))
    return example.replace(before, after)


def assert_report_includes(output: str, excerpt: str) -> None:
    shown = [line.strip() for line in excerpt.splitlines()]
    report = output.partition("short test summary info")[0]  # with CI=true, the summary repeats the report
    printed = [line.removeprefix("E").strip() for line in report.splitlines()]
    assert [line for line in printed if line in shown] == shown, output
