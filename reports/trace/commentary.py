"""Explain the steps of a transcript to a student: reads, acknowledgments, elections and responses to clients.

Lessons and what-if branches are transcripts. Recorded runs omit these details, which would bury their events.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from typing import Literal, NamedTuple

from tercet.core.raft import (
    AppendReply,
    AppendRequest,
    Effects,
    HeartbeatReply,
    Propose,
    ProposeRequest,
    RaftState,
    ReadIndex,
    ReadIndexReply,
    ReadIndexRequest,
    Receive,
    Role,
    SnapshotRequest,
    VoteReply,
    leader_lease,
)
from tercet.core.raft.read_index import leader_is_ready
from tercet.core.raft.state import Leadership
from tercet.core.trace import Step

from ..i18n import Phrase
from .describe import Name, range_text
from .entry_labels import proposal_label


def request_handling(step: Step, before: RaftState, after: RaftState, name: Name) -> Iterator[Phrase]:
    """Describe how a step forwards a request, and why a read waits or may proceed."""
    message = step.event.message if isinstance(step.event, Receive) else None
    sent = step.effects.send
    for request in sent:
        if isinstance(request, ReadIndexRequest):
            yield "requests a read index from {0}", name(request.to)
        elif isinstance(request, ProposeRequest):
            yield "forwards the request to {0}", name(request.to)
    if before.leadership is None or after.leadership is None:
        return
    replies = [reply for reply in sent if isinstance(reply, ReadIndexReply)]
    is_confirmed = bool(replies or step.effects.reads)
    if isinstance(step.event, ReadIndex) or isinstance(message, ReadIndexRequest):
        if is_confirmed:
            yield _why_no_round(step, before, name)
        elif not leader_is_ready(after):
            yield "the read waits until this leader has committed an entry of its own term"
        elif after.leadership.reads:
            last_round = after.leadership.reads[-1].round
            yield "the read waits until a quorum has responded to heartbeat round {0}", last_round
    elif isinstance(message, HeartbeatReply) and message.context and before.leadership.reads:
        if is_confirmed:
            yield _confirmation(step.node, message, before.leadership, after, name)
        else:
            yield "the read still waits for a quorum"
    for reply in replies:
        yield "sends read index {0} to {1}", reply.read_index, name(reply.to)


def _is_quorum(members: Collection[int], state: RaftState) -> bool:
    """Return whether ``members`` include a majority of each group of voters.

    The core's own count cannot decide this, because a disabled rule replaces it.
    """
    groups = (state.configuration.voters, state.configuration.outgoing)
    return all(2 * len(set(group) & set(members)) > len(group) for group in groups if group)


def _acknowledgers(leader: int, leadership: Leadership, heartbeat_round: int) -> list[int]:
    """Return the leader, and the members that have responded to this round or a later one."""
    return [leader, *(peer.node_id for peer in leadership.progress if peer.acked_round >= heartbeat_round)]


def _confirmation(
    leader: int, reply: HeartbeatReply, before: Leadership, after: RaftState, name: Name
) -> Phrase:
    """Return whether it was a quorum whose responses, up to ``reply``, have let reads proceed."""
    assert after.leadership is not None
    released_rounds = [read.round for read in before.reads if read not in after.leadership.reads]
    newest_round = max(released_rounds, default=reply.context)
    if _is_quorum(_acknowledgers(leader, after.leadership, newest_round), after):
        return "a quorum, which includes the leader, has now confirmed its leadership"
    if reply.sender in after.configuration.learners:
        return "counts the learner {0} like a voter, although no quorum has responded", name(reply.sender)
    return "accepts these responses, although no quorum has confirmed its leadership"


def _why_no_round(step: Step, leader: RaftState, name: Name) -> Phrase:
    """Return why a leader has confirmed a read in the step in which the read has arrived."""
    if _is_quorum((step.node,), leader):
        return "needs no heartbeat round, because it is a quorum by itself"
    if isinstance(step.event, Receive) and step.event.message.term == leader.current_term:
        sender = step.event.message.sender
        if _is_quorum((step.node, sender), leader):
            return (
                "needs no heartbeat round: the request shows that {0} was still in term {1}, and {0} and {2} "
                "are a quorum",
                name(sender),
                leader.current_term,
                name(step.node),
            )
    if leader_lease.valid(leader):
        return "needs no heartbeat round, because it considers its lease valid"
    return "does not confirm its leadership with a quorum"


def is_awaited_acknowledgment(step: Step, state: RaftState) -> bool:
    """Return whether a leader has received an acknowledgment of entries that remain uncommitted."""
    if state.leadership is None or not isinstance(step.event, Receive):
        return False
    reply = step.event.message
    return isinstance(reply, AppendReply) and reply.success and reply.match_index > state.commit_index


def is_response(step: Step) -> bool:
    """Return whether a step receives a response."""
    message = step.event.message if isinstance(step.event, Receive) else None
    return isinstance(message, VoteReply | AppendReply | HeartbeatReply | ReadIndexReply)


def counts(step: Step, before: RaftState, after: RaftState, name: Name) -> Iterator[Phrase]:
    """Give the votes of a candidate, or the acknowledgments of a leader, after it has received a response."""
    reply = step.event.message if isinstance(step.event, Receive) else None
    if isinstance(reply, VoteReply) and before.role in (Role.PRE_CANDIDATE, Role.CANDIDATE):
        granted = before.granted  # the core clears its own count when the election ends
        if reply.vote_granted and not step.effects.rejections:
            granted += (reply.sender,)
        template = "PreVotes: {0}" if before.role == Role.PRE_CANDIDATE else "votes: {0}"
        yield template, _share_of_voters(granted, before, name)
    if after.leadership is None:
        return
    peers = after.leadership.progress
    if isinstance(reply, AppendReply) and 0 < reply.match_index <= after.log.last_index:
        stored = [peer.node_id for peer in peers if peer.match_index >= reply.match_index]
        yield "acknowledgments of entry {0}: {1}", reply.match_index, _share_of_voters(stored, after, name)
    elif isinstance(reply, HeartbeatReply) and reply.context:
        confirmed = _acknowledgers(step.node, after.leadership, reply.context)
        yield "acknowledgments of round {0}: {1}", reply.context, _share_of_voters(confirmed, after, name)
        lease = after.leadership.lease
        if lease is not None and leader_lease.valid(after):
            yield "its lease ends in {0} tick(s)", lease.end - lease.now
    elif isinstance(reply, AppendReply | HeartbeatReply) and after.config.check_quorum:
        active = [step.node, *(peer.node_id for peer in peers if peer.active)]
        yield "active members for CheckQuorum: {0}", _share_of_voters(active, after, name)


def _share_of_voters(members: Collection[int], state: RaftState, name: Name) -> Phrase:
    """Count and name the voters among ``members``, for each group of a joint configuration."""

    def share(voters: tuple[int, ...]) -> Phrase:
        names = [name(voter) for voter in voters if voter in members]
        return "{0} of {1} ({2})", len(names), len(voters), ", ".join(names) or "none"

    configuration = state.configuration
    if configuration.outgoing:
        return "{0}; outgoing voters: {1}", share(configuration.voters), share(configuration.outgoing)
    return share(configuration.voters)


def progress(step: Step, before: RaftState, after: RaftState, name: Name) -> Iterator[Phrase]:
    """Describe the snapshots that a leader sends, and how an AppendEntries response changes its indexes."""
    if before.leadership is None or after.leadership is None:
        return
    for request in step.effects.send:
        if isinstance(request, SnapshotRequest):
            yield (
                "sends {0} its snapshot up to index {1} instead of entries",
                name(request.to),
                request.meta.index,
            )
    reply = step.event.message if isinstance(step.event, Receive) else None
    if not isinstance(reply, AppendReply):
        return
    indexes_before = {
        peer.node_id: (peer.next_index, peer.match_index) for peer in before.leadership.progress
    }
    for peer in after.leadership.progress:
        indexes = peer.next_index, peer.match_index
        if peer.node_id == reply.sender and indexes != indexes_before.get(peer.node_id):
            yield "for {0}, it now has nextIndex={1} and matchIndex={2}", name(peer.node_id), *indexes


def kept_entries(step: Step, before: RaftState) -> Iterator[Phrase]:
    """Describe the entries of an accepted AppendEntries that a follower already has, and those after them."""
    request = step.event.message if isinstance(step.event, Receive) else None
    if not isinstance(request, AppendRequest) or step.effects.rejections or step.effects == Effects():
        return
    log = before.log
    # The step has replaced or appended everything from its first new entry on.
    last_kept = step.effects.entries[0].index - 1 if step.effects.entries else log.last_index
    known_indexes = [
        entry.index
        for entry in request.entries
        if log.base_index < entry.index <= last_kept and log.term_at(entry.index) == entry.term
    ]
    if not known_indexes:
        return
    first_known = known_indexes[0]
    last_known = known_indexes[-1]
    has_gap = last_known - first_known >= len(known_indexes)  # possible only if a rule is disabled
    if has_gap:
        return
    yield "already has {0}", range_text(first_known, last_known)
    if len(known_indexes) == len(request.entries) and last_known < last_kept:
        later = range_text(last_known + 1, last_kept)
        yield "keeps {0}, because the request does not conflict with its log", later


def waiting_for_disk(before: RaftState, after: RaftState) -> Iterator[Phrase]:
    """Explain why a member with a stalled disk does not apply the entries that it has just committed."""
    # This is the first entry that is neither on the disk nor already passed to the state machine.
    first = max(after.persisted_index, after.released_index) + 1
    if after.commit_index > before.commit_index and first <= after.commit_index and after.installing is None:
        yield (
            "cannot apply {0} yet: Tercet applies an entry, and responds to its client, only when the "
            "member's own disk has it",
            range_text(first, after.commit_index),
        )


def missing_entry(leader: RaftState, states: Mapping[int, RaftState], committed: int) -> Iterator[Phrase]:
    """Explain why a new leader may lack an entry that a majority has. All rules must be enabled.

    Args:
        states: The last known state of each member.
        committed: The highest index that any member has ever committed.
    """
    voters = leader.configuration.voters
    copies: Counter[tuple[int, int]] = Counter()  # of each uncommitted entry, by its index and term
    for log in (states[voter].log for voter in voters if voter in states):
        for entry in log.entries(max(committed, log.base_index) + 1, log.last_index):
            copies[entry.index, entry.term] += 1
    for (index, term), count in sorted(copies.items()):
        is_missing = index > leader.log.last_index or leader.log.term_at(index) != term
        if is_missing and count > len(voters) // 2:
            yield (
                "lacks entry {0} of term {1}, although a majority has it. This is safe, because that entry "
                "was never committed: a leader counts copies only for entries of its own term (figure 8)",
                index,
                term,
            )
            return


class ClientRequest(NamedTuple):
    """A client's request to a member.

    It has "failed" if the member has rejected it or has crashed. A read is "stale" instead of "ok" if its
    read index lacks an entry that was committed before the read began.
    """

    member: int
    label: str
    status: Literal["waiting", "ok", "stale", "failed"]


class _Response(NamedTuple):
    after_index: int  # the member responds when it has applied this index
    request: bytes | int  # the data of a write, or the context of a read
    text: Phrase


class ClientResponses:
    """Follows each client's request to the step in which its member can respond.

    A member responds to a write when it has applied its entry, and to a read when it has applied the read
    index. A crash ends the requests at that member without a response.

    Attributes:
        newest: The last request of any client, with the ID of its member; None before the first one.
    """

    def __init__(self) -> None:
        self._writes: dict[int, list[bytes]] = {}  # by member, the data of those that are not committed
        self._origins: dict[tuple[int, int], int] = {}  # the client's member, by an entry's index and term
        self._responses: dict[int, list[_Response]] = {}  # by member
        self.newest: ClientRequest | None = None
        self._newest_request: bytes | int = b""  # as in ``_Response``
        self._committed_before_newest = 0  # the highest commitIndex of any member when it began

    def forget(self, member: int) -> None:
        """Forget the requests at a member that has crashed."""
        self._end_newest(member, "failed")
        self._writes.pop(member, None)
        self._responses.pop(member, None)
        self._origins = {entry: origin for entry, origin in self._origins.items() if origin != member}

    def after(self, step: Step, applied: int, committed: int) -> list[Phrase]:
        """Return the responses of a step.

        Args:
            applied: The index up to which its member has applied the log after the step.
            committed: The highest commitIndex that any member has had so far.
        """
        self._track_newest(step, committed)
        self._track_proposals(step)
        self._queue_responses(step)
        waiting = self._responses[step.node]
        self._responses[step.node] = [response for response in waiting if response.after_index > applied]
        due = [response for response in waiting if response.after_index <= applied]
        for response in due:
            if response.request == self._newest_request:
                is_read = isinstance(response.request, int)
                is_stale = is_read and response.after_index < self._committed_before_newest
                self._end_newest(step.node, "stale" if is_stale else "ok")
        return [response.text for response in due]

    def _track_newest(self, step: Step, committed: int) -> None:
        """Replace ``newest`` if the step receives a client's request."""
        match step.event:
            case Propose(entries=(*_, data)):
                self._newest_request = data
                label = proposal_label(data)
            case ReadIndex(context=context):
                self._newest_request = context
                label = "read"
            case _:
                return
        self.newest = ClientRequest(step.node, label, "failed" if step.effects.rejections else "waiting")
        self._committed_before_newest = committed

    def _end_newest(self, member: int, status: Literal["ok", "stale", "failed"]) -> None:
        if self.newest is not None and (self.newest.member, self.newest.status) == (member, "waiting"):
            self.newest = self.newest._replace(status=status)

    def _track_proposals(self, step: Step) -> None:
        """Record a client's new writes, and the member from whose client the appended entries come."""
        event = step.event
        if isinstance(event, Propose):
            self._writes.setdefault(step.node, []).extend(event.entries)
            origin = step.node
        elif isinstance(event, Receive) and isinstance(event.message, ProposeRequest):
            origin = event.message.sender
        else:
            return
        for entry in step.effects.entries:
            self._origins[entry.index, entry.term] = origin

    def _queue_responses(self, step: Step) -> None:
        """Queue a response for each committed write of the member's client, and for each confirmed read."""
        uncommitted_writes = self._writes.setdefault(step.node, [])
        waiting = self._responses.setdefault(step.node, [])
        for entry in step.effects.committed:
            is_from_own_client = self._origins.get((entry.index, entry.term)) == step.node
            if is_from_own_client and entry.data in uncommitted_writes:
                uncommitted_writes.remove(entry.data)
                text = "responds to its client: the write of {0} has succeeded", proposal_label(entry.data)
                waiting.append(_Response(entry.index, entry.data, text))
        for read in step.effects.reads:
            waiting.append(_Response(read.read_index, read.context, "responds to its client's read"))
