"""How an instance takes its key, keeps it and gives it up; ``core.remote.keys`` has the rows.

The takeover is conditional on what the instance has seen: no row of the key is newer than that. So an attempt
that was delayed in the network cannot displace a successor. If the key is free by then, it creates a row
without an instance, which the client's directory notices and deletes.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

import trio

from tercet.core.errors import TercetError
from tercet.core.remote.keys import Address, Tenure, end_of, key_prefix, read_value, row_value
from tercet.net.common.tasks import in_background
from tercet.net.connections.backoff import Backoff
from tercet.net.real.client_world import process_name

from ..holding.conflict import Conflict, write_if
from ..holding.handle import LockHandle
from ..holding.lease import Lease, LeaseLost, first_write
from ..recipes.task_errors import is_misconfigured
from ..rpc.client import RpcClient
from ..rpc.errors import ClusterMismatch
from ..rpc.values import Compare, Delete, Get, GetResult, Operation, Put
from .directory import Directory, Route
from .leases import RowRemover, SharedLeases
from .served_class import ServedClass

#: The takeovers of one client that are in flight. The timeout of a further one begins when it is sent.
TAKEOVERS_MAX: Final = 64
#: An instance without a key looks again after this long whether another one still has its name.
_RECHECK_SECONDS: Final = 30.0  # Fixed: it only repeats a read that the watch normally makes unnecessary.
#: After the lease of a ``held`` has expired, its own block gets this long to cancel a ``serve`` inside it.
_OWNER_FIRST_SECONDS: Final = 0.25  # Fixed: it covers a wake-up of another thread.


class Registration:
    """One tenure of a key by an instance of this client.

    Args:
        fence: The ``held`` of the ``serve``, or None.
        on_loss: Called on the client's loop when ``lost`` becomes true.

    Attributes:
        error: Why it was lost, or None.
    """

    def __init__(
        self,
        address: Address,
        served: ServedClass,
        tenure: Tenure,
        fence: LockHandle | None,
        on_loss: Callable[[], object],
    ) -> None:
        self.address = address
        self.served = served
        self.row = address.row()
        self.tenure = tenure
        self.fence = fence
        self.token = 0
        self.lease: Lease | None = None
        self.error: Exception | None = None
        self.has_ended = False
        self.scope = trio.CancelScope()
        self._on_loss = on_loss

    @property
    def lost(self) -> bool:
        """Whether it has lost its key or its own lease, or has ended. Thread-safe."""
        if self.error is not None or self.has_ended:
            return True
        return self.fence is None and self.lease is not None and self.lease.lost

    def lose(self, error: Exception) -> None:
        """Cancel the block, which then raises ``error``. Once its calls have ended, this does nothing."""
        if self.error is None and not self.has_ended:
            self.error = error
            self.scope.cancel()
            self._on_loss()


class InstanceHandle(LockHandle):
    """The ``held`` of an instance with a key. Its lease is shared, and may outlive it."""

    def __init__(self, registration: Registration) -> None:
        assert registration.lease is not None
        super().__init__(registration.row, registration.token, registration.lease)
        self._registration = registration

    @property
    def lost(self) -> bool:
        return self._registration.lost


class ServedKeys:
    """The directories of one client, and the keys of its instances.

    Attributes:
        endpoints: The IDs of the client's endpoints.
    """

    def __init__(self, client: RpcClient) -> None:
        self.endpoints: set[int] = set()
        self._client = client
        self._directories: dict[str, Directory] = {}
        self._leases = SharedLeases(client)
        self._remover = RowRemover(client)
        self._takeovers = trio.Semaphore(TAKEOVERS_MAX)

    def directory(self, service: str) -> Directory:
        """Return the directory of a class. Any thread may call this."""
        directory = self._directories.get(service)
        if directory is None:
            created = Directory(self._client, service, self._remove_if_own)
            directory = self._directories.setdefault(service, created)
        return directory

    def _remove_if_own(self, address: Address, row: bytes) -> None:
        if address.endpoint in self.endpoints:
            self._remover.remove_soon(row)

    @asynccontextmanager
    async def hold_key(self, registration: Registration, ttl: int) -> AsyncIterator[Registration]:
        """Take a key, and run the body while this instance has it; see ``Client.serve``."""
        await trio.lowlevel.checkpoint_if_cancelled()
        directory = self.directory(registration.address.service)
        fence = registration.fence
        # With ``held``, the row has the lease of that handle, and so ends with its lock at the latest.
        lease = (
            self._leases.use(registration, ttl) if fence is None else self._borrow(registration, fence.lease)
        )
        directory.follow()
        directory.owners[registration.row] = registration
        try:
            with registration.scope:
                async with lease as registration.lease:
                    try:
                        await self._take(registration, may_displace=partial(_may_displace, registration))
                        yield registration
                    finally:
                        was_lost = registration.lost
                        registration.has_ended = True
                        await self._give_up(registration, waits=not was_lost)
        finally:
            del directory.owners[registration.row]
        if registration.error is not None:
            raise registration.error

    @asynccontextmanager
    async def _borrow(self, registration: Registration, lease: Lease) -> AsyncIterator[Lease]:
        """Yield the lease of a ``held``, and end the registration with it, even while no member responds.

        This polls, because the lease may belong to another thread.
        """
        clock = self._client.world.clock

        async def wait_for_loss() -> None:
            # The first wait also lets the takeover report a ``held`` that was lost before it.
            await clock.sleep((lease.remaining or lease.ttl) + _OWNER_FIRST_SECONDS)
            while not lease.lost:
                await clock.sleep(lease.remaining + _OWNER_FIRST_SECONDS)
            registration.lose(LeaseLost(f"lease {lease.id:x} of the `held` of this instance has ended"))

        async with in_background(wait_for_loss):
            yield lease

    async def _give_up(self, registration: Registration, *, waits: bool) -> None:
        self.directory(registration.address.service).forget(registration.address)
        if waits:
            await self._remover.remove(registration.row)
        else:
            self._remover.remove_soon(registration.row)

    async def _take(self, registration: Registration, may_displace: Callable[[str], bool]) -> None:
        """Write the row, and delete the others of its key. Raise ``Conflict`` if one must stay."""
        address = registration.address
        lease = registration.lease
        assert lease is not None
        directory = self.directory(address.service)
        row = registration.row
        value = row_value(registration.tenure, process_name(self._client.world), registration.served.encode())
        start = key_prefix(address.service, address.key)
        end = end_of(start)
        writes: list[Operation]
        writes = [Delete(start, row), Delete(row + b"\0", end), Put(row, value, lease.id), Get(row)]
        async with self._takeovers:
            route = directory.find(address.key)
            # The directory may be stale, so only the read of a failed attempt causes a ``Conflict``.
            seen = directory.revision if route is None or may_displace(read_value(route.value)[0]) else 0
            if route is not None and registration.served.conflict_with_row(route.value):
                seen = 0
            while True:
                is_unchanged = Compare.create_revision(start, "<", seen + 1, end)
                with first_write(lease):
                    result = await write_if(
                        self._client, [is_unchanged], writes, registration.fence, otherwise=[Get(start, end)],
                        idempotent=True,
                    )  # fmt: skip
                read = result.responses[-1]
                assert isinstance(read, GetResult)
                # If the response to a successful attempt was lost, the retry fails, but reads the row.
                own = next((each for each in read.kvs if (each.key, each.lease) == (row, lease.id)), None)
                if own is not None:
                    break
                for other in read.kvs:
                    tenure, process = read_value(other.value)
                    if other.lease and other.key != row and not may_displace(tenure):
                        raise Conflict(_describe_conflict(address, tenure, process))
                    if other.lease and (problem := registration.served.conflict_with_row(other.value)):
                        raise Conflict(f"the key {address.key!r} is served by {process}, but {problem}")
                seen = result.header.revision
        registration.token = own.create_revision
        if not directory.add_own(address, own.create_revision, value):
            registration.lose(LeaseLost(f"another instance has taken the key {address.key!r} at once"))
        await trio.lowlevel.checkpoint_if_cancelled()

    @asynccontextmanager
    async def hold_name(self, address: Address, served: ServedClass, ttl: int) -> AsyncIterator[None]:
        """Keep the row of an instance without a key while the body runs, and write it again after a loss.

        The entry waits for the row for up to the client's timeout, and then continues without it.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        directory = self.directory(address.service)
        if address.key in directory.own_unkeyed:
            raise ValueError(f"this client already serves a {address.service} without a key: pass a key")
        directory.own_unkeyed[address.key] = Route(address.endpoint, address.instance, 0, b"")
        written = trio.Event()
        try:
            async with in_background(partial(self._keep_name, address, served, ttl, written)):
                with self._client.world.clock.timeout(self._client.request_timeout):
                    await written.wait()
                yield
        finally:
            del directory.own_unkeyed[address.key]

    async def _keep_name(self, address: Address, served: ServedClass, ttl: int, written: trio.Event) -> None:
        """Write the row whenever it is missing, until cancelled. Raise only what no retry can fix."""
        directory = self.directory(address.service)
        backoff = Backoff(self._client.world)
        row = address.row()

        def may_displace(tenure: str) -> bool:
            # At first, the other row is that of this member's previous process. Later, it is a successor's.
            return tenure == Tenure.PROCESS and not written.is_set()

        try:
            while True:
                registration = Registration(address, served, Tenure.PROCESS, None, on_loss=lambda: None)
                directory.owners[row] = registration
                directory.follow()
                try:
                    with registration.scope:
                        async with self._leases.use(registration, ttl) as registration.lease:
                            await self._take(registration, may_displace)
                            written.set()
                            backoff.reset()
                            await trio.sleep_forever()
                    assert registration.error is not None
                    raise registration.error
                except TercetError as error:
                    if is_misconfigured(error) or isinstance(error, ClusterMismatch):
                        raise
                    is_taken = isinstance(error, Conflict)
                await backoff.sleep()
                route = directory.find(address.key)
                if is_taken and route is not None and route.token:
                    await directory.wait_for_change(address.key, route, _RECHECK_SECONDS)
        finally:
            await self._give_up(registration, waits=not registration.lost and bool(registration.token))
            del directory.owners[row]


def _may_displace(registration: Registration, tenure: str) -> bool:
    """The ``held`` of a lock stays valid after a takeover, so only another ``held`` may follow it."""
    return registration.fence is not None or tenure != Tenure.HELD


def _describe_conflict(address: Address, tenure: str, process: str) -> str:
    what = f"the {address.service} {address.key!r} is served by {process}"
    if tenure == Tenure.HELD:
        return f"{what} with the `held` of a lock or of spread: pass that `held` to serve, or use another key"
    return what
