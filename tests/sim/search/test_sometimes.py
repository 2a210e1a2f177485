"""A test fails if no run of its search reaches a situation that it requires."""

from __future__ import annotations

import re
import subprocess
import sys
import time
from pathlib import Path

import pytest
import trio
from hypothesis import assume, given
from hypothesis import strategies as st

import tercet
from tercet.sim.host_os.preemption import Preempt
from tercet.sim.search.plan import TestPlan
from tercet.sim.search.runs import WorldConfig, run_test
from tercet.sim.search.sometimes import NeverReached, SituationCounts


@pytest.mark.costly
def test_summary_counts_the_runs_that_have_reached_a_situation(capsys: pytest.CaptureFixture[str]) -> None:
    starts_by_run: list[list[float]] = []

    @tercet.simulate(sometimes=["restart"], faults="kill", seeds=10)
    async def test(world: tercet.SimulatedWorld) -> None:
        starts: list[float] = []
        starts_by_run.append(starts)

        def work() -> None:
            starts.append(world.now)
            if len(starts) > 1:
                tercet.reached("restart")
            time.sleep(10)

        await world.host("worker").run(work)

    test()
    restarted_runs = sum(len(starts) > 1 for starts in starts_by_run)
    assert 1 < restarted_runs < len(starts_by_run)
    assert f'reached "restart" in {restarted_runs} runs' in capsys.readouterr().err


def test_failure_names_the_situation_the_runs_and_a_similar_name() -> None:
    @tercet.simulate(sometimes=["start", "a retry", "a time-out"], faults="none", seeds=2)
    async def test(world: tercet.SimulatedWorld) -> None:
        tercet.reached("start")
        tercet.reached("a timeout")

    with pytest.raises(NeverReached) as failure:
        test()
    message = str(failure.value)
    assert message.startswith('"a retry" was never reached in 3 runs.\n"a time-out" was never reached')
    assert 'Check that a program calls tercet.reached("a retry")' in message
    assert 'Use one spelling for "a time-out" and "a timeout"' in message
    assert "Allow faults" in message


@pytest.mark.costly
def test_discarded_runs_and_the_set_up_do_not_count() -> None:
    async def set_up(world: tercet.SimulatedWorld) -> None:
        tercet.reached("heads")

    @tercet.simulate(sometimes=["heads"], setup=set_up, faults="none", seeds=10)
    async def test(world: tercet.SimulatedWorld) -> None:
        if world.random.random() < 0.5:
            tercet.reached("heads")
            assume(False)

    with pytest.raises(NeverReached):
        test()


def test_failing_run_is_reported_instead_with_its_situations_on_the_timeline() -> None:
    @tercet.simulate(sometimes=["never"], faults="none", seeds=0)
    async def test(world: tercet.SimulatedWorld) -> None:
        tercet.reached("the end")
        raise LookupError

    with pytest.raises(LookupError, match='reaches "the end"'):
        test()


@pytest.mark.parametrize("is_killed", [False, True])
def test_code_that_runs_only_while_the_simulator_unwinds_a_program_reaches_nothing(is_killed: bool) -> None:
    def in_thread() -> None:
        try:
            tercet.reached("thread")
            time.sleep(100)
        finally:
            tercet.reached("end of thread")

    async def in_task() -> None:
        try:
            tercet.reached("task")
            await trio.sleep(100)
        finally:
            tercet.reached("end of task")

    async def test(world: tercet.SimulatedWorld) -> None:
        world.host("a", in_thread).start(in_task)
        await trio.sleep(1)
        if is_killed:
            world.inflict("kill", "a")
            await trio.sleep(1)

    world = tercet.SimulatedWorld(0)
    world.run(test)
    tercet.reached("outside the run")
    assert world.situations == {"thread", "task"}


@pytest.mark.costly
def test_first_use_of_a_public_name_does_not_change_the_preemptions(monkeypatch: pytest.MonkeyPatch) -> None:
    def work() -> None:
        time.sleep(1)
        tercet.reached("work")

    async def test(world: tercet.SimulatedWorld) -> None:
        host = world.host("a")
        for program in [host.start(work), host.start(work)]:
            await program.wait()

    config = WorldConfig(members=0, clients=0, limit=10)
    for seed in range(8):
        plan = TestPlan(seed, preempt=Preempt.CALLS | Preempt.CODE)
        monkeypatch.delitem(vars(tercet), "reached", raising=False)  # the package loads it on first use
        assert run_test(test, config, plan).preemptions == run_test(test, config, plan).preemptions


def test_call_in_production_does_not_import_the_simulator() -> None:
    code = "import sys, tercet; tercet.reached('a'); assert not {'tercet.sim', 'trio'} & set(sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)


def test_mistakes_are_rejected_with_advice() -> None:
    with pytest.raises(ValueError, match=r"such as \['a retry'\]"):
        tercet.simulate(sometimes="a retry")

    async def passes_condition(world: tercet.SimulatedWorld) -> None:
        tercet.reached(True)

    with pytest.raises(TypeError, match="as a string, got True"):
        tercet.SimulatedWorld(0).run(passes_condition)

    @given(st.none())
    @tercet.simulate(sometimes=["never"])
    async def not_collected(world: tercet.SimulatedWorld, value: None) -> None:
        pass

    with pytest.raises(TypeError, match="let pytest collect that test"):
        not_collected()


def test_names_with_values_do_not_displace_a_required_situation() -> None:
    counts = SituationCounts(["retry"])
    counts.add({f"job {number}": 1 for number in range(1000)})
    counts.add({"retry": 1})
    assert not counts.missing
    assert len(counts.others) < 100


TESTS = """
import pytest, tercet
from hypothesis import given, strategies as st

@pytest.mark.parametrize("name", ["here", "elsewhere"])
@tercet.simulate(sometimes=["here"], faults="none", seeds=1)
async def test_command(world, name):
    await world.host("a").run(["python", "-c", f"import tercet; tercet.reached({name!r})"])

@pytest.mark.parametrize("wanted", [2, 3])
@given(number=st.integers(0, 2))
@tercet.simulate(sometimes=["wanted"], exempt=["h1"], faults="none")
async def test_given(world, wanted, number):
    world.host(f"h{number}")
    if number == wanted:
        tercet.reached("wanted")

@given(st.booleans())
@tercet.simulate(exempt=["cleint"], faults="none")
async def test_given_typo(world, flag):
    world.host("client")

@pytest.mark.parametrize("seed", [3, 4])
@tercet.simulate(sometimes=["one seed"], faults="none", seeds=4)
async def test_seed(world, seed):
    if world._sim.seed == seed:
        tercet.reached("one seed")
"""


def run_pytest(directory: Path, *arguments: str) -> str:
    (directory / "test_a.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", *arguments]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True).stdout


@pytest.mark.nightly
def test_commands_report_situations_and_any_example_of_given_suffices(tmp_path: Path) -> None:
    output = run_pytest(tmp_path, "-k", "command or given")
    assert "3 failed, 2 passed" in output, output
    assert re.search(r'test_command\[here\]: 2 runs; .*reached "here" in 2 runs', output)
    assert re.search(r'test_given\[2\]: .*reached "wanted" in', output)
    assert '"wanted" was never reached in' in output
    assert "exempt: unknown host 'cleint'; did you mean client?" in output


@pytest.mark.costly
def test_one_shard_suffices_and_the_last_one_fails_if_none_has_reached_it(tmp_path: Path) -> None:
    output = run_pytest(tmp_path, "-k", "test_seed", "--tercet-shards=2")
    assert "1 failed, 3 passed" in output, output
    assert "FAILED test_a.py::test_seed[4-shard2of2]" in output
    assert '"one seed" was never reached in 6 runs' in output


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (("test_a.py::test_seed[4]", "--tercet-replay=0"), 'reached "one seed" in 0 runs'),
        (("test_a.py::test_seed[4-shard1of2]", "--tercet-shards=2"), 'not checked: "one seed"'),
    ],
)
def test_part_of_a_search_passes_and_reports_what_it_has_missed(
    tmp_path: Path, arguments: tuple[str, ...], expected: str
) -> None:
    output = run_pytest(tmp_path, *arguments)
    assert "1 passed" in output, output
    assert expected in output
