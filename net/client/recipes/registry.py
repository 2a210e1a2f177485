"""Who offers a service, and where: entries that go when their owner dies."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import AnyStr, Final, Generic

import trio

from tercet.core.errors import TercetError
from tercet.net.tasks import beside

from ..encoding import Reader, below, encode, reader_of
from ..lease import open_lease
from ..observe import Observer
from ..rpc.client import RpcClient
from ..rpc.values import Put
from .ownership import watch_while

__all__ = ["Registry"]

#: The pause before an instance that has vanished tries to come back.
PAUSE_SECONDS: Final = 0.5


class Registry(Generic[AnyStr]):
    """The instances of a service, each with what it tells of itself.

    Example::

        web = db.registry("web")
        async with web.register("10.0.0.1:80", "blue"):
            assert await web.instances() == {"10.0.0.1:80": "blue"}
    """

    def __init__(self, client: RpcClient, service: AnyStr) -> None:
        self._client = client
        self._prefix = encode(service) + b"/"
        self._read: Reader[AnyStr] = reader_of(service)

    @asynccontextmanager
    async def register(
        self, instance: str | bytes, value: str | bytes = "", *, ttl: int = 5
    ) -> AsyncIterator[None]:
        """Keep an entry in the registry while the body runs.

        The body is never cancelled. If the entry is deleted, or its lease expires or is revoked, the entry
        is written again as soon as the cluster accepts it.

        Args:
            instance: Its name, such as ``10.0.0.1:8080``. A later instance with the same name replaces this
                one until it leaves.
            value: What others shall know of it.
            ttl: Seconds until others stop seeing an instance that has died.
        """
        there = trio.Event()
        stay = partial(self._stay, self._prefix + encode(instance), encode(value), ttl, there)
        async with beside(stay):
            await there.wait()
            yield

    async def instances(self) -> dict[AnyStr, AnyStr]:
        """The values of all instances that are alive, by their names."""
        return (await self._look())[0]

    def changes(self) -> Observer[dict[AnyStr, AnyStr]]:
        """The instances now, and again each time that one comes, goes or tells something else."""
        return Observer(self._client, below(self._prefix), self._look)

    async def _stay(self, key: bytes, value: bytes, ttl: int, there: trio.Event) -> None:
        """Write the entry, and write it again whenever it disappears, until cancelled."""
        while True:
            try:
                async with open_lease(self._client, ttl) as lease:
                    done = await self._client.txn((), [Put(key, value, lease.id)], idempotent=True)
                    there.set()
                    await watch_while(self._client, key, done.header.revision, lease.ttl)
            except TercetError:  # a refusal, too, such as of a full cluster, is no reason to stop serving
                if not there.is_set():
                    raise
            await self._client.world.clock.sleep(PAUSE_SECONDS)

    async def _look(self) -> tuple[dict[AnyStr, AnyStr], int]:
        start, end = below(self._prefix)
        found = await self._client.get(start, range_end=end)
        cut = len(self._prefix)
        rows = {self._read(row.key[cut:]): self._read(row.value) for row in found.kvs}
        return rows, found.header.revision
