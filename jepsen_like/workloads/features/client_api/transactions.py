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
from tercet.net.client.keys.transaction import Transaction
from tercet.net.client.rpc.prefix import prefix_end
from tercet.sim.common.objects import ObjectId

from ...clients.faulty_proxy import CallFault
from ...workload import feature_workload
from ..base import FeatureClient, Indeterminate
from .model import NAMES, Change, Keys, Rows, as_type_of, rows_after
from .session import READS, WRITE_FAULTS, WRITES, open_session

_STEPS_MIN: Final = 1  # of an attempt without a conflict
_STEPS_MAX: Final = 4
_COMPACTION_FRACTION: Final = 0.1  # of the conflicting puts
_RACE_FRACTION: Final = 0.15  # of the transactions with a conflict start with two concurrent reads


class _Read(NamedTuple):
    """A read that a transaction has made, and its result."""

    key: bytes
    is_prefix: bool
    buffered: tuple[Change, ...]  # the earlier writes of the same attempt, which the read must see
    result: list[tuple[Any, Any]]  # the keys and their values, in order
    sample: str | bytes  # has the type of the argument, and so that of the result

    @property
    def object_id(self) -> ObjectId:
        """The key or the prefix that it has read."""
        return ObjectId.key(self.key, prefix_end(self.key) if self.is_prefix else b"")

    def matches(self, snapshot: Rows) -> bool:
        """Return whether the result is right for a transaction that has started from this snapshot."""
        visible_rows = rows_after(snapshot, self.buffered)
        expected = [
            (as_type_of(self.sample, key), as_type_of(self.sample, row.value))
            for key, row in sorted(visible_rows.items())
            if self._covers(key)
        ]
        return self.result == expected

    def _covers(self, key: bytes) -> bool:
        return key.startswith(self.key) if self.is_prefix else key == self.key


@feature_workload(
    "client-transactions",
    checks="client API semantics",
    pause_ms=300,
    weight=2,
    summary="`Client.transaction` is serializable, and commits at most once whatever happens to its commit.",
)
async def run_client_transactions(feature: FeatureClient) -> None:
    """Give each fault of a write to one commit. Before every other one, run a transaction with a conflict."""
    async with open_session(feature) as session:
        keys = Keys(session)
        await keys.put_most()
        for number in range(len(WRITE_FAULTS)):
            if number % 2 == 0:
                await _check_transaction(keys, faults=())
            await _check_transaction(keys, feature.in_turn("write faults", WRITE_FAULTS))


async def _check_transaction(keys: Keys, faults: Sequence[CallFault]) -> None:
    """Check a transaction that has faults at its commit or, without any, a conflict in its first attempt."""
    session = keys.session
    function = _TransactionFunction(keys, has_conflict=not faults)
    with session.proxy.failing_calls(WRITES, faults):
        outcome = await session.attempt("transaction", partial(session.db.transaction, function))
    if function.is_witness_writing:
        # One of two concurrent reads has failed while the witness was writing. That write may still be
        # applied, so the model is no longer reliable.
        raise Indeterminate("the witness's write was cancelled")
    function.check_attempt_count()
    if isinstance(outcome, TercetError):
        await keys.check_failed_write("a transaction", outcome, function.writes, faults)
        return
    # Each attempt returns its number, and the client must return the result of the last one.
    keys.feature.check_equal("the result of a transaction", outcome, function.attempts)
    if function.writes:
        _check_reads_were_current(keys, function.reads)
        await keys.verify(f"a transaction with {len(function.writes)} writes", function.writes)


def _check_reads_were_current(keys: Keys, reads: list[_Read]) -> None:
    """Check that the reads of a committed transaction match the model, which does not have its writes yet."""
    stale_reads = [read for read in reads if not read.matches(keys.rows)]
    first_stale_key = [read.key for read in stale_reads[:1]]
    text = f"a transaction committed, although what it had read has changed: {first_stale_key}"
    objects = [read.object_id for read in stale_reads]
    keys.feature.check(not stale_reads, text, violates="serializability", objects=objects)


class _TransactionFunction:
    """The function that ``Client.transaction`` calls once for each attempt.

    Each attempt makes new random reads and writes, and returns its own number, counted from 1. The witness
    is a second client, whose writes cause conflicts.
    """

    def __init__(self, keys: Keys, *, has_conflict: bool) -> None:
        """Start before the first attempt."""
        self.attempts = 0  # started so far
        self.compacted_attempts = 0  # the attempts that found their snapshot compacted
        self.is_witness_writing = False  # a concurrent write of the witness has not returned
        self.reads: list[_Read] = []  # of the last attempt
        self.writes: list[Change] = []  # of the last attempt
        self._keys = keys  # the model
        self._rng = keys.rng  # draws the program
        self._has_conflict = has_conflict  # the witness writes during the first attempt

    def check_attempt_count(self) -> None:
        """Check that the client has retried only after the conflict, or after a compacted snapshot."""
        conflicts = 1 if self._has_conflict else 0
        allowed = 1 + conflicts + self.compacted_attempts
        text = f"a transaction ran {self.attempts} times, not {allowed}"
        self._keys.feature.check(self.attempts <= allowed, text)

    async def __call__(self, txn: Transaction) -> int:
        """Run one attempt, and check that its reads match the state before or after the witness's write."""
        self.attempts += 1
        self.reads = []
        self.writes = []
        rows_at_start = self._keys.rows
        try:
            if self._has_conflict and self.attempts == 1:
                await self._run_with_conflict(txn)
            else:
                await self._run_random_steps(txn, self._rng.randint(_STEPS_MIN, _STEPS_MAX))
        except RpcError as error:
            if error == rpc_errors.COMPACTED:
                self.compacted_attempts += 1
            raise
        if not self._has_conflict:  # after a fault, only a new value shows whether the commit was applied
            self._put(txn, self._keys.random_key())
        is_isolated = self._all_reads_match(rows_at_start) or self._all_reads_match(self._keys.rows)
        text = f"no snapshot explains the reads in one transaction: {self.reads}"
        self._keys.feature.check(is_isolated, text, violates="serializability")
        return self.attempts

    def _all_reads_match(self, snapshot: Rows) -> bool:
        return all(read.matches(snapshot) for read in self.reads)

    async def _run_with_conflict(self, txn: Transaction) -> None:
        """Run random steps, in the middle of which the witness changes a key that they have read."""
        rng = self._rng
        if rng.random() < _RACE_FRACTION:
            await self._race_first_reads(txn)
            return
        await self._run_random_steps(txn, count=rng.randrange(3))
        await self._read_key_or_prefix(txn)  # so that there is at least one read
        await self._cause_conflict(txn)
        await self._run_random_steps(txn, count=rng.randrange(3))
        if rng.random() < 0.8:  # a transaction without writes may succeed despite the conflict
            self._put(txn, self._keys.random_key())

    async def _cause_conflict(self, txn: Transaction) -> None:
        """Let the witness put or delete a key that this attempt has read.

        Sometimes the witness also puts a second key in the same request. The attempt then reads that key, and
        must still see its earlier snapshot.
        """
        rng = self._rng
        all_keys = [self._keys.prefix + name for name in NAMES]
        read = rng.choice(self.reads)
        conflicting_key = read.key
        if read.is_prefix:
            conflicting_key = rng.choice([key for key in all_keys if key.startswith(read.key)])
        is_deletion = conflicting_key in self._keys.rows and rng.random() < 0.5
        changes = [Change(conflicting_key, None if is_deletion else self._keys.new_value())]
        second_key = None
        if rng.random() < 0.3:
            second_key = rng.choice([key for key in all_keys if key != conflicting_key])
            changes.append(Change(second_key, self._keys.new_value()))

        revision = await self._keys.write_as_witness(*changes)
        if not is_deletion and rng.random() < _COMPACTION_FRACTION:
            await self._keys.feature.compact(revision)  # removes the snapshot that this attempt reads
        if second_key is not None:
            await self._get(txn, second_key)

    async def _race_first_reads(self, txn: Transaction) -> None:
        """Begin with two concurrent reads, and let the witness change both keys after the first has returned.

        Both reads must still see the same snapshot.
        """
        keys = [self._keys.prefix + name for name in self._rng.sample(NAMES, 2)]
        changes = [Change(key, self._keys.new_value()) for key in keys]

        async def read(key: bytes) -> None:
            await self._get(txn, key)
            is_first_to_return = len(self.reads) == 1
            if is_first_to_return:
                self.is_witness_writing = True
                await self._keys.write_as_witness(*changes)
                self.is_witness_writing = False

        # The proxy refuses one request, so that the client must send it again, and that read is late.
        with self._keys.session.proxy.failing_calls(READS, [CallFault.REFUSE]):
            await self._keys.feature.concurrently(*(partial(read, key) for key in keys))

    async def _run_random_steps(self, txn: Transaction, count: int) -> None:
        """Make ``count`` random reads, puts and deletions, and record them in ``reads`` and ``writes``."""
        for _ in range(count):
            roll = self._rng.random()
            if roll < 0.45:
                await self._read_key_or_prefix(txn)
            elif roll < 0.7:
                self._put(txn, self._keys.random_key())
            elif roll < 0.85:
                self._delete_random_key(txn)
            else:
                self._delete_random_prefix(txn)

    def _delete_random_key(self, txn: Transaction) -> None:
        key = self._keys.random_key()
        self.writes.append(Change(key))
        txn.delete(self._keys.as_str_or_bytes(key))

    def _delete_random_prefix(self, txn: Transaction) -> None:
        """Delete a prefix, and often put a key afterward that may be below that prefix.

        etcd rejects a request that both deletes and puts a key, so the client must split the deletion there.
        """
        prefix = self._keys.random_prefix()
        self.writes.append(Change(prefix, is_prefix=True))
        txn.delete(prefix=self._keys.as_str_or_bytes(prefix))
        if self._rng.random() < 0.7:
            self._put(txn, self._keys.prefix + self._rng.choice((b"a", b"b")))

    def _put(self, txn: Transaction, key: bytes) -> None:
        value = self._keys.new_value()
        self.writes.append(Change(key, value))
        txn.put(self._keys.as_str_or_bytes(key), self._keys.as_str_or_bytes(value))

    async def _read_key_or_prefix(self, txn: Transaction) -> None:
        if self._rng.random() < 0.5:
            await self._get(txn, self._random_key_to_read())
        else:
            await self._range(txn, self._keys.random_prefix())

    async def _range(self, txn: Transaction, prefix: bytes) -> None:
        """Read a prefix in the transaction, and record the read for the later checks."""
        argument = self._keys.as_str_or_bytes(prefix)
        result = [(row.key, row.value) for row in await txn.range(prefix=argument)]
        self._record_read(prefix, argument, result, is_prefix=True)

    def _random_key_to_read(self) -> bytes:
        """Draw a key. Half of the time, it is the one that this attempt has written last, if there is one."""
        written_keys = [change.key for change in self.writes if not change.is_prefix]
        return self._rng.choice([self._keys.random_key(), *written_keys[-1:]])

    async def _get(self, txn: Transaction, key: bytes) -> None:
        """Read a key in the transaction, and record the read for the later checks."""
        argument = self._keys.as_str_or_bytes(key)
        value = await txn.get(argument)
        result = [] if value is None else [(argument, value)]
        self._record_read(key, argument, result, is_prefix=False)

    def _record_read(
        self, key: bytes, argument: str | bytes, result: list[tuple[Any, Any]], *, is_prefix: bool
    ) -> None:
        sample = argument[:0]  # only its type matters
        self.reads.append(_Read(key, is_prefix, tuple(self.writes), result, sample))
