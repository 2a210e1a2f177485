"""The number of worker processes changes the speed of a campaign, and nothing else."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest
from click.testing import CliRunner

from tercet.jepsen_like import campaign_command
from tercet.jepsen_like.campaign.plan import Plan, RunResult
from tercet.jepsen_like.campaign.pool import Pool
from tercet.jepsen_like.campaign.runner import CampaignListener, run_campaign
from tercet.jepsen_like.campaign.shrink import shrink_plan


@pytest.mark.parametrize(("options", "jobs"), [("", 6), ("--check-determinism", 3), ("--jobs 9", 9)])
def test_campaign_uses_the_available_cores(
    options: str, jobs: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    chosen = []
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(campaign_command, "available_workers", lambda: 6)
    monkeypatch.setattr(
        campaign_command, "run_campaign", lambda _, jobs, **rest: chosen.append(jobs) or run_campaign([])
    )
    CliRunner().invoke(campaign_command.campaign, f"run {options}")
    assert chosen == [jobs]


class Interrupter(CampaignListener):
    """Interrupts a campaign when only seed 1 is still running."""

    def __init__(self) -> None:
        self.failing_seeds: list[int] = []

    def on_running(self, running: Sequence[int], capacity: int) -> None:
        if running == [1]:
            raise KeyboardInterrupt

    def on_failure(self, outcome: RunResult) -> None:
        self.failing_seeds.append(outcome.seed)


@pytest.mark.costly
def test_later_failure_waits_for_an_earlier_seed_and_survives_an_interrupt(tmp_path: Path) -> None:
    workload = tmp_path / "failing.py"
    workload.write_text("async def client(db, rng): pass\nasync def check(db): assert False\n")
    endless = Plan(seed=1, nodes=1, seconds=3600)
    harness_failure = Plan(seed=2, mutation="unknown")
    failing = [Plan(seed=seed, nodes=1, seconds=0.2, workloads=(str(workload),)) for seed in (3, 4)]
    listener = Interrupter()
    with pytest.raises(KeyboardInterrupt):
        next(run_campaign([endless, harness_failure, *failing], jobs=2, folder=tmp_path, listener=listener))
    assert '"unknown"' in (tmp_path / "uncounted/seed-2/plan.json").read_text()
    assert listener.failing_seeds == [3]
    assert (tmp_path / "seed-3/plan.json").exists()
    assert (tmp_path / "uncounted/seed-4/plan.json").exists()


@pytest.mark.costly
def test_worker_takes_every_other_passing_candidate_of_the_shrinker() -> None:
    plan = Plan.of(
        seed=1, nodes=1, clients=3, seconds=0.5, workloads=["register"], schedule="pause@100+300:n1"
    )
    serial: list[Plan] = []
    parallel: list[Plan] = []
    expected = shrink_plan(plan, lambda candidate: bool(serial.append(candidate)), runs=4)
    with Pool(1) as pool:
        assert (
            shrink_plan(plan, lambda candidate: bool(parallel.append(candidate)), runs=4, pool=pool)
            == expected
        )
    assert parallel == [serial[0], serial[2]]
