"""Liveness bounds on the Raft core's timeouts, measured in its own ticks while faults are active.

Healing would hide a member that had been waiting forever, so four bounds are checked during the run:

1. A leadership transfer, which blocks proposals, is aborted after an election timeout.
2. A voter that receives no messages starts an election within two timeouts, or reports why it cannot.
3. A leader that loses contact with a quorum steps down within three timeouts.
4. A leader that is not streaming entries to a responsive follower probes it again within three timeouts,
   unless a snapshot is in flight.
"""

from __future__ import annotations

from tercet.core.raft.progress import ProgressState
from tercet.core.raft.quorum import reached
from tercet.core.raft.state import RaftState
from tercet.core.raft.types import (
    AppendRequest,
    Effects,
    HeartbeatReply,
    Receive,
    Role,
    SnapshotRequest,
    SnapshotSent,
    Tick,
)

from ..violation import Checker, Violation

__all__ = ["LivenessChecker"]

_FOLLOWER = int(Role.FOLLOWER)
_LEADER = int(Role.LEADER)


class _Clock:
    """Tick counters for a member's current incarnation."""

    __slots__ = ("began", "last_received", "responded", "snapshots", "stalled", "ticks", "transfer")

    def __init__(self) -> None:
        self.ticks = 0
        self.began = 0  # tick of the last role change or justified wait
        self.transfer = 0  # duration of the current leadership transfer
        self.last_received: dict[int, int] = {}  # tick of the last message from each peer
        self.responded: set[int] = set()  # the peers that responded to a heartbeat since the last tick
        self.snapshots: set[int] = set()  # the peers to which a snapshot is in flight
        self.stalled: dict[int, int] = {}  # ticks in which a peer responded since its last probe


class LivenessChecker:
    """A ``cluster.StepListener``. ``violation`` describes the first bound that was exceeded."""

    def __init__(self) -> None:
        self.violation: Violation | None = None
        self._clocks: dict[str, _Clock] = {}
        self._roles: dict[str, tuple[int, int]] = {}

    def __call__(self, name: str, event: object, effects: object, state: RaftState) -> None:
        if event is None:
            self._clocks[name] = _Clock()
        clock = self._clocks[name]
        if type(event) is Receive:
            clock.last_received[event.message.sender] = clock.ticks
            if type(event.message) is HeartbeatReply and event.message.term == state.current_term:
                clock.responded.add(event.message.sender)
        elif type(event) is SnapshotSent:
            clock.snapshots.discard(event.member)
        for message in effects.send if isinstance(effects, Effects) else ():
            if type(message) is AppendRequest:
                clock.stalled[message.to] = 0
            elif type(message) is SnapshotRequest:
                clock.stalled[message.to] = 0
                clock.snapshots.add(message.to)
        role = (int(state.role), state.current_term)
        if self._roles.get(name) != role or (isinstance(effects, Effects) and effects.rejections):
            self._roles[name], clock.began = role, clock.ticks
        if type(event) is Tick:
            clock.ticks += 1
            self._check(name, clock, state)
            self._check_replication(name, clock, state)

    def _check(self, name: str, clock: _Clock, state: RaftState) -> None:
        timeout, node_id = state.config.election_ticks, state.config.node_id
        leadership = state.leadership
        clock.transfer = clock.transfer + 1 if leadership is not None and leadership.transfer_target else 0
        waited = clock.ticks - clock.began
        if clock.transfer > 2 * timeout:  # a transfer that replaces another restarts the timeout
            self._report(
                name,
                "transfer timeout",
                f"leadership transfer has blocked proposals for {clock.transfer} ticks",
            )
        if state.role == _FOLLOWER and waited > 2 * timeout + 1 and node_id in state.configuration.voters:
            if all(
                clock.ticks - last_received > 2 * timeout + 1
                for last_received in clock.last_received.values()
            ):
                self._report(
                    name,
                    "election timeout",
                    f"follower received no message for {2 * timeout + 2} ticks and did not campaign",
                )
        if state.role == _LEADER and state.config.check_quorum:
            active = [
                # A newly added member gets the full timeout to respond.
                member == node_id
                or clock.ticks - clock.last_received.setdefault(member, clock.ticks) <= 3 * timeout
                for member in state.configuration.members
            ]
            if waited > 3 * timeout and not reached(state.configuration, active):
                self._report(
                    name,
                    "check quorum",
                    f"leader of term {state.current_term} had no quorum contact for {3 * timeout} ticks",
                )

    def _check_replication(self, name: str, clock: _Clock, state: RaftState) -> None:
        responded, clock.responded = clock.responded - clock.snapshots, set()
        for peer in state.leadership.progress if state.leadership is not None else ():
            if peer.node_id in responded and peer.state != ProgressState.REPLICATE:
                ticks = clock.stalled[peer.node_id] = clock.stalled.get(peer.node_id, 0) + 1
                if ticks > 3 * state.config.election_ticks:
                    self._report(
                        name,
                        "replication progress",
                        f"leader sent neither entries nor a snapshot to {peer.node_id} for {ticks} ticks, "
                        f"although it responds and is in the state {ProgressState(peer.state).name}",
                    )

    def _report(self, name: str, bound: str, detail: str) -> None:
        self.violation = self.violation or Violation(Checker.INVARIANTS, bound, detail, name)
