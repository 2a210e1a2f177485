"""With members, a search aims at the user's calls first, with faults that fit the leases and timers."""

from __future__ import annotations

import pytest
import trio
from hypothesis import settings
from msgspec.structs import replace

import tercet
from tercet.sim.search.fault_lengths import choose_fault_lengths
from tercet.sim.search.plan import TestPlan
from tercet.sim.search.random_plans import HypothesisOptions
from tercet.sim.search.runs import SimulationResult, WorldConfig, run_test
from tercet.sim.search.search import Search
from tercet.sim.search.space import SearchSpace
from tercet.sim.search.summary import Summary
from tercet.sim.search.tables import DefaultTable
from tercet.sim.testbed.sent_requests import Effect, SentRequests

from tests.support.net.client.mirror import Flags

pytestmark = pytest.mark.costly

COMMANDS = {f"gRPC Call steps.step{number}" for number in range(1, 6)}
WRITES = {*COMMANDS, "gRPC LeaseRevoke"}


class Steps(tercet.StateMachine):
    @tercet.command
    def step1(self) -> None:
        self.set_timer("claim", 30, self.step2)

    @tercet.command
    def step2(self) -> None: ...

    @tercet.command
    def step3(self) -> None: ...

    @tercet.command
    def step4(self) -> None: ...

    @tercet.command
    def step5(self) -> None: ...

    @tercet.query
    def read(self) -> int:
        return 1


async def idle(_key: str, _held: tercet.LockHandle) -> None:
    await trio.sleep_forever()


async def program() -> None:
    async with tercet.connect() as db, db.lease(), db.spread("work", [], idle):
        await trio.sleep(2)  # the leases are renewed
        for command in (Steps.step1, Steps.step2, Steps.step3, Steps.step4, Steps.step5):
            await db.call(command)
        await db.call(Steps.read)


@pytest.fixture(scope="module")
def baseline() -> SimulationResult:
    async def test(world: tercet.SimulatedWorld) -> None:
        await world.host("a").run(program)

    result = run_test(test, WorldConfig(members=1, clients=0, limit=60, machines=(Steps,)), TestPlan())
    assert result.error is None
    return result


def required_runs(baseline: SimulationResult, kind: str) -> list[tuple[str, int]]:
    """Return the request and the fault's length in ms of each run that a search makes beyond its budget."""
    table = DefaultTable(
        SearchSpace(baseline, (kind,)), Summary(), HypothesisOptions(settings(max_examples=100), "")
    )
    table.budget.runs_made = int(table.budget.runs_max)
    attempts = reversed(table.pool.at_requests)  # of attempts with equal faults, the first one runs
    texts = {item.faults: request.text for item in attempts if (request := item.points[0].request)}
    plans = []

    def run(plan: TestPlan) -> SimulationResult:
        plans.append(plan)
        return replace(baseline, plan=plan, sent=SentRequests())

    Search(table, run).find_failure()
    return [(texts[plan.schedule], plan.schedule[0].duration) for plan in plans if plan.schedule]


def test_only_commands_and_the_end_of_the_users_lease_are_writes(baseline: SimulationResult) -> None:
    writes = [request.text for request in baseline.sent.requests if request.effect is Effect.CHANGE]
    assert sorted(writes) == sorted(WRITES)


def test_requests_of_a_mirror_get_faults_and_the_checks_of_a_member_do_not() -> None:
    async def follow() -> None:
        async with tercet.connect() as db, db.mirror(Flags.users, max_age=30):
            await trio.sleep(12)

    async def test(world: tercet.SimulatedWorld) -> None:
        await world.host("a").run(follow)

    result = run_test(test, WorldConfig(members=1, clients=0, limit=60, machines=(Flags,)), TestPlan())
    aimed_at = {request.text for request in result.sent.requests if request.effect is not Effect.ROUTINE}
    assert aimed_at == {"gRPC TableKeys flags.users", "gRPC TableKeys flags.users poll"}


def test_writes_come_first_and_bookkeeping_gets_no_run_beyond_the_budget(baseline: SimulationResult) -> None:
    assert {text for text, _ in required_runs(baseline, "kill")} == WRITES
    texts = [text for text, _ in required_runs(baseline, "pause")]
    assert set(texts[: len(WRITES)]) == WRITES
    assert set(texts) == {*WRITES, "gRPC Call steps.read"}


def test_each_write_gets_one_longest_pause_and_others_outlast_the_timer(baseline: SimulationResult) -> None:
    runs = required_runs(baseline, "pause")
    assert sorted(text for text, length in runs if length == 90_000) == sorted(WRITES)
    assert ("gRPC Call steps.read", 45_000) in runs


@pytest.mark.parametrize(
    ("leases", "timers", "longest_fault", "expected"),
    [
        ([], [], None, (9, 15, 90)),
        ([2], [], None, (6, 12, 90)),
        ([5], [1], None, (9, 15, 90)),
        ([5], [200, 86_400], None, (9, 15, 300)),
        ([200], [], None, (9, 300, 300)),
        ([5], [30], 8, (8, 8, 8)),
        ([5], [], 120, (9, 120, 120)),
    ],
)
def test_lengths_follow_leases_and_timers(
    baseline: SimulationResult,
    leases: list[int],
    timers: list[int],
    longest_fault: int | None,
    expected: tuple[int, ...],
) -> None:
    run = replace(baseline, sent=SentRequests(periods=frozenset(leases), timers=frozenset(timers)))
    lengths = choose_fault_lengths(run, longest_fault)
    assert (lengths.forwarding_delay / 1000, lengths.long / 1000, lengths.longest / 1000) == expected
