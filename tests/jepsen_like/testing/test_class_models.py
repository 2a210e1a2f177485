"""``History.check`` with a class agrees with brute force, and decides long histories that have revisions."""

from __future__ import annotations

import random
from collections import defaultdict, deque
from collections.abc import Callable
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

import tercet
from tercet.jepsen_like.checkers import greedy
from tercet.jepsen_like.checkers.instances import copier, fingerprint
from tercet.jepsen_like.checkers.verdict import Limits
from tercet.jepsen_like.testing import history as history_module
from tercet.sim.common.violation import NothingToCheck

from tests.support.plugins.tiers import nightly


@dataclass
class Call:
    name: str
    args: tuple[Any, ...]
    invoke: float
    returned: float | None  # None if the outcome is unknown
    result: Any = None


class Suspend:
    def __await__(self) -> Any:
        yield


def history_of(calls: list[Call]) -> tercet.History:
    """Record the calls at their times, by stepping one coroutine for each."""
    history = tercet.History()
    events = []
    for call in calls:

        async def function(*_: object, call: Call = call) -> object:
            await Suspend()
            return call.result

        function.__name__ = call.name
        coroutine = history.record(function, *call.args)
        events.append((call.invoke, coroutine))
        if call.returned is not None:
            events.append((call.returned, coroutine))
    for _, coroutine in sorted(events, key=lambda event: event[0]):
        with suppress(StopIteration):
            coroutine.send(None)
    for _, coroutine in events:
        coroutine.close()
    return history


class Cell:
    """Each write leaves some states unchanged, and changes others."""

    def __init__(self) -> None:
        self.value = 0
        self.revision = 0

    def read(self, _: int) -> int:
        return self.value

    def write(self, value: int) -> None:
        self.value = value

    def raise_to(self, value: int) -> None:
        self.value = max(self.value, value)

    def clear_if(self, value: int) -> None:
        if self.value == value:
            self.value = 0

    def put(self, value: int) -> int:
        if value != self.value:
            self.revision += 1
        self.value = value
        return self.revision

    def rotate(self, amount: int) -> None:
        self.value = (self.value + amount) % 3


def by_brute_force(calls: list[Call], cell: Cell) -> bool:
    """Try each call that may come next. Calls with unknown outcomes may be left over."""
    returns = [call.returned for call in calls if call.returned is not None]
    if not returns:
        return True
    for call in calls:
        if call.invoke > min(returns):
            continue
        after = Cell()
        vars(after).update(vars(cell))
        result = getattr(after, call.name)(*call.args)
        fits = call.returned is None or result == call.result
        if fits and by_brute_force([other for other in calls if other is not call], after):
            return True
    return False


@st.composite
def cell_calls(draw: st.DrawFn) -> list[Call]:
    """Run up to 9 overlapping calls on a cell. Change some results, and lose others."""
    rng = draw(st.randoms(use_true_random=True))
    names = ["read", *rng.sample(["write", "write", "raise_to", "clear_if", "put", "rotate"], 2)]
    cell = Cell()
    calls = []
    for time in range(draw(st.integers(3, 9))):
        invoke = time - rng.random() * rng.choice([0.4, 4])
        returned = time + rng.random() * rng.choice([0.4, 4])
        call = Call(rng.choice(names), (rng.randrange(3),), invoke, returned)
        call.result = getattr(cell, call.name)(*call.args)
        if call.result is not None and rng.random() < 0.3:
            call.result = rng.randrange(3)
        if time and rng.random() < 0.15:
            call.returned = None
        calls.append(call)
    return calls


def is_accepted(calls: list[Call], model: type) -> bool:
    try:
        history_of(calls).check(model)
    except NothingToCheck:  # every order fits
        return True
    except tercet.PropertyViolation:
        return False
    return True


#: The first write fits the initial state, but must take effect after the second one.
LATE_EQUAL_WRITE = [Call("write", (0,), 0, 5), Call("write", (1,), 1, 2), Call("read", (0,), 6, 7, 0)]


@pytest.mark.costly
@given(cell_calls())
@example(LATE_EQUAL_WRITE)
@example([*LATE_EQUAL_WRITE, Call("read", (0,), 5.1, 5.2, 1)])
@settings(max_examples=300)
def test_verdict_agrees_with_brute_force(calls: list[Call]) -> None:
    expected = by_brute_force(calls, Cell())
    assert is_accepted(calls, Cell) == expected
    # Otherwise, so short a search ends before it tries a refutation.
    with patch.multiple(greedy, _STALL_STEPS=0, _REFUTATION_STEPS=10**9):
        assert is_accepted(calls, Cell) == expected


class Register:
    def __init__(self) -> None:
        self.revision = 0
        self.value: str | None = None

    def put(self, value: str) -> int:
        self.revision += 1
        self.value = value
        return self.revision

    def put_if_different(self, value: str) -> int:
        return self.revision if value == self.value else self.put(value)

    def cas(self, expected: str, value: str) -> dict[str, int]:
        if self.value != expected:
            return {"succeeded": False, "revision": self.revision}
        return {"succeeded": True, "revision": self.put(value)}

    def get(self) -> tuple[str | None, int]:
        return self.value, self.revision


@dataclass
class Response:
    value: str | None
    revision: int


class Row:
    """It has neither ``__eq__`` nor ``__repr__``."""

    def __init__(self, value: str | None) -> None:
        self.value = value


class Store:
    def __init__(self) -> None:
        self.revision = 0
        self.rows = {key: Row(None) for key in "abc"}

    def put(self, key: str, value: str) -> Response:
        self.revision += 1
        self.rows[key].value = value
        return Response(None, self.revision)

    def get(self, key: str) -> Response:
        return Response(self.rows[key].value, self.revision)


class Log:
    def __init__(self) -> None:
        self.entries: list[str] = []

    def append(self, entry: str) -> int:
        self.entries.append(entry)
        return len(self.entries)

    def tail(self) -> tuple[int, list[str]]:
        return len(self.entries), self.entries[-1:]


#: A model, and a function that returns the possible requests, given a random key and a unique value.
WORKLOADS: dict[str, tuple[type, Callable[[str, str], list[tuple[str, ...]]]]] = {
    "register": (Register, lambda key, _: [("put", key), ("get",)]),
    "equal writes": (Register, lambda key, _: [("put_if_different", key), ("get",)]),
    "cas": (Register, lambda key, _: [("put", key), ("cas", key, "a"), ("get",)]),
    "store": (Store, lambda key, value: [("put", key, value), ("get", key)]),
    "log": (Log, lambda _, value: [("append", value), ("tail",)]),
}


def run_clients(workload: str, lost: float = 0.0) -> list[Call]:
    """Return 300 calls of 50 clients in the order in which they took effect. ``lost`` is a probability."""
    model, requests = WORKLOADS[workload]
    rng = random.Random(1)
    spans = []
    for _ in range(50):
        invoke = rng.random()
        for _ in range(6):
            effect = invoke + rng.random()
            returned = effect + rng.random()
            spans.append((effect, invoke, returned))
            invoke = returned + 0.001
    instance = model()
    calls = []
    for number, (_, invoke, returned) in enumerate(sorted(spans)):
        name, *args = rng.choice(requests(rng.choice("abc"), f"v{number}"))
        is_lost = rng.random() < lost
        call = Call(name, tuple(args), invoke, None if is_lost else returned)
        if not is_lost or rng.random() < 0.5:
            call.result = getattr(instance, name)(*args)
        calls.append(call)
    return calls


def check(calls: list[Call], workload: str, steps: int = 1_000_000) -> None:
    with patch.object(history_module, "Limits", partial(Limits, steps=steps)):
        history_of(calls).check(WORKLOADS[workload][0])


@pytest.mark.costly
@pytest.mark.parametrize("lost", [nightly(0), 0.1])
@pytest.mark.parametrize("workload", WORKLOADS)
def test_history_with_revisions_is_valid_within_few_steps(workload: str, lost: float) -> None:
    check(run_clients(workload, lost), workload)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("workload", "lost"), [*((workload, 0) for workload in WORKLOADS), ("register", 0.1)]
)
def test_stale_read_is_shown_in_a_short_excerpt(workload: str, lost: float) -> None:
    calls = run_clients(workload, lost)
    reads = [call for call in calls if call.name in ("get", "tail") and call.returned is not None]
    stale = reads[-20]
    stale.args = reads[5].args
    stale.result = reads[5].result
    with pytest.raises(tercet.PropertyViolation) as caught:
        check(calls, workload)
    lines = str(caught.value).splitlines()
    assert len(lines) <= 20
    assert lines[-1].endswith(f"-> {stale.result!r}")


@pytest.mark.parametrize("position", [3, 70, -2])
@pytest.mark.parametrize("shift", [-1, 1], ids=["duplicated", "lost"])
def test_duplicated_or_lost_revision_is_shown(position: int, shift: int) -> None:
    calls = run_clients("register")
    revision = [call for call in calls if call.name == "put"][position].result
    for call in calls:
        if call.name == "put" and call.result >= revision:
            call.result += shift
        elif call.name == "get" and call.result[1] >= revision:
            call.result = (call.result[0], call.result[1] + shift)
    with pytest.raises(tercet.PropertyViolation) as caught:
        check(calls, "register")
    lines = str(caught.value).splitlines()
    previous = [line for line in lines[:-2] if line.endswith(f"-> {revision - 1}")]
    assert len(lines) <= 20
    assert len(previous) == (2 if shift < 0 else 1)


def test_search_that_reaches_its_limit_names_the_unexplained_call() -> None:
    calls = [Call("append", (f"v{number}",), number, None) for number in range(20)]
    calls.append(Call("tail", (), 100, 101, (1, ["never written"])))
    with pytest.raises(RuntimeError, match=r"(?s)could not be checked.*tail\(\) -> .*never written"):
        check(calls, "log", steps=10_000)


@dataclass
class Box:
    items: Any = field(default_factory=list)


def shared() -> Box:
    part = [1]
    return Box([part, part])


@pytest.mark.parametrize(
    "box",
    [
        Box([[1], [1]]),
        Box(deque([Box(), (1, "a")], maxlen=3)),
        Box(defaultdict(lambda: [], {0: [1], 1: {2}})),  # noqa: PIE807
        Box(([1], 2)),
        shared(),
    ],
)
def test_copy_of_an_instance_behaves_like_a_deep_copy(box: Box) -> None:
    before = fingerprint(box)
    copies = [copier(box)(), deepcopy(box)]
    assert fingerprint(copies[0]) == before
    for duplicate in copies:
        first = duplicate.items[0]
        getattr(first, "items", first).append(7)
    assert fingerprint(copies[0]) == fingerprint(copies[1]) != before == fingerprint(box)


def test_fingerprint_distinguishes_values_that_can_behave_differently() -> None:
    cycle: list[object] = []
    cycle.append(cycle)
    values = [1, True, 1.0, [1], (1,), {1: 0, 2: 0}, {2: 0, 1: 0}, Row("a"), Row("b"), lambda: 1, lambda: 2]
    assert len({fingerprint(value) for value in [*values, cycle]}) == len(values) + 1
