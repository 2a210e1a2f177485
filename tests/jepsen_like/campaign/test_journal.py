"""A campaign's record survives kills, merges with others, and never loses a failure."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st

from tercet.jepsen_like.campaign.journal import load_campaign, missing_seeds, open_journal
from tercet.jepsen_like.campaign.plan import Plan, RunResult
from tercet.jepsen_like.campaign_command import campaign
from tercet.jepsen_like.checkers.verdict import Outcomes, Status

SEEDS = st.integers(0, 12)


def result(seed: int, verdict: Status = "valid", **outcomes: Outcomes) -> RunResult:
    return RunResult(
        seed=seed, digest="", verdict=verdict, virtual_seconds=1, cpu_seconds=1, check_seconds=0,
        faults_fired={}, operations=10, unknown_operations=0, outcomes=outcomes, plan=Plan(seed=seed),
    )  # fmt: skip


def record(directory: str, seeds: range, *outcomes: RunResult, version: str = "1") -> None:
    with open_journal(Path(directory), {"version": version}, seeds) as journal:
        for outcome in outcomes:
            journal.add(outcome)


def output_of(arguments: str, exit_code: int) -> str:
    done = CliRunner().invoke(campaign, arguments, catch_exceptions=False)
    assert done.exit_code == exit_code, done.output
    return done.output


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@given(st.lists(st.tuples(SEEDS, SEEDS)), st.sets(SEEDS))
def test_missing_seeds_are_the_difference_of_sets(pairs: list[tuple[int, int]], finished: set[int]) -> None:
    def expanded(ranges: list[tuple[int, int]]) -> list[int]:
        return [seed for first, last in ranges for seed in range(first, last + 1)]

    requested = [(min(pair), max(pair)) for pair in pairs]
    assert expanded(missing_seeds(requested, finished)) == sorted(set(expanded(requested)) - finished)


def test_merged_report_is_unknown_until_it_equals_that_of_one_run() -> None:
    record("whole", range(1, 5), *map(result, range(1, 5)))
    record("a", range(1, 4), result(1))
    record("b", range(4, 5), result(4))
    assert "missing seeds: 2..3\n" in output_of("report a b", 2)
    assert "missing seeds: 1..3\n" in output_of("report b --seeds 1..4", 2)
    record("a", range(1, 4), result(2), result(3))
    assert output_of("report b a b", 0) == output_of("report whole", 0)


@pytest.mark.parametrize("directories", ["passed failed", "failed passed"])
def test_worst_result_of_a_seed_counts(directories: str) -> None:
    record("passed", range(1, 9), result(1))
    record("failed", range(1, 9), result(1, "invalid"))
    assert f"simplest run: {Path('failed/seed-1')}" in output_of(f"report {directories}", 1)


def test_provisional_failure_is_run_again_but_not_replaced_by_a_pass(tmp_path: Path) -> None:
    with open_journal(tmp_path, {}, range(1, 2)) as journal:
        journal.add_provisional(result(1, "invalid"))
    output_of("report .", 1)
    with open_journal(tmp_path, {}, range(1, 2)) as journal:
        assert not journal.finished
        journal.add(result(1))
    assert load_campaign(tmp_path).outcomes == [result(1, "invalid")]


def test_other_version_is_neither_resumed_nor_merged() -> None:
    record("a", range(1, 3), result(1))
    record("b", range(3, 4), version="2")
    before = {path: path.read_bytes() for path in Path("a").iterdir()}
    with pytest.raises(ValueError, match="cannot resume a: its version is '1', not '2'"):
        record("a", range(1, 3), version="2")
    assert {path: path.read_bytes() for path in Path("a").iterdir()} == before
    assert "cannot merge b with a: its version" in output_of("report a b", 2)


@pytest.mark.parametrize(
    ("failing", "working", "noun"), [("get", "put", "read"), ("read", "cas", "read"), ("txn", "get", "write")]
)
def test_campaign_needs_a_successful_read_and_write(failing: str, working: str, noun: str) -> None:
    outcomes = {failing: Outcomes(fail=3, info=1), working: Outcomes(ok=5), "leases.get": Outcomes(ok=1)}
    record("a", range(1, 3), result(1, "valid", **outcomes), result(2, "valid", **outcomes))
    report = output_of("report a", 2)
    assert f"no {noun} has succeeded in any run" in report
    assert f"{failing}: 0 succeeded, 6 failed, 2 unknown" in report
    record("b", range(3, 4), result(3, "valid", **{failing: Outcomes(ok=1)}))
    output_of("report a b", 0)


def test_damaged_line_is_an_error() -> None:
    record("a", range(1, 3), result(1, "invalid"), result(2))
    results = Path("a/campaign.jsonl")
    results.write_bytes(results.read_bytes()[1:])
    assert "cannot read line 1" in output_of("report a", 2)


def test_directory_of_a_running_campaign_is_rejected() -> None:
    with open_journal(Path("a"), {}, range(1)), pytest.raises(ValueError, match="another campaign"):
        record("a", range(1))


@pytest.mark.costly
def test_repeated_command_resumes_after_a_torn_write() -> None:
    run = "run --nodes 1 --seconds 1 --faults none --workload register --jobs 1"
    output_of(f"{run} --seeds 1..2", 0)
    directory = "runs/simulated-1-2"
    results = Path(directory, "campaign.jsonl")
    first, second = results.read_bytes().splitlines(keepends=True)
    results.write_bytes(first + second[:50])
    assert "missing seeds: 2\n" in output_of(f"report {directory}", 2)

    assert "2 runs: 2 valid" in output_of(f"{run} --seeds 1..2", 0)
    kept, repeated = results.read_bytes().splitlines(keepends=True)
    assert kept == first
    assert json.loads(repeated)["digest"] == json.loads(second)["digest"]
    assert "resuming after 2 recorded runs" in output_of(f"{run} --folder {directory}", 0)
    assert "its --nodes is '1', not '3'" in output_of(f"{run} --folder {directory} --nodes 3", 2)


@pytest.mark.costly
def test_recorded_failure_does_not_outlast_its_fix() -> None:
    Path("expected_state.py").write_text("FILE = 'fixed'")
    Path("workload.py").write_text(
        "import os, expected_state\n"
        "is_fixed = os.path.exists(expected_state.FILE)\n"
        "async def client(db, rng): await db.put('k', 'v')\n"
        "async def check(db): assert is_fixed\n"
    )
    run = "run --nodes 1 --seconds 0.2 --faults none --workload workload.py --jobs 1 --shrink 0 --seeds 1..2"
    output_of(f"{run} --fail-fast", 1)
    Path("fixed").touch()  # like a new server behind a wrapper script, this changes no setting
    assert "simulated-1-2-2" in output_of(f"{run} --fail-fast", 0)

    Path("expected_state.py").write_text("FILE = 'another'")
    assert "its digest of expected_state.py" in output_of(f"{run} --folder runs/simulated-1-2-2", 2)
