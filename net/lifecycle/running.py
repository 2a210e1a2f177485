"""The life cycle on a running member: report to other nodes, move, leave, and decide as the leader.

The leader does not act on a request alone. It fetches the node's report from the requested address, which
shows that the address works and that the request is still current.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

import msgspec

from tercet.core import lifecycle, rpc_errors
from tercet.core.errors import OutcomeUnknown, Rejected
from tercet.core.lifecycle import Change, NodeReport, Stop, Wait
from tercet.core.members import MemberCommand, MemberView, conditional_change
from tercet.core.rpc_errors import RpcError, RpcRejected, Status
from tercet.core.wire.peer import HelloReject, Inquiry, InquiryResponse
from tercet.core.wire.proto import rpc_pb2 as rpc

from ..common.quorum_advice import LOST_QUORUM_ADVICE
from ..common.tasks import in_background
from ..config import MemberConfig
from ..node.future import wait_applied, wait_for
from ..parts import MemberParts
from ..peers.transport import Peers
from ..startup.bootstrap import BootstrapError
from ..world import World
from .inquiries import QUIET_SECONDS, Inquirer, empty_report, with_data

LEAVE_TIMEOUTS: Final = 2  # request timeouts after which ``leave`` gives up
_APPLY_METHOD: Final = "member/apply"
_LEAVE_METHOD: Final = "member/leave"


def _rejection(reason: str) -> RpcRejected:
    return RpcRejected(Status.FAILED_PRECONDITION, reason)


class Lifecycle:
    """The life cycle of one member. A member with etcd's flags has one too, but does not call ``run``.

    Args:
        is_removal_final: Returns whether a member ID was removed, and is no longer needed.
    """

    PENDING_WORK = ("is_leaving",)
    OPTIONAL_TASKS = ("run",)

    def __init__(
        self,
        world: World,
        config: MemberConfig,
        parts: MemberParts,
        peers: Peers,
        is_removal_final: Callable[[int], bool],
    ) -> None:
        """Register the peer calls with which members reach the leader."""
        self.is_leaving = False
        self._world = world
        self._config = config
        self._node = parts.node
        self._calls = parts.peer_calls
        self._peers = peers
        self._is_removal_final = is_removal_final
        self._inquirer = Inquirer(world, config, parts.node.member_id)
        self._calls.register(_APPLY_METHOD, self._decide_application)
        self._calls.register(_LEAVE_METHOD, self._decide_departure)

    def _report(self, sender: int = 0) -> NodeReport:
        node = self._node
        report = empty_report(self._config, node.member_id)
        return msgspec.structs.replace(
            with_data(report, node.cluster_id, node.incarnation, node.machine.members, node.state.log),
            is_running=True,
            has_leader=bool(node.leader_id) and not node.is_stopping,
            has_removed_sender=self._is_removal_final(sender),
        )

    async def respond(self, inquiry: Inquiry) -> InquiryResponse | HelloReject:
        """Forward the request in an inquiry to the leader, if it has one, and return this member's report."""
        if inquiry.url:
            try:
                await self._calls.call_leader(
                    _APPLY_METHOD, msgspec.msgpack.encode((inquiry.sender, inquiry.url))
                )
            except RpcError as error:
                return HelloReject(error.message)
        return InquiryResponse(msgspec.msgpack.encode(self._report(inquiry.sender)))

    async def run(self) -> None:
        """Compare ``peers`` with the membership once, and query the peers whenever there is no leader.

        Raises:
            BootstrapError: The cluster has moved this member to a copy of its data.
        """
        node = self._node
        has_compared = False
        was_leaderless = False  # at the previous poll; a single one could fall into an ordinary election
        while True:
            await self._world.clock.sleep(QUIET_SECONDS)
            if not node.leader_id and not node.is_stopping:
                await self._find_cluster(lacks_quorum=was_leaderless)
            elif not has_compared and node.machine.members.get(node.member_id):
                has_compared = True
                if problems := lifecycle.list_problems(self._report()):
                    self._world.probe.log(
                        "warn", "peers differs from the membership", reason="; ".join(problems)
                    )
            was_leaderless = not node.leader_id

    async def _find_cluster(self, *, lacks_quorum: bool) -> None:
        own = self._report()
        reports = await self._inquirer.query_all(own)
        # Raft's connections do not report a removal if this member knows none of the present members.
        for node in reports.values():
            if isinstance(node, NodeReport) and node.shares_history(own) and node.has_removed_sender:
                self._peers.on_removed()
                return
        decision = lifecycle.decide_restart(own, reports)
        if isinstance(decision, Stop):
            raise BootstrapError(f"cannot use {self._config.data_dir}: {decision.reason}")
        if not self._node.leader_id:
            problems = ["this member has no leader", *lifecycle.address_problems(own, reports)]
            await self._inquirer.wait(Wait("; ".join(problems), lacks_quorum))

    async def publish_address(self) -> None:
        """Return once the membership has this member's configured address."""
        node = self._node
        url = self._config.peers[self._config.name]
        while (stored := node.machine.members.get(node.member_id)) and url not in stored.peer_urls:
            try:
                await self._calls.call_leader(_APPLY_METHOD, msgspec.msgpack.encode((node.member_id, url)))
                await wait_for(node.read_index)
            except RpcError as error:
                await self._inquirer.wait(Wait(error.message))

    async def leave(self) -> None:
        """Remove this member, unless it is the last voter. Return once a remaining voter has saved that.

        Raises:
            Rejected: It is still a member.
            OutcomeUnknown: It may have been removed.
        """
        self.is_leaving = True
        node = self._node
        clock = self._world.clock
        request = rpc.MemberRemoveRequest(ID=node.member_id).SerializeToString()
        reason = "no response"
        open_requests = 0  # those that may have taken effect

        async def request_removal() -> None:
            """Repeat the request, because a rejection may be temporary, as when two members leave."""
            nonlocal reason, open_requests
            while not node.removed.is_set():
                if node.is_leader and len(node.machine.members.voters()) > 1:
                    with suppress(RpcError):  # without the transfer, the failover is only slower
                        await self._calls.serve("member/step-aside", request)
                open_requests += 1
                try:
                    await self._calls.call_leader(_LEAVE_METHOD, request)
                except RpcError as error:
                    reason = error.message
                    if isinstance(error, Rejected):
                        open_requests -= 1
                await clock.sleep(self._config.peer_timeout / 2)

        with clock.timeout(LEAVE_TIMEOUTS * self._config.request_timeout) as scope:
            async with in_background(request_removal):
                while not node.removal_confirmed.is_set():
                    if node.is_leader and len(node.machine.members.voters()) == 1:
                        if node.machine.members.removed:  # one that has just left needs the confirmation
                            await clock.sleep(2 * self._config.peer_timeout)
                        if len(node.machine.members.voters()) == 1:  # no learner was promoted meanwhile
                            break
                    await clock.sleep(self._config.heartbeat_interval_ms / 1000)
        if not scope.cancelled_caught:
            return
        name = self._config.name
        if not node.leader_id:
            reason += f"; {LOST_QUORUM_ADVICE}"
        if open_requests or node.removed.is_set():
            raise OutcomeUnknown(f"{name} may not have left, so keep its data and start it again: {reason}")
        raise Rejected(f"{name} is still a member: {reason}")

    # On the leader.

    async def _decide_application(self, payload: bytes) -> bytes:
        """Make the next change for a node that joins or has moved. Raise ``RpcError`` if it must wait."""
        member_id, url = msgspec.msgpack.decode(payload, type=tuple[int, str])
        own, digest = self._membership_as_leader()
        # A cluster that only has etcd's flags dials no address at the request of an unknown node.
        if not any(member.peers for member in own.members) and own.member(member_id) is None:
            raise _rejection("the members of this cluster have not been started with peers: do that first")
        match_index = self._node.match_index(member_id) or 0
        node = await self._inquirer.query(url)
        if isinstance(node, str):
            raise _rejection(f"the leader {own.name} cannot reach this node at {url}: {node}")
        if (node.member_id, node.url) != (member_id, url):
            raise _rejection(f"the leader {own.name} finds another node at {url}, with the name {node.name}")
        member = own.member(member_id)
        if not node.cluster_id:
            absent = [
                other.id
                for other in own.members
                if (other.name == node.name or other.is_joining) and await self._is_absent(other)
            ]
            await self._execute(lifecycle.decide_join(own.members, node, absent), digest)
        elif member is not None and node.shares_history(own):
            is_elsewhere = await self._responds(member, except_as=url)
            if not node.is_running and self._peers.silent_seconds(member_id) == 0:
                is_elsewhere = True
            await self._execute(
                lifecycle.decide_move(member, node, match_index, is_elsewhere=is_elsewhere), digest
            )
        else:
            raise _rejection(f"the data of {node.name} is not that of a member: delete it")
        return b""

    async def _decide_departure(self, payload: bytes) -> bytes:
        own, digest = self._membership_as_leader()
        member = own.member(rpc.MemberRemoveRequest.FromString(payload).ID)
        if member is not None:
            connected = [other.id for other in own.members if self._peers.silent_seconds(other.id) == 0]
            await self._execute(lifecycle.decide_leave(own.members, member, connected), digest)
        return b""

    def _membership_as_leader(self) -> tuple[NodeReport, bytes]:
        if not self._node.is_leader:
            raise rpc_errors.NOT_LEADER.fresh()
        return self._report(), self._node.machine.members.digest()

    async def _is_absent(self, member: MemberView) -> bool:
        def is_silent() -> bool:
            return (
                self._peers.silent_seconds(member.id) >= lifecycle.ABSENT_TIMEOUTS * self._config.peer_timeout
            )

        return is_silent() and not await self._responds(member) and is_silent()

    async def _responds(self, member: MemberView, except_as: str = "") -> bool:
        """Return whether a member responds at a stored address that is no alias of ``except_as``."""
        for url in member.peer_urls:
            node = await self._inquirer.query(url)
            if isinstance(node, NodeReport) and node.member_id == member.id and node.url != except_as:
                # After a recovery of a copy, the original has the same ID in another incarnation.
                if not node.cluster_id or node.shares_history(self._report()):
                    return True
        return False

    async def _execute(self, decision: Change | Wait | None, digest: bytes) -> None:
        """Propose a change, on the condition that the membership still has this digest."""
        if isinstance(decision, Wait):
            raise _rejection(decision.reason)
        if decision is None:
            return
        self._membership_as_leader()  # the new leader may reach a member that a deposed one could not
        payload = conditional_change(decision.command, decision.member, digest)
        if decision.command == MemberCommand.UPDATE:
            await self._node.propose_and_wait(decision.command, payload)
        else:
            await wait_applied(partial(self._node.propose_change, decision.command, payload))
