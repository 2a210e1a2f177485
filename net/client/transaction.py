"""Optimistic transactions: run a function that reads and writes keys, and retry it on conflict.

All reads use one revision, and writes are buffered. The writes are committed only if no key or range that was
read has changed since that revision; otherwise the function runs again.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from inspect import isawaitable
from typing import AnyStr, Final, TypeVar

from tercet.core.errors import Rejected
from tercet.core.rpc_errors import COMPACTED, TOO_MANY_OPERATIONS, RpcError

from .conflict import Conflict, write_if
from .encoding import encode, reader_of, span_of
from .lease import Lease
from .recipes.mutex import LockHandle
from .rpc.client import RpcClient
from .rpc.values import Compare, Delete, GetResult, Operation, Put
from .values import Listing, key_value_of

__all__ = ["Transaction", "run_transaction"]

Result = TypeVar("Result")
ATTEMPTS_MAX: Final = 100
#: Upper limit of the exponential backoff between attempts, which starts at 1 ms.
PAUSE_SECONDS_MAX: Final = 0.05


class Transaction:
    """One attempt of an optimistic transaction, passed to the function given to ``Client.transaction``.

    Reads come from a snapshot at the revision of the first read. Writes are buffered until the function
    returns.

    Example::

        async def visit(txn):
            count = int(await txn.get("visits") or "0") + 1
            txn.put("visits", str(count))
            return count

        assert await db.transaction(visit) == 1
    """

    def __init__(self, client: RpcClient, held: LockHandle | None) -> None:
        self._client = client
        self._held = held
        self._revision = 0  # the snapshot revision; 0 before the first read
        self._reads: dict[tuple[bytes, bytes], GetResult] = {}
        self._writes: dict[bytes, Operation] = {}

    async def get(self, key: AnyStr) -> AnyStr | None:
        """Return the value of a key, or None if it does not exist. Buffered writes are visible."""
        data = encode(key)
        written = self._writes.get(data)
        if isinstance(written, Put):
            return reader_of(key)(written.value)
        if written is not None:
            return None
        found = await self._read(data, b"")
        return reader_of(key)(found.kvs[0].value) if found.kvs else None

    async def range(self, *, prefix: AnyStr) -> Listing[AnyStr]:
        """Return all keys with ``prefix`` in the transaction's snapshot. Buffered writes are not visible."""
        (start, end), read = span_of(None, prefix)
        found = await self._read(start, end)
        return Listing(tuple(key_value_of(row, read) for row in found.kvs), self._revision, False)

    def put(self, key: str | bytes, value: str | bytes, *, lease: Lease | None = None) -> None:
        """Set a key when the transaction commits, optionally attached to ``lease``."""
        data = encode(key)
        self._writes[data] = Put(data, encode(value), lease.id if lease is not None else 0)

    def delete(self, key: str | bytes) -> None:
        """Delete a key when the transaction commits."""
        data = encode(key)
        self._writes[data] = Delete(data)

    async def _read(self, start: bytes, end: bytes) -> GetResult:
        found = self._reads.get((start, end))
        if found is None:
            found = await self._client.get(start, range_end=end, revision=self._revision)
            self._revision = self._revision or found.header.revision
            self._reads[start, end] = found
        return found

    async def commit(self) -> bool:
        """Apply the buffered writes unless a key that was read has changed.

        ``Client.transaction`` calls this after the function returns.

        Returns:
            True if the transaction committed, False if it conflicted and wrote nothing.

        Raises:
            Conflict: The transaction's ``held`` was lost. Nothing was written.
        """
        if not self._writes:
            return True  # read-only: all reads used one revision
        compares = [
            compare for span, found in self._reads.items() for compare in self._unchanged(span, found)
        ]
        return await write_if(self._client, compares, list(self._writes.values()), self._held) > 0

    def _unchanged(self, span: tuple[bytes, bytes], found: GetResult) -> list[Compare]:
        """Return the conditions that no key in the range was created, modified or deleted since the read."""
        start, end = span
        same = [Compare.mod_revision(row.key, "=", row.mod_revision) for row in found.kvs]
        if not end:
            return same or [Compare.mod_revision(start, "=", 0)]
        return [*same, Compare.mod_revision(start, "<", self._revision + 1, end)]


async def run_transaction(
    client: RpcClient, function: Callable[[Transaction], Awaitable[Result]], held: LockHandle | None
) -> Result:
    """Run ``function`` until it commits without a conflict; see ``Client.transaction``."""
    clock, rng = client.world.clock, client.world.rng.stream("transactions")
    for attempt in range(ATTEMPTS_MAX):
        transaction = Transaction(client, held)
        try:
            running = function(transaction)
            if not isawaitable(running):
                raise TypeError(f"expected an async function that takes the transaction, got {function!r}")
            result = await running
            if await transaction.commit():
                return result
        except RpcError as error:
            if error == TOO_MANY_OPERATIONS:
                raise Rejected(
                    f"{error}: every key that a transaction reads or writes counts toward --max-txn-ops "
                    "(default 128); read fewer keys, or read one key that every writer also updates"
                ) from error
            if error != COMPACTED:  # retry if the snapshot revision was compacted
                raise
        await clock.sleep(rng.random() * min(PAUSE_SECONDS_MAX, 0.001 * 2**attempt))
    raise Conflict(f"the transaction conflicted with concurrent writes {ATTEMPTS_MAX} times in a row")
