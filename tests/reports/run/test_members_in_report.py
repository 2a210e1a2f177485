"""A run's report has one row and one name for each host, and no outage lasts beyond a restart."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from msgspec.structs import replace

from tercet.core.trace import read_trace
from tercet.jepsen_like.campaign.plan import Plan, run_plan
from tercet.jepsen_like.campaign.store import load_run, save_run
from tercet.reports.run.report import write_report
from tercet.reports.trace.view import view_of
from tercet.sim.common.violation import Violation
from tercet.sim.faults.kind import Fault
from tercet.sim.recording.timeline import FaultEvent, LogEvent
from tercet.sim.simulation import Simulation

from tests.support.plans import seeded_plan
from tests.support.reports.browser import Browser, needs_browser

PLAN = seeded_plan(
    seed=2, clients=1, pause_ms=500, nodes=3, seconds=0.2, workloads=("register",), schedule=()
)
#: The label of each member's row, and the titles of its bars.
MEMBER_ROWS = """[...document.querySelectorAll('.row.member')].map((row) => [
  row.querySelector('p').firstChild.textContent.trim(),
  [...row.querySelectorAll('i[title]')].map((bar) => bar.title),
])"""


def report_of(plan: Plan, directory: Path) -> Path:
    trace_parts: list[bytes] = []
    outcome, record = run_plan(plan, trace_parts.append, explains=True)
    save_run(directory, outcome, record, b"".join(trace_parts))
    return write_report(directory)


@pytest.fixture(scope="module")
def lost_disks(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the report of a run that kills all members, and replaces some with members of the same names."""
    return report_of(replace(PLAN, has_peers=True, runbook="lost-disks"), tmp_path_factory.mktemp("run"))


@needs_browser
@pytest.mark.costly
def test_replaced_member_shares_the_row_of_its_host(lost_disks: Path, tmp_path: Path) -> None:
    trace = read_trace(load_run(lost_disks.parent).trace)
    assert len(trace.nodes) > 3
    with Browser(tmp_path, 390, 844) as page:
        page.open(lost_disks.as_uri())
        rows = page.evaluate(MEMBER_ROWS)
        assert [label for label, _ in rows] == ["n1", "n2", "n3"]
        assert any(titles[-1].startswith("leader") for _, titles in rows)
        text = page.evaluate("document.querySelector('main').textContent")
    assert "a new member from" in text and "peer=n" in text
    assert not [node for node in trace.nodes if f"{node:x}" in text]
    names_in_player = [name for name, _ in view_of(trace).nodes]
    assert len(set(names_in_player)) == len(trace.nodes)


@pytest.mark.costly
def test_kill_ends_when_its_host_starts_again(lost_disks: Path) -> None:
    timeline = load_run(lost_disks.parent).timeline
    kills = [event for event in timeline if isinstance(event, FaultEvent) and event.fault == "kill"]
    for kill in kills:
        lines = [event for event in timeline if isinstance(event, LogEvent) and event.host in kill.targets]
        first_line_at = min((line.at for line in lines if line.at > kill.at), default=None)
        if first_line_at is None:
            assert kill.end is None
        else:
            assert kill.end is not None and kill.end <= first_line_at
    assert any(kill.end is not None and kill.end > kill.at for kill in kills)


@pytest.mark.costly
def test_added_member_has_its_name_and_is_not_down_before_it_exists(tmp_path: Path) -> None:
    page = report_of(replace(PLAN, seconds=2.0, schedule=(Fault(100, "grow", 1500),)), tmp_path).read_text()
    row = page.partition('<div class="row member"><p>n4<')[2].partition("</div>")[0]
    assert "follower, term" in row and "down, from 0.000 s" not in row


@pytest.mark.costly
def test_report_names_members_that_have_not_started(tmp_path: Path) -> None:
    plan = replace(
        PLAN, has_peers=True, founding_fault="crash-at-disk", mutation="ack-before-fsync", fail_fast=True
    )
    page = report_of(plan, tmp_path).read_text()
    trace = read_trace(load_run(tmp_path).trace)
    assert len({record.node for record in trace.records} - {0}) == 1
    assert sorted(map(trace.name_of, trace.nodes)) == ["n1", "n2", "n3"]
    assert re.search(r"would break this rule on \w+ from n[23],", page)
    assert not [node for node in trace.nodes if f"{node:x}" in page or str(node) in page]


@pytest.mark.costly
def test_violation_names_a_member_that_was_replaced() -> None:
    simulation = Simulation(1, members=3, has_peers=True)
    cluster = simulation.cluster

    async def replace_n3() -> int:
        await simulation.boot()
        old_id = cluster.registered["n3"].member_id
        cluster.wipe("n3")
        simulation.sim.restart("n3")
        while cluster.registered["n3"].member_id == old_id:
            assert simulation.sim.now < 60
            await simulation.sim.sleep(0.1)
        return old_id

    old_id = simulation.run(replace_n3)
    simulation.report(Violation("invariants", "rule", f"from {old_id}, or {old_id:x}"))
    assert [violation.detail for violation in simulation.violations()] == ["from n3, or n3"]
