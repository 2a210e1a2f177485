"""Sometimes assertions: a test names situations, and fails if no run of its search has reached one.

A program reports a *situation* with ``tercet.reached``. Without such a check, a test also passes if its
faults never lead to the code that it is meant to test.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from tercet.core.suggest import closest_match

#: Names may contain values, so only this many situations that the test does not require are counted.
_OTHER_SITUATIONS_MAX: Final = 50


class NeverReached(AssertionError):
    """No run of a search has reached a situation that the test requires.

    One run of any example or shard suffices, but each set of ``pytest.mark.parametrize`` must reach the
    situation. Calls in ``setup`` or in a discarded run do not count. A session with only some of the shards
    prints "not checked" instead.
    """


def parse_situations(sometimes: Iterable[str]) -> tuple[str, ...]:
    """Return the names in the argument ``sometimes`` of ``simulate``, or raise ``ValueError``."""
    # A string is iterable too, and each of its characters would count as a situation.
    if isinstance(sometimes, str):
        raise ValueError(f"sometimes must be a list of names, such as [{sometimes!r}]")
    names = tuple(sometimes)
    for name in names:
        if not isinstance(name, str):
            raise ValueError(f"sometimes must list the strings that tercet.reached receives, got {name!r}")
    return names


class SituationCounts:
    """Counts the runs that have reached each situation.

    Args:
        required: The situations that some run must reach.
    """

    def __init__(self, required: Sequence[str] = ()) -> None:
        self.required = tuple(dict.fromkeys(required))
        #: The number of runs that have reached a situation, by its name. It lacks those that none has.
        self.runs_by_situation: Counter[str] = Counter()

    def add(self, runs_by_situation: Mapping[str, int]) -> None:
        """Count further runs: a single one, or those of another shard."""
        # Names may contain values, so their number is limited. A required or known name is always counted.
        situations_max = len(self.required) + _OTHER_SITUATIONS_MAX
        for name, runs in sorted(runs_by_situation.items()):
            has_room = len(self.runs_by_situation) < situations_max
            if has_room or name in self.required or name in self.runs_by_situation:
                self.runs_by_situation[name] += runs

    @property
    def missing(self) -> list[str]:
        """The required situations that no run has reached."""
        return [name for name in self.required if name not in self.runs_by_situation]

    @property
    def others(self) -> list[str]:
        """The situations that runs have reached although the test does not require them."""
        return [name for name in self.runs_by_situation if name not in self.required]

    def describe(self, names: Iterable[str]) -> str:
        """Return text such as '"a retry happened" in 3 runs, "a job failed" in 1 run'."""
        return ", ".join(f'"{name}" in {_format_runs(self.runs_by_situation[name])}' for name in names)

    def describe_failure(self, runs: int, *, has_faults: bool) -> str:
        """Return the message that names the missing situations, and what the user can try.

        Args:
            runs: How many runs the search has made.
            has_faults: Whether the test allows any kind of fault.
        """
        lines = [f'"{name}" was never reached in {_format_runs(runs)}.' for name in self.missing]
        lines.append("No run has failed, but the test has not checked what it is meant to check.")
        if self.runs_by_situation:
            lines.append(f"Reached: {self.describe(self.runs_by_situation)}.")
        lines.append("What to try:")
        for name in self.missing:
            similar_name = closest_match(name, self.others)
            if similar_name:
                lines.append(f'  Use one spelling for "{name}" and "{similar_name}".')
            else:
                lines.append(f'  Check that a program calls tercet.reached("{name}").')
        if has_faults:
            lines.append("  Check that faults, exempt and longest_fault allow a fault that leads there.")
            lines.append("  Run the workload before wait_until_healed, because no fault starts afterward.")
        else:
            lines.append("  Allow faults: this test has none.")
        lines.append("  Search longer with --tercet-seconds 300, or inject the fault with world.inflict.")
        return "\n".join(lines)


def _format_runs(runs: int) -> str:
    return "1 run" if runs == 1 else f"{runs:,} runs"
