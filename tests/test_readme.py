"""Run every command in the README verbatim and check its output.

A ``console`` block consists of commands (``$ ...``), each followed by its output. Times and sizes are
illustrative. The rest, as selected by ``_stable_output``, must appear in the real output, in particular
verdicts. ``exit status N`` after a command gives its expected exit status.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from .e2e.processes import CTL_TIMEOUT_ENV

ROOT = Path(__file__).parent.parent
#: The first is run by the fixture below, the second by continuous integration.
SPECIAL = ("make cluster", "make test")


@dataclass(frozen=True)
class Command:
    """One command of the README with the output shown for it."""

    line: str
    shown: tuple[str, ...]

    @property
    def status(self) -> int:
        """The exit status that the README shows."""
        found = [int(line.split()[-1]) for line in self.shown if line.startswith("exit status ")]
        return found[0] if found else 0


def commands() -> list[Command]:
    found: list[Command] = []
    for block in re.findall(r"```console\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL):
        for line in block.splitlines():
            if line.startswith("$ "):
                found.append(Command(line[2:], ()))
            else:
                found[-1] = Command(found[-1].line, (*found[-1].shown, line))
    return found


def _stable_output(command: Command) -> list[str]:
    """Return the parts of the shown output that do not depend on the host."""
    stable = []
    for line in command.shown:
        if re.match(r"(exit status|  (member|n\d)\b)", line):
            continue
        if re.search(r"digest|\d m?s\)|CPU s|records| \d+\.\d\d ", line):  # volatile values
            stable += re.findall(r": (?:in)?valid|^(?:in)?valid|^seed \d+  valid|\d+ -> \d+  \d+/\d+", line)
        else:
            stable.append(line.rstrip())
    return [part for part in stable if part]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Create the working directory of the commands."""
    return tmp_path_factory.mktemp("readme")


def _environment() -> dict[str, str]:
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ.get('PATH', '')}"
    return {**os.environ, **CTL_TIMEOUT_ENV, "PATH": path, "ETCDCTL_API": "3"}


@pytest.fixture(scope="module")
def running(folder: Path) -> Iterator[None]:
    """Start ``make cluster`` with a temporary data directory, and stop it with Ctrl-C."""
    log = folder / "cluster.log"
    with open(log, "wb") as out:
        process = subprocess.Popen(
            ["make", "cluster", f"VENV={Path(sys.executable).parent.parent}",
             f"CLUSTER_ARGS=--data-dir {folder / 'data'}"],
            cwd=ROOT, stdout=out, stderr=out, env=_environment(), start_new_session=True,
        )  # fmt: skip
    try:
        for _ in range(1800):
            if "Try:" in log.read_text():
                break
            assert process.poll() is None, log.read_text()
            time.sleep(0.1)
        else:
            raise AssertionError(log.read_text())
        yield
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGINT)
        process.wait(90)
    assert "stopped" in log.read_text()


def _needs(line: str) -> list[str]:
    """Return the external programs that a command needs."""
    if line.startswith("tercet bench --members"):
        return ["etcd37", "h2load"]
    word = line.split()[0]
    return [] if word == "tercet" else [word]


def _sessions() -> list[list[Command]]:
    """Group the commands that depend on each other: the ``etcdctl`` commands write a key and then read it."""
    ordinary = [command for command in commands() if command.line not in SPECIAL]
    etcdctl = [command for command in ordinary if command.line.startswith("etcdctl ")]
    independent = [[command] for command in ordinary if command not in etcdctl]
    return [etcdctl, *independent]


SESSIONS = [
    pytest.param(session, id=session[0].line[:60], marks=pytest.mark.needs(*_needs(session[0].line)))
    for session in _sessions()
]


def test_readme_shows_the_make_targets_and_ci_runs_both_test_targets() -> None:
    assert [c.line for c in commands() if c.line in SPECIAL] == list(SPECIAL)
    assert {"make test", "make test-ecosystem"} <= set((ROOT / ".ci" / "run").read_text().splitlines())


@pytest.mark.parametrize("name", ["README.md", "README.zh.md"])
def test_readme_has_at_most_150_lines(name: str) -> None:
    assert len((ROOT / name).read_text().splitlines()) <= 150


def test_readme_evidence_matches_the_pages_that_it_links_to() -> None:
    def row(page: str, label: str) -> list[str]:
        [line] = [line for line in (ROOT / page).read_text().splitlines() if line.startswith(f"| {label}")]
        return [cell.strip() for cell in line.split("|")[2:-1]]

    common, e2e, robustness, kubernetes = (
        [int(cell) for cell in row("docs/reference/etcd-differences.md", label)]
        for label in ("etcd 3.7.4 `common`", "etcd 3.7.4 `e2e`", "etcd 3.7.4 `robustness`", "Kubernetes 1.37")
    )
    _, listed, skipped, failed = map(sum, zip(common, e2e, robustness, strict=True))
    assert (failed, kubernetes[1:]) == (0, [0, 0, 0])
    claims = [
        f"All {kubernetes[0]} storage tests",
        f"{common[0] + e2e[0]} end-to-end tests and {robustness[0]} robustness scenarios",
        f"{listed} cannot pass, and {skipped} skip themselves",
        f"three members use {row('docs/performance.md', 'CPU time per request')[1]} times",
        f"they reach {row('docs/performance.md', 'put, one client')[1]} times",
        f"succeeds in {row('docs/performance.md', 'Leader killed')[2]} times",
    ]
    readme = " ".join((ROOT / "README.md").read_text().split())
    assert [claim for claim in claims if claim not in readme] == []


def test_links_and_images_resolve() -> None:
    targets = re.findall(r"\]\(([^)#]+)\)", (ROOT / "README.md").read_text())
    assert targets
    assert [target for target in targets if "://" not in target and not (ROOT / target).exists()] == []


@pytest.mark.usefixtures("running")
@pytest.mark.parametrize("session", SESSIONS)
def test_readme_command_produces_the_shown_output(session: list[Command], folder: Path) -> None:
    for command in session:
        _run_and_compare(command, folder)


def _run_and_compare(command: Command, folder: Path) -> None:
    done = subprocess.run(
        command.line, shell=True, cwd=folder, env=_environment(), capture_output=True, text=True, timeout=1200
    )
    assert done.returncode == command.status, done.stdout + done.stderr
    for expected in _stable_output(command):
        assert expected in done.stdout, f"{expected!r} is not in:\n{done.stdout}"
