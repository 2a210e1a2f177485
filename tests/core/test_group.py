"""``Group`` against a plain dict: order, ranges, independent copies, and work that does not grow with it."""

from __future__ import annotations

from collections.abc import Iterator
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tercet.core import group
from tercet.core.group import Group

from tests.support.allocations import held_bytes

KEYS = st.integers(0, 80).map(lambda number: b"%d" % number)
BOUNDS = st.none() | KEYS
STEPS = st.tuples(
    st.sampled_from(["put", "put", "delete", "copy"]), st.integers(0, 3), st.lists(KEYS, max_size=40)
)


@settings(max_examples=40)
@given(st.lists(STEPS, max_size=25), BOUNDS, BOUNDS)
def test_group_and_its_copies_match_dicts(
    steps: list[tuple[str, int, list[bytes]]], start: bytes | None, stop: bytes | None
) -> None:
    pairs: list[tuple[Group, dict[bytes, bytes]]] = [(Group(), {})]
    with patch.object(group, "NODE_MAX", 3):  # 80 keys then need four levels
        for number, (action, which, keys) in enumerate(steps):
            rows, model = pairs[which % len(pairs)]
            if action == "copy":
                pairs.append((rows.copy(), model.copy()))
            elif action == "put":
                for key in keys:
                    rows[key] = model[key] = b"x" * number
            else:
                for key in keys + sorted(model)[: len(keys)]:
                    assert rows.discard(key) == (model.pop(key, None) is not None)
    for rows, model in pairs:
        items = sorted(model.items())
        assert list(rows.items()) == items and list(rows.values()) == [value for _, value in items]
        assert list(rows) == list(rows.releasing_keys()) == list(reversed(rows))[::-1] == sorted(model)
        assert (len(rows), rows.size) == (len(model), sum(len(key + value) for key, value in items))
        assert all(rows.get(b"%d" % number) == model.get(b"%d" % number) for number in range(81))
        inside = [one for one in items if (start or b"") <= one[0] < (stop or b"\xff")]
        assert list(rows.scan(start, stop)) == list(rows.scan(start, stop, reverse=True))[::-1] == inside
        for other_rows, other_model in pairs:
            assert rows.differing_keys(other_rows) == sorted(model.keys() ^ other_model.keys())
            changed = sorted(key for key in model | other_model if model.get(key) != other_model.get(key))
            assert rows.differing_keys(other_rows, with_values=True) == changed


def test_comparison_skips_shared_nodes_and_gives_up_at_its_limit() -> None:
    rows = Group(dict.fromkeys(numbered(1000), b"v"))
    changed = rows.copy()
    changed[b"new"] = changed[bytes(8)] = b"other"
    with patch.object(group, "COMPARED_NODES_MAX", 4):
        assert changed.differing_keys(rows) == [b"new"]
        assert changed.differing_keys(rows, with_values=True) == [bytes(8), b"new"]
        assert Group().differing_keys(rows) is None


def numbered(count: int) -> Iterator[bytes]:
    return (number.to_bytes(8) for number in range(count))


@pytest.mark.costly
def test_write_to_a_copy_allocates_only_its_path() -> None:
    rows = Group(dict.fromkeys(numbered(50_000), b""))
    with held_bytes(__file__) as measure:
        other = rows.copy()
        other[b"\0"] = b"1"
        allocated = measure()
    assert allocated < 20_000 and len(other) == len(rows) + 1


@pytest.mark.costly
def test_releasing_keys_frees_a_dropped_group_gradually() -> None:
    with held_bytes(__file__, depth=10) as measure:
        keys = Group(dict.fromkeys(numbered(10_000), b"")).releasing_keys()
        whole = measure()
        assert next(key for key in keys if int.from_bytes(key) == 5000)
        half = measure()
    assert 0.4 < half / whole < 0.6
