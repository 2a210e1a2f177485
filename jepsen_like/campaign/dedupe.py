"""Failures of one cause as one: the same check, and a reason that is the same but for names and numbers."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

import msgspec

from .plan import RunResult

__all__ = ["Cause", "causes_of", "shape_of"]

#: What differs between two runs with one bug, and what stands for it; in this order.
_BLANKS: Final = (
    (re.compile(r": .*, should be .*"), ": …, should be …"),
    (re.compile(r"'(?:[^'\\]|\\.)*'|\"(?:[^\"\\]|\\.)*\""), "'…'"),
    (re.compile(r"\b(?=[0-9a-f]*\d)[0-9a-f]{6,}\b"), "…"),  # hashes and identities
    (re.compile(r"\b(?:n|c|op)\d+\b"), "…"),  # hosts
    (re.compile(r"\d+(?:\.\d+)?"), "…"),
    (re.compile(r"([^,:;(\[{]*…[^,;]*?)(?:, (?:and )?\1)+"), r"\1"),  # lists, however long
)


class Cause(msgspec.Struct, frozen=True):
    """Failed runs that are alike."""

    checker: str
    shape: str  # their reason, with … for what differs
    example: RunResult  # the one that is read most easily: few faults, then few operations
    seeds: tuple[int, ...]


def shape_of(reason: str) -> str:
    """A reason without what one run calls its own. What else was noticed, behind a semicolon, is left out."""
    lines = reason.strip().splitlines()  # of a traceback the last one tells
    shape = lines[-1].partition("; ")[0] if lines else ""
    for pattern, blank in _BLANKS:
        shape = pattern.sub(blank, shape)
    return shape


def causes_of(outcomes: Iterable[RunResult]) -> list[Cause]:
    """What made runs fail, the most frequent first; valid ones are passed over."""
    found: dict[tuple[str, str], list[RunResult]] = {}
    for outcome in outcomes:
        if outcome.verdict != "valid":
            found.setdefault((outcome.checker, shape_of(outcome.reason)), []).append(outcome)
    causes = [
        Cause(checker, shape, min(alike, key=_effort), tuple(one.seed for one in alike))
        for (checker, shape), alike in found.items()
    ]
    return sorted(causes, key=lambda cause: -len(cause.seeds))


def _effort(outcome: RunResult) -> tuple[int, int]:
    """What it takes to read a run."""
    return len(outcome.plan.schedule or ()), outcome.operations
