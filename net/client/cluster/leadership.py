"""Let a program that embeds a member observe that member's view of the Raft leadership."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Self

import trio

from ...common.wakeup import WaitList

if TYPE_CHECKING:
    from ...replica.replica import Replica


@dataclass(frozen=True, slots=True)
class Leadership:
    """An embedded member's view of the Raft leadership, as ``Client.leadership`` yields it.

    A partitioned leader steps down only after an election timeout, so two members can briefly both report
    ``is_leader``, in different terms. Use ``Client.election`` for mutual exclusion.

    Example::

        async with tercet.member("n1", data_dir="n1.data") as db:
            async for view in db.leadership():
                assert view.is_leader and view.leader == "n1"
                break  # without this, the loop runs again after each change

    Attributes:
        is_leader: Whether the embedded member considers itself the leader.
        leader: The leader's name, or its ID in hexadecimal if the name is not known yet. None: no leader.
        term: The Raft term.
    """

    is_leader: bool
    leader: str | None
    term: int


class LeadershipSource:
    """Tracks the leadership of one replica for any number of iterators."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self.changed = WaitList()
        replica.on_soft_state.append(lambda _: self.changed.wake())
        replica.on_members.append(self.changed.wake)

    def current(self) -> Leadership:
        """Return the current view."""
        replica = self._replica
        if not replica.leader_id:
            return Leadership(replica.is_leader, None, replica.term)
        leader = replica.machine.members.get(replica.leader_id)
        name = leader.name if leader and leader.name else f"{replica.leader_id:x}"
        return Leadership(replica.is_leader, name, replica.term)


class LeadershipChanges:
    """An async iterator of the current ``Leadership``, and each new one. A slow reader gets the latest."""

    def __init__(self, source: LeadershipSource) -> None:
        self._source = source
        self._last: Leadership | None = None

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Leadership:
        await trio.lowlevel.checkpoint()
        while (view := self._source.current()) == self._last:
            await self._source.changed.sleep()
        self._last = view
        return view
