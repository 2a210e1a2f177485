"""An idempotency key lasts for its whole retention, whatever the wall clocks do."""

from __future__ import annotations

import msgspec
import pytest
import trio

import tercet
from tercet.core.wire.proto.machines_pb2 import MachineRow
from tercet.net.server.machines import rollout
from tercet.net.statemachine.admin import lifecycle
from tercet.net.statemachine.calls import idempotency
from tercet.net.statemachine.rows.clock import agreed_offset

DAY = 86_400


class Till(tercet.StateMachine):
    charges: int = 0

    @tercet.command
    def charge(self) -> int:
        self.charges += 1
        return self.charges

    @tercet.command
    def clock(self) -> float:
        return self.now()


@pytest.mark.parametrize("restarts", [False, True])
def test_key_outlasts_a_jump_of_the_clocks(monkeypatch: pytest.MonkeyPatch, restarts: bool) -> None:
    monkeypatch.setattr(idempotency, "RETENTION_SECONDS", 20)

    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect(timeout=20) as db:
            assert await db.call(Till.charge, idempotency_key="order") == 1
            before = await db.call(Till.clock)
            with monkeypatch.context() as jump:
                jump.setattr(rollout, "agreed_offset", lambda *clocks: agreed_offset(*clocks) + 3 * DAY)
                await trio.sleep(3)
                assert await db.call(Till.clock) > before + DAY
            if restarts:
                await world.deploy(Till)
            await trio.sleep(2)
            assert await db.call(Till.charge, idempotency_key="order") == 1
            await trio.sleep(21)
            assert await db.call(Till.charge, idempotency_key="order") == 2

    tercet.SimulatedWorld(1, members=1, machines=[Till]).run(test)


def test_follower_keeps_bounded_samples_and_expires_keys_within_a_minute() -> None:
    clock = idempotency.RetentionClock()
    for second in range(0, 2 * DAY, 25):
        clock.observe(elapsed=second, monotonic=second)
    assert len(clock._samples) <= 1441
    assert DAY - 60 <= clock.cutoff(elapsed=9 * DAY, monotonic=2 * DAY) <= DAY


@pytest.mark.parametrize(("shift_difference", "expected"), [(DAY, DAY + 5), (-DAY, 5)])
def test_import_after_a_reset_of_the_time_does_not_age_a_key(shift_difference: int, expected: int) -> None:
    record = idempotency._Record(bytes(16), time=5, method="charge", arguments=b"", outcome=b"1")
    row = MachineRow(group="/keys", key=bytes(24), value=msgspec.msgpack.encode(record))
    stored = lifecycle._imported_value(row, shift_difference)
    assert msgspec.msgpack.decode(stored, type=idempotency._Record).time == expected
