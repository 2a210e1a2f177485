"""``tercet.simulate`` finds planted bugs, shrinks them and prints a replay command."""

from __future__ import annotations

import logging
import re
import shlex
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from weakref import WeakSet

import pytest
import trio
from hypothesis import assume, given, note, settings, target
from hypothesis import strategies as st
from hypothesis.errors import FailedHealthCheck, Unsatisfiable

import tercet
from tercet.sim.faults.catalog import Fault
from tercet.sim.search.budget import SearchBudget, Until
from tercet.sim.search.earlier_runs import StateLeaked
from tercet.sim.search.plan import TestPlan, read_plan
from tercet.sim.search.random_plans import GeneratedPlans, HypothesisOptions, RandomPlans
from tercet.sim.search.runs import SimulationResult
from tercet.sim.search.shrinking import shrink
from tercet.sim.search.space import SearchSpace
from tercet.sim.search.stages import stages_for

from tests.support.plugins.tiers import nightly
from tests.support.sim.search.invocations import invoke
from tests.support.user_pytest import run_pytest


@pytest.mark.costly
@settings(max_examples=5)
@tercet.simulate(clients=2)
async def test_simulated_test_receives_fixtures(world: tercet.SimulatedWorld, pytestconfig: object) -> None:
    assert isinstance(pytestconfig, pytest.Config)
    assert len(world.clients) == 2


@pytest.mark.costly
@settings(max_examples=5)
@given(pauses=st.lists(st.floats(0, 9), max_size=3))
@tercet.simulate(clients=1, seeds=1)
async def test_simulated_test_receives_generated_data_and_fixtures(
    world: tercet.SimulatedWorld, pytestconfig: object, pauses: list[float]
) -> None:
    assert isinstance(pytestconfig, pytest.Config)
    for pause in pauses:
        await world.clients[0].run(trio.sleep, pause)
    assert world.now >= sum(pauses) - 0.001


@pytest.mark.nightly
def test_generated_data_is_shrunk_and_reported() -> None:
    @settings(database=None, derandomize=True)
    @given(pauses=st.lists(st.integers(0, 9)))
    @tercet.simulate(clients=1, faults="none")
    async def test(world: tercet.SimulatedWorld, pauses: list[int]) -> None:
        for pause in pauses:
            await trio.sleep(pause)
        assert world.now < 7

    invoke(test)
    with pytest.raises(AssertionError) as caught:
        test()
    report = "\n".join(caught.value.__notes__)
    assert "--tercet-replay '0'" in report
    assert "pauses=[7]" in report


def planted(**options: object) -> str:
    """Return the failure report for a program that loses its work when it is killed."""

    @settings(database=None)
    @tercet.simulate(clients=2, **options)  # type: ignore[arg-type]
    async def test(world: tercet.SimulatedWorld) -> None:
        begun = []

        async def work() -> None:
            begun.append(1)
            await trio.sleep(0.5)

        await world.run_clients(work)
        assert len(begun) == 2

    with pytest.raises(AssertionError) as caught:
        test()
    return caught.value.__notes__[-1]


@pytest.mark.costly
@pytest.mark.parametrize("options", [{}, nightly({"seeds": 200})])
def test_planted_bug_is_found_and_shrunk_to_one_fault(options: dict[str, object]) -> None:
    report = planted(faults="crash", **options)
    assert "Fails with 1 injected fault:" in report
    assert re.search(r"--tercet-replay '\d+,(pct,)?[\w-]+@\d+\+\d+(:c[12])?(=\d+)?'", report), report


def test_shrinking_removes_faults_that_only_affect_task_order() -> None:
    cut, idle = Fault(0, "power-cut", 9, ("c1",)), Fault(0, "pause", 9, ("c2",))

    def play(plan: TestPlan) -> SimulationResult:
        fails = cut in plan.schedule and (len(plan.schedule) == 3 or plan.seed == 2)
        error = ValueError() if fails else None
        return SimulationResult(plan=plan, error=error, digest="", seconds=1, hosts=("c1", "c2"), timeline=[])

    assert shrink(play, play(TestPlan(7, (idle, idle, cut)))).plan == TestPlan(2, (cut,))


def test_plan_round_trips_through_text() -> None:
    plan = TestPlan(7, (Fault(0, "partition", 900, ("a", "b")), Fault(120, "clock-rate", 400, ("c1",), -50)))
    assert str(plan) == "7,partition@0+900:a/b,clock-rate@120+400:c1=-50"
    assert read_plan(str(plan)) == plan
    text = "7,pct,kill@0+400:a~receive3+5:a/b,kill@0+900:a,delay-message@2:a/b=9~send1:a"
    assert str(read_plan(text)) == text
    assert read_plan(text).schedule[0] == Fault(0, "kill", 400, ("a",), 0, "receive", "a", "b", 3, 5)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "must start with a seed"),
        ("7,pause", "expected KIND@BEGIN"),
        ("7,paws@1:c1", "unknown fault 'paws'"),
    ],
)
def test_invalid_plan_text_is_rejected(text: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        read_plan(text)


def test_invalid_arguments_are_rejected_at_decoration() -> None:
    with pytest.raises(TypeError, match="requires an async function"):
        tercet.simulate()(lambda world: None)  # type: ignore[arg-type, return-value]
    with pytest.raises(ValueError, match="0 to 9 members"):
        tercet.simulate(members=10)
    with pytest.raises(ValueError, match="unknown fault 'paws'"):
        tercet.simulate(faults="paws")


class Empty(tercet.StateMachine):
    pass


def test_state_machines_need_members() -> None:
    with pytest.raises(ValueError, match="no member would run Empty: add members=3"):
        tercet.simulate(clients=1, machines=[Empty])


@pytest.mark.parametrize("function", [tercet.simulate, tercet.member, partial(tercet.SimulatedWorld, 1)])
def test_single_state_machine_must_be_in_a_list(function: Callable[..., object]) -> None:
    with pytest.raises(TypeError, match=r"write machines=\[Empty\]"):
        function(machines=Empty)


def test_workload_for_the_clients_fails_if_there_are_none() -> None:
    """Otherwise the test would pass without having run its workload."""

    async def run_on_each(world: tercet.SimulatedWorld) -> None:
        await world.run_clients(trio.sleep, 1)

    async def start_on_each(world: tercet.SimulatedWorld) -> None:
        for host in world.clients:
            host.start(trio.sleep, 1)

    for test in (run_on_each, start_on_each):
        with pytest.raises(ValueError, match="the world has no clients: create it with clients=1"):
            tercet.simulate(faults="none", seeds=1)(test)()


def test_missing_await_fails_the_test() -> None:
    @tercet.simulate(clients=1, faults="none")
    async def test(world: tercet.SimulatedWorld) -> None:
        world.run_clients(trio.sleep, 1)  # type: ignore[unused-coroutine]

    with pytest.raises(AssertionError, match=r"run_clients' was never awaited: add `await` at"):
        test()


def test_timeline_shows_log_messages_and_blocked_tasks() -> None:
    async def serve() -> None:
        logging.getLogger("shop").warning("%r is open", object())
        await trio.sleep_forever()

    @tercet.simulate(clients=1, faults="none")
    async def test(world: tercet.SimulatedWorld) -> None:
        logging.getLogger("shop").debug("nobody wants to know")
        with trio.fail_after(2):
            await world.clients[0].run(serve)

    with pytest.raises(trio.TooSlowError) as caught:
        test()
    story = caught.value.__notes__[-1].partition("The story of")[2].splitlines()
    assert story[1].split() == ["0.000", "c1", "serve", "warning:", "<object", "object>", "is", "open"]
    assert re.fullmatch(r" +2\.000  c1 +waits in serve at test_simulate\.py:\d+", story[2])
    assert story[3].endswith("the test fails with TooSlowError")
    assert story[4] == "To reproduce:"


def test_failure_outside_pytest_names_the_function_to_replay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PYTEST_CURRENT_TEST")

    @tercet.simulate(faults="none")
    async def test_sale(world: tercet.SimulatedWorld) -> None:
        raise ValueError("wrong")

    with pytest.raises(ValueError, match="wrong") as caught:
        test_sale()
    assert "run test_sale under pytest, with --tercet-replay '0'" in caught.value.__notes__[-1]


def test_replay_command_quotes_the_test_for_the_shell(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTEST_CURRENT_TEST", "test_a.py::test_b[it's $5] (call)")

    @tercet.simulate(clients=1, faults="none")
    async def test(world: tercet.SimulatedWorld) -> None:
        raise ValueError("wrong")

    with pytest.raises(ValueError, match="wrong") as caught:
        test()
    (command,) = re.findall(r"pytest .*", caught.value.__notes__[-1])
    assert shlex.split(command)[1] == "test_a.py::test_b[it's $5]"


@pytest.mark.nightly
def test_replay_command_works_in_a_directory_below_the_root_of_pytest(tmp_path: Path) -> None:
    (tmp_path / "pytest.ini").touch()
    directory = tmp_path / "tests"
    directory.mkdir()
    (directory / "test_a.py").write_text(
        "import tercet\n"
        "@tercet.simulate(faults='none', seeds=1)\n"
        "async def test_b(world):\n"
        "    raise ValueError('wrong')\n"
    )
    command = re.findall(r"pytest .* --tercet-replay .*", run_pytest(directory))[0]
    assert "1 failed" in run_pytest(directory, *shlex.split(command)[1:])


def test_timeline_names_an_error_inside_an_exception_group() -> None:
    async def fail() -> None:
        raise ValueError("no more")

    async def work() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fail)

    @tercet.simulate(clients=1, faults="none")
    async def test(world: tercet.SimulatedWorld) -> None:
        world.clients[0].start(work)
        await trio.sleep(1)

    with pytest.raises(ExceptionGroup) as caught:
        test()
    assert "work on c1 failed with ValueError: no more" in caught.value.__notes__[-1]


def test_scope_error_traceback_ends_at_the_test_line() -> None:
    @tercet.simulate(clients=1, faults="none")
    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect("nowhere:2379") as db, db.lock("backup"):
            pass

    with pytest.raises(tercet.TercetError) as caught:
        test()
    assert caught.traceback[-1].path == Path(__file__)


def test_blocking_call_is_reported_with_an_alternative() -> None:
    @tercet.simulate(clients=1, faults="none")
    async def test(world: tercet.SimulatedWorld) -> None:
        time.sleep(1)  # noqa: ASYNC251

    with pytest.raises(RuntimeError, match=r"time.sleep called from .*: it would block every task"):
        test()


@pytest.mark.costly
def test_state_shared_between_runs_is_reported() -> None:
    runs: list[int] = []

    @tercet.simulate(clients=1, faults="none")
    async def test(world: tercet.SimulatedWorld) -> None:
        runs.append(1)
        await trio.sleep(len(runs))
        assert len(runs) < 2

    with pytest.raises(StateLeaked, match="earlier run: the first run passed, but fails when") as caught:
        test()
    assert caught.value.__cause__ is not None
    assert "The test is nondeterministic" in caught.value.__cause__.__notes__[-1]


@pytest.mark.parametrize("adds_writes", [False, True])
def test_addresses_alone_do_not_make_a_test_nondeterministic(adds_writes: bool) -> None:
    objects: list[object] = []

    def program() -> None:
        objects.append(object())
        text = f"{objects[-1]} {id(objects[-1])} {id(objects[-1]):X}"
        logging.getLogger("app").warning(text)
        for _ in range(len(objects) if adds_writes else 1):
            Path("log").write_text(text)

    @tercet.simulate(faults="none")
    async def test(world: tercet.SimulatedWorld) -> None:
        await world.host("app").run(program)
        raise KeyError

    with pytest.raises(KeyError) as caught:
        test()
    assert ("The test is nondeterministic" in caught.value.__notes__[-1]) == adds_writes


def test_replay_rejects_a_fault_on_an_unknown_host() -> None:
    @tercet.simulate(clients=1)
    async def test(world: tercet.SimulatedWorld) -> None:
        await trio.sleep(1)

    for plan in ("0,pause@1+1:c1", "0"):
        invoke(test, replay_plan_text=plan)
        test()
    invoke(test, replay_plan_text="0,pause@1+1:web")
    with pytest.raises(ValueError, match="is invalid: unknown host 'web'; choices: c1"):
        test()


@pytest.mark.costly
@pytest.mark.parametrize(
    ("fired", "unfired"),
    [
        ("pause@1+1:c1,pause@1+1:c1", ""),
        ("kill-process@0+20:c1~write1:c1", ""),
        ("pause@1+1:c1", "pause@0+20:c1~send9:c1"),
        ("pause@1+1:c1", "preempt:c1/2~gone.py:31:acquire"),
    ],
)
def test_passing_replay_names_the_faults_that_never_fired(
    fired: str, unfired: str, capsys: pytest.CaptureFixture[str]
) -> None:
    def work() -> None:
        Path("file").write_text("text")
        time.sleep(1)

    @tercet.simulate(clients=1)
    async def test(world: tercet.SimulatedWorld) -> None:
        await world.host("c1").run(work)

    invoke(test, replay_plan_text=f"0,{unfired},{fired}".replace(",,", ","))
    test()
    assert re.findall("never fired: (.*)", capsys.readouterr().err) == unfired.split()


FEW = settings(max_examples=10, database=None, deadline=None, derandomize=True)


@pytest.mark.costly
def test_failure_after_a_draw_in_a_task_is_reported_once_with_its_draw() -> None:
    @settings(FEW, max_examples=50)
    @given(data=st.data())
    @tercet.simulate(clients=2)
    async def test(world: tercet.SimulatedWorld, data: st.DataObject) -> None:
        async def work() -> None:
            if data.draw(st.integers(0, 9)) >= 7:
                raise ValueError("planted")

        await world.clients[0].run(work)

    with pytest.raises(ValueError, match="planted") as caught:
        test()
    assert [note.partition(": ")[2] for note in caught.value.__notes__ if note.startswith("Draw")] == ["7"]


@FEW
@given(queue=st.builds(lambda: {"jobs": [1]}))
@tercet.simulate(clients=1)
async def test_each_simulation_gets_the_generated_data_unchanged(
    world: tercet.SimulatedWorld, queue: dict[str, list[int]]
) -> None:
    assert queue["jobs"].pop() == 1


@pytest.mark.parametrize("seconds", [1, 2])
@tercet.simulate(clients=1, seeds=1)
async def test_simulated_test_can_be_parametrized(world: tercet.SimulatedWorld, seconds: int) -> None:
    await trio.sleep(seconds)
    assert world.now == pytest.approx(seconds)


@pytest.mark.costly
@pytest.mark.parametrize("seeds", [None, 8])
def test_note_target_and_assume_work_without_given(seeds: int | None) -> None:
    @FEW
    @tercet.simulate(clients=1, seeds=seeds)
    async def test(world: tercet.SimulatedWorld) -> None:
        async def work() -> None:
            target(number)
            note(f"the number is {number}")
            assume(number < 0.5)

        number = world.random.random()
        await world.run_clients(work)
        assert number >= 0.5

    with pytest.raises(AssertionError) as caught:
        test()
    assert re.fullmatch(r"the number is 0\.[0-4]\d*", caught.value.__notes__[-2])


@pytest.mark.costly
def test_target_may_be_called_in_each_world_of_an_example() -> None:
    @FEW
    @given(size=st.integers(0, 9))
    @tercet.simulate(clients=1)
    async def test(world: tercet.SimulatedWorld, size: int) -> None:
        target(float(size))
        assume(size != 3)

    test()


@pytest.mark.costly
@pytest.mark.parametrize("seeds", [None, 2])
def test_test_that_discards_every_world_does_not_pass(seeds: int | None) -> None:
    @FEW
    @tercet.simulate(clients=1, seeds=seeds)
    async def test(world: tercet.SimulatedWorld) -> None:
        assume(False)

    with pytest.raises((Unsatisfiable, FailedHealthCheck)):
        test()


def test_report_lists_the_faults_that_the_test_injects_itself() -> None:
    @tercet.simulate(clients=2, faults="none")
    async def test(world: tercet.SimulatedWorld) -> None:
        world.play((Fault(100, "pause", 200, ("c1",)), Fault(5000, "kill", 200, ("c1",))))
        await trio.sleep(1)
        world.cut("c1", "c2")
        raise ValueError("planted")

    with pytest.raises(ValueError, match="planted") as caught:
        test()
    assert caught.value.__notes__[-1].splitlines()[1:4] == [
        "Fails with 2 injected faults:",
        "  0.100 to 0.300 s  pause c1",
        "  from 1.000 s  cut-link c1 c2, cuts c1<->c2",
    ]


@pytest.mark.costly
def test_long_timeline_keeps_early_faults_and_the_calls_that_contradict_each_other() -> None:
    @tercet.simulate(clients=1, faults="none")
    async def test(world: tercet.SimulatedWorld) -> None:
        history = tercet.History()

        async def read() -> int | None:
            await trio.sleep(1)
            return 7 if len(history) == 100 else None

        world.pause("c1")
        for _ in range(300):
            await history.record(read)
        history.check("register")

    with pytest.raises(tercet.PropertyViolation, match=r"99\.000000\.\.100\.000000  test  read") as caught:
        test()
    lines = caught.value.__notes__[-1].splitlines()
    assert any(re.fullmatch(r">[ +\d]+ 99\.000  test  read\(\) -> 7 at 100\.000", line) for line in lines)
    assert "        0.000        fault: pause c1, from now on" in lines
    assert len(lines) < 45


def test_shrinking_makes_no_run_after_its_time_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tercet.sim.search.shrinking._SHRINK_CPU_SECONDS", -1.0)
    plan = TestPlan(7, (Fault(0, "pause", 9, ("c1",)),))
    failed = SimulationResult(plan=plan, error=ValueError(), digest="", seconds=1, hosts=("c1",), timeline=[])
    assert shrink(lambda plan: pytest.fail("a run was made"), failed) is failed


def test_outcome_of_a_plan_does_not_depend_on_the_plans_before_it() -> None:
    """Hypothesis repeats examples, and reports a different outcome as ``FlakyFailure``."""
    ran = []

    def run(plan: TestPlan) -> SimulationResult:
        ran.append(plan)
        error = KeyError() if plan.seed == 2 else None
        return SimulationResult(plan=plan, error=error, digest="", seconds=1, hosts=("a",), timeline=[])

    def make_next_run() -> bool:
        proposal = next(source.upcoming())
        source.take(proposal)
        source.observe(proposal, run(proposal.plan))
        return True

    space = SearchSpace(run(TestPlan()), ("kill",))
    [stage] = stages_for(space.baseline, space.kinds, space.file_system)
    plans = RandomPlans(space, stage, long_ms=1000)
    source = GeneratedPlans(plans, HypothesisOptions(settings(), "test"), Until(SearchBudget(runs=9), end=1))
    test = source.create_test(make_next_run)
    schedule = (Fault(0, "kill", 1, ("a",)),)
    for _ in range(2):
        test(TestPlan(seed=1))
        test(TestPlan(seed=1, schedule=schedule))
        with pytest.raises(KeyError):
            test(TestPlan(seed=2, schedule=schedule))
    assert len(ran) == 4


def test_search_frees_the_worlds_of_its_runs() -> None:
    worlds: WeakSet[tercet.SimulatedWorld] = WeakSet()

    @settings(max_examples=3, database=None)
    @tercet.simulate(clients=1)
    async def test(world: tercet.SimulatedWorld) -> None:
        worlds.add(world)

    test()
    assert len(worlds) <= 1  # the first run is older than the search
