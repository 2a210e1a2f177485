"""Make the runs that aim at a protocol between the test's own servers: ``link_cuts`` and ``quorum_faults``.

They precede the stages of a search, and are additional to its budget. Other tests have no such runs.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from random import Random
from typing import Final

from msgspec.structs import replace

from .budget import Shard
from .link_cuts import LinkCut, plan_link_cuts
from .plan import TestPlan
from .quorum_faults import QUORUM_FAULTS, WITH_CRASHES, QuorumAttempt, QuorumFaults
from .runs import ExpectPlans, SimulationResult

#: The faults at quorums are aimed at this many runs without faults. Each has its own seed, which decides the
#: order of the rounds, and what a power cut loses.
_BASELINES: Final = 5
#: If the servers also talk to each other, the link cuts take many runs already.
_BASELINES_WITH_LINK_CUTS: Final = 2
_SEEDS: Final = 2**16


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
    """Plans and makes the runs. Its generators yield each result, so that the caller can stop at a failure.

    Args:
        run: Runs a plan, and counts the run in the summary.
        baseline: The first run, which has passed without faults.
        kinds: The allowed kinds of fault.
        long_ms: The duration of a long fault.
    """

    def __init__(
        self,
        run: Callable[[TestPlan], SimulationResult],
        expect: ExpectPlans,
        baseline: SimulationResult,
        kinds: Collection[str],
        long_ms: int,
        coverage: ProtocolCoverage,
    ) -> None:
        self._run = run
        self._expect = expect
        self._baseline = baseline
        self._kinds = kinds
        self._long_ms = long_ms
        self._coverage = coverage
        #: An estimate for the progress line.
        self.runs_left = 0

    def make_runs(
        self, shard: Shard, rng: Random, seed_count: int | None = None
    ) -> Iterator[SimulationResult]:
        """Make a shard's link cuts, and then its faults at quorums.

        Args:
            seed_count: The number of the shard's fixed seeds, or None. It limits both groups of runs, but
                each link gets one cut.
        """
        cuts = plan_link_cuts(self._baseline, self._kinds, self._long_ms, shard, rng)
        self._coverage.add_planned(cuts)
        attempts = self._plan_at_quorums(self._baseline, rng)
        baselines_of_all_shards = _BASELINES_WITH_LINK_CUTS if cuts else _BASELINES
        baseline_count = shard.part_of(baselines_of_all_shards) if attempts else 0
        if seed_count is not None:
            cuts = [cut for position, cut in enumerate(cuts) if position < seed_count or not cut.has_restart]
            baseline_count = min(baseline_count, max(seed_count // (len(attempts) + 1), 1))
            del attempts[seed_count:]
        further_baselines = [TestPlan(rng.randrange(_SEEDS)) for _ in range(baseline_count - 1)]
        self.runs_left = len(cuts) + len(further_baselines) + baseline_count * len(attempts)
        try:
            yield from self._make_attempts(cuts, followed_by=further_baselines)
            for position, plan in enumerate(further_baselines, 1):
                self._expect([*further_baselines[position:], *(attempt.plan for attempt in attempts)])
                result = self._run(plan)
                self.runs_left -= 1
                yield result
                attempts += self._plan_at_quorums(result, rng)
            # As in the stages, a failure that needs a power cut must not hide one that needs none.
            attempts.sort(key=lambda attempt: attempt.name in WITH_CRASHES)
            yield from self._make_attempts(attempts)
        finally:
            self.runs_left = 0

    def make_runs_for_example(self, rng: Random) -> Iterator[SimulationResult]:
        """Make one link cut and one run with faults at a quorum, for an example of ``@given``."""
        cuts = plan_link_cuts(self._baseline, self._kinds, self._long_ms, Shard(), rng)
        self._coverage.add_planned(cuts)
        attempts: list[LinkCut | QuorumAttempt] = [rng.choice(cuts)] if cuts else []
        if at_quorums := self._plan_at_quorums(self._baseline, rng):
            attempt = rng.choice(at_quorums)
            if attempt.name in WITH_CRASHES:
                # All examples have the same seed in their first run, so each power cut would lose the same.
                attempt = attempt._replace(plan=replace(attempt.plan, seed=rng.randrange(_SEEDS)))
            attempts.append(attempt)
        yield from self._make_attempts(attempts)

    def _plan_at_quorums(self, baseline: SimulationResult, rng: Random) -> list[QuorumAttempt]:
        return QuorumFaults(baseline, self._kinds, self._long_ms, rng).plan()

    def _make_attempts(
        self, attempts: Sequence[LinkCut | QuorumAttempt], followed_by: Sequence[TestPlan] = ()
    ) -> Iterator[SimulationResult]:
        # A short test has few rounds, so two attempts may have the same plan.
        by_plan = {attempt.plan: attempt for attempt in attempts}
        plans = [*by_plan, *followed_by]
        for position, (plan, attempt) in enumerate(by_plan.items(), 1):
            self._expect(plans[position:])
            result = self._run(plan)
            self._coverage.add_made(attempt, result)
            self.runs_left = max(self.runs_left - 1, 0)
            yield result


def _times(count: int) -> str:
    return "once" if count == 1 else f"{count:,} times"
