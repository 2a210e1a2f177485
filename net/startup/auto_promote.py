"""``--auto-promote``: a learner requests its own promotion once it has caught up.

The request is the peer call with which any member forwards ``MemberPromote``, so the leader applies the same
checks, and the learner needs no user's credentials. An administrator has authorized the member by adding it.
"""

from __future__ import annotations

from typing import Final

from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc

from ..node.future import wait_for
from ..node.node import Node
from ..node.peer_calls import PeerCalls
from ..world import World

__all__ = ["become_voter"]

RETRY_SECONDS: Final = 0.5


async def become_voter(world: World, node: Node, peer_calls: PeerCalls) -> None:
    """Request the promotion of this member until it is no longer a learner. A voter returns immediately."""
    request = rpc.MemberPromoteRequest(ID=node.member_id).SerializeToString()
    logged_error = ""
    while node.is_learner:
        try:
            # The leader requires only 90% of its log, and the rest of a long log can take minutes to copy.
            await wait_for(node.read_index)
            if node.is_learner:  # an earlier request may have succeeded
                await peer_calls.call_leader("member/promote", request)
        except RpcError as error:
            if error.message != logged_error:
                logged_error = error.message
                world.probe.log("warn", "failed to promote local member; retrying", error=error.message)
            await world.clock.sleep(RETRY_SECONDS)
