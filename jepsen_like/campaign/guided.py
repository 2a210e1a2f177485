"""Coverage-guided plan generation: bias runs toward states that the campaign has rarely reached.

Half of the runs depend only on their seeds. The others mutate a run that hit a rare coverage mark
(``sim.checkers.coverage_marks.COVERAGE_MARKS``): they reuse its workload and knobs, shift its faults in
time, add more faults, and cut the power at failpoints where few members have crashed so far. The result is
written into the plan, so the plan alone replays the run.

Runs are grouped in generations. A generation learns from all generations before the previous one, regardless
of completion order. A campaign is therefore deterministic for any number of processes.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from tercet.net.failpoint_names import POINTS
from tercet.sim.cluster import member_names
from tercet.sim.engine.seeds import stream
from tercet.sim.faults.catalog import AT_POINT, LEADER, Fault, Schedule, generate_schedule

from ..workloads.registry import faults_for, knobs_for
from .plan import Plan, RunResult, resolve_plan

__all__ = ["GENERATION", "GuidedSearch"]

#: Number of runs that learn from the same earlier runs.
GENERATION: Final = 16
_GUIDED_FRACTION: Final = 0.5  # fraction of runs that are guided
_EXAMPLES: Final = 4  # runs remembered per coverage mark
_SHIFT_MS: Final = 700
#: Failpoints that only a starting member reaches.
_AT_START: Final = ("start.", "wal.recover.")


class GuidedSearch:
    """An iterator over a campaign's plans that mutates some of them based on earlier results."""

    def __init__(self, plans: Iterable[Plan]) -> None:
        self._plans = iter(plans)
        self._number = 0  # index of the next plan
        self._outcomes: dict[int, RunResult] = {}  # results that are not processed yet
        self._learned = 0  # number of processed generations
        self._runs: dict[str, int] = {}  # number of runs per coverage mark or fired fault
        self._examples: dict[str, deque[Plan]] = {}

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
        plan = next(self._plans)
        while self._learned < self._number // GENERATION - 1:
            for number in range(self._learned * GENERATION, (self._learned + 1) * GENERATION):
                self._learn(self._outcomes.pop(number))
            self._learned += 1
        self._number += 1
        rng = stream(plan.seed, "steering")
        return self._guided(plan, rng) if self._runs and rng.random() < _GUIDED_FRACTION else plan

    def _learn(self, outcome: RunResult) -> None:
        for name in (*outcome.points, *outcome.faults_fired):
            self._runs[name] = self._runs.get(name, 0) + 1
            self._examples.setdefault(name, deque(maxlen=_EXAMPLES)).append(outcome.plan)

    def _guided(self, plan: Plan, rng: random.Random) -> Plan:
        """Return a mutation of a plan that hit a rare mark, possibly with a crash at a rarely used
        failpoint.
        """
        plan = resolve_plan(plan)
        mark = _pick_rare(self._runs, rng)
        example = rng.choice(self._examples[mark])
        nodes = member_names(example.nodes)
        schedule = list(_shifted(example.schedule or (), plan, rng))
        more = generate_schedule(rng.getrandbits(32), nodes, plan.seconds)
        schedule += rng.sample(more, min(len(more), rng.randrange(3)))
        crashes = {point: self._runs.get(f"{AT_POINT}:{point}", 0) for point in POINTS if point in self._runs}
        if crashes and rng.random() < 0.5:
            schedule += _crash_at(_pick_rare(crashes, rng), nodes, plan, rng)
        workloads = (example.main_workload, *plan.features)
        return msgspec.structs.replace(
            plan,
            nodes=example.nodes,
            workloads=workloads,
            clients=example.clients,
            pause_ms=example.pause_ms,
            knobs=knobs_for(workloads, example.knobs or {}, plan.seed),
            schedule=faults_for(workloads, tuple(schedule), plan.seconds),
        )


def _pick_rare(counts: dict[str, int], rng: random.Random) -> str:
    """Pick a name at random, favoring low counts."""
    names = sorted(counts)
    return rng.choices(names, [1 / (1 + counts[name]) ** 2 for name in names])[0]


def _shifted(schedule: Schedule, plan: Plan, rng: random.Random) -> Iterator[Fault]:
    """Yield most of the faults, shifted in time."""
    end = int(plan.seconds * 1000) - 1
    for fault in schedule:
        at = min(max(0, fault.at + rng.randint(-_SHIFT_MS, _SHIFT_MS)), end)
        if rng.random() < 0.85:
            yield msgspec.structs.replace(fault, at=at, duration=min(fault.duration, end + 1 - at))


def _crash_at(point: str, nodes: tuple[str, ...], plan: Plan, rng: random.Random) -> Iterator[Fault]:
    """Yield a power cut at a failpoint, preceded by a restart if only startup reaches that failpoint."""
    at = rng.randrange(int(plan.seconds * 600) + 1)
    target = (rng.choice((*nodes, LEADER)),)
    if point.startswith(_AT_START):
        target = (rng.choice(nodes),)
        yield Fault(at, "kill", 300, target)
        at += 100
    yield Fault(at, f"{AT_POINT}:{point}", rng.randint(2000, 6000), target, rng.choice((1, 1, 2, 5)))
