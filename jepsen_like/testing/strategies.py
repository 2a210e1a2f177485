"""The campaigns' planner as a Hypothesis strategy, and the check of a plan in a test.

Hypothesis generates, stores and replays the plans. It cannot shrink them, because a change to one draw
changes the whole run. So ``check`` turns that phase off, and shrinks the failure as a campaign does.
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Final

from hypothesis import currently_in_test_context, note
from hypothesis import strategies as st
from msgspec.structs import replace

from tercet.sim.common.violation import PropertyViolation
from tercet.sim.engine.seeds import stream
from tercet.sim.faults.catalog import KINDS, Fault
from tercet.sim.faults.schedules import format_fault
from tercet.sim.faults.triggers import IO_EVENTS
from tercet.sim.search.hypothesis_calls import adapt_running_test, draw_integer, is_generated, is_reported

from ..campaign.constraints import parse_constraints
from ..campaign.plan import Plan, RunResult, run_plan, timeline_of, unfired_faults
from ..campaign.planner import draw_plan
from ..campaign.runner import shrink_run
from ..history.format import Operation

__tracebackhide__ = True  # pytest shows only the test's frames

#: Multiplies the weights of a campaign, by factor and row. Independent draws need more runs than a covering
#: design to combine ``peers``, a state machine and ``spread`` with each fault, so more plans have all three.
_EMPHASIS: Final = {("start", "peers"): 3, ("spread", ""): 0.3}
#: Most plans are like the opening runs of a campaign, which cost the least to run and to shrink.
_OPENING_FRACTION: Final = 0.75
_FRACTION_STEPS: Final = 2**16
_SHRINK_RUNS: Final = 200
_SHRINK_SECONDS: Final = 60.0


def plans(
    *, faults: str = "all", workloads: str = "", members: Sequence[int] = (), seconds: float | None = None
) -> st.SearchStrategy[Plan]:
    """Generate the plans of simulated runs, with the planner of ``tercet campaign run``.

    Args:
        faults: As ``--faults``: "all", "none", "scenarios[:NAME]", "lasting[:NAME]", or kinds and families.
        workloads: As ``--workload``. "" chooses among all, usually with a state machine and ``spread``.
        members: The cluster sizes to choose from, each 1 to 9. Empty selects 1, 2, 3 and 5.
        seconds: The duration of the faults in virtual time, >= 0.1. None fits it to the faults.

    Raises:
        ValueError: A name is unknown, a number is out of range, or no plan satisfies all arguments.
    """
    if not (isinstance(faults, str) and isinstance(workloads, str) and isinstance(members, Sequence)):
        raise TypeError('plans takes strings and a list: faults="kill,pause", workloads="txn", members=[3]')
    constraints = parse_constraints(faults, workloads, members, seconds)
    return st.builds(lambda: draw_plan(_DrawnChoices(), constraints))


class _DrawnChoices:
    """``Choices`` that Hypothesis makes."""

    def __init__(self) -> None:
        # Hypothesis tries a first draw with zeros after it, and then again with other values.
        first_draw = draw_integer(0, 2**64 - 1)
        second_draw = draw_integer(0, 2**64 - 1)
        self._rng = stream(first_draw, f"drawn choices/{second_draw}")
        self.seed = self._rng.getrandbits(32)
        self.is_opening = second_draw == 0 or self._draw_fraction() < _OPENING_FRACTION
        self._is_first_example = first_draw == second_draw == 0

    def pick(self, factor: str, weights: Mapping[str, float], group: Hashable) -> str:
        weights = {value: weight * _EMPHASIS.get((factor, value), 1) for value, weight in weights.items()}
        if self._is_first_example:  # every test repeats it, so it has the most important rows
            weights = {value: 1 for value in weights if weights[value] == max(weights.values())}
        ends = list(accumulate(weights.values()))
        return list(weights)[bisect(ends, self._draw_fraction() * ends[-1])]

    def _draw_fraction(self) -> float:
        """Draw from [0, 1). The offset makes it uniform, although Hypothesis prefers small values."""
        offset = self._rng.random()
        return (offset + draw_integer(0, _FRACTION_STEPS - 1) / _FRACTION_STEPS) % 1


@dataclass(frozen=True)
class Run:
    """A run that has passed all checks, for a test's own assertions.

    Attributes:
        operations: The requests of the clients, with their responses.
        faults_fired: How many faults of each kind have taken effect.
        digest: Identical runs have identical digests.
    """

    operations: tuple[Operation, ...] = field(repr=False)
    faults_fired: Mapping[str, int]
    digest: str


def check(plan: Plan) -> Run:
    """Run a plan in the simulator, with all checks of a campaign.

    They cover linearizability, watches, leases, Raft's invariants, durability, and recovery after the faults.
    A Hypothesis test that calls this has no deadline and stops at its first failure, and Hypothesis shrinks
    none of its arguments. A generated plan is shrunk here instead, for at most a minute.

    Raises:
        PropertyViolation: A check failed. The message has the story, and an ``@example`` that repeats it.
        RuntimeError: The checkers reached no verdict, for example because no request succeeded.
        ValueError: The plan has an unknown name, or a fault that cannot fire. Or the run has passed, but a
            fault of a hand-written plan has not fired, and the plan lacks ``optional_faults=True``.
    """
    adapt_running_test()
    outcome, record = run_plan(plan)
    if outcome.verdict == "invalid":
        if is_reported():
            raise _explained_violation(outcome)
        raise PropertyViolation(outcome.violations[0].property, outcome.reason)
    if plan.until is not None or plan.idle:
        # The bug of a shrunk plan is fixed. That plan omits the final checks, and may have no request.
        return check(replace(plan, until=None, idle=(), optional_faults=True))
    if currently_in_test_context():
        note(_as_example(plan))  # shown only if the test fails later
    if outcome.verdict == "unknown":
        raise RuntimeError(f"the run could not be checked: {outcome.reason}")
    # Only the planner sets ``fail_fast``. It cannot know which of its faults will find something to act on.
    is_generated_plan = plan.fail_fast
    unfired = [fault for fault in unfired_faults(record.result) if fault in plan.schedule]
    if unfired and not (is_generated_plan or plan.optional_faults):
        reasons = "; ".join(_describe_unfired(fault, outcome) for fault in unfired)
        raise ValueError(f"{reasons}. Change the plan, or accept that with optional_faults=True")
    return Run(record.history.operations, outcome.faults_fired, outcome.digest)


def _describe_unfired(fault: Fault, outcome: RunResult) -> str:
    """Return why a fault may not have fired."""
    reason = "it found nothing to act on, such as a leader or a running host, before its end"
    if KINDS[fault.kind].acts_on == "membership":
        reason = "the cluster has rejected the change, as it may in its first 5 s or during another fault"
    if fault.event:
        awaited = f'occurrence {fault.count} of the event "{fault.event}"'
        interval = f"between {fault.at / 1000:g} s and {outcome.plan.seconds:g} s"
        if fault.event in IO_EVENTS or outcome.points.get(fault.event, 0) >= fault.count:
            reason = f"either the run had no {awaited} {interval}, or {reason}"
        else:
            reason = f"the run had no {awaited}"
    return f"the fault {format_fault(fault)} never fired: {reason}"


def _explained_violation(failure: RunResult) -> PropertyViolation:
    plan = failure.plan
    try:
        if is_generated():
            shrunk, _ = shrink_run(plan, runs=_SHRINK_RUNS, seconds=_SHRINK_SECONDS)
            plan = shrunk.plan
            if not plan.fail_fast:  # once the bug is fixed, a remaining fault may no longer fire
                plan = replace(plan, optional_faults=True)
        outcome, record = run_plan(plan, explains=True)
    except BaseException as interruption:  # Ctrl-C, or the time limit of the test
        interruption.add_note(f"Interrupted after a failure: {failure.violations[0]}\n{_as_example(plan)}")
        raise
    story = timeline_of(outcome, record.history, record.verdict).lines(record.result, record.recorded)
    violation = outcome.violations[0]
    return PropertyViolation(violation.property, "\n".join((str(violation), *story, "", _as_example(plan))))


def _as_example(plan: Plan) -> str:
    return f"To repeat this run: @example({plan!r})"
