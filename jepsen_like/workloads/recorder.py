"""Record the clients' requests and responses on one observer's clock.

In a simulation, that clock is the true virtual time, regardless of the members' clocks. Equal times are
separated by 1 ns in the order of events, so a history has no ties. Operations that are still in flight at the
end are indeterminate.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec
import trio

from tercet.core.errors import OutcomeUnknown, Rejected
from tercet.net.client.rpc.errors import is_caused_by_full_database
from tercet.sim.common.violation import Discrepancy

from ..history.format import Header, History, Operation, Response, Result, Watch, WatchBatch
from .pacing import Pacing

#: Maximum number of attempts by a client that retries indeterminate operations.
ATTEMPTS_MAX: Final = 5
#: Stands for the main workload in ``Activity`` and ``Idle``.
MAIN: Final = "main"
_SKIP_SECONDS: Final = 0.005  # how long a skipped operation takes


class Activity(NamedTuple):
    """The start of an operation of the main workload, or of an iteration of a feature workload."""

    workload: str
    process: int
    ms: int  # on the observer's clock


class Idle(msgspec.Struct, frozen=True, array_like=True):
    """A half-open interval in which a workload starts nothing in one process, or in all (None)."""

    workload: str
    process: int | None
    begin_ms: int
    end_ms: int

    def covers(self, activity: Activity) -> bool:
        """Return whether the activity is skipped."""
        is_same = self.workload == activity.workload and self.process in (None, activity.process)
        return is_same and self.begin_ms <= activity.ms < self.end_ms


def _never() -> bool:
    """The default for ``tries_again``."""
    return False


class Recorder:
    """Collects the history of one run."""

    def __init__(self, header: Header) -> None:
        """Start an empty history with this header."""
        self.header = header
        self.invoked = 0  # the number of operations that have begun
        self.last_error = ""  # error of the last finished operation; "" after a success
        self.was_database_full = False  # whether a full database has caused that error
        self.full_rejections = 0  # the operations that a full database has rejected
        self.shared: dict[str, Any] = {}  # state shared between cooperating clients
        self.newest_revision = 0  # the highest revision in any response
        self.compacted_revision = 1  # that of the last successful compaction
        #: Called after each indeterminate outcome to decide whether to retry, as a new operation.
        self.tries_again: Callable[[], bool] = _never
        self.idle: Sequence[Idle] = ()  # what shrinking has removed
        self.pacing = Pacing()
        self.has_small_limits = False  # the run has lowered a limit above which members reject requests
        self.has_anomaly = False  # a feature workload has reported one
        self.completed_features: set[str] = set()  # those that have completed an iteration
        #: The sums of the ``ClientStatistics`` of the main workload's public clients; empty if it has none.
        self.client_statistics: Counter[str] = Counter()
        self.activity: list[Activity] = []  # what shrinking may still remove
        #: Formats an operation, by invocation time. Only a failed run pays for calling these.
        self.descriptions: dict[int, Callable[[], str]] = {}
        #: The objects and values of each anomaly of a feature workload, by the time of its note.
        self.discrepancies: dict[int, Discrepancy] = {}
        self._ended: list[Operation] = []
        self._open: dict[int, Operation] = {}  # by their numbers from ``_record_invocation``
        self._watches: list[WatchRecord] = []
        self._last_timestamp = 0
        self._last_number = 0  # see ``unique_number``

    def time(self, now: int, *, is_passive: bool = False) -> int:
        """Return an unused timestamp at or just after ``now`` (ns).

        Args:
            is_passive: The timestamp is for a record that is needed only in reports. It then has no effect on
                ``unique_number``, so adding such a record to a workload changes no key, value or digest.
        """
        if not is_passive:
            self._last_number = max(now, self._last_number + 1)
        self._last_timestamp = max(now, self._last_timestamp + 1)
        return self._last_timestamp

    def unique_number(self, now: int) -> int:
        """Return a number for a key or a value, which is higher than all earlier ones and near ``now``."""
        self.time(now)
        return self._last_number

    @property
    def latest(self) -> int:
        """The last timestamp in use."""
        return self._last_timestamp

    def admit(self, workload: str, process: int, now: int) -> bool:
        """Return whether a workload may start an operation or an iteration at ``now`` (ns)."""
        activity = Activity(workload, process, now // 1_000_000)
        if any(idle.covers(activity) for idle in self.idle):
            return False
        self.activity.append(activity)
        return True

    async def call(
        self, invoked: Operation, action: Callable[[], Awaitable[Result]], now: Callable[[], int]
    ) -> Result | None:
        """Execute and record an operation. Return its result, or None if it has none.

        ``Rejected`` is recorded as fail and ``OutcomeUnknown`` as info. Any other exception leaves the
        operation open. An indeterminate operation is retried a few times while ``tries_again`` returns true.
        In an idle interval, nothing is executed or recorded.
        """
        if not self.admit(MAIN, invoked.process, now()):
            self.last_error = "skipped"
            self.was_database_full = False
            await trio.sleep(_SKIP_SECONDS)
            return None
        for _ in range(ATTEMPTS_MAX):
            result, is_known = await self.call_once(invoked, action, now)
            if is_known or not self.tries_again():
                break
        return result

    async def call_once(
        self,
        invoked: Operation,
        action: Callable[[], Awaitable[Result]],
        now: Callable[[], int],
        *,
        is_passive: bool = False,
    ) -> tuple[Result | None, bool]:
        """Execute and record an operation without retries. ``is_passive`` is as for ``time``.

        Returns:
            The result, or None after an error, and whether the outcome is known: a success or a rejection.
        """
        time = partial(self.time, is_passive=is_passive)
        number = self._record_invocation(invoked, time(now()))
        try:
            result = await action()
        except Rejected as error:
            self.last_error = str(error)
            self.was_database_full = is_caused_by_full_database(error)
            self.full_rejections += self.was_database_full
            self._record_completion(number, outcome="fail", returned=time(now()), error=str(error))
            return None, True
        except OutcomeUnknown as error:
            self.last_error = str(error)
            self.was_database_full = is_caused_by_full_database(error)
            self._record_completion(number, error=str(error))
            return None, False
        self.last_error = ""
        self.was_database_full = False
        if isinstance(result, Response):
            self.newest_revision = max(self.newest_revision, result.revision)
        self._record_completion(number, outcome="ok", returned=time(now()), result=result)
        return result, True

    @contextmanager
    def interval(self, invoked: Operation, now: Callable[[], int]) -> Iterator[int]:
        """Record the body as an operation, such as holding a lock. Yield its invocation time."""
        number = self._record_invocation(invoked, self.time(now()))
        try:
            yield self.latest
        finally:
            self._record_completion(number, outcome="ok", returned=self.time(now()))

    def _record_invocation(self, invoked: Operation, time: int) -> int:
        """Record the invocation of an operation, and return its number for ``_record_completion``."""
        self.invoked += 1
        self._open[self.invoked] = msgspec.structs.replace(invoked, invoke=time)
        return self.invoked

    def _record_completion(self, number: int, **outcome_fields: object) -> None:
        self._ended.append(msgspec.structs.replace(self._open.pop(number), **outcome_fields))

    def report_anomaly(self, invoked: Operation, now: int, text: str) -> None:
        """Complete the process's last open operation and mark its result as an anomaly."""
        number = next(
            number
            for number, operation in reversed(self._open.items())
            if operation.process == invoked.process and operation.f == invoked.f
        )
        self._record_completion(number, outcome="ok", returned=self.time(now), error=text)

    def mark_healed(self, now: int) -> None:
        """Record the time at which all faults healed. The last call wins."""
        self.header = msgspec.structs.replace(self.header, healed=now)

    def add_compactions(self, invoked: Iterable[tuple[int, int]]) -> None:
        """Record (time in ns, revision) of compactions that are not operations of the history."""
        compactions = sorted((*self.header.compactions, *invoked))
        self.header = msgspec.structs.replace(self.header, compactions=tuple(compactions))

    def add_leader_changes(self, elections: Iterable[int], handover_seconds: float) -> None:
        """Record the times (ns) at which new leaders took over. See ``history.Header``."""
        self.header = msgspec.structs.replace(
            self.header, elections=tuple(elections), handover_seconds=handover_seconds
        )

    def note(self, operation: Operation) -> None:
        """Add a record that is not a call, such as the possible expiry of a lease."""
        self._ended.append(msgspec.structs.replace(operation, is_note=True))

    def watch(self, watch: Watch) -> WatchRecord:
        """Start recording a watch stream."""
        record = WatchRecord(watch)
        self._watches.append(record)
        return record

    def history(self) -> History:
        """Return the history so far. Open operations have the outcome info."""
        pending = (
            msgspec.structs.replace(operation, error="no response received")
            for operation in self._open.values()
        )
        return History(
            (*self._ended, *pending),
            tuple(record.finished() for record in self._watches),
            self.header,
        )

    def described(self, operations: Iterable[Operation]) -> tuple[Operation, ...]:
        """Return the operations with their ``description`` filled in, where there is one."""
        return tuple(map(self._with_description, operations))

    def _with_description(self, operation: Operation) -> Operation:
        describe = self.descriptions.get(operation.invoke)
        if describe is None:
            return operation
        return msgspec.structs.replace(operation, description=describe())


class WatchRecord:
    """The recording of a running watch stream."""

    def __init__(self, watch: Watch) -> None:
        self._watch = watch
        self._batches: list[WatchBatch] = []

    def add(self, batch: WatchBatch) -> None:
        """Add a response with events, or a progress notification."""
        self._batches.append(batch)

    def compacted(self, revision: int) -> None:
        """Record that the server canceled the watch because its start revision was compacted."""
        self._watch = msgspec.structs.replace(self._watch, compact_revision=revision)

    def mark_missing(self, revision: int) -> None:
        """Record that the watch failed to deliver this revision in time."""
        self._watch = msgspec.structs.replace(self._watch, undelivered=revision)

    def finished(self) -> Watch:
        """Return the stream as an immutable ``Watch``."""
        return msgspec.structs.replace(self._watch, batches=tuple(self._batches))
