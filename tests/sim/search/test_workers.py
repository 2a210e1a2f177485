"""Workers change the speed of a search, and nothing else."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from itertools import count, islice
from pathlib import Path
from queue import Queue
from types import ModuleType
from typing import Any, NamedTuple
from unittest.mock import Mock

import pytest
from hypothesis import settings

import tercet
from tercet.sim.search.plan import TestPlan
from tercet.sim.search.random_plans import HypothesisOptions
from tercet.sim.search.runs import SimulationResult, WorldConfig, run_test
from tercet.sim.search.search import Search
from tercet.sim.search.space import SearchSpace
from tercet.sim.search.summary import Summary
from tercet.sim.search.tables import DefaultTable
from tercet.sim.search.variables import Variables, variable_checksums

from tests.support.plugins.tiers import nightly
from tests.support.sim.search.searches import replace_atomically

#: Every search counts as long, except that of ``test_short``. The file "runs" lists the runs that count.
CONFTEST = """
import os, pytest
from tercet.sim.applications import runner
from tercet.sim.host_os.isolation import watchdog
from tercet.sim.search.summary import Summary

def log(file, text):
    with open(file, "a") as lines:
        print(os.environ["PYTEST_CURRENT_TEST"].split("::")[1].split()[0], text, file=lines)

def observe(owner, name, observer):
    original = getattr(owner, name)
    setattr(owner, name, lambda self, *args: observer(self, *args) or original(self, *args))

observe(Summary, "add_run", lambda _, run, *source: log("runs", f"{run.plan} {run.digest}"))
observe(runner.ParallelRunner, "_await_worker", lambda self, *_: log("phases", self.progress.phase))
runner.available_workers = lambda: 2
watchdog.BLOCKED_SECONDS = 600

def pytest_runtest_setup(item):
    if item.name != "test_short":
        runner._SAMPLE_SECONDS_MIN = runner._PARALLEL_RUN_SECONDS_MIN = 0
        runner._PARALLEL_SEARCH_SECONDS_MIN = 0
"""
TESTS = """
import os, signal, sys, time
from pathlib import Path
import pytest, tercet, trio
from hypothesis import given, settings, strategies
from tercet.sim.engine.escape_guard import harness

is_worker = lambda: any("fork-server" in argument for argument in sys.orig_argv)
SEEN = []
LIMITS = {"seed": 9}
with_seeds = tercet.simulate(faults="none", seeds=[1, 2, 3, 4])

async def write(world):
    await world.host("a").run(Path("file").write_text, "text")

@with_seeds
async def test_short(world): ...

@settings(max_examples=12, derandomize=True)
@tercet.simulate()
@pytest.mark.parametrize("number", [1])
async def test_same_passing(world, monkeypatch, tmp_path, number):
    await write(world)

@settings(database=None)
@tercet.simulate(clients=1, faults="pause", seeds=9)
async def test_same_failing(world):
    await world.clients[0].run(trio.sleep, 5)
    assert world.now < 5.1

@tercet.simulate(setup=write, faults="none", seeds=3)
async def test_same_with_set_up(world):
    assert await world.host("a").run(Path("file").read_text) == "text"

async def relay(peers):
    with trio.socket.socket(type=trio.socket.SOCK_DGRAM) as socket:
        while True:
            await trio.sleep(0.4)
            for peer in peers:
                await socket.sendto(b"hello", (peer, 7))

@tercet.simulate(setup=write, faults="link,kill", longest_fault=1, seeds=3)
async def test_same_with_servers_of_its_own(world):
    for name in "abc":
        world.host(name, relay, [peer for peer in "abc" if peer != name])
    world.host("client", relay, "abc")
    await trio.sleep(1)

@with_seeds
async def test_serial_variable(world):
    if world._sim.seed > 1:
        SEEN.append(world._sim.seed)

def test_serial_variable_is_complete():
    assert SEEN == [2, 3, 4]
    SEEN.clear()

@pytest.fixture
def port(): ...

@with_seeds
async def test_serial_fixture(world, port): ...

@with_seeds
async def test_serial_baseline(world):
    await trio.sleep(is_worker())

@with_seeds
@pytest.mark.parametrize("seed", [0, 2])
async def test_error_in_worker(world, seed):
    assert not (is_worker() and world._sim.seed == seed)

def test_differing_earlier_test():
    LIMITS["seed"] = 3

@with_seeds
async def test_differing_variable(world):
    if world._sim.seed == LIMITS["seed"]:
        pytest.xfail()  # a failure would take longer

@with_seeds
@pytest.mark.parametrize("seeds", [[9 if is_worker() else 3]])
async def test_differing_parameter(world, seeds):
    if world._sim.seed in seeds:
        pytest.xfail()

@settings(database=None)
@with_seeds
async def test_command(world):
    world.host("a", "python -c 'print(6 * 7)'")
    await trio.sleep(1)
    seed = world._sim.seed
    assert seed != 3

@settings(max_examples=2, database=None)
@given(number=strategies.integers())
@with_seeds
async def test_given(world, number): ...

@tercet.simulate(servers={"db": "redis"}, faults="none", seeds=2)
async def test_servers(world): ...

@with_seeds
async def test_blocked(world):
    if is_worker() and world._sim.seed in (1, 3):
        with harness():
            with open("ready", "w") as pipe:
                print(os.getpid(), os.getppid(), file=pipe)
            while True:
                time.sleep(0.01)
    assert world._sim.seed != 2, "the failure"
"""


class Session(NamedTuple):
    output: str
    runs: str
    phases: str  # a line for each run that was taken from a worker


def start(directory: Path, *arguments: str) -> subprocess.Popen[str]:
    (directory / "conftest.py").write_text(CONFTEST)
    (directory / "test_a.py").write_text(TESTS)
    for name in ("runs", "phases"):
        (directory / name).write_text("")
    environment = {name: value for name, value in os.environ.items() if not name.startswith("COV")}
    return subprocess.Popen(
        [sys.executable, "-m", "pytest", "-q", "-p", "tercet.pytest_plugin", *arguments],
        cwd=directory,
        env=environment
        | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": "", "PYTHONHASHSEED": "0"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
    )


def run_session(directory: Path, *arguments: str) -> Session:
    output, _ = start(directory, *arguments).communicate()
    return Session(output, (directory / "runs").read_text(), (directory / "phases").read_text())


@pytest.mark.nightly
def test_runs_and_shrunk_failure_do_not_depend_on_the_workers(tmp_path: Path) -> None:
    serial = run_session(tmp_path, "-k", "test_same", "--tercet-jobs=1")
    parallel = run_session(tmp_path, "-k", "test_same")
    assert "1 failed, 3 passed" in parallel.output
    assert "one core" not in parallel.output
    assert parallel.runs == serial.runs
    assert re.findall("--tercet-replay.*", parallel.output) == re.findall("--tercet-replay.*", serial.output)
    assert not serial.phases
    for line in ("links between servers: cut 6 of 6", "runs aimed at quorums of a, b, c"):
        assert line in parallel.output
    for line in ("passing[1] searching", "failing shrinking", "set_up searching", "its_own searching"):
        assert line in parallel.phases


@pytest.mark.costly
def test_search_is_serial_if_it_is_short_or_workers_could_change_its_effects(tmp_path: Path) -> None:
    session = run_session(tmp_path, "-k", "test_short or test_serial")
    assert "5 passed" in session.output
    assert not re.search("short|fixture", session.phases)
    for reason in ("a run changes test_a.SEEN", "the fixture port", "the first run differs"):
        assert f"on one core: {reason}" in session.output


@pytest.mark.costly
def test_run_that_fails_only_in_a_worker_fails_the_test(tmp_path: Path) -> None:
    output = run_session(tmp_path, "-k", "test_error_in_worker").output
    assert "2 failed" in output
    assert "the test is nondeterministic" in output
    for seed in (0, 2):
        assert f"The worker's run: --tercet-replay '{seed}" in output


@pytest.mark.costly
@pytest.mark.parametrize("options", ["", "--pdb", nightly("-p xdist.plugin -n1"), nightly("-p measure")])
def test_option_overrides_a_fixture_but_no_debugger_xdist_or_coverage(tmp_path: Path, options: str) -> None:
    (tmp_path / "measure.py").write_text("import coverage\ncoverage.Coverage(include='test_a.py').start()")
    session = run_session(tmp_path, "-k", "test_serial_fixture", "--tercet-jobs=2", *options.split())
    assert "1 passed" in session.output
    assert bool(session.phases) == (not options)


@pytest.mark.costly
def test_worker_with_other_values_hides_no_failure(tmp_path: Path) -> None:
    output = run_session(tmp_path, "-k", "test_differing").output
    assert "1 passed" in output
    assert "2 xfailed" in output
    for name in ("test_a.LIMITS", "the parameter seeds"):
        assert f"on one core: {name} has another value" in output


@pytest.mark.nightly
def test_workers_run_commands_like_the_fork_server(tmp_path: Path) -> None:
    serial = run_session(tmp_path, "-k", "test_command", "--tercet-jobs=1")
    parallel = run_session(tmp_path, "-k", "test_command", "--tercet-jobs=3")
    assert "searching" in parallel.phases
    assert "one core" not in parallel.output
    assert parallel.runs == serial.runs
    assert "--tercet-replay '3'" in parallel.output
    assert re.findall("(?m)^E .*", parallel.output) == re.findall("(?m)^E .*", serial.output)


@pytest.mark.costly
@pytest.mark.parametrize(
    "name",
    [
        "test_given",
        pytest.param("test_servers", marks=[pytest.mark.needs("redis-server", "cc"), pytest.mark.nightly]),
    ],
)
def test_option_does_not_override_given_or_servers(tmp_path: Path, name: str) -> None:
    session = run_session(tmp_path, "-k", name, "--tercet-jobs=2")
    assert "1 passed" in session.output
    assert not session.phases


def is_running(pid: int) -> bool:
    try:
        return bool(Path(f"/proc/{pid}/cmdline").read_bytes())  # that of a zombie is empty
    except OSError:
        return False


@pytest.mark.costly
@pytest.mark.parametrize("victim", ["SIGINT", nightly("SIGTERM"), nightly("runs"), nightly("servers")])
def test_interrupt_or_dead_worker_leaves_no_process_and_loses_no_failure(tmp_path: Path, victim: str) -> None:
    os.mkfifo(tmp_path / "ready")
    with open(os.open(tmp_path / "ready", os.O_RDWR)) as pipe:
        process = start(tmp_path, "-k", "test_blocked")
        # Both workers are blocked, and one of them has finished the failing seed before.
        pids = [int(pid) for line in islice(pipe, 2) for pid in line.split()]
    is_interrupted = victim.startswith("SIG")
    if is_interrupted:
        process.send_signal(signal.Signals[victim])
    else:
        for pid in pids[::2] if victim == "runs" else pids[1:2]:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
    output, _ = process.communicate()
    assert re.search(r"--tercet-replay '2\b", output), output
    assert ("A worker has found a failure" if is_interrupted else "on one core: a worker has") in output
    assert not any(map(is_running, pids))


@pytest.mark.costly
@pytest.mark.parametrize("derandomize", [False, nightly(True)])
def test_search_predicts_most_of_its_plans(derandomize: bool) -> None:
    plans: list[TestPlan] = []
    predictions: list[list[TestPlan]] = []

    async def test(world: tercet.SimulatedWorld) -> None:
        await world.clients[0].run(replace_atomically, [])

    def run(plan: TestPlan) -> SimulationResult:
        plans.append(plan)
        return run_test(test, WorldConfig(members=0, clients=1, limit=600), plan)

    def expect(later_plans: Iterable[TestPlan]) -> None:
        predictions.append(list(islice(later_plans, 1)))

    space = SearchSpace(run(TestPlan()), ("kill", "pause"), file_system="common")
    options = HypothesisOptions(settings(max_examples=80, database=None, derandomize=derandomize), "test")
    Search(DefaultTable(space, Summary(), options), run, expect).find_failure()
    assert sum([plan] in predictions for plan in plans) > 0.85 * len(plans)


VARIABLES = """
import random
number = 0
ids, names, generator = iter(range(9)), (str(i) for i in range(9)), random.Random(1)
nested = defaultdict(list, a=[])
queue, mock, counter = Queue(), Mock(), count()
class Stats:
    __slots__ = ("value",)
    total = 0
stats = Stats()
record = (lambda seen: lambda: seen.add(1))(set())
"""


@pytest.mark.parametrize(
    "change",
    ["number += 1", "nested['a'].append(1)", "queue.put(1)", "mock.send()", "next(counter)",
     "Stats.total += 1", "stats.value = 1", "record()", "next(ids)", "next(names)", "generator.random()"],
)  # fmt: skip
def test_change_of_a_variable_is_detected(change: str, monkeypatch: pytest.MonkeyPatch) -> None:
    module = ModuleType("application")
    names: dict[str, Any] = vars(module)
    names.update(__file__="/application.py", defaultdict=defaultdict, Queue=Queue, Mock=Mock, count=count)
    exec(VARIABLES, names)
    with monkeypatch.context() as patch:
        patch.setattr(sys, "modules", {"application": module})
        variables = Variables([])
        assert variables.find_change() is None
        exec(change, names)
        assert "application" in str(variables.find_change())


def test_checksums_depend_on_values_but_not_on_addresses_or_the_order_of_a_set() -> None:
    cycle: list[object] = []
    cycle += [cycle] * 50
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "modules", {})
        first, same, other = (
            variable_checksums({"value": [object(), cycle, {"key": set(numbers)}]})
            for numbers in ([0, 8], [8, 0], [0, 9])
        )
    assert first == same != other
