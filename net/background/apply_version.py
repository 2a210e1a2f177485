"""Activate the newest apply version (``core.apply_version``) that every member supports.

Each member announces the versions of its running build in its report. The leader polls all
members, learners included, while it could apply a newer version than the active one. Announcements are not
stored, because a member that is down may come back with an older build: an unreachable member blocks the
activation until it responds or is removed. It does not block ``BASELINE``, which every build supports, so a
new cluster reaches that version while a founder is down.
"""

from __future__ import annotations

from typing import Final

from tercet.core import apply_version
from tercet.core.apply_version import BASELINE, describe, encode_activation
from tercet.core.command import Command
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto.cluster_health_pb2 import MemberReport
from tercet.net.replica.peer_calls import PeerCalls
from tercet.net.replica.replica import Replica
from tercet.net.replica.reports import INTERNALS, gather_reports

from ..world import World

#: Seconds between two checks of this member's own state.
POLL_SECONDS: Final = 0.1
#: Additional seconds that a leader waits after a poll that activated nothing.
RETRY_SECONDS: Final = 0.5


class ApplyVersionMonitor:
    """Logs the active apply version, and raises it while this member leads.

    Args:
        limit: the newest version to announce (``--max-apply-version``); 0: the newest that is supported.
    """

    OPTIONAL_TASKS = ("run",)

    def __init__(self, world: World, replica: Replica, peer_calls: PeerCalls, limit: int = 0) -> None:
        self._world = world
        self._replica = replica
        self._peer_calls = peer_calls
        self._own_versions = supported_up_to(limit)
        self._logged_blockers: list[str] = []

    async def run(self) -> None:
        """Run until the newest version that this build supports is active."""
        replica = self._replica
        supported = apply_version.SUPPORTED
        logged_version = 0
        while True:
            active = replica.machine.apply_version.active
            if active != logged_version:
                logged_version = active
                self._world.probe.log(
                    "info", "apply version is active", apply_version=active, supported=describe(supported)
                )
            if active == supported[-1]:
                return
            if replica.is_leader and active < self._own_versions[-1]:
                has_activated = await self._activate(active)
                if not has_activated:
                    await self._world.clock.sleep(RETRY_SECONDS)
            await self._world.clock.sleep(POLL_SECONDS)

    async def _activate(self, active: int) -> bool:
        """Poll the members and propose the newest common version; return whether that entry was applied."""
        announced = await self._poll(active)
        newest = _newest_common(self._own_versions, announced)
        if newest is None or newest <= active:
            self._log_blockers(announced, active)
            return False
        try:
            payload = encode_activation(newest, tuple(sorted(announced)))
            await self._replica.requests.propose_and_wait(Command.APPLY_VERSION, payload)
        except RpcError as error:
            self._world.probe.log("warn", "failed to raise the apply version", error=error.message)
            return False
        return True

    async def _poll(self, active: int) -> dict[int, range]:
        """Return the versions that each member supports, by its ID."""
        replica = self._replica
        announced = {replica.member_id: self._own_versions}
        peers = replica.peer_ids()
        if active < BASELINE:
            # Connected members are still asked. If an operator has skipped a release, the activation would
            # stop those that are not upgraded yet.
            absent = (peer for peer in peers if replica.connected_since(peer) is None)
            announced |= dict.fromkeys(absent, supported_up_to(BASELINE))
        asked = [peer for peer in peers if peer not in announced]
        timeout = replica.limits.request_timeout  # a learner may be farther away than any voter
        reports = await gather_reports(self._peer_calls, asked, INTERNALS, timeout)
        return announced | {peer: _versions_in(reports.get(peer)) for peer in asked}

    def _log_blockers(self, announced: dict[int, range], active: int) -> None:
        """Log the members that lack the version after ``active``, unless the last line had the same ones."""
        blockers = [
            f"{member_id:x}: {describe(versions) if versions else 'no response'}"
            for member_id, versions in sorted(announced.items())
            if active + 1 not in versions
        ]
        if blockers != self._logged_blockers:
            self._logged_blockers = blockers
            self._world.probe.log(
                "info", "waiting for members to support the next apply version", apply_version=active,
                members=blockers,
            )  # fmt: skip


def supported_up_to(limit: int) -> range:
    """Return the versions that this build supports, without those above ``limit``. 0 means no limit."""
    supported = apply_version.SUPPORTED
    return supported[: limit + 1 - supported.start] if limit else supported


def _newest_common(own: range, announced: dict[int, range]) -> int | None:
    """Return the newest of the ``own`` versions that all members have announced, or None."""
    for version in reversed(own):
        if all(version in versions for versions in announced.values()):
            return version
    return None


def _versions_in(report: MemberReport | None) -> range:
    """Return the announced versions; empty if the member did not respond or has announced none."""
    versions = report.internals.apply_versions if report else ()
    return range(versions[0], versions[-1] + 1) if versions else range(0)
