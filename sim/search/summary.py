"""Report what a passing search has covered, so that the user knows what the pass means.

``point_coverage`` counts the faults at requests and file calls, and ``protocol_search`` those at servers.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from ..faults.catalog import KINDS
from ..recording.timeline import FaultEvent
from .plan import format_plan_fault
from .point_coverage import PointCoverage
from .protocol_search import ProtocolCoverage
from .runs import SimulationResult
from .sometimes import SituationCounts
from .source_counts import FIRST_RUN, SourceCounts
from .stages import is_power_cut

#: If more kinds of fault have fired, the summary gives their number instead of their names.
_FAULT_NAMES_MAX: Final = 4
#: A longer period in a request is hardly a lease, so the summary does not mention it.
_PERIOD_SECONDS_MAX: Final = 3600
_QUICK_VERDICT: Final = (
    "quick verdict, which left out: the other faults at requests and file calls, the random runs, "
    "and the link cuts, faults at quorums and storms"
)


def describe_retried_errors(names: set[str]) -> str:
    """Return a phrase for the result of ``SimulationResult.retried_errors``."""
    return f"Tercet retried tasks after: {', '.join(sorted(names))}"


class Summary:
    """Counts the runs of one test. ``str(summary)`` is a text of a few lines for people."""

    def __init__(self) -> None:
        """Start with no runs counted."""
        #: The runs that Hypothesis has not discarded.
        self.runs = 0
        #: How many of those have reached each situation of ``tercet.reached``.
        self.situations = SituationCounts()
        self.sources = SourceCounts()
        #: Whether the search makes only the main faults.
        self.is_quick = False
        #: Describes the run that was in progress when the time was up, or is None.
        self.stopped_run: str | None = None
        #: How often the runs have called the invariants of ``world.always``.
        self._invariant_checks = 0
        #: The kinds of fault and preemption that have taken effect in any run.
        self._fired_kinds: set[str] = set()
        #: The faults of a replayed plan that have fired in none of its runs, in their text form.
        self._unfired_faults: list[str] = []
        #: The resources that runs have used although they are not simulated.
        self._trusted_resources: set[str] = set()
        #: The changed variables of the user's modules that hosts share, or that a crash does not reset.
        self._kept_variables: set[str] = set()
        #: The class names of the exceptions that retried tasks have raised without failing a run.
        self._retried_errors: set[str] = set()
        #: The file systems that runs with power cuts have assumed.
        self._assumed_file_systems: set[str] = set()
        #: For how many virtual seconds a host has been paused, and links have been cut, at the most.
        self._longest_seconds = {"pause": 0.0, "partition": 0.0}
        #: The lengths of time that the requests of the runs without faults have named, in seconds.
        self._periods: set[float] = set()
        #: Receives the faults at requests and file calls.
        self.points = PointCoverage()
        #: Receives the link cuts and the faults at quorums.
        self.protocol = ProtocolCoverage()

    def add_run(self, result: SimulationResult, source: str = FIRST_RUN) -> None:
        """Count a run of the source with this name, unless ``hypothesis.assume`` has discarded it."""
        if result.is_rejected:
            return
        self.runs += 1
        self.sources.add(source, result)
        self.situations.add(dict.fromkeys(result.situations, 1))
        self._invariant_checks += result.invariant_checks
        self._fired_kinds |= result.fired
        self._fired_kinds.update(preemption.kind for preemption in result.preemptions)
        self._trusted_resources |= result.trusted
        self._kept_variables |= result.kept_variables
        self._retried_errors |= result.retried_errors()
        # The assumed file system matters only if a power cut could lose writes.
        if result.uses_files and any(map(is_power_cut, result.fired)):
            self._assumed_file_systems.add(result.plan.file_system)
        if not result.plan.schedule:  # after a clock jump, any timestamp would look like a period
            self._periods |= result.sent.periods
        for event in result.timeline:
            if isinstance(event, FaultEvent):
                self._add_fault_length(event, test_end=result.seconds)

    def add_replay(self, result: SimulationResult) -> None:
        """Like ``add_run``, and note the faults of the plan that have not fired."""
        if result.is_rejected:
            return
        unfired = [format_plan_fault(fault) for fault in result.unfired_faults()]
        if self.runs:  # with ``@given`` or real servers, a replay has several runs
            unfired = [fault for fault in unfired if fault in self._unfired_faults]
        self._unfired_faults = unfired
        self.add_run(result)

    def _add_fault_length(self, fault: FaultEvent, test_end: float) -> None:
        """Note how long a pause or a partition has lasted. It ends with the test at the latest."""
        kind = KINDS.get(fault.fault)  # the fault of a client's proxy has no record
        if kind is None or kind.symptom is None or not kind.can_outlast_lease:
            return
        end = test_end if fault.end is None else min(fault.end, test_end)
        self._longest_seconds[kind.symptom] = max(self._longest_seconds[kind.symptom], end - fault.at)

    def __str__(self) -> str:
        """Return a line on the runs, the faults and any caveats, and indented ones on the points."""
        parts = ["1 run" if self.runs == 1 else f"{self.runs:,} runs"]
        if len(self._fired_kinds) > _FAULT_NAMES_MAX:
            parts.append(f"{len(self._fired_kinds)} kinds of fault fired")
        else:
            parts.append(f"faults that fired: {', '.join(sorted(self._fired_kinds)) or 'none'}")
        parts += self._describe_longest_faults()
        if self._invariant_checks:
            parts.append(f"invariants checked {self._invariant_checks:,} times")
        parts += self._describe_situations(self.situations.required)
        # Warn that no power cut was tried with POSIX's weaker guarantees.
        if self._assumed_file_systems and "posix" not in self._assumed_file_systems:
            parts.append("power cuts assumed ext4 or XFS")
        if self._trusted_resources:
            parts.append(f"trusted, not simulated: {', '.join(sorted(self._trusted_resources))}")
        if self._kept_variables:
            parts.append(
                f"shared by all hosts, even after a crash: {', '.join(sorted(self._kept_variables))}"
            )
        if self._retried_errors:
            parts.append(describe_retried_errors(self._retried_errors))
        if self.stopped_run is not None:
            parts.append(f"not checked: {self.stopped_run}")
        if self._unfired_faults:
            parts.append(f"not checked: replayed faults that never fired: {', '.join(self._unfired_faults)}")
        lines = ["; ".join(parts), *self.sources.lines(), *self.protocol.lines(), *self.points.lines()]
        if self.is_quick:
            lines.append(_QUICK_VERDICT)
        return "\n  ".join(lines)

    def _describe_longest_faults(self) -> list[str]:
        """Return phrases on the longest pause and partition, and on a possible lease that is longer."""
        phrases = []
        for name, seconds in self._longest_seconds.items():
            if seconds:
                decimals = 0 if seconds >= 10 else 3
                phrases.append(f"longest {name} {round(seconds, decimals):g} s")
        # A period that a request names may be a lease. If no fault has outlasted it, the search has not
        # tested its expiry, so name the shortest such period.
        longest = max(self._longest_seconds.values())
        longer_periods = [period for period in self._periods if longest <= period <= _PERIOD_SECONDS_MAX]
        if phrases and longer_periods:
            phrases.append(f"no fault outlasted the {min(longer_periods):,g} s that a request names")
        return phrases

    def _describe_situations(self, names: Sequence[str]) -> list[str]:
        """Return a phrase on how many runs have reached each situation, if there are any names."""
        return [f"reached {self.situations.describe(names)}"] if names else []

    def details(self) -> list[str]:
        """Return the lines for verbose output, which list the requests, source lines and faults."""
        lines = self.protocol.details() + self.points.details()
        lines += self._describe_situations(self.situations.others)
        # With fewer kinds, the summary already names them.
        if len(self._fired_kinds) > _FAULT_NAMES_MAX:
            lines.append(f"faults that fired: {', '.join(sorted(self._fired_kinds))}")
        return lines
