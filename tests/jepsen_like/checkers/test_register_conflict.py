"""The calls of a conflict contradict each other, whichever other writes have taken effect."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Collection, Sequence
from functools import cache

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from tercet.jepsen_like.checkers.models import IMPOSSIBLE, CasRegister, State
from tercet.jepsen_like.checkers.register_conflict import Conflict, find_conflict
from tercet.jepsen_like.history.format import Operation, Scalar


def can_explain(calls: Sequence[Operation], required: Collection[Operation], initial: Scalar) -> bool:
    """Try every order of the required successful calls and of any other calls that have not failed."""
    model = CasRegister(initial)

    @cache
    def continues(state: State, remaining: frozenset[Operation]) -> bool:
        due = [call for call in remaining if call in required and call.outcome == "ok"]
        if not due:
            return True
        for call in remaining:
            after = model.step(state, call)
            past = {
                other for other in remaining if other.returned is not None and other.returned < call.invoke
            }
            if (
                after is not IMPOSSIBLE
                and past.isdisjoint(due)
                and continues(after, remaining - past - {call})
            ):
                return True
        return False

    return continues(initial, frozenset(call for call in calls if call.outcome != "fail"))


def random_history(rng: random.Random) -> list[Operation]:
    """Return up to 10 calls with few values. Some overlap, and some have equal times."""
    calls = []
    for process in range(rng.randint(2, 10)):
        invoke = 3 * process + rng.randrange(3)
        call = Operation(process, "read", invoke, invoke + rng.choice((1, 1, 1, 2, 7)), "ok")
        value = rng.randrange(3)
        [f] = rng.choices(("read", "write", "cas"), (3, 2, 2))
        if f == "read":
            call = replace(call, result=value)
        elif f == "write":
            call = replace(call, f=f, value=value)
        else:
            call = replace(call, f=f, value=(rng.randrange(3), value), result=rng.random() < 0.8)
        if rng.random() < 0.3:
            call = replace(call, returned=None, outcome="info", result=None)
        elif rng.random() < 0.05:
            call = replace(call, outcome="fail", result=None)
        calls.append(call)
    return calls


def conflict_of(calls: Sequence[Operation], culprit: Operation, initial: Scalar = None) -> Conflict | None:
    return find_conflict(calls, culprit, initial, name=lambda call: f"call {call.process}")


def checked_conflicts(rng: random.Random) -> list[Conflict]:
    """Blame each successful call of a random history, valid or not, and verify the conflicts."""
    calls = random_history(rng)
    initial = rng.choice((None, 0))
    found = [conflict_of(calls, call, initial) for call in calls if call.outcome == "ok"]
    conflicts = list(filter(None, found))
    for conflict in conflicts:
        assert set(conflict.calls) <= set(calls)
        assert not can_explain(calls, conflict.calls, initial), (calls, initial, conflict)
    assert bool(conflicts) != can_explain(calls, calls, initial), (calls, initial)
    return conflicts


@pytest.mark.costly
@given(st.randoms(use_true_random=True))
@settings(max_examples=200, deadline=None)
def test_history_has_a_conflict_exactly_if_it_is_invalid(rng: random.Random) -> None:
    checked_conflicts(rng)


@pytest.mark.costly
def test_every_kind_of_conflict_is_sound() -> None:
    rng = random.Random(1)
    endings = Counter(
        conflict.sentence.split()[-1] for _ in range(600) for conflict in checked_conflicts(rng)
    )
    assert endings.keys() == {"that.", "then.", "once.", "effect."}


@pytest.mark.costly
def test_search_gives_up_on_a_history_with_too_many_orders() -> None:
    writes = [Operation(n, "write", n, 100 + n, "ok", value=n) for n in range(30)]
    last_write = Operation(0, "write", 200, 201, "ok", value=0)
    rejected = Operation(0, "cas", 202, 203, "ok", value=(0, 1), result=False)
    assert conflict_of([*writes[:3], last_write, rejected], rejected) is not None
    assert conflict_of([*writes, last_write, rejected], rejected) is None
