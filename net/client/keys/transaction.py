"""Optimistic transactions: run a function that reads and writes keys, and retry it on conflict.

All reads use one revision, and writes are buffered. The writes are committed only if no key or range that was
read has changed since that revision; otherwise the function runs again. A comparison of the whole range
detects keys that were created or modified in it (phantoms), and a comparison per key detects deletions.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from inspect import isawaitable
from typing import AnyStr, Final, Generic, NamedTuple, TypeVar

import trio

from tercet.core.errors import Rejected
from tercet.core.rpc_errors import COMPACTED, TOO_MANY_OPERATIONS, RpcError

from ..holding.conflict import Conflict, write_if
from ..holding.fencing import require_fence
from ..holding.handle import Fence
from ..holding.lease import Lease
from ..rpc.client import RpcClient
from ..rpc.encoding import Span, encode, prefix_span, reader_of, span_of
from ..rpc.values import Compare, Delete, GetResult, KeyValue, Operation, Put
from .retry_queue import RetryQueues
from .values import Listing, key_value_of

Result = TypeVar("Result")
ATTEMPTS_MAX: Final = 100


class Transaction:
    """One attempt of an optimistic transaction, passed to the function given to ``Client.transaction``.

    Reads come from a snapshot at the revision of the first read. Writes are buffered until the function
    returns, and later reads of the same attempt see them.

    There are no phantoms: the function also runs again if another client creates or deletes a key in a range
    that it has read.

    Contention:
        One client's transactions that read and write the same key retry in FIFO order, so a backlog costs
        about 2 attempts per transaction. While such a retry runs, a new transaction on that key queues for a
        retry too. A slow function delays the next retry by at most 1 s.

        If a retry conflicts with another client, it pauses for at most its own duration, while the next retry
        runs. A read-only transaction never waits.

    Example::

        async def visit(txn):
            count = int(await txn.get("visits") or "0") + 1
            txn.put("visits", str(count))
            return count

        assert await db.transaction(visit) == 1
    """

    def __init__(self, client: RpcClient, held: Fence) -> None:
        self._client = client
        self._held = held
        self._revision = 0  # the snapshot revision; 0 before the first read
        self._reads: dict[tuple[bytes, bytes], GetResult] = {}
        self._writes: dict[bytes, Put | Delete] = {}
        self._deleted_prefixes: set[bytes] = set()  # none inside another; ``_writes`` are newer

    async def get(self, key: AnyStr) -> AnyStr | None:
        """Return the value of a key, or None if it does not exist. Buffered writes are visible."""
        await trio.lowlevel.checkpoint()
        stored_key = encode(key)
        written = self._writes.get(stored_key)
        if isinstance(written, Put):
            return reader_of(key)(written.value)
        if written is not None or self._has_deleted_prefix(stored_key):
            return None
        result = await self._read(stored_key, b"")
        return reader_of(key)(result.kvs[0].value) if result.kvs else None

    async def range(self, *, prefix: AnyStr) -> Listing[AnyStr]:
        """Return all keys with ``prefix``, sorted by key. Buffered writes are visible.

        A key that this attempt has put has revisions and a version of 0, because it is not committed yet. The
        attempt is retried if another client creates, modifies or deletes any key with the prefix.
        """
        await trio.lowlevel.checkpoint()
        (start, end), read = span_of(None, prefix)
        stored_prefix = encode(prefix)
        stored: tuple[KeyValue[bytes], ...] = ()
        if not self._has_deleted_prefix(stored_prefix):
            stored = (await self._read(start, end)).kvs
        # Leave out the keys that this attempt has overwritten or deleted, and then add its puts.
        rows = [
            row for row in stored if row.key not in self._writes and not self._has_deleted_prefix(row.key)
        ]
        for put in self._puts_below(stored_prefix):
            rows.append(
                KeyValue(put.key, put.value, create_revision=0, mod_revision=0, version=0, lease=put.lease)
            )
        rows.sort(key=lambda row: row.key)
        return Listing(tuple(key_value_of(row, read) for row in rows), self._revision, more=False)

    def put(self, key: str | bytes, value: str | bytes, *, lease: Lease | None = None) -> None:
        """Set a key when the transaction commits, optionally attached to ``lease``."""
        stored_key = encode(key)
        self._writes[stored_key] = Put(stored_key, encode(value), lease.id if lease is not None else 0)

    def delete(self, key: AnyStr | None = None, *, prefix: AnyStr | None = None) -> None:
        """Delete one key, or all keys with a prefix, when the transaction commits.

        A prefix covers the keys that exist at the commit, except those that this attempt puts afterwards.
        """
        (start, _), _ = span_of(key, prefix)
        if prefix is None:
            self._writes[start] = Delete(start)
            return
        stored_prefix: bytes = encode(prefix)
        # The deletion replaces this attempt's earlier writes and deleted prefixes that it covers.
        self._writes = {
            name: write for name, write in self._writes.items() if not name.startswith(stored_prefix)
        }
        if not self._has_deleted_prefix(stored_prefix):
            outside = {other for other in self._deleted_prefixes if not other.startswith(stored_prefix)}
            self._deleted_prefixes = outside | {stored_prefix}

    def _has_deleted_prefix(self, key: bytes) -> bool:
        return key.startswith(tuple(self._deleted_prefixes))

    def _puts_below(self, prefix: bytes) -> list[Put]:
        """Return the buffered puts below a prefix, sorted by key."""
        writes = (self._writes[key] for key in sorted(self._writes) if key.startswith(prefix))
        return [write for write in writes if isinstance(write, Put)]

    def _disjoint_writes(self) -> Iterator[Operation]:
        """Yield the buffered writes as operations that do not overlap.

        etcd rejects a put inside a deleted range, so a deleted prefix is split around each put. After a
        deletion of the prefix "a/" and a put of "a/5", one range ends at "a/5" and the next starts after it.
        """
        for prefix in sorted(self._deleted_prefixes):
            start, end = prefix_span(prefix)
            for put in self._puts_below(prefix):
                if start < put.key:
                    yield Delete(start, put.key)
                start = put.key + b"\0"  # the lowest key above it
            yield Delete(start, end)
        for key, write in self._writes.items():
            if isinstance(write, Put) or not self._has_deleted_prefix(key):  # else a range above deletes it
                yield write

    async def _read(self, start: bytes, end: bytes) -> GetResult:
        """Read a range at the snapshot revision, which the first read sets. Record it for the commit."""
        while (start, end) not in self._reads:
            is_first_read = self._revision == 0
            result = await self._client.get(start, range_end=end, revision=self._revision)
            self._revision = self._revision or result.header.revision
            # If two first reads run concurrently, the earlier response sets the revision. The other read is
            # repeated unless it has seen the same one.
            if not is_first_read or result.header.revision == self._revision:
                self._reads[start, end] = result
        return self._reads[start, end]

    async def commit(self) -> bool:
        """Internal: apply the buffered writes unless a key that was read has changed.

        ``Client.transaction`` calls this after the function returns.

        Returns:
            True if the transaction committed, False if it conflicted and wrote nothing.

        Raises:
            Conflict: The transaction's ``held`` was lost. Nothing was written.
        """
        if not self._writes and not self._deleted_prefixes:
            await trio.lowlevel.checkpoint()
            return True  # read-only: all reads used one revision
        held = require_fence(self._held, "transaction")
        compares: list[Compare] = []
        for span, read in self._reads.items():
            compares += self._unchanged(span, read)
        result = await write_if(self._client, compares, list(self._disjoint_writes()), held)
        return result.succeeded

    def _unchanged(self, span: tuple[bytes, bytes], read: GetResult) -> list[Compare]:
        """Return the conditions that no key in the range was created, modified or deleted since the read."""
        start, end = span
        per_key = [Compare.mod_revision(row.key, "=", row.mod_revision) for row in read.kvs]
        if not end:  # a single key; if it was missing, it must still be
            return per_key or [Compare.mod_revision(start, "=", 0)]
        no_newer_key = Compare.mod_revision(start, "<", self._revision + 1, end)
        return [*per_key, no_newer_key]

    def _contended_spans(self) -> list[Span]:
        """Return the keys and ranges that this attempt has both read and written.

        Transactions that only read a common key do not conflict with each other.
        """

        def is_written(start: bytes, end: bytes) -> bool:
            if start in self._writes or self._has_deleted_prefix(start):
                return True
            return any(start < key and (key < end or end == b"\0") for key in self._writes)

        return sorted(span for span in self._reads if is_written(*span))


class _Committed(NamedTuple, Generic[Result]):
    """A successful attempt. The function's result may be None."""

    result: Result


async def run_transaction(
    client: RpcClient,
    retry_queues: RetryQueues,
    function: Callable[[Transaction], Awaitable[Result]],
    held: Fence,
) -> Result:
    """Run ``function`` until it commits without a conflict; see ``Client.transaction``."""
    clock = client.world.clock
    first = Transaction(client, held)
    # A new transaction does not overtake a retry. Under a steady load, the retries would otherwise starve.
    committed = await _attempt(first, function, lambda: retry_queues.is_retrying(first._contended_spans()))
    if committed is not None:
        return committed.result
    with retry_queues.join(first._contended_spans()) as queue:
        for _ in range(ATTEMPTS_MAX - 1):
            async with queue.admit():
                started_at = clock.monotonic()
                committed = await _attempt(Transaction(client, held), function)
                queue.record_outcome()
                if committed is not None:
                    return committed.result
            # This pause separates the clients. Inside the queue, it would stop all retries on the key.
            await clock.sleep(client.world.rng.stream("backoff").random() * (clock.monotonic() - started_at))
    raise Conflict(f"the transaction conflicted with concurrent writes {ATTEMPTS_MAX} times in a row")


async def _attempt(
    transaction: Transaction,
    function: Callable[[Transaction], Awaitable[Result]],
    must_yield: Callable[[], bool] = lambda: False,
) -> _Committed[Result] | None:
    """Run ``function`` once, and commit unless ``must_yield()``. Return None if it must run again."""
    try:
        running = function(transaction)
        if not isawaitable(running):
            raise TypeError(f"expected an async function that takes the transaction, got {function!r}")
        result = await running
        if not must_yield() and await transaction.commit():
            return _Committed(result)
    except RpcError as error:
        if error == TOO_MANY_OPERATIONS:
            raise Rejected(
                f"{error}: every key that a transaction reads or writes counts toward --max-txn-ops "
                "(default 128); read fewer keys, or read one key that every writer also updates"
            ) from error
        if error != COMPACTED:  # retry if the snapshot revision was compacted
            raise
    return None
