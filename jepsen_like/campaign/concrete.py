"""Search for a run in which a hypothetical violation happens.

Probes and imagined power cuts find a bug long before a fault exposes it, but their counterexample is not a
run. The search turns those checks off, and tries plans with the faults that the violated rule is about. It
knows nothing about planted bugs. The plans depend only on the failed run, so the result is the same on
every host that does not reach the limit on CPU time.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from math import ceil
from typing import Final

from msgspec.structs import replace

from tercet.sim.cluster import member_names
from tercet.sim.common.violation import Checker
from tercet.sim.engine.seeds import stream
from tercet.sim.faults.catalog import LEADER, Fault, Trait, has_trait
from tercet.sim.faults.knobs import KNOBS
from tercet.sim.faults.triggers import OTHER, SELF

from .plan import Plan, RunResult, without_impossible_faults
from .scenarios import SCENARIOS, Scenario, knobs_for_faults

RUNS_MAX: Final = 40
_CPU_SECONDS_MAX: Final = 30.0  # a bug can make each run slow
_RUNS_AFTER_INTERNAL_FAILURE: Final = 6  # to look for a violation that a client sees
_FOCUSED_RUNS: Final = 24  # the later runs use all scenarios, because one bug can break several rules
#: The attempts use these sizes in turn. A single member has its own code for commits and reads.
_CLUSTER_SIZES: Final = (3, 3, 3, 3, 5, 3, 3, 1, 3, 5)
_SECONDS: Final = 4.0  # of faults in each plan
_POWER_CUT_MS: Final = 100


def _long_stale_log(rng: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Let a leader append entries alone, and return just after its successor has appended one and crashed."""
    crash_at = at + rng.randint(380, 450)
    return [
        Fault(at, "mute", crash_at - at + 50, (LEADER,)),
        Fault(crash_at, "power-cut", rng.randint(900, 1100), (LEADER,)),
        Fault(crash_at, "power-cut", 2500, (SELF,), event="leader elected", lag=rng.randint(2, 12)),
    ]


def _lost_acknowledgments(rng: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Discard the responses of each member in turn, so that the leader resends entries that it has."""
    faults = []
    for turn, name in enumerate(rng.sample(list(nodes), 3)):
        start = at + turn * 1000
        faults.append(Fault(start, "mute", 450, (name,)))
        faults.append(Fault(start + rng.randint(300, 440), "reset-peers", 0, (name,)))
    return faults


def _unapplied_change(rng: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Crash the leader after it has committed a configuration change that the others have yet to apply."""
    return [
        *(Fault(at, "slow-apply", 3000, (name,), 2500) for name in rng.sample(list(nodes), 2)),
        Fault(at + 50, "grow", 3000, (), 1),
        Fault(at + rng.randint(300, 800), "kill", 2500, (LEADER,)),
    ]


def _paused_leader(rng: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Pause two leaders in turn. Each resumes after an election, and has requests of the new term waiting."""
    return [Fault(start, "pause", rng.randint(1300, 1600), (LEADER,)) for start in (at, at + 1800)]


def _slow_restarts(rng: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Restart a member on a slow disk, so that requests arrive before its first entry is durable."""
    kills = [Fault(start, "kill", rng.randint(20, 80), (nodes[0],)) for start in (at, at + 1700)]
    return [Fault(at, "slow-disk", 3400, (nodes[0],), rng.choice((200, 500))), *kills]


def _early_change(rng: random.Random, nodes: Sequence[str], at: int) -> list[Fault]:
    """Add a member right after an election, while slow disks delay the new leader's first commit."""
    return [
        *(Fault(at, "slow-disk", 2000, (name,), 100) for name in nodes),
        Fault(at, "move-leader", 0, (OTHER,), event="entry appended"),
        Fault(at, "grow", 2000, (), 1, event="leader elected", lag=rng.randint(0, 60)),
    ]


_SCENARIOS: Final[Mapping[str, Scenario]] = {
    **SCENARIOS,
    "early-change": _early_change,
    "long-stale-log": _long_stale_log,
    "lost-acknowledgments": _lost_acknowledgments,
    "paused-leader": _paused_leader,
    "slow-restarts": _slow_restarts,
    "unapplied-change": _unapplied_change,
}
#: The scenarios for each rule of Raft, by the rule's name without its section.
_SCENARIOS_BY_RULE: Final[Mapping[str, tuple[str, ...]]] = {
    "append": ("lost-acknowledgments", "divergent-log"),
    "commit": ("lost-acknowledgments", "commit-lag", "long-stale-log"),
    "election": ("unapplied-change", "split-vote"),
    "leader lease": ("stale-reader", "rolling-crash"),
    "membership": ("early-change", "membership-churn", "commit-lag"),
    "read": ("paused-leader", "stale-leader", "commit-lag"),
    "read linearizability": ("paused-leader", "commit-lag"),
    "snapshot": ("two-snapshots", "left-behind"),
    "transfer": ("leader-transfers", "transfer-to-dead"),
    "vote": ("long-stale-log", "split-vote", "long-stale-log", "deposed"),
}
#: For the other rules: elections among members whose logs differ.
_ELECTION_SCENARIOS: Final = ("divergent-log", "deposed", "late-messages", "long-stale-log")
_POWER_CUT_SCENARIOS: Final = ("power-loss-all", "trusted-page-cache", "unsynced-majority", "crash-at-commit")


def find_concrete(
    hypothetical: RunResult, run: Callable[[Sequence[Plan]], Iterable[RunResult]]
) -> tuple[RunResult | None, int]:
    """Return the most concrete failure, or None if no plan fails, and the number of plans tried.

    A violation that a client has seen is more concrete than one that only a checker inside a member has seen.

    Args:
        hypothetical: A run whose violations are all hypothetical.
        run: Yields the result of each plan, lazily and in order.
    """
    plans = [_plan_for_attempt(hypothetical, number) for number in range(RUNS_MAX)]
    internal_failure = None
    runs_allowed = RUNS_MAX
    tried = 0
    cpu_seconds = 0.0
    for tried, outcome in enumerate(run(plans), start=1):
        if outcome.verdict == "invalid" and outcome.checker != Checker.HARNESS:
            # ``Checker`` lists the simulator's own checkers. Any other checks the history or a workload.
            is_seen_by_client = outcome.checker not in tuple(Checker)
            if is_seen_by_client:
                return outcome, tried
            if internal_failure is None:
                internal_failure = outcome
                runs_allowed = tried + _RUNS_AFTER_INTERNAL_FAILURE
        cpu_seconds += outcome.cpu_seconds + outcome.check_seconds
        if tried >= runs_allowed or cpu_seconds >= _CPU_SECONDS_MAX:
            break
    return internal_failure, tried


def _plan_for_attempt(hypothetical: RunResult, number: int) -> Plan:
    """Return the plan of one attempt. Its faults continue after a violation, so that clients can see it."""
    original = replace(hypothetical.plan, hypothetical_checks=False, fail_fast=False)
    violation = hypothetical.violations[0]
    rng = stream(original.seed, f"concrete/{number}")
    if violation.checker == Checker.INVARIANTS:
        return _plan_for_raft_rule(original, violation.property, number, rng)
    # The checker has assumed a power cut. The first two attempts make exactly that one happen.
    if number < 2:
        return _with_power_cut(original, hypothetical, everywhere=number == 0)
    plan = _with_scenario(original, _POWER_CUT_SCENARIOS[number % len(_POWER_CUT_SCENARIOS)], rng)
    if violation.checker == Checker.DIVERGENCE:  # only these workloads may create the state that differs
        return replace(plan, workloads=original.workloads, knobs=original.knobs, pause_ms=original.pause_ms)
    return plan


def _plan_for_raft_rule(original: Plan, rule: str, number: int, rng: random.Random) -> Plan:
    """Return the plan of attempt ``number``: at first with the scenarios for the rule, later with any."""
    # One attempt repeats the original plan. It comes late, because it costs as much as several other plans.
    if number == _FOCUSED_RUNS:
        return original
    if number < _FOCUSED_RUNS:
        rule_name, _, _section = rule.partition(" (")
        scenarios = _SCENARIOS_BY_RULE.get(rule_name, _ELECTION_SCENARIOS)
        scenario = scenarios[number % len(scenarios)]
    else:
        scenario = rng.choice(list(_SCENARIOS))
    nodes = _CLUSTER_SIZES[number % len(_CLUSTER_SIZES)]
    if nodes == 1:
        scenario = "slow-restarts"  # it needs no second member
    return _with_scenario(replace(original, nodes=nodes), scenario, rng)


def _with_power_cut(plan: Plan, hypothetical: RunResult, *, everywhere: bool) -> Plan:
    """Add the power cut that the checker has assumed, on its member or on all members.

    The faults that start after the power cut are dropped, and the run ends 2 to 3 s after it.
    """
    violation = hypothetical.violations[0]
    seconds_into_faults = (violation.seconds or 0.0) - hypothetical.began_seconds
    at = max(0, ceil(seconds_into_faults * 1000))
    faults = [fault for fault in plan.schedule if fault.at <= at]
    if everywhere:
        faults.append(Fault(at, "power-cut-all", _POWER_CUT_MS))
    else:
        # Without a slow disk, an fsync could complete in the rest of the millisecond.
        faults.append(Fault(max(0, at - 1), "slow-disk", _POWER_CUT_MS, (violation.host,), amount=20_000))
        faults.append(Fault(at, "power-cut", _POWER_CUT_MS, (violation.host,)))
    return without_impossible_faults(replace(plan, schedule=tuple(faults), seconds=ceil(at / 1000) + 2.0))


def _with_scenario(original: Plan, scenario: str, rng: random.Random) -> Plan:
    """Return a cheap plan with one scenario. It ends without the checks after healing."""
    faults = _SCENARIOS[scenario](rng, member_names(original.nodes), rng.randrange(100, 600))
    knobs = knobs_for_faults(faults, (scenario,))
    knobs["election_timeout_ms"] = KNOBS["election_timeout_ms"].values[0]
    knobs["limits.max_append_entries"] = 1  # so that a follower acknowledges each entry separately
    workloads = ["register"]
    if any(has_trait(fault, Trait.ADDS_MEMBER) for fault in faults):
        workloads.append("members")  # without its settings, a young cluster may reject every change
    plan = Plan(
        seed=original.seed,
        nodes=original.nodes,
        seconds=_SECONDS,
        clients=rng.choice((4, 8)),
        workloads=tuple(workloads),
        pause_ms=rng.choice((200, 600)),
        schedule=tuple(sorted(faults, key=lambda fault: fault.at)),
        knobs=knobs,
        mixed_settings=rng.random() < 0.5,
        has_peers=original.has_peers,
        mutation=original.mutation,
        until=_SECONDS + 1.0,
        hypothetical_checks=False,
    )
    return without_impossible_faults(plan)
