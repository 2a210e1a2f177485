"""The input of the Raft loop, other than requests. Any task may add to it; only the loop takes from it."""

from __future__ import annotations

from tercet.core.raft.types import Event, Message

from ..world import World
from .incarnation_guard import Unverified


class Inbox:
    """Queues messages and events, and wakes the loop. It holds at most ``messages_max`` messages."""

    COMPONENTS = ("waker",)
    PENDING_WORK = ("messages", "events")

    def __init__(self, world: World, messages_max: int) -> None:
        self.messages: list[Message | Unverified] = []  # from peers
        self.events: list[Event] = []  # from drivers
        self.waker = world.new_waker()
        self._probe = world.probe
        self._messages_max = messages_max

    def deliver(self, messages: tuple[Message | Unverified, ...]) -> None:
        """Queue messages from a peer, dropping those that exceed the limit."""
        room = self._messages_max - len(self.messages)
        if len(messages) > room:
            self._probe.count("tercet_peer_messages_dropped_total", len(messages) - room)
            messages = messages[:room]
        self.messages.extend(messages)
        if self.waker.task is not None:
            self.waker.wake()

    def post(self, event: Event) -> None:
        """Queue a driver event, such as a lost connection, for the next loop iteration.

        A fully received snapshot is also posted this way, as ``Receive(SnapshotRequest)``.
        """
        self.events.append(event)
        if self.waker.task is not None:
            self.waker.wake()
