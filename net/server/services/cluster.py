"""The Cluster service: list and change the membership.

A change is validated against the member list when its entry is applied (``core.members``). Unless
``--strict-reconfig-check=false``, it is also checked before it is proposed: enough members must be started
and stably connected, so that adding a member that never starts, or removing a healthy one, cannot lose the
quorum.

Promotion is forwarded to the leader, because only the leader knows the learner's progress.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Final

import trio

from tercet.core import rpc_errors
from tercet.core.lifecycle import check_lists
from tercet.core.machine import Command
from tercet.core.members import MemberCommand, MemberView, added_member, added_member_id, list_body
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.common.safeguards import Safeguard
from tercet.net.config.urls import check_url
from tercet.net.peers.transport import BACKOFF_MAX
from tercet.net.replica.future import wait_applied

from ...common.address import read_url
from ...common.tasks import in_background
from ...config.member_config import MemberConfig
from ...world import World
from ..parts import MemberParts
from .caller import Caller, Reply
from .declare import Access, unary
from .leader_forwarding import LeaderCalls

#: Seconds for which a member must have been connected to count as healthy. etcd requires 5, and connects as
#: soon as a peer starts. A redial may come a backoff later, and a script that waits for 5 s must succeed.
HEALTHY_SECONDS: Final = 5.0 - BACKOFF_MAX  # Fixed: it is the age of a connection, not a timeout.
#: Fraction of the leader's log that a learner needs for promotion.
READY_FRACTION: Final = 0.9

STEP_DOWN_POLL_SECONDS: Final = 0.005
STEPPED_DOWN: Final = rpc_errors.NOT_LEADER

#: The responses of this service have a header without a revision.
_NO_REVISION: Final = 0
#: Permanent errors from the leader; these are not retried.
_FINAL_ERRORS: Final = (
    rpc_errors.LEARNER_NOT_READY, rpc_errors.MEMBER_NOT_LEARNER, rpc_errors.MEMBER_NOT_FOUND,
    rpc_errors.NOT_ENOUGH_STARTED,
)  # fmt: skip


def _peer_urls_of(request: rpc.MemberAddRequest) -> list[str]:
    """Return the sorted peer URLs of a new member, or raise MEMBER_BAD_URLS."""
    urls = sorted(url.strip() for url in request.peerURLs)
    if not urls or not all(map(_is_url, urls)):
        raise rpc_errors.MEMBER_BAD_URLS.fresh()
    return urls


class ClusterService:
    """``etcdserverpb.Cluster`` of one member. Create one per member: it registers peer call handlers."""

    def __init__(self, world: World, parts: MemberParts, leader: LeaderCalls, config: MemberConfig) -> None:
        """Register the peer calls with which other members reach the leader."""
        self._clock = world.clock
        self._probe = world.probe
        self._environment = world.environment
        self._replica = parts.replica
        self._committer = parts.committer
        self._leader = leader
        self._has_strict_checks = config.strict_reconfig_check
        self._max_learners = config.max_learners
        parts.peer_calls.register("member/promote", self._promote_as_leader)
        parts.peer_calls.register("member/step-aside", self._step_down)

    @unary("/etcdserverpb.Cluster/MemberList", access=Access.USER_SINCE_3_5)
    async def list(self, request: rpc.MemberListRequest, caller: Caller) -> Reply:
        """List the members from local state, after ReadIndex if the request is linearizable."""
        if request.linearizable:
            await caller.read_index()
        return Reply(_NO_REVISION, [list_body(self._replica.machine.members)])

    @unary("/etcdserverpb.Cluster/MemberAdd", access=Access.ADMIN, validate=_peer_urls_of)
    async def add(self, request: rpc.MemberAddRequest, caller: Caller) -> Reply:
        """Add a voter or learner. It is a member once the change is applied, even before it starts."""
        urls = _peer_urls_of(request)
        if request.isLearner and self._max_learners <= 0:
            raise rpc_errors.TOO_MANY_LEARNERS.fresh()
        self._check_adding(is_learner=request.isLearner)
        added = rpc.Member(
            ID=added_member_id(urls, int(self._clock.wall())), peerURLs=urls, isLearner=request.isLearner
        )
        applied = await caller.propose_change(MemberCommand.ADD, added_member(added, self._max_learners))
        return Reply(_NO_REVISION, applied.parts)

    @unary("/etcdserverpb.Cluster/MemberRemove", access=Access.ADMIN)
    async def remove(self, request: rpc.MemberRemoveRequest, caller: Caller) -> Reply:
        """Remove a member permanently. It shuts down when it learns of its removal."""
        if not request.ID:  # no member has ID 0, and Raft rejects it in a change
            raise rpc_errors.MEMBER_NOT_FOUND.fresh()
        self._check_removing(request.ID)
        payload = caller.call.message
        removes_leader = self._replica.leader_id == request.ID
        if removes_leader and self._voters_except(request.ID):  # another voter can take over
            with suppress(RpcError):  # without the transfer, the failover is only slower
                await self._leader.wait("member/step-aside", payload, caller.call, final=(STEPPED_DOWN,))
        if self._replica.member_id == request.ID:
            applied = await self._remove_local_member(caller)
        else:
            applied = await caller.propose_change(MemberCommand.REMOVE, payload)
        if short_lists := check_lists(self._replica.machine.members.voters()):
            self._probe.log("warn", "a minority could found a second cluster", reason=short_lists.reason)
        if len(self._replica.machine.members.voters()) == 1:
            await self._wait_until_last_voter_has_saved()
        return Reply(_NO_REVISION, applied.parts)

    async def _remove_local_member(self, caller: Caller) -> Reply:
        """Propose this member's removal, and return when it has applied that or a voter has reported it."""
        replica = self._replica

        async def cancel_when_reported() -> None:
            await replica.removal.confirmed.wait()
            proposing.cancel()

        # The other voters may commit the removal before this member has acknowledged the entry. The leader
        # then sends it nothing more, so it never applies the entry, and learns of its removal by redialing.
        with trio.CancelScope() as proposing:
            async with in_background(cancel_when_reported):
                return await caller.propose_change(MemberCommand.REMOVE, caller.call.message)
        remaining = [member.listed() for member in replica.members() if member.id != replica.member_id]
        return Reply(_NO_REVISION, [rpc.MemberListResponse(members=remaining).SerializeToString()])

    async def _wait_until_last_voter_has_saved(self) -> None:
        """Wait until the only remaining voter has saved an applied removal, or raise TIMEOUT.

        The caller may destroy the removed member once it has the response. If the remaining voter then
        crashed and forgot that the removal is committed, it could never win an election.
        """
        replica = self._replica
        with self._clock.timeout(replica.limits.request_timeout):
            if replica.removal.noticed.is_set():
                await replica.removal.confirmed.wait()
            else:
                await self._committer.wait_saved(replica.members_index)
            return
        raise rpc_errors.TIMEOUT.fresh()

    @unary("/etcdserverpb.Cluster/MemberUpdate", access=Access.ADMIN)
    async def update(self, request: rpc.MemberUpdateRequest, caller: Caller) -> Reply:
        """Update a member's peer URLs. Invalid URLs are rejected."""
        is_member = self._replica.machine.members.get(request.ID) is not None
        if is_member and not (request.peerURLs and all(map(_is_url, request.peerURLs))):
            raise rpc_errors.MEMBER_BAD_URLS.fresh()
        applied = await caller.propose(Command.MEMBER_UPDATE, caller.call.message)
        return Reply(_NO_REVISION, applied.parts)

    @unary("/etcdserverpb.Cluster/MemberPromote", access=Access.ADMIN)
    async def promote(self, request: rpc.MemberPromoteRequest, caller: Caller) -> Reply:
        """Promote a learner to a voter through the leader."""
        if not request.ID:
            raise rpc_errors.MEMBER_NOT_FOUND.fresh()
        try:
            body = await self._leader.wait(
                "member/promote", caller.call.message, caller.call, final=_FINAL_ERRORS
            )
        except RpcError as error:
            self._probe.count("etcd_server_learner_promote_failures", Reason=error.message)
            raise
        self._probe.count("etcd_server_learner_promote_successes")
        return Reply(_NO_REVISION, [body])

    # Calls from other members.

    async def _step_down(self, payload: bytes) -> bytes:
        """Transfer leadership before the leader is removed, to avoid waiting for an election."""
        replica = self._replica
        if replica.member_id != rpc.MemberRemoveRequest.FromString(payload).ID or not replica.is_leader:
            raise STEPPED_DOWN.fresh()
        replica.transfer_leadership(0)  # to the most up-to-date voter
        with self._clock.timeout(replica.limits.peer_timeout):
            while replica.leader_id in (0, replica.member_id):  # until another member leads
                await self._clock.sleep(STEP_DOWN_POLL_SECONDS)
        return b""

    async def _promote_as_leader(self, payload: bytes) -> bytes:
        """Promote a learner on the leader, provided that it is fit and has nearly caught up."""
        member_id = rpc.MemberPromoteRequest.FromString(payload).ID
        replica = self._replica
        if not replica.is_leader:
            raise rpc_errors.NOT_LEADER.fresh()
        if self._is_far_behind(member_id) or replica.fitness.has_reported_unfit(member_id):
            raise rpc_errors.LEARNER_NOT_READY.fresh()
        other_voters = self._voters_except(member_id)  # the learner counts as one more started voter
        if self._has_strict_checks and not _is_quorum(
            1 + _count_started(other_voters), 1 + len(other_voters)
        ):
            raise rpc_errors.NOT_ENOUGH_STARTED.fresh()
        applied = await wait_applied(partial(replica.requests.propose_change, MemberCommand.PROMOTE, payload))
        return applied.body

    def _is_far_behind(self, member_id: int) -> bool:
        """Return whether this leader knows that a member has less than ``READY_FRACTION`` of its log."""
        member_index = self._replica.match_index(member_id)
        leader_index = self._replica.match_index(self._replica.member_id)
        if member_index is None or leader_index is None:
            return False
        return member_index < leader_index * READY_FRACTION

    # Strict reconfiguration checks.

    def _voters_except(self, member_id: int) -> tuple[MemberView, ...]:
        return tuple(voter for voter in self._replica.machine.members.voters() if voter.id != member_id)

    def _check_adding(self, *, is_learner: bool) -> None:
        """Raise ``RpcError`` if the cluster would have no quorum until a new member starts."""
        if not self._has_strict_checks:
            return
        voters = self._replica.machine.members.voters()
        started_count = _count_started(voters)
        if len(voters) == 1 and started_count == 1:
            voters_after = 1  # a single member could never grow otherwise
        else:
            voters_after = len(voters) + 1  # as in etcd, a learner counts as the voter that it will become
        if not is_learner and not _is_quorum(started_count, voters_after):
            raise rpc_errors.NOT_ENOUGH_STARTED.fresh()
        if started_count < len(voters) and Safeguard.UNSTARTED_VOTER.is_enabled(self._environment):
            raise rpc_errors.UNHEALTHY.fresh()
        # With 1 of 3 down, a fourth voter would block the cluster until it starts.
        if not _is_quorum(self._count_connected(voters), voters_after):
            raise rpc_errors.UNHEALTHY.fresh()

    def _check_removing(self, member_id: int) -> None:
        """Raise ``RpcError`` unless a quorum of the remaining voters is started and connected."""
        members = self._replica.machine.members
        leaving = members.get(member_id)
        if not self._has_strict_checks or (leaving is not None and leaving.is_learner):
            return
        remaining_voters = self._voters_except(member_id)
        if not _is_quorum(_count_started(remaining_voters), len(remaining_voters)):
            raise rpc_errors.NOT_ENOUGH_STARTED.fresh()
        if member_id != self._replica.member_id and self._replica.connected_since(member_id) is None:
            return  # it is down, so the current quorum does not depend on it
        voters = members.voters()
        # As in etcd, assume that the leaving member is one of the connected voters, and subtract it.
        if not _is_quorum(self._count_connected(voters) - 1, len(voters) - 1):
            raise rpc_errors.UNHEALTHY.fresh()

    def _count_connected(self, voters: tuple[MemberView, ...]) -> int:
        """Count the voters that have been connected for long enough, including this member."""
        cutoff = self._clock.monotonic() - HEALTHY_SECONDS
        return sum(
            voter.id == self._replica.member_id or self._is_connected_since(voter.id, cutoff)
            for voter in voters
        )

    def _is_connected_since(self, member_id: int, cutoff: float) -> bool:
        since = self._replica.connected_since(member_id)
        return since is not None and since <= cutoff


def _count_started(members: tuple[MemberView, ...]) -> int:
    return sum(member.is_started for member in members)


def _is_quorum(count: int, voters: int) -> bool:
    """Return whether ``count`` members are a quorum of ``voters``."""
    return count >= voters // 2 + 1


def _is_url(text: str) -> bool:
    """Return whether the text is a valid peer URL."""
    try:
        read_url(check_url(text))
    except ValueError:
        return False
    return True
