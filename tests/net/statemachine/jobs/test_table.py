"""``JobTable`` in unit tests, and its errors."""

from __future__ import annotations

from math import inf, nan
from typing import Any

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


@pytest.mark.parametrize(
    ("option", "value"),
    [("max_attempts", 0), ("max_attempts", 1.5), ("backoff", nan), ("backoff", -1), ("max_backoff", 0.5),
     ("group_limit", 0), ("on_failure", print)],
)  # fmt: skip
def test_bad_table_option_is_named(option: str, value: Any) -> None:
    with pytest.raises((TypeError, ValueError), match=f"{option} must"):
        tercet.job_options(**{option: value})


@pytest.mark.parametrize(
    ("option", "value"),
    [
        ("priority", 0.5),
        ("priority", 2**63),
        ("delay", inf),
        ("delay", "1"),
        ("group", 7),
        ("label", "x" * 81),
    ],
)
def test_bad_job_option_is_named_and_changes_nothing(option: str, value: Any) -> None:
    queue = Queue()
    with pytest.raises((TypeError, ValueError), match=f"{option} must"):
        queue.jobs.add(1, "", **{option: value})
    assert not queue.jobs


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
