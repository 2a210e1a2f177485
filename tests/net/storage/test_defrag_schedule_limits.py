"""The sizes and the times at which an automatic defragmentation is due."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from tercet.net.storage.defrag_schedule import DefragSchedule

MINIMUM = 16 << 20


class Member:
    """The inputs of a schedule. Its random delay is always the mean, 3 s."""

    def __init__(self, reclaimable: int = MINIMUM, size: int = MINIMUM, *, is_enabled: bool = True) -> None:
        self.reclaimable = reclaimable
        self.now = 0.0
        self.views = 0
        self.is_compacting = False
        self.has_alarm = False
        self.bytes_to_disarm = 0
        rng = SimpleNamespace(uniform=lambda low, high: (low + high) / 2)
        world: Any = SimpleNamespace(
            clock=SimpleNamespace(monotonic=lambda: self.now), rng=SimpleNamespace(stream=lambda _: rng)
        )
        committer: Any = SimpleNamespace(
            backend=SimpleNamespace(size=lambda: size, readers=lambda: 1 + self.views),
            reclaimable_bytes=lambda: self.reclaimable,
            obsolete_bytes=lambda: self.reclaimable,
            is_compacting=lambda: self.is_compacting,
        )
        quota: Any = SimpleNamespace(
            has_alarm=lambda: self.has_alarm, can_disarm=lambda freed=0: freed >= self.bytes_to_disarm
        )
        self.schedule = DefragSchedule(world, committer, quota, is_enabled=is_enabled)


@pytest.mark.parametrize(("limit", "size"), [(MINIMUM, MINIMUM), (4 * MINIMUM, 10 * MINIMUM)])
def test_limits_are_halved_while_a_member_waits(limit: int, size: int) -> None:
    assert not Member(limit, size, is_enabled=False).schedule.update()
    member = Member(limit - 1, size)
    schedule = member.schedule
    assert not schedule.update() and schedule.due is None
    member.reclaimable = limit
    assert schedule.update() and schedule.due == 3
    assert not schedule.update()
    member.reclaimable = limit // 2 - 1
    assert not schedule.is_ready()
    member.reclaimable = limit // 2
    assert schedule.take() and schedule.due is None
    schedule.record(0, has_failed=False)
    assert not schedule.update()


@pytest.mark.parametrize(("seconds", "has_failed", "pause"), [(2, False, 20), (2, True, 30), (4, True, 40)])
def test_pause_after_a_defragmentation(seconds: int, has_failed: bool, pause: int) -> None:
    member = Member()
    schedule = member.schedule
    member.now = 100
    schedule.update()
    schedule.record(seconds, has_failed=has_failed)
    assert schedule.update() and schedule.due == 100 + pause + 3
    assert not schedule.is_ready()
    member.now += pause
    assert schedule.is_ready()


@pytest.mark.parametrize(("views", "is_compacting"), [(1, False), (0, True)])
def test_member_waits_for_views_and_compactions(views: int, is_compacting: bool) -> None:
    member = Member()
    member.views = views
    member.is_compacting = is_compacting
    assert member.schedule.update() and not member.schedule.take()


@pytest.mark.parametrize(
    ("has_alarm", "bytes_to_disarm", "is_due"),
    [(True, 10, True), (True, 11, False), (True, 0, False), (False, 10, False)],
)
def test_small_gain_suffices_if_it_ends_an_alarm(has_alarm: bool, bytes_to_disarm: int, is_due: bool) -> None:
    member = Member(reclaimable=10)
    member.has_alarm = has_alarm
    member.bytes_to_disarm = bytes_to_disarm
    assert member.schedule.update() == is_due
