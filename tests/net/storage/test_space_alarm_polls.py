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
from tercet.net.connections.channel import Identity
from tercet.net.replica.pending import Done
from tercet.net.storage.alarm_monitor import POLL_SECONDS, AlarmMonitor
from tercet.net.storage.quota import Quota

from tests.support.net.idle_replica import (
    Responder,
    idle_replica,
)
from tests.support.net.replica_bench import RecordingProbe

ME, HEALTHY, DISCONNECTED, UNFIT = range(1, 5)


class Member:
    """A member with a full backend. Its proposals take effect, but time out."""

    def __init__(self, *, is_leader: bool, may_compact: bool = True) -> None:
        replica = self.replica = idle_replica(identity=Identity(1, ME), is_leader=is_leader)
        replica.machine.alarms = (Alarm(ME, rpc.NOSPACE),)
        replica.machine.store.revision = 10
        replica.links.connected_at = {HEALTHY: 0.0, UNFIT: 0.0}
        replica.fitness.has_reported_unfit = lambda member_id: member_id == UNFIT
        self.responder = Responder(replica, self.on_proposal)
        self.size = 100
        self.compactions: list[int] = []
        self.world: Any = SimpleNamespace(clock=trio, probe=RecordingProbe())
        quota = Quota(replica, lambda: (self.size, self.size), 100, auto_disarm=True)
        self.monitor = AlarmMonitor(
            self.world, replica, quota, self.compact if may_compact else None, self.check
        )
        self.can_check = False

    async def check(self) -> None:
        if not self.can_check:
            raise rpc_errors.TIMEOUT.fresh()

    async def compact(self, revision: int) -> bool:
        self.compactions.append(revision)
        self.replica.machine.store.compacted = revision
        return True

    def on_proposal(self, kind: int, payload: bytes, done: Done) -> None:
        request = rpc.AlarmRequest.FromString(payload)
        alarm = Alarm(request.memberID, request.alarm)
        assert request.action == rpc.AlarmRequest.DEACTIVATE and alarm in self.replica.alarms
        self.responder.apply(kind, payload)
        done(rpc_errors.TIMEOUT)


@pytest.mark.parametrize(("is_leader", "disarmed"), [(False, {ME}), (True, {ME, DISCONNECTED, UNFIT})])
async def test_only_the_leader_disarms_for_absent_members(
    autojump_clock: MockClock, is_leader: bool, disarmed: set[int]
) -> None:
    member = Member(is_leader=is_leader)
    alarms = {Alarm(member_id, kind) for member_id in range(1, 5) for kind in (rpc.NOSPACE, rpc.CORRUPT)}
    member.replica.machine.alarms = tuple(sorted(alarms))
    member.size = 0
    with trio.move_on_after(1.5 * POLL_SECONDS):
        await member.monitor.run()
    assert alarms - set(member.replica.alarms) == {Alarm(member_id, rpc.NOSPACE) for member_id in disarmed}


@pytest.mark.parametrize("is_leader", [False, True])
@pytest.mark.parametrize("may_compact", [False, True])
async def test_full_leader_compacts_once_to_the_revision_of_the_previous_poll(
    autojump_clock: MockClock, is_leader: bool, may_compact: bool, nursery: trio.Nursery
) -> None:
    member = Member(is_leader=is_leader, may_compact=may_compact)
    nursery.start_soon(member.monitor.run)
    await trio.sleep(2.5 * POLL_SECONDS)
    member.replica.machine.store.revision = 20
    await trio.sleep(POLL_SECONDS)
    assert member.replica.alarms
    member.size = 0
    await trio.sleep(3 * POLL_SECONDS)
    assert not member.replica.alarms
    assert member.compactions == ([10] if is_leader and may_compact else [])
    assert len(member.world.probe.logged) == 1


@pytest.mark.parametrize("is_leader", [False, True])
async def test_full_leader_disarms_for_removed_members_only_after_a_complete_check(
    autojump_clock: MockClock, is_leader: bool, nursery: trio.Nursery
) -> None:
    member = Member(is_leader=is_leader)
    lasting = (Alarm(0, rpc.CORRUPT), Alarm(HEALTHY, rpc.CORRUPT))
    alarms = (*lasting, Alarm(8, rpc.NOSPACE), Alarm(8, rpc.CORRUPT), Alarm(9, 77))
    member.replica.machine.alarms = alarms
    member.replica.machine.members.removed.update({8: None, 9: None})
    nursery.start_soon(member.monitor.run)
    await trio.sleep(2.5 * POLL_SECONDS)
    assert member.replica.alarms == alarms
    member.can_check = True
    await trio.sleep(3 * POLL_SECONDS)
    assert member.replica.alarms == (lasting if is_leader else alarms)
