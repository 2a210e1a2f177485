"""What a person is told of a simulated test that failed."""

from __future__ import annotations

from tercet.sim.faults.catalog import describe_schedule
from tercet.sim.testbed.world import TimelineEvent

from .runs import SimulationResult

__all__ = ["tell"]

_MOST_LINES = 40


def tell(ran: SimulationResult, commands: list[str], found: SimulationResult) -> str:
    """The note under the error: the faults that it takes, what happened, and how to see it again.

    Args:
        commands: show the run again.
        found: the first run of the plan; if this one differs, the test depends on more than its plan.
    """
    lines = ["", f"It takes {_faults(ran)}"]
    lines += [f"  {line.strip()}" for line in describe_schedule(ran.plan.schedule)]
    if ran.happenings:
        lines += ["What happened, in virtual seconds since the test began:", *_happenings(ran.happenings)]
    if (found.digest, found.seconds, found.happenings) != (ran.digest, ran.seconds, ran.happenings):
        lines += [
            "The same plan ran differently this time: the test depends on more than its world,",
            "as on state that runs share, on the order of a set, or on id().",
        ]
    return "\n".join([*lines, "See it again:", *(f"  {command}" for command in commands)])


def _faults(ran: SimulationResult) -> str:
    if not ran.plan.schedule:
        return "no fault at all."
    return "one fault:" if len(ran.plan.schedule) == 1 else f"{len(ran.plan.schedule)} faults:"


def _happenings(happenings: list[TimelineEvent]) -> list[str]:
    left_out = len(happenings) - _MOST_LINES
    last = happenings[max(0, left_out) :]
    width = max((len(line.host) for line in last), default=0)
    told = [f"  {line.at:9.3f}  {line.host:<{width}}  {line.text}" for line in last]
    return [f"  ... {left_out} lines", *told] if left_out > 0 else told
