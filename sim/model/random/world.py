"""One run of the model: the pure Raft core of every node, driven by a single event heap.

There are no drivers, codecs or coroutines. An event is a tuple, ordered by virtual time and then by
insertion. All faults and client requests come from ``Choices``. The invariants in ``sim.checkers.invariants``
are checked after every step, and ``liveness`` runs the final phase.

Actions happen at odd microseconds and all derived events at even ones, so an action never ties with another
event, and removing one does not reorder the rest.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from heapq import heapify, heappop, heappush
from itertools import count
from typing import Any, Protocol

from msgspec.structs import replace

from tercet.core import raft
from tercet.core.errors import Corruption
from tercet.core.raft import (
    NO_EFFECTS,
    AppendReply,
    Applied,
    ConfChange,
    Config,
    Effects,
    Entry,
    Event,
    Message,
    Persisted,
    Propose,
    ProposeConfChange,
    RaftState,
    ReadIndex,
    Receive,
    Role,
    SnapshotInstalled,
    SnapshotReady,
    SnapshotRequest,
    SnapshotSent,
    Tick,
    TransferLeader,
    TransitionKind,
    Unreachable,
    VoteReply,
    VoteRequest,
    leader_lease,
    snapshot_meta,
)
from tercet.core.trace import Raised
from tercet.sim.checkers.invariants import Invariants, RuleViolation, voted_for

from ..disk import Disk
from .choices import Choices
from .configurations import Configurations
from .schedule import Action, ActionKind, Settings, unpack_changes

__all__ = ["TICK_US", "Links", "Node", "Recorder", "World"]

TICK_US = 100_000
_MASK = (1 << 64) - 1
_TICK, _DELIVER, _WRITTEN, _APPLIED, _RESTART, _POWER_CUT, _REACTION, _ACT, _END = range(9)
_TRANSFER_FACTOR = 5  # snapshot transfer time, in message latencies
_MIX = 0x9E3779B97F4A7C15
_SPECIAL = (AppendReply, VoteReply, VoteRequest, SnapshotRequest)  # need more than plain delivery
_TICKED = Tick()


class Recorder(Protocol):
    """A read-only observer of a run."""

    def attach(self, world: World) -> None:
        """Receive the world before its run starts."""

    def update(self, now_us: int) -> None:
        """Record the changes to links and nodes since the last record."""

    def step(self, now_us: int, event: Event | None, effects: Effects, state: RaftState) -> None:
        """Record a step that produced ``state``. ``event`` is None when a node starts."""

    def note(self, now_us: int, action: Action) -> None:
        """Record that an action takes effect."""


class Node:
    """One node: its disk and, while it is up, its Raft state."""

    __slots__ = (
        "applied",
        "apply_end",
        "digest_added",
        "digest_mixed",
        "disk",
        "incarnation",
        "node_id",
        "paused_until",
        "promise_ms",
        "state",
        "tick_us",
    )

    def __init__(self, node_id: int) -> None:
        self.node_id = node_id
        self.state: RaftState | None = None
        self.disk = Disk()
        self.incarnation = 0  # incarnation number; events of earlier incarnations are ignored
        self.applied = 0
        self.apply_end = 0  # when the last apply in flight completes
        self.paused_until = 0
        self.promise_ms = 0  # the longest promise not to vote of all incarnations; it is durable
        self.tick_us = TICK_US
        self.digest_mixed = self.digest_added = 0  # the node's contribution to the digest

    def update_digest(self, state: RaftState) -> None:
        """Update the node's contribution to the digest from ``state``."""
        self.digest_mixed = (self.node_id << 52) + (state.log.last_index << 32)
        self.digest_added = state.current_term + (state.commit_index << 20) + (state.role << 56)


class World:
    """The nodes, event heap and clock of one run."""

    def __init__(self, settings: Settings, choices: Choices, recorder: Recorder | None = None) -> None:
        self.settings = settings
        self.choices = choices
        self.recorder = recorder
        self.invariants = Invariants()
        self._voters = () if settings.voters else tuple(range(1, settings.nodes + 1))
        self.configurations = Configurations(self._voters, self.invariants.committed)
        self.now = 0
        self.steps = 0
        self.digest = settings.seed & _MASK
        self.nodes = [Node(node_id) for node_id in range(settings.nodes + 1)]  # position 0 is unused
        self._heap: list[tuple[int, int, int, int, Any]] = []
        self._next_sequence = count(1).__next__  # tie-breaker for simultaneous events
        self.links = Links()
        self._leader = 0  # the most recently elected leader
        self._proposals = 0
        self._reads = 0
        self.faults = True
        self.bridged = False  # links are cut during the liveness phase
        if recorder is not None:
            recorder.attach(self)

    # --- the run ---------------------------------------------------------------------------------------

    def run(self) -> None:
        """Run the fault phase. ``liveness.check_progress`` runs the liveness phase.

        Raises:
            RuleViolation: A property was violated. The world is left in the state at the violation.
        """
        drift = self.settings.drift_permille
        for node in self.nodes[1:]:
            off = (node.node_id * 7919 + self.settings.seed) % (2 * drift + 1) - drift
            node.tick_us = TICK_US * (1000 + off) // 2000 * 2
            if node.node_id <= self.settings.voters:
                node.disk.bootstrap(self.settings.voters)
            self.start(node)
            self._push(node.node_id * 14_000, _TICK, node.node_id, _TICKED)
        self._schedule_next_action()
        self.run_until(self.settings.duration_us)

    def drop_in_flight(self, which: Callable[[Event], bool]) -> None:
        """Drop all in-flight messages that match ``which``, including delayed ones."""
        self._heap[:] = [event for event in self._heap if event[2] != _DELIVER or not which(event[4])]
        heapify(self._heap)

    def run_until(self, end: int) -> None:
        """Process all events that are due before ``end``."""
        heap = self._heap
        nodes = self.nodes
        next_sequence = self._next_sequence
        heappush(heap, (end, -1, _END, 0, None))
        while True:
            now, _, kind, node_id, payload = heappop(heap)
            self.now = now
            node = nodes[node_id]
            if kind == _TICK:
                heappush(heap, (now + node.tick_us, next_sequence(), _TICK, node_id, _TICKED))
            if node.paused_until > now and kind < _REACTION:
                if kind != _TICK:
                    self._push(node.paused_until, kind, node_id, payload)
            elif kind <= _DELIVER:
                if node.state is not None:
                    self.step(node, payload)
            elif kind == _END:
                return
            else:
                self._dispatch(kind, node, payload)

    def _dispatch(self, kind: int, node: Node, payload: Any) -> None:
        """Process an event other than a tick or a delivery."""
        if kind == _WRITTEN:
            if payload == node.incarnation and node.state is not None:
                self._written(node)
        elif kind == _APPLIED:
            incarnation, index = payload
            if incarnation == node.incarnation:
                self._applied(node, index)
        elif kind == _RESTART:
            if payload == node.incarnation:
                self.start(node)
        elif kind == _POWER_CUT:
            incarnation, action = payload
            if incarnation == node.incarnation and self.faults:
                self._crash(node, action)
        elif self.faults:
            if kind == _ACT:
                self._schedule_next_action()
            self.perform(payload)

    def _push(self, at: int, kind: int, node_id: int, payload: Any) -> None:
        heappush(self._heap, (at, self._next_sequence(), kind, node_id, payload))

    # --- steps and effects -----------------------------------------------------------------------------

    def step(self, node: Node, event: Event) -> None:
        """Apply ``event`` to a running node, check the invariants and start the effects."""
        before = node.state
        assert before is not None
        self.steps += 1
        try:
            after, effects = raft.step(before, event)
        except Exception as error:  # any exception from the core is a violation
            if self.recorder is not None:
                self.recorder.step(self.now, event, Raised.of(error), before)
            raise _violation_from(node.node_id, event, error) from error
        node.state = after
        changed = (
            after.log is not before.log
            or after.commit_index != before.commit_index
            or after.current_term != before.current_term
            or after.role != before.role
        )
        if changed:
            node.update_digest(after)
        self.digest = ((self.digest ^ (self.now + node.digest_mixed)) * _MIX + node.digest_added) & _MASK
        if self.recorder is not None:
            self.recorder.step(self.now, event, effects, after)
        if effects is not NO_EFFECTS:
            self.invariants.observe(node.node_id, after, effects)
            self._run_effects(node, effects)
        elif (
            changed
            or after.leadership is not before.leadership
            or after.persisted_index != before.persisted_index
        ):  # otherwise there is nothing new to check
            self.invariants.observe(node.node_id, after, effects)

    def _run_effects(self, node: Node, effects: Effects) -> None:
        if effects.send:
            self._send(node.node_id, effects.send)
        if effects.send_after_persist or effects.hard_state is not None or effects.install is not None:
            if node.disk.add(effects):
                self._begin_write(node)
            else:
                self._send(node.node_id, effects.send_after_persist)
        if effects.committed:
            self._apply(node, effects.committed[-1])
        for read in effects.reads:
            self.invariants.read_confirmed(node.node_id, read.context, read.read_index)
        if effects.soft_state is not None and effects.soft_state.role == Role.LEADER:
            self._elected(node)

    def _elected(self, node: Node) -> None:
        self._leader = node.node_id
        if self.faults:
            for reaction in self.choices.elected(self.now, node.node_id):
                heappush(self._heap, (reaction.at, 0, _REACTION, 0, reaction))

    def _begin_write(self, node: Node) -> None:
        state = node.state
        assert state is not None
        if not node.disk.begin(state.current_term):
            return
        latency = self.settings.write_us
        if self.faults:
            action = self.choices.write(node.node_id, self.now)
            if action is not None:
                self.note(action)
                if action.act == ActionKind.CRASH_WRITE:
                    half = latency // 4 * 2
                    self._push(self.now + half, _POWER_CUT, node.node_id, (node.incarnation, action))
                else:
                    latency = action.amount
        self._push(self.now + latency, _WRITTEN, node.node_id, node.incarnation)

    def _written(self, node: Node) -> None:
        batch = node.disk.complete()
        self._send(node.node_id, batch.messages)
        self._begin_write(node)
        for _, entries, install in reversed(batch.steps):
            if install is not None:
                node.applied = max(node.applied, install.index)
                self.step(node, SnapshotInstalled(install.index))
                break
            if entries:
                self.step(node, Persisted(entries[-1].index, entries[-1].term, batch.term))
                break

    def _apply(self, node: Node, last: Entry) -> None:
        if node.disk.term_at(last.index) != last.term:
            raise RuleViolation("applied before durable", f"node {node.node_id} may apply entry {last.index}")
        self._schedule_apply(node, last.index)

    def _schedule_apply(self, node: Node, index: int) -> None:
        latency = self.settings.apply_us
        if self.faults:
            nth = self.links.begin(node.node_id * 16, self.now)
            action = self.choices.apply(node.node_id, self.now, nth)
            if action is not None:
                self.note(action)
                latency = action.amount
        node.apply_end = max(node.apply_end, self.now) + latency
        self._push(node.apply_end, _APPLIED, node.node_id, (node.incarnation, index))

    def _applied(self, node: Node, index: int) -> None:
        """Report an applied index, and periodically take a snapshot and compact the log."""
        state = node.state
        assert state is not None
        if state.installing is not None or index <= state.applied_index:
            return
        node.applied = index
        self.step(node, Applied(index))
        state = node.state
        assert state is not None
        every = self.settings.snapshot_every
        newest = 0 if state.snapshot is None else state.snapshot.index
        if not every or index - newest < every or state.installing is not None:
            return
        meta = snapshot_meta(state)
        release = max(state.log.base_index, meta.index - self.settings.snapshot_keep)
        node.disk.save(meta, min(release, node.disk.last_index))
        self.step(node, SnapshotReady(meta, release))

    def _send_snapshot(self, message: SnapshotRequest) -> None:
        """Send a snapshot on a separate connection, and report the result to the sender."""
        link = message.sender * 16 + message.to
        took = self.settings.latency_us * _TRANSFER_FACTOR
        lost = False
        if self.faults:
            nth = self.links.begin(link, self.now)
            if self.choices.fault_free_messages:
                self.choices.fault_free_messages -= 1
                action = None
            else:
                action = self.choices.message(link, self.now, nth)
            if action is not None:
                self.note(action)
                lost = action.act == ActionKind.DROP
                took += action.amount
            lost = lost or self.links.cut_until[link] > self.now + took // 2
        at = self.now + took
        to = self.nodes[message.to]
        lost = lost or to.state is None
        if not lost:
            self._push(at, _DELIVER, message.to, Receive(message))
        self._push(at, _DELIVER, message.sender, SnapshotSent(message.to, not lost))

    # --- the network -----------------------------------------------------------------------------------

    def _send(self, node_id: int, messages: Sequence[Message]) -> None:
        now = self.now
        links = self.links
        choices = self.choices
        arrival = now + self.settings.latency_us
        cut_until = links.cut_until
        slower = links.extra_delay
        faults = self.faults
        begun = links.begun(now)
        heap = self._heap
        next_sequence = self._next_sequence
        for message in messages:
            to = message.to
            if type(message) in _SPECIAL:
                if type(message) is SnapshotRequest:
                    self._send_snapshot(message)
                    continue
                if self.settings.strict:
                    self._check_promise(self.nodes[node_id], message)
            link = node_id * 16 + to
            if faults:
                begun.append(link)
                if choices.fault_free_messages:
                    choices.fault_free_messages -= 1
                    action = None
                else:
                    action = choices.message(link, now, begun.count(link) - 1)
                if cut_until[link] > now:
                    continue
                if action is not None:
                    self.note(action)
                    if action.act == ActionKind.DROP:
                        continue
                    self._push(now + action.amount, _DELIVER, to, Receive(message))
                    if action.act == ActionKind.DELAY:
                        continue
            elif self.bridged and cut_until[link] > now:
                continue
            heappush(heap, (arrival + slower[to], next_sequence(), _DELIVER, to, Receive(message)))

    def _check_promise(self, node: Node, message: Message) -> None:
        """Check that an outgoing vote or acknowledgment is backed by durable state."""
        disk = node.disk
        durable = disk.hard_state
        if vote := voted_for(message):
            kept = durable.current_term > message.term or (
                durable.current_term == message.term and durable.voted_for == vote
            )
        elif type(message) is AppendReply and message.success:
            kept = durable.current_term > message.term or (
                durable.current_term == message.term and _is_durable(node, message)
            )
        else:
            return
        if not kept:
            what = f"its vote for {vote}"
            if isinstance(message, AppendReply):
                what = f"entries up to {message.match_index}"
            held = f"term {durable.current_term}, vote {durable.voted_for} and a log up to {disk.last_index}"
            claim = f"node {message.sender} confirmed {what} to node {message.to} in term {message.term}"
            raise RuleViolation("promise before disk", f"{claim}, but has {held} on disk")

    # --- actions ---------------------------------------------------------------------------------------

    def _schedule_next_action(self) -> None:
        action = self.choices.next_action(self.now, self._leader)
        if action is not None:
            heappush(self._heap, (action.at, 0, _ACT, 0, action))

    def perform(self, action: Action) -> None:
        """Let an action take effect now."""
        self.note(action)
        act = action.act
        if act == ActionKind.PARTITION:
            self.links.cut(action, self.now, len(self.nodes))
            return
        node = self.nodes[action.node]
        if act == ActionKind.PRIORITY:
            self.links.extra_delay[action.node] = action.amount
        elif act == ActionKind.STALL:
            node.apply_end = max(node.apply_end, self.now - 1 + action.amount)
        elif act == ActionKind.WIPE:
            self._wipe(node, action)
        elif act == ActionKind.PAUSE:
            node.paused_until = max(node.paused_until, self.now - 1 + action.amount)
        elif act == ActionKind.CRASH:
            self._crash(node, action)
        elif node.state is None or node.paused_until > self.now:
            return
        elif act == ActionKind.PROPOSE:
            first = self._proposals + 1
            count = max(1, action.amount)
            self._proposals += count
            self.step(node, Propose(tuple([b"%d" % number for number in range(first, first + count)])))
        elif act == ActionKind.CHANGE:
            change = ConfChange(unpack_changes(action.amount), TransitionKind(action.extra))
            self.step(node, ProposeConfChange(change))
        elif act == ActionKind.TRANSFER:
            self.step(node, TransferLeader(action.amount))
        elif act == ActionKind.READ:
            self._read(node)
        elif act == ActionKind.HURRY:
            self._jump_clock(node, action.amount)
            other = self.nodes[action.extra]
            if other is not node and other.state is not None and other.paused_until <= self.now:
                self._jump_clock(other, action.amount)

    def note(self, action: Action) -> None:
        """Notify the recorder that an action takes effect."""
        if self.recorder is not None:
            self.recorder.note(self.now, action)

    def _jump_clock(self, node: Node, ticks: int) -> None:
        for _ in range(ticks):
            self.step(node, _TICKED)

    def _read(self, node: Node) -> None:
        self._reads += 1
        self.invariants.read_requested(node.node_id, self._reads)
        self.step(node, ReadIndex(self._reads))

    def _crash(self, node: Node, action: Action) -> None:
        if node.state is not None:
            self.stop(node, action.extra)
            self._push((self.now | 1) - 1 + action.amount, _RESTART, node.node_id, node.incarnation)

    def _wipe(self, node: Node, action: Action) -> None:
        """Wipe a node's disk, unless it is a member, was ever a voter, or a leader still tracks it."""
        node_id = node.node_id
        if self.configurations.was_voter(node_id) or self.configurations.is_member(node_id):
            return
        if any(
            other.state is not None and node_id in _tracked_members(other.state) for other in self.nodes[1:]
        ):
            return
        self.stop(node, 0)
        node.disk = Disk()
        node.applied = 0
        self._push((self.now | 1) - 1 + action.amount, _RESTART, node.node_id, node.incarnation)

    def stop(self, node: Node, extra: int) -> None:
        """Crash ``node``. ``extra`` is as for CRASH."""
        if node.state is not None:
            for other in self.nodes[1:]:
                if other is not node:
                    self._push(
                        self.now // 2 * 2 + self.settings.latency_us,
                        _DELIVER,
                        other.node_id,
                        Unreachable(node.node_id),
                    )
        node.state = None
        node.incarnation += 1
        node.disk.crash(extra % 3)
        if extra < 3:  # the state machine was in memory; otherwise it is as durable as the log
            node.applied = 0 if node.disk.snapshot is None else node.disk.snapshot.index
        if self.recorder is not None:  # the node may restart before any other node takes a step
            self.recorder.update(self.now)

    def start(self, node: Node) -> None:
        """Start an incarnation of ``node`` from its disk."""
        settings = self.settings
        config = Config(
            node_id=node.node_id,
            voters=self._voters,
            seed=settings.seed,
            election_ticks=settings.election_ticks,
            pre_vote=settings.pre_vote,
            check_quorum=settings.check_quorum,
            max_append_entries=settings.max_append_entries,
            max_inflight_appends=settings.max_inflight_appends,
            max_inflight_bytes=settings.max_inflight_bytes,
            max_uncommitted_bytes=settings.max_uncommitted_bytes,
            read_only_lease=settings.lease,
        )
        if settings.lease and settings.mixed_timing:
            config = _with_own_timing(config, node)
            node.promise_ms = max(node.promise_ms, leader_lease.promise_ms(config))
        disk = node.disk
        try:
            node.state = raft.restart(
                config,
                disk.hard_state,
                tuple(disk.entries),
                node.applied,
                disk.snapshot,
                base_term=disk.base_term,
            )
        except ValueError as error:
            raise RuleViolation("lost on disk", f"node {node.node_id} cannot start: {error}") from error
        node.apply_end = self.now
        node.update_digest(node.state)
        self.invariants.restarted(node.node_id, node.state)
        if self.recorder is not None:
            self.recorder.step(self.now, None, NO_EFFECTS, node.state)


def _is_durable(node: Node, reply: AppendReply) -> bool:
    """Return whether the disk has the acknowledged entries, not merely a log of that length."""
    disk = node.disk
    state = node.state
    index = reply.match_index
    if state is None or state.current_term != reply.term or index < state.log.base_index:
        return disk.last_index >= index  # the in-memory log has changed since the acknowledgment
    return index <= disk.base_index or disk.term_at(index) == state.log.term_at(index)


def _tracked_members(state: RaftState) -> tuple[int, ...]:
    """Return the members that a node tracks as leader, or () if it is not a leader."""
    return state.configuration.members if state.leadership is not None else ()


def _violation_from(node_id: int, event: Event, error: Exception) -> RuleViolation:
    rule = "corruption" if isinstance(error, Corruption) else "core failed"
    return RuleViolation(rule, f"node {node_id} at {event}: {type(error).__name__}: {error}")


class Links:
    """State of all links; ``cut_until`` and ``extra_delay`` are read for every message.

    A link's number is 16 * sender + receiver. Receiver 0 stands for the node's own apply operations.
    """

    __slots__ = ("_begun", "_moment", "cut_until", "extra_delay")

    def __init__(self) -> None:
        self.cut_until = [0] * 256  # by link
        self.extra_delay = [0] * 16  # extra message delay, by receiver
        self._moment = -1
        self._begun: list[int] = []  # the link of each event started at that instant

    def begun(self, now: int) -> list[int]:
        """Return the links of the events started at this instant. The caller appends new ones."""
        if self._moment != now:
            self._moment = now
            self._begun = []
        return self._begun

    def begin(self, link: int, now: int) -> int:
        """Record an event and return how many have already started on this link at this instant."""
        begun = self.begun(now)
        before = begun.count(link)
        begun.append(link)
        return before

    def cut(self, action: Action, now: int, end: int) -> None:
        """Apply a PARTITION action. Node IDs are less than ``end``."""
        until = now + action.amount
        mask = action.node
        direction = action.extra
        for one in range(1, end):
            if not mask >> one & 1:
                continue
            for other in range(1, end):
                if mask >> other & 1:
                    continue
                for cut, link in ((direction != 2, one * 16 + other), (direction != 1, other * 16 + one)):
                    if cut and self.cut_until[link] < until:
                        self.cut_until[link] = until

    def heal(self) -> None:
        """Remove all cuts and delays."""
        self.cut_until = [0] * len(self.cut_until)
        self.extra_delay = [0] * len(self.extra_delay)


def _with_own_timing(config: Config, node: Node) -> Config:
    """Give node 1 a long election timeout and the others a short one. A restart may change either."""
    rng = random.Random(f"{config.seed}/timing/{node.node_id}/{node.incarnation}")
    is_long = rng.random() < 0.3 if node.incarnation else node.node_id == 1
    return replace(
        config,
        election_ticks=2 * config.election_ticks if is_long else 3,
        read_only_lease=rng.random() < 0.9,
        earlier_promise_ms=node.promise_ms,
    )
