"""The limits of the options of a job table, and of the arguments of its methods."""

from __future__ import annotations

from contextlib import nullcontext
from datetime import UTC, date, datetime, timedelta
from enum import Enum
from math import inf, nan
from sys import float_info
from typing import Any
from uuid import UUID

import pytest

import tercet
from tercet.net.statemachine.admin.preview import preview
from tercet.net.statemachine.calls.requests import Calls
from tercet.net.statemachine.errors import Failure
from tercet.net.statemachine.jobs.scheduler import Ending
from tercet.net.values.codec import encode

from tests.support.net.statemachine.harness import Harness
from tests.support.net.statemachine.job_leader import join, queue_with, report_all, stored
from tests.support.net.statemachine.jobs import Queue

NAMES = (["", "é" * 40], [7, "é" * 40 + "x", "a\0", "\udc80"])
RATES = ([None, 1e-9, 100_000], [0, -1, 9e-10, 100_001, nan, "5", True])
#: The accepted and the rejected values of each.
OPTIONS: dict[str, tuple[list[Any], list[Any]]] = {
    "max_attempts": ([1, 2**63 - 1], [0, 1.5, 2**63]),
    "backoff": ([0, 0.5], [-1, nan, inf, 10**400, "1"]),
    "max_backoff": ([1], [0.5, 10**400]),
    "max_postponements": ([0], [-1]),
    "group_limit": ([1], [0]),
    "ordered": ([False], [None]),
    "fair": ([True], [1]),
    "rate": RATES,
    "group_rate": RATES,
    "on_failure": ([""], [print]),
    "formerly": ([""], [None]),
    "time_zone": (["Europe/Berlin"], ["Mars/Olympus", "Europe", "", None]),
    "periodic": (
        [{"a": 1}, dict.fromkeys(map(str, range(32)), 60)],
        [["purge"], {1: 60}, {"a": 0.5}, {"a": True},
         {"a": 10**400}, {"a": timedelta(hours=1)}, {"a": "61 * * * *"},
         {"a": "@reboot"}, {"a": "0 0 30 2 *"}, {"a": "0 0 */20 * 1L"},
         dict.fromkeys(map(str, range(33)), 60)],
    ),
}  # fmt: skip
JOB_ARGUMENTS: dict[str, tuple[list[Any], list[Any]]] = {
    "priority": ([2**63 - 1, 1 - 2**63, True], [0.5, 2**63, -(2**63)]),
    "delay": ([-1], [inf, -inf, 10**400, "1"]),
    "group": NAMES,
    "label": NAMES,
}
#: A method of ``JobTable`` and its other arguments, then the argument in question and its values.
METHODS: list[tuple[str, dict[str, Any], str, tuple[list[Any], list[Any]]]] = [
    *((method, {"key": 2, "value": ""}, *item)
      for method in ("add", "add_or_update") for item in JOB_ARGUMENTS.items()),
    ("postpone", {"key": 1}, "delay", JOB_ARGUMENTS["delay"]),
    ("fail", {"key": 1}, "error", ([""], [None])),
    ("fail_attempt", {"key": 1}, "error", ([""], [None])),
    ("pause", {}, "group", NAMES),
    ("resume", {}, "group", NAMES),
    ("set_group_limit", {"limit": 1}, "group", (["g"], ["", *NAMES[1]])),
    ("set_group_limit", {"group": "g"}, "limit", ([None, 0, True], [-1, 0.5])),
    ("set_group_rate", {"rate": 1}, "group", (["g"], ["", *NAMES[1]])),
    ("set_group_rate", {"group": "g"}, "rate", RATES),
    ("start_attempt", {}, "labels", ([["x"] * 32], ["gpu", 7, ["x"] * 33, [7]])),
]  # fmt: skip
JOIN = {"worker": 1, "node": "n", "slots": 1, "labels": []}
REPORT = {"worker": 1, "slots": 1, "reports": [], "is_last": False}
FETCH = {"worker": 1, "tokens": [], "shape": "", "is_strict": False}
UNKNOWN_ATTEMPT = (1, Ending.FAILED, "")
#: The same for the methods that a worker calls, with one accepted and one rejected value.
WORKER_METHODS: list[tuple[str, dict[str, Any], str, Any, Any]] = [
    ("join", JOIN, "node", "n" * 80, "n" * 81),
    ("join", JOIN, "slots", 0, -1),
    ("join", JOIN, "slots", 1000, 1001),
    ("join", JOIN, "labels", ["x"] * 32, ["x"] * 33),
    ("report", REPORT, "slots", 0, -1),
    ("report", REPORT, "slots", 1000, 1001),
    ("report", REPORT, "reports", [UNKNOWN_ATTEMPT] * 128, [UNKNOWN_ATTEMPT] * 129),
    ("fetch", FETCH, "tokens", [1] * 1000, [1] * 1001),
]


@pytest.mark.parametrize("option", OPTIONS)
def test_bad_option_is_named(option: str) -> None:
    accepted, rejected = OPTIONS[option]
    for value in accepted:
        tercet.job_options(**{option: value})
    for value in rejected:
        with pytest.raises((TypeError, ValueError), match=rf"{option}\S* must"):
            tercet.job_options(**{option: value})


def test_defaults_are_the_documented_ones() -> None:
    assert tercet.job_options() == tercet.job_options(
        max_attempts=20,
        backoff=1,
        max_backoff=600,
        max_postponements=1000,
        group_limit=1,
        ordered=True,
        fair=False,
    )


def test_periodic_jobs_need_their_types() -> None:
    with pytest.raises(TypeError, match=r"JobTable\[str, float\]"):
        queue_with(periodic={"purge": 60})


@pytest.mark.parametrize(
    ("method", "others", "name", "values"), METHODS, ids=[f"{row[0]}-{row[2]}" for row in METHODS]
)
def test_bad_argument_is_named_and_changes_nothing(
    method: str, others: dict[str, Any], name: str, values: tuple[list[Any], list[Any]]
) -> None:
    accepted, rejected = values
    for value in accepted:
        queue = Queue()
        queue.add([1])
        queue.jobs.start_attempt()
        for bad_value in rejected:
            with pytest.raises((TypeError, ValueError), match=name.removesuffix("s")):
                getattr(queue.jobs, method)(**others, **{name: bad_value})
        assert {key: queue.status(key).state for key in queue.jobs} == {1: "running"}
        with pytest.raises(tercet.Rejected, match="held") if method == "postpone" else nullcontext():
            getattr(queue.jobs, method)(**others, **{name: value})
        assert queue.counts()["jobs"] == len(queue.jobs)  # the rows can be stored and read


@pytest.mark.parametrize(
    ("method", "others", "name", "accepted", "rejected"),
    WORKER_METHODS,
    ids=[row[2] for row in WORKER_METHODS],
)
def test_bad_argument_of_a_worker_is_named(
    method: str, others: dict[str, Any], name: str, accepted: Any, rejected: Any
) -> None:
    leader = Harness(Queue)
    if method == "fetch":
        others = others | {"shape": leader.definition.job_formats["jobs"].shape}
    assert f"{name} must" in leader.call(f"jobs.{method}", *(others | {name: rejected}).values()).message
    assert not isinstance(leader.call(f"jobs.{method}", *(others | {name: accepted}).values()), Failure)


class Seconds(float):
    """Like a NumPy float, it keeps its class in a sum, and cannot be encoded."""

    def __add__(self, other: float) -> Seconds:
        return Seconds(float(self) + other)

    __radd__ = __add__


class Text(str):
    __slots__ = ()


@pytest.mark.parametrize(
    "declared",
    [
        {"group_limit": True},
        {"backoff": float_info.max, "max_backoff": float_info.max},
        {"backoff": 10**300, "max_backoff": 10**308},
        {"max_attempts": True, "on_failure": Text("give_up")},
        {"rate": Seconds(1e-9), "group_rate": 1},
    ],
)
def test_accepted_options_and_arguments_work_in_later_steps(declared: dict[str, Any]) -> None:
    class Odd(queue_with(**declared), name="queue"):  # type: ignore[misc]
        @tercet.command
        def fill(self) -> None:
            self.jobs.add(1, "", priority=True, delay=Seconds(0), group=Text("g"), label=Text(""))
            self.jobs.add(2, "", delay=Seconds(float_info.max))
            self.jobs.add_or_update(3, "", delay=10**300)

    leader = Harness(Odd)
    join(leader)
    assert leader.call("fill") is None
    assert report_all(leader, Ending.FAILED) == 1
    for key in (1, 2, 3):
        assert leader.call("status", key)["since"] > 0


class Color(Enum):
    RED = "red"


@pytest.mark.parametrize(
    ("key_type", "accepted", "rejected"),
    [
        (float, [-0.0, 5e-324, float_info.max, 2**60], [inf, -inf, nan]),
        (tuple[str, float], [("\0", 0.1)], [("a", inf)]),
        (tuple[float, ...], [(), (1.0, 2.0)], [(1.0, -inf)]),
        (int, [-(2**63), 2**64 - 1, True], [2**64]),
        (bytes, [b"", b"\0\xff"], []),
        (datetime, [datetime.min.replace(tzinfo=UTC), datetime.max.replace(tzinfo=UTC)], []),
        (tuple[Color, date, UUID, bool], [(Color.RED, date.max, UUID(int=1), True)], []),
    ],
)
def test_operator_can_name_every_accepted_key(
    key_type: Any, accepted: list[Any], rejected: list[Any]
) -> None:
    class Keyed(tercet.StateMachine):
        jobs: tercet.JobTable[Any, None]
        __annotations__["jobs"] = tercet.JobTable[key_type, None]

        @tercet.command
        def fill(self) -> None:
            for key in accepted:
                self.jobs.add(key, None)
            for key in rejected:
                for add in (self.jobs.add, self.jobs.add_or_update):
                    with pytest.raises(ValueError, match=r"cannot be (a|the) key"):
                        add(key, None)

    leader = Harness(Keyed)
    assert leader.call("fill") is None
    listed = [f"[{preview(encode(key)).json}]" for key in stored(leader).jobs]
    assert leader.request(Calls("keyed", "jobs.delete", listed)) == [None] * len(accepted)


def test_error_is_shortened_and_made_storable() -> None:
    queue = Queue()
    queue.add([1])
    queue.jobs.fail(1, "\udc80" + "x" * 300)
    assert queue.status(1).error == "?" + "x" * 299

    leader = Harness(Queue)
    join(leader)
    leader.call("add", [1])
    for letter in "xy":
        report_all(leader, Ending.STOPPED, letter * 301)
        assert stored(leader).status(1, leader.evaluator.time).error == letter * 300
