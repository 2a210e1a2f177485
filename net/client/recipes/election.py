"""Elections: one leader among many candidates, known to all by what it proclaims."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import AnyStr, Generic

from ..conflict import Conflict
from ..encoding import Reader, below, decode, encode, reader_of
from ..observe import Observer
from ..rpc.client import RpcClient
from ..rpc.values import Put
from ..values import KeyValue, key_value_of
from .mutex import LockHandle, WaitQueue, is_place

__all__ = ["Election", "LeaderHandle"]


class LeaderHandle(LockHandle):
    """The office of a leader; see ``LockHandle`` for its fencing token.

    Example::

        async with db.election("scheduler").campaign("10.0.0.1") as office:
            await office.proclaim("10.0.0.1, busy")
    """

    def __init__(self, held: LockHandle, client: RpcClient) -> None:
        super().__init__(held.key, held.revision, held.lease)
        self._client = client

    async def proclaim(self, value: str | bytes) -> None:
        """Tell everybody something else. Raises ``Conflict`` when somebody else leads by now."""
        put = Put(self.key, encode(value), self.lease.id)
        if not (await self._client.txn(self.conditions(), [put], idempotent=True)).succeeded:
            raise Conflict(f"{decode(self.key)!r} leads no more")


class Election(Generic[AnyStr]):
    """The election of a name. Candidates of ``etcdctl elect`` and of etcd's own recipes take part in it.

    Example::

        election = db.election("scheduler")
        async with election.campaign("me"):
            leader = await election.leader()
            assert leader.value == "me"
    """

    def __init__(self, client: RpcClient, name: AnyStr) -> None:
        self._client = client
        self._line = WaitQueue(client, name)
        self._read: Reader[AnyStr] = reader_of(name)

    @asynccontextmanager
    async def campaign(
        self, value: str | bytes, *, ttl: int = 5, wait: float | None = None
    ) -> AsyncIterator[LeaderHandle]:
        """Wait to be elected, and lead while the body runs.

        Args:
            value: What others shall know of the leader, such as its address.
            ttl: Seconds until another leads when this one has died or is cut off.
            wait: Seconds to wait for the office; None: as long as it takes.

        Raises:
            LeaseLost: Leadership was lost; see ``Client.lock``.
            NotAcquired: Others led for all of ``wait``.
        """
        async with self._line.hold(encode(value), ttl, wait) as held:
            yield LeaderHandle(held, self._client)

    async def leader(self) -> KeyValue[AnyStr] | None:
        """Who leads now, by its value; None: nobody."""
        return (await self._look())[0]

    def leaders(self) -> Observer[KeyValue[AnyStr] | None]:
        """Who leads now, and whoever does from then on, for ``async for``; None while nobody does.

        What a leader proclaims is told, too.
        """
        return Observer(self._client, below(self._line.prefix), self._look)

    async def _look(self) -> tuple[KeyValue[AnyStr] | None, int]:
        start, end = below(self._line.prefix)
        found = await self._client.get(start, range_end=end, sort_order="ascend", sort_target="create")
        first = next((row for row in found.kvs if is_place(start, row)), None)
        return None if first is None else key_value_of(first, self._read), found.header.revision
