"""Recover from an exceeded quota as etcd documents it: compact, defragment every member, disarm the alarm."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from tercet.core.errors import TercetError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.client import RpcClient, open_client
from tercet.sim.faults.operator import LOGIN, call_unary, with_login

from .recorder import Recorder

if TYPE_CHECKING:
    from tercet.sim.run import ClientContext


async def recover_from_quota(context: ClientContext, recorder: Recorder) -> None:
    """Attempt the recovery once. If it fails, the next client that gets the error retries it."""
    async with context.client(request_timeout=2.0, login=LOGIN) as client:
        with suppress(TercetError):  # another client may have compacted already
            await _compact_all_history(client, context, recorder)
        for url in context.endpoints:
            async with open_client(context.world, (url,), request_timeout=2.0, login=LOGIN) as member:
                with suppress(TercetError):
                    await call_unary(member, "Maintenance/Defragment", rpc.DefragmentRequest())
        with suppress(TercetError):
            await _disarm_no_space_alarms(client)


async def _compact_all_history(client: RpcClient, context: ClientContext, recorder: Recorder) -> None:
    response = await with_login(client, lambda: client.get(b"\0", limit=1))
    revision = response.header.revision
    if revision > 1:
        recorder.add_compactions([(context.now(), revision)])
        await with_login(client, lambda: client.compact(revision, physical=True))


async def _disarm_no_space_alarms(client: RpcClient) -> None:
    disarm = rpc.AlarmRequest(action=rpc.AlarmRequest.DEACTIVATE, alarm=rpc.NOSPACE)
    active = await call_unary(client, "Maintenance/Alarm", rpc.AlarmRequest())
    for alarm in active.alarms:
        disarm.memberID = alarm.memberID
        await call_unary(client, "Maintenance/Alarm", disarm)
