"""Observe a state derived from a key range: read it, and read it again whenever the range changes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Generic, NamedTuple, TypeVar

import trio

from tercet.core.errors import OutcomeUnknown, TercetError, Unavailable
from tercet.net.connections.backoff import Backoff

from .encoding import Span
from .rpc.channel import GrpcChannel
from .rpc.client import RpcClient
from .rpc.errors import Compacted

View = TypeVar("View")


class _LastRead(NamedTuple):
    """The revision of a read, and the connection that was current before it."""

    revision: int
    connection: GrpcChannel


class Observer(Generic[View]):
    """An async iterator that yields the current state of a key range, and then each new state.

    ``Client.views``, ``Election.leaders`` and ``Registry.changes`` return observers.

    A slow reader skips intermediate states, but never the latest one. If the first state does not arrive
    within the client's timeout, the iterator raises ``Unreachable``; later it waits while the cluster is
    unreachable. It reads the state again after every reconnect, so it follows a restored cluster.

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
        load: Callable[[], Awaitable[tuple[View, int]]],
        *,
        wait: bool = False,
    ) -> None:
        """Create an observer, without sending a request.

        Args:
            client: An entered client.
            span: The key range that the state is derived from.
            load: Reads the state and returns it with its revision.
            wait: Also wait for the first state without a limit.
        """
        self._waits_for_first_state = wait
        self._client = client
        self._span = span
        self._load = load
        self._has_returned_state = False
        self._returned_state: View | None = None  # the latest one; None can also be a state
        #: The read after which to wait for a change. None: read again without a wait.
        self._last_read: _LastRead | None = None
        self._stepping = trio.Lock()  # concurrent steps take turns

    def __aiter__(self) -> Observer[View]:
        return self

    async def __anext__(self) -> View:
        """Return the state once it differs from the last one returned. A cancelled call loses nothing."""
        async with self._stepping:
            if self._has_returned_state or self._waits_for_first_state:
                return await self._next_state()
            with self._client.opening("a watch"):
                return await self._next_state()

    async def _next_state(self) -> View:
        """Wait for a change and load the state, until that is a new one. Retry transient errors.

        ``_last_read`` records the progress, so a call that follows a cancelled one continues with the same
        wait or read.
        """
        backoff = Backoff(self._client.world)
        while True:
            try:
                if self._last_read is not None:
                    await self._wait_for_change(self._last_read.revision, self._last_read.connection)
                    self._last_read = None
                connection = await self._client.connection()
                view, revision = await self._load()
            except TercetError as error:
                self._last_read = None
                if not is_transient(error):
                    raise
                await backoff.sleep()
            else:
                backoff.reset()
                self._last_read = _LastRead(revision, connection)
                if not self._has_returned_state or view != self._returned_state:
                    self._has_returned_state = True
                    self._returned_state = view
                    return view

    async def _wait_for_change(self, revision: int, connection: GrpcChannel) -> None:
        """Wait until a key may have changed since the read at ``revision``.

        The revision is valid only on the same connection: another one may lead to a restored cluster.
        """
        if not connection.usable:
            return
        start, end = self._span
        async with self._client.watch(
            start, range_end=end, start_revision=revision + 1, seen_revision=revision, resume=False
        ) as watch:
            await watch.receive()


def is_transient(error: TercetError) -> bool:
    """Return whether reading the state again later may succeed."""
    return isinstance(error, (Compacted, OutcomeUnknown, Unavailable))
