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
from .schedule import link_number, members_of
from .world import Node, World

__all__ = ["check_progress"]

_LIVENESS_US = 30_000_000  # a majority alone must commit within this time
# Without PreVote, progress is only probabilistic: a voter whose log is too short to win can repeatedly raise
# the term before an eligible voter campaigns.
_LIVENESS_NO_PRE_VOTE_US = 180_000_000
_POLL_INTERVAL_US = 400_000
_SETTLE_US = 1_000_000  # after the last commit, before one follower is cut off from the leader
_PARTIAL_PARTITION_US = 4_000_000  # duration of the partial partition; longer than any election timeout


def check_progress(world: World) -> None:
    """Stop faults, keep only a majority running, and check that it commits a new entry in time."""
    chosen, tests_stability = _keep_majority(world)
    limit_us = _LIVENESS_US if world.settings.pre_vote else _LIVENESS_NO_PRE_VOTE_US
    _check_commit(world, chosen, limit_us)
    _check_catch_up(world, chosen, limit_us)
    if tests_stability:
        _check_stable_leader(world, chosen)


def _keep_majority(world: World) -> tuple[list[Node], bool]:
    """Heal all faults and stop all but a majority. Return it, and whether to test a partial partition."""
    phase = world.choices.liveness_phase(world.now)
    states = [(node.disk, node.state) for node in world.nodes[1:]]
    # With membership changes, a majority of all nodes need not be a quorum. In the action ``phase``, ``node``
    # is a bit mask of the nodes to keep, and ``extra`` requests the partial partition.
    mask = world.configurations.extend_to_quorum(phase.node, states, world.settings.nodes)
    world.note(msgspec.structs.replace(phase, node=mask))
    world.in_fault_phase = False
    world.links.heal()
    world.drop_in_flight(_carries_conf_change)
    chosen = [node for node in world.nodes[1:] if node.node_id in members_of(mask)]
    for node in world.nodes[1:]:
        node.paused_until = 0
        if node not in chosen:
            world.stop(node, extra=Survival.ALL)
        elif node.state is None:
            node.incarnation += 1  # cancels its scheduled restart
            world.start(node)
    return chosen, bool(phase.extra)


def _carries_conf_change(event: Event) -> bool:
    """Return whether the event carries a configuration change, which could invalidate the chosen quorum."""
    message = event.message if isinstance(event, Receive) else None
    if isinstance(message, ProposeRequest):
        return bool(message.conf_changes)
    if isinstance(message, AppendRequest):
        return any(entry.kind == EntryKind.CONF_CHANGE for entry in message.entries)
    return False


def _check_commit(world: World, chosen: Sequence[Node], limit_us: int) -> None:
    """Propose at all chosen nodes until a proposal commits. Raise ``RuleViolation`` after ``limit_us``."""
    committed_before = len(world.invariants.committed)
    end = world.now + limit_us
    while not any(entry.data == b"final" for entry in world.invariants.committed[committed_before:]):
        if world.now >= end:
            side = ", ".join(str(node.node_id) for node in chosen)
            waited = f"{limit_us // 1000} ms"
            raise RuleViolation("liveness", f"majority {side} committed nothing in {waited}")
        # The nodes drop proposals while they have no leader, so propose again in every round.
        for node in chosen:
            world.step(node, Propose((b"final",)))
        world.run_until(world.now + _POLL_INTERVAL_US)


def _check_catch_up(world: World, chosen: Sequence[Node], limit_us: int) -> None:
    """Check that every chosen member learns the commit index in time."""
    goal = len(world.invariants.committed)
    end = world.now + limit_us
    while True:
        behind = [node.node_id for node in chosen if _is_behind(world, node, goal)]
        if not behind:
            return
        if world.now >= end:
            description = f"nodes {behind} did not commit entry {goal} in {limit_us // 1000} ms"
            raise RuleViolation("liveness", description)
        world.run_until(world.now + _POLL_INTERVAL_US)


def _is_behind(world: World, node: Node, goal: int) -> bool:
    assert node.state is not None
    return node.state.commit_index < goal and world.configurations.is_member(node.node_id)


def _check_stable_leader(world: World, chosen: Sequence[Node]) -> None:
    """Cut the link between the leader and one follower. With PreVote and CheckQuorum the leader must stay.

    In-flight messages from the fault phase are dropped first, because a late leadership transfer, or a vote
    request caused by one, may legitimately depose the leader.

    Source: Howard and Abraham 2020, "Raft does not guarantee liveness in the face of network faults".
    """
    world.run_until(world.now + _SETTLE_US)
    world.drop_in_flight(lambda event: True)
    leaders = [node for node in chosen if node.state is not None and node.state.leadership is not None]
    leader = max(leaders, key=lambda node: node.state.current_term if node.state else 0, default=None)
    if leader is None or leader.state is None or leader.state.applied_index < leader.state.commit_index:
        return  # an unapplied configuration change may be about to remove this leader
    voters = [node.node_id for node in chosen if node.node_id in leader.state.configuration.voters]
    follower = next((node for node in voters if node != leader.node_id), None)
    if follower is None or not world.configurations.is_quorum([node for node in voters if node != follower]):
        return  # the leader would lose its quorum
    term = leader.state.current_term
    for link in (link_number(follower, leader.node_id), link_number(leader.node_id, follower)):
        world.links.cut_until[link] = world.now + _PARTIAL_PARTITION_US
    world.has_late_cuts = True
    world.run_until(world.now + _PARTIAL_PARTITION_US)
    if leader.state.leadership is None or leader.state.current_term != term:
        description = f"leader {leader.node_id} was deposed although only node {follower} could not reach it"
        raise RuleViolation("stable leader", description)
