"""Check that ``Client.transaction`` is serializable, with conflicts at chosen points.

A transaction runs a random program, and the witness changes a key that it has read. All reads of one attempt
must match one state of the keys. If the attempt commits writes, they must match the state at the commit.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from tercet.core import rpc_errors
from tercet.core.errors import TercetError
from tercet.core.rpc_errors import RpcError
from tercet.net.client.rpc.prefix import prefix_end
from tercet.net.client.transaction import Transaction
from tercet.sim.objects import ObjectId

from ...clients.faulty_proxy import CallFault
from ..base import Indeterminate
from .model import NAMES, Change, Keys, Rows, applied, as_type_of
from .session import READS, WRITES

__all__ = ["check_transaction"]

_STEPS: Final = (2, 7)
_CONFLICT_FRACTION: Final = 0.7  # of the transactions
_COMPACTION_FRACTION: Final = 0.1  # of the conflicting puts
_RACE_FRACTION: Final = 0.15  # of the transactions with a conflict start with two concurrent reads


class _Read(NamedTuple):
    """A read in a transaction, after the writes ``buffered``. ``result`` has its keys and values in order."""

    key: bytes
    is_prefix: bool
    buffered: tuple[Change, ...]
    result: list[tuple[Any, Any]]
    sample: str | bytes  # has the type of the argument

    @property
    def keys(self) -> ObjectId:
        """The key or the prefix that it has read."""
        return ObjectId.key(self.key, prefix_end(self.key) if self.is_prefix else b"")

    def matches(self, snapshot: Rows) -> bool:
        """Return whether the read has this result on a snapshot."""
        return self.result == [
            (as_type_of(self.sample, key), as_type_of(self.sample, row.value))
            for key, row in sorted(applied(snapshot, self.buffered, 0).items())
            if key == self.key or (self.is_prefix and key.startswith(self.key))
        ]


async def check_transaction(keys: Keys) -> None:
    """Run one transaction: either with a conflict in its first attempt, or with faults at its commit."""
    feature = keys.feature
    has_conflict = keys.rng.random() < _CONFLICT_FRACTION
    function = _Function(keys, has_conflict)
    faults = [] if has_conflict else keys.session.write_faults()
    function.must_change = bool(faults)
    with keys.session.proxy.failing_calls(WRITES, faults):
        outcome = await keys.session.attempt("transaction", partial(keys.session.db.transaction, function))
    if function.is_interfering:  # the other read has failed, which cancels a write that may still apply
        raise Indeterminate("the witness's write was cancelled")
    allowed = 1 + int(has_conflict) + function.compactions  # each of these justifies one more attempt
    feature.check(function.attempts <= allowed, f"a transaction ran {function.attempts} times, not {allowed}")
    if isinstance(outcome, TercetError):
        await keys.resolve("a transaction", outcome, function.writes, faults)
        return
    feature.check_equal("the result of a transaction", outcome, function.attempts)
    if function.writes:
        stale = [read for read in function.reads if not read.matches(keys.rows)]
        changed = [read.key for read in stale[:1]]
        text = f"a transaction committed, although what it had read has changed: {changed}"
        feature.check(not stale, text, violates="serializability", objects=[read.keys for read in stale])
        await keys.verify(f"a transaction with {len(function.writes)} writes", function.writes)


class _Function:
    """The function of one transaction. Each attempt draws a new program, and returns its number."""

    def __init__(self, keys: Keys, has_conflict: bool) -> None:
        self.attempts = 0  # started so far
        self.compactions = 0  # the attempts that found their snapshot compacted
        self.is_interfering = False  # a concurrent write of the witness has not returned
        self.must_change = False  # end with a put, so that a read shows whether the commit was applied
        self.reads: list[_Read] = []  # of the last attempt
        self.writes: list[Change] = []  # the same
        self._keys = keys  # the model
        self._rng = keys.rng  # draws the program
        self._has_conflict = has_conflict  # the witness writes during the first attempt

    async def __call__(self, txn: Transaction) -> int:
        """Run one attempt, and check that its reads match the state before or after the witness's write."""
        self.attempts += 1
        self.reads = []
        self.writes = []
        snapshots = [self._keys.rows]
        try:
            if self._has_conflict and self.attempts == 1:
                await self._run_with_conflict(txn)
            else:
                await self._run_steps(txn, self._rng.randrange(*_STEPS))
        except RpcError as error:
            if error == rpc_errors.COMPACTED:
                self.compactions += 1
            raise
        if self.must_change:
            self._put(txn)
        snapshots.append(self._keys.rows)
        is_isolated = any(all(read.matches(rows) for read in self.reads) for rows in snapshots)
        text = f"no snapshot explains the reads in one transaction: {self.reads}"
        self._keys.feature.check(is_isolated, text, violates="serializability")
        return self.attempts

    async def _run_with_conflict(self, txn: Transaction) -> None:
        """Run random steps, in the middle of which the witness changes a key that they have read."""
        rng = self._rng
        if rng.random() < _RACE_FRACTION:
            await self._race_first_reads(txn)
            return
        await self._run_steps(txn, rng.randrange(3))
        await self._read(txn)
        target = rng.choice(self.reads)
        names = [self._keys.prefix + name for name in NAMES]
        key = target.key
        if target.is_prefix:
            key = rng.choice([name for name in names if name.startswith(target.key)])
        is_deleted = key in self._keys.rows and rng.random() < 0.5
        changes = [Change(key, None if is_deleted else self._keys.value())]
        if rng.random() < 0.3:  # a later read must not see this key either
            other = rng.choice([name for name in names if name != key])
            changes.append(Change(other, self._keys.value()))
        revision = await self._keys.write_as_witness(*changes)
        if not is_deleted and rng.random() < _COMPACTION_FRACTION:
            await self._keys.feature.compact(revision)
        if len(changes) > 1:
            await self._get(txn, changes[1].key)
        await self._run_steps(txn, rng.randrange(3))
        if rng.random() < 0.8:
            self._put(txn)

    async def _race_first_reads(self, txn: Transaction) -> None:
        """Start two reads, delay one of them, and change both keys in between."""
        keys = [self._keys.prefix + name for name in self._rng.sample(NAMES, 2)]
        changes = [Change(key, self._keys.value()) for key in keys]

        async def read(key: bytes) -> None:
            await self._get(txn, key)
            if len(self.reads) == 1:
                self.is_interfering = True
                await self._keys.write_as_witness(*changes)
                self.is_interfering = False

        with self._keys.session.proxy.failing_calls(READS, [CallFault.REFUSE]):
            await self._keys.feature.concurrently(*(partial(read, key) for key in keys))

    async def _run_steps(self, txn: Transaction, count: int) -> None:
        """Make ``count`` random reads, puts and deletions, and record them in ``reads`` and ``writes``."""
        for _ in range(count):
            roll = self._rng.random()
            if roll < 0.45:
                await self._read(txn)
            elif roll < 0.7:
                self._put(txn)
            elif roll < 0.85:
                key = self._keys.key()
                self.writes.append(Change(key))
                txn.delete(self._keys.argument(key))
            else:
                prefix = self._keys.some_prefix()
                self.writes.append(Change(prefix, is_prefix=True))
                txn.delete(prefix=self._keys.argument(prefix))
                if self._rng.random() < 0.7:  # the client must split the deletion at this key
                    self._put(txn, self._keys.prefix + self._rng.choice((b"a", b"b")))

    def _put(self, txn: Transaction, key: bytes = b"") -> None:
        key = key or self._keys.key()
        value = self._keys.value()
        self.writes.append(Change(key, value))
        txn.put(self._keys.argument(key), self._keys.argument(value))

    async def _read(self, txn: Transaction) -> None:
        if self._rng.random() < 0.5:
            await self._get(txn, self._some_key(self.writes))
            return
        prefix = self._keys.some_prefix()
        argument = self._keys.argument(prefix)
        result = [(row.key, row.value) for row in await txn.range(prefix=argument)]
        self.reads.append(
            _Read(prefix, is_prefix=True, buffered=tuple(self.writes), result=result, sample=argument[:0])
        )

    def _some_key(self, writes: Sequence[Change]) -> bytes:
        """Draw a key, often one that the transaction has written."""
        written = [change.key for change in writes if not change.is_prefix]
        return self._rng.choice([self._keys.key(), *written[-1:]])

    async def _get(self, txn: Transaction, key: bytes) -> None:
        argument = self._keys.argument(key)
        value = await txn.get(argument)
        result = [] if value is None else [(argument, value)]
        self.reads.append(
            _Read(key, is_prefix=False, buffered=tuple(self.writes), result=result, sample=argument[:0])
        )
