"""Which alarms a member disarms, and when it compacts to end one."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from tercet.core import rpc_errors
from tercet.core.machine import Alarm
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.storage.quota import Quota
from tercet.net.storage.space_alarm import POLL_SECONDS, SpaceAlarmMonitor

from tests.support.net.node_bench import RecordingProbe

ME, HEALTHY, DISCONNECTED, UNFIT = range(1, 5)


class Member:
    """A node and its machine, with a full backend. Its proposals take effect, but time out."""

    requests = property(lambda self: self)

    member_id = ME

    def __init__(self, *, is_leader: bool, may_compact: bool = True) -> None:
        self.is_leader = is_leader
        self.machine = self
        self.alarms = {Alarm(ME, rpc.NOSPACE)}
        self.revision = 10
        self.store = SimpleNamespace(compacted=0)
        self.size = 100
        self.compactions: list[int] = []
        self.fitness = SimpleNamespace(has_reported_unfit=lambda member_id: member_id == UNFIT)
        self.world: Any = SimpleNamespace(clock=trio, probe=RecordingProbe())
        node: Any = self
        quota = Quota(node, lambda: (self.size, self.size), 100, auto_disarm=True)
        self.monitor = SpaceAlarmMonitor(self.world, node, quota, self.compact if may_compact else None)

    def connected_since(self, member_id: int) -> float | None:
        return None if member_id == DISCONNECTED else 0.0

    async def compact(self, revision: int) -> bool:
        self.compactions.append(revision)
        self.store.compacted = revision
        return True

    async def propose_and_wait(self, _kind: int, payload: bytes) -> None:
        request = rpc.AlarmRequest.FromString(payload)
        alarm = Alarm(request.memberID, request.alarm)
        assert request.action == rpc.AlarmRequest.DEACTIVATE and alarm in self.alarms
        self.alarms = self.alarms - {alarm}
        raise rpc_errors.TIMEOUT.fresh()


@pytest.mark.parametrize(("is_leader", "disarmed"), [(False, {ME}), (True, {ME, DISCONNECTED, UNFIT})])
async def test_only_the_leader_disarms_for_absent_members(
    autojump_clock: MockClock, is_leader: bool, disarmed: set[int]
) -> None:
    member = Member(is_leader=is_leader)
    alarms = {Alarm(member_id, kind) for member_id in range(1, 5) for kind in (rpc.NOSPACE, rpc.CORRUPT)}
    member.alarms = alarms
    member.size = 0
    with trio.move_on_after(1.5 * POLL_SECONDS):
        await member.monitor.run()
    assert alarms - member.alarms == {Alarm(member_id, rpc.NOSPACE) for member_id in disarmed}


@pytest.mark.parametrize("is_leader", [False, True])
@pytest.mark.parametrize("may_compact", [False, True])
async def test_full_leader_compacts_once_to_the_revision_of_the_previous_poll(
    autojump_clock: MockClock, is_leader: bool, may_compact: bool, nursery: trio.Nursery
) -> None:
    member = Member(is_leader=is_leader, may_compact=may_compact)
    nursery.start_soon(member.monitor.run)
    await trio.sleep(2.5 * POLL_SECONDS)
    member.revision = 20
    await trio.sleep(POLL_SECONDS)
    assert member.alarms
    member.size = 0
    await trio.sleep(3 * POLL_SECONDS)
    assert not member.alarms
    assert member.compactions == ([10] if is_leader and may_compact else [])
    assert len(member.world.probe.logged) == 1
