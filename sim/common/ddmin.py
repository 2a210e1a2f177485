"""Delta debugging: reduce a failing sequence to one from which no single item can be removed.

Chunks are removed in passes: halves first, then quarters, down to single items. This is the complement phase
of ddmin. It shrinks fault schedules, model checker schedules and non-linearizable histories.

Source: Zeller and Hildebrandt, "Simplifying and isolating failure-inducing input", 2002.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TypeVar

T = TypeVar("T")


def ddmin(items: Iterable[T], attempt: Callable[[list[T], list[T]], Iterable[T] | None]) -> list[T]:
    """Return a subsequence of the failing ``items`` that still fails and is 1-minimal.

    Args:
        attempt: Called with the remaining items and the removed chunk. Returns None if the remaining items
            do not fail, or if the caller's budget is exhausted. Otherwise returns the items to continue
            with: the remaining ones, or a subsequence of them that is known to fail as well.
    """
    current = list(items)
    chunk_size = max(len(current) // 2, 1)
    while True:
        start = 0
        has_shrunk = False
        while start < len(current):
            removed = current[start : start + chunk_size]
            remaining = current[:start] + current[start + chunk_size :]
            smaller = attempt(remaining, removed)
            if smaller is None:
                start += chunk_size
            else:
                current = list(smaller)
                has_shrunk = True
        if chunk_size == 1 and not has_shrunk:
            return current
        chunk_size = max(chunk_size // 2, 1)
