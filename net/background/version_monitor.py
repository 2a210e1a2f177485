"""Keep the cluster version at the lowest version of any member, or at the target of a downgrade.

Each member's report (``net.replica.reports``) has its version. The leader polls only while its own version
differs from the cluster's or a downgrade is in progress. The version changes only if every member responds,
learners included, because an unreachable member may run an older version. A downgrade ends when no member is
newer than its target.
"""

from __future__ import annotations

from tercet.core.machine import Command
from tercet.core.rpc_errors import RpcError
from tercet.core.versions import minor_version
from tercet.core.wire.proto import internal_pb2 as internal
from tercet.net.replica.peer_calls import PeerCalls
from tercet.net.replica.replica import Replica
from tercet.net.replica.reports import BASIC, gather_reports

from ..world import World


class VersionMonitor:
    """Updates the cluster version while this member is the leader.

    Args:
        reported: The version that this member reports, such as 3.7.5.
        seconds: The polling interval.
    """

    def __init__(
        self, world: World, replica: Replica, peer_calls: PeerCalls, reported: str, seconds: float
    ) -> None:
        self._world = world
        self._replica = replica
        self._peer_calls = peer_calls
        self._reported_version = reported
        self._seconds = seconds

    async def run(self) -> None:
        """Check the members' versions periodically until cancelled."""
        while True:
            await self._world.clock.sleep(self._seconds)
            if self._replica.is_leader and self._replica.machine.cluster_version:
                try:
                    await self.check()
                except RpcError as error:
                    self._world.probe.log("warn", "failed to move the cluster version", error=error.message)

    async def check(self) -> None:
        """Poll the members and update the cluster version if needed. Raises ``RpcError``."""
        machine = self._replica.machine
        local_version = minor_version(self._reported_version)
        cluster_version = minor_version(machine.cluster_version)
        target = minor_version(machine.downgrade)  # None unless a downgrade is in progress
        if target is None and local_version == cluster_version:
            return
        versions = await self._query_members()
        if versions is None:
            return
        if minor_version(machine.downgrade) != target:  # a downgrade began or ended during the poll
            return
        wanted = min(versions if target is None else [*versions, target])
        if wanted != cluster_version:
            await self._set_version(wanted)
        is_downgrade_complete = target is not None and max(versions) <= target
        if is_downgrade_complete:
            await self._end_downgrade()

    async def _end_downgrade(self) -> None:
        without_target = internal.Downgrade().SerializeToString()
        await self._replica.requests.propose_and_wait(Command.DOWNGRADE, without_target)
        version_text = self._replica.machine.cluster_version
        self._world.probe.log("info", "the cluster has been downgraded", cluster_version=version_text)

    async def _set_version(self, version: tuple[int, int]) -> None:
        before = self._replica.machine.cluster_version
        major, minor = version
        after = f"{major}.{minor}.0"
        payload = internal.ClusterVersion(version=after).SerializeToString()
        await self._replica.requests.propose_and_wait(Command.CLUSTER_VERSION, payload)
        fields = {"from": before, "to": after}
        self._world.probe.log("info", "updated cluster version", **fields)

    async def _query_members(self) -> list[tuple[int, int]] | None:
        """Return every member's version, or None if any member fails to report one."""
        peers = self._replica.peer_ids()
        timeout = self._replica.limits.request_timeout  # a learner may be farther away than any voter
        reports = await gather_reports(self._peer_calls, peers, BASIC, timeout)
        texts = [reports[peer].etcd_version if peer in reports else "" for peer in peers]
        versions = []
        for text in (self._reported_version, *texts):
            version = minor_version(text)
            if version is None:
                return None
            versions.append(version)
        return versions
