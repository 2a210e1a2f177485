"""``JobTable`` in unit tests, and its errors."""

from __future__ import annotations

from datetime import datetime
from typing import Any
from zoneinfo import ZoneInfo

import pytest

import tercet

from tests.support.net.statemachine.jobs import Euros, Price, Queue


def test_job_is_delayed_retried_failed_and_finished_without_a_cluster() -> None:
    queue = Queue()
    jobs = queue.jobs
    queue.add([1], "tea", delay=10)
    for _ in range(3):
        assert jobs.start_attempt() is None
        queue.advance_time(10)
        assert jobs.start_attempt() == 1
        jobs.fail_attempt(1, "no address")
    assert jobs.status(1) == tercet.JobStatus("failed", 3, "test", "no address", 30, 0, "", "")
    for _ in range(2):
        queue.advance_time(1)
        jobs.fail(1, "again")
    assert queue.given_up == list(jobs.failed()) == [1]
    jobs.retry(1)
    assert jobs.start_attempt() == 1
    jobs.finish_attempt(1)
    assert not jobs


def test_existing_key_is_rejected() -> None:
    queue = Queue()
    queue.add([1], "old")
    with pytest.raises(tercet.Rejected, match="already exists"):
        queue.add([2, 1], "new")
    assert queue.jobs == {1: "old"}


def test_only_its_attempt_changes_a_running_value() -> None:
    shop = Euros()
    shop.add([1, 2])
    shop.increase(1, 10)
    assert [shop.jobs.start_attempt(), shop.jobs.start_attempt()] == [1, 2]
    shop.increase(1, 0)
    with pytest.raises(tercet.Rejected, match="is running"):
        shop.increase(1, 5)
    with shop.jobs.holding(1):
        shop.increase(1, 100)
        with pytest.raises(tercet.Rejected, match="is running"):
            shop.increase(2, 5)
    assert shop.jobs == {1: Price(111), 2: Price(2)}


@pytest.mark.parametrize(("limit", "expected"), [(0, [None, None]), (1, [None, 1]), (2, [2, 1])])
@pytest.mark.parametrize("is_retry", [False, True])
def test_group_limit_decides_whether_a_job_overtakes(limit: int, expected: list[int], is_retry: bool) -> None:
    queue = Queue()
    queue.add([1], group="g", label="gpu")
    queue.add([2], group="g")
    if is_retry:
        queue.jobs.start_attempt(labels=["gpu"])
        queue.jobs.fail_attempt(1, "")
    queue.jobs.set_group_limit("g", limit)
    first = queue.jobs.start_attempt()
    queue.advance_time(2)
    assert [first, queue.jobs.start_attempt(labels=["gpu"])] == expected


def test_group_takes_32_labels_of_the_greatest_length() -> None:
    jobs = Queue().jobs
    for key in range(32):
        jobs.add(key, "", group="g" * 80, label=f"{key:80}")
    with pytest.raises(ValueError, match="at most 32 labels"):
        jobs.add(32, "", group="g" * 80)


@pytest.mark.parametrize(
    ("annotation", "assigned", "message"),
    [
        (tercet.JobTable, ..., "with its key and value"),
        (tercet.Table[int, str], tercet.job_options(), "declare a job table"),
        (tercet.JobTable[int, str], {}, "assign nothing"),
        (tercet.JobTable[int, str], tercet.job_options(on_failure="status"), "must name a method"),
        (tercet.JobTable[int, str], tercet.job_options(on_failure="finish"), "only a key"),
        (tercet.JobTable[str, str], tercet.job_options(on_failure="cancel"), "key is declared as int"),
    ],
)
def test_bad_declaration_fails_the_class(annotation: Any, assigned: Any, message: str) -> None:
    with pytest.raises(TypeError, match=message):
        type("Bad", (Queue,), {"__annotations__": {"more": annotation}, "more": assigned})


def test_methods_for_unit_tests_need_an_attempt_and_are_rejected_in_a_command() -> None:
    class Cheating(Queue):
        @tercet.command
        def cheat(self, method: str, arguments: list[Any]) -> None:
            getattr(self.jobs, method)(*arguments)

    queue = Cheating()
    queue.add([1, 2])
    queue.jobs.start_attempt()
    for method, arguments in (("start_attempt", []), ("finish_attempt", [1]), ("fail_attempt", [1, ""])):
        with pytest.raises(TypeError):
            queue.cheat(method, arguments)
    with pytest.raises(KeyError, match="has no attempt"):
        queue.jobs.finish_attempt(2)
    with pytest.raises(KeyError, match="is not running"), queue.jobs.holding(2):
        pass
    with pytest.raises(KeyError, match="create one with add"):
        queue.jobs[3] = ""
    with pytest.raises(TypeError, match="cannot be assigned"):
        queue.jobs = {}  # type: ignore[assignment]
    assert queue.counts().items() >= {"running": 1, "ready": 1}.items()


def test_held_applies_only_in_its_block_and_to_its_table() -> None:
    class Twins(Queue):
        others: tercet.JobTable[int, str]

    queue = Twins()
    for table in (queue.jobs, queue.others):  # both attempts get the same worker and token
        table.add(1, "old")
        table.start_attempt()
    with queue.jobs.holding(1):
        with queue.others.holding(1), pytest.raises(tercet.Rejected, match="is running"):
            queue.change(1, "other table")
        queue.change(1, "own")
    with pytest.raises(tercet.Rejected, match="is running"):
        queue.change(1, "after the block")
    assert queue.jobs == {1: "own"}


def test_outdated_value_of_an_attempt_stays_in_its_table() -> None:
    class Twins(Queue):
        others: tercet.JobTable[int, str]

        @tercet.command
        def hand_over(self) -> tuple[str, str]:
            self.jobs.postpone(1, 0)
            other = self.others[1]
            del self.others[1]
            self.jobs.fail(2, "")
            return self.jobs[1], other

    queue = Twins()
    queue.add([1, 2], "old")
    queue.others.add(1, "other")
    queue.jobs.start_attempt()
    queue.jobs.add_or_update(1, "new")
    with queue.jobs.holding(1):
        assert queue.hand_over() == ("old", "other")


def test_keys_have_the_ranges_of_a_table() -> None:
    queue = Queue()
    queue.add([3, 1, 4, 2])
    assert list(queue.jobs.keys()) == [1, 2, 3, 4]
    assert list(queue.jobs.keys(start=2, stop=4, reverse=True)) == [3, 2]


def test_key_in_a_local_time_passes_through_every_state() -> None:
    key = datetime(2030, 1, 1, tzinfo=ZoneInfo("Europe/Berlin"))

    class Alarms(tercet.StateMachine):
        jobs: tercet.JobTable[datetime, int] = tercet.job_options(on_failure="note")
        failed_keys: list[datetime]

        @tercet.command
        def act(self, method: str, arguments: list[Any], options: dict[str, int]) -> None:
            getattr(self.jobs, method)(key, *arguments, **options)

        @tercet.command
        def note(self, key: datetime) -> None:
            self.failed_keys.append(key)

    alarms = Alarms()
    alarms.act("add", [1], {"delay": 9})
    alarms.act("add_or_update", [2], {"delay": 5})
    alarms.act("retry", [], {})
    for method, arguments in (("postpone", [1]), ("discard", []), ("fail", ["broken"])):
        assert alarms.jobs.start_attempt() == key
        if method == "discard":
            alarms.act("add_or_update", [3], {})
        with alarms.jobs.holding(key):
            alarms.act(method, arguments, {})
        alarms.advance_time(1)
    assert (alarms.failed_keys, alarms.jobs[key]) == ([key], 3)
