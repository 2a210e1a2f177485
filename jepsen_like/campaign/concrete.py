"""Search for a run in which a hypothetical violation happens.

Probes and imagined power cuts find a bug long before a fault exposes it, but their counterexample is not a
run. The search turns those checks off, and tries plans with the faults that the violated rule is about. It
knows nothing about planted bugs. The plans depend only on the failed run, and the limits count runs, so the
result is the same on every host.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from math import ceil
from typing import Final

from msgspec.structs import replace

from tercet.sim.cluster import member_names
from tercet.sim.engine.seeds import stream
from tercet.sim.faults.catalog import Fault
from tercet.sim.faults.knobs import KNOBS
from tercet.sim.violation import Checker

from .plan import Plan, RunResult, without_impossible_faults
from .scenarios import SCENARIOS, knobs_for_faults

__all__ = ["RUNS_MAX", "find_concrete"]

RUNS_MAX: Final = 60
_RUNS_FOR_A_CLIENT: Final = 8  # further runs after a member has broken a rule
_SECONDS: Final = 6.0  # of faults in each plan
_POWER_CUT_MS: Final = 100

#: The scenarios for the rules of Raft, by the rule's name without its section.
_SCENARIOS: Final[Mapping[str, tuple[str, ...]]] = {
    "read": ("stale-leader", "commit-lag", "slow-read-index", "stale-reader"),
    "leader lease": ("stale-reader", "rolling-crash", "leader-transfers"),
    "vote": ("split-vote", "divergent-log", "deposed"),
    "snapshot": ("two-snapshots", "left-behind"),
    "membership": ("membership-churn",),
    "transfer": ("leader-transfers", "transfer-to-dead"),
}
#: For the other rules: elections among members whose logs differ.
_LOG_SCENARIOS: Final = ("divergent-log", "deposed", "late-messages", "commit-lag", "membership-churn")
_DISK_SCENARIOS: Final = ("power-loss-all", "trusted-page-cache", "unsynced-majority", "crash-at-commit")


def find_concrete(
    hypothetical: RunResult, run: Callable[[Sequence[Plan]], Iterable[RunResult]]
) -> tuple[RunResult | None, int]:
    """Return the most concrete failure, or None if no plan fails, and the number of plans tried.

    A violation that a client has seen is more concrete than one that only a checker inside a member has seen.

    Args:
        hypothetical: A run whose violations are all hypothetical.
        run: Yields the result of each plan, lazily and in order.
    """
    plans = [_plan(hypothetical, number) for number in range(RUNS_MAX)]
    best = None
    limit = RUNS_MAX
    tried = 0
    for tried, outcome in enumerate(run(plans), 1):
        if outcome.verdict == "invalid" and outcome.checker != Checker.HARNESS:
            if outcome.checker not in tuple(Checker):  # a checker of the history, or a workload
                return outcome, tried
            if best is None:
                best = outcome
                limit = tried + _RUNS_FOR_A_CLIENT
        if tried >= limit:
            break
    return best, tried


def _plan(hypothetical: RunResult, number: int) -> Plan:
    """Return the plan of one attempt. Its faults continue after a violation, so that clients can see it."""
    original = replace(hypothetical.plan, hypothetical_checks=False, fail_fast=False)
    violation = hypothetical.violations[0]
    rng = stream(original.seed, f"concrete/{number}")
    if violation.checker != Checker.INVARIANTS:
        if number < 2:
            return _with_power_cut(original, hypothetical, everywhere=number == 0)
        plan = _with_scenario(original, _DISK_SCENARIOS[number % len(_DISK_SCENARIOS)], rng)
        if violation.checker == Checker.DIVERGENCE:  # only these workloads may create the state that differs
            return replace(plan, workloads=original.workloads, knobs=original.knobs, pause_ms=original.pause_ms)
        return plan
    if number == _RUNS_FOR_A_CLIENT:  # it costs several of the other plans
        return original
    scenarios = _SCENARIOS.get(violation.property.partition(" (")[0], _LOG_SCENARIOS)
    return _with_scenario(replace(original, nodes=rng.choice((3, 3, 5))), scenarios[number % len(scenarios)], rng)


def _with_power_cut(plan: Plan, hypothetical: RunResult, *, everywhere: bool) -> Plan:
    """Add the power cut that the checker has assumed, on its member or on all members."""
    violation = hypothetical.violations[0]
    at = max(0, ceil(((violation.seconds or 0.0) - hypothetical.began_seconds) * 1000))
    cut = Fault(at, "power-cut", _POWER_CUT_MS, (violation.host,))
    if everywhere:
        cut = Fault(at, "power-cut-all", _POWER_CUT_MS)
    schedule = (*(fault for fault in plan.all_faults if fault.at <= at), cut)
    return without_impossible_faults(replace(plan, schedule=schedule, seconds=ceil(at / 1000) + 2.0))


def _with_scenario(original: Plan, scenario: str, rng: random.Random) -> Plan:
    """Return a cheap plan with one scenario and one workload. It ends without the checks after healing."""
    faults = SCENARIOS[scenario](rng, member_names(original.nodes), rng.randrange(100, 600))
    knobs = {"election_timeout_ms": KNOBS["election_timeout_ms"][0], **knobs_for_faults(faults, (scenario,))}
    plan = Plan(
        seed=original.seed,
        nodes=original.nodes,
        seconds=_SECONDS,
        clients=3,
        workloads=("register",),
        pause_ms=rng.choice((100, 300)),
        schedule=tuple(sorted(faults)),
        knobs=knobs,
        mixed_settings=rng.random() < 0.5,
        mutation=original.mutation,
        until=_SECONDS + 1.0,
        hypothetical_checks=False,
    )
    return without_impossible_faults(plan)
