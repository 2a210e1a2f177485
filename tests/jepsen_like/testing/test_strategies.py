"""``tercet.strategies``: documented examples, planted bugs, replay and the stateful test."""

from __future__ import annotations

import re
import subprocess
import sys
import threading
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from typing import Any

import pytest
import trio
from hypothesis import Phase, example, given, note, seed, settings
from hypothesis import strategies as st
from hypothesis.database import InMemoryExampleDatabase
from hypothesis.internal.conjecture.providers import HypothesisProvider
from hypothesis.stateful import Bundle, initialize, rule, run_state_machine_as_test

import tercet
from tercet.jepsen_like.mutations import MUTATIONS
from tercet.jepsen_like.testing import strategies as implementation
from tercet.sim.faults.catalog import parse_kinds
from tercet.strategies import ClusterMachine, Plan, check, plans

from tests.support.plugins.tiers import nightly
from tests.tools.zoo.hypothesis_search import search_hypothesis

pytestmark = pytest.mark.costly

ROOT = Path(__file__).parents[3]
#: Unlike the profile of these tests, it has a deadline and all health checks.
DEFAULTS = settings(settings.get_profile("default"), database=None)


def python_blocks(name: str) -> list[str]:
    return re.findall(r"```python\n(.*?)```", (ROOT / name).read_text(), re.DOTALL)


@pytest.mark.parametrize("examples", [2, nightly(30)])
def test_strategies_example_of_the_guide_passes(examples: int) -> None:
    block = next(block for block in python_blocks("docs/campaigns.md") if "def test_linearizable" in block)
    assert block in (ROOT / "README.md").read_text()
    names: dict[str, object] = {}
    exec(re.sub(r"@settings.*\n", "", block), names)  # a test can have only one such decorator
    settings(DEFAULTS, max_examples=examples, derandomize=True, deadline=1)(names["test_linearizable"])()


@pytest.mark.parametrize(
    "name", ["test_leader_loses_power", nightly("test_counter_is_linearizable"), "TestRevisions"]
)
def test_guide_example_passes(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / f"guide_{name}.py"
    blocks = python_blocks("docs/campaigns.md") + python_blocks("docs/histories.md")
    path.write_text(next(block for block in blocks if name in block))
    spec = spec_from_file_location(path.stem, path)
    assert spec is not None and spec.loader is not None
    monkeypatch.setitem(sys.modules, path.stem, module := module_from_spec(spec))
    spec.loader.exec_module(module)
    test = getattr(module, name)
    (test().runTest if isinstance(test, type) else test)()


@pytest.mark.nightly
def test_guide_shows_lines_of_the_report_for_its_planted_bug(monkeypatch: pytest.MonkeyPatch) -> None:
    def masked(text: str) -> str:
        return " ".join(re.sub(r"\d+|follower|leader", "#", text).split())

    monkeypatch.setattr(implementation, "_SHRINK_RUNS", 1)
    [(bug, shown)] = re.findall(
        r"planted bug `(.+?)`.*?```text\n(.*?)```", (ROOT / "docs/campaigns.md").read_text(), re.DOTALL
    )
    report = search_hypothesis(bug, 1, cpu_seconds=300, reports=True).report
    for part in re.split(r"\n|\.\.\.", shown):
        assert masked(part) in masked(report)


def pasted_example(text: str) -> Plan:
    [source] = re.findall(r"@example\((.*)\)", text)
    return eval(source)


def test_failure_is_shrunk_once_stored_and_repeated_by_its_example(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(implementation, "_SHRINK_RUNS", 3)
    tried: list[Plan] = []

    @settings(DEFAULTS, database=InMemoryExampleDatabase())
    @given(plans(members=[1], workloads="register"))
    def generated(plan: Plan) -> None:
        tried.append(plan)
        if plan != tried[0]:  # the first example is always the same, so it would not need the database
            check(plan)

    with MUTATIONS["single-node-skips-fsync"].apply():
        for _ in range(2):
            with pytest.raises(tercet.PropertyViolation, match="VIOLATION") as found:
                generated()
        assert tried[1:] == [tried[1]] * 4
        shrunk = pasted_example(str(found.value))
        assert shrunk.schedule == () != tried[1].schedule

        @DEFAULTS
        @example(shrunk)
        @given(plans())
        def explicit(plan: Plan) -> None:
            check(plan)

        with pytest.raises(tercet.PropertyViolation) as repeated:
            explicit()
    assert str(repeated.value) == str(found.value)
    assert check(shrunk).operations  # the bug is fixed


def test_interrupted_shrinking_shows_the_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(*_: object, **__: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("tercet.jepsen_like.campaign.runner.shrink_plan", interrupt)

    @DEFAULTS
    @given(plans(members=[1], workloads="register"))
    def test(plan: Plan) -> None:
        check(plan)

    with MUTATIONS["single-node-skips-fsync"].apply():
        with pytest.raises(KeyboardInterrupt, match="after a failure") as caught:
            test()
        with pytest.raises(tercet.PropertyViolation):
            check(pasted_example("\n".join(caught.value.__notes__)))


def test_own_assertion_fails_with_an_example_and_leaves_the_settings_alone() -> None:
    digests = []

    @DEFAULTS
    @given(plans(members=[1], seconds=0.5, faults="none"))
    def test(plan: Plan) -> None:
        run = check(plan)
        digests.append(run.digest)
        assert not run.operations

    with pytest.raises(AssertionError) as caught:
        test()
    assert digests == [check(pasted_example("\n".join(caught.value.__notes__))).digest] * 2
    assert DEFAULTS.deadline is not None and Phase.shrink in DEFAULTS.phases


@pytest.mark.parametrize("removed", [{"until": 0.001}, {"idle": [["main", None, 0, 10**6]]}])
def test_shrunk_plan_without_a_violation_is_checked_in_full(removed: dict[str, Any]) -> None:
    whole = check(Plan.of(seed=1, nodes=1, seconds=0.1))
    assert check(Plan.of(seed=1, nodes=1, seconds=0.1, **removed)).digest == whole.digest


def test_run_without_a_verdict_does_not_pass(tmp_path: Path) -> None:
    workload = tmp_path / "rejected.py"
    workload.write_text(
        "async def client(db, rng): await db.put('a', '', if_revision=9)\nasync def check(db): ..."
    )
    with pytest.raises(RuntimeError, match="could not be checked"):
        check(Plan.of(seed=1, nodes=1, seconds=0.1, workloads=[str(workload)]))


def has_readme_stack(plan: Plan) -> bool:
    has_machine = any(name.startswith("machine") for name in plan.workloads)
    return plan.has_peers and has_machine and any(name.startswith("spread") for name in plan.workloads)


def test_examples_differ_and_have_the_readme_stack_and_the_faults_of_a_campaign(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # Hypothesis also draws the constants of all imported modules, so earlier tests would change the examples.
    monkeypatch.setattr(HypothesisProvider, "_maybe_draw_constant", lambda *_, **__: None)
    drawn: list[Plan] = []

    @seed(1)
    @given(plans())
    def draw(plan: Plan) -> None:
        drawn.append(plan)

    draw()
    assert drawn[0].seconds < 10 and has_readme_stack(drawn[0])
    assert sum(map(has_readme_stack, drawn)) > 35
    assert sum(plan.main_workload == "machine-register" for plan in drawn) > 7
    assert any(not plan.has_peers for plan in drawn)
    assert len({plan.seed for plan in drawn}) == len(drawn) == 100
    assert all(plan.schedule or plan.lasting for plan in drawn)
    assert sum(any(fault.event for fault in plan.schedule) for plan in drawn) > 45
    assert sum(len(plan.schedule) > 25 for plan in drawn) > 2
    kinds = {fault.kind.partition(":")[0] for plan in drawn for fault in plan.schedule}
    assert len(kinds.intersection(parse_kinds("all"))) > 0.7 * len(parse_kinds("all"))


@pytest.mark.nightly
def test_zoo_counts_the_runs_until_the_first_failure_or_the_limit() -> None:
    assert search_hypothesis("ack-before-fsync", 1, cpu_seconds=300).violation
    missed = search_hypothesis("asyncio-cancels-once", 1, cpu_seconds=0.001)
    assert (missed.runs, missed.violation) == (1, "")


@pytest.mark.parametrize(("arguments", "message"), [
    ({"members": [0]}, "1 to 9"), ({"workloads": "mixx"}, "unknown workload 'mixx'"),
    ({"faults": "paws"}, "unknown fault 'paws'"), ({"faults": "scenarios:x"}, "unknown scenario 'x'"),
    ({"seconds": 0}, "at least 0.1 seconds"), ({"members": 3}, "a list"),
    ({"workloads": ["txn"]}, "strings"), ({"faults": ["kill"]}, "strings"),
])  # fmt: skip
def test_invalid_strategy_arguments_are_rejected(arguments: dict[str, object], message: str) -> None:
    with pytest.raises((TypeError, ValueError), match=message):
        plans(**arguments)


def test_stored_failure_of_a_simulated_test_survives_a_passing_test() -> None:
    database = InMemoryExampleDatabase()
    stored = settings(database=database, derandomize=False, max_examples=500)

    @tercet.simulate(clients=1, faults="kill")
    async def failing(world: tercet.SimulatedWorld) -> None:
        program = world.clients[0].start(trio.sleep, 1)
        await program.wait()
        assert program.starts == 1

    @settings(stored, max_examples=5)
    @tercet.simulate(clients=1, faults="kill")
    async def passing(world: tercet.SimulatedWorld) -> None:
        await trio.sleep(1)

    with pytest.raises(AssertionError):
        stored(failing)()
    passing()
    failing._hypothesis_internal_use_settings = settings(stored, phases=[Phase.reuse])  # type: ignore[attr-defined]
    with pytest.raises(AssertionError):
        failing()


class SingleMember(ClusterMachine):
    members = 1
    faults = "power-cut"


@pytest.mark.nightly
def test_stateful_test_finds_a_lost_log_and_leaves_no_thread() -> None:
    quick = settings(
        max_examples=500, database=None, derandomize=True, stateful_step_count=6, phases=[Phase.generate]
    )
    with MUTATIONS["log-dropped-on-restart"].apply(), pytest.raises(tercet.PropertyViolation) as caught:
        run_state_machine_as_test(SingleMember, settings=quick)  # type: ignore[no-untyped-call, unused-ignore]
    notes = "\n".join(caught.value.__notes__)
    assert "state.inject_fault(" in notes and "fault: power-cut n1" in notes
    assert "simulation" not in [thread.name for thread in threading.enumerate()]


def test_stateful_test_raises_the_error_of_a_background_program() -> None:
    async def fail() -> None:
        raise ValueError("broken")

    class Failing(SingleMember):
        @rule()
        def start_program(self) -> None:
            self.run(self.start_and_wait)

        async def start_and_wait(self) -> None:
            self.world.host("web", fail)
            await trio.sleep(1)

    machine = Failing()
    with pytest.raises(ValueError, match="broken"):
        machine.start_program()
    with pytest.raises(RuntimeError, match="has ended"):
        machine.advance_time(10)


def test_async_rule_is_rejected() -> None:
    class Async(SingleMember):
        keys: Bundle[None] = Bundle("keys")

        @rule(target=keys)
        async def create(self) -> None: ...

    with pytest.raises(TypeError, match="create is async"):
        Async()


def test_hypothesis_functions_work_in_the_simulation_of_a_stateful_test() -> None:
    async def fail(data: st.DataObject) -> None:
        note("inside")
        raise ValueError(data.draw(st.just("drawn")))

    class Drawing(SingleMember):
        @initialize(data=st.data())
        def start(self, data: st.DataObject) -> None:
            self.run(fail, data)

    quick = settings(database=None, derandomize=True, phases=[Phase.generate])
    with pytest.raises(ValueError, match="drawn") as caught:
        run_state_machine_as_test(Drawing, settings=quick)  # type: ignore[no-untyped-call, unused-ignore]
    assert "inside" in caught.value.__notes__


INTERRUPTED_MACHINE = """
from hypothesis.stateful import invariant
from tercet.strategies import ClusterMachine

class Bank(ClusterMachine):
    members = 1
    failures = 0

    @invariant()
    def balance(self):
        Bank.failures += 1
        raise KeyboardInterrupt if Bank.failures > 1 else AssertionError("overdrawn")

TestBank = Bank.TestCase
"""


@pytest.mark.costly
def test_stateful_test_prints_its_failure_at_once_and_after_ctrl_c(tmp_path: Path) -> None:
    (tmp_path / "test_bank.py").write_text(INTERRUPTED_MACHINE)
    done = subprocess.run([sys.executable, "-m", "pytest"], cwd=tmp_path, capture_output=True, text=True)
    assert done.stderr.count("Bank found a failure: AssertionError: overdrawn") == 1
    assert "Bank was interrupted after a failure: AssertionError: overdrawn" in done.stderr
