"""Check Raft's rules (``raft_rules``) on every step of a run, and on hypothetical steps next to it.

A run reaches few of the situations that the rules are about: a candidate with a longer but older log, an
acknowledgment from an earlier term, a joint configuration. The core is pure, so a *probe* can branch from a
member's real state without affecting the run. It is a short random walk of events that the member's peers and
drivers could produce, with terms and indexes at and around the boundaries of that state. If it ends at
a leader, the cluster then becomes idle, and the leader must resume replication without a further proposal.

A run spends a few probes on its start, where they find most bugs of the core at once. It keeps the others for
rare moments: a member has just entered a *situation*, such as a leadership transfer or the installation of a
snapshot, that no probe of that term has branched from.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple, TypeVar, cast

from msgspec.structs import replace

from tercet.core.errors import Corruption
from tercet.core.raft import step, types
from tercet.core.raft.membership import meta_of
from tercet.core.raft.progress import ProgressState
from tercet.core.raft.snapshot import snapshot_meta
from tercet.core.raft.state import Config, RaftState
from tercet.core.raft.types import Change, ChangeKind, Effects, Entry, Event, Receive, Role

from ..common.objects import Component, ObjectId
from ..common.violation import Checker, Discrepancy, Violation
from ..engine.seeds import stream
from .invariants import RuleViolation
from .raft_rules import check_step
from .raft_steps import RecordedStep, component_of_rule, describe_wrong_step, entries_of_step

T = TypeVar("T")

_PROBES_MAX: Final = 50  # per run
_OPENING_PROBES: Final = 10
_TERMS_PER_SITUATION: Final = 4  # so that the situations of every election leave probes for the rare ones
_PROBE_MOVES: Final = 40  # a move is one event, or a burst of similar ones
_OTHER_CONFIG_RATE: Final = 0.15  # of the probes
_IDLE_HEARTBEATS: Final = 4  # one to note a stall, one to probe, one to request a snapshot, and one spare
_PROMISES_MS: Final = (0, 300, 1_000, 1_000, 10_000)  # that the followers in a probe make
#: A guard can exceed the promise behind it by this much: ``guard_at_start`` rounds up, and adds one tick.
_GUARD_MARGIN_TICKS: Final = 2
_NEW_MEMBERS: Final = (1, 2, 3)  # IDs that a probe may add


class ProbeStep(NamedTuple):
    """One step of a probe."""

    before: RaftState
    event: Event
    effects: Effects
    after: RaftState


class _Situation(NamedTuple):
    """The properties of a member's state that decide which rules a probe can reach from it."""

    role: int
    has_uncommitted_old_entry: bool  # of an earlier term
    has_truncated: bool  # its log, in this term
    is_installing: bool
    has_learners: bool
    is_changing_members: bool  # as the leader
    is_transferring: bool
    is_sending_snapshot: bool


def _situation_of(state: RaftState) -> _Situation:
    """Classify a state. After the opening probes, each situation gets one probe per term at most."""
    leadership = state.leadership
    is_changing_members = False
    is_transferring = False
    is_sending_snapshot = False
    if leadership is not None:
        is_changing_members = leadership.pending_conf_index > state.applied_index
        is_transferring = leadership.transfer_target != 0
        is_sending_snapshot = any(peer.state == ProgressState.SNAPSHOT for peer in leadership.progress)
    has_uncommitted_entry = state.commit_index < state.log.last_index
    next_term = state.log.term_at(state.commit_index + 1)  # of the first uncommitted entry
    return _Situation(
        role=state.role,
        has_uncommitted_old_entry=has_uncommitted_entry and next_term < state.current_term,
        has_truncated=state.conflict_term > 0 and state.conflict_term == state.current_term,
        is_installing=state.installing is not None,
        has_learners=bool(state.configuration.learners),
        is_changing_members=is_changing_members,
        is_transferring=is_transferring,
        is_sending_snapshot=is_sending_snapshot,
    )


class RuleChecker:
    """A ``cluster.StepListener``. ``violation`` describes the first broken rule.

    Args:
        probes: Also check hypothetical steps. The real steps are always checked.
    """

    def __init__(self, seed: int, *, probes: bool) -> None:
        self.violation: Violation | None = None
        #: The real state from which a failed probe branched, and its steps. None unless a probe has failed.
        self.failed_probe: tuple[RaftState, list[ProbeStep]] | None = None
        self._rng = stream(seed, "probes")
        self._states: dict[str, RaftState] = {}
        self._knew_leader: set[str] = set()  # the members that have had a leader since their last start
        self._probes_max = _PROBES_MAX if probes else 0
        self._probe_count = 0
        self._steps_since_probe = 0
        self._probed_terms: dict[_Situation, set[int]] = {}

    def __call__(self, name: str, event: object, effects: object, state: RaftState) -> None:
        """Check the rules on a real step, and branch a probe from its result if one is due."""
        before = self._states.get(name, state)
        self._states[name] = state
        if self.violation:
            return
        if event is None:  # the member has started
            self._check_restart(name, before, state)
            self._knew_leader.discard(name)
            return
        if state.leader_id:
            self._knew_leader.add(name)
        assert isinstance(effects, Effects)
        self._steps_since_probe += 1
        try:
            _check_and_describe(before, event, effects, state, "it broke this rule")
        except RuleViolation as violation:
            self.violation = _on_member(violation, name)
            return
        if self._probe_count < self._probes_max and self._is_probe_due(state):
            self._probe(name, state)

    def _is_probe_due(self, state: RaftState) -> bool:
        """Return whether an opening probe is due, or the member is in a situation that is new in its term."""
        if self._probe_count < _OPENING_PROBES:
            # The gaps between the opening probes grow: the k-th comes k steps after the previous one.
            return self._steps_since_probe > self._probe_count
        terms = self._probed_terms.get(_situation_of(state), ())
        return state.current_term not in terms and len(terms) < _TERMS_PER_SITUATION

    def _probe(self, name: str, state: RaftState) -> None:
        """Run one probe from a member's state. If it breaks a rule, keep its steps in ``failed_probe``."""
        self._probed_terms.setdefault(_situation_of(state), set()).add(state.current_term)
        self._probe_count += 1
        self._steps_since_probe = 0
        steps: list[ProbeStep] = []
        try:
            probe(state, self._rng, steps.append)
        except RuleViolation as broken:
            # The entries of a probe are invented, so the run has no story of them.
            component = ObjectId.component(component_of_rule(broken.rule), name)
            self.violation = replace(broken.violation(name), is_hypothetical=True, objects=(component,))
            self.failed_probe = (state, steps)

    def _check_restart(self, name: str, before: RaftState, after: RaftState) -> None:
        """Check that a member keeps its promise not to vote, as if no time had passed while it was down."""
        remaining_ms = (before.lease_guard - _GUARD_MARGIN_TICKS) * before.config.tick_ms
        # The power fails while a starting member stores the length of its promises, before it has made one.
        if name not in self._knew_leader:
            remaining_ms = min(remaining_ms, before.config.earlier_promise_ms)
        guard_ms = after.lease_guard * after.config.tick_ms
        if before.config.node_id == after.config.node_id and guard_ms < remaining_ms:
            detail = f"it has promised not to vote for {remaining_ms} ms, but restarts with {guard_ms} ms"
            objects = (ObjectId.component(Component.READS), ObjectId.component(Component.ELECTION))
            discrepancy = Discrepancy(detail, objects)
            self.violation = discrepancy.violation(Checker.INVARIANTS, "leader lease (thesis 6.4.1)", name)


def _on_member(broken: RuleViolation, name: str) -> Violation:
    """Return the violation of a real step. Its component is that of the member, which alone has decided."""
    return replace(broken.violation(name), objects=tuple(item.on_host(name) for item in broken.objects))


def probe(
    state: RaftState, rng: random.Random, on_step: Callable[[ProbeStep], None] = lambda step: None
) -> None:
    """Take a random walk from ``state``, which stays valid. Raise ``RuleViolation`` at a broken rule.

    ``on_step`` receives every step, including the one that breaks the rule.
    """
    if rng.random() < _OTHER_CONFIG_RATE:
        state = replace(state, config=_other_config(state.config, rng))
    for _ in range(_PROBE_MOVES):
        for event in _Moves(state, rng).draw():
            try:
                after, effects = step(state, event)
            except Corruption:  # the invented message contradicts the log
                break
            on_step(ProbeStep(state, event, effects, after))
            _check_and_describe(state, event, effects, after, "in a probe, it would break this rule")
            state = after
    _check_idle_leader(state, on_step)


def _check_idle_leader(state: RaftState, on_step: Callable[[ProbeStep], None]) -> None:
    """Check that heartbeats and their responses make a leader contact every follower that lacks entries."""
    # A sole voter sends nothing until an entry of its term is durable, and no driver runs in this check.
    if state.leadership is None or state.log.term_at(state.persisted_index) != state.current_term:
        return
    node_id = state.config.node_id
    # The followers that lack entries. Each is removed once the leader sends it entries or a snapshot.
    neglected = {
        peer.node_id
        for peer in state.leadership.progress
        if peer.node_id != node_id
        and peer.match_index < state.log.last_index
        and peer.state != ProgressState.SNAPSHOT  # the driver reports the end of the transfer
    }
    for _ in range(_IDLE_HEARTBEATS * state.config.heartbeat_ticks):
        state, contacted = _tick_and_answer_heartbeats(state, on_step)
        neglected -= contacted
        # A leader that has stepped down has no more duties.
        if not neglected or state.leadership is None:
            return
    text = "an idle leader resumes replication to a follower that responds to heartbeats"
    raise RuleViolation("replication (5.3)", f"{text}; in a probe, it would not for {min(neglected)}")


def _tick_and_answer_heartbeats(
    state: RaftState, on_step: Callable[[ProbeStep], None]
) -> tuple[RaftState, set[int]]:
    """Give a leader one tick, and a response to each heartbeat that it sends.

    Returns:
        Its new state, and the followers to which it has sent entries or a snapshot.
    """
    node_id = state.config.node_id
    contacted: set[int] = set()
    events: list[Event] = [types.Tick()]
    while events:
        event = events.pop()
        after, effects = step(state, event)
        on_step(ProbeStep(state, event, effects, after))
        state = after
        for message in effects.send:
            if type(message) is types.HeartbeatRequest:
                reply = types.HeartbeatReply(sender=message.to, to=node_id, term=message.term)
                events.append(Receive(reply))
            elif type(message) in (types.AppendRequest, types.SnapshotRequest):
                contacted.add(message.to)
    return state, contacted


def _other_config(config: Config, rng: random.Random) -> Config:
    """Return settings that the core supports, but that members never use."""
    return replace(
        config,
        # Leader leases require CheckQuorum.
        check_quorum=config.read_only_lease or rng.random() < 0.5,
        heartbeat_ticks=rng.randint(1, 2),
        max_inflight_bytes=rng.choice((0, config.max_inflight_bytes)),
        max_uncommitted_bytes=rng.choice((0, config.max_uncommitted_bytes)),
    )


def _check_and_describe(
    before: RaftState, event: object, effects: Effects, after: RaftState, verdict: str
) -> None:
    """Call ``check_step``, and add the step's objects, input and results to a violation."""
    try:
        check_step(before, event, effects, after)
    except RuleViolation as violation:
        cause = type(event).__name__
        if type(event) is Receive:
            cause = f"{type(event.message).__name__} from {event.message.sender}"
        role = Role(before.role).name.lower()
        text = f"{violation.text}; {verdict} on {cause}, as {role} of term {before.current_term}"
        component = component_of_rule(violation.rule)
        objects = [*entries_of_step(before, event, effects, after), ObjectId.component(component)]
        seen = describe_wrong_step(
            RecordedStep(0.0, "", cast(Event, event), effects, before, after), component
        )
        raise RuleViolation(violation.rule, text, objects, expected=violation.text, seen=seen) from None


def _weighted_choice(rng: random.Random, weights: dict[T, int]) -> T:
    return rng.choices(list(weights), list(weights.values()))[0]


class _Moves:
    """Generates the next events for a node. Most of them make progress, so that a walk gets far."""

    def __init__(self, state: RaftState, rng: random.Random) -> None:
        """Choose the peer that sends the messages of this move, and their term: usually the current one."""
        self._state = state
        self._log = state.log
        self._rng = rng
        self._peers = [member for member in state.configuration.members if member != state.config.node_id]
        self._peer = rng.choice(self._peers or _NEW_MEMBERS)
        term_offset = _weighted_choice(rng, {0: 30, -1: 2, 1: 1})
        self._term = max(1, state.current_term + term_offset)

    def draw(self) -> list[Event]:
        """Return the events of one move. The weights favor those that let the node's role make progress."""
        weights: dict[Callable[[], Iterator[Event]], int] = {
            self._ticks: 2,
            self._driver_reports: 6,
            self._vote_requests: 1,
            self._requests: 1,
            self._snapshots: 1,
            self._unexpected: 1,
        }
        if self._state.role == Role.LEADER:
            weights |= {self._acknowledgments: 8, self._confirmations: 3, self._requests: 7}
        elif self._state.role == Role.FOLLOWER:
            weights |= {self._append: 6, self._other_leader_messages: 5, self._vote_requests: 3}
        else:
            weights |= {self._vote_replies: 20, self._other_leader_messages: 1}
        move = _weighted_choice(self._rng, weights)
        return list(move())

    def _receive(self, kind: Callable[..., types.Message], **fields: Any) -> Receive:
        """Return the receipt of a message. By default, a follower gets it from its leader."""
        sender = self._peer
        if self._state.role == Role.FOLLOWER and self._state.leader_id:
            sender = self._state.leader_id
        defaults = {"sender": sender, "to": self._state.config.node_id, "term": self._term}
        return Receive(kind(**(defaults | fields)))

    def _rarely(self) -> bool:
        return self._rng.random() < 0.15

    def _rare_off_by_one(self) -> int:
        """Return 0, or rarely 1, which makes a number slightly wrong."""
        return int(self._rarely())

    def _boundary_index(self) -> int:
        """Return an index at or next to the last index or the commit index; most often the last one."""
        last = self._log.last_index
        commit = self._state.commit_index
        candidates = (last, last, last, last, last - 1, last - 2, last + 1, commit, commit + 1)
        return max(0, self._rng.choice(candidates))

    def _usual_term_at(self, index: int) -> int:
        """Return the term of the node's entry at ``index``, or rarely the term before it."""
        return max(0, self._log.term_at(index) - self._rare_off_by_one())

    def _commit_fields(self) -> dict[str, int]:
        """Return the commit index and its term for a vote message. The sender's log may differ there."""
        if self._rng.random() < 0.5:
            return {}
        index = self._boundary_index()
        return {"commit_index": index, "commit_term": self._usual_term_at(index) + self._rare_off_by_one()}

    def _random_peers(self) -> list[int]:
        return [peer for peer in self._peers if self._rng.random() < 0.6]

    def _ticks(self) -> Iterator[Event]:
        """Yield one tick, or those of half an election timeout or a whole one."""
        election_ticks = self._state.config.election_ticks
        count = self._rng.choice((1, 1, election_ticks // 2, election_ticks))
        for _ in range(count):
            yield types.Tick()

    def _driver_reports(self) -> Iterator[Event]:
        """Yield reports that a snapshot is installed, and that entries are durable and applied."""
        state = self._state
        index = self._boundary_index()
        if state.installing is not None and self._rng.random() < 0.5:
            yield types.SnapshotInstalled(state.installing.meta.index - self._rare_off_by_one())
        yield types.Persisted(index, self._usual_term_at(index), self._term)
        if not self._rarely():
            yield types.Applied(state.released_index)

    def _snapshots(self) -> Iterator[Event]:
        """Yield reports that a snapshot is ready or was sent, and that a peer is unreachable or down."""
        state = self._state
        if state.applied_index > self._log.base_index:
            yield types.SnapshotReady(snapshot_meta(state), state.applied_index - self._rng.randrange(3))
            if state.snapshot is not None and self._rarely():
                yield types.SnapshotReady(state.snapshot, self._log.base_index)  # it completes late
        yield self._rng.choice(
            (types.SnapshotSent(self._peer, self._rarely()), types.Unreachable(self._peer))
        )
        if self._peer == state.leader_id:
            yield types.MemberDown(self._peer)

    def _unexpected(self) -> Iterator[Event]:
        """Yield a message that is misdirected, comes from a removed member, or reports a lost entry."""
        unknown_id = self._rng.choice(_NEW_MEMBERS)
        last = self._log.last_index
        match self._rng.randrange(5):
            case 0:
                yield self._receive(types.TimeoutNow, to=unknown_id)
            case 1:
                yield self._receive(types.AppendReply, sender=unknown_id, success=True, match_index=last)
            case 2:
                yield self._receive(types.HeartbeatReply, sender=unknown_id)
            case 3:
                change = self._rng.choice((b"?", types.encode_conf_change(self._conf_change())))
                yield self._receive(types.ProposeRequest, entries=(), conf_changes=(change,))
            case _:
                lost = self._receive(types.HeartbeatRequest, leader_commit=self._boundary_index(), lost=True)
                yield from (lost, lost)

    def _vote_requests(self) -> Iterator[Event]:
        """Yield the requests of up to two candidates, whose logs are about as up to date as the node's.

        A request has the move's term or the next one. Some are forced, as after a leadership transfer.
        """
        rng = self._rng
        pre_vote = rng.random() < 0.3
        forced_rate = 0.5 if self._state.role == Role.FOLLOWER else 0.2
        for sender in self._random_peers()[:2]:
            yield self._receive(
                types.VoteRequest,
                sender=sender,
                term=self._term + rng.randrange(2),
                pre_vote=pre_vote,
                last_log_index=self._boundary_index(),
                last_log_term=max(0, self._log.last_term + rng.randint(-1, 1)),
                forced=not pre_vote and rng.random() < forced_rate,
                **self._commit_fields(),
            )

    def _vote_replies(self) -> Iterator[Event]:
        """Yield the replies of some voters. Most are granted, and belong to the candidate's phase."""
        for sender in self._random_peers():
            pre_vote = self._state.role == Role.PRE_CANDIDATE
            if self._rarely():
                pre_vote = not pre_vote
            granted = not self._rarely()
            term = self._term + 1 if pre_vote and granted else self._term  # a pre-vote is for the next term
            commit = {} if granted else self._commit_fields()
            yield self._receive(
                types.VoteReply, sender=sender, term=term, pre_vote=pre_vote, vote_granted=granted, **commit
            )

    def _append(self) -> Iterator[Event]:
        """Yield an AppendEntries with up to two new or repeated entries, or with a configuration change."""
        previous = self._boundary_index()
        count = self._rng.randrange(3)
        entries = tuple(Entry(self._term, previous + 1 + offset, b"new") for offset in range(count))
        if self._log.base_index <= previous and self._rng.random() < 0.3:
            entries = self._log.batch(previous + 1, count, 1 << 20)  # a repeated request
        elif self._rarely():
            change = types.encode_conf_change(self._conf_change())
            entries = (Entry(self._term, previous + 1, change, int(types.EntryKind.CONF_CHANGE)),)
        yield self._receive(
            types.AppendRequest,
            prev_log_index=previous,
            prev_log_term=self._usual_term_at(previous),
            entries=entries,
            leader_commit=self._rng.choice((0, self._boundary_index(), previous + len(entries))),
        )

    def _other_leader_messages(self) -> Iterator[Event]:
        """Yield a TimeoutNow, a heartbeat or an InstallSnapshot."""
        index = self._boundary_index()
        drawn = self._rng.random()
        if drawn < 0.4:
            yield self._receive(types.TimeoutNow)
        elif drawn < 0.8:
            yield self._receive(
                types.HeartbeatRequest, leader_commit=index, commit_term=self._usual_term_at(index)
            )
        else:
            meta = meta_of(self._state.configuration, index + self._rng.randrange(2), self._term)
            yield self._receive(types.SnapshotRequest, meta=meta)

    def _acknowledgments(self) -> Iterator[Event]:
        """Yield some followers' responses to AppendEntries. A few reject it, or have another session."""
        assert self._state.leadership is not None
        index = self._boundary_index()
        senders = self._random_peers()
        for peer in self._state.leadership.progress:
            if peer.node_id in senders:
                yield self._receive(
                    types.AppendReply,
                    sender=peer.node_id,
                    success=not self._rarely(),
                    match_index=index,
                    prev_log_index=peer.next_index - 1,
                    hint_index=index,
                    hint_term=self._usual_term_at(index),
                    session=peer.session + self._rare_off_by_one(),
                )

    def _confirmations(self) -> Iterator[Event]:
        """Yield some followers' responses to a heartbeat, mostly for the leader's current read round."""
        assert self._state.leadership is not None
        context = max(0, self._state.leadership.read_round + self._rng.choice((0, 0, 0, -1, 1)))
        sessions = {peer.node_id: peer.session for peer in self._state.leadership.progress}
        for sender in self._random_peers():
            index = self._boundary_index()
            lacks = index if self._rarely() else 0
            session = sessions.get(sender, 0)
            yield self._receive(
                types.HeartbeatReply,
                sender=sender,
                context=context,
                lacks=lacks,
                session=session,
                promise_ms=self._rng.choice(_PROMISES_MS),
                is_paused=self._rarely(),
            )

    def _requests(self) -> Iterator[Event]:
        """Yield a read, a proposal or a leadership transfer, from the node's own client or from a peer."""
        context = self._rng.getrandbits(32)
        change = self._conf_change()
        target = self._state.config.node_id if self._rarely() else self._peer
        weighted_events: list[tuple[Event, int]] = [
            (types.ReadIndex(context), 8),
            (self._receive(types.ReadIndexRequest, context=context), 6),
            (types.Propose((b"new",)), 6),
            (types.ProposeConfChange(change), 10),
            (types.TransferLeader(target), 1),
            (self._receive(types.TransferRequest, target=target), 1),
        ]
        events, weights = zip(*weighted_events, strict=True)
        yield self._rng.choices(events, weights)[0]

    def _conf_change(self) -> types.ConfChange:
        """Return a change of up to 3 members, so that some changes need a joint configuration."""
        rng = self._rng
        members = self._state.configuration.members
        count = rng.choice((0, 1, 1, 2, 2, 3))
        changed_members = rng.sample((*members, *_NEW_MEMBERS), count)
        changes = tuple(Change(rng.choice(list(ChangeKind)), member) for member in changed_members)
        return types.ConfChange(changes, rng.choice(list(types.TransitionKind)))
