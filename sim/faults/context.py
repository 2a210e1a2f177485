"""Where faults are carried out, and the shape of what carries them out."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol, TypeAlias

from ..world.link import Link
from ..world.overrides import Overrides
from ..world.world import SimWorld
from .catalog import Fault

__all__ = ["Breaker", "FaultContext", "Mend", "cut", "others"]

Mend: TypeAlias = Callable[[], None]


class FaultContext(Protocol):
    """Where faults are carried out."""

    @property
    def sim(self) -> SimWorld: ...

    @property
    def nodes(self) -> tuple[str, ...]:
        """The hosts that faults may hit."""

    @property
    def layers(self) -> Overrides:
        """The values that faults have set."""

    def arm(self, fault: Fault, name: str, operation: str) -> Mend | None:
        """Let a host crash, or pause, at its ``fault.amount``-th operation of a kind; the mend takes that
        back, and lets the host go on if it happened. None when the same waits already."""

    def left_behind(self, name: str) -> bool:
        """A member lacks so much that only a snapshot can help it."""

    def over(self, mend: Mend) -> None:
        """The fault that ``mend`` mends ends now, before its time."""

    def operate(self, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
        """Let the operator do something; None without an operator, or when there is nothing to do."""


Breaker: TypeAlias = Callable[[FaultContext, Fault, tuple[str, ...]], Mend | None]


def others(stage: FaultContext, names: tuple[str, ...]) -> list[str]:
    """The hosts that faults may hit, without these."""
    return [name for name in stage.nodes if name not in names]


def cut(links: list[Link]) -> Mend:
    """Let nothing through; the mend takes that back."""
    for link in links:
        link.cut += 1

    def mend() -> None:
        for link in links:
            link.cut -= 1

    return mend
