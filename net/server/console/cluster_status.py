"""Cluster status for the console: each member's state and the remaining fault tolerance.

Every member serves ``OVERVIEW`` peer calls, even with its console disabled, so a browser needs to reach only
one member. Results are cached for about 1 second, regardless of the number of viewers.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import msgspec
import trio

from tercet.core import __version__
from tercet.core.rpc_errors import RpcError
from tercet.net.config.member_config import MemberConfig
from tercet.net.server.parts import MemberParts
from tercet.net.storage.quota import DEFAULT_QUOTA_BYTES
from tercet.net.telemetry.metrics import Histogram, histogram_of
from tercet.net.world import World

from ..health_monitor import HealthMonitor
from ..report_timeout import report_timeout

#: The name of the peer call.
OVERVIEW: Final = "console/overview"
CACHE_SECONDS: Final = 0.9


class Buckets(msgspec.Struct):
    """A histogram of durations in seconds. ``counts`` ends with the samples above the last bound."""

    bounds: tuple[float, ...]
    counts: list[int]
    total: float

    @classmethod
    def of(cls, histogram: Histogram) -> Buckets:
        return cls(histogram.bounds, list(histogram.counts), histogram.total)


class Load(msgspec.Struct):
    """A member's metrics since it started. The page derives rates and percentiles from two of these."""

    time: float  # the member's monotonic clock, in seconds
    requests: Buckets
    fsync: Buckets
    lag: Buckets  # of the event loop


class MemberState(msgspec.Struct, omit_defaults=True):
    """A member's self-reported state. Sizes are in bytes."""

    version: str = ""  # of Tercet
    etcd_version: str = ""  # reported to clients
    term: int = 0
    leader: str = ""  # hexadecimal ID; "" if unknown
    commit: int = 0
    applied: int = 0
    revision: int = 0
    db_size: int = 0
    db_in_use: int = 0
    quota: int = 0  # 0 if unlimited
    matches: dict[str, int] = {}  # leader only: each member's matchIndex
    load: Load | None = None  # None from an older build


class MemberView(msgspec.Struct):
    """A member as shown in the console. ``state`` is None if it is unreachable."""

    id: str
    name: str
    peer_urls: Sequence[str]
    client_urls: Sequence[str]
    learner: bool
    alarms: list[str]
    state: MemberState | None
    problem: str  # why a voter does not count, as in ``Health.problems``; otherwise ""


class ClusterView(msgspec.Struct):
    """The cluster as seen by one member."""

    cluster: str
    responder: str  # the responding member
    leader: str  # that a quorum follows; "" if there is none
    term: int
    auth: bool  # whether auth is enabled
    tolerated_failures: int  # further failures tolerated; -1 if writes are unavailable
    summary: str
    members: list[MemberView]


def own_state(parts: MemberParts, config: MemberConfig, load: Load) -> MemberState:
    """Return this member's state."""
    node = parts.node
    size, in_use = parts.database_size()
    quota = config.quota_backend_bytes or DEFAULT_QUOTA_BYTES
    matches = {}
    if node.is_leader:
        matches = {f"{member.id:x}": node.match_index(member.id) or 0 for member in node.members()}
    return MemberState(
        version=__version__,
        etcd_version=config.reported_version,
        term=node.durable_term,
        leader=f"{node.durable_leader_id:x}" if node.durable_leader_id else "",
        commit=node.commit_index,
        applied=node.applied_index,
        revision=node.machine.revision,
        db_size=size,
        db_in_use=in_use,
        quota=max(0, quota),
        matches=matches,
        load=load,
    )


class Overview:
    """Collects the state of all members."""

    PENDING_WORK = ("_lock",)

    def __init__(
        self, world: World, parts: MemberParts, config: MemberConfig, health_monitor: HealthMonitor
    ) -> None:
        """Register the peer call handler, so create only one per node."""
        #: Returns the durations of all requests so far. The member sets it once it has a client server.
        self.request_durations: Callable[[], Histogram] = partial(Histogram, ())
        self._world = world
        self._node = parts.node
        self._parts = parts
        self._config = config
        self._health_monitor = health_monitor
        self._cached_json = b""
        self._cached_until = 0.0
        self._lock = trio.Lock()
        parts.peer_calls.register(OVERVIEW, self._serve_state)

    def _own_state(self) -> MemberState:
        """Return this member's state, with its histograms of requests, fsyncs and event loop lag."""
        probe = self._world.probe
        fsync = histogram_of(probe, "etcd_disk_wal_fsync_duration_seconds")
        lag = histogram_of(probe, "tercet_event_loop_lag_seconds")
        load = Load(
            time=self._world.clock.monotonic(),
            requests=Buckets.of(self.request_durations()),
            fsync=Buckets.of(fsync),
            lag=Buckets.of(lag),
        )
        return own_state(self._parts, self._config, load)

    async def _serve_state(self, _: bytes) -> bytes:
        await trio.lowlevel.checkpoint()
        return msgspec.json.encode(self._own_state())

    async def gather(self, world: World) -> bytes:
        """Return a ``ClusterView`` as JSON, cached for up to 1 second."""
        async with self._lock:  # concurrent callers share one result
            if world.clock.monotonic() >= self._cached_until:
                view = await self._query_all()
                self._cached_json = msgspec.json.encode(view)
                self._cached_until = world.clock.monotonic() + CACHE_SECONDS
            return self._cached_json

    async def _query_all(self) -> ClusterView:
        """Query all members for their states and the cluster's health, concurrently."""
        node = self._node
        # Members that have not started have no name, and come last.
        members = sorted(node.members(), key=lambda member: (not member.name, member.name, member.id))
        states: dict[int, MemberState | None] = {}
        async with trio.open_nursery() as nursery:
            for member in members:
                nursery.start_soon(partial(self._query, member.id, states))
            health = await self._health_monitor.health()
        leader = f"{health.leader:x}" if health.leader else ""
        # Show the leader's term. A member that follows no leader, or another one, may be in a different term.
        terms = [state.term for state in states.values() if state is not None and state.leader == leader]
        term = max(terms, default=node.durable_term)
        member_views = [
            MemberView(
                id=f"{member.id:x}",
                name=member.name,
                peer_urls=member.peer_urls,
                client_urls=member.endpoints,
                learner=member.is_learner,
                state=states[member.id],
                problem=health.problems.get(member.id, ""),
                alarms=[alarm.name for alarm in node.alarms if alarm.member == member.id],
            )
            for member in members
        ]
        return ClusterView(
            cluster=f"{node.cluster_id:x}",
            responder=f"{node.member_id:x}",
            leader=leader,
            term=term,
            auth=node.machine.auth.enabled,
            tolerated_failures=health.tolerated_failures,
            summary=health.summary,
            members=member_views,
        )

    async def _query(self, member_id: int, states: dict[int, MemberState | None]) -> None:
        """Store a member's state in ``states``; None if it gives no valid response in time."""
        states[member_id] = None
        if member_id == self._node.member_id:
            states[member_id] = self._own_state()
            return
        timeout = report_timeout(self._node)  # a slower member is shown as unreachable
        try:
            response = await self._parts.peer_calls.call_member(member_id, OVERVIEW, b"", timeout)
            states[member_id] = msgspec.json.decode(response, type=MemberState)
        except (RpcError, msgspec.DecodeError):
            return
