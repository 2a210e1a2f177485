"""How an instance takes its key, keeps it and gives it up; ``core.remote.keys`` has the rows.

The takeover is conditional on what the instance has seen: no row of the key is newer than that. So an attempt
that was delayed in the network cannot displace a successor. If the key is free by then, it creates a row
without an instance, which the client's directory notices and deletes.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from typing import Final

import trio

from tercet.core.remote.keys import Address, Tenure, end_of, key_prefix, read_value, row_value
from tercet.net.common.tasks import in_background
from tercet.net.real.client_world import process_name

from ..holding.conflict import Conflict, write_if
from ..holding.follow import RECHECK_SECONDS
from ..holding.handle import LockHandle
from ..holding.lease import REVOKE_SECONDS, Lease, LeaseLost, error_for, first_write
from ..holding.ownership import confirm_key, lose_at_expiry
from ..holding.rejoin import LeaseLoop, Retries
from ..holding.severity import Severity
from ..rpc.client import RpcClient
from ..rpc.values import Compare, Delete, Get, GetResult, Operation, Put
from .attachment import Attachment
from .directory import Directory, Route
from .instance_handle import InstanceCalls, InstanceHandle
from .leases import RowRemover, SharedLeases
from .served_class import ServedClass

#: The takeovers of one client that are in flight. The timeout of a further one begins when it is sent.
TAKEOVERS_MAX: Final = 64
_RETRIES_WITHOUT_KEY: Final = Retries(Severity.REJECTED, Severity.REJECTED)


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
    async def hold_key(
        self, address: Address, served: ServedClass, fence: LockHandle | None, ttl: int, calls: InstanceCalls,
        links: Attachment,
    ) -> AsyncIterator[InstanceHandle]:  # fmt: skip
        """Take a key, and run the body while this instance has it; see ``Client.serve``."""
        await trio.lowlevel.checkpoint_if_cancelled()
        self.directory(address.service).follow()
        await links.wait_for_link()  # an instance that no call reaches must displace no other
        tenure = Tenure.KEY if fence is None else Tenure.HELD
        # With ``held``, the row has the lease of that handle, and so ends with its lock at the latest.
        lease_scope = self._leases.use(address.endpoint, ttl) if fence is None else nullcontext(fence.lease)
        async with self._removing_row(address), lease_scope as lease:
            handle = InstanceHandle(address, lease, fence, calls)
            try:
                with handle.cancel_scope:
                    await self._take(handle, served, fence, tenure, partial(_may_displace, tenure))
                    expiry = partial(lose_at_expiry, handle, self._client.world.clock)
                    async with nullcontext() if fence is None else in_background(expiry):
                        yield handle
                    await confirm_key(self._client, handle.fence)  # the directory may be stale
            finally:
                handle.end()
        if handle.cause is not None:
            raise error_for(handle.cause)

    @asynccontextmanager
    async def _removing_row(self, address: Address) -> AsyncIterator[None]:
        """After the body, delete the row that ``_take`` may have written in it."""
        directory = self.directory(address.service)
        try:
            yield
        finally:
            if handle := directory.owners.get(address.row()):
                directory.forget(address)
                removed = self._remover.remove_soon(handle.key)
                # The last user of a lease has already waited for the revocation, which deletes the row.
                if handle.cause is None and not handle.lease.lost:
                    with trio.CancelScope(shield=True), self._client.world.clock.timeout(REVOKE_SECONDS):
                        await removed.wait()
                del directory.owners[handle.key]

    async def _take(
        self, handle: InstanceHandle, served: ServedClass, fence: LockHandle | None, tenure: Tenure,
        may_displace: Callable[[str], bool],
    ) -> None:  # fmt: skip
        """Write the row, and delete the others of its key. Raise ``Conflict`` if one must stay."""
        address = handle.address
        lease = handle.lease
        row = handle.key
        directory = self.directory(address.service)
        directory.owners[row] = handle
        directory.follow()
        if fence is None:  # the loss of a ``held`` rejects the write instead, which is a definite error
            handle.attach()
        own_process = process_name(self._client.world)
        value = row_value(tenure, own_process, served.encode())
        start = key_prefix(address.service, address.key)
        end = end_of(start)
        writes: list[Operation]
        writes = [Delete(start, row), Delete(row + b"\0", end), Put(row, value, lease.id), Get(row)]
        async with self._takeovers:
            route = directory.find(address.key)
            # The directory may be stale, so only the read of a failed attempt causes a ``Conflict``.
            seen = directory.revision if route is None or may_displace(read_value(route.value)[0]) else 0
            if route is not None and served.conflict_with_row(route.value, own_process):
                seen = 0
            while True:
                is_unchanged = Compare.create_revision(start, "<", seen + 1, end)
                with first_write(lease):
                    result = await write_if(
                        self._client,
                        [is_unchanged],
                        writes,
                        fence,
                        otherwise=[Get(start, end)],
                        idempotent=True,
                    )
                read = result.responses[-1]
                assert isinstance(read, GetResult)
                # If the response to a successful attempt was lost, the retry fails, but reads the row.
                own = next((each for each in read.kvs if (each.key, each.lease) == (row, lease.id)), None)
                if own is not None:
                    break
                for other in read.kvs:
                    other_tenure, process = read_value(other.value)
                    if other.lease and other.key != row and not may_displace(other_tenure):
                        raise Conflict(_describe_conflict(address, other_tenure, process))
                    if other.lease and (problem := served.conflict_with_row(other.value, own_process)):
                        raise Conflict(f"the key {address.key!r} is served by {process}, but {problem}")
                seen = result.header.revision
        handle.revision = own.create_revision
        handle.attach()
        if not directory.add_own(address, own.create_revision, value):
            handle.lose(LeaseLost(f"another instance has taken the key {address.key!r} at once"))
        await trio.lowlevel.checkpoint_if_cancelled()

    @asynccontextmanager
    async def hold_name(
        self, address: Address, served: ServedClass, ttl: int, links: Attachment
    ) -> AsyncIterator[None]:
        """Keep the row of an instance without a key while the body runs, and write it again after a loss.

        The entry waits for the row for up to the client's timeout, and then continues without it.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        directory = self.directory(address.service)
        if address.key in directory.own_unkeyed:
            raise ValueError(f"this client already serves a {address.service} without a key: pass a key")
        directory.own_unkeyed[address.key] = Route(address.endpoint, address.instance, 0, b"")
        loop = LeaseLoop(self._client, partial(self._leases.use, address.endpoint, ttl), _RETRIES_WITHOUT_KEY)
        try:
            async with in_background(partial(self._keep_name, address, served, loop, links)):
                with self._client.world.clock.timeout(self._client.request_timeout):
                    await loop.joined.wait()
                yield
        finally:
            del directory.own_unkeyed[address.key]

    async def _keep_name(
        self, address: Address, served: ServedClass, loop: LeaseLoop, links: Attachment
    ) -> None:
        """Write the row whenever it is missing, until cancelled. Raise only what no retry can fix."""
        directory = self.directory(address.service)

        def may_displace(tenure: str) -> bool:
            # At first, the other row is that of this member's previous process. Later, it is a successor's.
            return tenure == Tenure.PROCESS and not loop.joined.is_set()

        async def wait_for_first_link() -> None:
            if not loop.joined.is_set():
                await links.wait_for_link()

        async def keep_row(lease: Lease) -> None:
            """Hold the row until its loss, or wait while another instance has the name."""
            handle = InstanceHandle(address, lease)
            try:
                with handle.cancel_scope:
                    await self._take(handle, served, None, Tenure.PROCESS, may_displace)
                    loop.mark_joined()
                    await trio.sleep_forever()
            except Conflict:
                route = directory.find(address.key)
                if route is not None and route.token:
                    await directory.wait_for_change(address.key, route, RECHECK_SECONDS)
            finally:
                handle.end()
            if handle.cause is not None:
                raise error_for(handle.cause)

        # Not after each attempt: the next one writes the same row, which a late removal would delete.
        async with self._removing_row(address):
            await loop.run(keep_row, wait_for_first_link)


def _may_displace(own_tenure: Tenure, tenure: str) -> bool:
    """The ``held`` of a lock stays valid after a takeover, so only another ``held`` may follow it."""
    return own_tenure is Tenure.HELD or tenure != Tenure.HELD


def _describe_conflict(address: Address, tenure: str, process: str) -> str:
    what = f"the {address.service} {address.key!r} is served by {process}"
    if tenure == Tenure.HELD:
        return f"{what} with the `held` of a lock or of spread: pass that `held` to serve, or use another key"
    return what
