"""The interface between fault injectors and the nemesis."""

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
    """The environment in which a fault injector runs."""

    @property
    def sim(self) -> SimWorld: ...

    @property
    def nodes(self) -> tuple[str, ...]:
        """The hosts that faults may target."""

    @property
    def layers(self) -> Overrides:
        """The field overrides set by active faults."""

    def arm(self, fault: Fault, name: str, operation: str) -> Mend | None:
        """Arm a crash or pause at the host's ``fault.amount``-th operation of a kind.

        The returned function disarms it, or restarts or resumes the host if it has fired. Return None if this
        operation is already armed.
        """

    def left_behind(self, name: str) -> bool:
        """Return whether a member is so far behind that it needs a snapshot."""

    def over(self, mend: Mend) -> None:
        """End the fault that ``mend`` heals ahead of schedule."""

    def operate(self, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
        """Delegate a fault to the operator. Return None if there is no operator or nothing to do."""


Breaker: TypeAlias = Callable[[FaultContext, Fault, tuple[str, ...]], Mend | None]


def others(stage: FaultContext, names: tuple[str, ...]) -> list[str]:
    """Return the hosts that faults may target, excluding ``names``."""
    return [name for name in stage.nodes if name not in names]


def cut(links: list[Link]) -> Mend:
    """Cut the links and return a function that restores them."""
    for link in links:
        link.cut += 1

    def mend() -> None:
        for link in links:
            link.cut -= 1

    return mend
