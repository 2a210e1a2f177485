"""``tercet.simulate``: it finds what is planted, makes it short, and says how to see it again."""

from __future__ import annotations

import logging
import re
import time
from pathlib import Path

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st

import tercet
from tercet.jepsen_like.testing.plan import TestPlan, read_plan
from tercet.jepsen_like.testing.runs import SimulationResult
from tercet.jepsen_like.testing.search import with_fewer_faults
from tercet.jepsen_like.testing.simulate import make_known
from tercet.sim.faults.catalog import Fault


@settings(max_examples=5)
@tercet.simulate(members=3, clients=2)
async def test_fixtures_come_beside_the_world(world: tercet.SimulatedWorld, pytestconfig: object) -> None:
    assert isinstance(pytestconfig, pytest.Config)
    assert len(world.clients) == 2


@settings(max_examples=5)
@given(pauses=st.lists(st.floats(0, 9), max_size=3))
@tercet.simulate(clients=1, seeds=1)
async def test_drawn_data_comes_beside_world_and_fixtures(
    world: tercet.SimulatedWorld, pytestconfig: object, pauses: list[float]
) -> None:
    assert isinstance(pytestconfig, pytest.Config)
    for pause in pauses:
        await world.clients[0].run(trio.sleep, pause)
    assert world.now >= sum(pauses) - 0.001


def test_drawn_data_is_shrunk_and_told() -> None:
    @settings(database=None, derandomize=True)
    @given(pauses=st.lists(st.integers(0, 9)))
    @tercet.simulate(clients=1, faults="none")
    async def test(world: tercet.SimulatedWorld, pauses: list[int]) -> None:
        for pause in pauses:
            await trio.sleep(pause)
        assert world.now < 7

    make_known(test)
    with pytest.raises(AssertionError) as caught:
        test()
    told = "\n".join(caught.value.__notes__)
    assert "--tercet-replay '0'" in told
    assert "pauses=[7]" in told


def planted(**options: object) -> str:
    """What is told of a program that loses its work when it is killed."""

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


@pytest.mark.parametrize("options", [{}, {"seeds": 200}])
def test_a_planted_bug_is_found_and_one_fault_is_left_of_it(options: dict[str, object]) -> None:
    told = planted(faults="crash", **options)
    assert "It takes one fault:" in told
    assert re.search(r"--tercet-replay '\d+,(pct,)?[\w-]+@\d+\+\d+(:c[12])?(=\d+)?'", told)


def test_faults_that_only_keep_the_order_of_tasks_are_left_out() -> None:
    cut, idle = Fault(5, "power-cut", 9, ("c1",)), Fault(0, "pause", 9, ("c2",))

    def play(plan: TestPlan) -> SimulationResult:
        fails = cut in plan.schedule and (len(plan.schedule) == 3 or plan.seed == 2)
        error = ValueError() if fails else None
        return SimulationResult(
            plan=plan, error=error, digest="", seconds=1, hosts=("c1", "c2"), happenings=[]
        )

    assert with_fewer_faults(play, play(TestPlan(7, (idle, idle, cut)))).plan == TestPlan(2, (cut,))


def test_a_plan_is_a_text_and_back() -> None:
    plan = TestPlan(7, (Fault(0, "partition", 900, ("a", "b")), Fault(120, "clock-rate", 400, ("c1",), -50)))
    assert str(plan) == "7,partition@0+900:a/b,clock-rate@120+400:c1=-50"
    assert read_plan(str(plan)) == plan


@pytest.mark.parametrize(
    ("text", "complaint"),
    [("", "need a seed first"), ("7,pause", "need KIND@BEGIN"), ("7,paws@1:c1", "no fault is called 'paws'")],
)
def test_a_wrong_plan_is_explained(text: str, complaint: str) -> None:
    with pytest.raises(ValueError, match=complaint):
        read_plan(text)


def test_wrong_use_is_explained_when_the_test_is_defined() -> None:
    with pytest.raises(TypeError, match="needs an async function"):
        tercet.simulate()(lambda world: None)  # type: ignore[arg-type, return-value]
    with pytest.raises(ValueError, match="0 to 9 members"):
        tercet.simulate(members=10)
    with pytest.raises(ValueError, match="no fault is called 'paws'"):
        tercet.simulate(faults="paws")


def test_a_forgotten_await_does_not_pass() -> None:
    @tercet.simulate(clients=1, faults="none")
    async def test(world: tercet.SimulatedWorld) -> None:
        world.run_clients(trio.sleep, 1)  # type: ignore[unused-coroutine]

    with pytest.raises(AssertionError, match=r"run_clients' was never awaited: write `await` before it"):
        test()


def test_the_story_has_what_programs_log_and_where_they_wait() -> None:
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
    story = caught.value.__notes__[-1].partition("What happened")[2].splitlines()
    assert story[1].split() == ["0.000", "c1", "warning:", "<object", "object>", "is", "open"]
    assert re.fullmatch(r" +2\.000  c1  waits in serve at test_simulate\.py:\d+", story[2])
    assert story[3] == "See it again:"


def test_a_programs_error_is_named_though_a_nursery_has_wrapped_it() -> None:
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
    assert "work on c1 ended with ValueError: no more" in caught.value.__notes__[-1]


def test_an_error_of_a_scope_is_shown_at_the_line_that_opened_it() -> None:
    @tercet.simulate(clients=1, faults="none")
    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect("nowhere:2379") as db, db.lock("backup"):
            pass

    with pytest.raises(tercet.TercetError) as caught:
        test()
    assert caught.traceback[-1].path == Path(__file__)


def test_a_blocking_call_is_named_with_what_to_do_instead() -> None:
    @tercet.simulate(clients=1, faults="none")
    async def test(world: tercet.SimulatedWorld) -> None:
        time.sleep(1)  # noqa: ASYNC251

    with pytest.raises(RuntimeError, match=r"time.sleep called from .*: it would stop every task"):
        test()


def test_state_that_outlives_a_run_is_noticed() -> None:
    runs: list[int] = []

    @tercet.simulate(clients=1, faults="none")
    async def test(world: tercet.SimulatedWorld) -> None:
        runs.append(1)
        await trio.sleep(len(runs))
        assert len(runs) < 2

    with pytest.raises(AssertionError) as caught:
        test()
    assert "The same plan ran differently this time" in caught.value.__notes__[-1]


def test_a_replayed_fault_on_a_host_that_is_not_there_is_no_cure() -> None:
    @tercet.simulate(clients=1)
    async def test(world: tercet.SimulatedWorld) -> None:
        await trio.sleep(1)

    for plan in ("0,pause@1+1:c1", "0"):
        test.tercet_simulation.replay = plan  # type: ignore[attr-defined]
        test()
    test.tercet_simulation.replay = "0,pause@1+1:web"  # type: ignore[attr-defined]
    with pytest.raises(ValueError, match="pause: no host is called 'web'; there are: c1"):
        test()
