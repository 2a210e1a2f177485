"""A search first cuts each link between two of the test's own servers."""

from __future__ import annotations

from functools import cache, partial
from random import Random
from typing import Any
from unittest import mock

import pytest
from hypothesis import settings
from msgspec.structs import replace

import tercet
from tercet.sim.search.budget import Shard
from tercet.sim.search.link_cuts import LINK_CUTS_MAX, LinkCut, plan_link_cuts
from tercet.sim.search.plan import TestPlan, read_plan
from tercet.sim.search.random_plans import HypothesisOptions
from tercet.sim.search.runs import SimulationResult, WorldConfig, run_test
from tercet.sim.search.search import Search
from tercet.sim.search.space import SearchSpace
from tercet.sim.search.summary import Summary
from tercet.sim.search.tables import DefaultTable, SeedsTable, Table

from tests.support.plugins.tiers import nightly
from tests.support.sim.search.udp_protocols import one_primary, rising_counter

pytestmark = pytest.mark.usefixtures("without_storms")

CONFIG = WorldConfig(members=0, clients=0, limit=60)
LINKS = {("a", "monitor"), ("b", "monitor")}
LONG_MS = 4000


@cache
def baseline() -> SimulationResult:
    return run_test(partial(one_primary, has_lease=True), CONFIG, TestPlan())


def plan(kinds: str = "cut-link,kill", shard: tuple[int, int] = (1, 1), **changes: Any) -> list[LinkCut]:
    run = replace(baseline(), **changes)
    return plan_link_cuts(run, kinds.split(","), LONG_MS, Shard(*shard), Random(shard[0]))


def targets(cut: LinkCut) -> tuple[tuple[str, ...], ...]:
    return tuple(sorted(fault.targets for fault in cut.plan.schedule))


def test_each_link_between_servers_is_first_cut_alone_early_and_for_long() -> None:
    cuts = plan()[: len(LINKS)]
    assert {cut.link for cut in cuts} == LINKS
    for cut in cuts:
        [fault] = cut.plan.schedule
        assert (fault.kind, fault.duration) == ("cut-link", LONG_MS)
        assert fault.at <= baseline().active_seconds * 100
        assert read_plan(str(cut.plan)) == cut.plan


def test_end_of_a_link_restarts_at_once_and_a_client_after_the_failover() -> None:
    restarted = set()
    for cut in plan()[len(LINKS) :]:
        link_cut, kill = sorted(cut.plan.schedule, key=lambda fault: fault.kind)
        [host] = kill.targets
        restarted.add((cut.link, host))
        share = (kill.at - link_cut.at) / (baseline().active_seconds * 1000 - link_cut.at)
        assert 0.33 <= share <= 0.5 if host == "client" else share == 0
    assert restarted == {(link, host) for link in LINKS for host in (*link, "client")}


def test_cuts_use_only_allowed_kinds() -> None:
    assert not plan("kill,pause")
    assert {targets(cut) for cut in plan("one-way")} == {(link, link[::-1]) for link in LINKS}
    kinds = {fault.kind for cut in plan("cut-link,power-cut") for fault in cut.plan.schedule}
    assert kinds == {"cut-link", "power-cut"}


@pytest.mark.parametrize(
    "changes",
    [
        {"has_members": True},
        {"servers": ("monitor",)},
        {"hosts": ("a", "b", "client")},
        {"serving_hosts": ("a", "b")},
    ],
    ids=["members", "real server", "exempt", "finished"],
)
def test_no_link_is_cut_with_members_or_at_a_host_that_is_no_own_server(changes: dict[str, Any]) -> None:
    assert not plan(**changes)


def test_only_link_of_a_server_is_not_cut() -> None:
    activity = [io for io in baseline().activity if {io.host, io.peer} != {"b", "client"}]
    assert {cut.link for cut in plan(activity=activity)} == {("a", "monitor")}


def test_servers_that_do_not_talk_to_each_other_get_no_cuts() -> None:
    run = run_test(rising_counter, CONFIG, TestPlan())
    assert not plan_link_cuts(run, ["cut-link"], LONG_MS, Shard(), Random(0))


def test_shards_divide_the_cuts() -> None:
    divided = [cut for number in (1, 2, 3) for cut in plan(shard=(number, 3))]
    assert sorted(map(targets, divided)) == sorted(map(targets, plan()))


def test_many_clients_do_not_exceed_the_limit() -> None:
    assert len(plan(hosts=(*baseline().hosts, *map(str, range(100))))) == LINK_CUTS_MAX


@pytest.mark.costly
@pytest.mark.parametrize("seeds", [None, nightly(1)])
def test_short_search_finds_a_primary_that_has_lost_only_its_monitor(seeds: int | None) -> None:
    @settings(database=None, derandomize=True, max_examples=1)
    @tercet.simulate(faults="link", longest_fault=4, seeds=seeds)
    async def test(world: tercet.SimulatedWorld) -> None:
        await one_primary(world, has_lease=False)

    with pytest.raises(AssertionError, match="two primaries") as caught:
        test()
    assert "Fails with 1 injected fault" in caught.value.__notes__[-1]
    assert "cut-link a monitor" in caught.value.__notes__[-1]


def plans_without_runs(table: Table) -> list[TestPlan]:
    """Return the plans of a search whose runs all end before their faults."""
    plans = []

    def run(plan: TestPlan) -> SimulationResult:
        plans.append(plan)
        return replace(baseline(), plan=plan)

    Search(table, run).find_failure()
    return plans


def space() -> SearchSpace:
    return SearchSpace(baseline(), ("cut-link", "kill"), file_system="common")


@pytest.mark.parametrize(("seeds", "cuts"), [(0, 0), (1, 2), (5, 5)])
def test_seeds_get_as_many_cuts_but_one_for_each_link(seeds: int, cuts: int) -> None:
    with mock.patch.object(SeedsTable, "_begin_stages", return_value=()):
        assert len(plans_without_runs(SeedsTable(space(), Summary(), range(seeds)))) == cuts


def test_summary_does_not_count_a_cut_that_never_fired() -> None:
    summary = Summary()
    plans_without_runs(SeedsTable(space(), summary, [0]))
    assert "\n  links between servers: cut 0 of 2\n" in f"{summary}\n"
    assert "links without a cut: a<->monitor, b<->monitor" in summary.details()


def test_cuts_end_with_the_time_of_a_search() -> None:
    options = HypothesisOptions(settings(database=None), "test")
    assert len(plans_without_runs(DefaultTable(space(), Summary(), options, seconds=1e-9))) == 1


@pytest.mark.costly
def test_summary_counts_the_cuts(capsys: pytest.CaptureFixture[str]) -> None:
    @tercet.simulate(faults="cut-link,kill", longest_fault=4, seeds=4)
    async def test(world: tercet.SimulatedWorld) -> None:
        await one_primary(world, has_lease=True, checks=2)

    test()
    assert "links between servers: cut 2 of 2, cut with a restart 2 times" in capsys.readouterr().err
