"""The properties of the membership changes that nodes with ``peers`` make by themselves.

The checker needs ``Cluster.removable`` to know what the operator has done, so a user's test does not have it.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf

from tercet.core.raft.state import RaftState
from tercet.core.raft.types import Role

from ..cluster import Cluster, SimMember
from ..common.objects import Component, ObjectId
from ..common.violation import Checker, Violation


class MembershipChecker:
    """Checks the starts that are passed to ``on_start``, and the changes that their leaders apply.

    Unlike the checkers of a history, it stays valid during a runbook.
    """

    def __init__(self, cluster: Cluster, report: Callable[[Violation], None]) -> None:
        self._cluster = cluster
        self._report = report
        self._starts: dict[int, SimMember] = {}  # the latest one, by member ID
        self._states: dict[str, RaftState] = {}  # before the current step, by name
        self._last_up_at: dict[int, float] = {}  # when each member last ran without being paused
        cluster.recorders.append(self._on_step)

    def on_start(self, member: SimMember) -> None:
        """Check the ID and the cluster with which a node is about to take part in Raft."""
        previous = self._starts.get(member.member_id)
        if previous is not None and previous.replica is not None and _was_empty(member):
            self._fail("an empty node has a new ID", member.name, "it has got its old vote back")
        is_new_cluster = all(start.cluster_id != member.cluster_id for start in self._starts.values())
        if is_new_cluster and not member.state.log.base_index:  # a restored log has a base
            for start in self._starts.values():
                if start.has_own_data and start.name in map(Cluster.host_at, member.config.peers.values()):
                    self._fail("one founding", member.name, f"two clusters exist: {start.name} has the other")
        self._starts[member.member_id] = member
        self._states[member.name] = member.state

    def _on_step(self, name: str, event: object, effects: object, state: RaftState) -> None:
        before = self._states.get(name)
        if before is None:
            return
        self._states[name] = state
        if self._cluster.removable:
            for member_id, start in self._starts.items():
                if start.is_running and not start.host.paused:
                    self._last_up_at[member_id] = self._cluster.sim.now
        # A follower may replay old changes, and a forced recovery has no leader.
        if before.role == Role.LEADER and state.configuration is not before.configuration:
            self._check_change(name, before, state)

    def _check_change(self, leader: str, before: RaftState, after: RaftState) -> None:
        voters = after.configuration.voters
        with_peers = {member_id: start for member_id, start in self._starts.items() if start.config.peers}
        replica = self._starts[after.config.node_id].replica
        if replica is not None and sum(member.is_joining for member in replica.members()) > 1:
            self._fail("one join at a time", leader, "two nodes are joining")
        for member_id in before.configuration.voters:
            if member_id in voters or member_id not in with_peers:
                continue
            removal = f"it has removed {with_peers[member_id].name}"
            since = self._cluster.removable.get(member_id)
            if since is None:
                self._fail("no voter is evicted", leader, f"{removal}, which has its data and has not left")
            elif 2 * sum(self._last_up_at.get(voter, -inf) >= since for voter in voters) <= len(voters):
                detail = f"{removal}, although no quorum of the others has run since the request"
                self._fail("a departure keeps the quorum", leader, detail)
            elif (index := self._cluster.damaged_at_index.get(member_id)) is not None:
                working = [
                    voter
                    for voter in voters
                    if voter in self._starts and self._starts[voter].state.persisted_index > index
                ]
                if 2 * len(working) <= len(voters):
                    detail = (
                        f"{removal}, although no quorum of the others has stored an entry since the damage"
                    )
                    self._fail("a repair keeps the quorum", leader, detail)

    def _fail(self, rule: str, host: str, detail: str) -> None:
        objects = (ObjectId.component(Component.MEMBERSHIP),)
        self._report(Violation(Checker.DRIVER, rule, detail, host, self._cluster.sim.now, objects=objects))


def _was_empty(member: SimMember) -> bool:
    """Return whether this is the first start on a member's data, and that is not a backup restored alone.

    A restore derives the member ID from the address and the token, so it may repeat one. The old vote does
    not return with it: the node is the only voter, and starts an incarnation of its own.
    """
    state = member.state
    is_restored_alone = state.log.base_index > 0 and state.configuration.voters == (member.member_id,)
    return member.start_count == 1 and not (is_restored_alone and not member.incarnation_id)
