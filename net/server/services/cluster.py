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
from tercet.core.machine import Command
from tercet.core.members import MemberCommand, MemberView, added_member, added_member_id, list_body
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.flags.flag_values import check_url
from tercet.net.node.future import wait_applied

from ...common.address import read_url
from ...common.tasks import in_background
from ...config import MemberConfig
from ...parts import MemberParts
from ...world import World
from .caller import Caller, Reply
from .declare import Access, unary
from .leader_forwarding import LeaderCalls

__all__ = ["ClusterService"]

#: Seconds for which a member must have been connected to count as healthy.
HEALTHY_SECONDS: Final = 5.0  # Fixed: as in etcd. It is the age of a connection, not a timeout.
#: Fraction of the leader's log that a learner needs for promotion.
READY_FRACTION: Final = 0.9

STEP_DOWN_POLL_SECONDS: Final = 0.005  # Fixed: only the interval of a poll.
STEPPED_DOWN: Final = rpc_errors.NOT_LEADER

#: Permanent errors from the leader; these are not retried.
_FINAL: Final = (
    rpc_errors.LEARNER_NOT_READY, rpc_errors.MEMBER_NOT_LEARNER, rpc_errors.MEMBER_NOT_FOUND,
    rpc_errors.NOT_ENOUGH_STARTED,
)  # fmt: skip


def _peer_urls_of(request: rpc.MemberAddRequest) -> list[str]:
    """Return the sorted peer URLs of a new member, or raise MEMBER_BAD_URLS."""
    urls = sorted(url.strip() for url in request.peerURLs)
    if not urls or not all(map(_is_url, urls)):
        raise rpc_errors.MEMBER_BAD_URLS.with_traceback(None)
    return urls


class ClusterService:
    """``etcdserverpb.Cluster`` of one member. Create one per node: it registers peer call handlers."""

    def __init__(self, world: World, parts: MemberParts, leader: LeaderCalls, config: MemberConfig) -> None:
        self._clock = world.clock
        self._probe = world.probe
        self._node = parts.node
        self._committer = parts.committer
        self._leader = leader
        self._strict = config.strict_reconfig_check
        self._max_learners = config.max_learners
        parts.peer_calls.register("member/promote", self._promote_as_leader)
        parts.peer_calls.register("member/step-aside", self._step_down)

    @unary("/etcdserverpb.Cluster/MemberList", access=Access.USER_SINCE_3_5)
    async def list(self, request: rpc.MemberListRequest, caller: Caller) -> Reply:
        """List the members from local state, after ReadIndex if the request is linearizable."""
        if request.linearizable:
            await caller.read_index()
        return Reply(0, [list_body(self._node.machine.members)])

    @unary("/etcdserverpb.Cluster/MemberAdd", access=Access.ADMIN, validate=_peer_urls_of)
    async def add(self, request: rpc.MemberAddRequest, caller: Caller) -> Reply:
        """Add a voter or learner. It is a member once the change is applied, even before it starts."""
        urls = _peer_urls_of(request)
        if request.isLearner and self._max_learners <= 0:
            raise rpc_errors.TOO_MANY_LEARNERS.with_traceback(None)
        self._check_adding(request.isLearner)
        added = rpc.Member(
            ID=added_member_id(urls, int(self._clock.wall())), peerURLs=urls, isLearner=request.isLearner
        )
        applied = await caller.propose_change(MemberCommand.ADD, added_member(added, self._max_learners))
        return Reply(0, applied.parts)

    @unary("/etcdserverpb.Cluster/MemberRemove", access=Access.ADMIN)
    async def remove(self, request: rpc.MemberRemoveRequest, caller: Caller) -> Reply:
        """Remove a member permanently. It shuts down when it learns of its removal."""
        if not request.ID:  # no member has ID 0, and Raft rejects it in a change
            raise rpc_errors.MEMBER_NOT_FOUND.with_traceback(None)
        self._check_removing(request.ID)
        payload = caller.call.message
        if self._node.leader_id == request.ID and self._others(request.ID):
            with suppress(RpcError):  # without the transfer, the failover is only slower
                await self._leader.wait("member/step-aside", payload, caller.call, final=(STEPPED_DOWN,))
        if self._node.member_id == request.ID:
            applied = await self._remove_local_member(caller)
        else:
            applied = await caller.propose_change(MemberCommand.REMOVE, payload)
        if len(self._node.machine.members.voters()) == 1:
            await self._wait_until_last_voter_has_saved()
        return Reply(0, applied.parts)

    async def _remove_local_member(self, caller: Caller) -> Reply:
        """Propose this member's removal, and return when it has applied that or a voter has reported it."""
        node = self._node

        async def cancel_when_reported() -> None:
            await node.removal_confirmed.wait()
            proposing.cancel()

        # The other voters may commit the removal before this member has acknowledged the entry. The leader
        # then sends it nothing more, so it never applies the entry, and learns of its removal by redialing.
        with trio.CancelScope() as proposing:
            async with in_background(cancel_when_reported):
                return await caller.propose_change(MemberCommand.REMOVE, caller.call.message)
        remaining = [member.message() for member in node.members() if member.id != node.member_id]
        return Reply(0, [rpc.MemberListResponse(members=remaining).SerializeToString()])

    async def _wait_until_last_voter_has_saved(self) -> None:
        """Wait until the only remaining voter has saved an applied removal, or raise TIMEOUT.

        The caller may destroy the removed member once it has the response. If the remaining voter then
        crashed and forgot that the removal is committed, it could never win an election.
        """
        node = self._node
        with self._clock.timeout(node.limits.request_timeout):
            if node.removed.is_set():
                await node.removal_confirmed.wait()
            else:
                await self._committer.wait_saved(node.members_index)
            return
        raise rpc_errors.TIMEOUT.with_traceback(None)

    @unary("/etcdserverpb.Cluster/MemberUpdate", access=Access.ADMIN)
    async def update(self, request: rpc.MemberUpdateRequest, caller: Caller) -> Reply:
        """Update a member's peer URLs. Invalid URLs are rejected."""
        known = self._node.machine.members.get(request.ID) is not None
        if known and not (request.peerURLs and all(map(_is_url, request.peerURLs))):
            raise rpc_errors.MEMBER_BAD_URLS.with_traceback(None)
        return Reply(0, (await caller.propose(Command.MEMBER_UPDATE, caller.call.message)).parts)

    @unary("/etcdserverpb.Cluster/MemberPromote", access=Access.ADMIN)
    async def promote(self, request: rpc.MemberPromoteRequest, caller: Caller) -> Reply:
        """Promote a learner to a voter through the leader."""
        if not request.ID:
            raise rpc_errors.MEMBER_NOT_FOUND.with_traceback(None)
        try:
            body = await self._leader.wait("member/promote", caller.call.message, caller.call, _FINAL)
        except RpcError as error:
            self._probe.count("etcd_server_learner_promote_failures", Reason=error.message)
            raise
        self._probe.count("etcd_server_learner_promote_successes")
        return Reply(0, [body])

    # Calls from other members.

    async def _step_down(self, payload: bytes) -> bytes:
        """Transfer leadership before the leader is removed, to avoid waiting for an election."""
        node = self._node
        if node.member_id != rpc.MemberRemoveRequest.FromString(payload).ID or not node.is_leader:
            raise STEPPED_DOWN.with_traceback(None)
        node.transfer_leadership(0)
        with self._clock.timeout(node.limits.peer_timeout):
            while node.leader_id in (0, node.member_id):
                await self._clock.sleep(STEP_DOWN_POLL_SECONDS)
        return b""

    async def _promote_as_leader(self, payload: bytes) -> bytes:
        """Promote a learner on the leader, provided that it has nearly caught up."""
        member_id = rpc.MemberPromoteRequest.FromString(payload).ID
        node = self._node
        if not node.is_leader:
            raise rpc_errors.NOT_LEADER.with_traceback(None)
        learner_index = node.match_index(member_id)
        leader_index = node.match_index(node.member_id)
        if (
            learner_index is not None
            and leader_index is not None
            and learner_index < leader_index * READY_FRACTION
        ):
            raise rpc_errors.LEARNER_NOT_READY.with_traceback(None)
        others = self._others(member_id)  # the learner counts as one more started voter
        if self._strict and not _is_quorum(1 + _started(others), 1 + len(others)):
            raise rpc_errors.NOT_ENOUGH_STARTED.with_traceback(None)
        return (await wait_applied(partial(node.propose_change, MemberCommand.PROMOTE, payload))).body

    # Strict reconfiguration checks.

    def _others(self, member_id: int) -> tuple[MemberView, ...]:
        """Return all voters except ``member_id``."""
        return tuple(one for one in self._node.machine.members.voters() if one.id != member_id)

    def _check_adding(self, is_learner: bool) -> None:
        if not self._strict:
            return
        voters = self._node.machine.members.voters()
        started = _started(voters)
        alone = len(voters) == 1 and started == 1  # adding a second member is always allowed
        after = len(voters) + (not alone)  # as in etcd, a learner counts as the voter that it will become
        if not is_learner and not _is_quorum(started, after):
            raise rpc_errors.NOT_ENOUGH_STARTED.with_traceback(None)
        # With 1 of 3 down, a fourth voter would block the cluster until it starts. Unlike etcd, this check
        # also requires new members to start one at a time.
        if started < len(voters) or not _is_quorum(self._connected(voters), after):
            raise rpc_errors.UNHEALTHY.with_traceback(None)

    def _check_removing(self, member_id: int) -> None:
        members = self._node.machine.members
        leaving = members.get(member_id)
        if not self._strict or (leaving is not None and leaving.is_learner):
            return
        others = self._others(member_id)
        if not _is_quorum(_started(others), len(others)):
            raise rpc_errors.NOT_ENOUGH_STARTED.with_traceback(None)
        own_id = self._node.member_id
        if member_id != own_id and self._node.connected_since(member_id) is None:
            return  # it is down, so the current quorum does not depend on it
        voters = members.voters()
        if self._connected(voters) - 1 < 1 + (len(voters) - 1) // 2:
            raise rpc_errors.UNHEALTHY.with_traceback(None)

    def _connected(self, voters: tuple[MemberView, ...]) -> int:
        """Count the voters that have been connected for long enough, including this member."""
        latest = self._clock.monotonic() - HEALTHY_SECONDS
        return sum(one.id == self._node.member_id or self._connected_before(one.id, latest) for one in voters)

    def _connected_before(self, member_id: int, latest: float) -> bool:
        since = self._node.connected_since(member_id)
        return since is not None and since <= latest


def _started(members: tuple[MemberView, ...]) -> int:
    return sum(member.is_started for member in members)


def _is_quorum(started: int, voters: int) -> bool:
    """Return whether ``started`` members are a quorum of ``voters``."""
    return started >= voters // 2 + 1


def _is_url(text: str) -> bool:
    """Return whether the text is a valid peer URL."""
    try:
        read_url(check_url(text))
    except ValueError:
        return False
    return True
