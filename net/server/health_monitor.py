"""Collect the members' reports, from which ``net.common.cluster_health`` decides the cluster's health.

Members exchange reports only on request: for a tool, the console or a scrape of the metrics.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Final

import msgspec
import trio
from google.protobuf.message import DecodeError

from tercet.core import rpc_errors
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto.cluster_health_pb2 import MemberReport, ReportsResponse
from tercet.net.common.cluster_health import Health, assess
from tercet.net.node.fitness import Problem
from tercet.net.server.parts import MemberParts
from tercet.net.telemetry.metrics import Sample
from tercet.net.world import Clock

from .report_timeout import report_timeout

#: The name of the peer call. Its request is a JSON list of the members whose reports the peer should relay.
_REPORTS: Final = "health/reports"
_CACHE_SECONDS: Final = 0.9


class HealthMonitor:
    """One member's view of the cluster's health. Create one per node: it registers a peer call handler."""

    PENDING_WORK = ("_scrape_lock",)

    def __init__(self, clock: Clock, parts: MemberParts) -> None:
        self._clock = clock
        self._node = parts.node
        self._gate = parts.gate
        self._peer_calls = parts.peer_calls
        self._cached_health: Health | None = None  # the result of ``prepare_samples``
        self._cached_until = 0.0
        self._scrape_lock = trio.Lock()
        parts.peer_calls.register(_REPORTS, self._serve_reports)

    def own_report(self) -> MemberReport:
        """Return this member's report."""
        node = self._node
        fitness = node.fitness
        problem = fitness.problem
        if problem is None and node.leader_id and not self._gate.is_open:
            problem = Problem.BEHIND
        return MemberReport(
            member_id=node.member_id,
            incarnation=node.incarnation.id,
            is_split=node.guard.is_split,
            term=node.durable_term,
            leader=node.durable_leader_id,
            applied_index=node.applied_index,
            voters=[member.id for member in node.machine.members.voters()],
            alarms=[alarm.name for alarm in node.alarms],
            peers=[peer for peer in self._peer_ids() if node.connected_since(peer) is not None],
            problem=problem or "",
            is_cluster_full=node.is_leader and fitness.is_cluster_full,
            silent=fitness.pace.silent(node.state),
            lagging=fitness.pace.lagging(node.state),
            is_commit_stalled=fitness.pace.is_commit_stalled(node.state),
        )

    async def gather(self) -> list[MemberReport]:
        """Return the reports of this member and of the others that respond within 2 peer timeouts."""
        # The peers relay the reports of members that this one cannot reach. Otherwise a follower that is cut
        # off only from the leader would report that there is no leader.
        disconnected = [peer for peer in self._peer_ids() if self._node.connected_since(peer) is None]
        return await self._collect(self._peer_ids(), relayed=disconnected)

    async def health(self) -> Health:
        """Gather the reports, and return the health that follows from them."""
        reports = await self.gather()
        names = {member.id: member.name for member in self._node.members()}
        voters = [member.id for member in self._node.machine.members.voters()]
        return assess(names, voters, reports)

    async def prepare_samples(self) -> None:
        """Update ``samples`` for a scrape. Anyone may scrape, so scrapes within 1 second share a result."""
        async with self._scrape_lock:
            if self._clock.monotonic() >= self._cached_until:
                self._cached_health = await self.health()
                self._cached_until = self._clock.monotonic() + _CACHE_SECONDS

    def samples(self) -> Iterator[Sample]:
        """Yield the health as of the last ``prepare_samples``."""
        health = self._cached_health
        if health is None:
            return
        yield Sample("tercet_cluster_state", 1.0, (("state", health.state.value),))
        yield Sample("tercet_cluster_tolerated_failures", float(health.tolerated_failures))
        for member in self._node.members():
            if member.id in health.problems:
                labels = (("member", member.name or f"{member.id:x}"),)
                is_healthy = not health.problems[member.id]
                yield Sample("tercet_cluster_voter_counts", float(is_healthy), labels)

    def _peer_ids(self) -> list[int]:
        return [member.id for member in self._node.members() if member.id != self._node.member_id]

    async def _collect(self, peers: Iterable[int], relayed: Sequence[int]) -> list[MemberReport]:
        """Return this member's report, those of ``peers``, and those of ``relayed`` that they can fetch."""
        reports: dict[int, MemberReport] = {}
        request = msgspec.json.encode(relayed)
        # A peer that relays reports first waits up to one peer timeout for them.
        timeout = report_timeout(self._node, peer_timeouts=2 if relayed else 1)

        async def fetch(peer: int) -> None:
            with suppress(RpcError, DecodeError):
                payload = await self._peer_calls.call_member(peer, _REPORTS, request, timeout)
                for report in ReportsResponse.FromString(payload).reports:
                    reports[report.member_id] = report

        async with trio.open_nursery() as nursery:
            for peer in peers:
                nursery.start_soon(fetch, peer)
        reports[self._node.member_id] = self.own_report()
        return list(reports.values())

    async def _serve_reports(self, request: bytes) -> bytes:
        """Respond to a peer with this member's report and those that the peer has asked it to relay."""
        try:
            wanted = msgspec.json.decode(request, type=set[int])
        except msgspec.DecodeError:
            raise rpc_errors.undecodable(f"request of {_REPORTS}") from None
        reports = await self._collect([peer for peer in self._peer_ids() if peer in wanted], relayed=())
        return ReportsResponse(reports=reports).SerializeToString()
