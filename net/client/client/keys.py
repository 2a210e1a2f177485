"""The methods of ``Client`` that read, write and watch keys."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, AnyStr, TypeVar, cast

import trio

from ..holding.conflict import Conflict, write_if
from ..holding.fencing import require_fence
from ..holding.handle import Fence, LockHandle
from ..holding.lease import Lease, unrenewed_lease
from ..keys.local_copy import DictCopy
from ..keys.observe import Observer
from ..keys.pages import Pages, read_range
from ..keys.transaction import Transaction, run_transaction
from ..keys.txn_builder import TxnOp, TxnResult, run_txn
from ..keys.values import Listing, key_value_of
from ..keys.watch import WatchStream
from ..mirror.config import mirror_config
from ..mirror.mirror import Mirror
from ..rpc.encoding import decode, encode, span_of
from ..rpc.reads import GETS
from ..rpc.values import Compare, Delete, DeleteResult, KeyValue, Put
from .base import ClientBase

if TYPE_CHECKING:
    from tercet.net.statemachine.rows.table import Table


R = TypeVar("R")
Key = TypeVar("Key")
Result = TypeVar("Result")


class KeyMethods(ClientBase):
    async def put(
        self,
        key: str | bytes,
        value: str | bytes,
        *,
        lease: Lease | None = None,
        ttl: int | None = None,
        if_revision: int | None = None,
        held: Fence = None,
        idempotent: bool = False,
    ) -> int:
        """Set the value of a key.

        Args:
            key: The key; must not be empty.
            value: The value, up to 1.5 MB.
            lease: Delete the key when this lease expires or is revoked. None: the key does not expire.
            ttl: Instead of ``lease``: delete the key after this many whole seconds, >= 1, even if this
                program still runs. The server raises it to its minimum, 2 s by default, and a leader change
                can extend it. A later ``put`` replaces or removes the TTL.
            if_revision: Write only if the key's ``mod_revision`` equals this. 0: only if the key does not
                exist. None: write unconditionally.
            held: Write only if this lock, leadership or job is still held (a fenced write).
            idempotent: Retry if the outcome is unknown; the write may then be applied twice. Ignored with
                ``if_revision``, because a retry would report the first attempt's write as a conflict.
                The call still raises ``OutcomeUnknown`` if it times out, or if a retry is rejected.

        Returns:
            The revision of the write.

        Raises:
            Conflict: The key is not at ``if_revision``, or ``held`` was lost. The key was not written.
            OutcomeUnknown: The write may or may not have been applied.
            TypeError: ``held`` is missing inside a block; see ``UNFENCED``. Nothing was sent.
        """
        held = require_fence(held, "put")
        put = Put(encode(key), encode(value), lease.id if lease is not None else 0)
        if ttl is None:
            return await self._put(put, if_revision, held, idempotent)
        if lease is not None:
            raise TypeError("pass either ttl or lease, not both: a key has only one lease")
        async with unrenewed_lease(self._client, ttl) as lease_id:
            return await self._put(Put(put.key, put.value, lease_id), if_revision, held, idempotent)

    async def _put(self, put: Put, if_revision: int | None, held: LockHandle | None, idempotent: bool) -> int:
        """Write a key, in a transaction if the write has a condition. Return the revision; see ``put``."""
        if if_revision is None and held is None:
            result = await self._client.put(put.key, put.value, lease=put.lease, idempotent=idempotent)
            return result.header.revision
        conditions = [] if if_revision is None else [Compare.mod_revision(put.key, "=", if_revision)]
        may_retry = idempotent and not conditions
        written = await write_if(self._client, conditions, [put], held, idempotent=may_retry)
        if not written.succeeded:
            raise Conflict(f"{decode(put.key)!r} is not at revision {if_revision}; read it again and retry")
        return written.header.revision

    async def get(self, key: AnyStr, *, serializable: bool = False) -> AnyStr | None:
        """Return the value of a key, or None if the key does not exist."""
        entry = await self.entry(key, serializable=serializable)
        return None if entry is None else entry.value

    async def entry(self, key: AnyStr, *, serializable: bool = False) -> KeyValue[AnyStr] | None:
        """Return a key's value with its revisions, version and lease, or None if the key does not exist."""
        if serializable:  # a batch is a transaction, which a learner rejects and a proxy does not cache
            rows = await self.range(key, serializable=True)
            return rows[0] if rows else None
        (encoded_key, _), read = span_of(key, None)
        found = await self._client.reads.read(GETS, encoded_key)
        return key_value_of(found[0], read) if found else None

    async def range(
        self,
        key: AnyStr | None = None,
        *,
        prefix: AnyStr | None = None,
        limit: int = 0,
        revision: int = 0,
        after: AnyStr | None = None,
        serializable: bool = False,
    ) -> Listing[AnyStr]:
        """Read one key, or all keys with a prefix.

        Args:
            key: The key to read. Pass either this or ``prefix``.
            prefix: Read all keys that start with this; "" selects every key.
            limit: The maximum number of keys to return; 0: no limit.
            revision: Read the keys as of this revision; 0: the latest revision.
            after: With ``prefix``, skip the keys up to and including this one. To read the next page, pass
                the last key and the ``revision`` of the previous page.
            serializable: Read the connected member's own state, which needs no quorum but may be stale.

        Returns:
            The keys and their values, sorted by key.

        Raises:
            Rejected: ``revision`` has been compacted or is in the future.
        """
        return await read_range(self._client, key, prefix, limit, revision, after, serializable)

    def pages(
        self, *, prefix: AnyStr, size: int = 1000, revision: int = 0, serializable: bool = False
    ) -> Pages[AnyStr]:
        """Read all keys with a prefix in pages, all at one revision.

        Args:
            prefix: Read all keys that start with this; "" selects every key.
            size: The maximum number of keys in a page, >= 1.
            revision: Read the keys as of this revision; 0: the latest one when the first page is read.
            serializable: Read the connected member's own state, which needs no quorum but may be stale.

        Returns:
            An async iterator over at least one ``Listing``, in key order. It raises ``Rejected`` if the
            revision is compacted before the last page. After another error or a cancellation, it can resume.
        """
        return Pages(self._client, prefix, size, revision, serializable)

    async def delete(
        self,
        key: AnyStr | None = None,
        *,
        prefix: AnyStr | None = None,
        held: Fence = None,
        idempotent: bool = False,
    ) -> int:
        """Delete one key, or all keys with a prefix.

        Args:
            key: The key to delete. Pass either this or ``prefix``.
            prefix: Delete all keys that start with this; "" selects every key.
            held: Delete only if this lock, leadership or job is still held.
            idempotent: Retry if the outcome is unknown. The returned count may then be too low.

        Returns:
            The number of keys deleted.

        Raises:
            Conflict: ``held`` was lost. Nothing was deleted.
            OutcomeUnknown: The keys may or may not have been deleted.
            TypeError: ``held`` is missing inside a block; see ``UNFENCED``. Nothing was sent.
        """
        held = require_fence(held, "delete")
        (start, end), _ = span_of(key, prefix)
        if held is None:
            return (await self._client.delete(start, range_end=end, idempotent=idempotent)).deleted
        result = await write_if(self._client, (), [Delete(start, end)], held, idempotent=idempotent)
        return cast("DeleteResult", result.responses[0]).deleted

    def watch(
        self, key: AnyStr | None = None, *, prefix: AnyStr | None = None, since: int | None = None
    ) -> WatchStream[AnyStr]:
        """Watch one key, or all keys with a prefix.

        Args:
            key: The key to watch. Pass either this or ``prefix``.
            prefix: Watch all keys that start with this; "" selects every key.
            since: Deliver the changes after this revision, which the cluster must have reached; a higher one
                raises ``ClusterRestored``. With a listing's ``revision`` the watch continues that listing
                without a gap or an overlap. None: deliver only future changes.

        Returns:
            A stream that delivers each change exactly once, in revision order. Opening it raises
            ``Unreachable`` after the client's timeout; once open, it reconnects without a limit.
        """
        (start, end), read = span_of(key, prefix)
        watch = self._client.watch(
            start,
            range_end=end,
            start_revision=0 if since is None else since + 1,
            track_progress=True,
            seen_revision=since or 0,
        )
        return WatchStream(self._client, watch, read)

    def views(self, *, prefix: AnyStr) -> Observer[dict[AnyStr, AnyStr]]:
        """Observe all keys with a prefix as a dictionary.

        Use this to follow configuration or routing tables. Intermediate states may be skipped; use ``watch``
        to receive every change.

        Args:
            prefix: Observe all keys that start with this.

        Returns:
            An async iterator that yields the current keys and values, and again after they change.
        """
        span, read = span_of(None, prefix)
        return Observer(self._client, span, DictCopy(read))

    def mirror(
        self, table: Table[Key, R], *, prefix: tuple[Any, ...] | None = None, max_age: float = 5.0
    ) -> Mirror[Key, R]:
        """Keep a local copy of a table, for ``async with``. Entering waits until the copy is loaded.

        Args:
            table: A table of a state machine, such as ``Shop.orders``.
            prefix: Copy only the tuple keys whose first parts equal these. None: all keys.
            max_age: Seconds, >= 0.1. A read includes every command that was acknowledged this long before
                it, or raises ``Unavailable``. The mirror sends three requests in that time.

        Raises:
            TypeError, ValueError: An argument is invalid.
        """
        return Mirror(self._client, mirror_config(table, prefix, max_age))

    async def txn(
        self,
        *,
        when: Sequence[Compare] = (),
        then: Sequence[TxnOp] = (),
        otherwise: Sequence[TxnOp] = (),
        held: Fence = None,
    ) -> TxnResult:
        """Run an if/then/else transaction atomically, at a single revision.

        Build conditions and operations with ``Key`` and ``Prefix``, such as ``Key("a").value == "1"``.
        Each operation sees the writes of the operations before it. If neither branch writes, the transaction
        is a read: the client retries it after a lost response, and the rejection of a retry is definite.

        Args:
            when: The conditions to evaluate.
            then: The operations to run if all conditions are true.
            otherwise: The operations to run if any condition is false.
            held: Run either branch only if this lock, leadership or job is still held. The two branches
                then share the limit of ``--max-txn-ops``.

        Returns:
            Which branch ran, and the result of each of its operations.

        Raises:
            Conflict: ``held`` was lost. Neither branch ran.
            OutcomeUnknown: The transaction may or may not have been applied.
            TypeError: A branch writes, and ``held`` is missing inside a block; see ``UNFENCED``. Nothing was
                sent.
        """
        return await run_txn(self._client, when, then, otherwise, held)

    async def transaction(
        self, function: Callable[[Transaction], Awaitable[Result]], *, held: Fence = None
    ) -> Result:
        """Run a function as an optimistic, serializable transaction.

        The function is retried if another client modifies a key that it read, so it should have no side
        effects outside its ``Transaction``. This client's retries on the same key run one at a time, with
        an exponential backoff while they conflict.

        Args:
            function: An async function that receives the ``Transaction``.
            held: Commit only if this lock, leadership or job is still held.

        Returns:
            The function's return value.

        Raises:
            Conflict: ``held`` was lost, or 100 attempts in a row conflicted. Nothing was written.
            OutcomeUnknown: The commit may or may not have been applied. It is never retried.
            TypeError: The function has written, and ``held`` is missing inside a block; see ``UNFENCED``.
                Nothing was committed.
        """
        await trio.lowlevel.checkpoint_if_cancelled()  # the function must not start
        return await run_transaction(self._client, self._retry_queues, function, held)
