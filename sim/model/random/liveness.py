"""The liveness phase of a run: faults stop, and a randomly chosen majority must make progress alone.

Within a time bound it must elect a leader, commit a new entry and propagate the commit to all its members.
With PreVote and CheckQuorum, a leader that reaches all but one follower must also remain leader.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from tercet.core.raft import AppendRequest, EntryKind, Event, Propose, ProposeRequest, Receive
from tercet.sim.checkers.invariants import RuleViolation

from ..disk import Survival
from .schedule import Action, CrashOutcome, link_number, members_of
from .world import ModelMember, World

_LIVENESS_US = 30_000_000  # a majority alone must commit within this time
# Without PreVote, progress is only probabilistic: a voter whose log is too short to win can repeatedly raise
# the term before an eligible voter campaigns.
_LIVENESS_NO_PRE_VOTE_US = 180_000_000
_POLL_INTERVAL_US = 400_000
_SETTLE_US = 1_000_000  # after the last commit, before one follower is cut off from the leader
_PARTIAL_PARTITION_US = 4_000_000  # duration of the partial partition; longer than any election timeout


def check_progress(world: World) -> None:
    """Stop faults, keep only a majority running, and check that it commits a new entry in time."""
    finale = world.choices.liveness_phase(world.now)
    chosen = _choose_quorum(world, finale)
    _end_faults(world)
    _run_only(world, chosen)
    limit_us = _LIVENESS_US if world.settings.pre_vote else _LIVENESS_NO_PRE_VOTE_US
    _check_commit(world, chosen, limit_us)
    _check_catch_up(world, chosen, limit_us)
    tests_stability = bool(finale.extra)
    if tests_stability:
        _check_stable_leader(world, chosen)


def _choose_quorum(world: World, finale: Action) -> list[ModelMember]:
    """Return the nodes that keep running, and record them in the trace.

    The FINALE action names a majority of all nodes. After membership changes, that need not be a quorum, so
    further nodes may be added.
    """
    disks_and_states = [(node.disk, node.state) for node in world.nodes[1:]]
    mask = world.configurations.extend_to_quorum(finale.node, disks_and_states, world.settings.nodes)
    world.note(msgspec.structs.replace(finale, node=mask))
    return [node for node in world.nodes[1:] if node.node_id in members_of(mask)]


def _end_faults(world: World) -> None:
    """Inject no more faults, heal all links, and drop the configuration changes that are in flight."""
    world.in_fault_phase = False
    world.links.heal()
    world.drop_in_flight(_carries_conf_change)


def _run_only(world: World, chosen: Sequence[ModelMember]) -> None:
    """End all pauses, start the chosen nodes that are down, and stop all other nodes."""
    for node in world.nodes[1:]:
        node.paused_until = 0
        if node not in chosen:
            world.stop(node, CrashOutcome(Survival.ALL))
        elif node.state is None:
            node.start_count += 1  # cancels its scheduled restart
            world.start(node)


def _carries_conf_change(event: Event) -> bool:
    """Return whether the event carries a configuration change, which could invalidate the chosen quorum."""
    message = event.message if isinstance(event, Receive) else None
    if isinstance(message, ProposeRequest):
        return bool(message.conf_changes)
    if isinstance(message, AppendRequest):
        return any(entry.kind == EntryKind.CONF_CHANGE for entry in message.entries)
    return False


def _check_commit(world: World, chosen: Sequence[ModelMember], limit_us: int) -> None:
    """Propose at all chosen nodes until a proposal commits. Raise ``RuleViolation`` after ``limit_us``."""
    committed_before = len(world.invariants.committed)
    deadline_us = world.now + limit_us
    while not any(entry.data == b"final" for entry in world.invariants.committed[committed_before:]):
        if world.now >= deadline_us:
            side = ", ".join(str(node.node_id) for node in chosen)
            waited = f"{limit_us // 1000} ms"
            raise RuleViolation("liveness", f"majority {side} committed nothing in {waited}")
        # The nodes drop proposals while they have no leader, so propose again in every round.
        for node in chosen:
            world.step(node, Propose((b"final",)))
        world.run_until(world.now + _POLL_INTERVAL_US)


def _check_catch_up(world: World, chosen: Sequence[ModelMember], limit_us: int) -> None:
    """Check that every chosen member learns the commit index in time."""
    goal_index = len(world.invariants.committed)
    deadline_us = world.now + limit_us
    while True:
        behind = [node.node_id for node in chosen if _is_behind(world, node, goal_index)]
        if not behind:
            return
        if world.now >= deadline_us:
            description = f"members {behind} did not commit entry {goal_index} in {limit_us // 1000} ms"
            raise RuleViolation("liveness", description)
        world.run_until(world.now + _POLL_INTERVAL_US)


def _is_behind(world: World, node: ModelMember, goal_index: int) -> bool:
    assert node.state is not None
    return node.state.commit_index < goal_index and world.configurations.is_member(node.node_id)


def _check_stable_leader(world: World, chosen: Sequence[ModelMember]) -> None:
    """Cut the link between the leader and one follower. With PreVote and CheckQuorum the leader must stay.

    In-flight messages from the fault phase are dropped first, because a late leadership transfer, or a vote
    request caused by one, may legitimately depose the leader.

    Source: Howard and Abraham 2020, "Raft does not guarantee liveness in the face of network faults".
    """
    world.run_until(world.now + _SETTLE_US)
    world.drop_in_flight(lambda event: True)
    leader = _newest_leader(chosen)
    if leader is None or leader.state is None:
        return
    if leader.state.applied_index < leader.state.commit_index:
        return  # an unapplied configuration change may be about to remove this leader
    voters = [node.node_id for node in chosen if node.node_id in leader.state.configuration.voters]
    follower = next((voter for voter in voters if voter != leader.node_id), None)
    if follower is None:
        return
    reachable_voters = [voter for voter in voters if voter != follower]
    if not world.configurations.is_quorum(reachable_voters):
        return  # the leader would lose its quorum
    term = leader.state.current_term
    for link in (link_number(follower, leader.node_id), link_number(leader.node_id, follower)):
        world.links.cut_until[link] = world.now + _PARTIAL_PARTITION_US
    world.has_late_cuts = True
    world.run_until(world.now + _PARTIAL_PARTITION_US)
    if leader.state.leadership is None or leader.state.current_term != term:
        description = (
            f"leader {leader.node_id} was deposed although only member {follower} could not reach it"
        )
        raise RuleViolation("stable leader", description)


def _newest_leader(nodes: Sequence[ModelMember]) -> ModelMember | None:
    """Return the leader with the highest term among ``nodes``, or None if none of them leads."""
    leader_terms = {}
    for node in nodes:
        if node.state is not None and node.state.leadership is not None:
            leader_terms[node] = node.state.current_term
    return max(leader_terms, key=lambda node: leader_terms[node], default=None)
