"""Leader leases: linearizable reads without a quorum round trip. Optional (``read_only_lease``).

Every heartbeat is a numbered round. A follower that receives one promises to reject votes for
``election_ticks`` of its own ticks (``lease_guard``). Once a quorum has acknowledged a round, no other node
can be elected until the first of those promises expires. The leader may therefore serve reads at its
commitIndex for ``lease_ticks`` of its own ticks after it *sent* the round.

This tolerates a member whose clock runs up to (election_ticks - 1) / lease_ticks times as fast as the
leader's (1.8 with the defaults 10 and 5). It does not tolerate a leader that misses ticks: the driver must
deliver all due ticks before it serves a read. If the clock itself can stop, as on a suspended host, only
ReadIndex (``read_index``) is safe.

Three cases need special handling. A leadership transfer lets voters ignore their promises, so it revokes the
lease. A configuration change alters the quorum, so it resets the lease. A promise must survive a crash, so a
restarted node rejects votes for one election timeout, during which it would not have campaigned anyway.

Source: thesis 6.4.1, extended to be safe under leadership transfer (3.10) and restarts.
"""

from __future__ import annotations

from msgspec.structs import replace

from . import quorum
from .state import Config, Leadership, Lease, RaftState

__all__ = ["broken", "confirmed", "ended", "guard_active", "lease_ticks", "ticked", "valid", "with_round"]


def lease_ticks(config: Config) -> int:
    """Return the lease duration in leader ticks, measured from when the acknowledged round was sent."""
    return config.lease_ticks or max(1, config.election_ticks // 2)


def valid(state: RaftState) -> bool:
    """Return whether this leader holds a valid lease and may serve a read at its commitIndex."""
    lease = None if state.leadership is None else state.leadership.lease
    if lease is None or lease.broken or lease.start < 0:
        return False
    return lease.now - lease.start < lease_ticks(state.config)


def guard_active(state: RaftState) -> bool:
    """Return whether a leader's lease may still depend on this node rejecting votes."""
    return state.lease_guard > 0


def ticked(leadership: Leadership, lease: Lease) -> Leadership:
    """Advance the lease clock by one tick."""
    return replace(leadership, lease=replace(lease, now=lease.now + 1))


def with_round(leadership: Leadership, lease: Lease) -> Leadership:
    """Start a round. The caller must send the heartbeats in the same tick."""
    read_round = leadership.read_round + 1
    lease = replace(lease, rounds=(*lease.rounds, (read_round, lease.now)))
    return replace(leadership, read_round=read_round, lease=lease)


def confirmed(state: RaftState, leadership: Leadership, lease: Lease) -> RaftState:
    """Renew the lease from the newest round that a quorum has acknowledged."""
    node_id = state.config.node_id
    newest = leadership.read_round
    rounds = [newest if peer.node_id == node_id else peer.acked_round for peer in leadership.progress]
    acked_round = quorum.reached(state.configuration, rounds)
    done = [sent_at for number, sent_at in lease.rounds if number <= acked_round]
    if not done:
        return state
    lease = replace(lease, start=done[-1], rounds=lease.rounds[len(done) :])
    return replace(state, leadership=replace(leadership, lease=lease))


def ended(leadership: Leadership) -> Leadership:
    """Reset the lease after a configuration change: acknowledgments of the old quorum no longer count."""
    if leadership.lease is None:
        return leadership
    return replace(leadership, lease=replace(leadership.lease, start=-1, rounds=()))


def broken(leadership: Leadership) -> Leadership:
    """Revoke the lease for the rest of the term, because a transfer target may campaign despite it."""
    if leadership.lease is None:
        return leadership
    return replace(leadership, lease=replace(leadership.lease, broken=True))
