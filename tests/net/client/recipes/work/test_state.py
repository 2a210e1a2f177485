"""The decisions of a worker, without a cluster."""

from __future__ import annotations

from math import inf

from tercet.net.client.recipes.work.state import STUCK_TTLS, STUCK_TTLS_WITH_WORK, WorkerState
from tercet.net.statemachine.jobs.options import STEPS_MAX
from tercet.net.statemachine.jobs.scheduler import Ending
from tercet.net.statemachine.jobs.workers import Report


def running(*tokens: int, slots: int = 2) -> WorkerState[str]:
    state = WorkerState[str](slots)
    assert state.begin_lease(now=0) == slots
    state.on_polled(tokens, [], slots, now=0)
    state.on_fetched("", dict.fromkeys(tokens, "job"), {})
    assert tuple(state.take_startable()) == tokens
    return state


def returned(*tokens: int) -> list[Report]:
    return [Report(token, Ending.NOT_STARTED) for token in tokens]


def test_slots_are_reported_until_the_cluster_has_them() -> None:
    state = running(1)
    assert state.seconds_until_report(now=0) == inf
    state.close(is_orderly=True)
    assert state.next_report(now=0) == (0, [])
    assert state.seconds_until_report(now=0) == 0
    state.on_reported(0, [])
    assert state.seconds_until_report(now=0) == inf
    state.on_polled([1], [], 2, now=0)  # an older report has arrived late
    assert state.seconds_until_report(now=0) == 0


def test_closed_worker_returns_new_attempts_and_starts_none() -> None:
    state = running(1, slots=3)
    state.on_polled([1, 2], [], 3, now=0)
    state.close(is_orderly=False)
    state.on_fetched("", {2: "job"}, {})
    state.on_polled([1, 2, 3], [], 3, now=0)
    assert not state.take_startable() and not state.unfetched
    assert state.next_report(now=0) == (0, returned(2, 3))


def test_idle_worker_leaves_without_a_report_of_its_slots() -> None:
    state = running()
    state.close(is_orderly=True)
    assert state.seconds_until_report(now=0) == inf


def test_failed_fetch_removes_the_slots_until_one_succeeds() -> None:
    state = running(1)
    state.on_polled([1, 2], [], 2, now=0)
    state.on_fetched("no reply", {}, {})
    assert state.next_report(now=0) == (0, returned(2))
    state.on_fetched("", {}, {})
    assert state.slots(now=0) == 2


def test_next_job_starts_when_a_lingering_task_ends_within_a_second() -> None:
    state = running(1, slots=1)
    state.on_polled([2], [], 1, now=10)
    state.on_fetched("", {2: "job"}, {})
    assert not state.take_startable() and state.seconds_until_report(now=10.25) == 0.75
    state.on_task_ended(Report(1, Ending.FINISHED))
    assert state.take_startable() == {2: "job"} and state.seconds_until_report(now=12) == inf


def test_task_that_lingers_for_a_second_gives_up_its_slot_and_the_next_job() -> None:
    state = running(1, slots=1)
    state.on_polled([2], [], 1, now=10)
    assert state.seconds_until_report(now=11) == 0
    assert state.next_report(now=11) == (0, returned(2))
    state.on_task_ended(Report(1, Ending.FINISHED))
    assert state.slots(now=11) == 1


def test_attempt_that_the_lowered_slots_cannot_start_is_returned() -> None:
    state = running(1, 2)
    state.on_polled([2, 3], [], 2, now=10)  # the task of 1 lingers
    state.on_reported(1, [])
    assert state.seconds_until_report(now=11) == 0
    assert state.next_report(now=11) == (1, returned(3))


def test_report_is_dropped_once_the_cluster_no_longer_lists_its_attempt() -> None:
    state = running(1, 2)
    for token in (1, 2):
        state.on_task_ended(Report(token, Ending.FINISHED))
    state.on_polled([2], [], 2, now=0)
    assert state.next_report(now=0) == (2, [Report(2, Ending.FINISHED)])


def test_task_of_a_lost_lease_uses_its_attempt_and_a_slot_of_the_next_lease() -> None:
    state = running(1)
    state.on_polled([1, 2], [], 2, now=0)
    state.abandon_attempts()
    _, reports = state.next_report(now=0)
    assert {report.token: report.ending for report in reports} == {1: Ending.LOST, 2: Ending.NOT_STARTED}
    state.on_reported(0, reports)
    assert state.begin_lease(now=0) == 1
    state.on_task_ended(Report(1, Ending.FINISHED))
    assert state.next_report(now=0) == (2, [])


def test_polls_may_fail_for_long_only_while_a_task_would_be_cancelled() -> None:
    state = running(1)
    assert state.patience_in_ttls(is_report=False) == STUCK_TTLS_WITH_WORK
    state.on_polled([], [], 2, now=0)
    assert state.patience_in_ttls(is_report=False) == STUCK_TTLS_WITH_WORK
    state.abandon_attempts()
    assert state.patience_in_ttls(is_report=False) == STUCK_TTLS
    assert state.patience_in_ttls(is_report=True) == STUCK_TTLS_WITH_WORK


def test_cancelled_attempt_is_reported_only_after_its_task() -> None:
    state = running(1)
    assert state.on_polled([1, 2], [1, 2], 2, now=0) == [1]
    assert state.next_report(now=0) == (2, returned(2))
    assert state.begin_poll() == ([1, 2], [1, 2])
    state.abandon_attempts()
    state.on_reported(*state.next_report(now=0))
    state.begin_lease(now=0)
    assert state.begin_poll() == ([], [])


def test_response_that_predates_a_report_starts_no_second_task() -> None:
    state = running(1)
    state.begin_poll()
    state.on_task_ended(Report(1, Ending.FINISHED))
    state.on_reported(*state.next_report(now=0))
    state.on_polled([1], [], 2, now=0)
    assert not state.unfetched and state.begin_poll() == ([], [])


def test_attempt_that_a_restore_brings_back_runs_again() -> None:
    state = running(1)
    state.on_task_ended(Report(1, Ending.FINISHED))
    state.on_reported(*state.next_report(now=0))
    state.abandon_attempts()  # the restore has removed the worker, and its tokens repeat
    state.begin_poll()
    state.begin_lease(now=0)
    state.on_polled([1], [], 2, now=0)
    assert state.unfetched == [1]
    state.on_fetched("", {1: "job"}, {})
    assert state.take_startable() == {1: "job"}


def test_undecodable_job_fails_only_after_a_strict_fetch() -> None:
    state = running()
    state.on_polled([1, 2], [], 2, now=0)
    state.on_fetched("", {2: "job"}, {1: "invalid"})
    assert (state.is_strict, state.unfetched, state.take_startable()) == (True, [1], {2: "job"})
    state.on_fetched("", {}, {1: "invalid"})
    assert state.next_report(now=0) == (2, [Report(1, Ending.FAILED, "invalid")]) and not state.is_strict


def test_worker_that_lacks_an_enum_member_returns_the_job_and_stays_strict() -> None:
    state = running()
    state.on_polled([1], [], 2, now=0)
    state.on_fetched("", {}, {1: "invalid"})
    state.on_fetched("its class differs", {}, {})
    assert state.next_report(now=0) == (0, returned(1)) and state.is_strict


def test_report_is_bounded() -> None:
    state = running(*range(200), slots=200)
    state.abandon_attempts()
    slots, reports = state.next_report(now=0)
    assert len(reports) == STEPS_MAX and not state.fits_one_report
    state.on_reported(slots, reports)
    assert len(state.next_report(now=0)[1]) == 200 - STEPS_MAX
