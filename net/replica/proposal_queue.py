"""The queue of writes and membership changes that are waiting to be proposed.

The core accepts proposals only when it knows a leader, and drops them during a leadership transfer or while
another membership change is pending. A dropped proposal can never commit, so it is safe to retry at the next
tick or leader change. It is removed once its client has a response, at its deadline at the latest. Dropped
proposals of other members go to ``ForwardedProposals``. Proposals that exceed the limit on uncommitted
entries are rejected immediately (``reject``). All proposals also wait here while the leader's backlog has no
room (``net.replica.backlog``).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from tercet.core.command import HEADER, Command
from tercet.core.raft.types import (
    ConfChange,
    Event,
    Propose,
    ProposeConfChange,
    ProposeRequest,
    decode_conf_change,
)
from tercet.core.rpc_errors import NOT_LEADER, RpcError

from .pending import PendingProposals

#: Commands that state what only the leader knows, and that do not carry its term. They are never forwarded:
#: a former leader's checkpoint would shorten a lease that its successor has renewed.
_LEADER_ONLY_COMMANDS: Final = frozenset({Command.LEASE_CHECKPOINT})


class ProposalQueue:
    """The queued proposals of member ``member_id``; their callbacks are registered in ``pending``.

    Args:
        batch_bytes: Size limit of one ``Propose`` event. A single proposal may exceed it.
        peer_timeout: See ``MemberConfig.peer_timeout``.
    """

    COMPONENTS = ("_forwarded",)
    PENDING_WORK = ("entries", "changes", "held")

    def __init__(
        self, member_id: int, pending: PendingProposals, batch_bytes: int, peer_timeout: float
    ) -> None:
        self.entries: list[bytes] = []  # entry data, in arrival order
        self.changes: list[ConfChange] = []
        self.held = False  # after a drop: wait for the next tick or leader change
        self._member_id = member_id
        self._pending = pending
        self._batch_bytes: Final = batch_bytes
        self._forwarded = ForwardedProposals(member_id, RETENTION_TIMEOUTS * peer_timeout)

    @property
    def ready(self) -> bool:
        """Whether there are proposals to submit now, provided that a leader is known."""
        forwarded = self._forwarded
        if self.held:
            return False
        return bool(self.entries or self.changes or forwarded.proposals or forwarded.changes)

    def take(self) -> list[Event]:
        """Remove all proposals and return them as core events."""
        events: list[Event] = []
        if self.entries:
            entries = self.entries
            self.entries = []
            events += self._batches(entries)
        if self.changes:
            changes = self.changes
            self.changes = []
            events += map(ProposeConfChange, changes)
        if self._forwarded:
            events += self._forwarded.take()
        return events

    def _batches(self, entries: list[bytes]) -> Iterator[Propose]:
        """Split entry data, in order, into events of at most ``batch_bytes`` or of one larger entry."""
        if sum(map(len, entries)) <= self._batch_bytes:
            yield Propose(tuple(entries))
            return
        batch: list[bytes] = []
        size = 0
        for data in entries:
            if batch and size + len(data) > self._batch_bytes:
                yield Propose(tuple(batch))
                batch = []
                size = 0
            batch.append(data)
            size += len(data)
        yield Propose(tuple(batch))

    def requeue(self, entries: Sequence[bytes], changes: Sequence[ConfChange], now: float) -> None:
        """Requeue proposals that the core dropped or could not forward. ``now`` is in monotonic seconds.

        Other members' proposals are dropped during a leadership transfer. Their senders keep no copy, so this
        member forwards them to the next leader.
        """
        self.held = True
        own_entries = [data for data in entries if self._is_awaited(data)]
        own_changes = [change for change in changes if self._is_awaited(change.context)]
        self.entries = own_entries + self.entries
        self.changes = own_changes + self.changes
        self._forwarded.keep(entries, changes, now)

    def defer(self, request: ProposeRequest, now: float) -> None:
        """Queue a follower's request that the core has not received. ``now`` is in monotonic seconds."""
        changes = [decode_conf_change(data) for data in request.conf_changes]
        # A former leader may return this member's own proposals.
        self.entries += filter(self._is_awaited, request.entries)
        self.changes += [change for change in changes if self._is_awaited(change.context)]
        self._forwarded.keep(request.entries, changes, now)

    def reject(self, entries: Sequence[bytes], error: RpcError) -> int:
        """Fail permanently dropped proposals and return the count.

        Other members are not notified about their proposals, so their clients time out.
        """
        return self._pending.fail(map(self.sequence_of, entries), error)

    def on_step_down(self) -> None:
        """Fail the queued proposals that are valid only in this member's term as the leader."""
        self.reject([data for data in self.entries if data[0] in _LEADER_ONLY_COMMANDS], NOT_LEADER)
        self.drop_completed()

    def drop_completed(self) -> None:
        """Remove the queued proposals whose clients already have a response."""
        if self.entries:
            self.entries = [data for data in self.entries if self._is_awaited(data)]
        if self.changes:
            self.changes = [change for change in self.changes if self._is_awaited(change.context)]

    def sweep(self, now: float) -> None:
        """Allow a retry and remove expired proposals. Called every tick."""
        self.held = False
        self._forwarded.sweep(now)
        self.drop_completed()

    def sequences(self) -> Iterator[int]:
        """Return the sequence numbers of the queued writes."""
        return map(self.sequence_of, self.entries)

    def all_sequences(self) -> set[int]:
        """Return the sequence numbers of the queued writes and membership changes."""
        return {*self.sequences(), *(self.sequence_of(change.context) for change in self.changes)}

    def _is_awaited(self, data: bytes) -> bool:
        """Return whether this is a local proposal whose caller has no result yet."""
        return self.sequence_of(data) in self._pending

    def sequence_of(self, data: bytes) -> int:
        """Return the sequence number of a local proposal, or 0 for another member's."""
        member_id, sequence = proposer_of(data)
        return sequence if member_id == self._member_id else 0


# The limits of ``ForwardedProposals``.
RETENTION_TIMEOUTS: Final = 5  # peer timeouts
PROPOSALS_MAX: Final = 10_000
#: The last proposal may exceed this.
FORWARDED_BYTES_MAX: Final = 16 << 20


def proposer_of(data: bytes) -> tuple[int, int]:
    """Return a command's member ID and sequence; (0, 0) if it has no header (Raft's own changes)."""
    if len(data) < HEADER.size:
        return 0, 0
    _, member, sequence = HEADER.unpack_from(data)
    return int(member), int(sequence)


class ForwardedProposals:
    """The proposals that followers forwarded to member ``member_id``, and that it could not append yet.

    That happens during a leadership transfer, or while the backlog has no room. The followers keep no copy,
    so only this member can pass the proposals on to the next leader. Retention is bounded in time, count and
    size; a proposal that is dropped times out on its originating member.
    """

    PENDING_WORK = ("proposals", "changes", "_size_bytes")

    def __init__(self, member_id: int, retention_seconds: float) -> None:
        self._member_id = member_id
        self._retention_seconds = retention_seconds
        self.proposals: list[bytes] = []
        self.changes: list[ConfChange] = []
        self._size_bytes = 0  # of ``proposals``
        self._expires_at = 0.0

    def __bool__(self) -> bool:
        return bool(self.proposals or self.changes)

    def keep(self, proposals: Iterable[bytes], changes: Iterable[ConfChange], now: float) -> None:
        """Store the proposals that came from other members. ``now`` is in monotonic seconds.

        Those beyond the limits are dropped. All stored proposals expire together with the oldest one.
        """
        is_first = not (self.proposals or self.changes)
        if is_first:
            self._expires_at = now + self._retention_seconds
        for data in proposals:
            has_room = len(self.proposals) < PROPOSALS_MAX and self._size_bytes < FORWARDED_BYTES_MAX
            if has_room and self._is_foreign(data):
                self.proposals.append(data)
                self._size_bytes += len(data)
        foreign_changes = [change for change in changes if self._is_foreign(change.context)]
        room_for_changes = PROPOSALS_MAX - len(self.changes)
        self.changes += foreign_changes[:room_for_changes]

    def _is_foreign(self, data: bytes) -> bool:
        """Return whether another member has proposed a command, rather than this one or Raft itself."""
        member_id, _ = proposer_of(data)
        return member_id not in (self._member_id, 0)

    def sweep(self, now: float) -> None:
        """Discard the proposals if they have expired."""
        if self and now > self._expires_at:
            self.take()

    def take(self) -> list[Event]:
        """Remove all proposals and return them as core events. Call this once a leader is known."""
        events: list[Event] = []
        if self.proposals:
            events.append(Propose(tuple(self.proposals)))
        events += map(ProposeConfChange, self.changes)
        self.proposals = []
        self.changes = []
        self._size_bytes = 0
        return events
