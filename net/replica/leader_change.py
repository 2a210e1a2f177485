"""End the requests that a member has passed to a former leader, so that they do not wait for their timeout.

Their outcome is unknown, and a proposal is never sent again: the former leader may have received it, and may
still pass it on. A proposal ends once this member has applied an entry of the new term. By then it has
applied all that the new leader has inherited, so a proposal that survived has its result.

A leader that sent a message just before the term changed is probably transferring its leadership. It has one
election timeout to respond to its calls, and to pass on the proposals that it holds.
"""

from __future__ import annotations

from collections.abc import Callable

from tercet.core import rpc_errors
from tercet.core.raft import RaftState

from .pending import PendingProposals
from .proposal_queue import ProposalQueue


class LeaderChange:
    """The latest change of term on one member. Times are in monotonic seconds."""

    PENDING_WORK = ("is_in_progress", "_sent_sequences")

    def __init__(self, pending: PendingProposals, queue: ProposalQueue) -> None:
        #: Called with the ID of the new leader when no response of a former leader is expected any more.
        self.on_replaced: list[Callable[[int], None]] = []
        #: Whether ``advance`` has work left.
        self.is_in_progress = False
        self._pending = pending  # all proposals without a result
        self._queue = queue  # those of them that no leader has yet
        self._sent_sequences: list[int] = []  # of the others, when the term changed
        self._former_leader_deadline = 0.0
        self._is_announced = False  # whether ``on_replaced`` has been called

    def begin(self, before: RaftState, now: float) -> None:
        """Record that the term has changed. ``before`` is the last state of the previous term."""
        queued = self._queue.all_sequences()
        self._sent_sequences = [sequence for sequence in self._pending if sequence not in queued]
        self._former_leader_deadline = now
        may_be_transfer = before.leadership is not None or _has_live_leader(before)
        if may_be_transfer:
            election_seconds = before.config.election_ticks * before.config.tick_ms / 1000
            self._former_leader_deadline += election_seconds
        self._is_announced = False
        self.is_in_progress = True

    def advance(self, state: RaftState, now: float) -> int:
        """End the requests to the former leader, and return the number of proposals that have failed.

        Nothing happens until a new leader is known and the former one has had its time to respond. Then
        ``on_replaced`` ends the peer calls. The proposals fail once an entry of the new term is applied.
        """
        if not state.leader_id or now < self._former_leader_deadline:
            return 0
        if not self._is_announced:
            self._is_announced = True
            for listener in self.on_replaced:
                listener(state.leader_id)
        has_applied_new_term = state.log.term_at(state.applied_index) == state.current_term
        if not has_applied_new_term:
            return 0  # an inherited entry may still complete one of the proposals
        sent_sequences = self._sent_sequences
        self._sent_sequences = []
        self.is_in_progress = False
        return self._pending.fail(sent_sequences, rpc_errors.TIMEOUT_LEADER_FAIL)


def _has_live_leader(state: RaftState) -> bool:
    """Return whether this member has received from a leader within half an election timeout."""
    return state.leader_id != 0 and state.election_elapsed <= state.config.election_ticks // 2
