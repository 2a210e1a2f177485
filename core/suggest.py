"""What is said to whoever asks for something by a name that it does not have."""

from __future__ import annotations

from collections.abc import Iterable
from difflib import get_close_matches

__all__ = ["likely", "no_such"]


def likely(name: str, known: Iterable[str]) -> str:
    """The one of these names that was probably meant; "" when none is near."""
    names = {one.casefold(): one for one in known}
    found = get_close_matches(name.casefold(), names, 1, 0.7)
    return names[found[0]] if found else ""


def no_such(kind: str, name: str, known: Iterable[str]) -> str:
    """The text of an error: the nearest name first, if one is near, then all that there are."""
    names = tuple(known)
    near = likely(name, names)
    there = f"did you mean {near}? There" if near else "there"
    return f"no {kind} is called {name!r}; {there} are: {', '.join(names)}"
