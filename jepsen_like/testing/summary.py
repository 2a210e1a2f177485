"""What a passing search covered (safety rule 12)."""

from __future__ import annotations

from collections.abc import Hashable, Iterable

from .runs import SimulationResult
from .stages import POWER_CUTS

__all__ = ["Summary"]


class Summary:
    """Counts the runs of one test. ``str(summary)`` is one line for people."""

    def __init__(self) -> None:
        self.runs = 0
        self._fired: set[str] = set()
        self._trusted: set[str] = set()
        self._file_systems: set[str] = set()
        self._seen: dict[str, set[Hashable]] = {}
        self._tried: dict[str, set[Hashable]] = {}

    def add_run(self, result: SimulationResult) -> None:
        """Count a run, unless ``hypothesis.assume`` has discarded it."""
        if result.is_rejected:
            return
        self.runs += 1
        self._fired |= result.fired
        if result.preemptions:
            self._fired.add("preempt")
        self._trusted |= result.trusted
        if result.uses_files and POWER_CUTS & result.fired:
            self._file_systems.add(result.plan.file_system)

    def add_seen(self, crash: str, points: Iterable[Hashable]) -> None:
        """Record the points at which ``crash``, such as "kill during recovery", could be tried."""
        self._seen.setdefault(crash, set()).update(points)

    def add_tried(self, crash: str, point: Hashable) -> None:
        """Record that ``crash`` has happened at a point."""
        self._tried.setdefault(crash, set()).add(point)

    def __str__(self) -> str:
        parts = [f"{self.runs:,} run{'s' * (self.runs != 1)}"]
        points = [
            f"{crash} {len(self._tried.get(crash, ())):,} of {len(seen):,}"
            for crash, seen in self._seen.items()
            if seen
        ]
        if points:
            parts.append(f"crash points tried: {', '.join(points)}")
        if self._file_systems:
            parts.append(f"power cuts assumed {'POSIX' if 'posix' in self._file_systems else 'ext4 or XFS'}")
        parts.append(f"faults that fired: {', '.join(sorted(self._fired)) or 'none'}")
        if self._trusted:
            parts.append(f"trusted, not simulated: {', '.join(sorted(self._trusted))}")
        return "; ".join(parts)
