"""The judgment of ``net.node.fitness.Fitness``, for the tests of components that run without a node."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from math import inf

from tercet.net.node.fitness import Problem


@dataclass
class FakeFitness:
    problem: Problem | None = None
    is_paused: bool = False
    is_cluster_full: bool = False
    room_bytes: float = inf
    reserve_room_bytes: float = inf
    on_cluster_full: list[Callable[[], None]] = field(default_factory=list)

    def has_reported_unfit(self, member_id: int) -> bool:
        return False
