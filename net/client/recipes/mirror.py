"""Local copies of a recipe's keys, through which a client waits once for all of its tasks.

With one watch for each waiting task, every change would cost as many messages as there are tasks. A mirror
has one watch, and wakes only the tasks that can proceed. It can be stale, so a task that it wakes still
sends its own request to acquire a slot or to claim a job.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Hashable
from contextlib import asynccontextmanager
from typing import TypeVar, cast

from tercet.core.errors import TercetError

from ...common.tasks import in_background
from ...connections.backoff import Backoff
from ..observe import is_transient
from ..rpc.client import RpcClient
from .mutex import RECHECK_SECONDS


class Mirror(ABC):
    """A copy of some keys, which a background task updates while any task uses it."""

    def __init__(self, client: RpcClient) -> None:
        self.users = 0
        self._client = client

    async def follow(self) -> None:
        """Update the copy until cancelled. Transient errors are retried."""
        backoff = Backoff(self._client.world)
        while True:
            try:
                await self._load()
                with self._client.world.clock.timeout(RECHECK_SECONDS):
                    await self._watch()
                backoff.reset()
            except TercetError as error:
                if not is_transient(error):
                    raise
                await backoff.sleep()

    @abstractmethod
    async def _load(self) -> None:
        """Replace the copy with the result of a read."""

    @abstractmethod
    async def _watch(self) -> None:
        """Apply the changes that follow the read. Return to read again."""


AnyMirror = TypeVar("AnyMirror", bound=Mirror)


class Mirrors:
    """The mirrors that the tasks of one client are using."""

    def __init__(self, client: RpcClient) -> None:
        self._client = client
        self._mirrors: dict[Hashable, Mirror] = {}

    @asynccontextmanager
    async def open(self, key: Hashable, create: Callable[[], AnyMirror]) -> AsyncIterator[AnyMirror]:
        """Yield the mirror for ``key``, or a new one. A failed update cancels the body, and raises."""
        if key not in self._mirrors:
            self._mirrors[key] = create()
        mirror = cast("AnyMirror", self._mirrors[key])
        mirror.users += 1
        try:
            async with in_background(lambda: self._client.connector.share(mirror, mirror.follow)):
                yield mirror
        finally:
            mirror.users -= 1
            if not mirror.users:
                del self._mirrors[key]
