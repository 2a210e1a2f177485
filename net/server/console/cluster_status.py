"""Cluster status for the console: each member's state and the remaining fault tolerance.

Every member sends its report to its peers, even with its console disabled, so a browser needs to reach only
one member. Results are cached for about 1 second, regardless of the number of viewers.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

import msgspec
import trio

from tercet.core.members import RemovalReason
from tercet.core.wire.proto.cluster_health_pb2 import MemberReport
from tercet.net.replica.replica import Replica
from tercet.net.replica.reports import ReportQuery
from tercet.net.world import World

from ..health_monitor import HealthMonitor
from ..reporter import Load

CACHE_SECONDS: Final = 0.9


class MemberView(msgspec.Struct):
    """A member as shown in the console. ``state`` is None if it is unreachable."""

    id: str
    name: str
    peer_urls: Sequence[str]
    client_urls: Sequence[str]
    learner: bool
    alarms: list[str]
    state: dict[str, Any] | None
    problem: str  # why a voter does not count, as in ``Health.problems``; otherwise ""


class ClusterView(msgspec.Struct):
    """The cluster as seen by one member."""

    cluster: str
    responder: str  # the responding member
    leader: str  # that a quorum follows; "" if there is none
    term: int
    auth: bool  # whether auth is enabled
    tolerated_failures: int  # further failures tolerated; -1 if writes are unavailable
    summary: str  # without the warnings
    warnings: Sequence[str]
    members: list[MemberView]
    removed_for_repair: list[str]  # the IDs of the damaged members that have ever removed themselves
    absent: list[str]  # the names that all members have in their ``--peers``, but that no member has


def state_of(report: MemberReport) -> dict[str, Any]:
    """Return a member's state for the page: its place in the log, its ``Load`` and all its details."""
    state = {field.name: value for field, value in report.details.ListFields()}
    with suppress(msgspec.DecodeError):  # the charts omit a member whose build reports no such load
        state["load"] = msgspec.json.decode(report.load, type=Load)
    return state | {
        "etcd_version": report.etcd_version,
        "term": report.term,
        "leader": f"{report.leader:x}" if report.leader else "",
        "commit": report.commit_index,
        "applied": report.applied_index,
    }


def _absent_names(replica: Replica) -> list[str]:
    members = replica.members()
    names = {name for member in members for name in member.peers}
    for member in members:
        names.intersection_update(member.peers)
        names.discard(member.name)
    return sorted(names)


class Overview:
    """Collects the state of all members."""

    PENDING_WORK = ("_lock",)

    def __init__(self, replica: Replica, health_monitor: HealthMonitor) -> None:
        self._replica = replica
        self._health_monitor = health_monitor
        self._cached_json = b""
        self._cached_until = 0.0
        self._lock = trio.Lock()

    async def gather(self, world: World) -> bytes:
        """Return a ``ClusterView`` as JSON, cached for up to 1 second."""
        async with self._lock:  # concurrent callers share one result
            if world.clock.monotonic() >= self._cached_until:
                view = await self._query_all()
                self._cached_json = msgspec.json.encode(view)
                self._cached_until = world.clock.monotonic() + CACHE_SECONDS
            return self._cached_json

    async def _query_all(self) -> ClusterView:
        """Gather the members' reports, and return the view that follows from them."""
        replica = self._replica
        # Members that have not started have no name, and come last.
        members = sorted(replica.members(), key=lambda member: (not member.name, member.name, member.id))
        reports = await self._health_monitor.gather(ReportQuery(with_details=True, with_load=True))
        health = self._health_monitor.health_from(reports)
        # A relayed report has no details, so the page shows that this member does not reach its sender.
        states = {report.member_id: state_of(report) for report in reports if report.HasField("details")}
        leader = f"{health.leader:x}" if health.leader else ""
        # Show the leader's term. A member that follows no leader, or another one, may be in a different term.
        terms = [state["term"] for state in states.values() if state["leader"] == leader]
        term = max(terms, default=replica.durable_term)
        member_views = [
            MemberView(
                id=f"{member.id:x}",
                name=member.name,
                peer_urls=member.peer_urls,
                client_urls=member.endpoints,
                learner=member.is_learner,
                state=states.get(member.id),
                problem=health.problems.get(member.id, ""),
                alarms=[alarm.name for alarm in replica.alarms if alarm.member == member.id],
            )
            for member in members
        ]
        reasons = replica.machine.members.removal_reasons
        return ClusterView(
            cluster=f"{replica.cluster_id:x}",
            responder=f"{replica.member_id:x}",
            leader=leader,
            term=term,
            auth=replica.machine.auth.enabled,
            tolerated_failures=health.tolerated_failures,
            summary=health.summary.removesuffix(" ".join(health.warnings)).rstrip(),
            warnings=health.warnings,
            members=member_views,
            removed_for_repair=[
                f"{member:x}" for member in reasons if reasons[member] is RemovalReason.REPAIR
            ],
            absent=_absent_names(replica),
        )
