"""A cluster as an application sees it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from types import TracebackType
from typing import TYPE_CHECKING, Any, AnyStr, ParamSpec, TypeVar, cast, overload

import trio

from .conflict import Conflict, write_if
from .encoding import encode, span_of
from .lease import Lease, open_lease
from .observe import Observer
from .recipes.barrier import open_barrier
from .recipes.election import Election
from .recipes.mutex import LockHandle, WaitQueue
from .recipes.queue import Queue
from .recipes.registry import Registry
from .rpc.client import RpcClient
from .rpc.values import Compare, Put
from .state_machines import call_machine
from .transaction import Transaction, run_transaction
from .txn_builder import TxnOp, TxnResult, run_txn
from .values import KeyValue, Listing, key_value_of
from .watch import WatchStream

if TYPE_CHECKING:
    from tercet.core.statemachine.declare import Method

    from ..real.asyncio_bridge import AsyncioScope

__all__ = ["Client"]

P = ParamSpec("P")
R = TypeVar("R")
Result = TypeVar("Result")


class Client:
    """A cluster's keys; made by ``connect``, for ``async with``. Any number of tasks may use it at once.

    Keys and values are text or bytes. Questions are linearizable: they see every write that was answered
    before. Every call raises ``Rejected`` when nothing happened, and ``OutcomeUnknown`` when a write may have
    been done, or may still be.

    Example::

        await db.put("greeting", "hello")
        assert await db.get("greeting") == "hello"
        assert await db.get(b"greeting") == b"hello"
        assert await db.delete(prefix="greet") == 1
    """

    def __init__(self, client: RpcClient) -> None:
        self._unentered = client
        self._entered = False
        self._visit: AsyncioScope | None = None

    @property
    def _client(self) -> RpcClient:
        if not self._entered:
            raise RuntimeError("not connected: use it inside of `async with tercet.connect(...) as db:`")
        return self._unentered

    async def __aenter__(self) -> Client:
        if not trio.lowlevel.in_trio_run():
            from ..real.asyncio_bridge import AsyncioScope  # only here: programs on Trio never need it

            self._visit = AsyncioScope(self)
            self._unentered.ping_application = self._visit.thread.ping
            return cast("Client", await self._visit.__aenter__())
        await self._unentered.__aenter__()
        self._entered = True
        try:
            await self._unentered.renew_token()
        except BaseException:
            self._entered = False
            await self._unentered.__aexit__(None, None, None)
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if not trio.lowlevel.in_trio_run():
            assert self._visit is not None
            await self._visit.__aexit__(kind, error, trace)
            return
        self._entered = False
        await self._unentered.__aexit__(kind, error, trace)

    async def put(
        self,
        key: str | bytes,
        value: str | bytes,
        *,
        lease: Lease | None = None,
        if_revision: int | None = None,
        held: LockHandle | None = None,
        idempotent: bool = False,
    ) -> int:
        """Set a key; the revision at which it was done.

        Args:
            key: Any text or bytes, but not empty.
            value: Up to 1.5 MB.
            lease: The key goes when this does; None: it stays.
            if_revision: Only if the key was last put at this revision; 0: only if it is not there.
            held: Only as long as this lock, office or job is held.
            idempotent: Doing it twice comes to the same, so try again when the outcome is unknown. Not with
                ``if_revision``: the second attempt would find the first one's work, and call it a conflict.

        Raises:
            Conflict: The key is at another revision than ``if_revision``, or ``held`` was lost.
        """
        put = Put(encode(key), encode(value), lease.id if lease is not None else 0)
        if if_revision is None and held is None:
            done = await self._client.put(put.key, put.value, lease=put.lease, idempotent=idempotent)
            return done.header.revision
        conditions = [] if if_revision is None else [Compare.mod_revision(put.key, "=", if_revision)]
        again = idempotent and not conditions
        revision = await write_if(self._client, conditions, [put], held, idempotent=again)
        if not revision:
            raise Conflict(f"{key!r} is not at revision {if_revision} any more; read it and try again")
        return revision

    async def get(self, key: AnyStr) -> AnyStr | None:
        """The value of a key; None when it is not there."""
        found = await self.entry(key)
        return None if found is None else found.value

    async def entry(self, key: AnyStr) -> KeyValue[AnyStr] | None:
        """A key's value with its revisions and lease; None when it is not there."""
        rows = await self.range(key)
        return rows[0] if rows else None

    async def range(
        self, key: AnyStr | None = None, *, prefix: AnyStr | None = None, limit: int = 0, revision: int = 0
    ) -> Listing[AnyStr]:
        """Keys with their values, in order of the keys.

        Args:
            key: One key.
            prefix: All keys that begin so; "" for all that there are.
            limit: At most so many; 0: all.
            revision: As they were then; 0: now.
        """
        (start, end), read = span_of(key, prefix)
        found = await self._client.get(start, range_end=end, limit=limit, revision=revision)
        rows = tuple(key_value_of(row, read) for row in found.kvs)
        return Listing(rows, revision or found.header.revision, found.more)

    async def delete(
        self, key: AnyStr | None = None, *, prefix: AnyStr | None = None, idempotent: bool = False
    ) -> int:
        """Delete a key, or all that begin with ``prefix``; how many there were.

        ``idempotent``: try again when the outcome is unknown; then the number may be too small.
        """
        (start, end), _ = span_of(key, prefix)
        return (await self._client.delete(start, range_end=end, idempotent=idempotent)).deleted

    def watch(
        self, key: AnyStr | None = None, *, prefix: AnyStr | None = None, since: int | None = None
    ) -> WatchStream[AnyStr]:
        """Return the changes of a key, or of all keys with a prefix, each exactly once and in order.

        Args:
            key: One key.
            prefix: All keys that start with it.
            since: Deliver the changes after this revision, which the cluster must have reached; a higher one
                raises ``ClusterRestored``. With a listing's ``revision`` the watch continues that listing
                without a gap or an overlap. None: from now on.
        """
        (start, end), read = span_of(key, prefix)
        watch = self._client.watch(
            start,
            range_end=end,
            start_revision=0 if since is None else since + 1,
            track_progress=True,
            seen_revision=since or 0,
        )
        return WatchStream(watch, read)

    def views(self, *, prefix: AnyStr) -> Observer[dict[AnyStr, AnyStr]]:
        """All keys that begin with ``prefix`` with their values, and again each time that they have changed.

        For settings and tables that a program follows; see ``watch`` for every single change.
        """
        span, _ = span_of(None, prefix)

        async def look() -> tuple[dict[AnyStr, AnyStr], int]:
            found = await self.range(prefix=prefix)
            return found.as_dict(), found.revision

        return Observer(self._client, span, look)

    async def txn(
        self, *, when: Sequence[Compare] = (), then: Sequence[TxnOp] = (), otherwise: Sequence[TxnOp] = ()
    ) -> TxnResult:
        """Do ``then`` if all conditions hold, else ``otherwise``, at one revision.

        Conditions and operations are made from keys: ``Key("a").value == "1"``, ``Key("a").put("2")``.
        """
        return await run_txn(self._client, when, then, otherwise)

    async def transaction(
        self, function: Callable[[Transaction], Awaitable[Result]], *, held: LockHandle | None = None
    ) -> Result:
        """Run a function that reads and writes, as if nobody else did meanwhile; what it returns.

        It runs again when others have changed what it read, so it should do nothing but through its
        transaction. An unknown outcome is raised, never tried again.

        Args:
            function: An async function of the ``Transaction``.
            held: Only as long as this is held.

        Raises:
            Conflict: ``held`` was lost, or others came between a hundred times; nothing was written.
        """
        return await run_transaction(self._client, function, held)

    def lease(self, ttl: int = 5) -> AbstractAsyncContextManager[Lease]:
        """A lease that is kept alive while the body runs, and given back at its end.

        Its keys are deleted at exit, or ``ttl`` seconds after this program dies.

        Raises:
            LeaseLost: The lease was not renewed in time, or it was revoked, which the next renewal detects
                within 2 s. The body was cancelled; if it blocked instead, the error is raised at exit.
        """
        return open_lease(self._client, ttl)

    def lock(
        self, name: str | bytes, *, ttl: int = 5, wait: float | None = None
    ) -> AbstractAsyncContextManager[LockHandle]:
        """Hold a lock while the body runs.

        Args:
            name: Whoever uses the same one, ``etcdctl lock`` included, waits for the others.
            ttl: Seconds until others get it when this program has died or is cut off.
            wait: Seconds to wait for it; 0: only if it is free; None: as long as it takes.

        Raises:
            LeaseLost: The lease expired or was revoked, or the lock's key was deleted. The body was
                cancelled; if it blocked instead, the error is raised at exit. Also raised if the cluster does
                not confirm at exit, within the client's timeout, that the lock was still held.
            NotAcquired: Others held it for all of ``wait``; the body did not run.
        """
        return WaitQueue(self._client, name).hold(b"", ttl, wait)

    def semaphore(
        self, name: str | bytes, size: int, *, ttl: int = 5, wait: float | None = None
    ) -> AbstractAsyncContextManager[LockHandle]:
        """As ``lock``, for up to ``size`` holders at a time; all must say the same size."""
        return WaitQueue(self._client, name, size).hold(b"", ttl, wait)

    def barrier(self, name: str | bytes, parties: int, *, ttl: int = 5) -> AbstractAsyncContextManager[int]:
        """Begin the body together with others, and go on after it together.

        So many must have come before anybody's body begins, and all must have ended, or died, before
        anybody goes on. Gives the round's revision, the same for all in it.

        Args:
            name: Whoever uses the same one belongs together.
            parties: How many, 1 to 128.
            ttl: Seconds until the others go on without this program when it has died or is cut off.

        Raises:
            LeaseLost: This party's lease or key was lost, and the others go on without it; see ``lock``.
        """
        return open_barrier(self._client, name, parties, ttl)

    def election(self, name: AnyStr) -> Election[AnyStr]:
        """The election of that name: campaign in it, or follow who leads."""
        return Election(self._client, name)

    def queue(self, name: AnyStr) -> Queue[AnyStr]:
        """The queue of that name."""
        return Queue(self._client, name)

    def registry(self, service: AnyStr) -> Registry[AnyStr]:
        """The registry of a service's instances."""
        return Registry(self._client, service)

    @overload
    async def call(self, method: Method[P, R], *args: P.args, **kwargs: P.kwargs) -> R: ...

    @overload
    async def call(self, method: str, *args: Any, **kwargs: Any) -> Any: ...

    async def call(self, method: Method[..., Any] | str, *args: Any, **kwargs: Any) -> Any:
        """Call a state machine of your own: ``await db.call(Counter.add, 3)``; what the method returned.

        Args:
            method: A command or query of the class, or a name such as ``"counter.add"``.
            args: Its arguments.
            kwargs: The same by name.

        Raises:
            Rejected: The method raised, or cannot be called so; nothing has changed.
        """
        return await call_machine(self._client, method, args, kwargs)
