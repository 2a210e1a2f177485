"""Record every change of a key as the members apply it.

The history checker may need this. After a long outage, dozens of indeterminate writes can take effect without
any client seeing their order, which is too many to search.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import copy

from tercet.core.mvcc.record import Event, Record
from tercet.core.raft.state import RaftState
from tercet.net.replica.replica import Replica


class ChangeLog:
    """A ``cluster.StepListener``. ``replica_of`` returns the replica that started last on a host, or None."""

    def __init__(self, replica_of: Callable[[str], Replica | None]) -> None:
        self._replica_of = replica_of
        self._subscribed: dict[str, Replica] = {}
        self._records: dict[tuple[int, int], Record] = {}  # by revision and position in it
        self._is_closed = False

    def __call__(self, name: str, event: object, effects: object, state: RaftState) -> None:
        replica = self._replica_of(name)
        if replica is not None and replica is not self._subscribed.get(
            name
        ):  # each start creates a new replica
            self._subscribed[name] = replica
            replica.subscribe(self._add)

    def _add(self, events: Sequence[Event], revision: int) -> None:
        """Keep the first record of each change. A later one replaces it only if it lacks its value."""
        if self._is_closed:
            return
        for record in (event.record for event in events):
            position = record.mod_revision, record.sub
            if position not in self._records or self._records[position].data is None:
                self._records[position] = copy(record)  # eviction modifies the original

    def close(self) -> None:
        """Record no further changes."""
        self._is_closed = True

    def records(self) -> list[Record]:
        """Return the changes in order, each as the first member applied it."""
        return [self._records[position] for position in sorted(self._records)]
