"""``WatchStream``: the changes to a key range, each delivered exactly once and in order."""

from __future__ import annotations

from types import TracebackType
from typing import AnyStr

import trio

from ..rpc.batches import BatchedIterator
from ..rpc.client import RpcClient
from ..rpc.encoding import Reader
from ..rpc.watch import Watch
from .values import Event, events_of


class WatchStream(BatchedIterator[Event[AnyStr]]):
    """An async iterator over the changes to a key range. It resumes automatically after a lost connection.

    With ``async with``, the watch is established before the body starts and cancelled at exit. Without it,
    the watch is established on the first iteration and cancelled after the stream is garbage collected.
    Establishing it raises ``Unreachable`` after the client's timeout.

    An idle watch normally survives a compaction and a reconnect, because the client requests progress
    notifications every few seconds. A compaction that keeps less history than that can still end it. The
    client cannot request them with etcd before 3.4.31, or 3.5 before 3.5.13.

    A watch can miss a restore that happened between a listing or a saved ``since`` and its start. With etcd
    or a proxy, it can also miss one whose revisions are compacted. Neither happens if the restore raises the
    revision: every watch then raises ``Compacted``.

    Example::

        async with db.watch(prefix="jobs/") as changes:
            await db.put("jobs/1", "new")
            async for event in changes:
                assert (event.key, event.value) == ("jobs/1", "new")
                break
    """

    _can_be_lost = False  # for the asyncio bridge

    def __init__(self, client: RpcClient, watch: Watch, read: Reader[AnyStr]) -> None:
        super().__init__()
        self._client = client
        self._opened = False
        self._watch = watch
        self._read: Reader[AnyStr] = read

    async def __aenter__(self) -> WatchStream[AnyStr]:
        if self._opened:
            await trio.lowlevel.checkpoint()
        else:
            self._watch.close_stream()  # a step that has outlived the previous block has opened another
            with self._client.opening("a watch"):
                await self._watch.__aenter__()
            self._opened = True
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._opened = False
        await self._watch.__aexit__(kind, error, trace)

    def __aiter__(self) -> WatchStream[AnyStr]:
        return self

    async def __anext__(self) -> Event[AnyStr]:
        """Return the next change, without a time limit. A cancelled call loses no change.

        Raises:
            Compacted: Undelivered revisions were compacted. List the keys and watch from that revision.
            ClusterMismatch: The endpoints now belong to another cluster, which only a new client follows.
            ClusterRestored: The cluster was restored or replaced. Recover as from ``Compacted``.
            WatchCancelled: The server ended the watch, for example because the user lost read permission.
        """
        return await self._next_item()

    def _is_ready(self) -> bool:
        return self._opened and bool(self._batch)

    async def _refill(self) -> None:
        if self._opened:
            received = await self._watch.receive_messages()
            self._batch.extend(events_of(received.events, self._read))
        else:
            await self.__aenter__()


def next_revision_of(stream: WatchStream[AnyStr]) -> int:
    """Return the first revision that a stream has not received yet. This is not public API."""
    return stream._watch.next_revision
