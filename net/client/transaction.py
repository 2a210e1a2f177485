"""Optimistic transactions: a function that reads and writes, tried until nobody came between.

The function reads what it likes and says what shall be written. Its reads are as of one revision. What it
wrote is committed only if none of what it read has changed since; else the function runs again.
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
#: Between two attempts; from one millisecond on.
PAUSE_SECONDS_MAX: Final = 0.05


class Transaction:
    """What a function that ``Client.transaction`` runs sees of the cluster.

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
        self._revision = 0  # of all reads; 0: nothing was read yet
        self._seen: dict[tuple[bytes, bytes], GetResult] = {}
        self._writes: dict[bytes, Operation] = {}

    async def get(self, key: AnyStr) -> AnyStr | None:
        """The value of a key, as this transaction has written it or else as it was when it began."""
        data = encode(key)
        written = self._writes.get(data)
        if isinstance(written, Put):
            return reader_of(key)(written.value)
        if written is not None:
            return None
        found = await self._read(data, b"")
        return reader_of(key)(found.kvs[0].value) if found.kvs else None

    async def range(self, *, prefix: AnyStr) -> Listing[AnyStr]:
        """All keys that begin with ``prefix``, as they were when the transaction began."""
        (start, end), read = span_of(None, prefix)
        found = await self._read(start, end)
        return Listing(tuple(key_value_of(row, read) for row in found.kvs), self._revision, False)

    def put(self, key: str | bytes, value: str | bytes, *, lease: Lease | None = None) -> None:
        """Set a key when the transaction is committed."""
        data = encode(key)
        self._writes[data] = Put(data, encode(value), lease.id if lease is not None else 0)

    def delete(self, key: str | bytes) -> None:
        """Delete a key when the transaction is committed."""
        data = encode(key)
        self._writes[data] = Delete(data)

    async def _read(self, start: bytes, end: bytes) -> GetResult:
        found = self._seen.get((start, end))
        if found is None:
            found = await self._client.get(start, range_end=end, revision=self._revision)
            self._revision = self._revision or found.header.revision
            self._seen[start, end] = found
        return found

    async def commit(self) -> bool:
        """Write everything if nothing that was read has changed. False: it has.

        Raises:
            Conflict: What the caller had to hold is not his any more.
        """
        if not self._writes:
            return True  # all reads are of one revision
        compares = [compare for span, found in self._seen.items() for compare in self._unchanged(span, found)]
        return await write_if(self._client, compares, list(self._writes.values()), self._held) > 0

    def _unchanged(self, span: tuple[bytes, bytes], found: GetResult) -> list[Compare]:
        """Conditions that a range is as it was seen: the same keys, and no new or newer one."""
        start, end = span
        same = [Compare.mod_revision(row.key, "=", row.mod_revision) for row in found.kvs]
        if not end:
            return same or [Compare.mod_revision(start, "=", 0)]
        return [*same, Compare.mod_revision(start, "<", self._revision + 1, end)]


async def run_transaction(
    client: RpcClient, function: Callable[[Transaction], Awaitable[Result]], held: LockHandle | None
) -> Result:
    """Run ``function`` until nobody has changed what it read; see ``Client.transaction``."""
    clock, chance = client.world.clock, client.world.rng.stream("transactions")
    for attempt in range(ATTEMPTS_MAX):
        transaction = Transaction(client, held)
        try:
            running = function(transaction)
            if not isawaitable(running):
                raise TypeError(f"need an async function of the transaction, and {function!r} is none")
            result = await running
            if await transaction.commit():
                return result
        except RpcError as error:
            if error == TOO_MANY_OPERATIONS:
                raise Rejected(
                    f"{error}: each key that a transaction has read or writes counts, and members take 128 "
                    "(--max-txn-ops); read fewer, or one key that all who write change, too"
                ) from error
            if error != COMPACTED:  # what it began with was forgotten while it went on
                raise
        await clock.sleep(chance.random() * min(PAUSE_SECONDS_MAX, 0.001 * 2**attempt))
    raise Conflict(f"others changed what the transaction had read, {ATTEMPTS_MAX} times in a row")
