"""Recording what clients ask and are told, on one observer's clock.

The clock is the observer's, not a client's: in a simulation the true virtual time, whatever the members'
clocks say. Times are made unique by adding a nanosecond where two would be equal, in the order in which
things happened, so a history never has ties. What is still open at the end has an unknown outcome.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final

import msgspec

from tercet.core.errors import OutcomeUnknown, Rejected

from ..history.format import Header, History, Operation, Response, Result, Watch, WatchBatch

__all__ = ["Recorder", "WatchRecord"]

#: How often a client that insists does the same, while its outcome stays unknown.
REPEATS_MAX: Final = 5


def _never() -> bool:
    """Stand in for ``tries_again``."""
    return False


class Recorder:
    """Collects one run's history.

    Args:
        header: the first line of the file.
    """

    def __init__(self, header: Header) -> None:
        self.header = header
        self.asked = 0
        self.last_error = ""  # of the call that ended last, "" after an answer
        self.shared: dict[str, Any] = {}  # what clients that belong together know of each other
        self.newest = 0  # the highest revision that anybody was told
        self.oldest = 1  # what the last compaction left, if it was done
        #: Asked after each unknown outcome: whether the same is to be done again, as an operation of its own.
        self.tries_again: Callable[[], bool] = _never
        self._done: list[Operation] = []
        self._open: dict[int, Operation] = {}
        self._watches: list[WatchRecord] = []
        self._last = 0

    def time(self, now: int) -> int:
        """A time that nobody has yet, at or just after ``now`` (ns)."""
        self._last = max(now, self._last + 1)
        return self._last

    async def call(
        self, asked: Operation, action: Callable[[], Awaitable[Result]], now: Callable[[], int]
    ) -> Result | None:
        """Record one operation; its answer, or None when it has none.

        Rejected counts as fail, an unknown outcome as info; anything else leaves the operation open. While
        ``tries_again`` says so, what has an unknown outcome is done again, a few times at most.
        """
        for _ in range(REPEATS_MAX):
            result, is_known = await self.once(asked, action, now)
            if is_known or not self.tries_again():
                break
        return result

    async def once(
        self, asked: Operation, action: Callable[[], Awaitable[Result]], now: Callable[[], int]
    ) -> tuple[Result | None, bool]:
        """Record one operation that is never done again; its answer, and whether the outcome is known."""
        self.asked += 1
        number = self.asked
        operation = msgspec.structs.replace(asked, invoke=self.time(now()))
        self._open[number] = operation
        try:
            result = await action()
        except Rejected as error:
            self.last_error = str(error)
            self._close(number, outcome="fail", returned=self.time(now()), error=str(error))
            return None, True
        except OutcomeUnknown as error:
            self.last_error = str(error)
            self._close(number, error=str(error))
            return None, False
        self.last_error = ""
        if isinstance(result, Response):
            self.newest = max(self.newest, result.revision)
        self._close(number, outcome="ok", returned=self.time(now()), result=result)
        return result, True

    def _close(self, number: int, **known: object) -> None:
        self._done.append(msgspec.structs.replace(self._open.pop(number), **known))

    def complain(self, asked: Operation, now: int, text: str) -> None:
        """The open call of that process was answered, and the answer is wrong."""
        number = next(n for n, one in self._open.items() if (one.process, one.f) == (asked.process, asked.f))
        self._close(number, outcome="ok", returned=self.time(now), error=text)

    def healed(self, now: int) -> None:
        """From now on nothing is broken; the latest call counts."""
        self.header = msgspec.structs.replace(self.header, healed=now)

    def compacting(self, asked: Iterable[tuple[int, int]]) -> None:
        """Compactions that are no operations were asked for at these times (ns), of these revisions."""
        both = sorted((*self.header.compactions, *asked))
        self.header = msgspec.structs.replace(self.header, compactions=tuple(both))

    def led(self, offices: Iterable[int], handover_seconds: float) -> None:
        """Leaders took office at these times (ns); see ``history.Header``."""
        self.header = msgspec.structs.replace(
            self.header, offices=tuple(offices), handover_seconds=handover_seconds
        )

    def note(self, operation: Operation) -> None:
        """Add an operation that nobody waits for, such as the expiry that every lease may come to."""
        self._done.append(operation)

    def watch(self, watch: Watch) -> WatchRecord:
        """Begin to record one watch stream."""
        record = WatchRecord(watch)
        self._watches.append(record)
        return record

    def history(self) -> History:
        """Everything so far; open operations are info, and their error says that nobody heard the answer."""
        unheard = (
            msgspec.structs.replace(operation, error="nobody heard the answer")
            for operation in self._open.values()
        )
        return History(
            (*self._done, *unheard),
            tuple(record.finished() for record in self._watches),
            self.header,
        )


class WatchRecord:
    """One stream while it runs."""

    def __init__(self, watch: Watch) -> None:
        self._watch = watch
        self._batches: list[WatchBatch] = []

    def add(self, batch: WatchBatch) -> None:
        """One response with events, or a progress notification."""
        self._batches.append(batch)

    def compacted(self, revision: int) -> None:
        """The server ended the watch because its start is gone."""
        self._watch = msgspec.structs.replace(self._watch, compact_revision=revision)

    def owes(self, revision: int) -> None:
        """It had time to tell of that revision, and did not."""
        self._watch = msgspec.structs.replace(self._watch, owed=revision)

    def finished(self) -> Watch:
        """The stream as a value."""
        return msgspec.structs.replace(self._watch, batches=tuple(self._batches))
