"""Local copies of a recipe's keys, through which a client waits once for all of its tasks.

With one watch for each waiting task, every change would cost as many messages as there are tasks. A cache
has one watch, and wakes only the tasks that can proceed. It can be stale, so a task that it wakes still
sends its own request to acquire a slot or to claim a job.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Hashable
from contextlib import asynccontextmanager
from typing import TypeVar, cast

from ...common.tasks import in_background
from ..holding.follow import RECHECK_SECONDS, follow
from ..rpc.client import RpcClient


class KeyCache(ABC):
    """A copy of some keys, which a background task updates while any task uses it."""

    def __init__(self, client: RpcClient) -> None:
        self.users = 0
        self._client = client
        self._revision = 0

    async def follow(self) -> None:
        """Update the copy until cancelled. Transient errors are retried."""
        await follow(self._client, self._load, self._watch, RECHECK_SECONDS)

    @abstractmethod
    async def _load(self) -> int:
        """Replace the copy with the result of a read, and return its revision."""

    @abstractmethod
    async def _watch(self, revision: int) -> None:
        """Apply the changes after ``revision``. Return to read again."""


AnyCache = TypeVar("AnyCache", bound=KeyCache)


class KeyCaches:
    """The caches that the tasks of one client are using."""

    def __init__(self, client: RpcClient) -> None:
        self._client = client
        self._caches: dict[Hashable, KeyCache] = {}

    @asynccontextmanager
    async def open(self, key: Hashable, create: Callable[[], AnyCache]) -> AsyncIterator[AnyCache]:
        """Yield the cache for ``key``, or a new one. A failed update cancels the body, and raises."""
        if key not in self._caches:
            self._caches[key] = create()
        cache = cast("AnyCache", self._caches[key])
        cache.users += 1
        try:
            async with in_background(lambda: self._client.connector.share(cache, cache.follow)):
                yield cache
        finally:
            cache.users -= 1
            if not cache.users:
                del self._caches[key]
