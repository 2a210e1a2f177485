"""The ClusterHealth service: the members' reports for ``tercet top`` (``net.server.health_monitor``)."""

from __future__ import annotations

from typing import Final

from tercet.core.wire.proto import cluster_health_pb2 as rpc

from ...replica.replica import Replica
from ...replica.reports import ReportQuery
from ..health_monitor import HealthMonitor
from .caller import Caller
from .declare import Access, unary

_PATH: Final = "/tercetpb.ClusterHealth/Reports"
#: Concurrent requests. Each calls all other members.
_CALLS_MAX: Final = 64


class ClusterHealthService:
    """``tercetpb.ClusterHealth`` of one member."""

    def __init__(self, monitor: HealthMonitor, replica: Replica) -> None:
        self._monitor = monitor
        self._replica = replica

    @unary(_PATH, access=Access.USER, on_learner=True, may_block=True, calls_max=_CALLS_MAX)
    async def reports(self, request: rpc.ReportsRequest, caller: Caller) -> rpc.ReportsResponse:
        """Respond with new reports. A cached one could let a rolling restart stop a second member."""
        query = ReportQuery(with_details=request.with_details)
        return rpc.ReportsResponse(reports=await self._monitor.gather(query))

    @unary("/tercetpb.ClusterHealth/Incarnation", access=Access.ANYONE, on_learner=True, may_block=True)
    async def incarnation(self, request: rpc.IncarnationRequest, caller: Caller) -> rpc.IncarnationResponse:
        """Respond once the member has an incarnation. A client calls it before it logs in."""
        guard = self._replica.guard
        if not guard.claim.is_committed:
            await guard.committed.wait()
        incarnation = guard.claim.incarnation.encode()
        return rpc.IncarnationResponse(incarnation=incarnation, is_leaderless=guard.is_leaderless)
