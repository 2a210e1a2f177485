"""A campaign reports a run in which the violation happens, or else labels the failure as hypothetical."""

import re
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from tercet.jepsen_like.campaign.concrete import RUNS_MAX, find_concrete
from tercet.jepsen_like.campaign.dedupe import group_by_cause
from tercet.jepsen_like.campaign.journal import load_campaign
from tercet.jepsen_like.campaign.plan import Plan, RunResult, require_valid_plan, run_plan
from tercet.jepsen_like.campaign.runner import shrink_run
from tercet.jepsen_like.campaign.store import load_run
from tercet.jepsen_like.campaign_command import campaign
from tercet.jepsen_like.mutations import MUTATIONS
from tercet.sim.common.violation import Violation

from tests.support.paths import DOCS
from tests.support.plans import seeded_plan
from tests.tools.generate.outputs import updated
from tests.tools.zoo.results import MutationResult

#: A probe finds this bug before the first election.
PROBED = seeded_plan(
    seed=1,
    clients=4,
    pause_ms=2000,
    workloads=("register",),
    seconds=2.0,
    schedule=(),
    mutation="read-without-quorum",
)


@pytest.fixture(scope="module")
def hypothetical() -> RunResult:
    outcome, _ = run_plan(replace(PROBED, fail_fast=True))
    assert outcome.is_hypothetical
    return replace(outcome, cpu_seconds=0.0, check_seconds=0.0)


@pytest.mark.costly
def test_campaign_replaces_a_hypothetical_failure_with_one_that_replays(tmp_path: Path) -> None:
    options = "--seeds 1..4 --seconds 4 --workload stale-read --mutation read-without-quorum --fail-fast"
    done = CliRunner().invoke(campaign, ["run", *options.split(), "--shrink", "0", "--folder", str(tmp_path)])
    assert done.exit_code == 1, done.output
    outcome = load_run(tmp_path / "seed-1").outcome
    assert outcome.operations and outcome.faults_fired
    assert not any(violation.is_hypothetical for violation in outcome.violations)
    assert "in a probe" not in done.stdout
    assert [one.digest for one in load_campaign(tmp_path).outcomes] == [outcome.digest]
    assert load_run(tmp_path / "hypothetical" / "seed-1").outcome.is_hypothetical
    assert "digest matches" in CliRunner().invoke(campaign, ["replay", str(tmp_path / "seed-1")]).output


@pytest.mark.costly
def test_hypothetical_failure_is_saved_before_the_search_for_a_concrete_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*arguments: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("tercet.jepsen_like.campaign.runner.find_concrete", interrupt)
    options = "--seeds 1..1 --seconds 4 --workload stale-read --mutation read-without-quorum"
    done = CliRunner().invoke(campaign, ["run", *options.split(), "--folder", str(tmp_path)])
    assert done.exit_code == 130, done.output
    saved = tmp_path / "seed-1"
    assert f"tercet campaign replay {saved}\n" in done.output
    assert load_run(saved).outcome.is_hypothetical
    assert "1 run: 0 valid, 1 invalid" in done.output
    (recorded,) = load_campaign(tmp_path).outcomes
    assert recorded.violations[0].detail[:50] in done.stderr


def test_search_ends_early_if_its_runs_are_slow(hypothetical: RunResult) -> None:
    slow = replace(hypothetical, verdict="valid", cpu_seconds=8.0, check_seconds=3.0)
    assert find_concrete(hypothetical, lambda plans: [slow] * len(plans)) == (None, 3)


@pytest.mark.parametrize(("checkers", "best", "tried"), [
    ({}, None, RUNS_MAX),
    ({2: "harness"}, None, RUNS_MAX),
    ({2: "invariants", 3: "driver"}, "invariants", 8),
    ({2: "invariants", 5: "etcd"}, "etcd", 5),
])  # fmt: skip
def test_search_is_bounded_and_prefers_what_a_client_sees(
    hypothetical: RunResult, checkers: dict[int, str], best: str | None, tried: int
) -> None:
    def run(plans: Sequence[Plan]) -> Iterator[RunResult]:
        for number, plan in enumerate(plans, 1):
            require_valid_plan(plan)
            assert not plan.hypothetical_checks
            checker = checkers.get(number, "")
            yield replace(hypothetical, verdict="invalid" if checker else "valid", checker=checker)

    concrete, runs = find_concrete(hypothetical, run)
    assert (concrete and concrete.checker, runs) == (best, tried)


@pytest.mark.nightly
def test_imagined_power_cut_becomes_a_real_one_that_survives_shrinking() -> None:
    plan = replace(PROBED, nodes=1, mutation="single-node-skips-fsync", fail_fast=True)
    imagined, _ = run_plan(plan)
    assert imagined.is_hypothetical
    concrete, _ = find_concrete(imagined, lambda plans: (run_plan(plan)[0] for plan in plans))
    assert concrete is not None and not concrete.is_hypothetical
    assert any(kind.startswith("power-cut") for kind in concrete.faults_fired)

    # With the checks, the imagined power cut is the earliest violation, which shrinking would keep.
    plan = replace(concrete.plan, hypothetical_checks=True)
    _, shrunk = shrink_run(plan, runs=3)
    assert shrunk.violations and not any(violation.is_hypothetical for violation in shrunk.violations)


def test_summary_leads_with_a_concrete_failure(hypothetical: RunResult) -> None:
    concrete = replace(
        hypothetical, violations=[Violation(*hypothetical.violations[0].cause(), "it happened")]
    )
    causes = group_by_cause([hypothetical, hypothetical, concrete])
    assert [cause.example for cause in causes] == [concrete, hypothetical]


def test_few_planted_bugs_stay_hypothetical() -> None:
    reasons = {name: bug.stays_hypothetical for name, bug in MUTATIONS.items() if bug.stays_hypothetical}
    assert len(reasons) * 10 <= len(MUTATIONS)


def test_zoo_accepts_a_hypothetical_failure_only_with_a_reason() -> None:
    result = MutationResult(
        mutation="double-vote", found=True, seeds_tried=1, cpu_seconds=0.0, worst_seconds=0.0, replayed=True,
        valid_without_mutation=True,
    )  # fmt: skip
    assert result.confirmed
    assert not replace(result, is_hypothetical=True).confirmed
    assert replace(result, is_hypothetical=True, mutation="joint-single-majority").confirmed


@pytest.mark.nightly
def test_guide_shows_the_outputs_of_its_commands() -> None:
    text = (DOCS / "campaigns.md").read_text()
    emptied = re.sub(r"(-->\n\n```text\n).*?```", r"\1```", text, flags=re.DOTALL)
    assert emptied != text
    assert updated(emptied) == text, "run: python -m tests.tools generate"
