"""Read a cluster's health and transfer its leadership through any member, over that member's peer port."""

from __future__ import annotations

from contextlib import suppress

from tercet.core.errors import TercetError
from tercet.core.rpc_errors import NOT_LEADER, NOT_SUPPORTED_FOR_LEARNER, RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.proto.cluster_health_pb2 import MemberReport, ReportsRequest, ReportsResponse
from tercet.core.wire.services import FORWARD_TRANSFER

from ...common.cluster_health import GATHER_SECONDS, Health, assess
from ..rpc.client import RpcClient


async def read_health(client: RpcClient) -> Health:
    """See ``Client.health``."""
    names = {}
    try:
        names = {member.id: member.name for member in await client.members()}
    except RpcError as error:
        if error.message != NOT_SUPPORTED_FOR_LEARNER.message:
            raise
    reports = await _fetch_reports(client)
    health = assess(names, (), reports)
    # The connected member may be cut off from a working quorum, which another endpoint reaches.
    for _ in client.endpoints[1:]:
        if health.leader:
            break
        client.rotate()
        with suppress(TercetError):
            reports += await _fetch_reports(client)
        health = assess(names, (), reports)
    return health


async def _fetch_reports(client: RpcClient) -> list[MemberReport]:
    path = "/tercetpb.ClusterHealth/Reports"
    timeout = client.request_timeout + GATHER_SECONDS
    response = await client.call(path, ReportsRequest(), ReportsResponse.FromString, timeout, idempotent=True)
    return list(response.reports)


async def transfer_leadership(client: RpcClient, target: int) -> None:
    """See ``Client.transfer_leadership``. With a ``target`` of 0, the leader chooses."""
    path = "/etcdserverpb.Maintenance/MoveLeader"
    request = rpc.MoveLeaderRequest(targetID=target)
    for endpoints_left in reversed(range(len(client.endpoints))):
        try:
            await client.call(path, request, bytes, metadata=((FORWARD_TRANSFER, "true"),))
            return
        except RpcError as error:
            if error.message != NOT_LEADER.message or not endpoints_left:
                raise
        client.rotate()  # etcd's followers do not forward the request
