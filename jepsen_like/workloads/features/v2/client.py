"""Asking members of API 2 for keys, each time another one."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Final, TypeVar

from tercet.core.errors import OutcomeUnknown
from tercet.jepsen_like.workloads.clients.v2 import V2Client, V2Reply

from ..base import FeatureClient

__all__ = ["CALL_SECONDS", "AnyMember"]

T = TypeVar("T")

CALL_SECONDS: Final = 2.0


class AnyMember:
    """What scenes of API 2 ask with."""

    def __init__(self, feature: FeatureClient) -> None:
        self.feature, self.draw = feature, feature.draw
        self.clients: list[V2Client] = []  # of each member

    @asynccontextmanager
    async def members(self) -> AsyncIterator[None]:
        """Be able to ask every member."""
        async with AsyncExitStack() as stack:
            self.clients = [
                await stack.enter_async_context(self._client(url)) for url in self.feature.setting.endpoints
            ]
            yield

    @asynccontextmanager
    async def waiting(self, path: str, **fields: str | int) -> AsyncIterator[V2Client]:
        """Wait for changes at any member, through a connection on which nothing else is asked."""
        async with self._client(self.draw.choice(self.feature.setting.endpoints)) as client:
            begin = partial(client.begin, "GET", path, wait="true", **fields)
            await self.feature.ask("wait", partial(self.within, begin), key=path)
            yield client

    def _client(self, url: str) -> V2Client:
        return V2Client(self.feature.setting.world, url.removeprefix("http://").partition(":")[0])

    async def within(self, call: Callable[[], Awaitable[T]]) -> T:
        """What comes of a call in time."""
        with self.feature.clock.timeout(CALL_SECONDS):
            return await call()
        raise OutcomeUnknown("no answer in time")

    async def ask(self, method: str, path: str, **fields: str | int) -> V2Reply:
        """One request, at any member."""
        client = self.draw.choice(self.clients)

        async def call() -> V2Reply:
            reply = await self.within(partial(client.ask, method, path, **fields))
            if reply.status >= 500:
                raise OutcomeUnknown(str(reply.body))
            return reply

        return await self.feature.ask(method, call, key=path, value=str(fields) if fields else None)
