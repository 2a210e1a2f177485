"""The links between the model's nodes: partitions, delays and the numbering of simultaneous events.

A link's number is 16 * sender + receiver. Receiver 0 stands for the node's own apply operations.
"""

from __future__ import annotations

from .schedule import Action

__all__ = ["Links"]


class Links:
    """State of all links; ``cut_until`` and ``extra_delay`` are read for every message."""

    __slots__ = ("_begun", "_moment", "cut_until", "extra_delay")

    def __init__(self) -> None:
        self.cut_until = [0] * 256  # by link
        self.extra_delay = [0] * 16  # extra message delay, by receiver
        self._moment = -1
        self._begun: list[int] = []  # the link of each event started at that instant

    def begun(self, now: int) -> list[int]:
        """Return the links of the events started at this instant. The caller appends new ones."""
        if self._moment != now:
            self._moment = now
            self._begun = []
        return self._begun

    def begin(self, link: int, now: int) -> int:
        """Record an event and return how many have already started on this link at this instant."""
        begun = self.begun(now)
        before = begun.count(link)
        begun.append(link)
        return before

    def cut(self, action: Action, now: int, end: int) -> None:
        """Apply a PARTITION action. Node IDs are less than ``end``."""
        until = now + action.amount
        mask, direction = action.node, action.extra
        for one in range(1, end):
            if not mask >> one & 1:
                continue
            for other in range(1, end):
                if mask >> other & 1:
                    continue
                for cut, link in ((direction != 2, one * 16 + other), (direction != 1, other * 16 + one)):
                    if cut and self.cut_until[link] < until:
                        self.cut_until[link] = until

    def heal(self) -> None:
        """Remove all cuts and delays."""
        self.cut_until = [0] * len(self.cut_until)
        self.extra_delay = [0] * len(self.extra_delay)
