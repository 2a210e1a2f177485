"""``--tercet-quick`` makes only the main faults, and the summary says what it has left out."""

from __future__ import annotations

import time
from pathlib import Path

import pytest
import trio
from hypothesis import reject
from hypothesis.errors import Unsatisfiable
from msgspec.structs import replace

import tercet
from tercet.sim.search.plan import TestPlan
from tercet.sim.search.point_coverage import Outcome
from tercet.sim.search.runs import SimulationResult, WorldConfig, run_test
from tercet.sim.search.space import SearchSpace
from tercet.sim.search.summary import Summary
from tercet.sim.search.tables import QuickTable

from tests.support.sim.search.invocations import invoke
from tests.support.user_pytest import run_pytest

pytestmark = pytest.mark.costly

UNREACHED = """
from pathlib import Path
import tercet

@tercet.simulate(clients=1, sometimes=["a rare thing"], seeds=500)
async def test_save(world):
    await world.clients[0].run(Path("file").write_text, "text")
"""


def test_option_replaces_the_seeds_and_requires_no_situation(tmp_path: Path) -> None:
    (tmp_path / "test_a.py").write_text(UNREACHED)
    output = run_pytest(tmp_path, "--tercet-quick", "--tercet-shards=2")
    assert "2 passed" in output, output
    assert "quick verdict, which left out: " in output
    assert "runs by source: first run 1, crashes " in output
    assert "random 1" not in output
    assert "give only one" in run_pytest(tmp_path, "--tercet-quick", "--tercet-seconds=1")


def test_lost_write_to_a_file_is_found_and_a_situation_is_not_required() -> None:
    def save(saved: list[int], checks: bool) -> None:
        files = [Path(f"file{number}") for number in range(8)]
        assert not (saved and checks) or all(file.exists() and file.read_text() for file in files)
        for file in files:
            file.write_text("text")
        saved.append(1)
        time.sleep(1)

    @tercet.simulate(clients=1, sometimes=["a rare thing"])
    async def test(world: tercet.SimulatedWorld, checks: bool) -> None:
        await world.clients[0].run(save, [], checks)

    invoke(test, is_quick=True)
    test(checks=False)
    with pytest.raises(AssertionError, match="power-cut"):
        test(checks=True)


def test_search_of_a_test_without_writes_is_the_usual_one(capsys: pytest.CaptureFixture[str]) -> None:
    @tercet.simulate(clients=1, seeds=3)
    async def test(world: tercet.SimulatedWorld) -> None:
        await world.clients[0].run(trio.sleep, 1)

    invoke(test, is_quick=True)
    test()
    assert capsys.readouterr().err.endswith("runs by source: first run 1, random 3\n")


def test_no_pass_if_every_run_is_discarded() -> None:
    @tercet.simulate(clients=1, seeds=1)
    async def test(world: tercet.SimulatedWorld) -> None:
        await world.clients[0].run(Path("file").write_text, "text")
        reject()

    invoke(test, is_quick=True)
    with pytest.raises(Unsatisfiable):
        test()


@pytest.fixture(scope="module")
def baseline() -> SimulationResult:
    """The run of a task that repeats one write."""

    async def advance(db: tercet.Client, key: str, held: tercet.LockHandle) -> None:
        while True:
            await db.put("cursor", "1", held=held)
            await trio.sleep(0.6)

    async def serve() -> None:
        async with tercet.member("a", peers={"a": "a"}) as db, db.spread("work", ["only"], advance, db):
            await trio.sleep_forever()

    async def test(world: tercet.SimulatedWorld) -> None:
        world.host("a", serve)
        await trio.sleep(4)

    return run_test(test, WorldConfig(members=0, clients=0, limit=60), TestPlan())


@pytest.mark.parametrize("has_members", [True, False])
def test_task_is_stopped_at_its_awaits_and_paused_at_its_first_write(
    baseline: SimulationResult, has_members: bool
) -> None:
    space = SearchSpace(replace(baseline, has_members=has_members), ("pause",), hands_over=True)
    table = QuickTable(space, Summary())
    attempts = [proposal.subject for step in table.steps() for proposal in step.allowed()]
    others = [(item.name, item.points[0].io.event) for item in attempts if not item.is_main]
    at_awaits = [name for name, event in others if event == "await"]
    assert sorted(at_awaits) == ["SIGTERM", "SIGTERM", "long pause"]
    assert [name for name, event in others if event != "await"] == (["long pause"] if has_members else [])
    assert table.runs_left() == len(attempts)


@pytest.mark.parametrize("outcome", Outcome)
def test_main_fault_counts_once_it_has_fired(baseline: SimulationResult, outcome: Outcome) -> None:
    table = QuickTable(SearchSpace(baseline, ("kill",)), Summary())
    attempt = next(attempt for attempt in table.pool.at_requests if attempt.is_main)
    table.summary.points.add_made(attempt, outcome)
    made, _ = table.summary.points.count_main_faults()
    assert made == (0 if outcome in (Outcome.NOT_MADE, Outcome.MISSED) else 1)
