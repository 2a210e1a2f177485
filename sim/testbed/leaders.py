"""Find out whether the leader of a simulated cluster can do its work.

A leader that is paused or cut off keeps its role until it notices. A test that has just disturbed it waits
for its successor, so the role alone is not enough.
"""

from __future__ import annotations

from ..cluster import Cluster


def working_leader(cluster: Cluster) -> str | None:
    """Return the host of the leader if it runs and can exchange messages with a quorum, or else None."""
    name = cluster.leader()
    members = [member for member in cluster.main_members() if member.is_running and not member.host.paused]
    leader = next((member for member in members if member.host.name == name and member.is_leader), None)
    if leader is None:
        return None
    blocked = cluster.sim.network.blocked_links()
    reachable = {
        member.member_id
        for member in members
        if (name, member.host.name) not in blocked and (member.host.name, name) not in blocked
    }
    voters = leader.state.configuration.voters
    return name if 2 * len(reachable.intersection(voters)) > len(voters) else None
