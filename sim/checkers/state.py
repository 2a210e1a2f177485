"""State checker: members must have the same state at the same applied index throughout a run.

The final convergence check (``sim.checkers.convergence``) misses divergence that a lease expiry, an overwrite
or a snapshot has since erased. So each member's whole state is hashed periodically, and any member that later
stops at the same index, including the same member after a restart, must have the same hash.
"""

from __future__ import annotations

from collections.abc import Callable
from hashlib import blake2b
from typing import Final

from tercet.core.errors import TercetError
from tercet.core.raft.state import RaftState
from tercet.core.raft.types import Applied
from tercet.net.node.node import Node

from ..violation import Checker, Violation
from .state_diff import describe_difference

__all__ = ["HASH_INTERVAL", "StateChecker"]

#: Number of entries after which a member is hashed even if there is no hash to compare with.
HASH_INTERVAL: Final = 64
_SNAPSHOTS_MAX: Final = 32  # most recent states that are kept in full, to describe a difference


class StateChecker:
    """A ``cluster.StepListener``. ``violation`` describes the first difference.

    ``node_of`` returns the node that started last on a host, or None before the first start.
    """

    def __init__(self, node_of: Callable[[str], Node | None]) -> None:
        self.violation: Violation | None = None
        self.compared = 0
        self._node_of = node_of
        self._due: dict[str, int] = {}  # the next index to be hashed, by host
        self._current: dict[str, Node | None] = {}
        self._previous: dict[str, Node | None] = {}  # the previous incarnation's node
        self._hashes: dict[int, tuple[str, bytes]] = {}  # index -> (first host to reach it, its hash)
        self._snapshots: dict[int, bytes] = {}  # of the first host, by index

    def __call__(self, name: str, event: object, effects: object, state: RaftState) -> None:
        if event is None:
            self._previous[name] = self._current.get(name)
            self._due[name] = 0
        if type(event) is not Applied or self.violation:
            return
        if event.index not in self._hashes and event.index < self._due[name]:
            return
        node = self._node_of(name)
        if node is None or node is self._previous.get(name) or node.machine.applied_index != event.index:
            return  # still starting
        if node.applies_in_steps:
            return
        self._current[name] = node
        try:
            snapshot = node.machine.snapshot()
        except (TercetError, OSError):
            return  # a disk fault, which the member will detect itself
        self._due[name] = event.index + HASH_INTERVAL
        self._compare(name, event.index, snapshot)

    def _compare(self, name: str, index: int, snapshot: bytes) -> None:
        found = blake2b(snapshot).digest()
        if index not in self._hashes:
            self._snapshots[index] = snapshot
            if len(self._snapshots) > _SNAPSHOTS_MAX:
                del self._snapshots[min(self._snapshots)]
        first, known = self._hashes.setdefault(index, (name, found))
        self.compared += first != name
        if known != found:
            first = f"{first} before its restart" if first == name else first
            details = f"{name} differs from {first}"
            if index in self._snapshots:
                details = describe_difference({name: snapshot, first: self._snapshots[index]}) or details
            self.violation = Violation(
                Checker.DIVERGENCE, "same state at an index", f"at entry {index}, {details}", name
            )
