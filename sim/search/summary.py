"""Report what a passing search has covered, so that the user knows what the pass means.

A *crash point* is the moment just before or after a write, sync or send in the test's run without faults. One
source line may have many. No fault can start after the test has called ``wait_until_healed``, so the lines
that run only then are never crashed. A fault has *fired* if it has taken effect.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Sequence
from typing import Final

from ..timeline import SourceLine
from .crash_points import CrashPoint
from .runs import SimulationResult
from .sometimes import SituationCounts
from .stages import POWER_CUTS

__all__ = ["Summary"]

#: If more kinds of fault have fired, the summary gives their number instead of their names.
_FAULT_NAMES_MAX: Final = 4


class Summary:
    """Counts the runs of one test. ``str(summary)`` is one line for people."""

    def __init__(self) -> None:
        #: The runs that Hypothesis has not discarded.
        self.runs = 0
        #: How many of those have reached each situation of ``tercet.reached``.
        self.situations = SituationCounts()
        #: Describes the run that was in progress when the time was up, or is None.
        self.stopped_run: str | None = None
        #: The kinds of fault and preemption that have taken effect in any run.
        self._fired_kinds: set[str] = set()
        #: The resources that runs have used although they are not simulated.
        self._trusted_resources: set[str] = set()
        #: The file systems that runs with power cuts have assumed.
        self._assumed_file_systems: set[str] = set()
        #: For each kind of crash, the points at which it could be tried, and those at which it has happened.
        self._possible_by_crash: dict[str, set[Hashable]] = {}
        self._tried_by_crash: dict[str, set[Hashable]] = {}
        #: The crash points of the run without faults, and those at which any kind of crash has happened.
        self._baseline_points: set[CrashPoint] = set()
        self._crashed_points: set[CrashPoint] = set()
        #: The source lines that write or send after ``wait_until_healed``.
        self._lines_after_healing: set[SourceLine] = set()

    def add_run(self, result: SimulationResult) -> None:
        """Count a run, unless ``hypothesis.assume`` has discarded it."""
        if result.is_rejected:
            return
        self.runs += 1
        self.situations.add(dict.fromkeys(result.situations, 1))
        self._fired_kinds |= result.fired
        self._fired_kinds.update(preemption.kind for preemption in result.preemptions)
        self._trusted_resources |= result.trusted
        # The assumed file system matters only if a power cut could lose writes.
        if result.uses_files and POWER_CUTS & result.fired:
            self._assumed_file_systems.add(result.plan.file_system)

    def add_possible_points(self, crash: str, points: Iterable[Hashable]) -> None:
        """Record the points at which ``crash``, such as "kill during recovery", could be tried."""
        self._possible_by_crash.setdefault(crash, set()).update(points)

    def add_tried_point(self, crash: str, point: Hashable) -> None:
        """Record that ``crash`` has happened at a point."""
        self._tried_by_crash.setdefault(crash, set()).add(point)

    def add_baseline_points(self, points: Iterable[CrashPoint]) -> None:
        """Record crash points of the run without faults."""
        self._baseline_points.update(points)

    def add_points_after_healing(self, points: Iterable[CrashPoint]) -> None:
        """Record the crash points that follow ``wait_until_healed``, and so cannot be tried."""
        self._lines_after_healing |= _lines_of(points)

    def add_crashed_point(self, point: CrashPoint) -> None:
        """Record that some kind of crash has happened at one of the points of ``add_baseline_points``."""
        self._crashed_points.add(point)

    def __str__(self) -> str:
        """Return the number of runs, the coverage of crash points, the faults and any caveats in one line."""
        parts = ["1 run" if self.runs == 1 else f"{self.runs:,} runs"]
        parts += self._describe_crash_coverage()
        if len(self._fired_kinds) > _FAULT_NAMES_MAX:
            parts.append(f"{len(self._fired_kinds)} kinds of fault fired")
        else:
            parts.append(f"faults that fired: {', '.join(sorted(self._fired_kinds)) or 'none'}")
        parts += self._describe_situations(self.situations.required)
        # Warn that no power cut was tried with POSIX's weaker guarantees.
        if self._assumed_file_systems and "posix" not in self._assumed_file_systems:
            parts.append("power cuts assumed ext4 or XFS")
        if self._trusted_resources:
            parts.append(f"trusted, not simulated: {', '.join(sorted(self._trusted_resources))}")
        if self.stopped_run is not None:
            parts.append(f"not checked: {self.stopped_run}")
        return "; ".join(parts)

    def _describe_crash_coverage(self) -> list[str]:
        """Return phrases that say at how many source lines and crash points the search has crashed a program.

        A crash point is a moment just before or after a write, a sync or a send. The totals are those of the
        baseline, the run without faults.
        """
        phrases = []
        point_coverage = f"{len(self._crashed_points):,} of {len(self._baseline_points):,} crash points"
        source_lines = _lines_of(self._baseline_points)
        if source_lines:
            line_coverage = (
                f"{len(_lines_of(self._crashed_points)):,} of {len(source_lines):,} lines of your code"
            )
            phrases.append(f"crashed at {line_coverage} that write or send ({point_coverage})")
        elif self._baseline_points:  # only libraries have led to them, and no line of the user's own code
            phrases.append(f"crashed at {point_coverage}")
        # No fault is injected after ``wait_until_healed``, so no run can crash at lines that run only then.
        untestable_lines = self._lines_after_healing - source_lines
        if untestable_lines:
            phrases.append(f"lines that run only after wait_until_healed: {len(untestable_lines):,}")
        return phrases

    def _describe_tried_points(self) -> list[str]:
        """Return a phrase such as "kill 3 of 8" for each kind of crash that has any points."""
        phrases = []
        for crash, possible in self._possible_by_crash.items():
            if possible:
                tried = self._tried_by_crash.get(crash, ())
                phrases.append(f"{crash} {len(tried):,} of {len(possible):,}")
        return phrases

    def _describe_situations(self, names: Sequence[str]) -> list[str]:
        """Return a phrase that says how many runs have reached each situation, if there are any names."""
        return [f"reached {self.situations.describe(names)}"] if names else []

    def details(self) -> list[str]:
        """Return the lines for verbose output, which list the crash points, source lines and faults."""
        lines = []
        counts = self._describe_tried_points()
        if counts:
            lines.append(f"crash points tried: {', '.join(counts)}")
        # No crash can be tried after ``wait_until_healed``, so the lines that run only then count as missed.
        source_lines = _lines_of(self._baseline_points) | self._lines_after_healing
        missed_lines = source_lines - _lines_of(self._crashed_points)
        if missed_lines:
            lines.append(f"lines without a crash: {', '.join(map(str, sorted(missed_lines)))}")
        lines += self._describe_situations(self.situations.others)
        # With fewer kinds, the one-line summary already names them.
        if len(self._fired_kinds) > _FAULT_NAMES_MAX:
            lines.append(f"faults that fired: {', '.join(sorted(self._fired_kinds))}")
        return lines


def _lines_of(points: Iterable[CrashPoint]) -> set[SourceLine]:
    """Return the lines of the user's own code that lead to these crash points."""
    return {point.io.line for point in points if point.io.line is not None}
