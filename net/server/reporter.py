"""The report in which a member describes itself, computed anew for each request. See net/README.md."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from datetime import UTC, datetime

import msgspec

from tercet.core import rpc_errors
from tercet.core.machine import Alarm
from tercet.core.wire.proto import cluster_health_pb2 as rpc

from ..background.apply_version import supported_up_to
from ..common.cluster_health import describe_alarm
from ..config.member_config import MemberConfig
from ..replica.reports import BASIC, REPORT_METHOD, ReportQuery, gather_reports
from ..replica.verdict import Problem
from ..storage.quota import DEFAULT_QUOTA_BYTES
from ..storage.scrub import is_overdue, scrub_interval
from ..telemetry.metrics import Histogram, histogram_of
from ..world import World
from .parts import MemberParts
from .report_timeout import report_timeout


class Buckets(msgspec.Struct):
    """A histogram of durations in seconds. ``counts`` ends with the samples above the last bound."""

    bounds: tuple[float, ...]
    counts: list[int]
    total: float

    @classmethod
    def of(cls, histogram: Histogram) -> Buckets:
        return cls(histogram.bounds, list(histogram.counts), histogram.total)


class Load(msgspec.Struct):
    """A member's metrics since it started. The console derives rates and percentiles from two of these."""

    time: float  # the member's monotonic clock, in seconds
    requests: Buckets
    fsync: Buckets
    lag: Buckets  # of the event loop


class Reporter:
    """Writes the reports of one member. Create one per member: it registers a peer call handler."""

    def __init__(
        self,
        world: World,
        parts: MemberParts,
        config: MemberConfig,
        request_durations: Callable[[], Histogram],
    ) -> None:
        """``request_durations`` returns the seconds of all requests so far."""
        self._request_durations = request_durations
        self._world = world
        self._replica = parts.replica
        self._parts = parts
        self._config = config
        self._apply_versions = supported_up_to(config.max_apply_version)
        parts.peer_calls.register(REPORT_METHOD, self._serve)

    def own_report(self, query: ReportQuery = BASIC) -> rpc.MemberReport:
        """Return this member's report. The basic fields need no login on the peer port, and must be cheap."""
        replica = self._replica
        fitness = replica.fitness
        problem = fitness.verdict.problem
        if problem is None and replica.leader_id and not self._parts.gate.is_open:
            problem = Problem.BEHIND
        return rpc.MemberReport(
            member_id=replica.member_id,
            incarnation=replica.incarnation.id,
            is_split=replica.guard.is_split,
            term=replica.durable_term,
            leader=replica.durable_leader_id,
            applied_index=replica.applied_index,
            voters=[member.id for member in replica.machine.members.voters()],
            alarms=[self._describe(alarm) for alarm in replica.alarms],
            peers=[peer for peer in replica.peer_ids() if replica.connected_since(peer) is not None],
            problem=problem or "",
            warning=self._warning(),
            is_damaged=bool(replica.integrity.damage),
            is_cluster_full=replica.is_leader and fitness.verdict.is_cluster_full,
            silent=fitness.pace.silent(replica.state),
            lagging=fitness.pace.lagging(replica.state),
            is_commit_stalled=fitness.pace.is_commit_stalled(replica.state),
            commit_index=replica.commit_index,
            etcd_version=self._config.reported_version,
            details=self._details() if query.with_details else None,
            internals=self._internals(query.connections_to) if query.with_internals else None,
            load=msgspec.json.encode(self._load()) if query.with_load else b"",
        )

    def _warning(self) -> str:
        """Return the member's warnings as one text that follows its name, without the last period."""
        integrity = self._replica.integrity
        warnings = [self._parts.warning()]
        if integrity.obstacle:
            warnings.append(
                f"waits for its repair: {integrity.obstacle}. "
                'If that lasts, follow the runbook "Recover from a damaged backend"'
            )
        # After further damage, the runbook above comes first. A learner's repair has not finished yet.
        if integrity.kept_copy and not integrity.damage and not self._replica.is_learner:
            warnings.append(
                f"keeps damaged data in {integrity.kept_copy}, which prevents another repair: "
                'follow the runbook "Remove a kept copy"'
            )
        interval_seconds = scrub_interval(self._config.corrupt_check_time)
        if is_overdue(integrity, interval_seconds, self._world.clock.monotonic()):
            since = datetime.fromtimestamp(integrity.scrub_timestamp(), UTC)
            warnings.append(
                f"has not completed a scrub since {since:%Y-%m-%d at %H:%M} UTC: "
                'follow the runbook "Find out why a scrub is overdue"'
            )
        return ". This member also ".join(filter(None, warnings))

    def _describe(self, alarm: Alarm) -> str:
        member = self._replica.machine.members.get(alarm.member)
        return describe_alarm(alarm.name, alarm.member, member.name if member else "")

    def _details(self) -> rpc.MemberDetails:
        size, in_use = self._parts.database_size()
        return rpc.MemberDetails(
            version=self._world.build,
            revision=self._replica.machine.revision,
            db_size=size,
            db_in_use=in_use,
            quota=max(0, self._config.quota_backend_bytes or DEFAULT_QUOTA_BYTES),
        )

    def _internals(self, connections_to: Iterable[int]) -> rpc.MemberInternals:
        wall_time_ns = round(self._world.clock.wall() * 1e9)
        internals = rpc.MemberInternals(wall_time_ns=wall_time_ns, apply_versions=self._apply_versions)
        for member_id in connections_to:
            since = self._replica.connected_since(member_id)
            if since is not None:
                internals.connections.add(member_id=member_id, since_ns=round(since * 1e9))
        return internals

    def _load(self) -> Load:
        probe = self._world.probe
        return Load(
            time=self._world.clock.monotonic(),
            requests=Buckets.of(self._request_durations()),
            fsync=Buckets.of(histogram_of(probe, "etcd_disk_wal_fsync_duration_seconds")),
            lag=Buckets.of(histogram_of(probe, "tercet_event_loop_lag_seconds")),
        )

    async def _serve(self, request: bytes) -> bytes:
        """Respond to a peer with this member's report and the requested reports of other members."""
        try:
            query = msgspec.msgpack.decode(request, type=ReportQuery)
        except msgspec.DecodeError:
            raise rpc_errors.undecodable("request for a report") from None
        relayed = {}
        if query.relayed is not None:
            peers = [peer for peer in self._replica.peer_ids() if peer in query.relayed]
            relayed = await gather_reports(
                self._parts.peer_calls, peers, BASIC, report_timeout(self._replica)
            )
        return rpc.ReportsResponse(reports=[*relayed.values(), self.own_report(query)]).SerializeToString()
