"""A client's copy of the served keys of one class. It stays in use while the cluster has no quorum.

One read loads it, and one watch updates it. It may be stale: a call then reaches a former instance, or one
that has ended and says so. The same watch tells this client's instances that they have lost their keys.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from math import inf
from typing import Final, NamedTuple

import trio

from tercet.core.errors import TercetError
from tercet.core.remote.keys import Address, address_of, end_of, read_value, service_prefix

from ..holding.follow import follow, raise_unless_transient
from ..holding.lease import LeaseLost
from ..rpc.client import RpcClient
from ..rpc.errors import ClusterRestored, Compacted
from ..rpc.lifetime import ClientClosed
from ..rpc.values import KeyValue
from .instance_handle import InstanceHandle

#: A copy that nothing has used for one or two such periods is dropped.
CACHE_SECONDS: Final = 60.0


class Route(NamedTuple):
    """The instance that has a key."""

    endpoint: int
    instance: int
    token: int
    value: bytes  # of its row


class Directory:
    """The served keys of a class. Any thread may call ``find``, and only the client's loop the rest.

    Args:
        on_unowned_row: Called with each row that is not in ``owners``. A late write may have created it.

    Attributes:
        revision: The copy has every change up to this one; 0 if it is not loaded.
        owners: This client's instances, by the names of their rows, from before those are written.
        own_unkeyed: The routes to those without a key, which need no row for calls of this client.
    """

    def __init__(
        self, client: RpcClient, service: str, on_unowned_row: Callable[[Address, bytes], None]
    ) -> None:
        self.revision = 0
        self.owners: dict[bytes, InstanceHandle] = {}
        self.own_unkeyed: dict[str, Route] = {}
        self._client = client
        self._prefix = service_prefix(service)
        self._on_unowned_row = on_unowned_row
        self._routes: dict[str, Route] = {}
        self._waiters: dict[str, dict[trio.CancelScope, None]] = {}  # by key
        self._error: Exception | None = None  # which has ended the last attempt to follow
        self._is_following = False
        self._was_used = False

    def find(self, key: str) -> Route | None:
        """Return the instance of a key; None if it has none, or if the copy is not loaded."""
        self._was_used = True
        return self._routes.get(key) or self.own_unkeyed.get(key)

    async def wait_for_change(self, key: str, known: Route | None, seconds: float) -> None:
        """Wait up to ``seconds`` until ``find`` returns another value than ``known``.

        Raises:
            Rejected: The user may not read the keys, or the cluster is another one.
            ClientClosed: The client was closed.
        """
        self.follow()
        with self._client.world.clock.timeout(seconds) as scope:
            waiters = self._waiters.setdefault(key, {})
            waiters[scope] = None
            try:
                if self.find(key) == known:
                    await trio.sleep_forever()
            finally:
                del waiters[scope]
                if not waiters:
                    del self._waiters[key]
        if self._error is not None:
            raise copy(self._error)

    def follow(self) -> None:
        """Load the copy and keep it current, unless that is under way. Raises ``ClientClosed``."""
        if self._client.connector.tasks.is_cancelled:
            raise ClientClosed
        self._was_used = True
        if not self._is_following:
            self._is_following = True
            self._error = None
            self._client.connector.tasks.start_soon(self._follow)

    def add_own(self, address: Address, token: int, value: bytes) -> bool:
        """Record a row that this client has just written. Return False if it is already gone."""
        route = self._routes.get(address.key)
        if route is not None and route.token >= token:
            return route.token == token
        if self.revision >= token:
            return False
        self._put(address.key, Route(address.endpoint, address.instance, token, value))
        return True

    def forget(self, address: Address) -> None:
        """Remove the route to an instance that has ended."""
        route = self._routes.get(address.key)
        if route is not None and (route.endpoint, route.instance) == (address.endpoint, address.instance):
            del self._routes[address.key]
            self._wake(address.key)

    def _put(self, key: str, route: Route) -> None:
        present = self._routes.get(key)
        if present is None or present.token <= route.token:  # ``add_own`` may be ahead of the watch
            self._routes[key] = route
            self._wake(key)

    def _wake(self, key: str) -> None:
        for scope in self._waiters.get(key, ()):
            scope.cancel()

    def _is_needed(self) -> bool:
        return bool(self.owners or self._waiters or self._was_used)

    async def _follow(self) -> None:
        """Keep the copy current while it is needed, or until an error that no retry can fix."""
        known_restores = self._client.restores
        is_stale = True
        may_go_back = False

        async def read() -> int | None:
            """Load the copy only if a new watch cannot continue it."""
            nonlocal known_restores, is_stale, may_go_back
            if not self._is_needed():
                return None
            restores = self._client.restores
            may_go_back |= restores != known_restores
            if may_go_back or is_stale:
                await self._load(may_go_back=may_go_back)
                known_restores = restores
                may_go_back = is_stale = False
            return self.revision

        def on_error(error: TercetError) -> None:
            nonlocal is_stale, may_go_back
            raise_unless_transient(error)
            is_stale |= isinstance(error, Compacted)
            may_go_back |= isinstance(error, ClusterRestored)

        try:
            await follow(self._client, read, self._watch, inf, on_error)
        except TercetError as error:
            self._fail(error)
        except trio.Cancelled:
            self._fail(ClientClosed())
            raise
        finally:
            self._is_following = False
            self._routes = {}
            self.revision = 0

    async def _load(self, *, may_go_back: bool) -> None:
        """Replace the copy with the state of the connected member, unless that member is behind the copy."""
        result = await self._client.get(self._prefix, range_end=end_of(self._prefix), serializable=True)
        revision = result.header.revision
        if revision < self.revision and not may_go_back:
            return  # the watch then fails again, because its revision is still compacted
        routes = {}
        for row in sorted(result.kvs, key=lambda row: row.create_revision):
            if address := self._address_of_live(row):
                routes[address.key] = Route(
                    address.endpoint, address.instance, row.create_revision, row.value
                )
        for owner in list(self.owners.values()):
            key = owner.address.key
            if owner.revision > revision and not may_go_back:
                if key in self._routes:
                    routes[key] = self._routes[key]
            elif owner.revision and (key not in routes or routes[key].token != owner.revision):
                owner.lose(_lost(owner.address, routes.get(key)))
        self._routes = routes
        self.revision = revision
        for key in self._waiters:
            if key in routes:
                self._wake(key)

    def _address_of_live(self, row: KeyValue[bytes]) -> Address | None:
        address = address_of(row.key) if row.lease else None
        if address is not None and row.key not in self.owners:
            self._on_unowned_row(address, row.key)
        return address

    async def _watch(self, revision: int) -> None:
        """Apply the changes until the copy is no longer needed."""
        end = end_of(self._prefix)
        watch = self._client.watch(
            self._prefix, range_end=end, start_revision=revision + 1, track_progress=True
        )
        async with watch:
            while self._is_needed():
                self._was_used = False
                with self._client.world.clock.timeout(CACHE_SECONDS):
                    async for batch in watch:
                        self._apply_all([event.kv for event in batch.events])

    def _apply_all(self, rows: list[KeyValue[bytes]]) -> None:
        # A takeover writes the successor's row after it has deleted the other one.
        losers = [self._apply(row) for row in rows]
        for owner in filter(None, losers):
            owner.lose(_lost(owner.address, self._routes.get(owner.address.key)))

    def _apply(self, row: KeyValue[bytes]) -> InstanceHandle | None:
        """Apply one event, and return the instance that it has ended. The row of a deletion has no lease."""
        self.revision = row.mod_revision
        if address := self._address_of_live(row):
            self._put(address.key, Route(address.endpoint, address.instance, row.create_revision, row.value))
            return None
        address = address_of(row.key)
        owner = self.owners.get(row.key)
        # An instance without a key writes the same row again after a loss, and this event may precede that.
        if address is not None and (owner is None or owner.revision < row.mod_revision):
            self.forget(address)
            if owner is not None and owner.revision:
                return owner
        return None

    def _fail(self, error: Exception) -> None:
        self._error = error
        for key in self._waiters:
            self._wake(key)
        for owner in list(self.owners.values()):
            owner.lose(error)


def _lost(address: Address, successor: Route | None) -> LeaseLost:
    cause = "its lease has ended, or its row was deleted"
    if successor is not None:
        cause = f"another instance has taken it, in the process {read_value(successor.value)[1]}"
    return LeaseLost(f"this {address.service} no longer has the key {address.key!r}: {cause}")
