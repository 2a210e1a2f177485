"""Group failures by cause: the same checker, and the same reason after masking names and numbers."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

import msgspec

from .plan import RunResult

__all__ = ["Cause", "group_by_cause", "signature_of"]

#: (pattern, placeholder) for the parts that differ between runs with the same bug; applied in order.
_MASKS: Final = (
    (re.compile(r": .*, should be .*"), ": …, should be …"),
    (re.compile(r"'(?:[^'\\]|\\.)*'|\"(?:[^\"\\]|\\.)*\""), "'…'"),
    (re.compile(r"\b(?=[0-9a-f]*\d)[0-9a-f]{6,}\b"), "…"),  # hashes and IDs
    (re.compile(r"\b(?:n|c|op)\d+\b"), "…"),  # hosts
    (re.compile(r"\d+(?:\.\d+)?"), "…"),
    (re.compile(r"([^,:;(\[{]*…[^,;]*?)(?:, (?:and )?\1)+"), r"\1"),  # lists of any length
)


class Cause(msgspec.Struct, frozen=True):
    """A group of failed runs with the same cause."""

    checker: str
    shape: str  # the reason, with … for the parts that differ
    example: RunResult  # the simplest run: fewest faults, then fewest operations
    seeds: tuple[int, ...]


def signature_of(reason: str) -> str:
    """Return the reason with run-specific values masked and secondary problems (after "; ") removed."""
    lines = reason.strip().splitlines()  # the last line of a traceback names the error
    shape = lines[-1].partition("; ")[0] if lines else ""
    for pattern, blank in _MASKS:
        shape = pattern.sub(blank, shape)
    return shape


def group_by_cause(outcomes: Iterable[RunResult]) -> list[Cause]:
    """Return the causes of the failed runs, most frequent first."""
    found: dict[tuple[str, str], list[RunResult]] = {}
    for outcome in outcomes:
        if outcome.verdict != "valid":
            found.setdefault((outcome.checker, signature_of(outcome.reason)), []).append(outcome)
    causes = [
        Cause(checker, shape, min(alike, key=_complexity), tuple(one.seed for one in alike))
        for (checker, shape), alike in found.items()
    ]
    return sorted(causes, key=lambda cause: -len(cause.seeds))


def _complexity(outcome: RunResult) -> tuple[int, int]:
    """Return a sort key that puts the simplest run first."""
    return len(outcome.plan.schedule or ()), outcome.operations
