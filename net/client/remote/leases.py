"""The leases that the instances of one client share, and the removal of their rows."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from copy import copy
from itertools import islice
from typing import Final

import trio

from tercet.core.errors import TercetError
from tercet.net.connections.backoff import Backoff

from ..holding.lease import Lease, LeaseLost, open_lease
from ..holding.severity import is_transient
from ..rpc.client import RpcClient
from ..rpc.values import Delete

#: The rows that one transaction deletes: half of the default of ``--max-txn-ops``.
_DELETES_MAX: Final = 64


class _SharedLease:
    """One lease, from its grant until its loss or the exit of its last user."""

    def __init__(self) -> None:
        self.users = 0
        self.lease: Lease | None = None
        self.error: TercetError = LeaseLost("this instance has no lease, because its client was closed")
        self.grant_ended = trio.Event()
        self.ended = trio.Event()
        self.scope = trio.CancelScope()

    @property
    def is_usable(self) -> bool:
        return not self.grant_ended.is_set() if self.lease is None else not self.lease.lost

    async def keep(self, client: RpcClient, ttl: int) -> None:
        """Grant the lease and renew it, until ``scope`` is cancelled."""
        try:
            with self.scope:
                async with open_lease(client, ttl) as self.lease:
                    self.grant_ended.set()
                    await trio.sleep_forever()
        except TercetError as error:
            self.error = error
        except RuntimeError:  # the revocation has found the client closed, so the lease just expires
            if not client.connector.tasks.is_cancelled:
                raise
        finally:
            self.grant_ended.set()
            self.ended.set()


class SharedLeases:
    """One lease for all instances with the same endpoint and time to live.

    On asyncio, a lease is renewed only while the loop of its first user responds. So two loops share none.
    """

    def __init__(self, client: RpcClient) -> None:
        self._client = client
        self._leases: dict[tuple[int, int], _SharedLease] = {}

    @asynccontextmanager
    async def use(self, endpoint: int, ttl: int) -> AsyncIterator[Lease]:
        """Yield a lease, or raise the error of its grant. Its loss cancels only the attached handles."""
        name = (endpoint, ttl)
        shared = self._leases.get(name)
        if shared is None or not shared.is_usable:
            shared = self._leases[name] = _SharedLease()
            self._client.connector.tasks.start_soon(shared.keep, self._client, ttl)
        shared.users += 1
        try:
            await shared.grant_ended.wait()
            if shared.lease is None:
                raise copy(shared.error)
            yield shared.lease
        finally:
            shared.users -= 1
            if not shared.users:
                if self._leases.get(name) is shared:
                    del self._leases[name]
                shared.scope.cancel()
                with trio.CancelScope(shield=True):  # its revocation has a short limit
                    await shared.ended.wait()


class RowRemover:
    """Deletes the rows of instances that have ended. It persists, because others may renew their lease."""

    def __init__(self, client: RpcClient) -> None:
        self._client = client
        self._rows: dict[bytes, trio.Event] = {}  # each with the event of its removal
        self._is_running = False

    def remove_soon(self, row: bytes) -> trio.Event:
        """Delete a row in the background. Return an event that is set once it is gone, or is given up."""
        if self._client.connector.tasks.is_cancelled:  # the client is closed, so the row's lease ends
            given_up = trio.Event()
            given_up.set()
            return given_up
        if not self._is_running:
            self._is_running = True
            self._client.connector.tasks.start_soon(self._remove_all)
        return self._rows.setdefault(row, trio.Event())

    async def _remove_all(self) -> None:
        backoff = Backoff(self._client.world)
        batch_size = _DELETES_MAX
        try:
            while self._rows:
                rows = list(islice(self._rows, batch_size))
                try:
                    await self._client.txn(success=[Delete(row) for row in rows], idempotent=True)
                except TercetError as error:
                    if is_transient(error):
                        await backoff.sleep()
                        continue
                    if len(rows) > 1:  # the member may allow fewer operations, or deny only one of them
                        batch_size = 1
                        continue
                backoff.reset()
                for row in rows:
                    self._rows.pop(row).set()
        finally:
            self._is_running = False
