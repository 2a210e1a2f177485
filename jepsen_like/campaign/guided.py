"""Draws that are pulled towards where a campaign has hardly been.

Half of the runs are drawn from their seeds alone. The others take what a run was made of that came by a rare
landmark (``sim.checkers.coverage_marks.LANDMARKS``): its workload, what was small in it, its faults with
other times and some more; and they cut the power at named points where nobody has fallen yet. What comes of
it is written out in the plan, which alone replays the run.

Runs go in generations. What one learns from is all that was done before the last generation, whatever
finished first; so a campaign is a function of its plans, in however many processes.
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
from tercet.sim.faults.catalog import AT_POINT, LEADER, Fault, Schedule, draw_schedule

from ..workloads.features.registry import faults_for, sizes_for
from .plan import Plan, RunResult, written_out

__all__ = ["GENERATION", "GuidedSearch"]

#: Runs that learn from the same earlier ones.
GENERATION: Final = 16
_SHARE: Final = 0.5  # of the runs that are steered
_EXAMPLES: Final = 4  # runs remembered for each landmark
_SHIFT_MS: Final = 700
#: What only a member that starts comes by.
_AT_START: Final = ("start.", "wal.recover.")


class GuidedSearch:
    """The plans of a campaign, some of them changed by what the earlier ones came to.

    ``chosen`` names fields that the user has decided, and that stay as they are.
    """

    def __init__(self, plans: Iterable[Plan], chosen: Iterable[str] = ()) -> None:
        self._plans = iter(plans)
        self._chosen = frozenset(chosen)
        self._number = 0  # of the next plan
        self._outcomes: dict[int, RunResult] = {}  # not learnt from yet
        self._learnt = 0  # generations
        self._runs: dict[str, int] = {}  # that came by a landmark, or fell at a point
        self._examples: dict[str, deque[Plan]] = {}

    def done(self, number: int, outcome: RunResult) -> None:
        """The plan of that number, counted from 0, was carried out."""
        self._outcomes[number] = outcome

    @property
    def waits(self) -> bool:
        """The next plan depends on a run that is not done."""
        needed = range(self._learnt * GENERATION, (self._number // GENERATION - 1) * GENERATION)
        return any(number not in self._outcomes for number in needed)

    def __iter__(self) -> Iterator[Plan]:
        return self

    def __next__(self) -> Plan:
        """The next plan; to be asked when it does not wait."""
        plan = next(self._plans)
        while self._learnt < self._number // GENERATION - 1:
            for number in range(self._learnt * GENERATION, (self._learnt + 1) * GENERATION):
                self._learn(self._outcomes.pop(number))
            self._learnt += 1
        self._number += 1
        rng = stream(plan.seed, "steering")
        return self._steered(plan, rng) if self._runs and rng.random() < _SHARE else plan

    def _learn(self, outcome: RunResult) -> None:
        for name in (*outcome.points, *outcome.faults_fired):
            self._runs[name] = self._runs.get(name, 0) + 1
            self._examples.setdefault(name, deque(maxlen=_EXAMPLES)).append(outcome.plan)

    def _steered(self, plan: Plan, rng: random.Random) -> Plan:
        """A plan like one that came by something rare, with a crash where nobody has fallen yet."""
        plan = written_out(plan)
        landmark = _rare(self._runs, rng)
        example = rng.choice(self._examples[landmark])
        nodes = member_names(example.nodes)
        schedule = list(_shifted(example.schedule or (), plan, rng))
        more = draw_schedule(rng.getrandbits(32), nodes, plan.seconds)
        schedule += rng.sample(more, min(len(more), rng.randrange(3)))
        falls = {point: self._runs.get(f"{AT_POINT}:{point}", 0) for point in POINTS if point in self._runs}
        if falls and rng.random() < 0.5:
            schedule += _fall(_rare(falls, rng), nodes, plan, rng)
        taken = {
            name: getattr(example, name)
            for name in ("nodes", "profile", "clients", "pause_ms", "sizes")
            if name not in self._chosen
        }
        if "sizes" in taken:
            taken["sizes"] = sizes_for(plan.features or (), taken["sizes"] or {}, plan.seed)
        needed = faults_for(plan.features or (), tuple(schedule), plan.seconds)
        return msgspec.structs.replace(plan, schedule=needed, **taken)


def _rare(counts: dict[str, int], rng: random.Random) -> str:
    """One of the names, the rarer the likelier."""
    names = sorted(counts)
    return rng.choices(names, [1 / (1 + counts[name]) ** 2 for name in names])[0]


def _shifted(schedule: Schedule, plan: Plan, rng: random.Random) -> Iterator[Fault]:
    """Most of the faults, at other times."""
    end = int(plan.seconds * 1000) - 1
    for fault in schedule:
        at = min(max(0, fault.at + rng.randint(-_SHIFT_MS, _SHIFT_MS)), end)
        if rng.random() < 0.85:
            yield msgspec.structs.replace(fault, at=at, duration=min(fault.duration, end + 1 - at))


def _fall(point: str, nodes: tuple[str, ...], plan: Plan, rng: random.Random) -> Iterator[Fault]:
    """Somebody loses power at a point, after a restart if only that leads there."""
    at = rng.randrange(int(plan.seconds * 600) + 1)
    target = (rng.choice((*nodes, LEADER)),)
    if point.startswith(_AT_START):
        target = (rng.choice(nodes),)
        yield Fault(at, "kill", 300, target)
        at += 100
    yield Fault(at, f"{AT_POINT}:{point}", rng.randint(2000, 6000), target, rng.choice((1, 1, 2, 5)))
