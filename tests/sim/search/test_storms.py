"""Storms are planned from a run without faults, repeat from their text, and shrink to a few faults."""

from __future__ import annotations

from functools import cache, partial
from itertools import islice
from random import Random
from typing import Any

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

import tercet
from tercet.sim.faults.storm_plan import ACTIONS, CUT_ACTIONS, MESSAGE_ACTIONS, StormPlan
from tercet.sim.recording.timeline import FaultEvent
from tercet.sim.search.budget import Shard, Uncharged
from tercet.sim.search.plan import TestPlan, read_plan, sorted_by_time
from tercet.sim.search.random_plans import HypothesisOptions
from tercet.sim.search.runs import SimulationResult, WorldConfig, run_test
from tercet.sim.search.search import Search
from tercet.sim.search.shrinking import shrink
from tercet.sim.search.sources import PlanQueue, Step
from tercet.sim.search.space import SearchSpace
from tercet.sim.search.storms import plan_storms
from tercet.sim.search.summary import Summary
from tercet.sim.search.tables import DefaultTable, ExampleTable, SeedsTable, Table
from tercet.sim.testbed.world import SimTimeout

from tests.support.sim.search.election import election
from tests.support.sim.search.invocations import invoke
from tests.support.sim.search.udp_protocols import rising_counter

CONFIG = WorldConfig(members=0, clients=0, limit=60)
KINDS = tuple(ACTIONS.values())
HEAD = "1,stable,storm:a/b/c:timeout=300:unit=300:end=9000:longest=2000:faults=80"
AT_LEADERS = "cut-off=100+10~change.role=leader"


def run(plan: TestPlan | str, records_calls: bool = False, **options: Any) -> SimulationResult:
    plan = read_plan(plan) if isinstance(plan, str) else plan
    return run_test(partial(election, **options), CONFIG, plan, records_calls=records_calls)


@cache
def baseline() -> SimulationResult:
    return run(TestPlan())


def storms(kinds: tuple[str, ...] = KINDS, long_ms: int = 2000, **changes: Any) -> list[StormPlan]:
    plans = islice(plan_storms(replace(baseline(), **changes), kinds, long_ms, Random(0)), 200)
    return [plan.storm for plan in plans if plan.storm is not None]


def actions_of(plans: list[StormPlan]) -> set[str]:
    return {action for storm in plans for rule in storm.rules for action in rule.actions}


def fault_events(result: SimulationResult) -> list[FaultEvent]:
    return [event for event in result.timeline if isinstance(event, FaultEvent)]


def test_storms_use_all_actions_and_the_cues_of_the_servers() -> None:
    assert actions_of(storms()) == set(ACTIONS)
    cues = {cue for storm in storms() for rule in storm.rules for cue in rule.cues}
    assert {"change.role=leader", "change.term", "message.grant"} <= cues
    for plan in islice(plan_storms(baseline(), KINDS, 2000, Random(0)), 50):
        assert read_plan(str(plan)) == plan


def test_timeout_is_the_first_election_but_at_most_half_the_longest_fault() -> None:
    assert 300 <= storms()[0].timeout_ms <= 500
    assert storms(long_ms=400)[0].timeout_ms == 200


def actions_with(faults: str) -> set[str]:
    """Return the actions in the storms of a test with this argument of ``simulate``."""

    @tercet.simulate(faults=faults)
    async def test(world: tercet.SimulatedWorld) -> None:
        await election(world)

    space = test.tercet_simulation.test.search_space(baseline(), Shard())  # type: ignore[attr-defined]
    step = SeedsTable(space, Summary(), range(1)).alternating
    if step is None:
        return set()
    actions: set[str] = set()
    for _ in range(200):
        proposal = next(step.allowed())
        step.source.take(proposal)
        assert proposal.plan.storm is not None
        actions |= actions_of([proposal.plan.storm])
    return actions


@pytest.mark.parametrize(
    ("faults", "actions"),
    [
        ("all", set(ACTIONS)),
        ("kill", {"restart", "stop"}),
        ("one-way", set(CUT_ACTIONS)),
        ("moving-cut", set(CUT_ACTIONS)),
        ("clock-skew,isolate", set()),
    ],
)
def test_storms_use_only_allowed_kinds(faults: str, actions: set[str]) -> None:
    assert actions_with(faults) == actions


@pytest.mark.parametrize("kind", sorted(set(ACTIONS.values())))
def test_each_kind_in_a_storm_can_be_excluded(kind: str) -> None:
    assert actions_with(f"all, -{kind}") == {action for action in ACTIONS if ACTIONS[action] != kind}


@pytest.mark.parametrize(
    ("family", "excluded"),
    [
        ("storm", set(ACTIONS)),
        ("partition", set(CUT_ACTIONS)),
        ("crash", {"restart", "reboot", "stop"}),
        ("message", set(MESSAGE_ACTIONS)),
    ],
)
def test_families_can_be_excluded_from_storms(family: str, excluded: set[str]) -> None:
    assert actions_with(f"all,-{family}") == set(ACTIONS) - excluded


def test_bytes_of_tls_decide_no_cue() -> None:
    async def receive(stream: trio.SocketStream) -> None:
        async for _ in stream:
            pass

    async def send() -> None:
        await trio.sleep(0.1)
        async with await trio.open_tcp_stream("b", 7) as stream:
            for data in (b"plain", b"\x16\x03\x01\x00\x06 hello", b"\x17\x03\x03\x00\x07 random"):
                await stream.send_all(data)

    async def test(world: tercet.SimulatedWorld) -> None:
        world.host("b", trio.serve_tcp, receive, 7)
        await world.host("a").run(send)

    assert [cue.detail for cue in run_test(test, CONFIG, TestPlan()).cues] == ["plain", "size0", "size0"]


@pytest.mark.parametrize(
    "changes",
    [
        {"has_members": True},
        {"servers": ("db",)},
        {"serving_hosts": ("a",)},
        {"cues": ()},
        {"active_seconds": 0},
    ],
)
def test_storms_need_two_active_servers_and_no_members_or_real_servers(changes: dict[str, Any]) -> None:
    assert not storms(**changes)


def test_storms_omit_actions_that_could_have_no_effect() -> None:
    over_tcp = [replace(io, is_datagram=False) for io in baseline().activity]
    assert actions_of(storms(activity=over_tcp)) == set(ACTIONS) - {"duplicate"}
    quorum = run_test(rising_counter, CONFIG, TestPlan())
    [plan] = islice(plan_storms(quorum, KINDS, 2000, Random(0)), 1)
    assert plan.storm is not None and plan.storm.timeout_ms == int(quorum.active_seconds * 1000) // 8
    assert not next(plan_storms(quorum, ("moving-cut", "drop-message"), 2000, Random(0)), None)


def test_plan_has_at_most_one_storm() -> None:
    with pytest.raises(ValueError, match="only one storm"):
        read_plan(f"{HEAD}:drop=5,{HEAD.split(',')[-1]}:drop=6")


@pytest.mark.costly
@pytest.mark.parametrize("names", ["abc", "abcde"])
def test_storm_repeats_from_its_text_and_as_a_schedule(names: str) -> None:
    head = HEAD.replace("a/b/c", "/".join(names))
    result = run(f"{head}:{AT_LEADERS}:restart=100:slow=50~message.grant:delay+drop=30", names=names)
    assert result.error is None
    assert {"moving-cut", "kill", "drop-message"} <= result.fired
    assert run(str(result.plan), names=names).digest == result.digest
    assert run(result.plan, records_calls=True, names=names).repeats(result)
    schedule = replace(result.plan, storm=None, schedule=sorted_by_time(result.storm_faults))
    explicit = run(str(schedule), names=names)
    assert explicit.activity == result.activity


def test_cut_follows_the_leader_and_ends_the_previous_cut() -> None:
    first, second, *_ = fault_events(run(f"{HEAD.replace('unit=300', 'unit=900')}:{AT_LEADERS}"))
    assert first.end == second.at
    assert first.targets[0] != second.targets[0]
    assert sorted(second.targets) == ["a", "b", "c"]
    assert second.details[-1].count("<->") == 2


def test_scheduled_cut_does_not_end_that_of_the_test() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        for name in "abc":
            world.host(name)
        world.inflict("moving-cut", "a")
        await trio.sleep(1)

    own, scheduled = fault_events(run_test(test, CONFIG, read_plan("0,moving-cut@100+100:b/c")))
    assert (own.end, own.details, scheduled.end) == (None, ("cuts a<->b a<->c",), 0.2)


def test_storm_is_calm_once_the_test_waits_for_healing() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        await election(world)
        await world.wait_until_healed()
        assert all(event.end is not None for event in world.timeline if isinstance(event, FaultEvent))
        await trio.sleep(1)

    result = run_test(test, CONFIG, read_plan(f"{HEAD}:cut-off=100"))
    assert result.error is None
    assert 0 < max(fault.at for fault in result.storm_faults) <= 2020


def test_faults_of_a_storm_extend_the_time_limit() -> None:
    plan = read_plan(f"{HEAD.replace('faults=80', 'faults=1')}:{AT_LEADERS}")
    result = run_test(election, replace(CONFIG, limit=0.7), plan)
    [cut] = result.storm_faults
    assert isinstance(result.error, SimTimeout)
    assert result.seconds == pytest.approx(0.7 + cut.duration / 1000)


def test_change_triggers_nothing_without_an_invariant_even_in_a_report() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        world.always = lambda invariant: invariant  # type: ignore[method-assign]
        await election(world)

    plan = read_plan("0,kill@0+10:self~change1:a|b|c/term")
    assert run(plan).fired == {"kill"}
    assert not run_test(test, CONFIG, plan, records_calls=True).fired


@pytest.mark.costly
def test_storm_shrinks_to_the_faults_that_the_failure_needs() -> None:
    failure = run(f"{HEAD}:{AT_LEADERS}:duplicate=100", terms_max=2)
    assert failure.error is not None and len(failure.storm_faults) > 10
    shrunk = shrink(partial(run, terms_max=2), failure)
    assert shrunk.plan.storm is None
    assert [fault.kind for fault in shrunk.plan.schedule] == ["moving-cut"] * 2
    assert run(str(shrunk.plan), terms_max=2).error is not None


def table_for(mode: str, **changes: Any) -> Table:
    space = SearchSpace(replace(baseline(), **changes), ("cut-link", "pause"))
    if mode == "seeds":
        return SeedsTable(space, Summary(), range(4))
    if mode == "example":
        return ExampleTable(space, Summary(), checksum=1, seeds=[1, 2], failing_plans=())
    return DefaultTable(
        space, Summary(), HypothesisOptions(settings(database=None, max_examples=4), "test", 1)
    )


def plans_of(table: Table) -> tuple[list[TestPlan], set[TestPlan]]:
    """Return the plans of a search whose runs all pass, and those that it has announced to the workers."""
    plans = []
    expected: set[TestPlan] = set()

    def pretend(plan: TestPlan) -> SimulationResult:
        plans.append(plan)
        return replace(baseline(), plan=plan)

    Search(table, pretend, lambda later: expected.update(islice(later, 4))).find_failure()
    return plans, expected


@pytest.mark.parametrize("mode", ["default", "seeds"])
def test_every_second_run_is_a_storm_and_the_others_stay_the_same(mode: str) -> None:
    plans, expected = plans_of(table_for(mode))
    assert all(plan.storm and plan in expected for plan in plans[1::2])
    assert plans[::2] == plans_of(table_for(mode, cues=()))[0]
    assert plans == plans_of(table_for(mode))[0]


@pytest.mark.parametrize(("storm_operations", "storm_count"), [(10, 20), (20, 11), (100, 4)])
def test_long_storms_skip_turns_after_the_first_ones(
    storm_operations: int, storm_count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tercet.sim.search.search._FULL_TURNS_MAX", 4)
    table = table_for("seeds")
    others = Step(
        PlanQueue("others", map(TestPlan, range(20))), Uncharged(table.budget), adds_baselines=False
    )
    monkeypatch.setattr(table, "steps", lambda: iter([others]))
    plans = []

    def pretend(plan: TestPlan) -> SimulationResult:
        plans.append(plan)
        operations = storm_operations if plan.storm else 10
        return replace(baseline(), plan=plan, activity=baseline().activity[:operations])

    Search(table, pretend).find_failure()
    assert all(plan.storm for plan in plans[1:8:2])
    assert sum(plan.storm is not None for plan in plans) == storm_count


def test_example_gets_a_storm_for_each_seed() -> None:
    plans, _ = plans_of(table_for("example"))
    assert sum(plan.storm is not None for plan in plans) == 2


@pytest.mark.costly
def test_five_servers_get_storms_under_given() -> None:
    kinds: set[str] = set()

    @settings(database=None, derandomize=True)
    @given(names=st.just("abcde"))
    @tercet.simulate(faults="cut-link", longest_fault=2)
    async def test(world: tercet.SimulatedWorld, names: str) -> None:
        await election(world, names=names)
        kinds.update(event.fault for event in world.timeline if isinstance(event, FaultEvent))

    test()
    assert "moving-cut" in kinds


def test_replay_rejects_a_storm_with_an_unknown_server() -> None:
    @tercet.simulate()
    async def test(world: tercet.SimulatedWorld) -> None:
        await election(world, names="abd")

    invoke(test, replay_plan_text=f"{HEAD}:drop=1")
    with pytest.raises(ValueError, match=r"storm: .*'c'"):
        test()


def test_delays_of_a_storm_on_one_connection_end_with_the_healing() -> None:
    received = bytearray()

    async def receive(stream: trio.SocketStream) -> None:
        async for data in stream:
            received.extend(data)

    async def send() -> None:
        await trio.sleep(0.1)
        stream = await trio.open_tcp_stream("b", 7)
        for _ in range(20):
            await stream.send_all(b"x")
            await trio.sleep(0.01)
        await trio.sleep_forever()

    async def test(world: tercet.SimulatedWorld) -> None:
        world.host("b", trio.serve_tcp, receive, 7)
        world.host("a", send)
        await trio.sleep(0.5)
        await world.wait_until_healed()
        await trio.sleep(0.1)

    result = run_test(test, CONFIG, read_plan(f"{HEAD}:delay=100"))
    assert result.error is None
    assert len(result.storm_faults) == len(received) == 20
