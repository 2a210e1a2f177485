"""Tests of the output of ``tercet top``."""

from __future__ import annotations

import time
from io import StringIO
from types import SimpleNamespace
from typing import Any

import pytest
from click.testing import CliRunner
from rich.console import Console

from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.proto.cluster_health_pb2 import MemberDetails, MemberReport
from tercet.net.cli.ctl import top
from tercet.net.cli.ctl.settings import Settings
from tercet.net.cli.ctl.top import ClusterStatus, StatusPoller, render


def shown(snapshot: ClusterStatus) -> list[str]:
    out = StringIO()
    Console(file=out, width=120, color_system=None).print(render(snapshot))  # overrides FORCE_COLOR
    return [" ".join(line.split()) for line in out.getvalue().splitlines() if line.strip()]


def member(number: int, **more: bool) -> rpc.Member:
    return rpc.Member(ID=number, name=f"n{number}", clientURLs=[f"http://10.0.0.{number}:2379"], **more)


def status(applied: int = 90, errors: tuple[str, ...] = ()) -> rpc.StatusResponse:
    return rpc.StatusResponse(
        leader=1, raftIndex=5000, raftTerm=3, raftAppliedIndex=applied, dbSize=9_000_000, version="3.4.35",
        dbSizeInUse=2_100_000, errors=errors,
    )  # fmt: skip


def test_top_shows_leader_lagging_and_unreachable_members() -> None:
    members = (member(1), member(2), member(3), member(4, isLearner=True))
    snapshot = ClusterStatus(members, {1: status(5000), 2: status(4990), 4: status(9)}, writes=12.4)
    assert shown(snapshot) == [
        "Degraded: 2 of 3 voters up; the next failure loses quorum. n3 does not respond. 12 writes/s",
        "member role log term database version client",
        "n1 leader 5,000 3 2.1 MB etcd API 3.4.35 http://10.0.0.1:2379",
        "n2 follower 4,990 3 2.1 MB etcd API 3.4.35 http://10.0.0.2:2379",
        "n3 unreachable http://10.0.0.3:2379",
        "n4 learner 4,991 behind 3 2.1 MB etcd API 3.4.35 http://10.0.0.4:2379",
    ]


def test_top_shows_alarm_in_summary_and_on_its_member() -> None:
    full = status(5000, ("memberID:2 alarm:NOSPACE ",))  # every member reports every alarm
    assert shown(ClusterStatus((member(1), member(2)), {1: full, 2: full})) == [
        "Writes are blocked by alarm NOSPACE: delete data and compact, or raise the quota. "
        "No task can start until then. With",
        "etcd's flags, also disarm the alarm.",
        "member role log term database version client",
        "n1 leader 5,000 3 2.1 MB etcd API 3.4.35 http://10.0.0.1:2379",
        "n2 follower 5,000 3 2.1 MB NOSPACE etcd API 3.4.35 http://10.0.0.2:2379",
    ]


def test_top_prefers_details_to_a_relayed_report_and_accepts_their_absence() -> None:
    members = (member(1), rpc.Member(ID=2, name="n2"), rpc.Member(ID=3, name="n3"), member(4))
    relayed = [MemberReport(member_id=number, term=3, leader=1, applied_index=5000) for number in (2, 3, 4)]
    details = MemberDetails(version="0.2.0", db_size=9_000_000, db_in_use=700_000)
    direct = MemberReport(etcd_version="3.7.5", details=details)
    direct.MergeFrom(relayed[0])
    assert shown(ClusterStatus(members, {1: status(5000)}, reports=(direct, *relayed)))[-3:] == [
        "n2 follower 5,000 3 700 kB 0.2.0 no client port",
        "n3 follower 5,000 3 no client port",
        "n4 unreachable http://10.0.0.4:2379",
    ]


def test_once_prints_each_member_on_one_line(monkeypatch: pytest.MonkeyPatch) -> None:
    version = "0.2.0.dev1798841769+g6a889eb6c"
    report = MemberReport(member_id=1, term=3, leader=1, details=MemberDetails(version=version))
    polled = ClusterStatus((member(1),), {1: status(5000)}, reports=(report,))
    monkeypatch.setattr(StatusPoller, "poll", lambda self: polled)
    output = CliRunner().invoke(top.top, ["--once"], env={"COLUMNS": "80"}).output
    assert output.splitlines()[-1].split()[-2:] == [version, "http://10.0.0.1:2379"]


def test_top_omits_the_connection_error_of_a_waiting_node() -> None:
    status = ClusterStatus((), error_message="check --cert", wait_reasons={"n1:2379": "n1 is waiting"})
    assert shown(status) == ["Cluster unreachable: no endpoint serves clients yet", "n1 is waiting"]


def test_top_reports_unreachable_cluster() -> None:
    assert shown(ClusterStatus((), error_message="connection refused")) == [
        "Cluster unreachable: connection refused"
    ]


def test_poll_reports_dial_error_per_endpoint() -> None:
    result = StatusPoller(Settings(("127.0.0.1:1",), 0.3, None, None)).poll()
    assert "127.0.0.1:1: connection refused" in result.error_message


def test_live_view_is_marked_as_outdated_while_a_poll_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0.0
    monkeypatch.setattr(top, "time", SimpleNamespace(monotonic=lambda: now, sleep=lambda _: None))
    monkeypatch.setenv("TERM", "xterm")
    screen = StringIO()

    def poll() -> ClusterStatus:
        nonlocal now
        if not screen.getvalue():
            return ClusterStatus((member(1),), {1: status(5000)})
        assert "Outdated" not in screen.getvalue()
        now = 8.0
        deadline = time.monotonic() + 20
        while "Outdated" not in screen.getvalue() and time.monotonic() < deadline:
            time.sleep(0.05)
        raise KeyboardInterrupt

    poller: Any = SimpleNamespace(poll=poll)
    top._show_live(poller, Console(file=screen, force_terminal=True, width=120, height=20), interval=1.0)
    assert "Outdated: this view is 8 s old" in screen.getvalue()
