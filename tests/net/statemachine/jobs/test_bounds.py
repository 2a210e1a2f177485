"""The work of a dispatch and the size of a job table are bounded, and later entries do the rest."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

import tercet
from tercet.core.group import Group
from tercet.net.statemachine.calls.requests import Calls
from tercet.net.statemachine.calls.transaction import Outcome, Transaction
from tercet.net.statemachine.evaluator.job_runner import Dispatch
from tercet.net.statemachine.jobs.options import LABELS_MAX, STEPS_MAX
from tercet.net.statemachine.jobs.rows import WorkerRow
from tercet.net.statemachine.jobs.scheduler import Ending
from tercet.net.statemachine.rows.table import ItemCodec

from tests.support.net.statemachine.harness import Harness
from tests.support.net.statemachine.job_leader import advance, join, lose, queue_with, report_all, stored
from tests.support.net.statemachine.jobs import Queue
from tests.support.plugins.tiers import nightly

MANY = STEPS_MAX + 2


def tenants_with(**options: Any) -> Any:
    class Tenants(Queue, name="queue"):
        jobs: tercet.JobTable[int, str] = tercet.job_options(**options)

        @tercet.command
        def add_groups(self, first: int, count: int, size: int = 1) -> None:
            for number in range(first * size, (first + count) * size):
                self.jobs.add(number, "", group=f"{number // size:05}")

        @tercet.command
        def fail(self, keys: list[int]) -> None:
            for key in keys:
                self.jobs.fail(key, "broken")

    return Tenants


def is_due(leader: Harness) -> bool:
    return leader.evaluator.next_due is not None and leader.evaluator.next_due <= leader.time


def progress(leader: Harness, state: str) -> list[int]:
    """Run the entries that are due. Return the number of the jobs in a state, now and after each."""
    counts = [stored(leader).counts()[state]]
    while is_due(leader):
        leader.run()
        counts.append(stored(leader).counts()[state])
        assert len(counts) < 10
    return counts


def test_each_phase_of_a_dispatch_is_bounded_and_the_next_continues() -> None:
    leader = Harness(Queue)
    leader.call("add", list(range(MANY)))
    join(leader, slots=MANY)
    assert progress(leader, "running") == [STEPS_MAX, MANY]
    lose(leader, 1)
    assert stored(leader).counts()["scheduled"] == STEPS_MAX and is_due(leader)
    lose(leader, 1)
    assert progress(leader, "scheduled") == [MANY]
    advance(leader, 2)
    assert progress(leader, "ready") == [STEPS_MAX, MANY]


def test_worker_that_leaves_with_many_attempts_uses_none_and_gets_no_further_job() -> None:
    leader = Harness(queue_with(max_attempts=1))
    leader.call("add", list(range(MANY)))
    join(leader, slots=MANY)
    leader.run()
    leader.call("jobs.report", 1, MANY, [], True)
    table = stored(leader)
    assert (table.status(0, leader.evaluator.time).waits_for, table.takers(0)) == ("worker", [])
    assert progress(leader, "ready") == [STEPS_MAX, MANY]
    assert not stored(leader).workers


def test_rates_release_many_groups_in_bounded_steps() -> None:
    leader = Harness(tenants_with(group_rate=1, group_limit=2))
    leader.call("add_groups", 0, MANY, 2)
    join(leader, slots=2 * MANY)
    assert progress(leader, "running") == [STEPS_MAX, MANY]
    leader.call("jobs.report", 1, 0, [], False)
    advance(leader, 1)
    assert len(stored(leader).throttled) == MANY - STEPS_MAX
    join(leader, slots=2 * MANY)
    assert progress(leader, "running")[-1] == 2 * MANY


def test_many_groups_continue_after_their_on_failure() -> None:
    leader = Harness(tenants_with(on_failure="give_up"))
    leader.call("add_groups", 0, MANY, 2)
    leader.call("fail", list(range(0, 2 * MANY, 2)))
    assert progress(leader, "ready")[-1] == MANY
    assert {stored(leader).obstacle(key, leader.evaluator.time).waits_for for key in (1, 2 * MANY - 1)} == {
        "worker"
    }
    assert not stored(leader).awaited
    join(leader, slots=MANY)
    assert progress(leader, "running") == [STEPS_MAX, MANY]


def test_higher_default_limit_reaches_all_groups_in_bounded_steps() -> None:
    leader = Harness(tenants_with())
    leader.call("add_groups", 0, MANY, 2)
    join(leader, slots=2 * MANY)
    leader.run()
    leader.call("jobs.report", 1, 0, [], False)
    assert not leader.deploy(tenants_with(group_limit=2))
    assert len(stored(leader).offers) == STEPS_MAX and is_due(leader)
    join(leader, slots=2 * MANY)
    assert progress(leader, "running") == [MANY + STEPS_MAX, 2 * MANY]


def test_lower_default_limit_applies_to_a_group_that_the_deployment_has_not_reached() -> None:
    leader = Harness(tenants_with(group_limit=2))
    join(leader)
    leader.call("add", [-1, -2], "", 1, 0, "last")
    leader.call("add_groups", 0, MANY)
    leader.call("jobs.pause")
    join(leader, slots=2)
    leader.definition = Harness(tenants_with(group_limit=1)).definition
    leader.restart()
    leader.evaluator.next_due = None  # so the first dispatch follows the next call
    leader.call("jobs.resume")
    assert sorted(stored(leader).keys_in("running")) == [-1, 0]


def test_only_the_last_hundred_failed_nodes_are_remembered() -> None:
    leader = Harness(queue_with(max_attempts=200, backoff=0))
    leader.call("add", [1])
    for lease in reversed(range(1, 103)):
        join(leader, worker=lease)
        leader.time += 1
        lose(leader, lease)
    for node, failures in (("n101", 0), ("n100", 1), ("n1", 1)):
        join(leader, worker=int(node[1:]))
        assert stored(leader).workers[int(node[1:])].failures == failures


def test_jobs_without_a_group_keep_the_turns_of_the_latest_labels() -> None:
    jobs = queue_with(fair=True)().jobs
    labels = [str(number) for number in reversed(range(LABELS_MAX + 1))]
    for key, label in enumerate(labels):
        jobs.add(key, "", label=label)
    jobs.add(100, "", label=labels[1])
    jobs.add(101, "", label=labels[0])
    jobs.add(102, "", label="new")
    assert [jobs.start_attempt(labels=[label]) for label in labels] == list(range(LABELS_MAX + 1))
    assert jobs.start_attempt(labels=[*labels[:2], "new"]) == 101


def test_backoff_does_not_overflow_after_many_attempts() -> None:
    jobs = queue_with(max_attempts=2000, backoff=0)().jobs
    jobs.add(1, "")
    for _ in range(1100):
        assert jobs.start_attempt() == 1
        jobs.fail_attempt(1, "")


def test_search_for_unserved_labels_is_bounded() -> None:
    class Labeled(Queue, name="queue"):
        @tercet.command
        def add_labels(self, count: int) -> None:
            for key in range(count):
                self.jobs.add(key, "", label=f"{key:03}")

    leader = Harness(Labeled)
    leader.call("add_labels", 300)
    assert stored(leader).unserved_labels() == [f"{key:03}" for key in range(256)]


def test_backlog_has_about_two_rows_for_each_job() -> None:
    leader = Harness(Queue)
    leader.call("add", list(range(500)))
    assert sum(map(len, leader.state().values())) < 2.1 * 500


class Pages(Queue, name="queue"):
    @tercet.command
    def save(self, keys: list[int], size: int) -> None:
        for key in keys:
            self.jobs.add_or_update(key, "x" * size, group=f"{key:080}")


@pytest.mark.parametrize("slots", [0, 1])
def test_limit_on_writes_counts_only_the_value_whether_or_not_its_job_runs(slots: int) -> None:
    leader = Harness(Pages, writes_max=20_000)
    join(leader, slots)
    for size in (19_980, 19_981, 19_982):
        assert leader.call("save", [1], size) is None
    message = leader.call("save", [1], 20_000).message
    assert "writes 20,013 bytes" in message and "only the name of a large input" in message


def test_copies_for_running_attempts_have_a_limit_of_their_own() -> None:
    leader = Harness(Pages)
    join(leader, slots=11)
    for key in range(11):
        leader.call("save", [key], 1_000_000)
    assert "change the jobs in several commands" in leader.call("save", list(range(11)), 1).message
    assert leader.call("save", list(range(10)), 1) is None


def test_report_is_not_subject_to_the_limit_on_writes() -> None:
    leader = Harness(queue_with(max_attempts=1, on_failure="give_up"))
    leader.call("add", list(range(STEPS_MAX)))
    join(leader, slots=STEPS_MAX)
    leader.evaluator._entry.writes_max = 1000
    report_all(leader, Ending.FAILED)
    assert len(stored(leader).failed) == STEPS_MAX


def test_only_calls_that_run_user_code_have_a_time_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    leader = Harness(Queue)
    run = Transaction.run
    is_limited = {}

    def recording(call: Transaction) -> Outcome:
        is_limited[call.name.removeprefix("queue.")] = call.is_limited
        return run(call)

    monkeypatch.setattr(Transaction, "run", recording)
    join(leader)
    leader.call("add", [1])
    leader.call("jobs.fetch", 1, [], leader.definition.job_formats["jobs"].shape, False)
    report_all(leader)
    assert is_limited == {
        "add": True,
        "jobs.fetch": True,
        "jobs.join": False,
        "jobs.report": False,
        "jobs": False,
    }


@pytest.mark.parametrize("has_labels", [False, True])
def test_dispatch_examines_each_worker_a_bounded_number_of_times(
    has_labels: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    reads = []

    def counted(worker: WorkerRow, name: str) -> Any:
        reads[-1] += 1
        return object.__getattribute__(worker, name)

    for workers in (20, 80):
        leader = Harness(queue_with(backoff=0))
        leader.call("add", list(range(10)))
        join(leader, slots=10, worker=1000)
        leader.call("jobs.pause")
        report_all(leader, Ending.FAILED, worker=1000)
        joins = [json.dumps([lease, f"n{lease}", 1, [str(lease)] * has_labels]) for lease in range(workers)]
        leader.request(Calls("queue", "jobs.join", joins))
        reads.append(0)
        with monkeypatch.context() as patch:
            patch.setattr(WorkerRow, "__getattribute__", counted, raising=False)
            leader.call("jobs.resume")
        assert len(stored(leader).attempts) == 10
    assert 0 < reads[1] <= 5 * reads[0]


def test_dispatch_does_not_read_the_backlog(monkeypatch: pytest.MonkeyPatch) -> None:
    leader = Harness(Queue)
    leader.call("add", list(range(1000, 1100)), "", 9, 0, "", "gpu")
    for group in range(60):
        leader.call("add", [2 * group, 2 * group + 1], "", 0, 0, str(group))
    reads = []
    decode = ItemCodec.decode_value

    def counting(codec: ItemCodec, key: bytes, row: bytes) -> Any:
        reads.append(key)
        return decode(codec, key, row)

    monkeypatch.setattr(ItemCodec, "decode_value", counting)
    join(leader, slots=2)
    assert len(reads) < 25 and list(stored(leader).keys_in("running")) == [0, 2]


@pytest.mark.costly
@pytest.mark.parametrize("declared", [nightly({}), {"fair": True, "rate": 10_000, "group_rate": 0.001}])
def test_dispatch_accesses_as_many_rows_with_100_and_10000_groups(
    declared: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    get = Group.get
    scan = Group.scan
    execute = Dispatch.execute
    accesses = []
    counts = []

    def counted_get(rows: Group, key: bytes, *default: Any) -> Any:
        accesses.append(key)
        return get(rows, key, *default)

    def counted_scan(rows: Group, *bounds: Any) -> Iterator[Any]:
        for item in scan(rows, *bounds):
            accesses.append(item[0])
            yield item

    def counted_dispatch(dispatch: Dispatch) -> Outcome:
        accesses.clear()
        outcome = execute(dispatch)
        counts.append(len(accesses) + len(outcome.writes))
        return outcome

    for groups in (100, 10_000):
        leader = Harness(tenants_with(**declared), writes_max=1 << 30)
        for first in range(0, groups, 100):
            leader.call("add_groups", first, 100)
        # A tenth of the groups is busy, and with a rate also throttled. The others have offers.
        join(leader, slots=groups // 10)
        for _ in range(8):
            leader.run()
        assert len(stored(leader).attempts) == groups // 10
        leader.call("jobs.report", 1, 0, [], False)
        leader.time += 1
        leader.run()
        with monkeypatch.context() as patch:
            patch.setattr(Group, "get", counted_get)
            patch.setattr(Group, "scan", counted_scan)
            patch.setattr(Dispatch, "execute", counted_dispatch)
            join(leader, slots=4, worker=2)
        assert stored(leader).workers[2].busy == 4
    [with_few, with_many] = counts
    assert 0 < with_few == with_many
