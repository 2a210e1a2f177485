"""What happens in a trace, in words: messages, steps and what comes of them as short sentences.

Used by ``tercet trace show`` and by the player. The words are for people who learn: roles and rules by
their names, refusals with the sentence and the section of the paper that ``core.raft.rejections`` gives.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping

from tercet.core.raft import (
    RULES,
    AppendReply,
    AppendRequest,
    Applied,
    ChangeKind,
    ConfChange,
    Effects,
    Entry,
    Event,
    HeartbeatReply,
    HeartbeatRequest,
    Message,
    Persisted,
    Propose,
    ProposeConfChange,
    ProposeRequest,
    ReadIndex,
    ReadIndexReply,
    ReadIndexRequest,
    Receive,
    Rejection,
    Role,
    SnapshotInstalled,
    SnapshotMeta,
    SnapshotReady,
    SnapshotRequest,
    SnapshotSent,
    Tick,
    TimeoutNow,
    TransferLeader,
    TransferRequest,
    Unreachable,
    VoteReply,
    VoteRequest,
)

from ..i18n import Phrase, listed, numbered
from .entry_labels import proposal_label, short_name

__all__ = ["Name", "consequences", "event_text", "message_text", "refusal_text", "role_name"]

#: Gives a node's name.
Name = Callable[[int], str]

_ROLES = {
    Role.FOLLOWER: "follower",
    Role.PRE_CANDIDATE: "pre-candidate",
    Role.CANDIDATE: "candidate",
    Role.LEADER: "leader",
}
_WORDS = {
    ChangeKind.ADD_VOTER: "add {0} as a voter",
    ChangeKind.REMOVE: "remove {0}",
    ChangeKind.ADD_LEARNER: "add {0} as a learner",
}


def role_name(role: int) -> str:
    """A role in lower case, as it is spoken."""
    return _ROLES[Role(role)]


def change_text(change: ConfChange, name: Name) -> Phrase:
    """A configuration change in words."""
    if not change.changes:
        return "leave the joint configuration"
    return listed([(_WORDS[one.kind], short_name(one.node_id, name)) for one in change.changes])


def _snapshot(meta: SnapshotMeta) -> Phrase:
    return "the snapshot up to {0} of term {1}", meta.index, meta.term


def _entries(entries: tuple[Entry, ...]) -> Phrase:
    first, last = entries[0].index, entries[-1].index
    return ("entry {0}", first) if first == last else ("entries {0}-{1}", first, last)


def _rule(rule: str) -> str:
    known = RULES.get(rule)
    return known.sentence if known else rule


def refusal_text(refusal: Rejection, name: Name) -> tuple[Phrase, str]:
    """A refusal as a sentence, and where the rule is written; the rule itself and "" when it is not known.

    Member ids in it become names.
    """
    known = RULES.get(refusal.rule)
    detail = re.sub(r"\b\d{9,}\b", lambda found: name(int(found.group())), refusal.detail)
    sentence = known.sentence if known else refusal.rule
    source = f"Raft {known.source}" if known else ""
    return (("{0} ({1})", sentence, numbered(detail)) if detail else sentence), source


def message_text(message: Message) -> Phrase:
    """What a message says, without who says it to whom."""
    match message:
        case VoteRequest() | VoteReply():
            return _vote(message)
        case AppendRequest():
            before, term = message.prev_log_index, message.prev_log_term
            if not message.entries:
                asked = "do we agree up to {0} of term {1}? Committed is {2}"
                return asked, before, term, message.leader_commit
            told = "append {0} after {1} of term {2}; committed is {3}"
            return told, _entries(message.entries), before, term, message.leader_commit
        case AppendReply():
            if message.success:
                return "my log agrees up to {0}", message.match_index
            if message.refusal == "term/stale":
                return "your term is over, mine is {0}", message.term
            if message.hint_term:
                says = "no; my entry {0} is of term {1}. {2}"
                return says, message.hint_index, message.hint_term, _rule(message.refusal)
            if not message.refusal:  # of somebody's own server, which gives no reason
                return "no"
            return "no; try {0}. {1}", message.hint_index, _rule(message.refusal)
        case HeartbeatRequest():
            if message.context:
                return "heartbeat; committed is {0}, read round {1}", message.leader_commit, message.context
            return "heartbeat; committed is {0}", message.leader_commit
        case HeartbeatReply():
            return ("I hear you, read round {0}", message.context) if message.context else "I hear you"
        case ProposeRequest():
            wanted: list[Phrase] = [proposal_label(data) for data in message.entries[:3]]
            wanted += ["a configuration change"] * len(message.conf_changes)
            return "please append {0}", listed(wanted)
        case SnapshotRequest():
            return "the entries you need are gone; take {0}", _snapshot(message.meta)
        case TransferRequest():
            return "please hand leadership over"
        case TimeoutNow():
            return "campaign at once: you shall lead"
        case ReadIndexRequest():
            return "which index must I have applied to read?"
        case ReadIndexReply():
            return "read at index {0}", message.read_index


def _vote(message: VoteRequest | VoteReply) -> Phrase:
    if isinstance(message, VoteRequest):
        asked = "would you vote for me" if message.pre_vote else "vote for me"
        place = message.term, message.last_log_index, message.last_log_term
        return asked + " in term {0}? My log ends at {1} of term {2}", *place
    if message.vote_granted:
        return "pre-vote granted" if message.pre_vote else "vote granted"
    if not message.refusal:
        return "vote refused"
    return "no pre-vote. {0}" if message.pre_vote else "no vote. {0}", _rule(message.refusal)


def event_text(event: Event, name: Name) -> Phrase:
    """What happened to a node, with the node as the unspoken subject."""
    match event:
        case Tick():
            return "time passes"
        case Receive(message=message):
            return "hears from {0}: {1}", name(message.sender), message_text(message)
        case Propose(entries=entries):
            asked: list[Phrase] = [proposal_label(data) for data in entries[:3]]
            if len(entries) > 3:
                return "a client asks: {0} and {1} more", listed(asked), len(entries) - 3
            return "a client asks: {0}", listed(asked)
        case ReadIndex():
            return "a client wants to read"
        case Persisted(index=index):
            return "the log is durable up to {0}", index
        case Applied(index=index):
            return "applied up to {0}", index
        case ProposeConfChange(change=change):
            return "a client asks: {0}", change_text(change, name)
        case TransferLeader(target=target):
            return "is asked to hand leadership to {0}", name(target) if target else "anybody"
        case SnapshotReady(meta=meta, release=release):
            return "{0} is durable; entries up to {1} may go", _snapshot(meta), release
        case SnapshotInstalled(index=index):
            return "the snapshot up to {0} is installed", index
        case SnapshotSent(member=member, ok=ok):
            done = "the transfer of a snapshot to {0} is done"
            return done if ok else "the transfer of a snapshot to {0} failed", name(member)
        case Unreachable(member=member):
            return "the connection to {0} is lost", name(member)


def consequences(
    effects: Effects, name: Name, before: Mapping[str, int], after: Mapping[str, int]
) -> list[Phrase]:
    """What came of a step: sentences about role, vote, log, commit and reads (``refusal_text`` has the rest).

    Args:
        effects: of the step.
        name: gives a node's name.
        before: role, term, vote, leader and commit before the step.
        after: the same after it.
    """
    found = _office(name, before, after)
    if effects.entries:
        found.append(("writes {0}", _entries(effects.entries)))
    if after["commit"] > before["commit"]:
        found.append(("knows that everything up to {0} is committed", after["commit"]))
    if effects.committed:
        found.append(("applies {0}", _entries(effects.committed)))
    if effects.reads:
        found.append(("may serve {0} read(s) at index {1}", len(effects.reads), effects.reads[0].read_index))
    if effects.dropped_reads:
        found.append(("gives up {0} read(s)", len(effects.dropped_reads)))
    if effects.dropped:
        found.append(("drops {0} proposal(s)", len(effects.dropped)))
    if effects.dropped_conf_changes:
        found.append(("drops {0} configuration change(s)", len(effects.dropped_conf_changes)))
    if effects.install is not None:
        found.append(("loads {0} in place of its log", _snapshot(effects.install)))
    if effects.configuration is not None:
        found.append(configuration_text(effects.configuration, name))
    return found


def _office(name: Name, before: Mapping[str, int], after: Mapping[str, int]) -> list[Phrase]:
    """What is new about term, role, vote and leader."""
    found: list[Phrase] = []
    if after["term"] != before["term"] and after["role"] == before["role"]:
        found.append(("enters term {0}", after["term"]))
    if after["role"] != before["role"]:
        found.append(("becomes {0} in term {1}", role_name(after["role"]), after["term"]))
    if after["vote"] != before["vote"] and after["vote"]:
        found.append(("votes for {0}", name(after["vote"])))
    if after["leader"] != before["leader"]:
        if after["leader"] and after["role"] != Role.LEADER:
            found.append(("follows {0}", name(after["leader"])))
        elif not after["leader"] and after["role"] == before["role"]:
            found.append("knows no leader")
    return found


def configuration_text(meta: SnapshotMeta, name: Name) -> Phrase:
    """Who takes part from now on."""
    voters = listed([*map(name, meta.voters)]) if meta.voters else "nobody"
    text: Phrase = ("counts with {0}", voters)
    if meta.outgoing:
        text = ("{0}, jointly with {1}", text, listed([*map(name, meta.outgoing)]))
    return ("{0}; learning: {1}", text, listed([*map(name, meta.learners)])) if meta.learners else text
