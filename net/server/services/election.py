"""The Election service (``v3electionpb.Election``): elect a leader among clients and observe its value."""

from __future__ import annotations

from collections.abc import Mapping

from tercet.core import rpc_errors
from tercet.core.rpc_errors import RpcError, Status
from tercet.core.wire.proto import election_pb2 as electionpb
from tercet.core.wire.proto import kv_pb2
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.auth.authenticator import credentials

from ..call import StreamCall, StreamHandler
from .base import ResponseWriter
from .concurrency import LockQueue, Waiter, created_at, prefix_of
from .loopback import perform, serve_one

__all__ = ["ElectionService"]

_SERVICE = "/v3electionpb.Election"


class ElectionService:
    """``v3electionpb.Election`` of one member. A campaign is withdrawn if its client disconnects."""

    def __init__(self, responses: ResponseWriter, lock_queue: LockQueue) -> None:
        self._responses = responses
        self._lock_queue = lock_queue

    def stream(self) -> dict[str, StreamHandler]:
        """Return the streaming handlers by path."""
        return {
            f"{_SERVICE}/Campaign": self.campaign,
            f"{_SERVICE}/Proclaim": self.proclaim,
            f"{_SERVICE}/Leader": self.leader,
            f"{_SERVICE}/Observe": self.observe,
            f"{_SERVICE}/Resign": self.resign,
        }

    async def campaign(self, call: StreamCall) -> None:
        """Respond once the caller is elected."""
        await serve_one(call, electionpb.CampaignRequest, self._campaign)

    async def proclaim(self, call: StreamCall) -> None:
        """Update the leader's value, provided that its key is still the elected one."""
        await serve_one(call, electionpb.ProclaimRequest, self._proclaim)

    async def leader(self, call: StreamCall) -> None:
        """Respond with the current leader."""
        await serve_one(call, electionpb.LeaderRequest, self._leader)

    async def resign(self, call: StreamCall) -> None:
        """Delete the leader's key. It is not an error if the key is missing or was recreated."""
        await serve_one(call, electionpb.ResignRequest, self._resign)

    async def observe(self, call: StreamCall) -> None:
        """Stream each leader and its proclamations until the client disconnects."""
        message = await call.receive()
        if message is None:
            raise rpc_errors.undecodable("v3electionpb.LeaderRequest")
        request = electionpb.LeaderRequest.FromString(message)
        try:
            while True:
                await self._observe_one(call, request)
        except RpcError:
            raise RpcError(Status.UNKNOWN, "election: observe closed early") from None

    async def _observe_one(self, call: StreamCall, request: electionpb.LeaderRequest) -> None:
        """Wait for a leader and stream its values until its key is deleted."""
        events, data_of = self._lock_queue.changes.events, self._lock_queue.changes.data_of
        current = await self._first(request.name, credentials(call))
        revision = current.header.revision
        if current.kvs:
            leader = current.kvs[0]
        else:
            leader = await self._next_leader(request.name, revision + 1)
            revision = leader.mod_revision
        await self._send_leader(call, revision, leader)
        after = revision + 1
        while True:
            found, after = await events(leader.key, leader.key + b"\0", after)
            for event in found:
                if not event.record.version:
                    return
                proclaimed = kv_pb2.KeyValue.FromString(data_of(event.record))
                await self._send_leader(call, proclaimed.mod_revision, proclaimed)

    async def _next_leader(self, name: bytes, revision: int) -> kv_pb2.KeyValue:
        """Return the first key put under ``name`` at or after ``revision``."""
        start, end = prefix_of(name)
        data_of = self._lock_queue.changes.data_of
        while True:
            found, revision = await self._lock_queue.changes.events(start, end, revision)
            for event in found:
                if event.record.version:
                    return kv_pb2.KeyValue.FromString(data_of(event.record))

    async def _send_leader(self, call: StreamCall, revision: int, leader: kv_pb2.KeyValue) -> None:
        body = electionpb.LeaderResponse(kv=leader).SerializeToString()
        await call.send(self._responses.header(revision) + body)

    async def _first(self, name: bytes, metadata: Mapping[str, str]) -> rpc.RangeResponse:
        start, end = prefix_of(name)
        request = rpc.RangeRequest(
            key=start, range_end=end, limit=1,
            sort_target=rpc.RangeRequest.CREATE, sort_order=rpc.RangeRequest.ASCEND,
        )  # fmt: skip
        return await perform(self._lock_queue.calls.range, request, rpc.RangeResponse, metadata)

    async def _leader(
        self, request: electionpb.LeaderRequest, metadata: Mapping[str, str]
    ) -> electionpb.LeaderResponse:
        found = await self._first(request.name, metadata)
        if not found.kvs:
            raise rpc_errors.ELECTION_NO_LEADER.with_traceback(None)
        return electionpb.LeaderResponse(header=found.header, kv=found.kvs[0])

    async def _campaign(
        self, request: electionpb.CampaignRequest, metadata: Mapping[str, str]
    ) -> electionpb.CampaignResponse:
        lock_queue = self._lock_queue
        lease = await lock_queue.session(request.lease, metadata)
        waiter = await lock_queue.enter(request.name, lease, request.value, metadata)
        if waiter.value is not None and waiter.value != request.value:
            await self._replace_value(waiter, lease, request.value, metadata)
        try:
            await lock_queue.wait_for_turn(waiter, metadata)
        except LookupError:
            raise rpc_errors.ELECTION_NOT_LEADER.with_traceback(None) from None
        leader = electionpb.LeaderKey(name=request.name, key=waiter.key, rev=waiter.revision, lease=lease)
        return electionpb.CampaignResponse(header=waiter.header, leader=leader)

    async def _replace_value(
        self, waiter: Waiter, lease: int, value: bytes, metadata: Mapping[str, str]
    ) -> None:
        """Update the value of a contender that campaigns again with a different one."""
        leader = electionpb.LeaderKey(key=waiter.key, rev=waiter.revision, lease=lease)
        request = electionpb.ProclaimRequest(leader=leader, value=value)
        await self._proclaim(request, metadata)

    async def _proclaim(
        self, request: electionpb.ProclaimRequest, metadata: Mapping[str, str]
    ) -> electionpb.ProclaimResponse:
        if not request.HasField("leader"):
            raise rpc_errors.MISSING_LEADER_KEY.with_traceback(None)
        leader = request.leader
        lease = await self._lock_queue.session(leader.lease, metadata)
        put = rpc.PutRequest(key=leader.key, value=request.value, lease=lease)
        txn = rpc.TxnRequest(
            compare=[created_at(leader.key, leader.rev)], success=[rpc.RequestOp(request_put=put)]
        )
        response = await self._lock_queue.txn(txn, metadata)
        if not response.succeeded:
            raise rpc_errors.ELECTION_NOT_LEADER.with_traceback(None)
        return electionpb.ProclaimResponse(header=response.header)

    async def _resign(
        self, request: electionpb.ResignRequest, metadata: Mapping[str, str]
    ) -> electionpb.ResignResponse:
        if not request.HasField("leader"):
            raise rpc_errors.MISSING_LEADER_KEY.with_traceback(None)
        leader = request.leader
        deletion = rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=leader.key))
        txn = rpc.TxnRequest(compare=[created_at(leader.key, leader.rev)], success=[deletion])
        response = await self._lock_queue.txn(txn, metadata)
        return electionpb.ResignResponse(header=response.header)
