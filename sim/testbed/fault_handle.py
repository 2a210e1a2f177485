"""Something that a test broke, and how it is put right."""

from __future__ import annotations

from collections.abc import Callable
from types import TracebackType

__all__ = ["FaultHandle"]


class FaultHandle:
    """``heal`` it, or break it for a ``with`` block only."""

    def __init__(self, mend: Callable[[], object]) -> None:
        self._mend = mend
        self.healed = False

    def heal(self) -> None:
        """Put right what was broken; nothing happens the second time."""
        if not self.healed:
            self.healed = True
            self._mend()

    def __enter__(self) -> FaultHandle:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.heal()
