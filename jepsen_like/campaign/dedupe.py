"""Group failures by cause: the checker and the property of their first violation."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from .plan import RunResult


class Cause(msgspec.Struct, frozen=True):
    """A group of failed runs with the same cause."""

    example: RunResult  # the simplest run: fewest fired faults, then fewest operations
    seeds: tuple[int, ...]


def group_by_cause(outcomes: Iterable[RunResult]) -> list[Cause]:
    """Return the causes of the failed runs, most frequent first. Hypothetical ones come last."""
    groups: dict[tuple[tuple[str, str], bool], list[RunResult]] = {}
    for outcome in outcomes:
        if outcome.verdict != "valid":
            cause = outcome.violations[0].cause() if outcome.violations else (outcome.checker, "")
            groups.setdefault((cause, outcome.is_hypothetical), []).append(outcome)
    causes = [
        Cause(example=min(runs, key=_complexity), seeds=tuple(run.seed for run in runs))
        for runs in groups.values()
    ]
    return sorted(causes, key=lambda cause: (cause.example.is_hypothetical, -len(cause.seeds)))


def _complexity(outcome: RunResult) -> tuple[int, int]:
    """Return a sort key that puts the simplest run first."""
    return sum(outcome.faults_fired.values()), outcome.operations
