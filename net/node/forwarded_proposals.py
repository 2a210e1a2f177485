"""Hold proposals that followers forwarded to this leader during a leadership transfer.

The followers keep no copy, so only this member can pass the proposals on to the next leader. Retention is
bounded in time and count; a proposal that is dropped times out on its originating member.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from tercet.core.raft.types import ConfChange, Event, Propose, ProposeConfChange

from .interfaces import COMMAND_HEADER

__all__ = ["ForwardedProposals", "proposer_of"]

RETENTION_SECONDS: Final = 5.0
PROPOSALS_MAX: Final = 10_000


def proposer_of(data: bytes) -> tuple[int, int]:
    """Return a command's member ID and sequence; (0, 0) if it has no header (Raft's own changes)."""
    if len(data) < COMMAND_HEADER.size:
        return 0, 0
    _, member, sequence = COMMAND_HEADER.unpack_from(data)
    return int(member), int(sequence)


class ForwardedProposals:
    """The proposals that member ``member_id`` holds for other members."""

    def __init__(self, member_id: int) -> None:
        self._member_id = member_id
        self.proposals: list[bytes] = []
        self.changes: list[ConfChange] = []
        self._until = 0.0

    def __bool__(self) -> bool:
        return bool(self.proposals or self.changes)

    def keep(self, proposals: Iterable[bytes], changes: Iterable[ConfChange], now: float) -> None:
        """Store the proposals that came from other members. ``now`` is in monotonic seconds."""
        if not self:
            self._until = now + RETENTION_SECONDS
        mine = (self._member_id, 0)  # 0: proposed by Raft itself
        found = [data for data in proposals if proposer_of(data)[0] not in mine]
        foreign_changes = [change for change in changes if proposer_of(change.context)[0] not in mine]
        self.proposals += found[: PROPOSALS_MAX - len(self.proposals)]
        self.changes += foreign_changes[: PROPOSALS_MAX - len(self.changes)]

    def sweep(self, now: float) -> None:
        """Discard the proposals if they have expired."""
        if now > self._until:
            self.proposals, self.changes = [], []

    def take(self) -> list[Event]:
        """Remove all proposals and return them as core events. Call this once a leader is known."""
        proposals, self.proposals = self.proposals, []
        changes, self.changes = self.changes, []
        events: list[Event] = [ProposeConfChange(change) for change in changes]
        return [Propose(tuple(proposals)), *events] if proposals else events
