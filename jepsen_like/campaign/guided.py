"""Guided runs: repeat and mutate the plans of the corpus (``corpus``).

A rare branch usually needs an exact order of events, which another seed loses. So a guided run keeps the seed
of its stored plan. The first use of a plan repeats it. Every later use keeps its faults up to a random time,
and changes the rest. Until then, the run is the same as the stored one. Half of these mutations take a new
seed instead, because the seed also selects the clients' requests and the members' settings.

The plans do not depend on results, so a campaign is the same for any number of processes.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from tercet.sim.engine.seeds import stream

from .design import random_phase
from .plan import Plan, without_impossible_faults

__all__ = ["PERIOD", "mutated", "with_guided_runs"]

#: One in this many runs is of the rarer kind: first a new plan, and after the corpus a guided one.
PERIOD: Final = 4
_NEW_SEED_FRACTION: Final = 0.5  # of the mutations
_SHIFT_MS: Final = 700  # the most that a mutation moves a fault


def with_guided_runs(
    plan_of: Callable[[int], Plan], template: Plan, corpus: Sequence[Plan], order: Iterable[int] | None = None
) -> Callable[[int], Plan]:
    """Return a function like ``plan_of`` that gives some seeds a guided run instead.

    Args:
        template: Supplies the planted bug and the user's options for the checkers.
        corpus: The stored plans. At first most runs are guided, until there were as many as stored plans.
        order: Endless. For each guided run, the position of its plan in ``corpus``. None takes
            them in turn.
    """
    is_guided = _turns(len(corpus))
    positions = itertools.cycle(range(len(corpus))) if order is None else iter(order)
    repeated: set[int] = set()

    def plan(seed: int) -> Plan:
        """Return the next plan of the campaign, under this seed."""
        if not next(is_guided):
            return plan_of(seed)
        position = next(positions)
        stored = replace(
            corpus[position], mutation=template.mutation, ignore_progress=template.ignore_progress
        )
        if position in repeated:
            return mutated(stored, seed)
        repeated.add(position)
        return replace(stored, seed=seed, corpus_seed=stored.random_seed)

    return plan


def _turns(corpus_size: int) -> Iterator[bool]:
    """Yield for each run of a campaign whether it is guided."""
    guided_runs = 0
    for number in itertools.count(1):
        is_rare_turn = number % PERIOD == 0
        is_guided = not is_rare_turn if guided_runs < corpus_size else is_rare_turn
        guided_runs += is_guided
        yield is_guided


def mutated(plan: Plan, seed: int) -> Plan:
    """Return a resolved plan with other faults from a random time on. ``seed`` determines the change."""
    if plan.lasting:
        # Its bounds do not allow for further faults, but every seed gives the lasting fault other values.
        return Plan(
            seed=seed,
            nodes=plan.nodes,
            faults=f"lasting:{plan.lasting}",
            mutation=plan.mutation,
            ignore_progress=plan.ignore_progress,
            fail_fast=True,
        )
    rng = stream(seed, "guidance")
    total_ms = round(plan.seconds * 1000)
    cut_ms = rng.randrange(total_ms * 4 // 5)
    schedule = [fault for fault in plan.all_faults if fault.at < cut_ms]
    # Faults with one start time belong together, such as the steps of a reaction to an event.
    for start_ms, group in itertools.groupby(plan.all_faults, lambda fault: fault.at):
        if start_ms >= cut_ms:
            moved_ms = min(max(cut_ms, start_ms + rng.randint(-_SHIFT_MS, _SHIFT_MS)), total_ms - 1)
            schedule += (replace(fault, at=moved_ms) for fault in group)
    schedule += random_phase(plan, rng, cut_ms)
    schedule.sort(key=lambda fault: fault.at)
    corpus_seed = None if rng.random() < _NEW_SEED_FRACTION else plan.random_seed
    child = replace(plan, seed=seed, corpus_seed=corpus_seed, schedule=tuple(schedule))
    return without_impossible_faults(child)
