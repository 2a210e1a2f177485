"""Members hold the same state at the same entry, again and again while a run goes on.

What differs in the end is found in the end (``sim.checkers.convergence``); but a lease may have run out by
then, a key may be written anew, a snapshot may have put a member right. So every few entries a member's
whole state is hashed, and whoever stops at the same entry later must come to the same hash, the member
itself in its next life included.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from tercet.core.errors import TercetError
from tercet.core.raft.state import RaftState
from tercet.core.raft.types import Applied
from tercet.net.node.node import Node

__all__ = ["EVERY", "StateChecker"]

#: Entries after which a member is hashed where nobody was before.
EVERY: Final = 64


class StateChecker:
    """A ``cluster.StepListener``; the first difference counts.

    ``node_of`` gives what started last on a host, None before anything has.
    """

    def __init__(self, node_of: Callable[[str], Node | None]) -> None:
        self.broken = ""
        self.compared = 0
        self._node_of = node_of
        self._due: dict[str, int] = {}  # the next index to be hashed, by host
        self._present: dict[str, Node | None] = {}
        self._gone: dict[str, Node | None] = {}  # of the life before the present one
        self._hashes: dict[int, tuple[str, bytes]] = {}  # by index: who came first, and what it held

    def __call__(self, name: str, event: object, effects: object, state: RaftState) -> None:
        if event is None:
            self._gone[name] = self._present.get(name)
            self._due[name] = 0
        if type(event) is not Applied or self.broken:
            return
        if event.index not in self._hashes and event.index < self._due[name]:
            return
        node = self._node_of(name)
        if node is None or node is self._gone.get(name) or node.machine.applied_index != event.index:
            return  # it starts
        if node.applies_in_steps:
            return
        self._present[name] = node
        try:
            found = node.machine.digest()
        except (TercetError, OSError):
            return  # its disk fails: the member will find out by itself
        self._due[name] = event.index + EVERY
        first, known = self._hashes.setdefault(event.index, (name, found))
        self.compared += first != name
        if known != found:
            told = f"{name} holds {found.hex()}, {first} {known.hex()}"
            self.broken = f"data differ: at entry {event.index} {told}"
