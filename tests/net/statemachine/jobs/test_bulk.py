"""Bulk actions run in bounded steps, end whatever happens meanwhile, and change each job at most once."""

from __future__ import annotations

import json
from collections.abc import Iterator
from math import inf
from typing import Any

import pytest

import tercet
from tercet.core.auth.values import Identity
from tercet.core.rpc_errors import Status
from tercet.net.statemachine.calls.requests import Calls, Request
from tercet.net.statemachine.errors import Failure
from tercet.net.statemachine.evaluator.batch import Progress
from tercet.net.statemachine.jobs import bulk, commands
from tercet.net.statemachine.jobs.scheduler import Ending
from tercet.net.statemachine.jobs.table import scheduler_of
from tercet.net.statemachine.jobs.transfer import JobFormat

from tests.support.net.statemachine.harness import Harness
from tests.support.net.statemachine.job_leader import advance, join, queue_with, report_all, stored
from tests.support.net.statemachine.jobs import Queue
from tests.support.plugins.tiers import costly


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk, "SCANNED_MAX", 10)
    monkeypatch.setattr(bulk, "CHANGED_MAX", 4)


def calls_of(action: str, progress: dict[str, Any]) -> Calls:
    return Calls("queue", f"jobs.{action}", [json.dumps({"bulk": progress})])


def steps(leader: Harness, action: str, **progress: Any) -> Iterator[dict[str, Any]]:
    """Yield the result of each step. A second passes between two steps."""
    for _ in range(100):
        [progress] = leader.request(calls_of(action, progress))
        assert not isinstance(progress, Failure), progress
        leader.time += 1
        yield progress
        if progress["phase"] == "done":
            return
    raise AssertionError("the action does not end")


def run(leader: Harness, action: str, **selection: str) -> tuple[int, int]:
    """Run an action to its end, and return the numbers of the changed and of the selected jobs."""
    *_, last = steps(leader, action, **selection)
    return last["changed"], last["total"]


def keys_in(leader: Harness, state: str) -> list[Any]:
    return [key for key, job in stored(leader).jobs.items() if job.state == state]


def leader_with_each_state(count: int) -> Harness:
    """Return a leader with ``count`` jobs in each state. The last digit of a key names its state."""
    leader = Harness(Queue)
    leader.call("add", [10 * number for number in range(count)], "", 0, 0, "", "runs")
    join(leader, slots=count, labels=["runs"])
    for number in range(count):
        leader.call("add", [10 * number + 1, 10 * number + 2], "", 0, 0, "ann" if number % 2 else "", "waits")
        leader.call("add", [10 * number + 3], "", 0, 3600)
        leader.call("jobs.fail", 10 * number + 2)
    assert set(stored(leader).counts().values()) == {count}
    return leader


@pytest.mark.parametrize("count", [3, costly(14)], ids=["index", "scan"])
@pytest.mark.parametrize("state", ["running", "ready", "failed", "scheduled"])
@pytest.mark.parametrize("action", ["retry", "fail", "delete"])
def test_bulk_action_equals_one_call_for_each_selected_job(action: str, state: str, count: int) -> None:
    leader, expected = leader_with_each_state(count), leader_with_each_state(count)
    for each in (leader, expected):
        each.call("jobs.pause")
    for key in keys_in(expected, state):
        assert expected.call(f"jobs.{action}", key, state) is None
    assert run(leader, action, state=state) == (count, count)

    def jobs_of(each: Harness) -> list[Any]:
        return [(key, job.state, job.attempts, job.error) for key, job in stored(each).jobs.items()]

    assert jobs_of(leader) == jobs_of(expected)
    assert stored(leader).counts() == stored(expected).counts()
    assert stored(leader).cancelled_count() == stored(expected).cancelled_count()


@pytest.mark.parametrize(
    ("action", "state", "total"), [("delete", "", 14), ("fail", "", 7), ("retry", "failed", 7)]
)
def test_group_is_counted_before_the_first_change(action: str, state: str, total: int) -> None:
    results = list(steps(leader_with_each_state(14), action, group="ann", state=state))
    assert results[0]["phase"] == "counting"
    assert {result["total"] for result in results if result["phase"] != "counting"} == {total}
    assert results[-1]["changed"] == total


def test_retry_of_a_group_spares_its_running_job() -> None:
    leader = Harness(Queue)
    leader.call("add", [1, 2], "", 0, 0, "ann")
    join(leader)
    assert run(leader, "retry", group="ann") == (1, 1)
    assert (keys_in(leader, "running"), stored(leader).cancelled_count()) == ([1], 0)


def test_steps_are_bounded_in_jobs_and_a_small_state_needs_no_scan() -> None:
    leader = Harness(Queue)
    leader.call("add", list(range(100)))
    leader.call("add", [200, 201], "", 0, 3600)
    assert len(list(steps(leader, "delete", state="scheduled"))) == 2
    assert len(list(steps(leader, "delete", group="none"))) == 10 + 1
    changed = [result["changed"] for result in steps(leader, "delete", state="ready")]
    assert changed == [*range(0, 101, 4), 100]


def test_step_is_bounded_in_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk, "CHANGED_BYTES", 400)
    leader = Harness(Queue)
    for key in range(4):
        leader.call("add", [key], "large" * 10_000, 0, 0, str(key) * 80, "x" * 80)
    assert [result["changed"] for result in steps(leader, "delete", state="ready")] == [0, 2, 4, 4]


@pytest.mark.parametrize(("max_attempts", "state"), [(1, "failed"), (5, "scheduled")])
def test_job_that_fails_again_is_retried_once(max_attempts: int, state: str) -> None:
    leader = Harness(queue_with(max_attempts=max_attempts, backoff=600))
    leader.call("add", list(range(14)))
    join(leader, slots=14)
    attempts = 0
    while ended := report_all(leader, Ending.FAILED):
        attempts += ended
    assert attempts == len(keys_in(leader, state)) == 14
    for result in steps(leader, "retry", state=state):
        while ended := report_all(leader, Ending.FAILED):
            attempts += ended
        assert attempts == 14 + result["changed"]
    assert (attempts, len(keys_in(leader, state))) == (28, 14)


def test_jobs_that_arrive_meanwhile_are_spared_and_do_not_prolong_the_action() -> None:
    leader = Harness(Queue)
    leader.call("add", list(range(0, 1400, 100)), "", 0, 3600)
    added = []
    for number, _ in enumerate(steps(leader, "delete", state="scheduled")):
        keys = [1250 + number, *range(2000 + 20 * number, 2020 + 20 * number)]
        leader.call("add", keys, "", 0, 3600)
        added += keys
    assert list(stored(leader).jobs) == sorted(added)


def test_restart_of_running_jobs_spares_those_that_start_meanwhile() -> None:
    leader = Harness(Queue)
    leader.call("add", list(range(30)))
    join(leader, slots=6)
    results = steps(leader, "retry", state="running")
    next(results)
    join(leader, slots=6, worker=2)
    *_, last = results
    assert (last["changed"], keys_in(leader, "running")) == (6, list(range(6, 12)))


def test_action_continues_on_a_new_leader_and_in_a_full_database() -> None:
    leader = leader_with_each_state(14)
    leader.room = 0
    for _ in steps(leader, "retry", state="failed"):
        leader.restart()
    assert keys_in(leader, "failed") == []


@pytest.mark.parametrize("action", ["retry", "fail", "delete"])
def test_stored_key_that_json_cannot_hold_is_changed(action: str, monkeypatch: pytest.MonkeyPatch) -> None:
    class Floats(tercet.StateMachine, name="queue"):
        jobs: tercet.JobTable[float, str] = tercet.job_options(on_failure="give_up")

        @tercet.command
        def fill(self) -> None:
            for key in (-inf, 1.5, inf):
                self.jobs.add(key, "", delay=3600)

        @tercet.command
        def give_up(self, key: float) -> None:
            """Its timer has the key as JSON."""

    leader = Harness(Floats)
    with monkeypatch.context() as patch:
        patch.setattr(JobFormat, "check_key", lambda self, key: None)  # stored data can have such keys
        leader.call("fill")
    assert run(leader, action, state="scheduled") == (3, 3)
    assert keys_in(leader, "scheduled") == []


def test_damaged_job_is_reported_and_the_others_are_changed() -> None:
    class Damaged(Queue, name="queue"):
        @tercet.command
        def damage(self, key: int) -> None:
            del self.jobs._rows.values[key]

    leader = Harness(Damaged)
    leader.call("add", list(range(9)), "", 0, 0, "ann")
    leader.call("damage", 2)
    *_, last = steps(leader, "delete", state="ready")
    assert (last["changed"], last["damaged"], last["error"]) == (8, 1, "the job 2: KeyError(2)")
    advance(leader, 1)
    assert keys_in(leader, "ready") == list(stored(leader).keys_in("ready")) == [2]


def test_each_step_needs_the_permission_to_read_the_state() -> None:
    leader = leader_with_each_state(3)
    started = next(steps(leader, "delete", state="ready"))
    for progress in ({"state": "ready"}, started):
        request = Progress(Request(Identity("ann", 0), [calls_of("delete", progress)], 0))
        request.unreadable_machines = {"queue"}
        leader.run(request)
        assert request.outcomes == [[Failure(Status.PERMISSION_DENIED, "etcdserver: permission denied")]]
    assert len(keys_in(leader, "ready")) == 3


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({}, "either a key"),
        ({"key": 1, "bulk": {}}, "either a key"),
        ({"state": "ready", "bulk": {}}, "either a key"),
        ({"bulk": {"state": "done"}}, "unknown job state 'done'"),
        ({"bulk": {"label": "fax"}}, "unknown field `label`"),
    ],
)
def test_invalid_selection_changes_nothing(arguments: dict[str, Any], message: str) -> None:
    leader = leader_with_each_state(1)
    [failure] = leader.request(Calls("queue", "jobs.delete", [json.dumps(arguments)]))
    assert message in failure.message
    assert len(stored(leader).jobs) == 4


def test_empty_table_has_nothing_to_change() -> None:
    assert run(Harness(Queue), "retry", state="failed") == (0, 0)


@pytest.mark.parametrize("ending", [Ending.FAILED, Ending.NO_SPACE, Ending.LOST])
@pytest.mark.parametrize("selection", [{"state": "scheduled"}, {}], ids=["state", "all"])
def test_only_jobs_whose_attempt_fails_meanwhile_are_spared(
    selection: dict[str, str], ending: Ending
) -> None:
    leader = Harness(queue_with(backoff=600))
    leader.call("add", list(range(6)))
    join(leader, slots=3)
    leader.time += 1
    report_all(leader, ending)  # the other three jobs start
    results = steps(leader, "delete", **selection)
    next(results)
    report_all(leader, ending)
    *_, last = results
    assert (last["changed"], list(stored(leader).jobs)) == (3, [3, 4, 5])


def test_delay_of_a_new_job_is_not_taken_for_a_backoff() -> None:
    leader = Harness(queue_with(backoff=2))
    leader.call("jobs.pause")
    leader.call("add", [1, 2, 3], "", 0, 1.9)
    assert run(leader, "delete", state="scheduled") == (3, 3)


def test_job_that_is_postponed_meanwhile_is_spared() -> None:
    class Postponing(Queue, name="queue"):
        @tercet.command
        def postpone(self, key: int) -> None:
            with scheduler_of(self.jobs) as scheduler:
                scheduler.own_attempt = scheduler.rows.jobs[key].attempt
                commands.postpone(scheduler, key, 3600)

    leader = Harness(Postponing)
    leader.call("add", [1, 2])
    join(leader, slots=2)
    leader.call("postpone", 1)
    results = steps(leader, "delete", state="scheduled")
    next(results)
    leader.call("postpone", 2)
    *_, last = results
    assert (last["changed"], list(stored(leader).jobs)) == (1, [2])


def test_periodic_job_whose_retry_waits_only_for_its_next_run_is_spared() -> None:
    class Reports(tercet.StateMachine, name="queue"):
        jobs: tercet.JobTable[str, float] = tercet.job_options(backoff=600, periodic={"a": 100, "b": 100})

    leader = Harness(Reports)
    advance(leader, 100)
    join(leader, slots=1)
    report_all(leader, Ending.FAILED)  # the other job starts
    [running] = keys_in(leader, "running")
    results = steps(leader, "delete", state="scheduled")
    next(results)
    report_all(leader, Ending.FAILED)
    *_, last = results
    assert (last["changed"], keys_in(leader, "scheduled")) == (1, [running])
