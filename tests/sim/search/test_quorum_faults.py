"""A search recognizes the rounds of a quorum protocol, and aims combinations of faults at them."""

from __future__ import annotations

import re
from functools import cache, partial
from random import Random
from unittest import mock

import pytest
from hypothesis import settings
from msgspec.structs import replace

import tercet
from tercet.sim.faults.catalog import Environment, parse_kinds
from tercet.sim.faults.schedules import require_valid_schedule
from tercet.sim.search.budget import Shard
from tercet.sim.search.plan import TestPlan, read_plan
from tercet.sim.search.quorum_faults import QUORUM_FAULTS, QuorumFaults
from tercet.sim.search.random_plans import HypothesisOptions
from tercet.sim.search.rounds import find_rounds
from tercet.sim.search.runs import SimulatedTest, SimulationResult, WorldConfig, run_test
from tercet.sim.search.search import Search
from tercet.sim.search.space import SearchSpace
from tercet.sim.search.summary import Summary
from tercet.sim.search.tables import DefaultTable, SeedsTable, Table

from tests.support.plugins.tiers import nightly
from tests.support.sim.search import paxos
from tests.support.sim.search.systems.on_asyncio import quorum_register_with_many_writers
from tests.support.sim.search.systems.on_threads import quorum_register_over_udp
from tests.support.sim.search.udp_protocols import REPLICAS, one_primary, rising_counter

pytestmark = pytest.mark.usefixtures("without_storms")

CONFIG = WorldConfig(members=0, clients=0, limit=60)
LONG_MS = 2000


def kinds_of(faults: str) -> tuple[str, ...]:
    return parse_kinds(faults, Environment.SIMULATOR | Environment.PROGRAMS)


@cache
def baseline() -> SimulationResult:
    return run_test(rising_counter, CONFIG, TestPlan())


def test_datagrams_to_all_replicas_are_rounds_with_their_replies() -> None:
    rounds = find_rounds(baseline())
    assert [found.caller for found in rounds].count("writer") == 2
    assert len(rounds) == 8
    for found in rounds:
        assert found.replicas == tuple(found.requests) == tuple(sorted(found.replies)) == REPLICAS
        assert not found.changes_files


@pytest.mark.costly
def test_phases_with_one_call_stack_are_different_kinds_of_round() -> None:
    rounds = find_rounds(run_test(partial(paxos.agree, mistake="forgets-promises"), CONFIG, TestPlan()))
    prepare, accept = rounds[:2]
    assert prepare.key == accept.key
    assert accept.previous is prepare
    assert (prepare.is_later_phase, prepare.changes_files) == (False, False)
    assert (accept.is_later_phase, accept.changes_files) == (True, True)


def test_replies_to_several_hosts_and_requests_to_two_servers_are_no_rounds() -> None:
    assert not find_rounds(run_test(partial(one_primary, has_lease=True), CONFIG, TestPlan()))


def test_exempt_callers_and_requests_after_healing_have_no_rounds() -> None:
    rounds = find_rounds(replace(baseline(), hosts=(*REPLICAS, "writer"), active_seconds=0.4))
    assert [found.caller for found in rounds] == ["writer"]


@pytest.mark.parametrize("faults", ["all", "partition", "link", "message", "crash", "all,-partition,-kill"])
def test_plans_can_be_replayed_and_keep_to_the_allowed_kinds_and_length(faults: str) -> None:
    kinds = kinds_of(faults)
    planner = QuorumFaults(baseline(), kinds, 30, Random(0))
    attempts = planner.plan(QUORUM_FAULTS * 5)
    assert attempts
    for attempt in attempts:
        assert read_plan(str(attempt.plan)) == attempt.plan
        require_valid_schedule(attempt.plan.schedule, baseline().names, baseline().seconds)
        for fault in attempt.plan.schedule:
            assert fault.kind in kinds
            assert max(fault.duration, fault.amount) <= 30


def first_failure(system: SimulatedTest, name: str, seeds: range) -> BaseException | None:
    """Aim plans of one name at a run of each seed, and return the first error."""
    for seed in seeds:
        run = run_test(system, CONFIG, TestPlan(seed))
        if run.error is None:
            for attempt in QuorumFaults(run, kinds_of("all"), LONG_MS, Random(seed)).plan([name] * 2):
                if error := run_test(system, CONFIG, attempt.plan).error:
                    return error
    return None


@pytest.mark.costly
@pytest.mark.parametrize(
    ("name", "mistake"),
    [
        nightly("partial request", "no-write-back"),
        ("split", "counts-duplicates"),
        ("stale reply", "counts-duplicates"),
        ("other majority", "trusts-first-reply"),
    ],
)
def test_plan_exposes_its_mistake_in_a_counter(name: str, mistake: str) -> None:
    error = first_failure(partial(rising_counter, mistake=mistake), name, range(10))
    assert "the counter has decreased" in str(error)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("name", "mistake"),
    [
        nightly("stale minority", "takes-first-value"),
        ("late request", "accepts-old-ballots"),
        nightly("late after a restart", "forgets-promises"),
        ("restart", "no-sync"),
        nightly("partial request", "no-second-quorum"),
    ],
)
def test_plan_exposes_its_mistake_in_paxos(name: str, mistake: str) -> None:
    error = first_failure(partial(paxos.agree, mistake=mistake), name, range(100))
    assert "a slot has two values" in str(error)


@pytest.mark.nightly
@pytest.mark.parametrize("system", [quorum_register_over_udp, quorum_register_with_many_writers])
def test_partial_request_exposes_a_register_on_threads_or_with_five_replicas(system: SimulatedTest) -> None:
    error = first_failure(partial(system, fixed=False), "partial request", range(10))  # type: ignore[call-arg]
    assert isinstance(error, tercet.PropertyViolation)


def planned_runs(shard: Shard, seed_count: int | None = None) -> tuple[list[TestPlan], list[TestPlan]]:
    """Return the plans of a search's runs, and those among them that it has not announced."""
    plans: list[TestPlan] = []
    unannounced: list[TestPlan] = []
    announced: set[TestPlan] = set()

    def run(plan: TestPlan) -> SimulationResult:
        plans.append(plan)
        if plan not in announced:
            unannounced.append(plan)
        return replace(baseline(), plan=plan)

    space = SearchSpace(baseline(), tuple(kinds_of("all")), shard=shard, longest_fault_seconds=LONG_MS / 1000)
    table: Table = DefaultTable(space, Summary(), HypothesisOptions(settings(), "test", seed=0))
    if seed_count is not None:
        table = SeedsTable(space, Summary(), range(seed_count))
    with mock.patch.object(table, "_begin_stages", return_value=()):
        Search(table, run, announced.update).find_failure()
    assert table.protocol.runs_left == 0
    return plans, unannounced


def test_search_announces_its_plans_to_the_workers_and_tries_crashes_last() -> None:
    plans, unannounced = planned_runs(Shard())
    assert 40 <= len(plans) <= 60
    assert len(unannounced) == 1
    has_crash = [any(fault.kind == "kill" for fault in plan.schedule) for plan in plans]
    assert has_crash == sorted(has_crash)


def test_shards_and_seeds_limit_the_runs() -> None:
    assert len(planned_runs(Shard(2, 5))[0]) <= len(QUORUM_FAULTS)
    for seed_count in (0, 3, 25):
        assert seed_count - len(QUORUM_FAULTS) <= len(planned_runs(Shard(), seed_count)[0]) <= seed_count


@pytest.mark.costly
def test_short_search_finds_a_missing_write_back() -> None:
    @settings(database=None, derandomize=True, max_examples=1)
    @tercet.simulate(faults="partition,link", longest_fault=2)
    async def test(world: tercet.SimulatedWorld) -> None:
        await rising_counter(world, "no-write-back")

    with pytest.raises(AssertionError, match="the counter has decreased"):
        test()


@pytest.mark.costly
def test_correct_counter_passes_and_the_summary_counts_the_plans(capsys: pytest.CaptureFixture[str]) -> None:
    @tercet.simulate(faults="partition,link,message", longest_fault=2, seeds=7)
    async def test(world: tercet.SimulatedWorld) -> None:
        await rising_counter(world)

    test()
    line = "runs aimed at quorums of a, b, c: partial request [12], split 1, stale reply 1, other majority 1"
    assert re.search(line, capsys.readouterr().err)


@pytest.mark.nightly
def test_correct_paxos_passes() -> None:
    @settings(database=None, derandomize=True, max_examples=20)
    @tercet.simulate(faults="crash,partition,link,message,pause")
    async def test(world: tercet.SimulatedWorld) -> None:
        await paxos.agree(world, mistake=None)

    test()
