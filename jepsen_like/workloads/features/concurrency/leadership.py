"""Follow a simulated member's view of the leadership, as a program that embeds the member would."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from tercet.net.client.client import attach_member
from tercet.net.client.cluster.leadership import Leadership, LeadershipSource
from tercet.net.replica.replica import Replica

from ..base import OpenClient
from ..client_group import ClientGroup, Follower


@asynccontextmanager
async def following_leadership(group: ClientGroup) -> AsyncIterator[None]:
    """Follow ``Client.leadership`` of a random member during the body, and then wait until it is current.

    This does nothing unless that member runs in the simulation.
    """
    feature = group.feature
    endpoint = feature.rng.choice(feature.context.endpoints)
    replica = feature.context.running_replica(endpoint)
    if replica is None:
        yield
        return
    db = OpenClient(feature.client)
    attach_member(db, "", LeadershipSource(replica))

    def check_is_consistent(view: Leadership) -> None:
        feature.check(view.leader is not None or not view.is_leader, f"a leader knows no leader: {view}")

    def is_current(view: Leadership) -> bool:
        if feature.context.running_replica(endpoint) is not replica:
            return True  # a crash has also ended the embedding program
        return view == Leadership(replica.is_leader, _leader_name(replica), replica.term)

    follower = Follower(group, db.leadership(), check_is_consistent)
    yield
    await follower.until(f"the leadership as {endpoint} sees it", is_current)


def _leader_name(replica: Replica) -> str | None:
    """Return the name of a replica's leader, or its hex ID if the name is unknown. None without a leader."""
    leader = replica.machine.members.get(replica.leader_id)
    if leader is not None and leader.name:
        return leader.name
    return f"{replica.leader_id:x}" if replica.leader_id else None
