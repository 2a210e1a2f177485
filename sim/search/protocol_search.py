"""Offer the runs that aim at a protocol between the test's own servers: ``link_cuts`` and ``quorum_faults``.

They precede the stages of a search, and are additional to its budget. Other tests have no such runs.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from random import Random
from typing import Final

from msgspec.structs import replace

from .budget import Shard
from .link_cuts import LinkCut, plan_link_cuts
from .plan import TestPlan
from .quorum_faults import QUORUM_FAULTS, WITH_CRASHES, QuorumAttempt, QuorumFaults
from .runs import SimulationResult
from .sources import PlanQueue, Source

#: The faults at quorums are aimed at this many runs without faults. Each has its own seed, which decides the
#: order of the rounds, and what a power cut loses.
_BASELINES: Final = 5
#: If the servers also talk to each other, the link cuts take many runs already.
_BASELINES_WITH_LINK_CUTS: Final = 2
_SEEDS: Final = 2**16
_LINK_CUTS: Final = "link cuts"
_QUORUMS: Final = "quorums"


class ProtocolCoverage:
    """Counts the link cuts and the faults at quorums that have fired."""

    def __init__(self) -> None:
        self._planned_links: set[tuple[str, str]] = set()
        self._cut_links: set[tuple[str, str]] = set()
        self._cuts_with_restart = 0
        self._replicas: set[str] = set()
        self._runs_by_name: Counter[str] = Counter()

    def add_planned(self, cuts: Sequence[LinkCut]) -> None:
        """Record the links that the search cuts if it has the time."""
        self._planned_links.update(cut.link for cut in cuts)

    def add_made(self, attempt: LinkCut | QuorumAttempt, result: SimulationResult) -> None:
        """Count a run, unless it was discarded or has ended before its faults."""
        fired = [] if result.is_rejected else list(result.fired_events())
        if isinstance(attempt, QuorumAttempt):
            self._replicas.update(attempt.replicas)
            self._runs_by_name[attempt.name] += bool(fired)
        elif any(len(fault.targets) == 2 for fault in fired):
            self._cut_links.add(attempt.link)
            self._cuts_with_restart += any(len(fault.targets) == 1 for fault in fired)

    def lines(self) -> list[str]:
        """Return the lines of the summary. There are none for a test without a protocol."""
        lines = []
        if self._planned_links:
            line = f"links between servers: cut {len(self._cut_links)} of {len(self._planned_links)}"
            if self._cuts_with_restart:
                line += f", cut with a restart {_times(self._cuts_with_restart)}"
            lines.append(line)
        if self._runs_by_name:
            names = [name for name in dict.fromkeys(QUORUM_FAULTS) if name in self._runs_by_name]
            counts = ", ".join(f"{name} {self._runs_by_name[name]:,}" for name in names)
            lines.append(f"runs aimed at quorums of {', '.join(sorted(self._replicas))}: {counts}")
        return lines

    def details(self) -> list[str]:
        """Return the lines for verbose output, which name the links."""
        groups = {"cut links": self._cut_links, "links without a cut": self._planned_links - self._cut_links}
        return [
            f"{name}: {', '.join(map('<->'.join, sorted(links)))}" for name, links in groups.items() if links
        ]


class ProtocolSearch:
    """Creates the sources of the runs. A whole search calls ``plan`` first.

    Args:
        baseline: The first run, which has passed without faults.
        kinds: The allowed kinds of fault.
        long_ms: The duration of a long fault.
    """

    def __init__(
        self,
        baseline: SimulationResult,
        kinds: Collection[str],
        long_ms: int,
        rng: Random,
        coverage: ProtocolCoverage,
    ) -> None:
        self._baseline = baseline
        self._kinds = kinds
        self._long_ms = long_ms
        self._rng = rng
        self._coverage = coverage
        #: The attempts at the quorums of the runs without faults so far.
        self._at_quorums: list[QuorumAttempt] = []
        #: An estimate for the progress line.
        self.runs_left = 0

    def plan(self, shard: Shard, seed_count: int | None = None) -> tuple[Source, Source]:
        """Return a shard's link cuts, and the further runs without faults that ``at_quorums`` aims at.

        Args:
            seed_count: The number of the shard's fixed seeds, or None. It limits the cuts and the runs at
                quorums, but each link gets one cut.
        """
        cuts = self._plan_cuts(shard)
        attempts = self._at_quorums = self._plan_at_quorums(self._baseline)
        baselines_of_all_shards = _BASELINES_WITH_LINK_CUTS if cuts else _BASELINES
        baseline_count = shard.part_of(baselines_of_all_shards) if attempts else 0
        if seed_count is not None:
            cuts = [cut for position, cut in enumerate(cuts) if position < seed_count or not cut.has_restart]
            baseline_count = min(baseline_count, max(seed_count // (len(attempts) + 1), 1))
            del attempts[seed_count:]
        baselines = [TestPlan(self._rng.randrange(_SEEDS)) for _ in range(baseline_count - 1)]
        self.runs_left = len(cuts) + len(baselines) + baseline_count * len(attempts)
        return self._source_of(_LINK_CUTS, cuts), PlanQueue(_QUORUMS, baselines, self._add_baseline)

    def at_quorums(self) -> Source:
        """Return the runs with faults at the quorums of all runs without faults so far."""
        # As in the stages, a failure that needs a power cut must not hide one that needs none.
        attempts = sorted(self._at_quorums, key=lambda attempt: attempt.name in WITH_CRASHES)
        return self._source_of(_QUORUMS, attempts)

    def one_link_cut(self) -> Source:
        """Return one of the link cuts, if there are any."""
        cuts = self._plan_cuts(Shard())
        return self._source_of(_LINK_CUTS, [self._rng.choice(cuts)] if cuts else [])

    def one_at_quorum(self) -> Source:
        """Return one of the runs with faults at a quorum, if there are any."""
        attempts = self._plan_at_quorums(self._baseline)
        if not attempts:
            return self._source_of(_QUORUMS, [])
        attempt = self._rng.choice(attempts)
        if attempt.name in WITH_CRASHES:
            # All examples have the same seed in their first run, so each power cut would lose the same.
            attempt = attempt._replace(plan=replace(attempt.plan, seed=self._rng.randrange(_SEEDS)))
        return self._source_of(_QUORUMS, [attempt])

    def _plan_cuts(self, shard: Shard) -> list[LinkCut]:
        cuts = plan_link_cuts(self._baseline, self._kinds, self._long_ms, shard, self._rng)
        self._coverage.add_planned(cuts)
        return cuts

    def _plan_at_quorums(self, baseline: SimulationResult) -> list[QuorumAttempt]:
        return QuorumFaults(baseline, self._kinds, self._long_ms, self._rng).plan()

    def _add_baseline(self, result: SimulationResult) -> None:
        self.runs_left -= 1
        self._at_quorums += self._plan_at_quorums(result)

    def _source_of(self, name: str, attempts: Sequence[LinkCut | QuorumAttempt]) -> Source:
        # A short test has few rounds, so two attempts may have the same plan.
        by_plan = {attempt.plan: attempt for attempt in attempts}
        in_order = iter(by_plan.values())

        def count(result: SimulationResult) -> None:
            self._coverage.add_made(next(in_order), result)
            self.runs_left = max(self.runs_left - 1, 0)

        return PlanQueue(name, by_plan, count)


def _times(count: int) -> str:
    return "once" if count == 1 else f"{count:,} times"
