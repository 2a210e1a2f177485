"""Warn if a member's wall clock differs from the leader's, as etcd's prober does.

Raft and leases do not use the wall clock. The expiry of JWTs and certificates does, and so do the times in
the logs, by which an operator orders the events of several members.
"""

from __future__ import annotations

from typing import Final

import trio

from tercet.net.replica.peer_calls import PeerCalls
from tercet.net.replica.replica import Replica
from tercet.net.replica.reports import INTERNALS, gather_reports

from ..world import World

#: A larger difference between two wall clocks is logged.
DIFFERENCE_SECONDS_MAX: Final = 1.0  # Fixed: as in etcd. The round trip does not count toward it.


class ClockCheck:
    """Polls the wall clocks of the other members while this member is the leader.

    Args:
        seconds: The polling interval, which also limits the rate of the warnings.
    """

    def __init__(self, world: World, replica: Replica, peer_calls: PeerCalls, seconds: float) -> None:
        self._world = world
        self._replica = replica
        self._peer_calls = peer_calls
        self._seconds = seconds

    async def run(self) -> None:
        """Compare the clocks periodically until cancelled."""
        while True:
            await self._world.clock.sleep(self._seconds)
            if not self._replica.is_leader:
                continue
            async with trio.open_nursery() as nursery:
                # Each peer is polled separately, so that a slow one does not hide the drift of another.
                for peer in self._replica.peer_ids():
                    nursery.start_soon(self._compare, peer)

    async def _compare(self, member_id: int) -> None:
        """Read a member's wall clock, and warn if it is too far from any time during the call."""
        clock = self._world.clock
        sent_at = clock.wall()
        timeout = self._replica.limits.peer_timeout
        report = (await gather_reports(self._peer_calls, [member_id], INTERNALS, timeout)).get(member_id)
        if report is None or not report.internals.wall_time_ns:
            return  # the transport logs an unreachable member
        peer_time = report.internals.wall_time_ns / 1e9
        # The member read its clock at some time during the call, so a slow link proves no difference.
        closest_local_time = min(max(peer_time, sent_at), clock.wall())
        difference = peer_time - closest_local_time
        if abs(difference) > DIFFERENCE_SECONDS_MAX:
            self._world.probe.log(
                "warn", "found high clock drift between this member and a peer; synchronize the clocks",
                peer=f"{member_id:x}", offset_seconds=round(difference, 1),
            )  # fmt: skip
