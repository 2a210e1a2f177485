"""Check that a member serves clients only from a state at least as new as any that it had before."""

from __future__ import annotations

from collections.abc import Callable

from tercet.core.raft.state import RaftState
from tercet.net.server.parts import MemberParts

from ..common.objects import Component, ObjectId
from ..common.violation import Checker, Discrepancy, Violation


class ServingChecker:
    """A ``cluster.StepListener``; ``violation`` is the first violation, or None.

    Args:
        parts_of: returns the member that started last on a host, or None before the first start.
    """

    def __init__(self, parts_of: Callable[[str], MemberParts | None]) -> None:
        self.violation: Violation | None = None
        self._parts_of = parts_of
        self._highest: dict[int, int] = {}  # applied index by member ID, across processes

    def __call__(self, name: str, event: object, effects: object, state: RaftState) -> None:
        """Report a member that serves clients below the highest index that it has ever applied."""
        parts = self._parts_of(name)
        if parts is None:
            return
        replica = parts.replica
        applied = replica.applied_index
        highest = self._highest.get(replica.member_id, 0)
        if applied > highest:
            self._highest[replica.member_id] = applied
        elif applied < highest and parts.gate.is_open and not self.violation:
            detail = (
                f"it serves clients at applied index {applied}, but had applied {highest} before its restart"
            )
            discrepancy = Discrepancy(
                detail, (ObjectId.entry(highest), ObjectId.component(Component.STORAGE))
            )
            self.violation = discrepancy.violation(Checker.INVARIANTS, "monotonic state", name)
