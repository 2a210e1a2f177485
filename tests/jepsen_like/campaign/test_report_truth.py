"""Compare the report of a planted bug with the events of its run.

The tests observe the run independently of its history: they wrap the checks, the recorder's calls and the
proxy's injections, and let all of them run.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from tercet.core.raft.types import Receive
from tercet.core.trace import Step, read_trace
from tercet.jepsen_like.campaign.plan import Plan, Record, RunResult, run_plan, timeline_of
from tercet.jepsen_like.campaign.progress import describe_size
from tercet.jepsen_like.campaign.store import describe_run, load_run, save_run
from tercet.jepsen_like.checkers.inline import check_features
from tercet.jepsen_like.history.format import History, Operation
from tercet.jepsen_like.workloads.clients.faulty_proxy import _Link
from tercet.jepsen_like.workloads.features.base import Anomaly
from tercet.jepsen_like.workloads.recorder import Recorder
from tercet.net.replica import loop
from tercet.reports.run.report import render_report
from tercet.reports.trace.view import view_of
from tercet.sim.faults.catalog import Fault
from tercet.sim.recording.timeline import CallEvent
from tercet.sim.world.host import CURRENT_PROCESS

from tests.support.plans import seeded_plan, with_seeded_knobs
from tests.support.plugins.seeds import Scan
from tests.support.reports.run.story_lines import page_lines, terminal_lines

_TOKENS = seeded_plan(
    seed=0, nodes=1, seconds=5.0, clients=2, pause_ms=2000, workloads=("register", "tokens"),
    schedule=(Fault(0, "auth", 5000),), mutation="idle-token-never-expires", fail_fast=True,
)  # fmt: skip
_BATCHES = seeded_plan(
    seed=0, nodes=1, seconds=1.0, clients=3, pause_ms=2000, workloads=("register", "machine-client"),
    schedule=(), mutation="batch-without-deadline", fail_fast=True,
)  # fmt: skip
_LEASES = Plan(
    seed=0, seconds=6.0, clients=3, pause_ms=2000, workloads=("lease-expiry",), knobs={},
    schedule=(Fault(500, "move-leader", 0, ("n2",)), Fault(2500, "move-leader", 0, ("n1",))),
    mutation="deposed-leader-expires-leases", hypothetical_checks=False,
)  # fmt: skip


@dataclass
class Truth:
    """The events of the last run. Times are in ns."""

    #: The time and the named calls of each check that has failed.
    failed_checks: list[tuple[int, tuple[int, ...]]] = field(default_factory=list)
    calls: set[int] = field(default_factory=set)  # the invocation times of the calls that were made
    dropped_responses: set[tuple[_Link, int]] = field(default_factory=set)  # by a proxy, with their streams


@pytest.fixture
def truth(monkeypatch: pytest.MonkeyPatch) -> Truth:
    truth = Truth()
    create_anomaly = Anomaly.__init__
    call_once = Recorder.call_once
    drop_response = _Link._drop_response

    def create_and_observe(self: Anomaly, text: str, *calls: int, **options: Any) -> None:
        truth.failed_checks.append((CURRENT_PROCESS.get().host.engine.now, calls))
        create_anomaly(self, text, *calls, **options)

    def call_and_observe(
        self: Recorder, operation: Operation, action: Callable[[], Any], *others: Any, **options: Any
    ) -> Any:
        def act() -> Any:
            truth.calls.add(self.latest)
            return action()

        return call_once(self, operation, act, *others, **options)

    def drop_and_observe(self: _Link, frame: Any) -> bool:
        is_dropped = drop_response(self, frame)
        if is_dropped:
            truth.dropped_responses.add((self, frame.stream))
        return is_dropped

    monkeypatch.setattr(Anomaly, "__init__", create_and_observe)
    monkeypatch.setattr(Recorder, "call_once", call_and_observe)
    monkeypatch.setattr(_Link, "_drop_response", drop_and_observe)
    return truth


def failing_run(plan: Plan, checker: str, truth: Truth, scan: Scan) -> tuple[RunResult, Record]:
    """Return the first run that the checker fails."""
    for seed in scan(range(20)):
        truth.failed_checks.clear()
        truth.calls.clear()
        truth.dropped_responses.clear()
        seeded = replace(plan, seed=seed)
        outcome, record = run_plan(with_seeded_knobs(seeded) if plan.knobs else seeded, explains=True)
        if outcome.checker == checker:
            return outcome, record
    pytest.fail(f"no run shows {plan.mutation}")


def checked_report(outcome: RunResult, record: Record, truth: Truth, directory: Path) -> str:
    """Check that the shown calls were made and that all faults are counted. Return the text of the report."""
    timeline = timeline_of(outcome, record.history, record.verdict)
    save_run(directory, outcome, record)
    stored = load_run(directory)
    page = render_report(stored)
    # Any call among the events can be in the story of some object.
    calls = [event for event in stored.timeline if isinstance(event, CallEvent)]
    assert calls
    assert {round(call.at * 1e9) for call in calls} <= truth.calls
    scheduled = sum(outcome.faults_fired.get(kind, 0) for kind in {f.kind for f in outcome.plan.schedule})
    dropped = [event for event in record.result.timeline if "drops the response" in event.text]
    assert len(dropped) == len(truth.dropped_responses)
    faults = [event for event in record.result.timeline if event.kind == "fault"]
    assert len(faults) >= scheduled + len(dropped)
    assert f", {len(faults)} injected fault" in page
    assert describe_size(outcome).endswith(("proxy fault", "proxy faults")) == bool(dropped)
    text = "\n".join(describe_run(directory, outcome, record))
    assert page_lines(page) == terminal_lines(text)
    # The times of a kind of fault cannot be counted if the report has visibly shortened their line.
    shortened = re.findall(r"^  (.+), at [\d., ]+\.\.\.$", text, re.MULTILINE)
    faults = [fault for fault in faults if fault.description not in shortened]
    whole_lines = [line for line in text.splitlines() if not any(kind in line for kind in shortened)]
    story, _, further = "\n".join(whole_lines).partition("Further faults:")
    listed = story.count("  fault: ") + len(re.findall(r"(?:, at|(?<=\d),) \d+\.\d{3}", further))
    assert listed == sum(fault.at <= timeline.violations()[0].at for fault in faults)
    return text


def marked_lines(report: str) -> list[str]:
    """Return the lines of the marked calls, from their times on."""
    marked = (line for line in report.splitlines() if line.startswith(">") and "VIOLATION" not in line)
    return [re.sub(r"^> *(\+\d+ +)?", "", line) for line in marked]


@pytest.mark.costly
@pytest.mark.parametrize(
    ("plan", "marked_call"),
    [
        pytest.param(_TOKENS, r"get\(b'g/tokens'\) -> \(", id="tokens", marks=pytest.mark.nightly),
        pytest.param(_BATCHES, r"call\(.*\) -> unknown", id="batches"),
    ],
)
def test_report_of_a_feature_marks_the_named_calls_and_has_the_time_of_the_check(
    plan: Plan, marked_call: str, truth: Truth, scan: Scan, tmp_path: Path
) -> None:
    outcome, record = failing_run(plan, plan.features[0], truth, scan)
    seen_at, named = truth.failed_checks[0]
    assert outcome.violations[0].seconds == pytest.approx(seen_at / 1e9, abs=1e-6)
    marked = marked_lines(checked_report(outcome, record, truth, tmp_path))
    assert named
    assert [line.split()[0] for line in marked] == [f"{invoked / 1e9:.3f}" for invoked in named]
    assert all(re.search(marked_call, line) for line in marked), marked
    assert bool(truth.dropped_responses) == (plan is _BATCHES)

    # A shrunk run stops at its violation, although the workload has not returned yet.
    stopped, _ = run_plan(replace(outcome.plan, until=round(seen_at / 1e9 + 0.001, 3)))
    assert stopped.violations[:1] == outcome.violations[:1]


@pytest.mark.costly
def test_report_of_an_early_expiry_has_the_time_of_the_deletion_and_no_invented_revoke(
    truth: Truth, scan: Scan, tmp_path: Path
) -> None:
    outcome, record = failing_run(_LEASES, "lease", truth, scan)
    violation = outcome.violations[0]
    key = violation.detail.split("'")[1]
    deliveries = [
        batch.time
        for watch in record.history.watches
        for batch in watch.batches
        if any(event.f == "delete" and event.kv.key == key for event in batch.events)
    ]
    assert violation.seconds == min(deliveries) / 1e9
    marked = marked_lines(checked_report(outcome, record, truth, tmp_path))
    assert f"the watch delivers delete {key} " in marked[-1]
    assert {call.invoke for call in record.history.operations if call.f == "revoke"} <= truth.calls


def test_check_that_names_no_call_marks_none() -> None:
    call = Operation(0, "lock.get", 1, 2, "ok")
    anomaly = Operation(0, "lock.wrong", 3, 4, "ok", value=(), error="two holders", is_note=True)
    assert check_features(History((call, anomaly))).core == (anomaly,)


def test_message_whose_step_raises_is_shown_as_received(monkeypatch: pytest.MonkeyPatch) -> None:
    step = loop.raft.step  # type: ignore[attr-defined]

    def raise_at_a_message(state: Any, event: Any) -> Any:
        if isinstance(event, Receive):
            raise IndexError("planted")
        return step(state, event)

    monkeypatch.setattr("tercet.core.raft.step", raise_at_a_message)
    parts: list[bytes] = []
    outcome, _ = run_plan(
        seeded_plan(seed=1, clients=4, pause_ms=2000, seconds=1.0, workloads=("register",), until=2.0),
        parts.append,
    )
    assert outcome.violations[0].property == "uncaught IndexError"
    trace = read_trace(b"".join(parts))
    position, fatal = next(
        (position, record)
        for position, record in enumerate(trace.records)
        if isinstance(record, Step) and record.error
    )
    assert isinstance(fatal.event, Receive)
    assert any(flight.arrived == position for flight in view_of(trace).flights)
