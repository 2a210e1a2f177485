"""Samples of the cases of a test with two parameters."""

from __future__ import annotations

from collections.abc import Collection
from itertools import cycle, islice, product
from typing import Any

import pytest


def diagonal(first: Collection[Any], second: Collection[Any], *, others: pytest.MarkDecorator) -> list[Any]:
    """Return all pairs, with the mark ``others`` on all but the fewest that have each value."""
    sample = list(islice(zip(cycle(first), cycle(second)), max(len(first), len(second))))
    return [pytest.param(*pair, marks=() if pair in sample else others) for pair in product(first, second)]
