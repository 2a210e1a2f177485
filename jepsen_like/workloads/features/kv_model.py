"""Keys that one feature alone writes: what they are, and every event that watches must tell of them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from tercet.core.errors import OutcomeUnknown
from tercet.net.client.rpc import Compacted, WatchCancelled
from tercet.net.client.rpc.prefix import prefix_end
from tercet.net.client.rpc.values import GetResult, KeyValue

from .base import Indeterminate

if TYPE_CHECKING:
    from .base import FeatureClient

__all__ = ["KvModel", "Told"]

_WATCH_SECONDS = 3.0

#: An event as it is compared: revision, key, and what the key is then; None: gone.
Told = tuple[int, bytes, KeyValue | None]


class KvModel:
    """The model of all keys below a name, written from etcd's rules.

    ``rows`` is what is there now; ``revision`` the last one at which anything changed; ``seen`` the last
    one at which all were found as they should be.
    """

    def __init__(self, feature: FeatureClient, name: str) -> None:
        self.feature = feature
        self.prefix = f"{name}/".encode()
        self.rows: dict[bytes, KeyValue] = {}
        self.revision = self.seen = 0
        self._first = 0
        self._events: list[Told] = []

    @property
    def end(self) -> bytes:
        """Where the range of these keys ends."""
        return prefix_end(self.prefix)

    def key(self, name: str | int) -> bytes:
        return self.prefix + str(name).encode()

    def put(self, key: bytes, value: bytes | None, lease: int | None, revision: int) -> None:
        """A put was done; None keeps what is there."""
        self._advance(revision, again=any(event[:2] == (revision, key) for event in self._events))
        before = self.rows.get(key)
        row = KeyValue(
            key,
            value if value is not None else before.value if before else b"",
            before.create_revision if before else revision,
            revision,
            before.version + 1 if before else 1,
            lease if lease is not None else before.lease if before else 0,
        )
        self.rows[key] = row
        self._events.append((revision, key, row))

    def delete(self, keys: Iterable[bytes], revision: int) -> None:
        """These keys were deleted, in one revision."""
        for key in sorted(keys):
            self._advance(revision)
            del self.rows[key]
            self._events.append((revision, key, None))

    def on_lease(self, lease: int) -> list[bytes]:
        """The keys that hang on a lease, sorted."""
        return sorted(key for key, row in self.rows.items() if row.lease == lease)

    def _advance(self, revision: int, again: bool = False) -> None:
        self.feature.must(
            revision >= self.revision and not again, f"revision {revision} came after {self.revision}"
        )
        self._first = self._first or revision
        self.revision = revision

    # -- looking ----------------------------------------------------------------------------------

    async def look(self) -> None:
        """Read all of them; they must be as they should."""
        self.compare(await self.read())

    async def read(self) -> GetResult:
        """All of them, as the cluster says."""
        client = self.feature.client
        return await self.feature.ask(
            "range", lambda: client.get(self.prefix, range_end=self.end), key=self.prefix.decode()
        )

    def compare(self, found: GetResult) -> None:
        """An answer that shows all of them."""
        self.feature.same("the keys", found.kvs, self.in_order())
        self.feature.same("their count", found.count, len(self.rows))
        self.seen = found.header.revision

    @property
    def revisions(self) -> list[int]:
        """At which something changed, in order."""
        return sorted({event[0] for event in self._events})

    def events(self, start: bytes, end: bytes, since: int) -> list[Told]:
        """What a watch of [start, end) must tell of revisions from ``since`` on."""
        return [event for event in self._events if event[0] >= since and start <= event[1] < end]

    def at(self, revision: int) -> tuple[KeyValue, ...]:
        """What was there at a revision, sorted by key."""
        rows = {key: row for when, key, row in self._events if when <= revision}
        return tuple(row for _, row in sorted(rows.items()) if row is not None)

    def in_order(self) -> tuple[KeyValue, ...]:
        return tuple(self.rows[key] for key in sorted(self.rows))

    async def watch_again(self) -> None:
        """Have a watch tell all that happened; from where the past begins when some of it is compacted."""
        if not self._events:
            return
        told: list[Told] = []
        since = self._first
        with self.feature.clock.timeout(_WATCH_SECONDS) as scope:
            while since <= self.revision:
                try:
                    await self._watch(since, told)
                    break
                except Compacted as gone:
                    oldest = gone.compact_revision
                    self.feature.tell("compacted", value=oldest)
                    self.feature.must(oldest > since, f"a watch from {since} was ended, {oldest} is there")
                    since = oldest
                    told.clear()
                except (WatchCancelled, OutcomeUnknown):
                    return
        if scope.cancelled_caught and not self.feature.last:
            raise Indeterminate("the watch was not told everything in time")
        self.feature.same(f"what a watch from {since} tells", told, self.events(self.prefix, self.end, since))

    async def _watch(self, since: int, told: list[Told]) -> None:
        """Add to ``told`` what a watch tells of the revisions from ``since`` on. Raises as watches do."""
        client = self.feature.client
        async with client.watch(self.prefix, range_end=self.end, start_revision=since) as watch:
            while not told or told[-1][0] < self.revision:
                for event in (await watch.receive()).events:
                    kv = event.kv
                    told.append((kv.mod_revision, kv.key, kv if event.kind == "put" else None))
