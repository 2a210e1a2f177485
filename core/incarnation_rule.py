"""How members agree on an incarnation, and which messages they accept before they have agreed.

The first entry that proposes an incarnation starts it. A leader appends nothing but no-ops before such an
entry, so logs of one origin that have no incarnation also have the same state. The entry is usually a
member's announcement of its name, so that the log is no longer than etcd's.

Raft identifies an entry by its index and term, which are unique only within one incarnation. So members
send each other their ``Claim``. If two claims conflict, the members do not connect. If they only differ,
one member may just be lagging, and ``accepts`` decides for each message.
"""

from __future__ import annotations

from typing import Final

from google.protobuf.message import DecodeError

from .command import HEADER, Command
from .incarnation import NO_INCARNATION, Claim, Incarnation, compare
from .raft import types
from .raft.election import log_up_to_date
from .raft.log import Log
from .raft.state import RaftState
from .wire.proto import internal_pb2 as internal

#: The messages with which a member leads, or campaigns.
_LEADING: Final = (
    types.VoteRequest,
    types.AppendRequest,
    types.HeartbeatRequest,
    types.SnapshotRequest,
    types.TimeoutNow,
    types.ReadIndexReply,
)


def proposed_by(data: bytes) -> Incarnation:
    """Return the incarnation that the data of an entry proposes. Its ID is 0 if there is none."""
    if data and data[0] == Command.INCARNATION:
        return Incarnation.decode(data[HEADER.size :])
    if data and data[0] == Command.MEMBER_ATTRIBUTES:
        try:
            return Incarnation.decode(internal.MemberAttributes.FromString(data[HEADER.size :]).incarnation)
        except DecodeError:
            pass
    return NO_INCARNATION


def claim_of(state: RaftState, applied: Incarnation) -> Claim:
    """Return the claim of a member whose state machine has the incarnation ``applied``."""
    log = state.log
    incarnation = applied
    for entry in log.entries(max(state.applied_index, log.base_index) + 1, log.last_index):
        incarnation = incarnation.after(proposed_by(entry.data), entry.index)
    is_committed = incarnation.index <= min(state.commit_index, state.persisted_index)
    return Claim(incarnation, is_committed=bool(incarnation.id) and is_committed)


def needs_proposal(event: types.Event) -> bool:
    """Return whether a leader whose log has no incarnation must append one before it handles ``event``."""
    request = event.message if isinstance(event, types.Receive) else event
    if isinstance(request, types.Propose | types.ProposeRequest):
        return not (request.entries and proposed_by(request.entries[0]).id)
    return isinstance(request, types.ProposeConfChange)


def accepts(own: Claim, log: Log, sender: Claim, message: types.Message) -> bool:
    """Return whether a member with this claim and log may pass a peer's message to Raft."""
    if compare(own, sender).is_conflict:
        return False
    if own.incarnation.id == sender.incarnation.id:
        return True
    # Members 2 and 3 lose their disks and elect 2 in a high term. It would overwrite the log of member 1.
    if own.is_committed and isinstance(message, _LEADING) and not _is_losing_candidate(log, message):
        return False
    return not matches_falsely(own, log, sender, message)


def _is_losing_candidate(log: Log, message: types.Message) -> bool:
    """Return whether ``message`` requests a binding vote that Raft rejects because of the candidate's log.

    Without PreVote, a lagging member keeps raising its term. The others must learn it to get its vote.
    """
    if not isinstance(message, types.VoteRequest) or message.pre_vote:
        return False
    return not log_up_to_date(log, message.last_log_index, message.last_log_term)


def matches_falsely(own: Claim, log: Log, sender: Claim, message: types.Message) -> bool:
    """Return whether Raft would take an entry of another incarnation for the one in ``log``.

    Logs with different incarnations differ from the first entry that starts one. Within one incarnation, Log
    Matching then rules out equal terms at any later index.
    """
    if own.incarnation.id == sender.incarnation.id:
        return False
    differs_from = min(claim.incarnation.index for claim in (own, sender) if claim.incarnation.id)
    return any(index >= differs_from and log.term_at(index) == term for index, term in _positions(message))


def _positions(message: types.Message) -> list[tuple[int, int]]:
    """Return the index and term of each of the sender's entries that the receiver looks up in its own log."""
    match message:
        case types.AppendRequest():
            previous = (message.prev_log_index, message.prev_log_term)
            return [previous, *((entry.index, entry.term) for entry in message.entries)]
        case types.HeartbeatRequest():
            return [(message.leader_commit, message.commit_term)]
        case types.VoteRequest() | types.VoteReply():
            return [(message.commit_index, message.commit_term)]
        case types.SnapshotRequest():
            return [(message.meta.index, message.meta.term)]
    return []
