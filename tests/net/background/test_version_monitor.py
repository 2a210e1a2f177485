"""Tests for cluster version upgrades and downgrades."""

from __future__ import annotations

import pytest

from tercet.core import rpc_errors
from tercet.core.machine import Command
from tercet.core.members import MemberView
from tercet.core.wire.proto import internal_pb2 as internal
from tercet.core.wire.proto.cluster_health_pb2 import MemberReport, ReportsResponse
from tercet.net.background.version_monitor import VersionMonitor
from tercet.net.replica.pending import Done
from tercet.net.world import World

from tests.support.net.idle_replica import (
    Responder,
    idle_replica,
    set_leading,
)
from tests.support.simulated_host import run_in_world


class Member:
    """The leader of 3 members. The others report the given versions; None means no response."""

    def __init__(self, others: tuple[str | None, str | None]) -> None:
        self.replica = idle_replica(is_leader=True)
        self.responder = Responder(self.replica, self.on_proposal)
        self.machine = self.replica.machine
        self.machine.members.load([MemberView(i, "", (), (), i == 3) for i in (1, 2, 3)], [])
        self.others = dict(zip((2, 3), others, strict=True))
        self.call_count = 0

    async def call_member(self, member_id: int, method: str, payload: bytes, timeout: float) -> bytes:
        self.call_count += 1
        found = self.others[member_id]
        if found is None:
            raise rpc_errors.TIMEOUT.fresh()
        report = MemberReport(member_id=member_id, etcd_version=found)
        return ReportsResponse(reports=[report]).SerializeToString()

    def on_proposal(self, kind: int, payload: bytes, done: Done) -> None:
        result = self.responder.apply(kind, payload)
        assert result.error is None
        done(result)


def run_monitor(
    ours: str, others: tuple[str | None, str | None], *, target: str = "", leads: bool = True
) -> tuple[str, str, int]:
    """Run the monitor from 3.4.0 and return the cluster version, downgrade target and peer call count."""

    async def body(world: World) -> tuple[str, str, int]:
        member = Member(others)
        set_leading(member.replica, leads)
        monitor = VersionMonitor(world, member.replica, member, ours, 5.0)
        now = internal.ClusterVersion(version="3.4.0").SerializeToString()
        await member.replica.requests.propose_and_wait(Command.CLUSTER_VERSION, now)
        if target:
            wanted = internal.Downgrade(target=target).SerializeToString()
            await member.replica.requests.propose_and_wait(Command.DOWNGRADE, wanted)
        with world.clock.timeout(7.0):
            await monitor.run()
        return member.machine.cluster_version, member.machine.downgrade, member.call_count

    return run_in_world(body)


def test_cluster_version_rises_once_all_members_are_upgraded() -> None:
    assert run_monitor("3.5.2", ("3.5.0", "3.5.9")) == ("3.5.0", "", 2)
    assert run_monitor("3.6.0", ("3.5.0", "3.6.1")) == ("3.5.0", "", 2)


@pytest.mark.parametrize("other", ["3.4.35", None, "", "nonsense"])
def test_older_or_unresponsive_member_blocks_the_upgrade(other: str | None) -> None:
    assert run_monitor("3.5.2", ("3.5.0", other)) == ("3.4.0", "", 2)


def test_members_are_not_polled_when_no_change_is_possible() -> None:
    assert run_monitor("3.4.35", ("3.5.0", "3.5.0")) == ("3.4.0", "", 0)
    assert run_monitor("3.5.2", ("3.5.0", "3.5.0"), leads=False) == ("3.4.0", "", 0)


def test_downgrade_completes_once_all_members_run_the_target() -> None:
    assert run_monitor("3.3.9", ("3.3.9", "3.3.1"), target="3.3.0") == ("3.3.0", "", 2)
    assert run_monitor("3.3.9", ("3.3.9", "3.4.1"), target="3.3.0") == ("3.3.0", "3.3.0", 2)


def test_downgrade_lowers_the_cluster_version_before_any_member_is_replaced() -> None:
    assert run_monitor("3.4.9", ("3.4.9", "3.4.9"), target="3.3.0") == ("3.3.0", "3.3.0", 2)


def test_cluster_version_drops_when_the_leader_reports_an_older_version() -> None:
    assert run_monitor("3.2.1", ("3.4.9", "3.4.9")) == ("3.2.0", "", 2)
