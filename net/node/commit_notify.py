"""Notices of a new commit index, held back for a moment: the next append tells it, too.

A leader answers its clients when their entries are committed, and most of them ask for more at once. So what
followers are to be told of the first entries can travel with the next, and each is spared a frame and a turn
of its loop. When no append comes within ``TURNS``, some ten microseconds each, the notice leaves.
"""

from __future__ import annotations

from typing import Final

from tercet.core.raft.types import AppendRequest, HeartbeatRequest, Message

__all__ = ["CommitNotifier"]

#: The leader's own: one holds the notice, before the second the clients are heard that were answered, and ask
#: again; the third takes their requests at the latest.
TURNS: Final = 3


class CommitNotifier:
    """What is held back, the newest for each follower."""

    def __init__(self) -> None:
        self._held: dict[int, HeartbeatRequest] = {}
        self._turns = 0

    def __bool__(self) -> bool:
        return bool(self._held)

    def hold(self, messages: list[Message]) -> list[Message]:
        """What is to leave now; notices among the messages stay here, unless an append makes them idle."""
        held = self._held
        leaving: list[Message] = []
        for message in messages:
            if type(message) is HeartbeatRequest and message.quiet and not message.lost:
                if not held:
                    self._turns = 0
                held[message.to] = message
                continue
            if held and type(message) is AppendRequest:
                notice = held.get(message.to)
                if notice is not None and notice.leader_commit <= message.leader_commit:
                    del held[message.to]
            leaving.append(message)
        return leaving

    def turned(self) -> list[Message]:
        """A turn of the loop is over: what has waited long enough."""
        self._turns += 1
        return [] if self._turns < TURNS else self.release()

    def release(self) -> list[Message]:
        """What is held back, to leave now."""
        due: list[Message] = list(self._held.values())
        self._held.clear()
        return due
