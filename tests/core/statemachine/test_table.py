"""A dict field behaves like a built-in dict, including order, under any sequence of operations."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tercet.core.statemachine.codec import Codec
from tercet.core.statemachine.table import Table

KEYS = st.integers(0, 5)
STEPS: dict[str, Callable[[Any, int, int], Any]] = {
    "set": lambda found, key, value: found.__setitem__(key, [value]),
    "grow": lambda found, key, value: found.setdefault(key, []).append(value),
    "delete": lambda found, key, _: found.pop(key, None),
    "pop": lambda found, key, _: found.popitem() if found else None,
    "clear": lambda found, key, value: found.clear() if value == 0 else None,
    "merge": lambda found, key, value: found.update({key: [value], value: [key]}),
    "get": lambda found, key, _: found.get(key),
    "in": lambda found, key, _: key in found,
}
CALLS = st.lists(st.lists(st.tuples(st.sampled_from(sorted(STEPS)), KEYS, KEYS), max_size=6), max_size=8)


def table(rows: dict[bytes, bytes]) -> Table[int, list[int]]:
    return Table(b"t\0", Codec(tuple[int, list[int]]), rows)


@given(CALLS, st.booleans())
def test_table_matches_dict_model(calls: list[list[tuple[str, int, int]]], restart: bool) -> None:
    rows: dict[bytes, bytes] = {}
    found, model = table(rows), dict[int, list[int]]()
    for index, steps in enumerate(calls, 1):
        for step, key, value in steps:
            assert STEPS[step](found, key, value) == STEPS[step](model, key, value)
            assert list(found.items()) == list(model.items())
            assert list(reversed(found)) == list(reversed(model)) and len(found) == len(model)
        for name, data in found.changes(index).items():
            rows.pop(name, None)
            if data is not None:
                rows[name] = data
        found.commit(index)
        found = table(rows) if restart else found
        assert list(found.items()) == list(model.items())
        found.discard_changes()


def test_discarding_changes_restores_table() -> None:
    rows: dict[bytes, bytes] = {}
    found = table(rows)
    found.update({1: [1], 2: [2]})
    rows.update({name: data for name, data in found.changes(1).items() if data is not None})
    found.commit(1)
    del found[1]
    found[2].append(3)
    found[1] = [9]
    found.discard_changes()
    assert dict(found) == {1: [1], 2: [2]} and list(found) == [1, 2]


def test_mutation_during_iteration_raises_like_dict() -> None:
    found = table({})
    found[1] = []
    with pytest.raises(RuntimeError, match="changed size during iteration"):
        for key in found:
            found[key + 1] = []
