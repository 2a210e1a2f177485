"""Verdicts and resource limits, shared by all checkers.

A verdict is valid, invalid or unknown, with a reason. An invalid verdict includes the smallest failing core
found and the length of the valid prefix. A checker that reaches a limit always stops and returns unknown. The
caller passes in the clock, so a checker without one is deterministic.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from math import inf
from typing import Literal, TypeAlias

import msgspec

from tercet.sim.common.objects import ObjectId

from ..history.format import Operation, Watch

Status: TypeAlias = Literal["valid", "invalid", "unknown"]
EXIT_CODES: dict[str, int] = {"valid": 0, "invalid": 1, "unknown": 2}


class Limits(msgspec.Struct, frozen=True, kw_only=True):
    """Resource limits for one check.

    ``steps`` bounds the work: a step is one attempt to place one operation (0.3 to 2 µs). ``states`` bounds
    the memory: a cached configuration takes 150 to 250 bytes. ``seconds`` needs a ``clock`` (monotonic
    seconds) and is checked every 512 steps; None means no time limit.
    """

    steps: int = 20_000_000
    states: int = 1_000_000
    seconds: float | None = None
    clock: Callable[[], float] | None = None


class Budget:
    """Tracks the resources that one check has used."""

    __slots__ = ("_clock", "_deadline", "limits", "pause_at", "states", "steps")

    def __init__(self, limits: Limits) -> None:
        self.limits = limits
        self.steps = 0
        self.states = 0
        self.pause_at = inf  # the step at which a search must stop, so that another one gets its turn
        self._clock = limits.clock
        self._deadline: float | None = None
        if limits.clock is not None and limits.seconds is not None:
            self._deadline = limits.clock() + limits.seconds

    def exceeded(self) -> str | None:
        """Return a message for the limit that was reached, "paused" after ``pause_at``, or else None."""
        if self.steps > self.limits.steps:
            return f"stopped at the limit of {self.limits.steps} steps"
        if self.states > self.limits.states:
            return f"stopped at the limit of {self.limits.states} cached states"
        if self._deadline is not None and self._clock is not None and self._clock() >= self._deadline:
            return f"stopped at the limit of {self.limits.seconds} seconds"
        return "paused" if self.steps > self.pause_at else None


class Outcomes(msgspec.Struct, frozen=True):
    """How many operations of one kind have succeeded, have failed, and have an unknown outcome."""

    ok: int = 0
    fail: int = 0
    info: int = 0

    def __add__(self, other: Outcomes) -> Outcomes:
        return Outcomes(self.ok + other.ok, self.fail + other.fail, self.info + other.info)


class Verdict(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """The result of one checker.

    ``core`` is the smallest invalid sub-history found (empty if valid). ``watch`` is the watch that shows
    the violation, with only the events that do so. ``checked`` is the length of the longest prefix known to
    be valid, out of ``total`` operations. ``time`` is when the violation became visible; 0 means when the
    last operation of the core ended. ``objects``, ``expected`` and ``seen`` are those of
    ``sim.common.violation.Violation``. They need not repeat ``watch``, or the keys and leases in ``core``.
    """

    verdict: Status
    checker: str
    property: str = ""  # the violated property, as in ``sim.common.violation.Violation``
    reason: str = ""
    key: str | None = None  # the partition that failed
    process: int | None = None  # the one that ``reason`` blames; None for the last one in ``core``
    core: tuple[Operation, ...] = ()
    watch: Watch | None = None
    time: int = 0
    objects: tuple[ObjectId, ...] = ()
    expected: str = ""
    seen: str = ""
    checked: int = 0
    total: int = 0
    steps: int = 0
    states: int = 0


def worst(verdicts: Iterable[Status]) -> Status:
    """Return invalid if any verdict is invalid, else unknown if any is unknown, else valid."""
    statuses = list(verdicts)
    if "invalid" in statuses:
        return "invalid"
    return "unknown" if "unknown" in statuses else "valid"
