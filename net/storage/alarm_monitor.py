"""Disarm alarms without an operator, in a member that has ``peers`` or is embedded.

The leader disarms all alarms of a removed member. Any other alarm ends by itself only if it is NOSPACE.

Quotas may differ, so each member decides about its own alarm. The leader decides for the members that cannot.
A wrong decision is harmless: a member without room still rejects its next write, and raises the alarm again.
The entries are those of ``alarm disarm``, so other members need no support for this.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from tercet.core.machine import Alarm, Command
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc

from ..replica.replica import Replica
from ..world import World
from .quota import FREE_PERCENT, Quota

POLL_SECONDS: Final = 5.0  # Fixed: it ends no wait.


class AlarmMonitor:
    """Disarms the alarms of removed members, and NOSPACE alarms once this member has room.

    Args:
        compact: Compacts the history to a revision. None if the configured retention must hold.
        check_corruption: Compares the members, and raises their alarms. Raises ``RpcError`` if it cannot.
    """

    def __init__(
        self,
        world: World,
        replica: Replica,
        quota: Quota,
        compact: Callable[[int], Awaitable[bool]] | None,
        check_corruption: Callable[[], Awaitable[None]],
    ) -> None:
        self._world = world
        self._replica = replica
        self._quota = quota
        self._compact = compact
        self._check_corruption = check_corruption

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            await self._world.clock.sleep(POLL_SECONDS)
            await self.disarm_if_room()
            await self._disarm_for_removed_members()
            if self._quota.has_alarm():
                self._world.probe.log(
                    "warn",
                    "the database is full",
                    advice=f"writes resume when {FREE_PERCENT}% of the quota is free. Running tasks can "
                    "delete data, but a restarted node starts no task until you raise quota_backend_bytes",
                )
                await self._recover()

    async def _recover(self) -> None:
        """Return when no NOSPACE alarm is left."""
        replica = self._replica
        while self._quota.has_alarm():
            revision = replica.machine.revision  # reads in progress get one interval to finish
            await self._world.clock.sleep(POLL_SECONDS)
            await self.disarm_if_room()
            await self._disarm_for_removed_members()
            # Deleted keys take space until a compaction, and ``Compactor.run_near_quota`` waits for growth.
            needs_compaction = self._quota.has_alarm() and revision > replica.machine.store.compacted
            if needs_compaction and replica.is_leader and self._compact is not None:
                await self._compact(revision)

    async def disarm_if_room(self) -> None:
        """Make one attempt for each alarm. It does nothing unless ``Quota.auto_disarm`` is set."""
        for alarm in self._replica.alarms:
            if alarm.kind == rpc.NOSPACE and self._decides_for(alarm.member) and self._quota.can_disarm():
                with suppress(RpcError):  # the next poll retries
                    await self._disarm(alarm)

    async def _disarm_for_removed_members(self) -> None:
        """Make one attempt, if this member leads."""
        replica = self._replica
        if not replica.is_leader:
            return
        alarms = [alarm for alarm in replica.alarms if alarm.member in replica.machine.members.removed]
        with suppress(RpcError):  # the next poll retries
            # The removed member may have been a correct one. Check first, so that members which still
            # differ accept no write in between, and so that the next leader repeats an interrupted check.
            if any(alarm.kind == rpc.CORRUPT for alarm in alarms):
                await self._check_corruption()
            for alarm in alarms:
                await self._disarm(alarm)

    async def _disarm(self, alarm: Alarm) -> None:
        request = rpc.AlarmRequest(action=rpc.AlarmRequest.DEACTIVATE, memberID=alarm.member)
        request.alarm = alarm.kind  # type: ignore[assignment]
        await self._replica.requests.propose_and_wait(Command.ALARM, request.SerializeToString())

    def _decides_for(self, member_id: int) -> bool:
        replica = self._replica
        if member_id == replica.member_id:
            return True
        # A member whose disk is full or stalled stays connected, but stores no deletions.
        is_absent = replica.connected_since(member_id) is None or replica.fitness.has_reported_unfit(
            member_id
        )
        return replica.is_leader and is_absent
