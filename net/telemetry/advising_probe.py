"""Complete the advice in the log of a member, so that no message needs to know the member's ports."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from ..world import Probe, World


class _AdvisingProbe:
    def __init__(self, inner: Probe, complete: Callable[[str], str]) -> None:
        self._inner = inner
        self._complete = complete

    def log(self, level: str, message: str, /, **fields: object) -> None:
        for name, value in fields.items():
            if isinstance(value, str):
                fields[name] = self._complete(value)
        self._inner.log(level, self._complete(message), **fields)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)


def with_complete_advice(world: World, complete: Callable[[str], str]) -> World:
    """Return a world whose log passes each message and each text field through ``complete``."""
    return replace(world, probe=_AdvisingProbe(world.probe, complete))
