"""Error messages for unknown names, with a "did you mean" suggestion."""

from __future__ import annotations

from collections.abc import Iterable
from difflib import get_close_matches

__all__ = ["closest_match", "unknown_name_message"]


def closest_match(name: str, known: Iterable[str]) -> str:
    """Return the closest match for ``name`` in ``known``, or "" if none is close."""
    names = {one.casefold(): one for one in known}
    found = get_close_matches(name.casefold(), names, 1, 0.7)
    return names[found[0]] if found else ""


def unknown_name_message(kind: str, name: str, known: Iterable[str]) -> str:
    """Return an error message that suggests the closest name, if any, and lists all valid names."""
    names = tuple(known)
    near = closest_match(name, names)
    hint = f"did you mean {near}? Choices" if near else "choices"
    return f"unknown {kind} {name!r}; {hint}: {', '.join(names)}"
