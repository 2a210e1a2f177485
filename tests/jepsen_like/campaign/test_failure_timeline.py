"""A failed run explains itself in the terminal, in its trace and in its report."""

from __future__ import annotations

import re
from collections import defaultdict
from pathlib import Path

import pytest
import trio
from msgspec.structs import replace

import tercet
from tercet.core.group import Group
from tercet.core.trace import read_trace
from tercet.jepsen_like.campaign.explanations import explain_verdict
from tercet.jepsen_like.campaign.plan import Plan, run_plan
from tercet.jepsen_like.campaign.runner import shrink_run
from tercet.jepsen_like.campaign.store import describe_run, load_run, save_run
from tercet.jepsen_like.history.format import Kv, Operation, Response
from tercet.jepsen_like.history.timeline import describe
from tercet.jepsen_like.real.key_diff import differing_keys
from tercet.net.client.rpc.client import open_client
from tercet.net.server.machines.queries import Queries
from tercet.net.world import CURRENT_WORLD
from tercet.reports.run.report import render_report
from tercet.reports.trace.text import lines_of
from tercet.sim.cluster import Cluster
from tercet.sim.common.violation import Checker, Violation
from tercet.sim.faults.catalog import Fault
from tercet.sim.testbed.world import SimulatedWorld

#: Waiters ignore each other, so the first contention for a lock violates mutual exclusion.
TWO_HOLDERS = Plan(
    seed=1, seconds=2.0, clients=3, pause_ms=500, workloads=("txn", "lock", "monotonic-reads"), knobs={},
    schedule=(Fault(10, "latency", 1000, ("n2",), 5),), mutation="keys-only-lease",
)  # fmt: skip


@pytest.fixture(scope="module")
def shrunk(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the directory of the shrunk run."""
    result, _ = shrink_run(TWO_HOLDERS, runs=12)
    directory, parts = tmp_path_factory.mktemp("shrunk"), list[bytes]()
    save_run(directory, *run_plan(result.plan, parts.append, explains=True), b"".join(parts))
    return directory


@pytest.mark.costly
def test_shrinking_removes_workloads_and_operations_and_stops_at_the_violation(shrunk: Path) -> None:
    run = load_run(shrunk)
    plan = run.outcome.plan
    assert (plan.workloads, plan.schedule) == (("register", "lock"), ())
    assert all(one.f.startswith("lock.") for one in run.history.operations)
    assert run.outcome.virtual_seconds == pytest.approx(run.verdict.time / 1e9, abs=0.003)
    assert run_plan(replace(plan, mutation=""))[0].violations == []


@pytest.mark.costly
def test_text_names_the_property_and_both_holders(shrunk: Path) -> None:
    text = (shrunk / "replay.txt").read_text()
    assert text.startswith("Mutual exclusion violated\n")
    holders = re.findall(r">[ +\d.]+  (c\d).*  holds g/lock/\S+ through .* and token (\d+)", text)
    assert len(set(holders)) >= 2
    (violation,) = re.findall("VIOLATION: .*", text)
    assert re.findall(r"client (c\d) \(since [\d.]+ s, token (\d+)\)", violation) == holders


@pytest.mark.costly
def test_trace_and_report_show_the_holders_and_the_violation(shrunk: Path) -> None:
    run = load_run(shrunk)
    lines = list(lines_of(read_trace(run.trace)))
    assert sum(": holds g/lock" in line for line in lines) >= 2
    (verdict,) = (line for line in lines if "verdict: invalid (lock): Mutual exclusion violated" in line)
    assert "at the same time" in verdict
    page = render_report(run)
    assert len(re.findall(r'class="row suspect"><p><a [^>]*>c\d: holds', page)) >= 2
    assert '<i class="violation"' in page


@pytest.mark.costly
def test_text_has_the_story_before_the_settings_and_lists_a_fault_once() -> None:
    plan = replace(TWO_HOLDERS, schedule=(Fault(0, "latency", 1000, ("n2",), 5),), fail_fast=True)
    text = "\n".join(describe_run(Path("run"), *run_plan(plan, explains=True)))
    assert text.index("VIOLATION") < text.index("\nknobs")
    assert text.count("latency") == 1


@pytest.mark.costly
def test_state_machine_calls_have_arguments_and_results(monkeypatch: pytest.MonkeyPatch) -> None:
    """Queries see no rows. Unlike a race, this fails the first iteration under every schedule."""
    evaluate = Queries._evaluate
    monkeypatch.setattr(
        Queries, "_evaluate", lambda self, queries, _, log: evaluate(self, queries, defaultdict(Group), log)
    )
    plan = replace(TWO_HOLDERS, workloads=("register", "machines"), mutation="", seconds=0.5)
    parts: list[bytes] = []
    outcome, record = run_plan(plan, parts.append)
    assert (outcome.verdict, outcome.checker) == ("invalid", "machines")
    calls = "\n".join(map(describe, record.history.operations))
    assert re.search(r"^meter\.add\(\d+, \d+, [\d.]+, False\) -> .*\d+, \d+", calls, re.MULTILINE)
    assert " object>" not in calls
    trace = "\n".join(lines_of(read_trace(b"".join(parts))))
    assert "write meter.counts" in trace or "meter.tickets" in trace, "log entries name their fields"
    assert "machine writes" not in trace


@tercet.simulate(members=3, faults="none", seeds=0)
async def test_keys_that_differ_between_members_are_named(world: SimulatedWorld) -> None:
    async with tercet.connect() as db:
        await db.put("same", "1")
    await trio.sleep(1)
    world.cut("n3", "n1", "n2")
    await trio.sleep(5)
    async with tercet.connect(Cluster.client_url("n1")) as db:
        await db.put("new", "secret")
    await trio.sleep(1)
    clients = {name: open_client(CURRENT_WORLD.get(), (Cluster.client_url(name),)) for name in world.members}
    found = await differing_keys(clients)
    assert re.fullmatch(r"; key 'new' is \(mod 3, version 1, .*\) on n1 and n2, but absent on n3", found)


def test_invariant_violation_names_members_instead_of_ids() -> None:
    plan = replace(TWO_HOLDERS, workloads=("register",), mutation="ack-whole-log", until=2.0)
    outcome, _ = run_plan(plan)
    assert re.search(r"on \w+ from n\d, as", outcome.reason), outcome.reason
    assert 0 < (outcome.violations[0].seconds or 0) < 2.0


def test_operation_is_printable_and_shows_its_options() -> None:
    result = Response(9, (Kv("\0", "old", 2, 2, 1),))
    put = Operation(0, "put", 1, 2, "ok", "\0", "", result, prev_kv=True, keep="value")
    assert (
        describe(put) == r"put '\x00' '' (keep value) -> previous '\x00'='old' (mod 2, version 1), revision 9"
    )


@pytest.mark.parametrize("name", ["exact counters", "bounded wait", "no lost wake-up", "no work remains"])
def test_liveness_check_is_not_explained_by_the_rule_of_another_one(name: str) -> None:
    _, guarantee = explain_verdict("invalid", [Violation(Checker.LIVENESS, name, "")])
    _, general = explain_verdict("invalid", [Violation(Checker.LIVENESS, "", "")])
    assert guarantee != general
    assert "healed" not in guarantee
