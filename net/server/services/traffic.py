"""The Traffic service: collects the traffic reports of all members (``net.server.traffic``).

A report is collected for each request and never cached, so a response contains nothing from a member that
has stopped responding. The service needs no leader.
"""

from __future__ import annotations

from functools import partial
from typing import Final

import msgspec
import trio

from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import traffic_pb2 as rpc
from tercet.net.server.parts import MemberParts
from tercet.net.world import World

from ..report_timeout import report_timeout
from ..traffic.monitor import TOP_PATH, Report, TrafficMonitor
from ..traffic.summary import MemberReport, summarize
from .caller import Caller
from .declare import Access, unary

#: The name of the peer call.
REPORT: Final = "traffic/report"
#: Concurrent requests. Each holds the reports of all members.
_CALLS_MAX: Final = 16


class TrafficService:
    """``tercetpb.Traffic`` of one member. Create one per member: it registers a peer call handler."""

    def __init__(self, world: World, parts: MemberParts, monitor: TrafficMonitor) -> None:
        self._world = world
        self._replica = parts.replica
        self._peer_calls = parts.peer_calls
        self._monitor = monitor
        parts.peer_calls.register(REPORT, self._serve_report)

    @unary(TOP_PATH, access=Access.ADMIN, on_learner=True, may_block=True, calls_max=_CALLS_MAX)
    async def top(self, request: rpc.TopRequest, caller: Caller) -> rpc.TopResponse:
        """Summarize the traffic of the members that respond in time, and list the rest."""
        reports: list[MemberReport] = []

        async def collect(member_id: int, name: str) -> None:
            reports.append(await self._query(member_id, name))

        async with trio.open_nursery() as nursery:
            for member in self._replica.members():
                nursery.start_soon(collect, member.id, member.name or f"{member.id:x}")
        reports.sort(key=lambda report: (report.name, report.id))
        response = await self._world.compute.run(partial(summarize, reports))
        caller.recheck()
        return response

    async def _query(self, member_id: int, name: str) -> MemberReport:
        """Return a member's report, or the reason why there is none."""
        if member_id == self._replica.member_id:
            return MemberReport(member_id, name, self._monitor.report())
        timeout = report_timeout(self._replica, peer_timeouts=2)
        try:
            payload = await self._peer_calls.call_member(member_id, REPORT, b"", timeout)
            return MemberReport(member_id, name, msgspec.msgpack.decode(payload, type=Report))
        except RpcError:
            return MemberReport(member_id, name, None, "did not respond")
        except msgspec.DecodeError:
            return MemberReport(member_id, name, None, "sent a report that this member cannot read")

    async def _serve_report(self, _: bytes) -> bytes:
        await trio.lowlevel.checkpoint()
        return msgspec.msgpack.encode(self._monitor.report())
