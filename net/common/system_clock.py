"""The system's monotonic clock, which keeps running while a test has replaced the functions of ``time``.

freezegun replaces them in every module that has imported them, and may do so before Tercet is imported. A
private instance of the built-in module has the original ones.
"""

from __future__ import annotations

from collections.abc import Callable
from importlib.machinery import BuiltinImporter, ModuleSpec
from importlib.util import module_from_spec

import trio


def _original_monotonic() -> Callable[[], float]:
    module = module_from_spec(ModuleSpec("time", BuiltinImporter))  # type: ignore[arg-type]
    function: Callable[[], float] = module.monotonic
    return function


monotonic = _original_monotonic()


class SystemClock(trio.abc.Clock):
    """The clock of a Trio loop that belongs to Tercet."""

    def start_clock(self) -> None:
        """Do nothing, because the clock always runs."""

    def current_time(self) -> float:
        return monotonic()

    def deadline_to_sleep_time(self, deadline: float) -> float:
        return deadline - monotonic()
