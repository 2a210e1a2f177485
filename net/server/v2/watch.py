"""Who waits for a change of a key of API 2, and who is told of which.

A watcher of a key is told what happens to it, and of the end of a directory above it; a recursive one is told
of everything below, too, but not below hidden names that it has not named itself.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

import trio

from tercet.core.v2.errors import V2Error
from tercet.core.v2.responses import event_json
from tercet.core.v2.store import V2Store
from tercet.core.v2.values import Event

from ..fanout import Fanout

__all__ = ["EVENTS_WAITING_MAX", "Watcher", "Watchers"]

#: Events that a slow client of a stream may be behind; then its answer ends, and it may ask again.
EVENTS_WAITING_MAX: Final = 100


class Watcher:
    """One client that waits for events from the index ``since`` on, which this member may not have reached.

    ``bodies`` are the events that it has not been sent yet, as JSON. With ``answer`` it is told one event by
    that function, without a task that waits; b"": there will be none.
    """

    def __init__(self, path: str, since: int, *, recursive: bool) -> None:
        self.path = path
        self.since = since
        self.recursive = recursive
        self.bodies: deque[bytes] = deque()
        self.ended = False  # no more will come
        self.answer: Callable[[bytes], None] | None = None
        self._told = trio.Event()

    async def next(self) -> bytes | None:
        """The next event; None: there is none any more, or it cannot be told."""
        while not self.bodies and not self.ended:
            self._told = trio.Event()
            await self._told.wait()
        return self.bodies.popleft() if self.bodies else None

    def offer(self, body: bytes) -> None:
        """Keep an event for it; ``tell`` comes later."""
        if len(self.bodies) >= EVENTS_WAITING_MAX:
            self.end()
        elif not self.ended:
            self.bodies.append(body)

    def tell(self) -> None:
        """Tell what waits."""
        if self.answer is not None:
            answer, self.answer, self.ended = self.answer, None, True
            answer(self.bodies.popleft() if self.bodies else b"")
        self._told.set()

    def end(self) -> None:
        """Tell no more than what waits."""
        self.ended = True
        self.tell()

    def wants(self, event: Event) -> bool:
        """Whether the event is for this client."""
        key, path = event.node.key, self.path
        if event.silent or event.node.modified < self.since:
            return False
        if key == path:
            return True
        if key.startswith(path if path == "/" else f"{path}/"):
            return self.recursive and "/_" not in key[len(path) - (path == "/") :]
        return event.node.dir and event.action in ("delete", "expire") and path.startswith(f"{key}/")


class Watchers:
    """All that wait on one member.

    Args:
        store: gives the store as it is; a function, because a snapshot from another member replaces it.
    """

    def __init__(self, store: Callable[[], V2Store]) -> None:
        self._store = store
        self._by_path: dict[str, dict[Watcher, None]] = {}
        self.count = 0
        self.entered = 0  # since the start
        self._told = store().index  # the index up to which everybody was told
        self._crowd = Fanout(Watcher.tell)
        self.run = self._crowd.run

    def enter(self, path: str, *, recursive: bool, from_index: int, once: bool) -> Watcher:
        """Begin to wait, with what has happened since ``from_index``; 0: only what will happen.

        Args:
            once: the client wants one event.

        Raises:
            V2Error: EVENT_INDEX_CLEARED.
        """
        self.entered += 1
        watcher = Watcher(path, from_index, recursive=recursive)
        if from_index:
            for event in self._store().events_from(from_index):
                if watcher.wants(event):
                    watcher.offer(event_json(event))
                    if once:
                        return watcher
        self._by_path.setdefault(path, {})[watcher] = None
        self.count += 1
        return watcher

    def leave(self, watcher: Watcher) -> None:
        """It waits no longer; harmless when it did not."""
        here = self._by_path.get(watcher.path, {})
        if watcher in here:
            del here[watcher]
            self.count -= 1
            if not here:
                del self._by_path[watcher.path]

    def tell(self, events: Sequence[Event]) -> None:
        """These have happened, in this order."""
        for event in events if self._by_path else ():
            if not event.silent:
                found = [watcher for watcher in self._near(event) if watcher.wants(event)]
                body = event_json(event) if found else b""
                for watcher in found:
                    watcher.offer(body)
                    self._crowd.tell(watcher)
        self._told = events[-1].node.modified

    def _near(self, event: Event) -> list[Watcher]:
        """Those at the key, above it, and below it when it was a directory that is gone."""
        key, by_path = event.node.key, self._by_path
        found = list(by_path.get("/", ()))
        at = key.find("/", 1)
        while at > 0:
            found += by_path.get(key[:at], ())
            at = key.find("/", at + 1)
        found += by_path.get(key, ())
        if event.node.dir and event.action in ("delete", "expire"):
            for path, here in by_path.items():
                if path.startswith(f"{key}/"):
                    found += here
        return found

    def catch_up(self) -> None:
        """A snapshot has replaced the store: tell what its history says has happened meanwhile.

        When that does not reach back far enough, everybody is sent away, to ask again.
        """
        store = self._store()
        try:
            missed = list(store.events_from(self._told + 1))
        except V2Error:
            self.end_all()
            missed = []
        if missed:
            self.tell(missed)
        self._told = store.index

    def end_all(self) -> None:
        """Nobody waits any longer."""
        for watcher in [watcher for here in self._by_path.values() for watcher in here]:
            watcher.end()
