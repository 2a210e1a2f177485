"""Apply-time configuration changes.

The paper switches configurations when the entry is appended. Like etcd, this implementation switches when the
entry is applied, so the state machine can reject a change and a configuration is never rolled back. Two rules
make that safe: only one change may be pending (``proposals``), and a node does not campaign while it has a
committed but unapplied change (``election.may_campaign``, bug campaign-with-unapplied-conf).

A leader immediately starts replicating to an added member and stops tracking a removed one. A leader that is
removed or demoted has already committed that change, and steps down.

Source: Ongaro and Ousterhout 2014, section 6; thesis 4.2.1 and 4.2.2.
"""

from __future__ import annotations

from msgspec.structs import replace

from . import election, leader_lease, membership, proposals, read_index, replication
from .progress import Progress
from .state import EffectsBuilder, Leadership, RaftState
from .types import Applied, Entry


def on_applied(state: RaftState, event: Applied, out: EffectsBuilder) -> RaftState:
    """Advance lastApplied and activate the configuration changes among the newly applied entries."""
    if event.index <= state.applied_index or state.installing is not None:
        return state
    assert event.index <= state.released_index, (event.index, state.released_index)
    first = state.applied_index + 1
    state = replace(state, applied_index=event.index)
    # A joint configuration continues below even without a new change. If the leader that entered it crashed,
    # its successor must propose leaving it, and may have only its no-op to apply.
    if state.log.last_change < first and not state.configuration.outgoing:
        return state
    for entry in state.log.changes(first, event.index):
        if entry.index in event.refused:
            out.reject("conf/refused", f"entry {entry.index}")
        else:
            state = _apply_change(state, entry, out)
    return proposals.maybe_leave_joint(state, out)


def _apply_change(state: RaftState, entry: Entry, out: EffectsBuilder) -> RaftState:
    """Adopt the configuration of an applied entry. A leader that it removes steps down."""
    try:
        configuration = membership.apply_change(state.configuration, membership.decode_change(entry.data))
    except membership.ImpossibleChange as error:
        out.reject(error.rule, f"entry {entry.index}: {error.detail}")
        return state
    if configuration == state.configuration:
        return state
    out.configuration = membership.meta_of(configuration, entry.index, entry.term)
    state = replace(state, configuration=configuration)
    if state.leadership is None:
        return state
    node_id = state.config.node_id
    if node_id not in configuration.voters and node_id not in configuration.outgoing:
        out.reject("conf/leader-removed", f"entry {entry.index}")
        return election.become_follower(state, state.current_term, 0, out)
    return _reconfigure_leader(state, state.leadership, entry.index, out)


def _reconfigure_leader(
    state: RaftState, leadership: Leadership, index: int, out: EffectsBuilder
) -> RaftState:
    """Update the leader's progress tracking and quorums for the new configuration."""
    known = {peer.node_id: peer for peer in leadership.progress}
    progress = tuple(
        [
            known.get(member) or new_member_progress(member, state.log.last_index, index)
            for member in state.configuration.members
        ]
    )
    leadership = leader_lease.ended(replace(leadership, progress=progress))
    target = leadership.transfer_target
    # The change was appended before the transfer began, and removes or demotes its target. Without this
    # abort, the leader would keep rejecting proposals on behalf of a node that must not succeed it.
    if target and target not in state.configuration.voters:
        out.reject("transfer/not-a-voter", f"to {target}")
        leadership = replace(leadership, transfer_target=0, transfer_elapsed=0)
    state = replication.recount(replace(state, leadership=leadership), out)
    # Of voters 1 and 2, a read waits for 2, which has just been removed. Leader 1 is now a quorum by itself,
    # and no heartbeat response will arrive to confirm the read.
    return read_index.confirm(state, out)


def new_member_progress(member: int, next_index: int, session: int) -> Progress:
    """Return the initial progress of a member that the entry at index ``session`` added under this leader.

    The member starts as active, which gives it one CheckQuorum interval to respond. The session lets the
    leader discard responses from an earlier process with the same id (bug ack-from-old-session).
    """
    return Progress(member, 0, next_index, session=session, active=True)
