"""``BatchedIterator``, the base of the iterators that receive many items in one response.

The received items wait in one queue, whatever the interface. A Trio task takes them after a checkpoint. An
asyncio task or a thread takes them in its own thread (``item_buffer``). So an item is delivered
exactly when it leaves the queue, and a position can be derived from the items that remain.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from typing import Generic, TypeVar

import trio

Item = TypeVar("Item")


class BatchedIterator(ABC, Generic[Item]):
    """An async iterator that takes its items from a batch, and receives the next one when that is empty."""

    def __init__(self) -> None:
        #: The undelivered items, oldest first. Trio appends to it, and any thread may call ``popleft``.
        self._batch: deque[Item] = deque()
        self._stepping = trio.Lock()  # concurrent steps take turns

    def _is_ready(self) -> bool:
        """In any thread: return whether the batch has an item that may be delivered."""
        return bool(self._batch)

    @abstractmethod
    async def _refill(self) -> None:
        """While ``_is_ready`` is false: make progress toward an item, or raise the error of the step.

        A batch has at most the items of one response. A cancelled call loses none.
        """

    async def _next_item(self) -> Item:
        """Deliver the next item to a Trio task. This is a checkpoint."""
        async with self._stepping:
            await trio.lowlevel.checkpoint_if_cancelled()  # while this task was acquiring the lock
            while not self._is_ready():
                await self._refill()
            return self._batch.popleft()


def batch_of(iterator: BatchedIterator[Item]) -> tuple[deque[Item], Callable[[], bool]]:
    """For a bridge: return an iterator's ``_batch`` and its ``_is_ready``."""
    return iterator._batch, iterator._is_ready
