"""A model of the keys that one feature workload owns: their state and their watch events."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from tercet.core.errors import OutcomeUnknown
from tercet.net.client.rpc.errors import Compacted, WatchCancelled
from tercet.net.client.rpc.prefix import prefix_end
from tercet.net.client.rpc.values import GetResult, KeyValue
from tercet.sim.common.objects import Component, ObjectId

from .base import Indeterminate
from .mismatch import ModelEvent, model_event_of

if TYPE_CHECKING:
    from .base import FeatureClient

_WATCH_SECONDS = 3.0


class KvModel:
    """A model of all keys under a prefix, following etcd's rules.

    Attributes:
        rows: The current state.
        revision: That of the last change.
        verified_revision: The last revision at which a read matched the model.
    """

    def __init__(self, feature: FeatureClient, name: str) -> None:
        self.feature = feature
        self.prefix = f"{name}/".encode()
        self.rows: dict[bytes, KeyValue[bytes]] = {}
        self.revision = 0
        self.verified_revision = 0
        self._first_revision = 0  # of the first change
        self._events: list[ModelEvent] = []

    @property
    def end(self) -> bytes:
        """The end of the key range."""
        return prefix_end(self.prefix)

    @property
    def watch(self) -> ObjectId:
        """The watches of all its keys."""
        return ObjectId.watch("", self.prefix, self.end)

    def key(self, name: str | int) -> bytes:
        return self.prefix + str(name).encode()

    def put(self, key: bytes, value: bytes | None, lease: int | None, revision: int) -> None:
        """Model a put. A ``value`` or ``lease`` of None keeps the old one."""
        is_repeated = any(event.identity == (revision, key) for event in self._events)
        self._advance(revision, is_repeated=is_repeated)
        absent = KeyValue(key, b"", create_revision=revision, mod_revision=revision, version=0, lease=0)
        old = self.rows.get(key, absent)
        row = KeyValue(
            key,
            old.value if value is None else value,
            create_revision=old.create_revision,
            mod_revision=revision,
            version=old.version + 1,
            lease=old.lease if lease is None else lease,
        )
        self.rows[key] = row
        self._events.append(ModelEvent(revision, key, row))

    def delete(self, keys: Iterable[bytes], revision: int) -> None:
        """Model the deletion of these keys in one revision."""
        for key in sorted(keys):
            self._advance(revision)
            del self.rows[key]
            self._events.append(ModelEvent(revision, key, None))

    def on_lease(self, lease: int) -> list[bytes]:
        """Return the keys attached to a lease, sorted."""
        return sorted(key for key, row in self.rows.items() if row.lease == lease)

    def _advance(self, revision: int, *, is_repeated: bool = False) -> None:
        """Move to the revision of a change. It must not be older, or change the same key a second time."""
        self.feature.check(
            revision >= self.revision and not is_repeated,
            f"revision {revision} came after {self.revision}",
            objects=[ObjectId.revision(revision), ObjectId.prefix(self.prefix)],
        )
        self._first_revision = self._first_revision or revision
        self.revision = revision

    # -- verification -----------------------------------------------------------------------------

    async def verify(self) -> None:
        """Read all keys and compare them with the model."""
        self.compare(await self.read())

    async def read(self) -> GetResult:
        """Read all keys from the cluster."""
        client = self.feature.client
        return await self.feature.expect_ok(
            "range", lambda: client.get(self.prefix, range_end=self.end), key=self.prefix.decode()
        )

    def compare(self, response: GetResult) -> None:
        """Compare a response that covers all keys with the model."""
        self.feature.check_equal("the keys", response.kvs, self.in_order())
        self.feature.check_equal(
            "the key count", response.count, len(self.rows), objects=[ObjectId.prefix(self.prefix)]
        )
        self.verified_revision = response.header.revision

    @property
    def revisions(self) -> list[int]:
        """The revisions with changes, in order."""
        return sorted({event.revision for event in self._events})

    def events(self, start: bytes, end: bytes, since: int) -> list[ModelEvent]:
        """Return the expected events of a watch on [start, end) from revision ``since``."""
        return [event for event in self._events if event.revision >= since and start <= event.key < end]

    def at(self, revision: int) -> tuple[KeyValue[bytes], ...]:
        """Return the keys at a revision, sorted."""
        rows = {event.key: event.row for event in self._events if event.revision <= revision}
        return tuple(row for _, row in sorted(rows.items()) if row is not None)

    def in_order(self) -> tuple[KeyValue[bytes], ...]:
        return tuple(self.rows[key] for key in sorted(self.rows))

    async def verify_events(self) -> None:
        """Replay all events with a watch and verify them. Skip the revisions that were compacted.

        Check nothing if the watch is canceled for another reason, or if its outcome is unknown.
        """
        if not self._events:
            return
        received: list[ModelEvent] = []
        since = self._first_revision
        with self.feature.clock.timeout(_WATCH_SECONDS) as scope:
            while since <= self.revision:
                try:
                    await self._receive_events(since, received)
                    break
                except Compacted as error:
                    self._check_compaction(since, error.compact_revision)
                    since = error.compact_revision
                    received.clear()
                except (WatchCancelled, OutcomeUnknown):
                    return
        # After healing, no fault excuses a timeout, so the check below reports the missing event.
        if scope.cancelled_caught and not self.feature.is_final:
            raise Indeterminate("timed out waiting for watch events")
        self.feature.check_events(
            f"a watch from revision {since}", received, self.events(self.prefix, self.end, since), self.watch
        )

    def _check_compaction(self, since: int, compact_revision: int) -> None:
        """Check that the compaction for which a member has canceled a watch includes the watch's start."""
        self.feature.record("compacted", value=compact_revision)
        self.feature.check(
            compact_revision > since,
            f"a watch from {since} was canceled, but the compact revision is {compact_revision}",
            objects=[self.watch, ObjectId.revision(since), ObjectId.component(Component.COMPACTION)],
        )

    async def _receive_events(self, since: int, received: list[ModelEvent]) -> None:
        """Append the events from revision ``since`` to ``received``, up to the model's last change."""
        client = self.feature.client
        async with client.watch(self.prefix, range_end=self.end, start_revision=since) as watch:
            while not received or received[-1].revision < self.revision:
                batch = await watch.receive()
                received.extend(map(model_event_of, batch.events))
