"""A barrier: so many parties begin together, and end together.

Everybody who arrives puts a key of his own. As soon as enough of them wait, one transaction marks exactly
those as a round, whoever sends it: by putting them again, which gives them one and the same ``mod_revision``.
So latecomers belong to the next round, and the parties of a round know each other by its revision.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Final

from ..encoding import below, decode, encode
from ..lease import LeaseLost, open_lease
from ..observe import Observer
from ..rpc.client import RpcClient
from ..rpc.values import Compare, Delete, KeyValue, Put
from .mutex import is_place, owned_key, take_place
from .ownership import guard_key

__all__ = ["open_barrier"]

#: As many as fit into one transaction.
PARTIES_MAX: Final = 128


@asynccontextmanager
async def open_barrier(client: RpcClient, name: str | bytes, parties: int, ttl: int) -> AsyncIterator[int]:
    """Run the body together with others; see ``Client.barrier``."""
    if not 1 <= parties <= PARTIES_MAX:
        raise ValueError(f"need 1 to {PARTIES_MAX} parties, got {parties}")
    async with open_lease(client, ttl) as lease:
        place = await take_place(client, encode(name) + b"/", lease)
        barrier = _Barrier(client, encode(name) + b"/", parties)
        revision = await barrier.begin(place.key)
        async with guard_key(client, owned_key(place)):
            yield revision
        await client.txn((), [Delete(place.key)], idempotent=True)
        await barrier.end(revision)


class _Barrier:
    def __init__(self, client: RpcClient, prefix: bytes, parties: int) -> None:
        self._client = client
        self._parties = parties
        self._span = below(prefix)

    async def begin(self, key: bytes) -> int:
        """Wait until the key belongs to a round; the round's revision."""
        async for rows in Observer(self._client, self._span, self._look):
            mine = next((row for row in rows if row.key == key), None)
            if mine is None:
                break
            if mine.version > 1:
                return mine.mod_revision
            waiting = [row for row in rows if row.version == 1]
            if len(waiting) >= self._parties:
                await self._open(waiting[: self._parties])
        raise LeaseLost(f"{decode(key)!r} was deleted while its owner waited")

    async def end(self, revision: int) -> None:
        """Wait until every other party of the round has ended, or died."""
        async for rows in Observer(self._client, self._span, self._look):
            if not any(row.mod_revision == revision for row in rows):
                return

    async def _look(self) -> tuple[tuple[KeyValue, ...], int]:
        start, end = self._span
        found = await self._client.get(start, range_end=end, sort_order="ascend", sort_target="create")
        return tuple(row for row in found.kvs if is_place(start, row)), found.header.revision

    async def _open(self, parties: Sequence[KeyValue]) -> None:
        """Make them a round, unless one of them has gone or belongs to one by now."""
        compares = [Compare.mod_revision(row.key, "=", row.mod_revision) for row in parties]
        marks = [Put(row.key, ignore_value=True, ignore_lease=True) for row in parties]
        await self._client.txn(compares, marks, idempotent=True)
