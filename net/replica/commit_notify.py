"""Delay commit-index notifications briefly so that they can piggyback on the next AppendEntries.

Most clients send another request as soon as they get a response, so another append usually follows a commit.
Piggybacking saves each follower a frame and a loop iteration. If no append follows within
``DELAY_ITERATIONS`` iterations (tens of microseconds each), the notification is sent separately.

A leader without another proposal in progress does not wait: the iterations would cost more than the frame.
"""

from __future__ import annotations

from typing import Final

from tercet.core.raft.types import AppendRequest, HeartbeatRequest, Message

#: Loop iterations to wait on the leader: the first holds the notification, the clients' next requests arrive
#: before the second, and the third proposes them at the latest.
DELAY_ITERATIONS: Final = 3


class CommitNotifier:
    """Holds the latest commit notification for each follower."""

    PENDING_WORK = ("_held",)

    def __init__(self) -> None:
        self._held: dict[int, HeartbeatRequest] = {}
        self._iterations_waited = 0

    def __bool__(self) -> bool:
        return bool(self._held)

    def hold(self, messages: list[Message]) -> list[Message]:
        """Hold back commit notifications, drop those that an append covers, and return the rest."""
        held = self._held
        outgoing: list[Message] = []
        for message in messages:
            # A commit notification is a quiet heartbeat, one to which the follower does not respond.
            # One that also reports a ``lost`` entry is sent now, because an append would not carry that.
            if type(message) is HeartbeatRequest and message.quiet and not message.lost:
                if not held:
                    self._iterations_waited = 0
                held[message.to] = message
                continue
            if held and type(message) is AppendRequest:
                notification = held.get(message.to)
                if notification is not None and notification.leader_commit <= message.leader_commit:
                    del held[message.to]
            outgoing.append(message)
        return outgoing

    def end_iteration(self, *, is_busy: bool) -> list[Message]:
        """Count a loop iteration, and remove and return the notifications that are due.

        Args:
            is_busy: Whether a proposal is in progress. If not, all notifications are due immediately.
        """
        self._iterations_waited += 1
        if is_busy and self._iterations_waited < DELAY_ITERATIONS:
            return []
        return self.release()

    def release(self) -> list[Message]:
        """Remove and return all held notifications."""
        due: list[Message] = list(self._held.values())
        self._held.clear()
        return due
