"""Helpers that put a single Raft node into a chosen state, for unit tests."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeVar

from tercet.core.raft import (
    AppendReply,
    AppendRequest,
    Applied,
    Change,
    ChangeKind,
    ConfChange,
    Config,
    Effects,
    Entry,
    EntryKind,
    Event,
    HardState,
    HeartbeatReply,
    HeartbeatRequest,
    Message,
    Persisted,
    Progress,
    RaftState,
    Receive,
    Role,
    Tick,
    VoteReply,
    VoteRequest,
    encode_conf_change,
    restart,
    step,
)

_M = TypeVar("_M")

__all__ = [
    "Node",
    "change_of",
    "cluster",
    "conf_entry",
    "entries_of",
    "follower",
    "leader",
    "leaders",
    "progress_of",
    "rejection",
    "rules_of",
    "sent",
    "settle",
]


def entries_of(terms: Sequence[int], first: int = 1) -> tuple[Entry, ...]:
    """Return entries with these terms, starting at index ``first``."""
    return tuple(Entry(term, first + k, b"%d" % (first + k)) for k, term in enumerate(terms))


def change_of(kind: ChangeKind, node_id: int) -> ConfChange:
    return ConfChange((Change(kind, node_id),))


def conf_entry(index: int, kind: ChangeKind, node_id: int) -> Entry:
    """Return an entry of term 1 that changes one member."""
    return Entry(1, index, encode_conf_change(change_of(kind, node_id)), EntryKind.CONF_CHANGE)


class Node:
    """A Raft state and the effects of its last step. The test drives its disk and state machine."""

    def __init__(self, state: RaftState) -> None:
        self.state = state
        self.effects = Effects()

    def do(self, *events: Event) -> Effects:
        """Step through ``events`` and return the effects of the last one."""
        for event in events:
            self.state, self.effects = step(self.state, event)
        return self.effects

    def receive(self, *messages: Message) -> Effects:
        return self.do(*[Receive(message) for message in messages])

    def tick(self, times: int) -> list[Message]:
        """Tick ``times`` times and return all messages sent."""
        found: list[Message] = []
        for _ in range(times):
            effects = self.do(Tick())
            found += effects.send + effects.send_after_persist
        return found

    def time_out(self) -> list[Message]:
        """Tick until the election timeout elapses and return all messages sent."""
        return self.tick(self.state.election_timeout - self.state.election_elapsed)

    def persist(self) -> Effects:
        """Report the whole log as durable."""
        return self.do(Persisted(self.state.log.last_index, self.state.log.last_term))

    def apply(self) -> Effects:
        """Report all released entries as applied."""
        return self.do(Applied(self.state.released_index))

    @property
    def terms(self) -> list[int]:
        """The terms of the entries in the log."""
        log = self.state.log
        return [entry.term for entry in log.entries(log.base_index + 1, log.last_index)]

    # Builders for messages from other nodes to this one.

    def append(
        self,
        term: int,
        prev: int,
        prev_term: int,
        terms: Sequence[int] = (),
        *,
        commit: int = 0,
        sender: int = 2,
    ) -> AppendRequest:
        return AppendRequest(
            sender=sender,
            to=self.state.config.node_id,
            term=term,
            prev_log_index=prev,
            prev_log_term=prev_term,
            entries=entries_of(terms, prev + 1),
            leader_commit=commit,
        )

    def heartbeat(self, term: int, *, commit: int = 0, sender: int = 2) -> HeartbeatRequest:
        """Build a heartbeat whose commit term matches this node's entry at ``commit``."""
        return HeartbeatRequest(
            sender=sender,
            to=self.state.config.node_id,
            term=term,
            leader_commit=commit,
            commit_term=max(self.state.log.term_at(commit), 0),
        )

    def vote_request(self, term: int, last: int, last_term: int, *, sender: int = 3) -> VoteRequest:
        return VoteRequest(
            sender=sender,
            to=self.state.config.node_id,
            term=term,
            last_log_index=last,
            last_log_term=last_term,
        )

    def vote(self, sender: int, *, granted: bool = True) -> VoteReply:
        node_id, term = self.state.config.node_id, self.state.current_term
        return VoteReply(sender=sender, to=node_id, term=term, vote_granted=granted)

    def ack(self, sender: int, match_index: int) -> AppendReply:
        node_id, term = self.state.config.node_id, self.state.current_term
        return AppendReply(sender=sender, to=node_id, term=term, success=True, match_index=match_index)

    def heartbeat_reply(self, sender: int, context: int = 0, *, is_paused: bool = False) -> HeartbeatReply:
        node_id, term = self.state.config.node_id, self.state.current_term
        return HeartbeatReply(sender=sender, to=node_id, term=term, context=context, is_paused=is_paused)


def rules_of(effects: Effects) -> list[str]:
    return [each.rule for each in effects.rejections]


def sent(effects: Effects, kind: type[_M]) -> list[_M]:
    """Return the messages of one type from ``send`` and ``send_after_persist``."""
    return [each for each in effects.send + effects.send_after_persist if isinstance(each, kind)]


def follower(
    terms: Sequence[int] = (),
    *,
    term: int | None = None,
    voted_for: int = 0,
    commit: int = 0,
    voters: tuple[int, ...] = (1, 2, 3),
    **settings: object,
) -> Node:
    """Return node 1, just restarted with a log of these terms. PreVote and CheckQuorum default to off."""
    settings = {"pre_vote": False, "check_quorum": False, **settings}
    config = Config(node_id=1, voters=voters, **settings)  # type: ignore[arg-type]
    current = max([0, *terms]) if term is None else term
    state = restart(config, HardState(current, voted_for, commit), entries_of(terms))
    return Node(state)


def leader(terms: Sequence[int] = (), **settings: object) -> Node:
    """Return node 1, just elected in the next term. No entry of that term is durable yet."""
    node = follower(terms, **settings)  # type: ignore[arg-type]
    node.time_out()
    for voter in node.state.configuration.voters[1:]:
        if node.state.role != Role.LEADER:
            node.receive(node.vote(voter))
    assert node.state.role == Role.LEADER
    return node


def cluster(*logs: Sequence[int], term: int) -> dict[int, Node]:
    """Return nodes 1, 2, ..., just restarted in ``term`` with logs of these terms."""
    voters = tuple(range(1, len(logs) + 1))
    return {
        node_id: Node(
            restart(
                Config(node_id=node_id, voters=voters, pre_vote=False, check_quorum=False),
                HardState(term),
                entries_of(terms),
            )
        )
        for node_id, terms in zip(voters, logs, strict=True)
    }


def settle(nodes: dict[int, Node], messages: Sequence[Message]) -> None:
    """Deliver messages until none is left, with instant disks. Nodes not in ``nodes`` are down."""
    waiting = list(messages)
    while waiting:
        message = waiting.pop(0)
        if message.to not in nodes:
            continue
        node = nodes[message.to]
        effects = node.receive(message)
        waiting += effects.send + effects.send_after_persist
        if effects.entries:
            effects = node.persist()
            waiting += effects.send + effects.send_after_persist


def leaders(nodes: dict[int, Node]) -> list[int]:
    """Return the ids of the leaders."""
    return [node_id for node_id, node in nodes.items() if node.state.role == Role.LEADER]


def rejection(sender: int, prev: int, *, hint: int, term: int = 2) -> AppendReply:
    """Build a rejection of prevLogIndex ``prev``. ``hint`` is both the hint's index and its term."""
    return AppendReply(
        sender=sender, to=1, term=term, success=False, prev_log_index=prev, hint_index=hint, hint_term=hint
    )


def progress_of(node: Node) -> tuple[Progress, ...]:
    """Return the leader's progress of each member."""
    assert node.state.leadership is not None
    return node.state.leadership.progress
