"""Leader election among clients. The leader publishes a value, such as its address."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from typing import AnyStr, Generic

from ..holding.conflict import write_if
from ..holding.handle import LockHandle
from ..keys.local_copy import DerivedCopy
from ..keys.observe import Observer
from ..keys.values import key_value_of
from ..rpc.client import RpcClient
from ..rpc.encoding import Reader, encode, prefix_span, reader_of
from ..rpc.values import KeyValue, Put
from .contenders import is_contender
from .mutex import WaitQueue


class LeaderHandle(LockHandle):
    """Leadership of an election, yielded by ``Election.campaign``. See ``LockHandle`` for the fencing token.

    Example::

        async with db.election("scheduler").campaign("10.0.0.1") as leader:
            await leader.proclaim("10.0.0.1, busy")
    """

    def __init__(self, held: LockHandle, client: RpcClient) -> None:
        super().__init__(held.key, held.revision, held.lease)
        self._held = held
        self._client = client

    @property
    def plain_handle(self) -> LockHandle:
        """Internal: the lock's handle. Because of ``proclaim``, a bridge wraps this one in a proxy."""
        return self._held

    async def proclaim(self, value: str | bytes) -> None:
        """Publish a new value without giving up leadership.

        Raises:
            Conflict: This client is no longer the leader. The value was not written.
            OutcomeUnknown: A response was lost, and the leadership has ended since, or the timeout has.
        """
        put = Put(self.key, encode(value), self.lease.id)
        await write_if(self._client, [], [put], self, idempotent=True)


class Election(Generic[AnyStr]):
    """A leader election, returned by ``Client.election``.

    It is compatible with ``etcdctl elect`` and with etcd's election recipe.

    Example::

        election = db.election("scheduler")
        async with election.campaign("me"):
            leader = await election.leader()
            assert leader.value == "me"
    """

    def __init__(self, client: RpcClient, name: AnyStr) -> None:
        self._client = client
        self._queue = WaitQueue(client, name, "election")
        self._read: Reader[AnyStr] = reader_of(name)

    @asynccontextmanager
    async def campaign(
        self, value: str | bytes, *, ttl: int = 5, wait: float | None = None
    ) -> AsyncIterator[LeaderHandle]:
        """Wait to be elected, and stay the leader during an ``async with`` block.

        Args:
            value: The value to publish as the leader, such as this program's address.
            ttl: Seconds until another candidate takes over if this program dies or loses contact with the
                cluster.
            wait: Seconds to wait for leadership; 0: lead only if there is no leader; None: no limit.

        Returns:
            A context manager that yields a ``LeaderHandle`` with the fencing token.

        Raises:
            LeaseLost: Leadership was lost; see ``Client.lock``.
            NotAcquired: This candidate was not elected within ``wait`` seconds. The body did not run.
        """
        async with self._queue.hold(encode(value), ttl, wait) as held:
            yield LeaderHandle(held, self._client)

    async def leader(self, *, serializable: bool = False) -> KeyValue[AnyStr] | None:
        """Return the current leader's key and published value, or None if there is no leader.

        With ``serializable``, the connected member responds without a quorum, and may be stale.
        """
        start, end = prefix_span(self._queue.prefix)
        result = await self._client.get(
            start, range_end=end, sort_order="ascend", sort_target="create", serializable=serializable
        )
        return self._leader_among(result.kvs)

    def leaders(self) -> Observer[KeyValue[AnyStr] | None]:
        """Return an async iterator over the current leader and every later one.

        It yields None while there is no leader, and yields again when the leader proclaims a new value.
        """
        return Observer(self._client, prefix_span(self._queue.prefix), DerivedCopy(self._leader_among))

    def _leader_among(self, rows: Iterable[KeyValue[bytes]]) -> KeyValue[AnyStr] | None:
        """Return the first contender of rows in the order of their creation, or None if there is none."""
        oldest = next((row for row in rows if is_contender(self._queue.prefix, row)), None)
        return None if oldest is None else key_value_of(oldest, self._read)
