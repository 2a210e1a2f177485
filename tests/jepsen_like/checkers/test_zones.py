"""The polynomial check and the pruning agree with brute force, and decide what the search cannot.

``TERCET_HISTORIES=100000`` sets the number of histories that are compared for each model.
"""

import os
import random
from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from tercet.jepsen_like.checkers.linearizable import check_linearizable
from tercet.jepsen_like.checkers.models import IMPOSSIBLE, MODELS, Model, State
from tercet.jepsen_like.checkers.pruning import prune
from tercet.jepsen_like.checkers.verdict import Limits
from tercet.jepsen_like.checkers.wgl import search
from tercet.jepsen_like.checkers.zones import decide
from tercet.jepsen_like.history.format import Operation

HISTORIES = int(os.environ.get("TERCET_HISTORIES", "2000"))
BATCH = 50  # histories for each example, because Hypothesis takes longer to generate one than to check it
NO_SEARCH = Limits(steps=1)
WITH_FAST_PATH = sorted(MODELS.keys() - {"counter"})  # a read of a counter does not identify a write


def by_brute_force(operations: list[Operation], model: Model, state: State) -> bool:
    """Try every order that respects real time. Indeterminate operations may be left out."""
    returns = [one.returned for one in operations if one.returned is not None]
    return not returns or any(
        (after := model.step(state, one)) is not IMPOSSIBLE
        and by_brute_force([other for other in operations if other is not one], model, after)
        for one in operations
        if one.invoke <= min(returns)
    )


def execute(
    rng: random.Random,
    model: Model,
    count: int,
    *,
    spread: int,
    lost: float,
    values: int = 0,
    misses: float = 0.0,
) -> list[Operation]:
    """Return a valid history in the order of its linearization points, which are one time unit apart.

    Args:
        spread: The most that an operation extends before and after its point. Times are often equal.
        lost: The fraction of indeterminate operations. Half of them take effect.
        values: The number of different values, or 0 for unique ones.
        misses: The fraction of compare-and-sets that expect an arbitrary earlier value.
    """
    states, operations = [model.initial()], []
    for point in range(count):
        f, state = rng.choice((*model.operations, model.operations[-1])), states[-1]
        value: object = rng.randrange(values) if values else point
        result: object = None
        if f in ("read", "get"):
            value, result = None, state
        elif f == "cas":
            expected = rng.choice(states) if rng.random() < misses else state
            value, result = (expected, value), expected == state
        elif model.name == "kv":
            value = ("a", "b", "ab", "", "ba")[value] if values else f"<{value}>"  # type: ignore[call-overload]
        times = point - rng.randint(0, spread), point + rng.randint(0, spread)
        one = Operation(point, f, *times, "ok", value=value, result=result)  # type: ignore[arg-type]
        is_lost = rng.random() < lost
        if not is_lost or rng.random() < 0.5:
            states.append(model.step(state, one))
        operations.append(replace(one, returned=None, outcome="info", result=None) if is_lost else one)
    return operations


def damage(rng: random.Random, operations: list[Operation]) -> None:
    """Move or remove one operation, or give it the outcome of another. That may leave the history valid."""
    position = rng.randrange(len(operations))
    one = operations[position]
    other = rng.choice([other for other in operations if (other.f, other.outcome) == (one.f, one.outcome)])
    shift = rng.randint(-6, 6)
    returned = None if one.returned is None else one.returned + shift
    operations[position : position + 1] = rng.choice((
        [replace(one, invoke=one.invoke + shift, returned=returned)],
        [replace(one, value=other.value, result=other.result)],
        [replace(one, result=one.result[::-1] if one.f == "get" and one.result else other.result)],  # type: ignore[index]
        [],
    ))  # fmt: skip


@pytest.mark.costly
@pytest.mark.parametrize("name", WITH_FAST_PATH)
def test_fast_paths_agree_with_brute_force(name: str) -> None:
    model, seen = MODELS[name], Counter[str]()

    @settings(max_examples=HISTORIES // BATCH, deadline=None, database=None)
    @given(st.randoms(use_true_random=True), st.integers(0, 2**32))
    def compare(rng: random.Random, _: int) -> None:
        for _ in range(BATCH):
            operations = execute(
                rng, model, rng.randint(3, 8), spread=rng.choice((0, 1, 2, 4)),
                lost=rng.choice((0, 0.2, 0.5)), values=rng.choice((0, 0, 2, 5)), misses=rng.choice((0, 0.5)),
            )  # fmt: skip
            for _ in range(rng.randrange(3)):
                damage(rng, operations)
            rng.shuffle(operations)
            expected = "valid" if by_brute_force(operations, model, model.initial()) else "invalid"
            decision, verdict = decide(operations, model), check_linearizable(operations, model)
            assert decision.verdict in (expected, "unknown"), operations
            assert search(*prune(operations, model)).verdict == expected, operations
            assert verdict.verdict == expected, operations
            for core in filter(None, (decision.core, verdict.core)):
                assert not by_brute_force(list(core), model, model.initial()), operations
            seen[decision.verdict] += 1

    compare()
    print(name, dict(seen))
    assert min(seen[verdict] for verdict in ("valid", "invalid", "unknown")) > seen.total() // 50


@pytest.mark.costly
@pytest.mark.parametrize("name", WITH_FAST_PATH)
def test_unique_values_need_no_search_despite_concurrency_and_timeouts(name: str) -> None:
    operations = execute(random.Random(1), MODELS[name], 3000, spread=40, lost=0.1)
    assert check_linearizable(operations, MODELS[name], NO_SEARCH).verdict == "valid"
    early, *_, late = (one for one in operations if one.f in ("read", "get") and one.result)
    operations[late.process] = replace(late, result=early.result)
    found = check_linearizable(operations, MODELS[name], NO_SEARCH)
    assert found.verdict == "invalid" and operations[late.process] in found.core and len(found.core) <= 4
    assert 2000 < found.checked < 3000


@pytest.mark.parametrize(("name", "write", "read", "empty"), [
    ("register", "write", "read", None), ("kv", "put", "get", ""), ("kv", "append", "get", ""),
])  # fmt: skip
@pytest.mark.parametrize("repeated", [False, True])
def test_lost_write_has_a_core_of_two_among_timeouts(
    name: str, write: str, read: str, empty: str | None, repeated: bool
) -> None:
    lost = Operation(0, write, 0, 1, "ok", value="<first>")
    timeouts = [Operation(n, write, 1 + n, value=f"<{n % 3 if repeated else n}>") for n in range(1, 200)]
    last = Operation(0, read, 300, 301, "ok", result=empty)
    assert check_linearizable([lost, *timeouts, last], MODELS[name], NO_SEARCH).core == (lost, last)


def test_failed_compare_and_sets_among_timeouts_are_decided() -> None:
    model = MODELS["cas-register"]
    operations = execute(random.Random(2), model, 1000, spread=3, lost=0.1, misses=0.3)
    assert check_linearizable(operations, model, Limits(steps=300_000)).verdict == "valid"


def test_hard_key_does_not_hide_an_invalid_one() -> None:
    def hard(key: str, count: int) -> list[Operation]:
        """Two reads after concurrent writes see different values. Each value is written twice."""
        writes = [Operation(n, "write", 0, 10, "ok", key, n // 2) for n in range(count)]
        return [
            *writes,
            *(Operation(0, "read", 20 + 2 * n, 21 + 2 * n, "ok", key, result=n) for n in range(count // 2)),
        ]

    limits = Limits(steps=100_000)
    assert check_linearizable(hard("a", 40), MODELS["register"], limits).verdict == "unknown"
    found = check_linearizable([*hard("a", 40), *hard("b", 4)], MODELS["register"], limits)
    assert (found.verdict, found.key) == ("invalid", "b")
