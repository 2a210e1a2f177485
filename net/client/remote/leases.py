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

from ..holding.lease import REVOKE_SECONDS, Lease, LeaseLost, cancel_on_loss, open_lease
from ..keys.observe import is_transient
from ..rpc.client import RpcClient
from ..rpc.values import Delete
from .directory import Owner

#: The rows that one transaction deletes: half of the default of ``--max-txn-ops``.
_DELETES_MAX: Final = 64


class _SharedLease:
    """One lease, from its grant until its loss or the exit of its last user."""

    def __init__(self) -> None:
        self.users: dict[Owner, None] = {}
        self.lease: Lease | None = None
        self.granted = trio.Event()
        self.ended = trio.Event()
        self.scope = trio.CancelScope()
        self.is_usable = True

    async def keep(self, client: RpcClient, ttl: int) -> None:
        """Grant the lease and renew it, until ``scope`` is cancelled."""
        error: TercetError = LeaseLost("the lease of this instance has ended, because its client was closed")
        try:
            with self.scope:
                async with open_lease(client, ttl) as self.lease:
                    cancel_on_loss(self.lease, self._on_loss)
                    self.granted.set()
                    await trio.sleep_forever()
        except TercetError as problem:
            error = problem
        except RuntimeError:  # the revocation has found the client closed, so the lease just expires
            if not client.connector.tasks.is_cancelled:
                raise
        finally:
            self._fail_users(error)
            self.ended.set()

    def _on_loss(self) -> None:
        assert self.lease is not None
        cause = f"it was revoked, or not renewed within its {self.lease.ttl} s"
        self._fail_users(LeaseLost(f"lease {self.lease.id:x} of this instance was lost: {cause}"))

    def _fail_users(self, error: TercetError) -> None:
        self.is_usable = False
        for user in self.users:
            user.lose(copy(error))


class SharedLeases:
    """One lease for all instances with the same endpoint and time to live.

    On asyncio, a lease is renewed only while the loop of its first user responds. So two loops share none.
    """

    def __init__(self, client: RpcClient) -> None:
        self._client = client
        self._leases: dict[tuple[int, int], _SharedLease] = {}

    @asynccontextmanager
    async def use(self, user: Owner, ttl: int) -> AsyncIterator[Lease]:
        """Yield a live lease. If it is not granted or is lost, ``user.lose`` must cancel the caller."""
        name = (user.address.endpoint, ttl)
        shared = self._leases.get(name)
        if shared is None or not shared.is_usable or (shared.lease is not None and shared.lease.lost):
            shared = self._leases[name] = _SharedLease()
            self._client.connector.tasks.start_soon(shared.keep, self._client, ttl)
        shared.users[user] = None
        try:
            await shared.granted.wait()
            assert shared.lease is not None
            yield shared.lease
        finally:
            del shared.users[user]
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

    async def remove(self, row: bytes) -> None:
        """Like ``remove_soon``, and wait up to ``REVOKE_SECONDS``, even if the caller is cancelled."""
        removed = self.remove_soon(row)
        with trio.CancelScope(shield=True), self._client.world.clock.timeout(REVOKE_SECONDS):
            await removed.wait()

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
