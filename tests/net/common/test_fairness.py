"""The bounds of ``Shares``."""

from __future__ import annotations

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from tercet.net.common.fairness import Shares


@given(st.integers(1, 50), st.lists(st.tuples(st.integers(0, 9), st.integers(1, 20)), max_size=60))
def test_total_is_bounded_and_one_party_cannot_exclude_another(
    limit: int, requests: list[tuple[int, int]]
) -> None:
    shares = Shares()
    held: Counter[int] = Counter()
    for party, amount in requests:
        is_admitted = shares.admits(party, limit, amount)
        if party not in held and len(held) <= 1:
            assert is_admitted == (amount <= limit)
        if is_admitted:
            shares.add(party, amount)
            held[party] += amount
        assert shares.total == held.total() <= 2.25 * limit
