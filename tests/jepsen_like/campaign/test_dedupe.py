"""Failures are grouped by cause, and each group names its simplest run."""

from __future__ import annotations

from pathlib import Path

import pytest

from tercet.jepsen_like.campaign.dedupe import group_by_cause
from tercet.jepsen_like.campaign.explanations import explain_verdict
from tercet.jepsen_like.campaign.known_issues import known_issue
from tercet.jepsen_like.campaign.plan import Plan, RunResult
from tercet.jepsen_like.campaign.progress import cause_lines, coverage_lines
from tercet.jepsen_like.campaign.runner import Summary
from tercet.sim.common.violation import Checker, Violation
from tercet.sim.faults.catalog import Fault


def failed(seed: int, checker: str, name: str, faults: int = 1) -> RunResult:
    """Return a run that violates the property ``name``, or a valid one if ``checker`` is empty."""
    plan = Plan(seed=seed, schedule=tuple(Fault(at, "kill", 100, ("n1",)) for at in range(faults)))
    return RunResult(
        seed=seed, digest="", verdict="invalid" if checker else "valid", checker=checker, virtual_seconds=1,
        cpu_seconds=1, check_seconds=0, faults_fired={"kill": faults}, operations=9, unknown_operations=0,
        plan=plan,
        violations=[Violation(checker, name, f"detail {seed}", f"n{seed}")] if checker else [],
    )  # fmt: skip


def test_runs_share_a_cause_only_if_checker_and_property_are_equal() -> None:
    outcomes = [
        failed(1, "watch", "unique"),
        failed(2, "watch", "bookmarkable", 5),
        failed(3, "", ""),
        failed(4, "watch", "bookmarkable", 2),
    ]
    frequent, rare = group_by_cause(outcomes)
    assert (frequent.seeds, frequent.example.seed, rare.seeds) == ((2, 4), 4, (1,))
    lines = cause_lines(outcomes, lambda seed: Path("runs"))
    assert lines[0] == "2 runs (watch): bookmarkable on n4: detail 4"
    assert "  simplest run: runs/seed-4" in lines


@pytest.mark.parametrize(("version", "checker", "name", "output"), [
    ("3.4.23", "watch", "bookmarkable", "fixed in 3.4.25: https"),
    ("3.5.1", "watch", "bookmarkable", "--ignore-progress"),
    ("3.5.1", "divergence", "convergence", "fixed in 3.5.3"),
    ("3.4.25", "watch", "bookmarkable", ""),
    ("3.5.1", "watch", "reliable", ""),
    ("3.4.23", "watch", "reliable start", "fixed in 3.4.34"),
    ("3.6.1", "watch", "monotonic progress", "fixed in 3.6.2"),
    ("3.7.4", "watch", "monotonic progress", ""),
    ("", "watch", "bookmarkable", ""),
])  # fmt: skip
def test_known_etcd_bug_is_noted_only_for_affected_versions(
    version: str, checker: str, name: str, output: str
) -> None:
    one = failed(1, checker, name)
    one.version = version
    assert output in known_issue(one)
    assert bool(output) == bool(known_issue(one))


def test_every_checker_has_its_own_headline() -> None:
    headlines = {explain_verdict("invalid", [Violation(name, "", "")])[0] for name in (*Checker, "etcd")}
    assert len(headlines) == len(Checker) + 1


def test_coverage_summary_quotes_the_report_command() -> None:
    summary = Summary(reached={"compacted": (1, 2)})
    first = coverage_lines(summary, Path("runs/a b"))[0]
    assert "tercet campaign report 'runs/a b' shows all" in first
    assert "rarest first" in coverage_lines(summary)[0]


@pytest.mark.parametrize(("name", "headline"), [
    ("mutual exclusion", "Mutual exclusion violated"),
    ("progress", "Liveness violated"),
    ("fencing", "Fencing violated"),
    ("lock or election guarantee", "Lock or election guarantee violated"),
])  # fmt: skip
def test_headline_of_a_feature_depends_on_the_property(name: str, headline: str) -> None:
    assert headline in "\n".join(cause_lines([failed(1, "lock", name)], lambda seed: Path("runs")))


@pytest.mark.parametrize(("checker", "name", "headline"), [
    ("invariants", "election safety", "Raft invariant violated: election safety"),
    ("divergence", "memory equals disk", "A member differs from its own disk"),
])  # fmt: skip
def test_headline_names_the_property(checker: str, name: str, headline: str) -> None:
    assert explain_verdict("invalid", [Violation(checker, name, "")])[0] == headline
