"""Enforce the backend size quota and raise the NOSPACE alarm.

The member that receives a request that would exceed the quota rejects it and raises a cluster-wide NOSPACE
alarm. All members then reject growth until an operator frees space and disarms the alarm. Request costs are
estimated as in etcd. Unlike in etcd, free pages do not count: the size is the bytes in use at the last commit
plus the cost of requests admitted since. Far below the limit, no accounting is done.

A member that disarms its alarm by itself (``alarm_monitor``) raises none while it has the room
to disarm it. Otherwise each retry of one oversized request would stop all writes again.

While no quorum has disk space (``net.replica.fitness``), members reject the same requests, but raise no
alarm.

The v2 API has its own users and no alarms. Its writes stop at a share of the quota and raise no alarm, so a
v2 client cannot stop the writes of v3 clients.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Final

from tercet.core import rpc_errors
from tercet.core.machine import Alarm, Command
from tercet.core.mvcc.incremental import Pace, Steps
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.replica.replica import Replica

#: etcd's default, used when the flag is 0.
DEFAULT_QUOTA_BYTES: Final = 2 << 30
#: Estimated cost of a lease in bytes.
LEASE_COST: Final = 320
#: The share of its quota that must be free before a member disarms an alarm by itself.
FREE_PERCENT: Final = 10
_RECORD_COST: Final = 256  # overhead in addition to key and value
_V2_SHARE: Final = 0.75
_NEAR_LIMIT_BYTES: Final = 512 << 20  # more than can be admitted between two commits


class Quota:
    """One member's backend quota.

    Args:
        database_size: Returns the bytes on disk and the bytes in use.
        limit: Quota in bytes. 0 means etcd's default of 2 GiB; a negative value disables the quota.
        file_room: Returns the bytes by which the file may still grow, whatever part of it is in use.
        auto_disarm: Whether the member disarms its alarm by itself.

    ``near_limit`` is true when the size is close enough to the limit that requests must go through
    ``reject_if_full``.
    """

    def __init__(
        self,
        member: Replica,
        database_size: Callable[[], tuple[int, int]],
        limit: int,
        file_room: Callable[[], float] = lambda: inf,
        *,
        auto_disarm: bool = False,
    ) -> None:
        """Start from the current size of the backend."""
        self._database_size = database_size
        self._file_room = file_room
        self._member = member
        self.auto_disarm = auto_disarm
        self.limit = limit or DEFAULT_QUOTA_BYTES
        self._admitted_bytes = 0  # bytes since the last commit
        self._previously_admitted_bytes = 0  # before the last commit ended, which may not include them
        self._size = 0.0  # the result of ``_counted_bytes`` at the last refresh
        self.near_limit = False
        self.refresh()

    def refresh(self) -> None:
        """Update the accounting after a commit or a defragmentation."""
        self._previously_admitted_bytes = self._admitted_bytes
        self._admitted_bytes = 0
        self._size = self._counted_bytes()
        is_near_quota = self.limit > 0 and self._size + _NEAR_LIMIT_BYTES > self.limit
        self.near_limit = is_near_quota or self.has_alarm() or self._member.fitness.verdict.is_cluster_full

    def has_alarm(self) -> bool:
        """Return whether any member's NOSPACE alarm is active, as of the last applied entry."""
        return any(alarm.kind == rpc.NOSPACE for alarm in self._member.machine.alarms)

    def can_disarm(self, freed_bytes: int = 0) -> bool:
        """Return whether this member would disarm its alarm by itself, with ``freed_bytes`` more room."""
        return self.auto_disarm and 100 * (self.room() + freed_bytes) >= FREE_PERCENT * self.limit

    def _counted_bytes(self) -> float:
        """Return the committed bytes that count toward the limit."""
        # Free pages can fill a limited memory map, which would stop the member.
        _, used_bytes = self._database_size()
        return max(used_bytes, self.limit - self._file_room())

    def reject_if_full(self, cost: int, on_rejected: Callable[[RpcError], None]) -> bool:
        """Return whether the request has no space; if so, call ``on_rejected``.

        If it exceeds the quota, the alarm is raised first. Requests with zero cost always pass, so that space
        can be freed.
        """
        if cost and self._member.fitness.verdict.is_cluster_full:
            on_rejected(rpc_errors.NO_SPACE)
            return True
        if not self.near_limit or cost == 0 or cost < self.room():
            self._admitted_bytes += cost
            return False
        self.raise_alarm(lambda: on_rejected(rpc_errors.NO_SPACE))
        return True

    def raise_alarm(self, then: Callable[[], None]) -> None:
        """Raise this member's NOSPACE alarm unless it is active or needless, and call ``then`` afterwards."""
        member = self._member
        if Alarm(member.member_id, rpc.NOSPACE) in member.machine.alarms or self.can_disarm():
            then()
        else:
            alarm = rpc.AlarmRequest(
                action=rpc.AlarmRequest.ACTIVATE, memberID=member.member_id, alarm=rpc.NOSPACE
            )
            member.requests.propose(Command.ALARM, alarm.SerializeToString(), lambda _: then())

    def room(self) -> float:
        """Return the bytes that may still be admitted; infinity without a quota. See also ``count``."""
        if self.limit < 0:
            return inf
        # Far below the limit, the size at the last refresh suffices. The result must still be finite there,
        # because the import of a state machine requests the space for its whole file before it deletes
        # anything.
        size = self._counted_bytes() if self.near_limit else self._size
        return self.limit - size - self._admitted_bytes

    def disk_room(self) -> float:
        """Return the bytes that one request may take on this member's disks; 0 if the cluster is full."""
        fitness = self._member.fitness
        # It may use the reserve. Otherwise a leader with little room would reject it, but never become unfit.
        return 0 if fitness.verdict.is_cluster_full else max(fitness.reserve_room_bytes, 0)

    def count(self, cost: int) -> None:
        """Count bytes that the caller has admitted."""
        self._admitted_bytes += cost

    def admit_v2(self, size: int) -> bool:
        """Return whether a v2 write of ``size`` bytes fits into the v2 API's share; if so, count it."""
        # The alarm does not reject v2 entries.
        if self.has_alarm() or self._member.fitness.verdict.is_cluster_full:
            return False
        cost = _RECORD_COST + 2 * size  # the node and its event
        _, committed_bytes = self._database_size()
        # The share is that of the quota, or of the size that the file can still reach if that is lower.
        limit = committed_bytes + min(self._file_room(), self._member.fitness.room_bytes)
        if self.limit >= 0:
            limit = min(limit, self.limit)
        uncommitted_bytes = self._previously_admitted_bytes + self._admitted_bytes
        if committed_bytes + uncommitted_bytes + cost > limit * _V2_SHARE:
            return False
        self._admitted_bytes += cost
        return True


def put_cost(request: rpc.PutRequest) -> int:
    """Return the estimated cost of a put in bytes."""
    return _RECORD_COST + len(request.key) + len(request.value)


def txn_cost(request: rpc.TxnRequest, pace: Pace) -> Steps[int]:
    """Return the estimated cost of a transaction's more expensive branch in bytes."""
    cost_max = 0
    for operations in (request.success, request.failure):
        cost = 0
        for operation in operations[:]:
            kind = operation.WhichOneof("request")
            if kind == "request_put":
                cost += put_cost(operation.request_put)
            elif kind == "request_txn":
                cost += yield from txn_cost(operation.request_txn, pace)
            if pace.add():
                yield
        cost_max = max(cost_max, cost)
    return cost_max
