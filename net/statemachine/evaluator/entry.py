"""Collect the writes of successful calls for the leader's next log entry."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from tercet.core.machine_rows import Fence, MachineRows, Writes
from tercet.core.rpc_errors import NO_SPACE

from ...values.codec import encode
from ...world import Interrupted
from ..calls.transaction import Outcome, Scope, Transaction
from ..classes.definition import Definition
from ..errors import Failure
from ..rows.layout import TIME, PendingRows, Write, stored_time
from ..rows.timers import TimerQueue
from . import LARGE_FIELD_BYTES
from .batch import Batch
from .quota import exceeds_quota

#: The failure of a call whose writes exceed the quota.
DATABASE_FULL: Final = Failure(NO_SPACE.code, NO_SPACE.message)


class EntryBuilder:
    """The leader's rows, and the part of them that its next entry will replicate.

    Args:
        applied: The rows of the applied entries, on top of which the leader writes.
        writes_max: The bytes that one call may write.
    """

    def __init__(self, applied: MachineRows, writes_max: int) -> None:
        """Start with no pending writes."""
        #: The applied rows, plus the writes that are not applied yet.
        self.rows = PendingRows(applied.groups)
        #: The replicated time of the latest entry.
        self.time = stored_time(applied.groups)
        #: The term and the number of the latest entry, which the next entry names as its predecessor.
        self.last = applied.last
        #: A timer may have been set or removed. The evaluator resets this when it updates its schedule.
        self.has_changed_timers = False
        self.writes_max = writes_max
        self._fences: list[Fence] = []  # the locks that must still be held when the next entry is applied
        self._reported_large_fields: set[tuple[str, bytes]] = set()  # the group and the key of each

    def scope(self, definition: Definition) -> Scope:
        """Return what a call of the class ``definition`` sees: the leader's rows and the entry's time."""
        return Scope(definition, self.rows, self.time, self.writes_max)

    def add_call(
        self, batch: Batch, call: Transaction, outcome: Outcome | Interrupted, freed_bytes: float = 0
    ) -> Failure | None:
        """Add the writes of a call to the next entry, and close ``batch`` if that fills the entry.

        Return None on success. If the call has failed, or the database has no space for its writes, write
        nothing and return the failure.

        Args:
            freed_bytes: What was deleted for this call besides its writes, such as the row of its timer.
        """
        if type(outcome) is not Outcome or outcome.failure is not None:  # it was interrupted, or has raised
            failure = batch.log.log_and_return_failure(call, outcome)
            assert failure is not None
            batch.add_bytes(len(failure.message) + len(failure.exception))
            return failure
        # ``outcome.size`` overestimates the growth, because it ignores the rows that the writes replace. Do
        # the slow, exact check only if this estimate does not fit.
        may_exceed_quota = outcome.size > batch.free_bytes
        if may_exceed_quota and exceeds_quota(self.rows, outcome.writes, batch.free_bytes, freed_bytes):
            batch.exceeds_quota = True  # makes the leader raise the NOSPACE alarm
            return DATABASE_FULL

        if outcome.timers:
            # The indexes must drop the timers that this call replaces, so update them before the writes
            # overwrite those timers.
            TimerQueue(self.rows, call.scope.definition.name).update_indexes(outcome.timers)
            self.has_changed_timers = True
        for group, key, value in outcome.writes:
            self.rows.write(group, key, value)
        self.rows.end_call()
        if outcome.size > LARGE_FIELD_BYTES:
            self._warn_of_large_fields(batch, call.scope.definition, outcome.writes)
        batch.free_bytes -= outcome.size
        batch.add_bytes(outcome.size + len(outcome.result))
        return None

    def add_fence(self, batch: Batch, lock: Fence) -> None:
        """Make the next entry have no effect if a caller's lock is lost before the entry is applied."""
        self._fences.append(lock)
        batch.add_bytes(len(lock.key))

    def take(self, term: int, number: int, auth_revision: int) -> Writes:
        """Return the payload of the next log entry, and start collecting writes for the one after it.

        The payload has all writes since the previous entry, and the locks that callers must still hold when
        it is applied.

        Args:
            term, number: These identify the entry. ``number`` must exceed that of every earlier entry of this
                term.
            auth_revision: The revision of the permissions under which the calls were authorized.
        """
        # Every entry stores its time, in a group whose only row has an empty key.
        self.rows.write(TIME, b"", encode(self.time))
        # The entry names its predecessor, because its writes are valid only on top of that one's writes.
        previous = self.last
        self.last = (term, number)
        fences = self._fences
        self._fences = []
        return Writes(self.last, previous, auth_revision, self.rows.take_writes(), fences)

    def _warn_of_large_fields(self, batch: Batch, definition: Definition, writes: Sequence[Write]) -> None:
        """Log a warning, once per field, for each large field among the writes that should be a ``Table``."""
        for group, key, value in writes:
            is_ordinary_field = group == definition.name  # tables, timers and events have groups of their own
            if not is_ordinary_field or not key or value is None:  # a deletion has no value, and maybe no key
                continue
            if len(value) > LARGE_FIELD_BYTES and (group, key) not in self._reported_large_fields:
                self._reported_large_fields.add((group, key))
                batch.log.large_fields.append((f"{group}.{key.decode()}", len(value)))
