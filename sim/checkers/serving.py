"""Check that a member serves clients only from a state at least as new as any that it had before."""

from __future__ import annotations

from collections.abc import Callable

from tercet.core.raft.state import RaftState
from tercet.net.node.node import Node

from ..violation import Checker, Violation

__all__ = ["ServingChecker"]


class ServingChecker:
    """A ``cluster.StepListener``; ``violation`` is the first violation, or None.

    Args:
        node_of: returns the node that started last on a host, or None before the first start.
    """

    def __init__(self, node_of: Callable[[str], Node | None]) -> None:
        self.violation: Violation | None = None
        self._node_of = node_of
        self._highest: dict[int, int] = {}  # applied index by member ID, across incarnations

    def __call__(self, name: str, event: object, effects: object, state: RaftState) -> None:
        node = self._node_of(name)
        if node is None:
            return
        applied, before = node.applied_index, self._highest.get(node.member_id, 0)
        if applied > before:
            self._highest[node.member_id] = applied
        elif applied < before and node.serves_clients and not self.violation:
            detail = (
                f"it serves clients at applied index {applied}, but had applied {before} before its restart"
            )
            self.violation = Violation(Checker.INVARIANTS, "monotonic state", detail, name)
