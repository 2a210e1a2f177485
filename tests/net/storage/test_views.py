"""A view that stays open does not drive the real backend into its quota."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tercet.net.real.backend import RealBackend
from tercet.net.real.thread_pool import DiskThreads
from tercet.net.storage.views import OpenViews, ViewRevoked
from tercet.net.world import BackendView

from tests.support.net.replica_bench import RecordingProbe

ROWS, VALUE = 100, bytes(2_000)
QUOTA = 1_000_000


class Member:
    """An LMDB backend with 0.4 MB of data."""

    def __init__(self, backend: RealBackend) -> None:
        self.backend = backend
        self.probe: Any = RecordingProbe()
        backend.commit_now([("rows", b"%03d" % number, VALUE) for number in range(ROWS)])
        self.set_quota(QUOTA)

    def set_quota(self, quota: int) -> None:
        self.views = OpenViews(
            self.probe,
            lambda: (self.backend.size(), self.backend.size_in_use()),
            quota,
            lambda: True,
            pytest.fail,
        )

    def view(self) -> BackendView:
        return self.views.track(self.backend.view())

    def overwrite(self, commits: int) -> None:
        for _ in range(commits):
            self.backend.commit_now([("rows", b"000", VALUE)])
            self.views.enforce()


@pytest.fixture
def member(tmp_path: Path) -> Iterator[Member]:
    backend = RealBackend(str(tmp_path / "backend"), DiskThreads(1))
    yield Member(backend)
    backend.close()


def test_slow_view_is_revoked_in_mid_scan_before_the_file_reaches_the_quota(member: Member) -> None:
    for _ in range(3):  # a client that retries
        view = member.view()
        rows = view.scan("rows")
        next(rows)
        member.overwrite(60)
        assert member.backend.size() < QUOTA
        assert member.backend.readers() == 1
        for read in (rows.__next__, view.rows().__next__):
            with pytest.raises(ViewRevoked, match="too slowly"):
                read()
        view.close()
    assert member.probe.logged == ["ended a slow snapshot to stay within the quota"] * 3


@pytest.mark.parametrize("quota", [-1, 10 * QUOTA], ids=["no quota", "enough room"])
def test_slow_view_stays_open_if_the_file_may_grow(member: Member, quota: int) -> None:
    member.set_quota(quota)
    view = member.view()
    member.overwrite(60)
    assert member.backend.size() > QUOTA
    assert len(list(view.scan("rows"))) == ROWS
    view.close()


def test_view_of_a_full_backend_is_revoked_only_when_the_file_has_doubled(member: Member) -> None:
    member.set_quota(member.backend.size())
    view = member.view()
    member.overwrite(10)
    assert len(list(view.scan("rows"))) == ROWS
    member.overwrite(50)
    with pytest.raises(ViewRevoked):
        list(view.rows())
    view.close()


def test_view_stays_open_if_new_data_extends_the_file(member: Member) -> None:
    view = member.view()
    member.backend.commit_now([("new", b"key", bytes(400_000))])
    member.views.enforce()
    assert len(list(view.scan("rows"))) == ROWS
    view.close()


@pytest.mark.parametrize(
    ("opened_at", "used_bytes", "has_room", "file_bytes_max"),
    [
        pytest.param((300, 200), 100, True, 600, id="halfway to the quota"),
        pytest.param((300, 200), 400, True, 700, id="more data"),
        pytest.param((800, 200), 200, True, 800, id="free pages"),
        pytest.param((1000, 200), 200, True, 2000, id="full file"),
        pytest.param((1200, 1100), 1100, True, 2200, id="data above the quota"),
        pytest.param((300, 200), 200, False, 300, id="full disk"),
    ],
)
def test_size_at_which_a_view_is_revoked(
    member: Member, opened_at: tuple[int, int], used_bytes: int, has_room: bool, file_bytes_max: int
) -> None:
    sizes = opened_at
    views = OpenViews(member.probe, lambda: sizes, 1000, lambda: has_room, pytest.fail)
    view = views.track(member.backend.view())
    sizes = (file_bytes_max, used_bytes)
    views.enforce()
    assert view.get("rows", b"000") == VALUE
    sizes = (file_bytes_max + 1, used_bytes)
    views.enforce()
    with pytest.raises(ViewRevoked):
        view.get("rows", b"000")
    with pytest.raises(ViewRevoked):
        next(view.scan("rows"))
