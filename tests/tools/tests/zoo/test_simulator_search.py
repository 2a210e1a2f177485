"""The simulator search for planted bugs, and the process pool that it uses."""

from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

from tercet.jepsen_like.campaign.plan import Plan, run_plan
from tercet.jepsen_like.campaign.pool import Pool
from tercet.jepsen_like.campaign.runner import run_campaign
from tercet.jepsen_like.campaign.worker import Job
from tercet.jepsen_like.mutations import MUTATIONS, resolve_mutation
from tercet.net.statemachine.rows.layout import TIMERS, PendingRows, Timer
from tercet.net.statemachine.rows.timers import TimerQueue

from tests.support.plans import seeded_plan
from tests.support.plugins.seeds import Scan
from tests.tools.zoo.commands import zoo
from tests.tools.zoo.simulator_search import SEARCH_HINTS, hinted_plans, search_simulator


@pytest.mark.nightly
def test_campaign_can_be_closed_early() -> None:
    outcomes = run_campaign(
        (seeded_plan(seed=seed, pause_ms=1000, seconds=1.0, clients=1) for seed in range(1000)), jobs=1
    )
    first = next(outcomes)
    outcomes.close()
    assert first.verdict == "valid", first.reason


@pytest.mark.costly
def test_harness_error_becomes_an_invalid_result() -> None:
    with Pool(1) as pool:
        outcome = pool.submit(Job(Plan(seed=1, workloads=("no such workload",)))).result().outcome
    assert outcome is not None
    assert (outcome.verdict, outcome.checker) == ("invalid", "harness")
    assert "unknown workload" in outcome.violations[0].detail


@pytest.mark.nightly
def test_run_that_kills_its_worker_is_reported_and_the_next_runs(tmp_path: Path) -> None:
    deadly = tmp_path / "deadly.py"
    deadly.write_text("import os\nos._exit(7)\n")
    plans = [
        Plan(seed=1, workloads=(str(deadly),)),
        seeded_plan(
            seed=2, pause_ms=1000, workloads=("watch", "machine-calls", "upgrades"), seconds=1.0, clients=1
        ),
    ]
    first, second = run_campaign(plans)
    assert first.reason == "3 worker processes died during this run, the last with status 7"
    assert second.verdict == "valid", second.reason


@pytest.mark.nightly
def test_search_reports_when_it_finds_nothing() -> None:
    result = search_simulator("lease-checkpoint-lost", seeds=1, seconds=1.0)
    assert not result.found
    assert result.seeds_tried == 1


@pytest.mark.nightly
def test_hint_leads_to_the_writes_of_a_deposed_leader_within_few_seeds(scan: Scan) -> None:
    """With all kinds of fault, the search needed 21 seeds, and timed out on a slow host."""
    plans = list(hinted_plans("predecessor-without-term", first_seed=1, seeds=12, seconds=None))
    outcomes = (run_plan(plans[seed])[0] for seed in scan(range(len(plans))))
    failure = next(outcome for outcome in outcomes if outcome.verdict == "invalid")
    assert failure.violations[0].cause() == ("driver", "writes follow their state")


@pytest.mark.costly
def test_every_search_hint_names_an_existing_bug_and_gives_a_plan_with_faults() -> None:
    for name in SEARCH_HINTS:
        assert name in MUTATIONS
        [plan] = hinted_plans(name, first_seed=1, seeds=1, seconds=None)
        assert plan.schedule or plan.lasting, name


@pytest.mark.nightly
def test_zoo_fails_if_it_misses_a_bug_that_only_the_simulator_can_find() -> None:
    """The time limit ends the search after one seed, which rarely finds this bug."""
    arguments = ["--mutation", "snapshot-ahead-of-metadata", "--minutes", "0.0001", "--jobs", "1", "--json"]
    result = CliRunner().invoke(zoo, arguments)
    assert '"found":false' in result.output.replace(" ", "")
    assert result.exit_code == 1


def test_planted_bug_in_timers_does_not_fire_one_without_end() -> None:
    """A timer that fired without end would make each run of its search take minutes."""
    rows = PendingRows({})
    timers = TimerQueue(rows, "meter")
    timer = Timer(name="t", due=1.0, method="fire", arguments="[]")
    timers.put(timer)
    # With this bug, a new leader may find the index entry of a timer whose row has since been replaced.
    rows.write("meter" + TIMERS, b"t", msgspec.msgpack.encode(msgspec.structs.replace(timer, due=2.0)))
    with resolve_mutation("overdue-timer-fires-twice").apply():
        overdue = timers.first_due(3.0)
        assert overdue is not None
        timers.remove(overdue)
        assert timers.first_due(3.0) is None
