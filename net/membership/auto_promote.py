"""``--auto-promote``: a learner requests its own promotion once it has been healthy for a period.

The learner polls the voters for their commit indexes and their connections. It is healthy if:

- it is connected in both directions to every live voter, and to a quorum. A voter is live if the learner, or
  a voter that responds to the learner, is connected to it;
- it is fit (``net.replica.fitness``);
- it has applied all entries that were committed one election timeout ago.

The period restarts whenever the learner is not healthy, a connection is replaced, a voter goes down or comes
up, or the set of voters changes. A change of leader does not matter, because the learner keeps the record.

A voter that is down does not prevent the promotion: it adds one live voter, and at most one to the quorum, so
the cluster tolerates at least as many further failures as before.

The leader applies the checks of ``MemberPromote`` too. The learner needs no user's credentials, because an
administrator has authorized the member by adding it.

Source: the stabilization time of Consul's autopilot, and section 4.2.1 of Ongaro's thesis for the lag.
"""

from __future__ import annotations

from collections import deque
from typing import Final, NamedTuple

import msgspec

from tercet.core import lifecycle, rpc_errors
from tercet.core.members import MEMBERSHIP_CHANGING, MemberCommand, conditional_change
from tercet.core.raft.proposals import change_pending
from tercet.core.rpc_errors import RpcError, RpcRejected, Status
from tercet.core.wire.proto.cluster_health_pb2 import MemberReport

from ..replica.future import wait_for
from ..replica.peer_calls import PeerCalls
from ..replica.replica import Replica
from ..replica.reports import ReportQuery, gather_reports
from ..world import World

#: The period for which a learner must have been healthy, in election timeouts.
HEALTHY_ELECTION_TIMEOUTS: Final = 10
#: The same for a node with ``peers``. Its program and the next node wait meanwhile.
JOINING_ELECTION_TIMEOUTS: Final = 2
#: Frequent polls notice an outage that is too short to close a connection.
_POLLS_PER_ELECTION_TIMEOUT: Final = 4

_PROMOTE_METHOD: Final = "member/auto-promote"


class _Promotion(msgspec.Struct, frozen=True, array_like=True):
    """A learner's request to the leader."""

    learner: int
    voters: tuple[int, ...]  # the sorted IDs of the voters that the learner has polled


class _Connections(NamedTuple):
    """When the learner and a voter connected to each other, each on its own monotonic clock."""

    to_voter: float  # seconds
    from_voter: int  # nanoseconds


class _CommitSample(NamedTuple):
    """The highest commit index that one poll has found, at a monotonic time."""

    polled_at: float
    commit_index: int


class _Unhealthy(Exception):
    """The learner must not be promoted now.

    Args:
        reason: What the learner waits for. It does not change while the cause lasts.
        fields: Further fields for the log.
    """

    def __init__(self, reason: str, **fields: int) -> None:
        super().__init__(reason)
        self.reason = reason
        self.fields = fields


class AutoPromoter:
    """The automatic promotion of one member. Every member needs one, because it responds to learners.

    Args:
        election_timeout: In seconds. It is also the timeout of a poll.
    """

    PENDING_WORK = ("_is_promoting",)

    def __init__(
        self,
        world: World,
        replica: Replica,
        peer_calls: PeerCalls,
        election_timeout: float,
        *,
        has_peers: bool,
    ) -> None:
        """Register the peer call with which learners request their promotion."""
        self._clock = world.clock
        self._probe = world.probe
        self._replica = replica
        self._peer_calls = peer_calls
        self._election_timeout = election_timeout
        healthy_timeouts = JOINING_ELECTION_TIMEOUTS if has_peers else HEALTHY_ELECTION_TIMEOUTS
        self._required_healthy_seconds = healthy_timeouts * election_timeout
        #: The polls of about one election timeout, oldest first.
        self._commit_samples: deque[_CommitSample] = deque()
        #: By voter, as they have been since ``_healthy_since``, with None for a voter that is down.
        #: Empty while this learner is not healthy.
        self._healthy_connections: dict[int, _Connections | None] = {}
        self._healthy_since = 0.0  # monotonic seconds
        self._logged_reason = ""
        self._is_promoting = False  # as the leader, this member is serving a learner's request
        peer_calls.register(_PROMOTE_METHOD, self._promote_as_leader)

    # On the learner.

    async def become_voter(self) -> None:
        """Return once this member is a voter, and log what it waits for. A voter returns immediately."""
        started_at = self._clock.monotonic()
        while self._replica.is_learner:
            voters = self._voters()
            query = ReportQuery(with_internals=True, connections_to=(self._replica.member_id, *voters))
            reports = await gather_reports(self._peer_calls, voters, query, self._election_timeout)
            try:
                self._record_commit_index(reports)
                connections = self._check_connections(voters, reports)
                self._check_lag()
            except _Unhealthy as problem:
                self._healthy_connections = {}
                # In an ordinary join, the first poll can precede the voters' connections.
                if self._clock.monotonic() - started_at >= self._election_timeout:
                    self._log_waiting(problem.reason, **problem.fields)
            else:
                if connections != self._healthy_connections:
                    self._restart_healthy_period(connections)
                elif self._clock.monotonic() - self._healthy_since >= self._required_healthy_seconds:
                    await self._request_promotion(voters)
            if self._replica.is_learner:
                await self._clock.sleep(self._election_timeout / _POLLS_PER_ELECTION_TIMEOUT)

    def _voters(self) -> tuple[int, ...]:
        return tuple(sorted(voter.id for voter in self._replica.machine.members.voters()))

    def _check_connections(
        self, voters: tuple[int, ...], reports: dict[int, MemberReport]
    ) -> dict[int, _Connections | None]:
        """Return the connections by voter, with None for a voter that is down, or raise ``_Unhealthy``."""
        connected_since = {
            (voter, connection.member_id): connection.since_ns
            for voter, report in reports.items()
            for connection in report.internals.connections
        }
        connections: dict[int, _Connections | None] = {}
        unconnected_voters = []
        for voter in voters:
            to_voter = self._replica.connected_since(voter)
            from_voter = connected_since.get((voter, self._replica.member_id))
            is_reached_by_voters = any((other, voter) in connected_since for other in reports)
            if to_voter is not None and from_voter is not None:
                connections[voter] = _Connections(to_voter, from_voter)
            elif to_voter is not None or is_reached_by_voters:  # it is live, but not fully connected
                unconnected_voters.append(voter)
            else:
                connections[voter] = None
        has_quorum_responded = len(reports) > len(voters) // 2
        if not has_quorum_responded:
            # The voters that seem to be down may be a quorum on the other side of a partition.
            unconnected_voters = [voter for voter in voters if connections.get(voter) is None]
        if unconnected_voters:
            raise _Unhealthy(
                f"no connection in both directions, or no response within {self._election_timeout:g}s, with "
                f"these voters: {self._names(unconnected_voters)}; check the network and their peer URLs"
            )
        return connections

    def _record_commit_index(self, reports: dict[int, MemberReport]) -> None:
        """Add a sample, and drop all but the newest of those that are an election timeout old."""
        now = self._clock.monotonic()
        commit_index = max((report.commit_index for report in reports.values()), default=0)
        samples = self._commit_samples
        samples.append(_CommitSample(now, commit_index))
        while len(samples) > 1 and now - samples[1].polled_at >= self._election_timeout:
            samples.popleft()

    def _check_lag(self) -> None:
        """Raise ``_Unhealthy`` if this member is unfit, or lacks entries that are an election timeout old."""
        if problem := self._replica.fitness.verdict.problem:
            raise _Unhealthy(f"this member {problem}")
        polled_at, commit_index = self._commit_samples[0]
        is_old_enough = self._clock.monotonic() - polled_at >= self._election_timeout
        if is_old_enough and self._replica.applied_index < commit_index:
            raise _Unhealthy(
                f"this member is more than {self._election_timeout:g}s behind the voters; if that lasts, "
                "check its disk and its network",
                applied_index=self._replica.applied_index,
                commit_index=commit_index,
            )

    def _restart_healthy_period(self, connections: dict[int, _Connections | None]) -> None:
        """Start counting the healthy time anew, for these connections, and log why."""
        previous = self._healthy_connections
        if previous:
            differences = previous.items() ^ connections.items()
            changed = {voter for voter, _ in differences}
            self._log_waiting(
                f"these voters or their connections have changed: {self._names(sorted(changed))}"
            )
        self._healthy_connections = connections
        self._healthy_since = self._clock.monotonic()
        self._logged_reason = ""
        self._probe.log(
            "info",
            "local member is healthy; promoting it if it stays healthy",
            period=f"{self._required_healthy_seconds:g}s",
            voters_down=self._names([voter for voter in connections if connections[voter] is None]),
        )

    async def _request_promotion(self, voters: tuple[int, ...]) -> None:
        request = msgspec.msgpack.encode(_Promotion(self._replica.member_id, voters))
        try:
            await self._peer_calls.call_leader(_PROMOTE_METHOD, request)
            await wait_for(self._replica.requests.read_index)  # until this member has applied its promotion
        except RpcError as error:
            self._log_waiting(f"the request to the leader failed, and is retried: {error.message}")

    def _names(self, member_ids: list[int]) -> str:
        """Return the names and IDs of members for the log, such as "n1 (8e9e05c52164694d)"."""
        names = {member.id: member.name for member in self._replica.members()}
        return ", ".join(f"{names.get(member_id) or 'unnamed'} ({member_id:x})" for member_id in member_ids)

    def _log_waiting(self, reason: str, **fields: int) -> None:
        if reason != self._logged_reason:
            self._logged_reason = reason
            self._probe.log("warn", "not promoting local member yet", reason=reason, **fields)

    # On the leader.

    async def _promote_as_leader(self, payload: bytes) -> bytes:
        """Promote a learner, unless the voters have changed since its poll or are about to change."""
        promotion = msgspec.msgpack.decode(payload, type=_Promotion)
        state = self._replica.state
        if state.leadership is None:
            raise rpc_errors.NOT_LEADER.fresh()
        # Two learners that cannot reach each other complete their periods together. The second promotion
        # must not queue behind the first, which makes a voter that the second learner has never polled.
        is_changing = self._is_promoting or change_pending(state, state.leadership)
        if is_changing or promotion.voters != self._voters():
            raise MEMBERSHIP_CHANGING.fresh()
        members = self._replica.machine.members
        learner = members.get(promotion.learner)
        if learner is None:
            raise rpc_errors.MEMBER_NOT_FOUND.fresh()
        # The voters or their lists may have changed since the learner was added.
        if learner.is_joining and (refusal := lifecycle.check_lists([*members.voters(), learner])):
            raise RpcRejected(Status.FAILED_PRECONDITION, refusal.reason)
        request = conditional_change(MemberCommand.PROMOTE, learner, members.digest())
        self._is_promoting = True
        try:
            return await self._peer_calls.serve("member/promote", request)
        finally:
            self._is_promoting = False
