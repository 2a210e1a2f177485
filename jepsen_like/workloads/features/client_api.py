"""Exercise the public API (``import tercet``): keys, ranges, watches, transactions and lease scopes.

No other client writes these keys, so a dict and a list of changes predict every response.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final, TypeVar

import msgspec

from tercet.core.rpc_errors import RpcError
from tercet.net.client.client import Client
from tercet.net.client.conflict import Conflict
from tercet.net.client.rpc import ClusterRestored, Compacted, RpcClient, WatchCancelled
from tercet.net.client.rpc.prefix import prefix_end
from tercet.net.client.rpc.values import Compare
from tercet.net.client.transaction import Transaction
from tercet.net.client.txn_builder import Key, TxnOp
from tercet.net.client.values import Event, KeyValue
from tercet.sim.faults.operator import LOGIN

from ..workload import feature_workload
from .base import Anomaly, FeatureClient, Indeterminate

__all__ = ["run_client_api"]

T = TypeVar("T")

_NAMES: Final = ("a", "ab", "b/1", "b/2", "é", "\udcff")  # the last one is not valid UTF-8
_STEPS: Final = (10, 30)
_TTL: Final = 8
_TIMEOUT_SECONDS: Final = 3.0
_TWINS_APART_MS: Final = 8
_TWINS_TURNS: Final = 2  # transactions per task in the concurrent tests
_CHANGES: Final = 6  # changes per writer to the keys that a transaction reads


class _Row(msgspec.Struct):
    """The expected state of a key. A revision of 0 is not known yet."""

    value: str
    created: int
    modified: int
    version: int
    lease: int = 0


@feature_workload(
    "client-api",
    checks="client API semantics",
    pause_ms=1500,
    summary=("The Python client's keys, ranges, conditions, transactions, lease scopes, views and watches."),
)
async def run_client_api(feature: FeatureClient) -> None:
    """Run one iteration."""
    client = feature.context.client(request_timeout=2.0, login=LOGIN)
    async with Client(client) as db:
        iteration = _Iteration(feature, client, db)
        steps = (
            iteration.put,
            iteration.put,
            iteration.put_if,
            iteration.get,
            iteration.list_some,
            iteration.delete,
            iteration.txn,
            iteration.txn,
            iteration.transaction,
            iteration.transaction,
            iteration.twins,
            iteration.check_range_conflicts,
            iteration.hold_lease,
            iteration.view,
        )
        await iteration.put()
        for _ in range(feature.rng.randrange(*_STEPS)):
            await feature.rng.choice(steps)()
        await iteration.list_all()
        await iteration.check_watch()


class _Iteration:
    def __init__(self, feature: FeatureClient, client: RpcClient, db: Client) -> None:
        self.feature, self.rng, self.client, self.db = feature, feature.rng, client, db
        self.prefix = f"{feature.name()}/"
        self.rows: dict[str, _Row] = {}
        self.events: list[tuple[str, str | None, bool]] = []  # expected watch events: key, value, created
        self.first = 0  # the revision of the first change
        self.serial = 0

    async def _call(self, f: str, call: Callable[[], Awaitable[T]], key: str = "") -> T:
        response = await self.feature.request(f, call, key=ascii(key), client=self.client)
        if isinstance(response, Exception):
            raise response
        return response

    def _key(self) -> str:
        return self.prefix + self.rng.choice(_NAMES)

    def _value(self) -> str:
        self.serial += 1
        return f"{self.serial}"

    # -- the model --------------------------------------------------------------------------------

    def _set(self, key: str, value: str, revision: int = 0, lease: int = 0) -> None:
        """Model a put. ``revision`` is 0 if the response did not include it."""
        row = self.rows.get(key)
        self.events.append((key, value, row is None))
        self.first = self.first or revision
        created, version = (row.created, row.version + 1) if row else (revision, 1)
        self.rows[key] = _Row(value, created, revision, version, lease)

    def _drop(self, key: str) -> int:
        """Model a delete and return the number of deleted keys."""
        if self.rows.pop(key, None) is None:
            return 0
        self.events.append((key, None, False))
        return 1

    def _check_row(self, what: str, found: KeyValue[str] | None, row: _Row | None) -> None:
        """Compare a key with the model, first filling in revisions that the model does not know."""
        if found is None or row is None:
            self.feature.check_equal(what, found, row)
            return
        row.created, row.modified = row.created or found.create_revision, row.modified or found.mod_revision
        shown = _Row(found.value, found.create_revision, found.mod_revision, found.version, found.lease)
        self.feature.check_equal(what, shown, row)

    # -- keys -------------------------------------------------------------------------------------

    async def put(self) -> None:
        """Put a key."""
        key, value = self._key(), self._value()
        self._set(key, value, await self._call("put", partial(self.db.put, key, value), key))

    async def put_if(self) -> None:
        """Put a key conditionally, with a matching or a mismatching revision."""
        await self.get()
        key, value = self._key(), self._value()
        row = self.rows.get(key)
        at, right = (row.modified if row else 0), self.rng.random() < 0.6

        async def put() -> int:
            try:
                return await self.db.put(key, value, if_revision=at if right else at + 1)
            except Conflict:
                return 0

        if row and not at:
            return
        revision = await self._call("put-if", put, key)
        self.feature.check_equal(f"whether {key!r} was put", revision > 0, right)
        if revision:
            self._set(key, value, revision)

    async def get(self) -> None:
        """Read one key as text and as bytes."""
        key = self._key()
        self._check_row(
            f"{key!r}", await self._call("entry", partial(self.db.entry, key), key), self.rows.get(key)
        )
        data = key.encode("utf-8", "surrogateescape")
        found = await self._call("get", partial(self.db.get, data), key)
        row = self.rows.get(key)
        self.feature.check_equal(f"the bytes of {key!r}", found, row.value.encode() if row else None)

    async def list_all(self) -> None:
        """List and verify all keys."""
        await self._list(self.prefix, 0)

    async def list_some(self) -> None:
        """List and verify the first keys with a prefix."""
        await self._list(self._key(), self.rng.randrange(4))

    async def _list(self, prefix: str, limit: int) -> None:
        found = await self._call("list", partial(self.db.range, prefix=prefix, limit=limit), prefix)
        expected = sorted(key for key in self.rows if key.startswith(prefix))
        shown = expected[:limit] if limit else expected
        self.feature.check_equal(f"the keys with prefix {prefix!r}", [row.key for row in found], shown)
        self.feature.check_equal("the more flag", found.more, len(shown) < len(expected))
        for row in found:
            self._check_row(f"{row.key!r}", row, self.rows[row.key])

    async def delete(self) -> None:
        """Delete a key or a prefix."""
        key = self._key()
        by_prefix = self.rng.random() < 0.4
        call = partial(self.db.delete, prefix=key) if by_prefix else partial(self.db.delete, key)
        gone = sorted(one for one in self.rows if (one.startswith(key) if by_prefix else one == key))
        self.feature.check_equal(
            f"deleted count for {key!r}", await self._call("delete", call, key), len(gone)
        )
        for one in gone:
            self._drop(one)

    # -- transactions -----------------------------------------------------------------------------

    def _condition(self) -> tuple[Compare, bool]:
        """Return a random condition and whether it holds."""
        name = self._key()
        key, row = Key(name), self.rows.get(name)
        version, value = (row.version, row.value) if row else (0, "")
        bound = self.rng.randrange(3)
        return self.rng.choice((
            (key.exists, row is not None),
            (key.missing, row is None),
            (key.version < bound, version < bound),
            (key.version > bound, version > bound),
            (key.value == value, row is not None),
            (key.value != value, False),
        ))  # fmt: skip

    async def txn(self) -> None:
        """Run a txn with random conditions and verify the branch that it takes."""
        conditions = [self._condition() for _ in range(self.rng.randrange(3))]
        a, b = (self.prefix + name for name in self.rng.sample(_NAMES, 2))
        value = self._value()
        then: list[TxnOp] = [Key(a).put(value), Key(a).get(), Key(b).delete()]
        otherwise: list[TxnOp] = [Key(b).get(), Key(a).delete()]
        call = partial(self.db.txn, when=[one for one, _ in conditions], then=then, otherwise=otherwise)
        done = await self._call("txn", call, a)
        holds = all(known for _, known in conditions)
        self.feature.check_equal(f"whether {conditions} hold", bool(done), holds)
        results: Sequence[Any] = done.results
        if holds:
            self._set(a, value, done.revision)
            self._check_row(f"{a!r}", results[1], self.rows[a])
            self.feature.check_equal("the results", (results[0], results[2]), (None, self._drop(b)))
        else:
            self._check_row(f"{b!r}", results[0], self.rows.get(b))
            self.feature.check_equal("deleted count", results[1], self._drop(a))

    async def transaction(self) -> None:
        """Move a value from one key to another in a transaction that reads both."""
        source, target = (self.prefix + name for name in self.rng.sample(_NAMES, 2))
        value = self._value()

        async def move(txn: Transaction) -> list[str | None]:
            seen = [await txn.get(source), await txn.get(target)]
            txn.put(target, seen[0] or value)
            txn.delete(source)
            return [*seen, await txn.get(source), await txn.get(target)]

        before = [row.value if row else None for row in map(self.rows.get, (source, target))]
        seen = await self._call("transaction", partial(self.db.transaction, move), source)
        moved = before[0] or value
        self.feature.check_equal("the reads of a transaction", seen, [*before, None, moved])
        self._set(target, moved)
        self._drop(source)
        await self.list_all()

    async def twins(self) -> None:
        """Check isolation: two keys that always change together are equal in every transaction."""
        prefix = f"{self.feature.name()}/"
        a, b = f"{prefix}a", f"{prefix}b"

        async def seen(txn: Transaction) -> int:
            first = await txn.get(a)
            await self.feature.clock.sleep(self.rng.randrange(_TWINS_APART_MS) / 1000)
            second = await txn.get(b)
            self.feature.check_equal(f"{b!r}, read after {a!r} in one transaction", second, first)
            rows = [row.value for row in await txn.range(prefix=prefix)]
            self.feature.check_equal(
                "both keys, read as a range after that", rows, [first, first] if first else []
            )
            return int(first or "0")

        async def add(txn: Transaction) -> int:
            count = await seen(txn) + 1
            txn.put(a, f"{count}")
            txn.put(b, f"{count}")
            return count

        async def repeat(function: Callable[[Transaction], Awaitable[int]]) -> None:
            for _ in range(_TWINS_TURNS):
                counts.append(await self._call("twins", partial(self._transact, function), prefix))

        counts: list[int] = []
        await self.feature.concurrently(partial(repeat, add), partial(repeat, add), partial(repeat, seen))
        self.feature.check_equal("the highest count in the key pair", max(counts), 2 * _TWINS_TURNS)

    async def check_range_conflicts(self) -> None:
        """Check that a range that a transaction read is unchanged at its commit, despite concurrent
        writes.
        """
        prefix, total = f"{self.feature.name()}/", f"{self.feature.name()}-total"
        keys = [f"{prefix}{name}" for name in "abc"]

        async def write_all(txn: Transaction) -> int:
            if self.rng.random() < 0.5:  # the range is then read at an older revision
                await txn.get(total)
                await self.feature.clock.sleep(self.rng.randrange(_TWINS_APART_MS) / 1000)
            if self.rng.random() < 0.7:
                seen = {row.key: row.value for row in await txn.range(prefix=prefix)}
            else:
                seen = {key: value for key in keys if (value := await txn.get(key)) is not None}
            await self.feature.clock.sleep(self.rng.randrange(_TWINS_APART_MS) / 1000)
            txn.put(total, repr(seen))
            return len(seen)

        async def change() -> None:
            for _ in range(_CHANGES):
                key = self.rng.choice(keys)
                if self.rng.random() < 0.7:  # a later put re-creates the key
                    await self._call("drop", partial(self.db.delete, key), key)
                if self.rng.random() < 0.7:
                    await self._call("add", partial(self.db.put, key, self._value()), key)
                await self.feature.clock.sleep(self.rng.randrange(_TWINS_APART_MS) / 1000)

        async def verify() -> None:
            for _ in range(_TWINS_TURNS):
                await self._call("sum-up", partial(self._transact, write_all), total)
                written = await self._call("entry", partial(self.db.entry, total), total)
                assert written is not None
                read = partial(self.client.get, prefix.encode(), range_end=prefix_end(prefix.encode()),
                               revision=written.mod_revision)  # fmt: skip
                there = await self.feature.request("list", read, key=prefix, client=self.client)
                if isinstance(there, RpcError):
                    raise Indeterminate("its revision was compacted")
                seen = {row.key.decode(): row.value.decode() for row in there.kvs}
                self.feature.check_equal("the range that a transaction recorded", written.value, repr(seen))

        await self.feature.concurrently(change, change, verify)

    async def _transact(self, function: Callable[[Transaction], Awaitable[int]]) -> int:
        """Run a transaction. It conflicts only when another one commits, so its retries must suffice."""
        try:
            return await self.db.transaction(function)
        except Conflict as error:
            raise Anomaly(str(error)) from error

    # -- leases and watches -----------------------------------------------------------------------

    async def hold_lease(self) -> None:
        """Check that a leased key exists exactly as long as the lease's scope."""
        if self.feature.clocks_jump:
            return
        key, value = self._key(), self._value()
        async with self.db.lease(_TTL) as lease:
            put = partial(self.db.put, key, value, lease=lease)
            self._set(key, value, await self._call("put", put, key), lease.id)
            await self.list_all()
        found = await self._call("get", partial(self.db.get, key), key)
        if found is not None and not self.feature.is_final:
            raise Indeterminate("the lease's revocation did not reach the cluster")
        self._drop(key)
        self.feature.check_equal(f"{key!r} after its lease was revoked", found, None)

    async def view(self) -> None:
        """Verify a view before and after a change."""
        seen = []
        with self.feature.clock.timeout(_TIMEOUT_SECONDS) as scope:
            async for view in self.db.views(prefix=self.prefix):
                seen.append((view, {key: row.value for key, row in self.rows.items()}))
                if len(seen) == 2:
                    break
                await self.put()
        if scope.cancelled_caught:
            raise Indeterminate("timed out waiting for a view")
        for found, expected in seen:
            self.feature.check_equal("a view", found, expected)

    async def check_watch(self) -> None:
        """Check that a watch delivers all changes once and in order."""
        events: list[Event[str]] = []
        with self.feature.clock.timeout(_TIMEOUT_SECONDS) as scope:
            try:
                async for event in self.db.watch(prefix=self.prefix, since=self.first - 1):
                    events.append(event)
                    if len(events) == len(self.events):
                        break
            except ClusterRestored as error:
                raise Anomaly(f"a watch reported a restore that did not happen: {error}") from None
            except (Compacted, WatchCancelled):
                return
        if scope.cancelled_caught and not self.feature.is_final:
            raise Indeterminate("timed out waiting for watch events")
        found = [(event.key, event.value, event.created) for event in events]
        self.feature.check_equal("the watch events", found, self.events)
        revisions = [event.revision for event in events]
        self.feature.check_equal("the revisions of the watch events", revisions, sorted(revisions))
