"""Who looks at every step that members take in one run, and what they say in the end."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from tercet.core.statemachine.definition import Definition
from tercet.net.node.node import Node

from ..cluster import StepListener
from ..faults.divergence import FalseAlarmChecker
from ..world.world import SimWorld
from .determinism import CommittedLog, find_chance
from .durability import DurabilityChecker
from .liveness import LivenessChecker
from .restart import RestartChecker
from .safety import SafetyChecker
from .serving import ServingChecker
from .state import StateChecker

__all__ = ["Checkers"]


class Checkers:
    """The judges of one run.

    Args:
        node: gives a member's node by its name; None: it is down.
        machines: of users, which the members have.
    """

    def __init__(
        self, sim: SimWorld, node: Callable[[str], Node | None], machines: Sequence[Definition]
    ) -> None:
        self._watch = SafetyChecker(sim)
        self._judges = (
            DurabilityChecker(sim),
            StateChecker(node),
            RestartChecker(node, lambda: sim.now),
            LivenessChecker(),
            FalseAlarmChecker(node),
            ServingChecker(node),
        )
        self._frozen: list[str] | None = None
        self._machines = machines
        self._log = CommittedLog()
        #: To be told of each step.
        self.listeners: tuple[StepListener, ...] = (self._watch, *self._judges)
        if machines:
            self.listeners += (self._log,)

    def freeze(self) -> bool:
        """Ignore later differences between members, which are injected; return whether all is well so far."""
        self._frozen = [judge.broken for judge in self._judges]
        return not any(self._frozen)

    def problems(self) -> list[str]:
        """What is wrong, once the run is over."""
        chance = find_chance(self._machines, self._log.entries())
        broken = self._frozen or [judge.broken for judge in self._judges]
        return [*self._watch.finish(), *filter(None, [*broken, chance])]
