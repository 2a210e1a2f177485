"""Faults in which the cluster reaches a limit: a full database or log, expired tokens, a revoked permission.

A short run would reach these limits only with a workload and flags that were made for them. As jobs of the
operator, they can strike any workload. Each job has lifted its limit when it finishes.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack, suppress
from math import inf
from typing import TYPE_CHECKING, Final

from tercet.core import rpc_errors
from tercet.core.command import Command
from tercet.core.errors import TercetError
from tercet.core.raft.types import Event
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.server.auth.tokens import SimpleProvider
from tercet.net.storage.quota import Quota

from ..cluster import Cluster
from .operator import USER, SimOperator, Task, call_unary

if TYPE_CHECKING:
    from tercet.net.client.rpc.client import RpcClient

_POLL_SECONDS: Final = 0.05
_RETRY_SECONDS: Final = 0.3
_LOGIN_SECONDS: Final = 0.5  # for the clients to get their tokens
#: A member proposes these when they are due, so no client is there to repeat them.
_OWN_COMMANDS: Final = frozenset({
    Command.LEASE_EXPIRE, Command.V2_EXPIRE, Command.COMPACTION, Command.MACHINE_WRITES,
    Command.APPLY_VERSION, Command.MEMBER_ADD, Command.MEMBER_PROMOTE, Command.MEMBER_REMOVE,
})  # fmt: skip


class _LoweredQuota:
    """The quota of one member's process while the fault lasts.

    Attributes:
        unconfirmed_alarms: How many of the member's requests for the alarm may still take effect.
    """

    def __init__(self, quota: Quota) -> None:
        self._quota = quota
        self._usual_limit = quota.limit
        self._real_raise_alarm = quota.raise_alarm
        self.unconfirmed_alarms = 0
        vars(quota)["raise_alarm"] = self._raise_and_count_alarm

    @staticmethod
    def is_applied_to(quota: Quota) -> bool:
        return "raise_alarm" in vars(quota)

    def _raise_and_count_alarm(self, then: Callable[[], None]) -> None:
        def confirm() -> None:
            if self._quota.has_alarm():  # the member also calls this after a timeout
                self.unconfirmed_alarms -= 1
            then()

        self.unconfirmed_alarms += 1
        self._real_raise_alarm(confirm)

    def leave_at_most(self, free_bytes: int) -> None:
        """Lower the quota to the present size plus ``free_bytes``, unless it is lower already."""
        quota = self._quota
        limit = max(1, int(quota._size) + free_bytes)
        is_unlimited = quota.limit < 0
        if is_unlimited or limit < quota.limit:
            quota.limit = limit
            quota.near_limit = True

    def restore(self) -> None:
        self._quota.limit = self._usual_limit
        del vars(self._quota)["raise_alarm"]


async def fill_database(operator: SimOperator, client: RpcClient, task: Task) -> None:
    """Leave only ``amount`` bytes of each quota free. At the end, restore the quotas and disarm NOSPACE."""
    lowered: list[_LoweredQuota] = []
    try:
        while not task.ending:
            # Repeat this, because a restarted member has a new quota, and a compaction frees space.
            for services in operator.cluster.services.values():
                if not _LoweredQuota.is_applied_to(services.quota):
                    lowered.append(_LoweredQuota(services.quota))
            for quota in lowered:
                quota.leave_at_most(task.fault.amount)
            await client.world.clock.sleep(_POLL_SECONDS)
    finally:
        for quota in lowered:
            quota.restore()
    may_alarm_late = any(quota.unconfirmed_alarms for quota in lowered)
    await _disarm_alarms(client)
    # A member that was partitioned or has crashed may have proposed an alarm that is not committed yet.
    if may_alarm_late:
        await operator._wait_for_late_requests(client.world, operator.cluster.names)
        await _disarm_alarms(client)


async def _disarm_alarms(client: RpcClient) -> None:
    """Disarm the NOSPACE alarm of every member. Retry until that succeeds."""
    while True:
        try:
            response = await call_unary(client, "Maintenance/Alarm", rpc.AlarmRequest())
            for alarm in response.alarms:
                if alarm.alarm == rpc.NOSPACE:
                    request = rpc.AlarmRequest(
                        action=rpc.AlarmRequest.DEACTIVATE, memberID=alarm.memberID, alarm=rpc.NOSPACE
                    )
                    await call_unary(client, "Maintenance/Alarm", request)
            return
        except TercetError:
            client.rotate()
            await client.world.clock.sleep(_RETRY_SECONDS)


async def reject_own_work(operator: SimOperator, client: RpcClient, task: Task) -> None:
    """Make the first attempt fail of the work that members start by themselves."""
    with ExitStack() as healing:
        while not task.ending:
            for name, replica in operator.cluster.replicas.items():
                overrides = vars(replica.requests.queue)
                if "take" not in overrides:  # a restarted member has a new queue
                    overrides["take"] = _rejecting_take(operator.cluster, name)
                    healing.callback(overrides.pop, "take")
            await client.world.clock.sleep(_RETRY_SECONDS)


def _rejecting_take(cluster: Cluster, name: str) -> Callable[[], list[Event]]:
    """Return a ``ProposalQueue.take`` that rejects every second proposal of each of ``_OWN_COMMANDS``."""
    queue = cluster.replicas[name].requests.queue
    machines = cluster.services[name]._machines._leader
    usual_take = queue.take
    rejected_commands: set[int] = set()  # their next proposal is accepted

    def take() -> list[Event]:
        """Reject in the Raft loop, as the limit on uncommitted entries does."""
        for data in [*queue.entries, *(change.context for change in queue.changes)]:
            command = data[0]
            # Without calls, the writes are those of timers, an activation or an operation.
            has_client = command == Command.MACHINE_WRITES and machines.has_calls
            if command in rejected_commands:
                rejected_commands.remove(command)
            elif command in _OWN_COMMANDS and not has_client:
                rejected_commands.add(command)
                cluster.registered[name].host.count("own work rejected")
                queue.reject([data], rpc_errors.TOO_MANY_REQUESTS)
                queue.drop_completed()
        return usual_take()

    return take


async def expire_tokens(operator: SimOperator, client: RpcClient, task: Task) -> None:
    """End the TTL of the simple tokens on every member, once. Signed tokens contain their own expiry time."""
    if not await _wait_for_auth(operator, client, task):
        return
    await client.world.clock.sleep(_LOGIN_SECONDS)
    for services in operator.cluster.services.values():
        provider = services.authenticator._tokens
        if isinstance(provider, SimpleProvider):
            tokens = provider._tokens._tokens
            for key, (user, _expiry) in tokens.items():
                tokens[key] = (user, -inf)


async def revoke_permission(operator: SimOperator, client: RpcClient, task: Task) -> None:
    """Revoke the role of ``USER``, and grant it again when the fault ends.

    Each request is sent once. If the user is left without the role, the end of the fault ``auth`` restores
    its access.
    """
    if not await _wait_for_auth(operator, client, task):
        return
    revoke = rpc.AuthUserRevokeRoleRequest(name=USER.name, role="keys")
    with suppress(TercetError):
        await call_unary(client, "Auth/UserRevokeRole", revoke)
    while not task.ending:
        await client.world.clock.sleep(_POLL_SECONDS)
    grant = rpc.AuthUserGrantRoleRequest(user=USER.name, role="keys")
    with suppress(TercetError):
        await call_unary(client, "Auth/UserGrantRole", grant)


async def _wait_for_auth(operator: SimOperator, client: RpcClient, task: Task) -> bool:
    """Wait until authentication is enabled, which other faults can delay. Return False if the fault ends."""
    while not task.ending:
        if any(replica.machine.auth.enabled for replica in operator.cluster.replicas.values()):
            return True
        await client.world.clock.sleep(_POLL_SECONDS)
    return False
