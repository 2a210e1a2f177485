"""Run the README's programs and commands verbatim, and check their output.

A ``console`` block consists of commands (``$ ...``), each followed by lines of its output. A ``python`` block
starts with a comment that has the name of its file.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TextIO

import pytest
import trio

import tercet
from tercet.reports.lessons.lesson import course

from tests.support.docs.recipes import load
from tests.support.docs.tables import table_row
from tests.support.e2e.processes import CTL_TIMEOUT_ENV, TIMEOUT
from tests.support.paths import ROOT
from tests.support.plugins.tiers import nightly

README = (ROOT / "README.md").read_text()


def _shown_output_by_command() -> dict[str, list[str]]:
    outputs = {}
    for block in re.findall(r"```console\n(.*?)```", README, re.DOTALL):
        for session in re.split(r"^\$ ", block, flags=re.MULTILINE)[1:]:
            command, *lines = session.splitlines()
            outputs[command] = lines
    return outputs


SHOWN = _shown_output_by_command()
# A further command in the README fails here, until it has a name and a test. CI runs ``make test``.
MAKE_CLUSTER, ACTIVATE, PUT, MAKE_TEST, START_SERVICE = SHOWN
TEST_SERVICE, CAMPAIGN, LESSON = re.findall(r"`((?:pytest|tercet) [^`]+)`", README)


def _environment() -> dict[str, str]:
    """Return the variables of a shell with an activated environment, and without this run's settings."""
    variables = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    variables.pop("PYTHONUNBUFFERED", None)  # the words of concurrent programs would interleave
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ.get('PATH', '')}"
    return {**variables, **CTL_TIMEOUT_ENV, "PATH": path, "ETCDCTL_API": "3", "BROWSER": "true"}


def _run(command: str, directory: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        command, shell=True, cwd=directory, env=_environment(), capture_output=True, text=True, timeout=1200
    )


@contextmanager
def _in_terminal(command: str, directory: Path) -> Iterator[TextIO]:
    """Run a command that does not end by itself, and yield its standard output, which is a terminal.

    At exit, terminate all of its processes, and wait until they have ended.
    """
    our_end, their_end = os.openpty()
    with open(our_end) as terminal:
        shell = subprocess.Popen(
            command, shell=True, cwd=directory, env=_environment(), stdout=their_end, start_new_session=True
        )
        os.close(their_end)
        try:
            yield terminal
        finally:
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGTERM)
            shell.wait()
            with suppress(OSError):  # EIO: the last process has closed the terminal
                terminal.read()


def _assert_has_shown_lines(command: str, output: str) -> None:
    assert SHOWN[command]
    for line in SHOWN[command]:
        assert line in output.splitlines(), output


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """Save the README's Python blocks in an empty directory."""
    for block in re.findall(r"```python\n(.*?)```", README, re.DOTALL):
        name = block.splitlines()[0].removeprefix("# ")
        (tmp_path / name).write_text(block)
    assert sorted(path.name for path in tmp_path.iterdir()) == [
        "calls.py",
        "seats.py",
        "test_linearizable.py",
        "test_seats.py",
    ]
    return tmp_path


@pytest.fixture
def banner(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Start ``make cluster`` with a temporary data directory, yield its output, and stop it with Ctrl-C."""
    folder = tmp_path_factory.mktemp("readme")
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
        yield log.read_text()
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGINT)
        process.wait(90)
    assert "stopped" in log.read_text()


def test_readme_shows_the_make_targets_and_ci_runs_both_test_targets() -> None:
    assert (MAKE_CLUSTER, MAKE_TEST) == ("make cluster", "make test")
    assert {"step make test", "step make test-extended"} <= set((ROOT / ".ci/run").read_text().splitlines())


def test_figures_match_the_rows_of_the_manual() -> None:
    def cell(page: str, label: str, column: int) -> float:
        return float(table_row(page, label)[column].replace(",", ""))

    killed, frozen = (cell("performance.md", f"Leader {fault}", 1) for fault in ("killed", "frozen"))
    claims = [
        f"three members reach {cell('performance.md', '**Geometric mean**', 2):.2f} times etcd's throughput",
        f"resume {killed:,.0f} ms after the leader is killed, or {frozen:,.0f} ms after it freezes",
        f"all {cell('reference/etcd-differences.md', 'Kubernetes 1.38', 1):.0f} Kubernetes storage tests",
        f"opens {len(course())} lessons",
    ]
    assert [claim for claim in claims if claim not in README] == []


def test_links_and_images_resolve() -> None:
    targets = re.findall(r"\]\(([^)#]+)\)", README)
    assert targets
    assert [target for target in targets if "://" not in target and not (ROOT / target).exists()] == []


@pytest.mark.needs("etcdctl")
def test_make_cluster_prints_its_console_and_serves_etcdctl(banner: str, tmp_path: Path) -> None:
    _assert_has_shown_lines(MAKE_CLUSTER, banner)
    assert ACTIVATE == ". .venv/bin/activate"  # ``_environment`` has its effect
    for program in ("tercetctl", "etcdctl"):
        result = _run(PUT.replace("tercetctl", program), tmp_path)
        _assert_has_shown_lines(PUT, result.stdout + result.stderr)


@pytest.mark.costly
@pytest.mark.usefixtures("banner")  # the reader's cluster still runs, so the ports must differ
def test_service_fills_its_seats_and_roles_and_keeps_the_seats_after_a_restart(project: Path) -> None:
    def read_seats(lines: Iterable[str]) -> dict[str, str]:
        """Read until each person has a seat, and two people have the roles."""
        seats = {}
        owners = {}
        for line in lines:
            match line.split():
                case [person, "has", "seat", seat]:
                    seats[person] = seat
                case [person, "is", "the", "driver" | "guide" as role]:
                    owners[role] = person
            if len(seats) == 3 and len(set(owners.values())) == 2:
                return seats
        raise AssertionError(f"the output ended with {seats} and {owners}")

    shown = read_seats(SHOWN[START_SERVICE])
    with _in_terminal(START_SERVICE, project) as terminal:
        seats = read_seats(terminal)
    assert (sorted(seats), sorted(seats.values())) == (sorted(shown), sorted(shown.values()))
    with _in_terminal(START_SERVICE, project) as terminal:
        assert read_seats(terminal) == seats


@pytest.mark.costly
def test_simulated_test_of_the_service_passes(project: Path) -> None:
    assert " 1 passed in " in _run(TEST_SERVICE, project).stdout


@pytest.mark.costly
def test_timeout_of_the_call_cancels_the_remote_method(project: Path) -> None:
    example = load((project / "calls.py").read_text())

    async def check(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect() as server, tercet.connect() as caller, trio.open_nursery() as nursery:
            nursery.start_soon(example.share, server)
            with pytest.raises(trio.TooSlowError):
                await example.submit(caller)
            assert re.search(r'remote_task_ends_total.*outcome="cancelled".* 1', await server.metrics())
            nursery.cancel_scope.cancel()

    tercet.SimulatedWorld(1, members=1).run(check)


#: Makes the package impossible to find or import.
WITHOUT_APPLICATIONS = """
import sys

assert "tercet.sim.applications" not in sys.modules
sys.modules["tercet.sim.applications"] = None
"""


@pytest.mark.costly
def test_simulated_test_passes_without_the_applications_package(project: Path) -> None:
    (project / "conftest.py").write_text(WITHOUT_APPLICATIONS)
    result = _run(f"{TEST_SERVICE} --tercet-replay 1", project)
    assert "1 passed" in result.stdout, result.stdout + result.stderr


@pytest.mark.costly
def test_simulated_test_finds_the_crash_that_breaks_the_service_without_its_if(project: Path) -> None:
    service = project / "seats.py"
    broken, changes = re.subn(r"if person not in .*:", "if True:", service.read_text())
    assert changes == 1
    service.write_text(broken)
    report = _run(TEST_SERVICE, project).stdout
    assert re.search(r"Fails with 1 injected fault:\n.* (kill|power-cut|terminate)", report), report
    bookings = set(re.findall(r"seats\.book\('(\w+)'\)(?: for \w+)? -> (\d)", report))
    people = {person for person, _ in bookings}
    assert len(bookings) > len(people), report
    assert "--tercet-replay" in report

    def masked(text: str) -> str:
        return " ".join(re.sub(r"\d+|\b(?:ann|bob|eve)\b", "#", text).split())

    [shown] = re.findall(r"```text\n(assert .*?)```", README, re.DOTALL)
    for part in re.split(r"\n|\.\.\.", shown):
        assert masked(part) in masked(report), report


PLANT_BUG = """
from unittest.mock import patch
import pytest
from tercet.jepsen_like.mutations import MUTATIONS
from tercet.net.storage import wal

encode = wal.encode_record

@pytest.fixture(autouse=True, scope="session")
def planted():
    with {}:
        yield
"""


@pytest.mark.costly
@pytest.mark.parametrize(
    "bug",
    [
        "MUTATIONS['ack-before-fsync'].apply()",
        nightly("patch.object(wal, 'encode_record', lambda at, vote, log: encode(at, vote, log[:-1]))"),
    ],
    ids=["Raft", "WAL"],
)
def test_simulated_test_finds_a_bug_in_the_members(project: Path, bug: str) -> None:
    (project / "conftest.py").write_text(PLANT_BUG.format(bug))
    assert "This is a bug in Tercet" in _run(TEST_SERVICE, project).stdout


@pytest.mark.costly
def test_first_seed_of_the_campaign_is_valid(tmp_path: Path) -> None:
    result = _run(f"{CAMPAIGN} --seeds 1..1 --seconds 4", tmp_path)
    assert result.returncode == 0, result.stdout + result.stderr
    assert ": 1 valid" in result.stdout


@pytest.mark.costly
def test_lesson_is_served_at_the_printed_address(tmp_path: Path) -> None:
    without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with _in_terminal(LESSON, tmp_path) as terminal:
        line = terminal.readline()
        with without_proxy.open(line.split()[0], timeout=TIMEOUT) as page:
            assert b"Leader election" in page.read()
