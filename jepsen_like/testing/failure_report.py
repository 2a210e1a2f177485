"""The failure report of a simulated test."""

from __future__ import annotations

from tercet.sim.faults.catalog import describe_schedule
from tercet.sim.testbed.world import TimelineEvent

from .runs import SimulationResult

__all__ = ["tell"]

_MOST_LINES = 40


def tell(ran: SimulationResult, commands: list[str], found: SimulationResult) -> str:
    """Return the note that is added to the error: the faults, the timeline and the replay commands.

    Args:
        commands: The commands that reproduce the run.
        found: The first run of the same plan. If ``ran`` differs from it, the test is nondeterministic.
    """
    lines = ["", f"Fails {_faults(ran)}"]
    lines += [f"  {line.strip()}" for line in describe_schedule(ran.plan.schedule)]
    if ran.happenings:
        lines += ["Timeline, in virtual seconds since the test started:", *_happenings(ran.happenings)]
    if (found.digest, found.seconds, found.happenings) != (ran.digest, ran.seconds, ran.happenings):
        lines += [
            "The test is nondeterministic: the same plan produced a different run.",
            "Check for state shared between runs, set iteration order, or use of id().",
        ]
    return "\n".join([*lines, "To reproduce:", *(f"  {command}" for command in commands)])


def _faults(ran: SimulationResult) -> str:
    if not ran.plan.schedule:
        return "without any injected fault."
    return (
        "with 1 injected fault:"
        if len(ran.plan.schedule) == 1
        else f"with {len(ran.plan.schedule)} injected faults:"
    )


def _happenings(happenings: list[TimelineEvent]) -> list[str]:
    left_out = len(happenings) - _MOST_LINES
    last = happenings[max(0, left_out) :]
    width = max((len(line.host) for line in last), default=0)
    told = [f"  {line.at:9.3f}  {line.host:<{width}}  {line.text}" for line in last]
    return [f"  ... {left_out} earlier lines omitted", *told] if left_out > 0 else told
