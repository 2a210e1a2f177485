"""Coverage-guided plan generation: bias runs toward states that the campaign has rarely reached.

A quarter of the runs mutate an earlier run that hit a rare coverage mark
(``sim.checkers.coverage_marks.COVERAGE_MARKS``): they reuse its workloads and knobs, shift its faults in
time, add more faults, and inject a crash or an I/O error at a failpoint that it reached and where few have
fired so far. The result is written into the plan, so the plan alone replays the run. Guided runs come between
the other runs and take no turn from the design (``campaign.design``).

Runs are grouped in generations. A generation learns from all generations before the previous one, regardless
of completion order. A campaign is therefore deterministic for any number of processes.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Final

import msgspec

from tercet.sim.cluster import member_names
from tercet.sim.engine.seeds import stream
from tercet.sim.faults.catalog import AT_POINTS, Fault, generate_schedule
from tercet.sim.faults.nemesis import PROXY_FAULT

from ..workloads.registry import faults_for
from .plan import Plan, RunResult, without_impossible_faults
from .scenarios import FAILPOINTS, reach_failpoint

__all__ = ["GENERATION", "GuidedSearch"]

#: Number of runs that learn from the same earlier runs.
GENERATION: Final = 16
_GUIDED_EVERY: Final = 4  # one in this many runs is guided
_EXAMPLES: Final = 4  # runs remembered per coverage mark
_SHIFT_MS: Final = 700


class GuidedSearch:
    """An iterator over one plan per seed: a mutation of an earlier run, or else ``plan_of(seed)``."""

    def __init__(self, plan_of: Callable[[int], Plan], seeds: Iterable[int]) -> None:
        self._plan_of, self._seeds = plan_of, iter(seeds)
        self._number = 0  # index of the next plan
        self._outcomes: dict[int, RunResult] = {}  # results that are not processed yet
        self._learned = 0  # number of processed generations
        self._runs: dict[str, int] = {}  # number of runs per coverage mark or fired fault
        self._examples: dict[str, deque[RunResult]] = {}

    def done(self, number: int, outcome: RunResult) -> None:
        """Record the result of the plan with this zero-based index."""
        self._outcomes[number] = outcome

    @property
    def is_blocked(self) -> bool:
        """Whether the next plan depends on an unfinished run."""
        needed = range(self._learned * GENERATION, (self._number // GENERATION - 1) * GENERATION)
        return any(number not in self._outcomes for number in needed)

    def __iter__(self) -> Iterator[Plan]:
        return self

    def __next__(self) -> Plan:
        """Return the next plan. Call only while ``is_blocked`` is false."""
        seed = next(self._seeds)
        while self._learned < self._number // GENERATION - 1:
            for number in range(self._learned * GENERATION, (self._learned + 1) * GENERATION):
                self._learn(self._outcomes.pop(number))
            self._learned += 1
        self._number += 1
        return self._guided(seed) if self._runs and self._number % _GUIDED_EVERY == 0 else self._plan_of(seed)

    def _learn(self, outcome: RunResult) -> None:
        if outcome.plan.lasting:  # its bounds do not allow for further faults
            return
        scheduled = [kind for kind in outcome.faults_fired if kind != PROXY_FAULT]
        for name in (*outcome.points, *scheduled):
            self._runs[name] = self._runs.get(name, 0) + 1
            self._examples.setdefault(name, deque(maxlen=_EXAMPLES)).append(outcome)

    def _guided(self, seed: int) -> Plan:
        """Return a mutation of a plan that hit a rare mark."""
        rng = stream(seed, "guidance")
        example = rng.choice(self._examples[_pick_rare(self._runs, rng)])
        plan, nodes = example.plan, member_names(example.plan.nodes)
        more = generate_schedule(seed, nodes, plan.seconds)
        schedule = [*_shifted(plan, rng), *rng.sample(more, min(len(more), rng.randrange(3)))]
        kinds = [f"{kind}:{point}" for kind in AT_POINTS for point in FAILPOINTS if point in example.points]
        if kinds:
            kind = _pick_rare({kind: self._runs.get(kind, 0) for kind in kinds}, rng)
            schedule += reach_failpoint(
                rng, kind, nodes, rng.choice(nodes), rng.randint(0, int(plan.seconds * 500))
            )
        timed = faults_for(plan.workloads, tuple(schedule), plan.seconds)
        triggered = (fault for fault in plan.all_faults if fault.event)
        faults = tuple(sorted((*timed, *triggered), key=lambda fault: fault.at))
        return without_impossible_faults(msgspec.structs.replace(plan, seed=seed, schedule=faults))


def _pick_rare(counts: dict[str, int], rng: random.Random) -> str:
    """Pick a name at random, favoring low counts."""
    names = sorted(counts)
    return rng.choices(names, [1 / (1 + counts[name]) ** 2 for name in names])[0]


def _shifted(plan: Plan, rng: random.Random) -> Iterator[Fault]:
    """Yield most of the faults without a trigger, shifted in time."""
    end = int(plan.seconds * 1000) - 1
    for fault in plan.all_faults:
        if fault.event:
            continue
        at = min(max(0, fault.at + rng.randint(-_SHIFT_MS, _SHIFT_MS)), end)
        if rng.random() < 0.85:
            yield msgspec.structs.replace(fault, at=at, duration=min(fault.duration, end + 1 - at))
