"""Follow a simulated member's view of the leadership, as a program that embeds the member would."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from tercet.net.client.client import set_leadership_source
from tercet.net.client.leadership import Leadership, LeadershipSource

from ..base import OpenClient
from ..client_group import ClientGroup, Follower

__all__ = ["following_leadership"]


@asynccontextmanager
async def following_leadership(group: ClientGroup) -> AsyncIterator[None]:
    """Check that ``Client.leadership`` has caught up with the changes during the body."""
    feature = group.feature
    endpoint = feature.rng.choice(feature.context.endpoints)
    node = feature.context.running_node(endpoint)
    if node is None:
        yield
        return
    db = OpenClient(feature.client)
    set_leadership_source(db, LeadershipSource(node))

    def check(view: Leadership) -> None:
        feature.check(view.leader is not None or not view.is_leader, f"a leader knows no leader: {view}")

    def is_current(view: Leadership) -> bool:
        if feature.context.running_node(endpoint) is not node:
            return True  # a crash has also ended the embedding program
        leader = node.machine.members.get(node.leader_id)
        name = None
        if leader is not None and leader.name:
            name = leader.name
        elif node.leader_id:
            name = f"{node.leader_id:x}"
        return view == Leadership(node.is_leader, name, node.term)

    follower = Follower(group, db.leadership(), check)
    yield
    await follower.until(f"the leadership as {endpoint} sees it", is_current)
