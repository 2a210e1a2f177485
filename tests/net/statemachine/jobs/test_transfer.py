"""Whether a worker with another class gets the jobs of the active class."""

from __future__ import annotations

from dataclasses import make_dataclass
from enum import IntEnum, IntFlag
from typing import Any, NamedTuple

import msgspec
import pytest

import tercet
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.statemachine.jobs.methods import FETCH_BYTES
from tercet.net.statemachine.jobs.transfer import JobFormat, why_unreadable
from tercet.net.values.shape import shape_of

from tests.support.net.statemachine.harness import Harness
from tests.support.net.statemachine.job_leader import join, stored
from tests.support.net.statemachine.jobs import Queue
from tests.support.net.statemachine.releases import release

TWO: Any = IntEnum("Action", "A B")
THREE: Any = IntEnum("Action", "A B C")
SWAPPED: Any = IntEnum("Action", "B A")
TWO_BITS: Any = IntFlag("Action", "A B")
THREE_BITS: Any = IntFlag("Action", "A B C")
SHORT: Any = make_dataclass("Order", [("amount", int)])
LONG: Any = make_dataclass("Order", [("amount", int), ("tax", int, 0)])


@pytest.mark.parametrize(
    ("active", "worker", "reads"),
    [
        (int, int, "always"),
        (str, int, "never"),
        (TWO, THREE, "always"),
        (THREE, TWO, "until a job fails to decode"),
        (list[THREE | None], list[TWO | None], "until a job fails to decode"),
        (THREE | float, TWO | float, "until a job fails to decode"),
        (TWO | float, float, "never"),  # a member would become a float
        (SHORT, make_dataclass("Order", [("amount", int), ("tax", int)]), "never"),
        (TWO | float, TWO | float, "always"),
        (THREE_BITS, TWO_BITS, "until a job fails to decode"),
        (TWO, SWAPPED, "never"),
        (SHORT, LONG, "always"),
        (LONG, SHORT, "until a job fails to decode"),
    ],
)
def test_worker_reads_only_values_that_it_cannot_misread(active: Any, worker: Any, reads: str) -> None:
    shapes = JobFormat(int, active).shape, JobFormat(int, worker).shape
    problems = [bool(why_unreadable(*shapes, is_strict=is_strict)) for is_strict in (False, True)]
    assert problems == [reads == "never", reads != "always"]


@pytest.mark.parametrize(("tax", "expected"), [(0, (1, SHORT(5))), (2, None)])
def test_job_with_an_attribute_that_the_worker_lacks_is_sent_empty(tax: int, expected: object) -> None:
    active = JobFormat(int, LONG)
    worker = JobFormat(int, SHORT)
    data = active.encode_for(worker.shape, (1, LONG(5, tax)))
    assert (worker.codec.decode(data) if data else None) == expected
    assert active.codec.decode(worker.encode_for(active.shape, (1, SHORT(5)))) == (1, LONG(5))


@pytest.mark.parametrize(("key", "value"), [(str, str), (int, int)])
def test_fetch_returns_no_job_to_a_worker_with_other_types(key: type, value: type) -> None:
    leader = Harness(Queue)
    join(leader)
    leader.call("add", [1])
    [(_, token)] = stored(leader).attempts
    problem, attempts, late = leader.call("jobs.fetch", 1, [token], JobFormat(key, value).shape, False)
    assert "differs" in problem and not attempts and not late


@pytest.mark.parametrize(("size", "count"), [(10, 5), (FETCH_BYTES // 2, 2), (2 * FETCH_BYTES, 1)])
def test_fetch_returns_a_prefix_that_is_bounded_in_bytes(size: int, count: int) -> None:
    leader = Harness(Queue)
    join(leader, slots=5)
    leader.call("add", list(range(5)), "x" * size)
    tokens = [token for _, token in stored(leader).attempts]
    shape = leader.definition.job_formats["jobs"].shape
    problem, attempts, _late = leader.call("jobs.fetch", 1, tokens, shape, False)
    assert (problem, [token for token, _, _ in attempts]) == ("", tokens[:count])


@pytest.mark.parametrize("shape", ["", "[]", '{"kind": "tuple"}'])
def test_fetch_rejects_a_malformed_shape(shape: str) -> None:
    assert "shape must describe" in Harness(Queue).call("jobs.fetch", 1, [], shape, False).message


class Short(NamedTuple):
    amount: int


class Long(NamedTuple):
    amount: int
    tax: int = 0


def test_worker_gets_a_named_tuple_without_a_default_that_it_lacks() -> None:
    worker = JobFormat(int, Short)
    assert worker.codec.decode(JobFormat(int, Long).encode_for(worker.shape, (1, Long(5)))) == (1, Short(5))


def test_only_a_job_with_a_flag_that_the_worker_lacks_is_sent_empty() -> None:
    active = JobFormat(int, THREE_BITS | None)
    worker = JobFormat(int, TWO_BITS | None)
    sent = [bool(active.encode_for(worker.shape, (1, THREE_BITS(bits)))) for bits in (3, 5, 8)]
    assert sent == [True, False, True]


def test_worker_gets_no_periodic_job_that_its_class_lacks() -> None:
    active = JobFormat(str, float, ["bill", "sync"])
    worker = JobFormat(str, float, ["sync"])
    sent = [bool(active.encode_for(worker.shape, (key, 0.0))) for key in ("bill", "sync", "added by hand")]
    assert sent == [False, True, True]
    assert not why_unreadable(active.shape, worker.shape, is_strict=False)
    assert "lacks the periodic job 'bill'" in why_unreadable(active.shape, worker.shape, is_strict=True)
    assert not why_unreadable(worker.shape, active.shape, is_strict=True)
    shape_of_version_0_2 = msgspec.json.encode(shape_of(tuple[str, float])).decode()
    assert active.encode_for(shape_of_version_0_2, ("bill", 0.0))


def test_class_with_other_periodic_jobs_needs_an_activation() -> None:
    """Otherwise a member with the previous class would serve its own worker's fetch, and lack the key too."""
    fields = {"jobs": tercet.JobTable[str, float]}
    old, new = (release(fields, jobs=tercet.job_options(periodic={key: 60})) for key in ("sync", "bill"))
    assert definition_of(old).schema != definition_of(new).schema
