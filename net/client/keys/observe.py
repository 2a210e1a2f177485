"""Observe a state derived from a key range: read the range once, and then apply the events of one watch.

A watch can trail the cluster by any amount. So after a change, a linearizable read of one key gives the
current revision, and the state is returned once the watch has passed that. A state thus includes every write
that was acknowledged before its step began. If the watch does not get there soon, the range is read again.
"""

from __future__ import annotations

from typing import Final, Generic, NamedTuple, TypeVar

import trio

from tercet.core.errors import Rejected, TercetError
from tercet.net.connections.backoff import Backoff

from ..holding.severity import is_transient
from ..rpc.channel import GrpcChannel
from ..rpc.client import RpcClient
from ..rpc.encoding import Span
from ..rpc.watch import Watch, orders_requested_progress
from .local_copy import LocalCopy

View = TypeVar("View")

#: The stream of a watch is closed after one or two such periods without a step.
IDLE_SECONDS: Final = 1.0  # Fixed: it concerns the reader, and not the network.
#: A watch may take this long to catch up, plus twice the duration of the last read of the range.
CATCH_UP_SECONDS: Final = 0.1  # Fixed: the duration of the read adapts the limit to the network.


class _LastRead(NamedTuple):
    """A read of the whole range, and the watch that follows it."""

    revision: int
    connection: GrpcChannel  # the one that was current before the read
    seconds: float
    watch: Watch


class Observer(Generic[View]):
    """An async iterator that yields the current state of a key range, and then each new state.

    ``Client.views``, ``Election.leaders`` and ``Registry.changes`` return observers.

    A slow reader skips intermediate states, but never the latest one. If the first state does not arrive
    within the client's timeout, the iterator raises ``Unreachable``; later it waits while the cluster is
    unreachable. It reads the state again after every reconnect, so it follows a restored cluster.

    It needs no closing: its watch ends within 2 seconds of its last step, and resumes with the next one.

    Example::

        await db.put("settings/color", "blue")
        async for settings in db.views(prefix="settings/"):
            assert settings == {"settings/color": "blue"}
            break  # without this, the loop runs again after each change
    """

    def __init__(
        self,
        client: RpcClient,
        span: Span,
        copy: LocalCopy[View],
        *,
        wait: bool = False,
    ) -> None:
        """Create an observer, without sending a request.

        Args:
            client: An entered client.
            span: The key range that the state is derived from.
            copy: Keeps the keys of that range, and derives the state.
            wait: Also wait for the first state without a limit.
        """
        self._waits_for_first_state = wait
        self._client = client
        self._span = span
        self._copy = copy
        self._has_returned_state = False
        self._last_read: _LastRead | None = None  # None: read again without a wait
        self._has_new_events = False  # the copy has events, but the watch has not caught up since
        self._catch_up_seconds = 0.0  # the time that steps have waited for that, including cancelled ones
        #: The connection whose server's version is known, and whether ``orders_requested_progress`` holds.
        self._progress_support: tuple[GrpcChannel, bool] | None = None
        self._stepping = trio.Lock()  # concurrent steps take turns
        self._step_count = 0
        self._has_idle_task = False  # ``_close_when_idle`` is running

    def __aiter__(self) -> Observer[View]:
        return self

    async def __anext__(self) -> View:
        """Return the state once it differs from the last one returned. A cancelled call loses nothing."""
        async with self._stepping:
            self._step_count += 1
            if self._has_returned_state or self._waits_for_first_state:
                return await self._next_state()
            with self._client.opening("a watch"):
                return await self._next_state()

    async def _next_state(self) -> View:
        """Wait for a change and update the copy, until its state is a new one. Retry transient errors.

        The attributes record the progress, so a call that follows a cancelled one continues with the same
        wait or read.
        """
        backoff = Backoff(self._client.world)
        while True:
            try:
                read = self._last_read
                if read is None or not await self._wait_for_change(read.revision, read.connection):
                    await self._read_range()
            except TercetError as error:
                self._drop_watch()
                if not is_transient(error):
                    raise
                await backoff.sleep()
            else:
                backoff.reset()
                self._has_new_events = False
                self._catch_up_seconds = 0.0
                if self._copy.commit() or not self._has_returned_state:
                    self._has_returned_state = True
                    return self._copy.state()

    async def _read_range(self) -> None:
        """Replace the copy with the result of a read, and prepare a watch, which opens on its first use."""
        self._drop_watch()
        client = self._client
        start, end = self._span
        connection = await client.connection()
        started_at = client.world.clock.monotonic()
        result = await client.get(start, range_end=end)
        self._copy.reset(result.kvs)
        revision = result.header.revision
        # The watch repeats the revision of the read. If it started at the next one, and a compaction ended
        # there, some releases of etcd would drop a deletion without an error (etcd issue 19179).
        watch = client.watch(
            start, range_end=end, start_revision=revision, seen_revision=revision, resume=False
        )
        self._last_read = _LastRead(revision, connection, client.world.clock.monotonic() - started_at, watch)

    def _drop_watch(self) -> None:
        if self._last_read is not None:
            self._last_read.watch.close_stream()
            self._last_read = None

    async def _wait_for_change(self, revision: int, connection: GrpcChannel) -> bool:
        """Wait for a change after the read at ``revision``. Return whether events have made the copy current.

        Revisions are comparable only on the same connection: another one may lead to a restored cluster.
        """
        assert self._last_read is not None
        if not connection.usable:
            return False
        if not self._has_idle_task:
            self._client.connector.tasks.start_soon(self._close_when_idle)
            self._has_idle_task = True
        while not self._has_new_events:
            await self._apply_next_batch(self._last_read)
        return await self._catch_up(self._last_read) and connection.usable

    async def _apply_next_batch(self, read: _LastRead) -> None:
        batch = await read.watch.receive()
        events = [event for event in batch.events if event.kv.mod_revision > read.revision]
        if events:
            self._copy.apply(events)
            self._has_new_events = True

    async def _catch_up(self, read: _LastRead) -> bool:
        """Apply the events up to the cluster's current revision. Return False if a read is the better way."""
        start, _end = self._span
        current = (await self._client.get(start, count_only=True)).header.revision
        watch = read.watch
        if watch.next_revision > current:
            return True
        # The later revisions may have changed only other keys, which no event would show.
        if not read.connection.usable or not await self._may_request_progress(read.connection):
            return False
        await watch.request_progress()
        # The limit ends a long backlog, and the wait for a proxy that ignores the request. Steps share it,
        # because a reader that polls with a shorter timeout would otherwise never get the state.
        seconds_left = max(CATCH_UP_SECONDS + 2 * read.seconds - self._catch_up_seconds, 0.0)
        clock = self._client.world.clock
        started_at = clock.monotonic()
        try:
            with clock.timeout(seconds_left):
                while watch.next_revision <= current:
                    await self._apply_next_batch(read)
        finally:
            self._catch_up_seconds += clock.monotonic() - started_at
        return watch.next_revision > current

    async def _may_request_progress(self, connection: GrpcChannel) -> bool:
        """Return whether the server of the current ``connection`` passes ``orders_requested_progress``."""
        if self._progress_support is None or self._progress_support[0] is not connection:
            try:
                version = (await self._client.status()).version
            except Rejected as error:
                if is_transient(error):
                    raise
                version = ""  # some releases of etcd report their status only to the root role
            self._progress_support = connection, orders_requested_progress(version)
        return self._progress_support[1]

    async def _close_when_idle(self) -> None:
        """Close the stream of the watch once the reader takes no further step, as after a ``break``."""
        while self._has_idle_task:
            async with self._stepping:  # a step may wait for a change for days
                step_count = self._step_count
            await self._client.world.clock.sleep(IDLE_SECONDS)
            self._has_idle_task = self._step_count != step_count
        if self._last_read is not None:
            self._last_read.watch.close_stream()
