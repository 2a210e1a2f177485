"""Liveness bounds on the Raft core's timeouts, measured in its own ticks while faults are active.

Healing would hide a member that had been waiting forever, so four bounds are checked during the run:

1. A leadership transfer, which blocks proposals, is aborted within two election timeouts.
2. A voter that receives no message from a leader and grants no vote campaigns within two timeouts.
3. A leader that gets no responses from a quorum steps down within three timeouts.
4. A leader sends entries or a probe to a responsive member that is behind within three timeouts.

The second bound does not apply while the voter installs a snapshot or has yet to apply a configuration
change, and the fourth not while a snapshot is in flight. These depend on the drivers, so ``pending_work`` has
their deadlines. The second bound also waits for a longer promise not to vote from before a restart.
"""

from __future__ import annotations

from typing import Final

from tercet.core.raft.progress import ProgressState
from tercet.core.raft.state import Leadership, RaftState
from tercet.core.raft.types import (
    AppendReply,
    AppendRequest,
    Effects,
    HeartbeatReply,
    HeartbeatRequest,
    Message,
    Receive,
    SnapshotRequest,
    SnapshotSent,
    Tick,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)

from ..common.objects import Component, ObjectId
from ..common.violation import Checker, Discrepancy, Violation
from .raft_progress import is_quorum

_FROM_LEADER: Final = (AppendRequest, HeartbeatRequest, SnapshotRequest, TimeoutNow)
_ELECTION: Final = ObjectId.component(Component.ELECTION)


class _Timers:
    """Tick counters for a member's current process."""

    def __init__(self) -> None:
        """Count from the start of the member."""
        #: The ticks since the start.
        self.ticks = 0
        #: The last tick at which the election timer had a reason to restart.
        self.election_timer_began = 0
        #: The number of campaigns at the last tick.
        self.campaigns = 0
        #: The term and the configuration of the leader at the last tick, or None if it was not the leader.
        self.term_and_configuration: tuple[int, object] | None = None
        #: The target of the current leadership transfer or 0, and the tick before the transfer began.
        self.transfer_target = 0
        self.transfer_began = 0
        #: By peer: the tick of its last response to this leader.
        self.last_response: dict[int, int] = {}
        #: The peers that have responded to a heartbeat since the last tick, and accept entries.
        self.responded: set[int] = set()
        #: The peers for which the driver has yet to report the end of a snapshot transfer.
        self.snapshots_in_flight: set[int] = set()
        #: By peer: the ticks in which it has responded since the last AppendEntries or its response.
        self.stalled_ticks: dict[int, int] = {}

    def on_receive(self, message: Message) -> None:
        """Record a message of the current term."""
        kind = type(message)
        if type(message) is HeartbeatReply:
            self.last_response[message.sender] = self.ticks
            if not message.is_paused:
                self.responded.add(message.sender)
        elif kind is AppendReply:
            self.last_response[message.sender] = self.ticks
            self.stalled_ticks[message.sender] = 0
        elif kind in _FROM_LEADER:
            self.election_timer_began = self.ticks

    def on_effects(self, effects: Effects) -> None:
        """Record the messages that a step has sent."""
        for message in effects.send:
            if type(message) is AppendRequest:
                self.stalled_ticks[message.to] = 0
            elif type(message) is SnapshotRequest:
                self.stalled_ticks[message.to] = 0
                self.snapshots_in_flight.add(message.to)
        for message in effects.send_after_persist:
            # A candidate restarts its timer when it wins the PreVote phase and requests votes.
            if type(message) is VoteRequest or (type(message) is VoteReply and message.vote_granted):
                self.election_timer_began = self.ticks


class LivenessChecker:
    """A ``cluster.StepListener``. ``violation`` describes the first bound that was exceeded."""

    def __init__(self) -> None:
        self.violation: Violation | None = None
        # The counters of each member, by host.
        self._timers: dict[str, _Timers] = {}

    def __call__(self, name: str, event: object, effects: object, state: RaftState) -> None:
        """Record what a step has received and sent. At a tick, check the bounds of the member's role."""
        if event is None:  # the member has started
            self._timers[name] = _Timers()
        timers = self._timers[name]
        if type(event) is Receive:
            if event.message.term == state.current_term:
                timers.on_receive(event.message)
        elif type(event) is SnapshotSent:
            timers.snapshots_in_flight.discard(event.member)
        assert isinstance(effects, Effects)
        if effects.send or effects.send_after_persist:
            timers.on_effects(effects)
        target = 0 if state.leadership is None else state.leadership.transfer_target
        if target != timers.transfer_target:  # a transfer that replaces another restarts the timeout
            timers.transfer_target = target
            timers.transfer_began = timers.ticks
        # A leader has no election timer. Its timeout begins when it steps down.
        if state.leadership is not None:
            timers.election_timer_began = timers.ticks
        if type(event) is Tick:
            timers.ticks += 1
            if state.leadership is None:
                self._check_election(name, timers, state)
            else:
                self._check_leader(name, timers, state, state.leadership)

    def _check_election(self, name: str, timers: _Timers, state: RaftState) -> None:
        """Check that a voter without a leader campaigns within two election timeouts."""
        timers.term_and_configuration = None
        has_campaigned = state.campaigns != timers.campaigns
        if has_campaigned or not _may_campaign(state):
            timers.campaigns = state.campaigns
            timers.election_timer_began = timers.ticks
        waited = timers.ticks - timers.election_timer_began
        # The randomized timeout of the core is at most two election timeouts.
        if waited > 2 * state.config.election_ticks + 1:
            detail = f"voter received no message from a leader for {waited} ticks and did not campaign"
            self._report(name, "election timeout", detail, _ELECTION)

    def _check_leader(self, name: str, timers: _Timers, state: RaftState, leadership: Leadership) -> None:
        """Check that a leader ends a transfer, steps down without a quorum, and replicates, each in time."""
        timeout = state.config.election_ticks
        term_and_configuration = (state.current_term, state.configuration)
        if term_and_configuration != timers.term_and_configuration:
            # In a new term or configuration, each member gets the full timeout to respond.
            timers.term_and_configuration = term_and_configuration
            timers.last_response = dict.fromkeys(state.configuration.members, timers.ticks)
            timers.stalled_ticks.clear()
        blocked_ticks = timers.ticks - timers.transfer_began
        if timers.transfer_target and blocked_ticks > 2 * timeout:
            detail = f"leadership transfer has blocked proposals for {blocked_ticks} ticks"
            self._report(name, "transfer timeout", detail, _ELECTION)
        active = [peer for peer, tick in timers.last_response.items() if timers.ticks - tick <= 3 * timeout]
        if state.config.check_quorum and not is_quorum(state.configuration, (state.config.node_id, *active)):
            detail = f"leader of term {state.current_term} had no quorum contact for {3 * timeout} ticks"
            self._report(name, "check quorum", detail, _ELECTION)
        self._check_replication(name, timers, state, leadership)

    def _check_replication(
        self, name: str, timers: _Timers, state: RaftState, leadership: Leadership
    ) -> None:
        """Count a tick for each responsive follower that lacks entries, and report one that gets none.

        Only the ticks in which the follower has responded to a heartbeat count, so that no network fault can
        exceed the bound.
        """
        for peer in leadership.progress:
            is_current = peer.state == ProgressState.REPLICATE and peer.match_index == state.log.last_index
            is_receiving = peer.state == ProgressState.SNAPSHOT and peer.node_id in timers.snapshots_in_flight
            if is_current or is_receiving or peer.node_id not in timers.responded:
                continue
            ticks = timers.stalled_ticks.get(peer.node_id, 0) + 1
            timers.stalled_ticks[peer.node_id] = ticks
            if ticks > 3 * state.config.election_ticks:
                self._report(
                    name,
                    "replication progress",
                    f"leader sent neither entries nor a snapshot to {peer.node_id} for {ticks} ticks, "
                    f"although it responds and is in the state {ProgressState(peer.state).name}",
                    ObjectId.entry(peer.match_index + 1),
                    ObjectId.component(Component.REPLICATION),
                )
        timers.responded.clear()

    def _report(self, name: str, bound: str, detail: str, *objects: ObjectId) -> None:
        discrepancy = Discrepancy(detail, objects)
        self.violation = self.violation or discrepancy.violation(Checker.INVARIANTS, bound, name)


def _may_campaign(state: RaftState) -> bool:
    """Return whether a node is a voter that no snapshot, promise or unapplied change holds back."""
    configuration = state.configuration
    if state.config.node_id not in (*configuration.voters, *configuration.outgoing) or state.installing:
        return False
    if state.lease_guard > state.config.election_ticks:  # a longer promise of an earlier process
        return False
    return not state.log.changes(state.applied_index + 1, state.commit_index)
