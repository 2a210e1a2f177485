"""The search agrees with brute force, stops at its limits, and returns cores that are invalid on their
own.
"""

import random
from itertools import permutations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from tercet.jepsen_like.checkers.linearizable import check_linearizable
from tercet.jepsen_like.checkers.models import IMPOSSIBLE, MODELS, Model
from tercet.jepsen_like.checkers.verdict import Budget, Limits
from tercet.jepsen_like.checkers.wgl import search
from tercet.jepsen_like.history.format import Operation


def explained(order: tuple[Operation, ...], model: Model) -> bool:
    """Return whether an order respects real time and explains every result."""
    for position, operation in enumerate(order):
        if any(
            later.returned is not None and later.returned < operation.invoke
            for later in order[position + 1 :]
        ):
            return False
    state = model.initial()
    for operation in order:
        state = model.step(state, operation)
        if state is IMPOSSIBLE:
            return False
    return True


def by_brute_force(operations: list[Operation], model: Model) -> bool:
    """Try every order of the ok operations with every subset of the indeterminate ones."""
    known = [o for o in operations if o.outcome == "ok"]
    unknown = [o for o in operations if o.outcome == "info"]
    for chosen in range(1 << len(unknown)):
        some = known + [o for position, o in enumerate(unknown) if chosen >> position & 1]
        if any(explained(order, model) for order in permutations(some)):
            return True
    return False


@st.composite
def histories(draw: st.DrawFn, kinds: tuple[str, ...]) -> list[Operation]:
    """Generate up to 6 overlapping operations with arbitrary results."""
    count = draw(st.integers(1, 6))
    times = draw(st.permutations(range(2 * count)))
    operations = []
    small = st.integers(0, 2)
    for process in range(count):
        invoke, returned = sorted(times[2 * process : 2 * process + 2])
        f = draw(st.sampled_from(kinds))
        lost = draw(st.integers(0, 3)) == 0
        value: object = None
        result: object = None
        if f == "read":
            result = draw(st.one_of(st.none(), small))
        elif f == "get":
            result = draw(st.sampled_from(["", "a", "b", "ab", "ba"]))
        elif f == "cas":
            value, result = (draw(small), draw(small)), draw(st.booleans())
        elif f in ("put", "append"):
            value = draw(st.sampled_from("ab"))
        else:
            value = draw(small)
        if lost:
            operations.append(Operation(process, f, invoke, value=value))  # type: ignore[arg-type]
        else:
            operations.append(Operation(process, f, invoke, returned, "ok", value=value, result=result))  # type: ignore[arg-type]
    return operations


def agree(operations: list[Operation], model: Model) -> None:
    expected = by_brute_force(operations, model)
    found = search(operations, model)
    assert found.verdict == ("valid" if expected else "invalid")
    if expected:
        assert explained(tuple(operations[position] for position in found.order), model), (
            "the witness must be a valid linearization"
        )
        assert {p for p, o in enumerate(operations) if o.outcome == "ok"} <= set(found.order)
    else:
        core = check_linearizable(operations, model).core
        assert not by_brute_force(list(core), model), "the core must be invalid by itself"


@pytest.mark.costly
@given(histories(("read", "write")))
@settings(max_examples=150, deadline=None)
def test_registers_agree_with_brute_force(operations: list[Operation]) -> None:
    agree(operations, MODELS["register"])


@pytest.mark.costly
@given(histories(("read", "write", "cas", "cas")))
@settings(max_examples=150, deadline=None)
def test_cas_registers_agree_with_brute_force(operations: list[Operation]) -> None:
    agree(operations, MODELS["cas-register"])


@pytest.mark.costly
@given(histories(("put", "append", "get")))
@settings(max_examples=150, deadline=None)
def test_key_value_stores_agree_with_brute_force(operations: list[Operation]) -> None:
    agree(operations, MODELS["kv"])


@given(histories(("read", "write", "cas")))
@settings(max_examples=100, deadline=None)
def test_frontier_is_the_first_return_that_cannot_be_linearized(operations: list[Operation]) -> None:
    found = search(operations, MODELS["cas-register"])
    if found.frontier is None:
        return

    model = MODELS["cas-register"]

    def until(time: int) -> list[Operation]:
        known = [o for o in operations if o.returned is not None and o.returned <= time]
        opened = [o for o in operations if o.invoke <= time and o not in known and not model.is_read_only(o)]
        return known + [Operation(o.process, o.f, o.invoke, value=o.value) for o in opened]

    assert not by_brute_force(until(found.frontier), model)
    assert by_brute_force(until(found.frontier - 1), model)


def long_history(count: int, seed: int, *, lost: float = 0.0) -> list[Operation]:
    """Return a valid history of one register with about 5 concurrent operations."""
    draw = random.Random(seed)
    state: int | None = None
    operations = []
    for number in range(count):
        at = number * 10
        invoke, returned = at - draw.randrange(1, 5) * 10 - 1, at + draw.randrange(1, 5) * 10 + 1
        invoke, returned = invoke * count + number, returned * count + number
        if draw.random() < 0.5:
            operations.append(Operation(number, "read", invoke, returned, "ok", result=state))
        elif draw.random() < lost:
            state = number if draw.random() < 0.5 else state
            operations.append(Operation(number, "write", invoke, value=number))
        else:
            state = number
            operations.append(Operation(number, "write", invoke, returned, "ok", value=number))
    return operations


def test_long_valid_history_needs_few_steps() -> None:
    assert search(long_history(5000, 1), MODELS["register"], Budget(Limits(steps=500_000))).verdict == "valid"


def hard_history() -> list[Operation]:
    """Return an invalid history that needs the search, because each value is written twice."""
    writes = [Operation(n, "write", n, 1000 + n, "ok", value=n // 2) for n in range(40)]
    return writes + [Operation(99, "read", 2000 + 2 * n, 2001 + 2 * n, "ok", result=n) for n in range(20)]


def test_search_stops_at_the_step_limit() -> None:
    operations = hard_history()
    found = check_linearizable(operations, MODELS["register"], Limits(steps=10_000), core=False)
    assert found.verdict == "unknown"
    assert "10000 steps" in found.reason
    assert 10_000 < found.steps < 12_000


def test_search_stops_at_the_state_limit() -> None:
    operations = hard_history()
    found = check_linearizable(operations, MODELS["register"], Limits(states=2_000), core=False)
    assert found.verdict == "unknown"
    assert 2_000 < found.states < 3_000


def test_search_stops_at_the_time_limit_of_the_given_clock() -> None:
    now = iter(range(1_000_000))
    limits = Limits(seconds=20, clock=lambda: float(next(now)))
    operations = hard_history()
    found = check_linearizable(operations, MODELS["register"], limits, core=False)
    assert found.verdict == "unknown"
    assert "20" in found.reason and "seconds" in found.reason


def test_core_contains_only_the_conflicting_operations() -> None:
    operations = long_history(400, 3)
    stale = Operation(999, "read", 10**9, 10**9 + 1, "ok", result=operations[0].value or 0)
    found = check_linearizable([*operations, stale], MODELS["register"])
    assert found.verdict == "invalid"
    assert len(found.core) <= 3
    assert stale in found.core


@pytest.mark.parametrize("name", sorted(MODELS))
def test_unknown_operation_is_rejected(name: str) -> None:
    with pytest.raises(ValueError):
        check_linearizable([Operation(1, "dance", 1, 2, "ok")], MODELS[name])


@pytest.mark.costly
@given(histories(("read", "add")), st.integers(-1, 0))
@settings(max_examples=150, deadline=None)
def test_counters_agree_with_brute_force(operations: list[Operation], shift: int) -> None:
    model = MODELS["counter"]
    operations = [replace(o, value=o.value + shift) if isinstance(o.value, int) else o for o in operations]
    agree(operations, model)
    assert (check_linearizable(operations, model).verdict == "valid") == by_brute_force(operations, model)


def test_counter_with_many_lost_adds_needs_few_steps() -> None:
    operations = [Operation(2 + n, "add", n, value=1 + n % 7) for n in range(70)]
    for n in range(100):
        time = 100 + 4 * n
        operations.append(Operation(0, "add", time, time + 2, "ok", value=1))
        operations.append(Operation(1, "read", time + 1, time + 3, "ok", result=n))
    assert check_linearizable(operations, MODELS["counter"], Limits(steps=5000)).verdict == "valid"
