"""A real node without a loop, for the tests of the components around it."""

from __future__ import annotations

from tercet.core import raft
from tercet.core.incarnation import NO_CLAIM
from tercet.core.machine import Machine
from tercet.core.raft.types import HardState
from tercet.net.connections.channel import Identity
from tercet.net.node.limits import Limits
from tercet.net.node.node import Node
from tercet.net.world import Connection, World


def idle_node(world: World, identity: Identity) -> Node:
    """Return a follower with an empty log. What it is sent stays in its inbox."""
    config = raft.Config(node_id=identity.member_id, voters=(identity.member_id,))
    return Node(
        world,
        cluster_id=identity.cluster_id,
        state=raft.restart(config, HardState(), ()),
        machine=Machine(),
        claim=NO_CLAIM,
        limits=Limits(max_request_bytes=1000, request_timeout=7.0, peer_timeout=1.0),
        start_count=1,
    )


class NoServer:
    """The ``Incoming`` of a member to which no peer is connected."""

    async def serve(self, connection: Connection) -> None:
        pass

    def is_connected(self, member_id: int) -> bool:
        return False
