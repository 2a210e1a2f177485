"""Collect the members' reports, from which ``net.common.cluster_health`` decides the cluster's health."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec
import trio

from tercet.core.wire.proto.cluster_health_pb2 import MemberReport
from tercet.net.common.cluster_health import Health, assess
from tercet.net.replica.reports import BASIC, ReportQuery, gather_reports
from tercet.net.server.parts import MemberParts
from tercet.net.telemetry.metrics import Sample
from tercet.net.world import Clock

from .report_timeout import report_timeout
from .reporter import Reporter

_CACHE_SECONDS: Final = 0.9


class HealthMonitor:
    """One member's view of the cluster's health."""

    PENDING_WORK = ("_scrape_lock",)

    def __init__(self, clock: Clock, parts: MemberParts, reporter: Reporter) -> None:
        self.reporter = reporter
        self._clock = clock
        self._replica = parts.replica
        self._peer_calls = parts.peer_calls
        self._cached_health: Health | None = None  # the result of ``prepare_samples``
        self._cached_until = 0.0
        self._scrape_lock = trio.Lock()

    async def gather(self, query: ReportQuery = BASIC) -> list[MemberReport]:
        """Return the reports of this member and of the others that respond within 2 peer timeouts."""
        # The peers relay the reports of members that this one cannot reach. Otherwise a follower that is cut
        # off only from the leader would report that there is no leader.
        peers = self._replica.peer_ids()
        disconnected = tuple(peer for peer in peers if self._replica.connected_since(peer) is None)
        query = msgspec.structs.replace(query, relayed=disconnected)
        # A peer that relays reports first waits up to one peer timeout for them.
        timeout = report_timeout(self._replica, peer_timeouts=2 if disconnected else 1)
        reports = await gather_reports(self._peer_calls, peers, query, timeout)
        return [*reports.values(), self.reporter.own_report(query)]

    async def health(self) -> Health:
        """Gather the reports, and return the health that follows from them."""
        return self.health_from(await self.gather())

    def health_from(self, reports: list[MemberReport]) -> Health:
        """Return the health that follows from a result of ``gather``."""
        names = {member.id: member.name for member in self._replica.members()}
        voters = [member.id for member in self._replica.machine.members.voters()]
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
        for member in self._replica.members():
            if member.id in health.problems:
                labels = (("member", member.name or f"{member.id:x}"),)
                is_healthy = not health.problems[member.id]
                yield Sample("tercet_cluster_voter_counts", float(is_healthy), labels)
