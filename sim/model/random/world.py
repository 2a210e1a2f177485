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
from itertools import count, product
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

from ..disk import Disk, Survival
from .choices import Choices
from .configurations import Configurations
from .schedule import (
    CUT_FROM_SIDE,
    CUT_TO_SIDE,
    ID_LIMIT,
    Action,
    ActionKind,
    CrashOutcome,
    Settings,
    crash_outcome_of,
    link_number,
    members_of,
    unpack_changes,
)

TICK_US = 100_000
_DIGEST_MASK = (1 << 64) - 1

# The kinds of event, each with its payload. Those before ``_REACTION`` wait while their node is paused.
_TICK = 0  # the core's event
_DELIVER = 1  # the core's event
_WRITTEN = 2  # the process that began the write
_APPLIED = 3  # the start count, and the last applied index
_RESTART = 4  # the process to start
_POWER_CUT = 5  # the start count, and its CRASH_WRITE action
_REACTION = 6  # an action that reacts to an election
_ACTION = 7  # an action from ``Choices.next_action``
_END = 8  # nothing; ends ``run_until``

_SNAPSHOT_LATENCIES = 5  # the transfer of a snapshot takes this many message latencies
_TICK_OFFSET_US = 14_000  # between the first ticks of two nodes, so that the clocks do not tick in unison
_DIGEST_MULTIPLIER = 0x9E3779B97F4A7C15
_SPECIAL_MESSAGES = (AppendReply, VoteReply, VoteRequest, SnapshotRequest)  # need more than plain delivery
_TICK_EVENT = Tick()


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


class ModelMember:
    """One member: its disk and, while it is up, its Raft state."""

    __slots__ = (
        "applied",
        "apply_end",
        "digest_added",
        "digest_mixed",
        "disk",
        "node_id",
        "paused_until",
        "promise_ms",
        "start_count",
        "state",
        "tick_us",
    )

    def __init__(self, node_id: int) -> None:
        """Create a node that is down and has an empty disk."""
        self.node_id = node_id
        self.state: RaftState | None = None
        self.disk = Disk()
        self.start_count = 0  # counts crashes; events of earlier processes are ignored
        self.applied = 0  # the last index that its state machine has applied
        self.apply_end = 0  # when the last apply in flight completes
        self.paused_until = 0
        self.promise_ms = 0  # the longest promise not to vote of all processes; it is durable
        self.tick_us = TICK_US
        # The node's contribution to the run's digest: a part before the multiplication, and one after it.
        self.digest_mixed = 0
        self.digest_added = 0

    def update_digest(self, state: RaftState) -> None:
        """Pack the fields of ``state`` that the run's digest covers into separate bits of two integers."""
        self.digest_mixed = (self.node_id << 52) + (state.log.last_index << 32)
        self.digest_added = state.current_term + (state.commit_index << 20) + (state.role << 56)


class World:
    """The nodes, event heap and clock of one run."""

    def __init__(self, settings: Settings, choices: Choices, recorder: Recorder | None = None) -> None:
        """Create the nodes, which stay down until ``run``, and attach the recorder."""
        self.settings = settings
        self.choices = choices
        self.recorder = recorder
        self.invariants = Invariants()
        # With spare nodes, the first entries of the log name the voters, and the nodes start without any.
        self._voters = () if settings.voters else tuple(range(1, settings.nodes + 1))
        self.configurations = Configurations(self._voters, self.invariants.committed)
        self.now = 0
        self.steps = 0
        self.digest = settings.seed & _DIGEST_MASK
        self.nodes = [ModelMember(node_id) for node_id in range(settings.nodes + 1)]  # position 0 is unused
        self._heap: list[tuple[int, int, int, int, Any]] = []  # time, sequence, kind, node ID, payload
        self._next_sequence = count(1).__next__  # tie-breaker for simultaneous events
        self.links = Links()
        self._leader = 0  # the most recently elected leader
        self._proposal_count = 0
        self._read_count = 0
        self.in_fault_phase = True
        self.has_late_cuts = False  # links are cut during the liveness phase
        if recorder is not None:
            recorder.attach(self)

    # --- the run ---------------------------------------------------------------------------------------

    def run(self) -> None:
        """Run the fault phase. ``liveness.check_progress`` runs the liveness phase.

        Raises:
            RuleViolation: A property was violated. The world is left in the state at the violation.
        """
        for node in self.nodes[1:]:
            node.tick_us = self._drifting_tick_us(node.node_id)
            # In a run with spare nodes, the logs of the initial voters begin with their configuration.
            if node.node_id <= self.settings.voters:
                node.disk.bootstrap(self.settings.voters)
            self.start(node)
            first_tick_us = node.node_id * _TICK_OFFSET_US
            self._push(first_tick_us, _TICK, node.node_id, _TICK_EVENT)
        self._schedule_next_action()
        self.run_until(self.settings.duration_us)

    def _drifting_tick_us(self, node_id: int) -> int:
        """Return a node's tick interval, which deviates from ``TICK_US`` by at most the run's drift."""
        max_permille = self.settings.drift_permille
        scrambled = node_id * 7919 + self.settings.seed  # a cheap hash
        drift_permille = scrambled % (2 * max_permille + 1) - max_permille  # from -max to +max
        return _even(TICK_US * (1000 + drift_permille) // 1000)

    def drop_in_flight(self, should_drop: Callable[[Event], bool]) -> None:
        """Drop all in-flight messages for which ``should_drop`` is true, including delayed ones."""
        kept = []
        for event in self._heap:
            _, _, kind, _, payload = event
            if kind != _DELIVER or not should_drop(payload):
                kept.append(event)
        self._heap[:] = kept
        heapify(self._heap)

    def run_until(self, end: int) -> None:
        """Process all events that are due before ``end``."""
        heap = self._heap
        nodes = self.nodes
        next_sequence = self._next_sequence
        heappush(heap, (end, -1, _END, 0, None))  # sequence -1 precedes the other events at that time
        while True:
            now, _, kind, node_id, payload = heappop(heap)
            self.now = now
            node = nodes[node_id]
            # Schedule the next tick first, because the clock also runs while the node is down or paused.
            if kind == _TICK:
                heappush(heap, (now + node.tick_us, next_sequence(), _TICK, node_id, _TICK_EVENT))
            is_held_by_pause = node.paused_until > now and kind < _REACTION
            if is_held_by_pause:
                if kind != _TICK:  # a paused node misses its ticks, and gets other events later
                    self._push(node.paused_until, kind, node_id, payload)
            elif kind <= _DELIVER:  # a tick or a delivery
                if node.state is not None:
                    self.step(node, payload)
            elif kind == _END:
                return
            else:
                self._dispatch(kind, node, payload)

    def _dispatch(self, kind: int, node: ModelMember, payload: Any) -> None:
        """Handle an event other than a tick or a delivery. Ignore those of an earlier process."""
        if kind == _WRITTEN:
            if payload == node.start_count and node.state is not None:
                self._complete_write(node)
        elif kind == _APPLIED:
            start_count, index = payload
            if start_count == node.start_count:
                self._applied(node, index)
        elif kind == _RESTART:
            if payload == node.start_count:
                self.start(node)
        elif kind == _POWER_CUT:
            start_count, action = payload
            if start_count == node.start_count and self.in_fault_phase:
                self._crash(node, action)
        elif self.in_fault_phase:  # an action or a reaction
            # Only one such action is in the heap at a time, so that each can be aimed at the latest leader.
            if kind == _ACTION:
                self._schedule_next_action()
            self.perform(payload)

    def _push(self, at: int, kind: int, node_id: int, payload: Any) -> None:
        heappush(self._heap, (at, self._next_sequence(), kind, node_id, payload))

    # --- steps and effects -----------------------------------------------------------------------------

    def step(self, node: ModelMember, event: Event) -> None:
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
        # Logs are immutable, so a changed log is another object.
        has_changed_digest_fields = (
            after.log is not before.log
            or after.commit_index != before.commit_index
            or after.current_term != before.current_term
            or after.role != before.role
        )
        if has_changed_digest_fields:
            node.update_digest(after)
        mixed = self.digest ^ (self.now + node.digest_mixed)
        self.digest = (mixed * _DIGEST_MULTIPLIER + node.digest_added) & _DIGEST_MASK
        if self.recorder is not None:
            self.recorder.step(self.now, event, effects, after)
        if effects is not NO_EFFECTS:
            self.invariants.observe(node.node_id, after, effects)
            self._run_effects(node, effects)
            return
        has_changes_to_check = (
            has_changed_digest_fields
            or after.leadership is not before.leadership
            or after.persisted_index != before.persisted_index
        )
        if has_changes_to_check:
            self.invariants.observe(node.node_id, after, effects)

    def _run_effects(self, node: ModelMember, effects: Effects) -> None:
        """Send a step's messages, start its write and its apply, and check its reads."""
        if effects.send:
            self._send(node.node_id, effects.send)
        # New entries need no test of their own, because the core emits a hard state with them.
        if effects.send_after_persist or effects.hard_state is not None or effects.install is not None:
            is_queued = node.disk.add(effects)
            if is_queued:
                self._begin_write(node)
            else:
                self._send(node.node_id, effects.send_after_persist)
        if effects.committed:
            self._begin_apply(node, effects.committed[-1])
        for read in effects.reads:
            self.invariants.read_confirmed(node.node_id, read.context, read.read_index)
        if effects.soft_state is not None and effects.soft_state.role == Role.LEADER:
            self._elected(node)

    def _elected(self, node: ModelMember) -> None:
        """Remember a new leader, and schedule the actions that react to its election."""
        self._leader = node.node_id
        if self.in_fault_phase:
            for reaction in self.choices.elected(self.now, node.node_id):
                # Sequence 0 puts an action before the nodes' events at its time.
                heappush(self._heap, (reaction.at, 0, _REACTION, 0, reaction))

    def _begin_write(self, node: ModelMember) -> None:
        """Start the node's queued write, unless one is in flight. Schedule its end, or a crash during it."""
        state = node.state
        assert state is not None
        has_begun = node.disk.begin(state.current_term)
        if not has_begun:
            return
        latency_us = self.settings.write_us
        if self.in_fault_phase:
            action = self.choices.write(node.node_id, self.now)
            if action is not None:
                self.note(action)
                if action.act == ActionKind.CRASH_WRITE:
                    # The write is scheduled as usual, but the crash ends the process before it completes.
                    halfway = self.now + _even(latency_us // 2)
                    self._push(halfway, _POWER_CUT, node.node_id, (node.start_count, action))
                else:
                    latency_us = action.amount
        self._push(self.now + latency_us, _WRITTEN, node.node_id, node.start_count)

    def _complete_write(self, node: ModelMember) -> None:
        """Make the write in flight durable, send the messages that waited for it, and start the next one.

        The core learns only of the last entries or snapshot in the write, which imply the earlier ones.
        """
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

    def _begin_apply(self, node: ModelMember, last: Entry) -> None:
        """Schedule the apply of the entries up to ``last``. Raise ``RuleViolation`` if it is not durable."""
        if node.disk.term_at(last.index) != last.term:
            raise RuleViolation(
                "applied before durable", f"member {node.node_id} may apply entry {last.index}"
            )
        self._schedule_apply(node, last.index)

    def _schedule_apply(self, node: ModelMember, index: int) -> None:
        """Schedule the end of an apply up to ``index``, after the applies that are already in flight."""
        latency_us = self.settings.apply_us
        if self.in_fault_phase:
            # Receiver 0 stands for the node's own applies, so this numbers those that start at this instant.
            nth = self.links.count_event(link_number(node.node_id, receiver=0), self.now)
            action = self.choices.apply(node.node_id, self.now, nth)
            if action is not None:
                self.note(action)
                latency_us = action.amount
        node.apply_end = max(node.apply_end, self.now) + latency_us
        self._push(node.apply_end, _APPLIED, node.node_id, (node.start_count, index))

    def _applied(self, node: ModelMember, index: int) -> None:
        """Report an applied index, and periodically take a snapshot and compact the log."""
        state = node.state
        assert state is not None
        # A snapshot from the leader has overtaken this apply. The core would ignore the report.
        if state.installing is not None or index <= state.applied_index:
            return
        node.applied = index
        self.step(node, Applied(index))
        self._take_snapshot_if_due(node)

    def _take_snapshot_if_due(self, node: ModelMember) -> None:
        """Take a snapshot and compact the log, if enough entries were applied since the last snapshot."""
        state = node.state
        assert state is not None
        interval = self.settings.snapshot_every
        snapshot_index = 0 if state.snapshot is None else state.snapshot.index
        is_snapshot_due = interval != 0 and node.applied - snapshot_index >= interval
        if not is_snapshot_due or state.installing is not None:
            return
        meta = snapshot_meta(state)
        # Compact the log up to ``release``. The entries that remain serve members that lag only a little.
        release = max(state.log.base_index, meta.index - self.settings.snapshot_keep)
        node.disk.save(meta, min(release, node.disk.last_index))
        self.step(node, SnapshotReady(meta, release))

    def _send_snapshot(self, message: SnapshotRequest) -> None:
        """Send a snapshot on a separate connection, and report the result to the sender."""
        link = link_number(message.sender, message.to)
        duration_us = self.settings.latency_us * _SNAPSHOT_LATENCIES
        is_lost = False
        if self.in_fault_phase:
            action = self._next_message_fault(link)
            if action is not None:
                self.note(action)
                is_lost = action.act == ActionKind.DROP
                duration_us += action.amount  # any other fault only delays a snapshot
            # A transfer survives a cut that ends within its first half.
            is_lost = is_lost or self.links.cut_until[link] > self.now + duration_us // 2
        arrival = self.now + duration_us
        is_lost = is_lost or self.nodes[message.to].state is None
        if not is_lost:
            self._push(arrival, _DELIVER, message.to, Receive(message))
        self._push(arrival, _DELIVER, message.sender, SnapshotSent(message.to, ok=not is_lost))

    def _next_message_fault(self, link: int) -> Action | None:
        """Count a message on a link, and return its fault, if it has one. ``_send`` inlines this method."""
        nth = self.links.count_event(link, self.now)
        if self.choices.fault_free_messages:
            self.choices.fault_free_messages -= 1
            return None
        return self.choices.message(link, self.now, nth)

    # --- the network -----------------------------------------------------------------------------------

    def _send(self, node_id: int, messages: Sequence[Message]) -> None:
        """Schedule the delivery of a node's messages, except those that a cut link or a fault drops.

        This runs for most steps, so it keeps attributes in local variables and inlines small functions.
        """
        now = self.now
        links = self.links
        choices = self.choices
        arrival = now + self.settings.latency_us
        cut_until = links.cut_until
        extra_delay = links.extra_delay
        in_fault_phase = self.in_fault_phase
        links_used_now = links.used_at(now)
        heap = self._heap
        next_sequence = self._next_sequence
        for message in messages:
            to = message.to
            if type(message) in _SPECIAL_MESSAGES:
                if type(message) is SnapshotRequest:
                    self._send_snapshot(message)
                    continue
                if self.settings.strict:
                    self._check_promise(self.nodes[node_id], message)
            link = node_id * ID_LIMIT + to  # ``link_number``
            if in_fault_phase:
                # Count the message even if the link is cut. ``nth`` is its number among those sent on this
                # link at this instant, by which a replay finds it again.
                links_used_now.append(link)
                if choices.fault_free_messages:
                    choices.fault_free_messages -= 1
                    action = None
                else:
                    action = choices.message(link, now, nth=links_used_now.count(link) - 1)
                if cut_until[link] > now:
                    continue
                if action is not None:
                    self.note(action)
                    if action.act == ActionKind.DROP:
                        continue
                    # A delayed message has only this late copy. A duplicate also has the normal one below.
                    self._push(now + action.amount, _DELIVER, to, Receive(message))
                    if action.act == ActionKind.DELAY:
                        continue
            elif self.has_late_cuts and cut_until[link] > now:
                continue
            heappush(heap, (arrival + extra_delay[to], next_sequence(), _DELIVER, to, Receive(message)))

    def _check_promise(self, node: ModelMember, message: Message) -> None:
        """Check that an outgoing vote or acknowledgment is backed by durable state."""
        disk = node.disk
        durable = disk.hard_state
        vote = voted_for(message)
        if vote:
            is_on_disk = durable.current_term == message.term and durable.voted_for == vote
        elif type(message) is AppendReply and message.success:
            is_on_disk = durable.current_term == message.term and _is_durable(node, message)
        else:
            return
        is_superseded = durable.current_term > message.term  # the node can never act in that term again
        if not is_on_disk and not is_superseded:
            raise RuleViolation("promise before disk", _describe_broken_promise(message, disk))

    # --- actions ---------------------------------------------------------------------------------------

    def _schedule_next_action(self) -> None:
        action = self.choices.next_action(self.now, self._leader)
        if action is not None:
            heappush(self._heap, (action.at, 0, _ACTION, 0, action))

    def perform(self, action: Action) -> None:
        """Let an action take effect now. A node that is down or paused ignores requests and clock jumps."""
        self.note(action)
        act = action.act
        if act == ActionKind.PARTITION:
            self.links.cut(action, self.now, node_ids=range(1, len(self.nodes)))
            return
        node = self.nodes[action.node]
        end_us = self.now - 1 + action.amount  # of a stall or a pause; it is even, because ``now`` is odd
        if act == ActionKind.PRIORITY:
            self.links.extra_delay[action.node] = action.amount
        elif act == ActionKind.STALL:
            node.apply_end = max(node.apply_end, end_us)
        elif act == ActionKind.WIPE:
            self._wipe(node, action)
        elif act == ActionKind.PAUSE:
            node.paused_until = max(node.paused_until, end_us)
        elif act == ActionKind.CRASH:
            self._crash(node, action)
        elif self._is_responsive(node):
            self._perform_at_responsive_node(node, action)

    def _is_responsive(self, node: ModelMember) -> bool:
        """Return whether a node is neither down nor paused."""
        return node.state is not None and node.paused_until <= self.now

    def _perform_at_responsive_node(self, node: ModelMember, action: Action) -> None:
        """Pass a request or a clock jump to the core of a node that is neither down nor paused."""
        act = action.act
        if act == ActionKind.PROPOSE:
            self._propose(node, entry_count=max(1, action.amount))
        elif act == ActionKind.CHANGE:
            change = ConfChange(unpack_changes(action.amount), TransitionKind(action.extra))
            self.step(node, ProposeConfChange(change))
        elif act == ActionKind.TRANSFER:
            self.step(node, TransferLeader(action.amount))
        elif act == ActionKind.READ:
            self._read(node)
        elif act == ActionKind.HURRY:
            self._jump_clock(node, ticks=action.amount)
            second_node = self.nodes[action.extra]  # without one, this is the unused node 0, which is down
            if second_node is not node and self._is_responsive(second_node):
                self._jump_clock(second_node, ticks=action.amount)

    def _end_of(self, action: Action) -> int:
        """Return the time at which a fault ends that starts now. It is even, like that of every event."""
        return _even(self.now) + action.amount

    def _propose(self, node: ModelMember, entry_count: int) -> None:
        """Propose entries whose data are the next numbers, so that each is unique in the run."""
        first = self._proposal_count + 1
        self._proposal_count += entry_count
        self.step(node, Propose(tuple([b"%d" % number for number in range(first, first + entry_count)])))

    def note(self, action: Action) -> None:
        """Notify the recorder that an action takes effect."""
        if self.recorder is not None:
            self.recorder.note(self.now, action)

    def _jump_clock(self, node: ModelMember, ticks: int) -> None:
        for _ in range(ticks):
            self.step(node, _TICK_EVENT)

    def _read(self, node: ModelMember) -> None:
        self._read_count += 1
        self.invariants.read_requested(node.node_id, self._read_count)
        self.step(node, ReadIndex(self._read_count))

    def _crash(self, node: ModelMember, action: Action) -> None:
        if node.state is not None:
            self.stop(node, crash_outcome_of(action))
            self._push(self._end_of(action), _RESTART, node.node_id, node.start_count)

    def _wipe(self, node: ModelMember, action: Action) -> None:
        """Wipe a node's disk, unless it is a member, was ever a voter, or a leader still tracks it."""
        node_id = node.node_id
        # Raft assumes that a voter keeps its disk, and a leader assumes that its members keep the entries
        # that they have acknowledged.
        if self.configurations.was_voter(node_id) or self.configurations.is_member(node_id):
            return
        if any(_leads_member(other, node_id) for other in self.nodes[1:]):
            return
        self.stop(node, CrashOutcome(Survival.NOTHING))
        node.disk = Disk()
        node.applied = 0
        self._push(self._end_of(action), _RESTART, node.node_id, node.start_count)

    def stop(self, node: ModelMember, outcome: CrashOutcome) -> None:
        """Crash ``node``, and report it as unreachable to the others. No restart is scheduled."""
        if node.state is not None:
            noticed_at = _even(self.now) + self.settings.latency_us
            for other in self.nodes[1:]:
                if other is not node:
                    self._push(noticed_at, _DELIVER, other.node_id, Unreachable(node.node_id))
        node.state = None
        node.start_count += 1
        node.disk.crash(outcome.survival)
        if not outcome.keeps_state_machine:
            node.applied = 0 if node.disk.snapshot is None else node.disk.snapshot.index
        if self.recorder is not None:  # the node may restart before any other node takes a step
            self.recorder.update(self.now)

    def start(self, node: ModelMember) -> None:
        """Start a process of ``node`` from its disk."""
        config = self._config_of(node)
        if self.settings.lease and self.settings.mixed_timing:
            config = _with_individual_timing(config, node)
            # With another election timeout, a later process must still keep this one's promise not to
            # vote.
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
            raise RuleViolation("lost on disk", f"member {node.node_id} cannot start: {error}") from error
        node.apply_end = self.now
        node.update_digest(node.state)
        self.invariants.restarted(node.node_id, node.state)
        if self.recorder is not None:
            self.recorder.step(self.now, None, NO_EFFECTS, node.state)

    def _config_of(self, node: ModelMember) -> Config:
        """Return the core's configuration that the settings of the run give to a node."""
        settings = self.settings
        return Config(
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


def _even(time_us: int) -> int:
    """Round down to an even time."""
    return time_us - time_us % 2


def _is_durable(node: ModelMember, reply: AppendReply) -> bool:
    """Return whether the disk has the acknowledged entries, not merely a log of that length.

    Entries that a snapshot has replaced on the disk count as durable.
    """
    disk = node.disk
    state = node.state
    index = reply.match_index
    if state is None or state.current_term != reply.term or index < state.log.base_index:
        # The log in memory may no longer have the acknowledged entry, so only the length can be checked.
        return disk.last_index >= index
    return index <= disk.base_index or disk.term_at(index) == state.log.term_at(index)


def _describe_broken_promise(message: Message, disk: Disk) -> str:
    """Describe a vote or an acknowledgment, and the durable state that does not back it."""
    if isinstance(message, AppendReply):
        promise = f"entries up to {message.match_index}"
    else:
        promise = f"its vote for {voted_for(message)}"
    durable = disk.hard_state
    on_disk = f"term {durable.current_term}, vote {durable.voted_for} and a log up to {disk.last_index}"
    claim = f"member {message.sender} confirmed {promise} to member {message.to} in term {message.term}"
    return f"{claim}, but has {on_disk} on disk"


def _leads_member(node: ModelMember, member: int) -> bool:
    """Return whether a node is a running leader that has ``member`` in its configuration."""
    state = node.state
    return state is not None and state.leadership is not None and member in state.configuration.members


def _violation_from(node_id: int, event: Event, error: Exception) -> RuleViolation:
    rule = "corruption" if isinstance(error, Corruption) else "core failed"
    return RuleViolation(rule, f"member {node_id} at {event}: {type(error).__name__}: {error}")


class Links:
    """State of all links; ``cut_until`` and ``extra_delay`` are read for every message.

    Links are indexed by ``link_number``. Receiver 0 stands for the node's own apply operations.
    """

    __slots__ = ("_instant", "_used", "cut_until", "extra_delay")

    def __init__(self) -> None:
        self.cut_until = [0] * ID_LIMIT**2  # by link
        self.extra_delay = [0] * ID_LIMIT  # extra message delay, by receiver
        self._instant = -1  # the time of the latest event
        self._used: list[int] = []  # the link of each event that has started at that time

    def used_at(self, now: int) -> list[int]:
        """Return the links of the events that have started at this instant. The caller appends new ones."""
        if self._instant != now:
            self._instant = now
            self._used = []
        return self._used

    def count_event(self, link: int, now: int) -> int:
        """Record an event and return how many have already started on this link at this instant."""
        used = self.used_at(now)
        earlier_count = used.count(link)
        used.append(link)
        return earlier_count

    def cut(self, action: Action, now: int, node_ids: Sequence[int]) -> None:
        """Apply a PARTITION action to a cluster of these nodes. No existing cut gets shorter."""
        side = members_of(action.node)
        insiders = [node for node in node_ids if node in side]
        outsiders = [node for node in node_ids if node not in side]
        links = []
        for insider, outsider in product(insiders, outsiders):
            if action.extra != CUT_TO_SIDE:
                links.append(link_number(insider, outsider))
            if action.extra != CUT_FROM_SIDE:
                links.append(link_number(outsider, insider))
        for link in links:
            self.cut_until[link] = max(self.cut_until[link], now + action.amount)

    def heal(self) -> None:
        """Remove all cuts and delays."""
        self.cut_until = [0] * len(self.cut_until)
        self.extra_delay = [0] * len(self.extra_delay)


def _with_individual_timing(config: Config, node: ModelMember) -> Config:
    """Give node 1 a long election timeout and the others a short one. After a restart, it is random."""
    rng = random.Random(f"{config.seed}/timing/{node.node_id}/{node.start_count}")
    has_restarted = node.start_count > 0
    is_long = (rng.random() < 0.3) if has_restarted else (node.node_id == 1)
    return replace(
        config,
        election_ticks=2 * config.election_ticks if is_long else 3,
        read_only_lease=rng.random() < 0.9,
        earlier_promise_ms=node.promise_ms,
    )
