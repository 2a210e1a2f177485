"""A caller's links to the members of its callees. A packet then passes one member instead of two.

A *shortcut* is only an optimization. It carries no call to this endpoint, and a circuit that it fails to open
returns to the endpoint's own link.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from .circuit import TICK_SECONDS
from .packets import Link

#: A circuit that has carried this many calls is worth another connection.
SHORTCUT_CALLS: Final = 50
#: A shortcut without circuits is closed after this long.
SHORTCUT_IDLE_SECONDS: Final = 60.0
_CALLEES_MAX: Final = 10_000  # that one shortcut remembers


@dataclass(slots=True)
class _Shortcut:
    link: Link
    #: Whether it leads to an endpoint, by its ID. False: an attempt has had no answer in time.
    callees: dict[int, bool] = field(default_factory=dict)
    idle_seconds: float = 0.0


class Shortcuts:
    """The shortcuts of one endpoint."""

    def __init__(self) -> None:
        self._by_member: dict[int, _Shortcut] = {}

    def __contains__(self, member: int) -> bool:
        return member in self._by_member

    def add(self, member: int, link: Link) -> None:
        """Record a new link to a member."""
        self._by_member[member] = _Shortcut(link)

    def discard(self, link: Link) -> None:
        """Open no further circuit on a link, if it is a shortcut."""
        self._by_member = {member: each for member, each in self._by_member.items() if each.link is not link}

    def link_to(self, callee: int) -> Link | None:
        """Return the shortcut for a new circuit to an endpoint; None if it has none."""
        return next((each.link for each in self._by_member.values() if each.callees.get(callee)), None)

    def adopt(self, callee: int, member: int) -> bool:
        """Use the shortcut to ``member`` for an endpoint. Return False if it was tried, or is full."""
        shortcut = self._by_member[member]
        if callee in shortcut.callees or len(shortcut.callees) >= _CALLEES_MAX:
            return False
        for other in self._by_member.values():
            if other.callees.get(callee):  # the endpoint has moved
                del other.callees[callee]
        shortcut.callees[callee] = True
        return True

    def abandon(self, callee: int, link: Link | None) -> bool:
        """Stop using ``link`` for an endpoint. Return False if it is no shortcut."""
        for shortcut in self._by_member.values():
            if shortcut.link is link:
                shortcut.callees[callee] = False
                return True
        return False

    def tick(self, used: set[Link | None]) -> list[Link]:
        """Return the shortcuts that are still needed, given the links that have circuits."""
        for shortcut in list(self._by_member.values()):
            shortcut.idle_seconds = 0.0 if shortcut.link in used else shortcut.idle_seconds + TICK_SECONDS
            if shortcut.idle_seconds >= SHORTCUT_IDLE_SECONDS:
                self.discard(shortcut.link)
        return [shortcut.link for shortcut in self._by_member.values()]
