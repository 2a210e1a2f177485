"""The room that a member derives from the measurements of its two disks."""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import trio
from trio.testing import MockClock

from tercet.net.common.safeguards import VARIABLE, Safeguard
from tercet.net.replica.fitness import NEAR_FULL_BYTES
from tercet.net.replica.verdict import Problem, Verdict
from tercet.net.storage.disk_space import SpaceMonitor
from tercet.net.world import DiskSpace

from tests.support.net.idle_replica import (
    idle_replica,
)
from tests.support.net.replica_bench import RecordingProbe

RESERVE = 800


class Member:
    """A backend of 1000 bytes, of which 400 are in use. A disk with None free reports no size."""

    def __init__(self, data_free: int | None, wal_free: int | None = None, quota: int = -1) -> None:
        self.free = {"data": data_free, "wal": wal_free}
        self.sizes = (1000, 400)
        self.on_measure: Callable[[], None] = lambda: None
        self.replica = idle_replica()
        self.reports = self.replica.set_disk_room = Mock(wraps=self.replica.set_disk_room)
        self.world: Any = SimpleNamespace(disk=self, clock=trio, environment={}, probe=RecordingProbe())
        self.monitor = SpaceMonitor(self.world, "data", "wal", lambda: self.sizes, quota)

    async def spaces(self, *directories: str) -> list[DiskSpace | None]:
        self.on_measure()
        free_bytes = [self.free[directory] for directory in directories]
        return [None if free is None else DiskSpace(8 * RESERVE, free) for free in free_bytes]


@pytest.mark.parametrize(
    ("data_free", "wal_free", "problem", "is_paused", "rooms"),
    [
        (None, None, Problem.NO_SPACE, False, (inf, inf, inf)),
        (3000, 5000, None, False, (2100, 1100, 2100)),
        (1000, None, None, False, (100, 100, 300)),
        (3000, 900, None, False, (100, 50, 250)),
        (1050, None, Problem.NO_SPACE, False, (50, 125, 325)),
        (1050, None, Problem.NO_SPACE, True, (50, 75, 325)),
    ],
)
async def test_room_for_writes_for_cleanup_and_within_the_reserve(
    data_free: int | None,
    wal_free: int | None,
    problem: Problem | None,
    is_paused: bool,
    rooms: tuple[float, ...],
) -> None:
    member = Member(data_free, wal_free)
    member.replica.fitness.verdict = Verdict(problem=problem, is_paused=is_paused)
    await member.monitor.measure()
    member.monitor.report_to(member.replica)
    member.world.environment[VARIABLE] = Safeguard.DISK_RESERVE
    member.monitor.report_to(member.replica)
    member.reports.assert_called_once_with(*rooms)
    assert [sample.value for sample in member.monitor.samples()] == list(filter(None, (data_free, wal_free)))


async def test_room_follows_the_backend_while_measurements_fail() -> None:
    def fail() -> None:
        raise OSError("the disk has failed")

    member = Member(3000)
    await member.monitor.measure()
    member.on_measure = fail
    member.sizes = (1500, 800)
    await member.monitor.measure()
    assert (member.monitor.free_bytes(), member.monitor.room()) == (2500, 1500)


@pytest.mark.parametrize("is_created", [False, True], ids=["deleted meanwhile", "created meanwhile"])
async def test_temporary_file_may_use_three_quarters_of_the_reserve(is_created: bool) -> None:
    member = Member(3000)
    files = member.monitor.temporary_files
    await member.monitor.measure()
    if is_created:
        member.on_measure = lambda: files.add("copy")
    else:
        files.add("copy")
        member.on_measure = files.clear
    member.free["data"] = 500
    await member.monitor.measure()
    assert (member.monitor.free_bytes(), member.monitor.room()) == (3000, 300)


async def test_first_measurement_may_find_a_temporary_file() -> None:
    member = Member(500)
    member.monitor.temporary_files.add("snapshot")
    await member.monitor.measure()
    assert member.monitor.room() == 300


@pytest.mark.parametrize(
    ("free", "has_room"),
    [(None, True), (1500, True), (1499, False), (901, False), (900, True), (400, True), (399, False)],
)
async def test_views_may_use_half_of_the_room_or_of_the_reserve_of_a_full_member(
    free: int | None, has_room: bool
) -> None:
    member = Member(free)
    await member.monitor.measure()
    assert member.monitor.has_room_for_views() == has_room


async def test_snapshot_must_leave_half_of_the_reserve() -> None:
    await Member(None).monitor.require(1 << 40)
    await Member(1000).monitor.require(600)
    with pytest.raises(OSError):
        await Member(1000).monitor.require(601)


@pytest.mark.parametrize(("free", "warnings"), [(2500, 0), (2499, 1)])
async def test_warning_about_a_small_disk_counts_the_backend_as_available(free: int, warnings: int) -> None:
    member = Member(free, quota=1000)
    await member.monitor.measure()
    member.monitor.warn_if_too_small()
    assert len(member.world.probe.logged) == warnings


@pytest.mark.parametrize(("room", "reports"), [(NEAR_FULL_BYTES, 2), (NEAR_FULL_BYTES - 1, 11)])
async def test_nearly_full_disk_is_measured_more_often(
    autojump_clock: MockClock, room: int, reports: int
) -> None:
    member = Member(None, RESERVE + room)
    with trio.move_on_after(1.05):
        await member.monitor.run(member.replica)
    assert member.reports.call_count == reports
