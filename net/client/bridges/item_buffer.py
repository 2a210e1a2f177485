"""How the items of an iterator get from Trio to an asyncio task or a thread: a whole batch in one call."""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator
from typing import Any

import trio

from ..rpc.batches import BatchedIterator, batch_of


class _SingleItems(BatchedIterator[Any]):
    """Batches of one item, for an iterator whose item is a page or the latest state.

    Such an item covers a whole response. Reading ahead would send a request that the caller may not need, or
    deliver a state that a newer one has replaced.
    """

    def __init__(self, iterator: AsyncIterator[Any]) -> None:
        super().__init__()
        self._iterator = iterator

    async def _refill(self) -> None:
        self._batch.append(await anext(self._iterator))


class ItemBuffer:
    """The outcomes of an iterator's steps, kept until a caller takes them, so that a cancellation loses none.

    A caller takes an item in its own thread if ``is_ready`` returns True. Otherwise it runs ``fill`` on Trio,
    and then ``raise_error``. Items get no proxies, so they must have no async behavior.

    Attributes:
        items: The iterator's batch.
        is_ready: See ``BatchedIterator._is_ready``.
    """

    def __init__(self, iterator: AsyncIterator[Any]) -> None:
        self._source = iterator if isinstance(iterator, BatchedIterator) else _SingleItems(iterator)
        self._filling = trio.Lock()
        self._errors: deque[Exception] = deque()  # at most one, which arose while no item was ready
        self.items, self.is_ready = batch_of(self._source)

    def raise_error(self) -> None:
        """Raise the stored error and forget it, if there is one."""
        try:
            error = self._errors.popleft()
        except IndexError:
            return
        raise error

    async def fill(self) -> None:
        """On Trio: advance the iterator until an item is ready or an error is stored."""
        try:
            self._filling.acquire_nowait()  # a checkpoint would cost each batch another loop iteration
        except trio.WouldBlock:
            await self._filling.acquire()
        try:
            while not self._errors and not self.is_ready():
                await self._source._refill()
        except Exception as error:
            self._errors.append(error)
        finally:
            self._filling.release()
