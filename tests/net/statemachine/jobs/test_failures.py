"""What the rules for retries and suspect workers achieve over many steps. ``test_model`` checks the rules."""

from __future__ import annotations

import pytest

from tercet.net.statemachine.jobs.scheduler import Ending

from tests.support.net.statemachine.harness import Harness
from tests.support.net.statemachine.job_leader import advance, join, lose, queue_with, report_all, stored


def leader_with(jobs: int, workers: int, slots: int, **options: int) -> Harness:
    leader = Harness(queue_with(**options))
    for worker in range(workers):
        join(leader, slots, worker)
    leader.call("add", list(range(jobs)))
    return leader


def wake(leader: Harness) -> None:
    """Run the next entry that the leader has scheduled."""
    assert leader.evaluator.next_due is not None
    advance(leader, leader.evaluator.next_due - leader.time)


def workers_by_key(leader: Harness) -> dict[int, int]:
    return {key: worker for (worker, _), (key, _) in stored(leader).attempts.items()}


def report(leader: Harness, key: int, ending: Ending) -> None:
    table = stored(leader)
    [(worker, token)] = (attempt for attempt, (other, _) in table.attempts.items() if other == key)
    leader.call("jobs.report", worker, table.workers[worker].slots, [(token, ending, "")], False)


@pytest.mark.parametrize("sick_workers", [1, 2])
def test_sick_workers_make_no_job_fail(sick_workers: int) -> None:
    leader = leader_with(jobs=40, workers=4, slots=2, max_attempts=3)
    for step in range(100):
        advance(leader, 0.25)
        for worker in range(4):
            if worker < sick_workers or step % 8 == 0:
                report_all(leader, Ending.FAILED if worker < sick_workers else Ending.FINISHED, worker=worker)
    assert not stored(leader).jobs


@pytest.mark.parametrize("is_retry", [False, True])
def test_returned_job_visits_each_worker_at_most_once(is_retry: bool) -> None:
    leader = leader_with(jobs=1 + is_retry, workers=1, slots=2)  # the healthy worker is the busiest one
    for worker in range(1, 6):
        join(leader, 2, worker)
    if is_retry:
        report(leader, 1, Ending.FAILED)
        advance(leader, 2)
    else:
        leader.call("add", [1])
    visited = []
    for _ in range(6):
        visited.append(workers_by_key(leader)[1])
        report(leader, 1, Ending.NOT_STARTED)
    assert visited == [1, 2, 3, 4, 5, 0]


def test_default_options_retry_for_about_two_hours() -> None:
    leader = leader_with(jobs=1, workers=1, slots=1)
    for _ in range(19):
        report(leader, 0, Ending.FAILED)
        wake(leader)
    report(leader, 0, Ending.FAILED)
    assert stored(leader).failed and 1.75 < (leader.time - 1000) / 3600 < 2.7


def test_jitter_spreads_the_retries_over_half_of_the_backoff() -> None:
    leader = leader_with(jobs=100, workers=1, slots=100, backoff=100)
    report_all(leader, Ending.FAILED, worker=0)
    delays = [stored(leader).status(key, leader.evaluator.time).since - leader.time for key in range(100)]
    assert {delay // 10 for delay in delays} == {10, 11, 12, 13, 14}


def test_outage_of_an_hour_fails_no_job_and_the_backlog_drains_within_15_minutes() -> None:
    leader = leader_with(jobs=10, workers=3, slots=2)
    recovery = leader.time + 3600
    while stored(leader).jobs:
        if not workers_by_key(leader):
            wake(leader)
        for key in workers_by_key(leader):
            report(leader, key, Ending.FAILED if leader.time < recovery else Ending.FINISHED)
        assert not stored(leader).failed and leader.time <= recovery + 15 * 60


@pytest.mark.parametrize("workers", [1, 3])
def test_jobs_of_killed_workers_all_run_again_and_block_no_other_retry(workers: int) -> None:
    leader = leader_with(jobs=30, workers=workers, slots=60 // workers)
    for worker in [*range(workers)] * 2:
        lose(leader, worker)
        join(leader, 60 // workers, worker)
        advance(leader, 15)
        assert stored(leader).counts()["running"] == 30
    leader.call("add", [99])
    report(leader, 99, Ending.FAILED)
    advance(leader, 2)
    assert 99 in workers_by_key(leader)


def test_job_that_kills_its_workers_fails_alone() -> None:
    leader = leader_with(jobs=24, workers=3, slots=10, max_attempts=10)
    for _ in range(10):
        while 5 not in workers_by_key(leader):
            wake(leader)
        worker = workers_by_key(leader)[5]
        lose(leader, worker)
        join(leader, 10, worker)
        for key in workers_by_key(leader):
            report(leader, key, Ending.FINISHED)
    assert list(stored(leader).jobs) == list(stored(leader).failed) == [5]
