"""Tests with commands, servers or a set-up, whose runs happen in the children of a second pytest process."""

import os
import pickle
import signal
import subprocess
import sys
import time
import traceback
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

import tercet
from tercet.sim.applications.forked_runs.error_transfer import (
    describe_error,
    exception_classes,
    rebuild_error,
)

from tests.support.plugins.tiers import nightly

PYTEST = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider"]

TESTS = """
import ctypes, tercet
from tercet.sim.search import earlier_runs

earlier_runs._passes_in_new_interpreter = lambda *_: False  # otherwise each failure starts another pytest
runs = []

async def nothing(world):
    pass

@tercet.simulate(seeds=2)
async def test_command(world):
    await world.host("web").run("python -m this")
    runs.append(1)
    assert runs == [1]

@tercet.simulate(setup=nothing, seeds=1)
async def test_assertion(world):
    print("printed by the run")
    assert 1 + 1 == 3

@tercet.simulate(setup=nothing, seeds=1)
async def test_exit(world):
    ctypes.CDLL(None)._exit(7)
"""

ENDLESS = """
import tercet

async def nothing(world):
    pass

@tercet.simulate(setup=nothing)
async def test_endless(world):
    while True:
        pass
"""


@pytest.mark.costly
def test_forked_runs_are_isolated_and_report_like_local_ones(tmp_path: Path) -> None:
    (tmp_path / "test_app.py").write_text(TESTS)
    output = subprocess.run(PYTEST, cwd=tmp_path, capture_output=True, text=True, timeout=200).stdout
    assert "2 failed, 1 passed" in output, output
    assert (
        '        print("printed by the run")\n>       assert 1 + 1 == 3\nE       assert (1 + 1) == 3'
        in output
    )
    assert output.count("\nprinted by the run\n") == 1
    assert "the process of a run exited with status 7" in output


def processes_in(directory: Path) -> list[int]:
    pids = []
    for name in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):  # the process has ended
            if os.readlink(f"/proc/{name}/cwd") == str(directory):
                pids.append(int(name))
    return pids


@pytest.mark.costly
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize(
    "number",
    [nightly(signal.SIGINT), nightly(signal.SIGTERM), signal.SIGKILL],
    ids=lambda number: number.name,
)
def test_no_process_or_directory_outlives_pytest(tmp_path: Path, number: signal.Signals) -> None:
    (tmp_path / "test_app.py").write_text(ENDLESS)
    (tmp_path / "conftest.py").write_text(
        "import signal\nsignal.signal(signal.SIGINT, signal.default_int_handler)"
    )
    temporary = tmp_path / "temporary"
    temporary.mkdir()
    environment = os.environ | {"TMPDIR": str(temporary)}
    deadline = time.monotonic() + 100
    with subprocess.Popen(PYTEST, cwd=tmp_path, env=environment, stdout=subprocess.DEVNULL) as process:
        sightings = 0
        while sightings < 10:  # pytest, the server and a child that lasts
            assert process.poll() is None
            assert time.monotonic() < deadline
            sightings += len(processes_in(tmp_path)) >= 3
            time.sleep(0.1)
        assert list(temporary.glob("tercet-*"))
        process.send_signal(number)
    while processes_in(tmp_path):
        assert time.monotonic() < deadline
        time.sleep(0.05)
    assert not list(temporary.glob("tercet-*"))


def test_error_keeps_its_text_causes_and_members_and_gets_a_substitute_class() -> None:
    shared = exception_classes()

    class Private(KeyError):
        def __init__(self, first: int, second: object) -> None:
            super().__init__(f"{first} and {second}")

    try:
        try:
            os.stat("/no/such/file")
        except OSError as error:
            raise ExceptionGroup("both", [Private(1, object()), error]) from error
    except ExceptionGroup as group:
        group.add_note("a note")
        data = pickle.dumps(describe_error(group, shared, shows_locals=True))
        expected = traceback.format_exception(group)
    first: Any = rebuild_error(pickle.loads(data))
    second: Any = rebuild_error(pickle.loads(data))
    assert traceback.format_exception(first) == expected
    assert type(first.exceptions[0]) is type(second.exceptions[0]) is not Private
    assert isinstance(first.exceptions[0], KeyError)
    assert type(first.__cause__) is FileNotFoundError


@pytest.mark.parametrize("shows_locals", [False, True])
def test_rebuilt_frame_has_all_arguments_and_no_other_variable_among_them(shows_locals: bool) -> None:
    def fail(first: int, *rest: int, keyword: int, **options: int) -> None:
        total = first + keyword
        raise ValueError(total)

    with pytest.raises(ValueError) as caught:
        fail(1, 2, keyword=3, other=4)
    rebuilt = rebuild_error(describe_error(caught.value, exception_classes(), shows_locals=shows_locals))
    frame = pytest.ExceptionInfo.from_exception(rebuilt).traceback[-1].frame
    assert {name for name, _ in frame.getargs(var=True)} == {"first", "rest", "keyword", "options"}
    assert ("total" in frame.f_locals) == shows_locals


def test_set_up_runs_once_and_each_run_gets_a_durable_copy_of_its_files() -> None:
    ended: list[float] = []

    def create() -> None:
        time.sleep(50)
        Path("state").write_text("initial")
        os.chmod("state", 0o600)
        os.link("state", "link")
        ended.append(time.time())

    def check() -> None:
        assert Path("state").read_text() == "initial"
        status = os.stat("link")
        assert (status.st_mode & 0o777, status.st_nlink) == (0o600, 2)
        assert ended[0] - 1 < status.st_mtime < time.time()
        Path("state").write_text("changed")
        assert Path("link").read_text() == "changed"

    async def set_up(world: tercet.SimulatedWorld) -> None:
        await world.host("web").run(create)

    @tercet.simulate(setup=set_up, faults="none", seeds=2)
    async def test(world: tercet.SimulatedWorld) -> None:
        await world.host("web").run(os.listdir)
        world.crash("web").heal()
        await world.host("web").run(check)
        assert await world.host("other").run(os.listdir) == []

    test()
    assert len(ended) == 1


def test_failing_set_up_is_named_and_has_its_timeline() -> None:
    async def set_up(world: tercet.SimulatedWorld) -> None:
        world.note("migrating")
        raise LookupError

    @tercet.simulate(setup=set_up)
    async def test(world: tercet.SimulatedWorld) -> None:
        pass

    with pytest.raises(LookupError, match=r"(?s)The set-up has failed.*migrating"):
        test()
    with pytest.raises(ValueError, match="keys of members"):
        tercet.simulate(setup=set_up, members=3)


CONFTEST_WITH_OPTION = """
def pytest_addoption(parser):
    parser.addoption("--suite")
"""

READS_OPTION = """
import tercet

async def nothing(world):
    pass

@tercet.simulate(setup=nothing, seeds=1)
async def test_option(world, pytestconfig):
    assert pytestconfig.getoption("--suite") == "tests"
"""

RUNS_ONCE = """
import os

def test_runs_once():
    os.mkdir("ran")
"""


@pytest.mark.nightly
@pytest.mark.parametrize("arguments", ["--suite=tests", "--suite tests tests examples"])
def test_the_server_has_the_options_of_another_directory(tmp_path: Path, arguments: str) -> None:
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests/conftest.py").write_text(CONFTEST_WITH_OPTION)
    (tmp_path / "tests/test_other.py").write_text(RUNS_ONCE)
    (tmp_path / "examples").mkdir()
    (tmp_path / "examples/test_app.py").write_text(READS_OPTION)
    command = [*PYTEST, "--exitfirst", *arguments.split()]
    output = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=200).stdout
    assert "2 passed" in output, output
