"""Shorten the names of hosts for a narrow column, so that they stay distinct."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

_CHARS: Final = 10
_WORD: Final = re.compile(r"[^\W_]+")


def short_names(names: Sequence[str]) -> list[str]:
    """Return a distinct label for each of the distinct names, such as "replica…1".

    A label has about 10 characters. It is longer if its name differs from the others in many places.
    """
    labels = [_label(name, names) for name in names]
    # Two names can differ only in how often they repeat a character.
    return [label if labels.count(label) == 1 else f"{label}#{lane}" for lane, label in enumerate(labels, 1)]


def _label(name: str, names: Sequence[str]) -> str:
    """Keep the first character in which a name differs from each other one, and as much else as fits."""
    if len(name) <= _CHARS:
        return name
    differences = {_first_difference(name, other) for other in names if other != name}
    kept = differences - {len(name)}
    words = [range(*word.span()) for word in _WORD.finditer(name)]
    # A number is misleading without all its digits, so whole words come first.
    additions = [word for word in reversed(words) if kept.intersection(word)]
    additions += words[-1:]
    additions += (range(end) for end in range(1, _CHARS) if name[end - 1].isalnum())
    for addition in additions:
        if len(_with_gaps(name, kept.union(addition))) <= _CHARS:
            kept.update(addition)
    return _with_gaps(name, kept)


def _first_difference(name: str, other: str) -> int:
    positions = (position for position, char in enumerate(name) if not other.startswith(char, position))
    return next(positions, len(name))


def _with_gaps(name: str, kept: set[int]) -> str:
    """Replace each run of other positions by an ellipsis, unless it has only one character."""
    label = ""
    start = 0
    for position in [*sorted(kept), len(name)]:
        gap = name[start:position]
        label += ("…" if len(gap) > 1 else gap) + name[position : position + 1]
        start = position + 1
    return label
