"""A service registry: each instance has a leased key that expires when the instance dies."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import AnyStr, Final, Generic

import trio

from tercet.core.errors import TercetError
from tercet.net.tasks import in_background

from ..encoding import Reader, encode, prefix_span, reader_of
from ..lease import open_lease
from ..observe import Observer
from ..rpc.client import RpcClient
from ..rpc.values import Put
from .ownership import watch_while

__all__ = ["Registry"]

#: The delay before a lost entry is written again.
PAUSE_SECONDS: Final = 0.5


class Registry(Generic[AnyStr]):
    """The live instances of a service, returned by ``Client.registry``. Each publishes a value.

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
        """Register an instance during an ``async with`` block.

        The body is never cancelled. If the entry is deleted, or its lease expires or is revoked, the entry is
        written again as soon as the cluster accepts it.

        Args:
            instance: The instance's name, such as ``10.0.0.1:8080``. A later instance with the same name
                replaces this one until it leaves.
            value: The metadata to publish for the instance.
            ttl: Seconds until the entry expires if this program dies.
        """
        registered = trio.Event()
        keep_registered = partial(
            self._keep_registered, self._prefix + encode(instance), encode(value), ttl, registered
        )
        async with in_background(keep_registered):
            await registered.wait()
            yield

    async def instances(self) -> dict[AnyStr, AnyStr]:
        """Return a dictionary that maps the name of each live instance to its value."""
        return (await self._load_instances())[0]

    def changes(self) -> Observer[dict[AnyStr, AnyStr]]:
        """Return an async iterator that yields ``instances()`` now and after every change."""
        return Observer(self._client, prefix_span(self._prefix), self._load_instances)

    async def _keep_registered(self, key: bytes, value: bytes, ttl: int, registered: trio.Event) -> None:
        """Write the entry, and write it again whenever it disappears, until cancelled."""
        while True:
            try:
                async with open_lease(self._client, ttl) as lease:
                    done = await self._client.txn((), [Put(key, value, lease.id)], idempotent=True)
                    registered.set()
                    await watch_while(self._client, key, done.header.revision, lease.ttl)
            except TercetError:  # once registered, retry even after a rejection such as a full quota
                if not registered.is_set():
                    raise
            await self._client.world.clock.sleep(PAUSE_SECONDS)

    async def _load_instances(self) -> tuple[dict[AnyStr, AnyStr], int]:
        start, end = prefix_span(self._prefix)
        found = await self._client.get(start, range_end=end)
        cut = len(self._prefix)
        rows = {self._read(row.key[cut:]): self._read(row.value) for row in found.kvs}
        return rows, found.header.revision
