"""The lines of the audit log, and their way to its file.

One task encodes lines in batches, and another waits for the file, so that neither a request nor the encoding
ever waits for the disk. A failed write is retried. While the queue is full, new lines are dropped, and a line
with their number takes their place.

Rejected requests must displace no change, from the queue or from the rotated files. They have two budgets:
one for anonymous clients, and one for users, so that the former cannot hide what the latter have attempted.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, closing
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import groupby, islice
from typing import Any, Final

import msgspec
import trio

from tercet.core.mvcc.incremental import Steps
from tercet.net.common.tasks import ShieldedTasks
from tercet.net.common.wakeup import Waker
from tercet.net.telemetry.metrics import Sample
from tercet.net.world import LogFile, World

from .summary import Key

#: Limit on the encoded lines that wait for the disk; about 90,000 puts.
UNWRITTEN_BYTES_MAX: Final = 16 << 20
#: Limits on the requests that wait for the encoding. Only an overloaded event loop reaches them.
_UNENCODED_MAX: Final = 100_000
_UNENCODED_BYTES_MAX: Final = 128 << 20
#: The size of a budget for the lines of rejected requests, and the rate at which it is refilled.
REJECTED_BURST_BYTES: Final = 256 << 10
REJECTED_BYTES_PER_SECOND: Final = 256
#: Limit on the requests of one budget that wait for the encoding, and the overhead of each.
_REJECTED_HELD_BYTES_MAX: Final = 16 << 20
_REQUEST_OVERHEAD_BYTES: Final = 1 << 10
_OMITTED_SECONDS: Final = 1.0  # between two counts of omitted requests. Fixed: only decides what is logged.
_LINES_PER_STEP: Final = 512
#: A write takes no further lines once it has this size.
_WRITE_BYTES: Final = 256 << 10
_PAUSE_SECONDS: Final = 0.1  # between two batches
_RETRY_SECONDS: Final = 1.0  # after a failed write
FLUSH_SECONDS: Final = 3.0  # the longest wait at shutdown. Fixed: a hung disk must not prevent the exit.
_POLL_SECONDS: Final = 0.01


class Line(msgspec.Struct, omit_defaults=True, gc=False):
    """One line. ``docs/monitoring.md`` describes the fields."""

    time: str
    user: str
    address: str
    operation: str
    keys: list[Key]
    revision: int
    result: str
    details: dict[str, Any] | None = None
    part: int = 1
    replayed: bool = False
    truncated: bool = False
    dropped: int = 0


@dataclass(slots=True)
class _Budget:
    """A token bucket for the lines of rejected requests."""

    refilled_at: float
    available_bytes: float
    held_bytes: int = 0  # by its requests that wait for the encoding

    def try_spend(self, size: int, now: float) -> bool:
        refill = (now - self.refilled_at) * REJECTED_BYTES_PER_SECOND
        self.refilled_at = now
        self.available_bytes = min(self.available_bytes + refill, REJECTED_BURST_BYTES)
        if size > self.available_bytes:
            return False
        self.available_bytes -= size
        return True


class AuditQueue:
    """Appends lines to the file ``path`` while ``writing`` is entered. No method raises or waits."""

    def __init__(self, world: World, path: str) -> None:
        """Create empty queues. The file is not opened before ``writing``."""
        self._world = world
        self._path = path
        self._wall = world.clock.wall
        self._encode_lines = msgspec.json.Encoder().encode_lines
        # The last result of ``timestamp``, its part before the fraction, and its Unix time in ms.
        self._timestamp = ""
        self._whole_seconds = ""
        self._timestamp_ms = -1
        self._unencoded: list[Line | Iterator[Line]] = []
        self._unencoded_bytes = 0  # the memory that its iterators hold
        self._is_encoding = False
        self._unwritten: deque[bytes] = deque()  # of whole lines
        self._unwritten_bytes = 0
        self._dropped_total = 0
        self._dropped_unreported = 0
        self._anonymous_budget = _Budget(world.clock.monotonic(), REJECTED_BURST_BYTES)
        self._user_budget = _Budget(world.clock.monotonic(), REJECTED_BURST_BYTES)
        self._omitted = 0  # the rejected requests beyond the budgets that no line has counted yet
        self._report_omitted_at = 0.0
        self._encoder_waker = Waker()
        self._writer_waker = Waker()
        world.probe.add_source(lambda: [Sample("tercet_audit_lines_dropped_total", self._dropped_total)])

    def timestamp(self) -> str:
        """Return the current time in the format of RFC 3339."""
        milliseconds = int(self._wall() * 1000)
        if milliseconds != self._timestamp_ms:
            seconds = milliseconds // 1000
            if seconds != self._timestamp_ms // 1000:
                self._whole_seconds = f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%dT%H:%M:%S}"
            self._timestamp = f"{self._whole_seconds}.{milliseconds % 1000:03d}Z"
            self._timestamp_ms = milliseconds
        return self._timestamp

    def add(self, line: Line | Iterator[Line]) -> None:
        """Queue a short line, or an iterator that builds lines later, one in each step."""
        if len(self._unencoded) >= _UNENCODED_MAX:
            self._count_dropped(1)
            return
        self._unencoded.append(line)
        if self._encoder_waker.task is not None:
            self._encoder_waker.wake()

    def add_lazily(self, lines: Iterator[Line], held_bytes: int) -> None:
        """Like ``add``, for an iterator that keeps ``held_bytes`` of memory in use."""
        if self._unencoded_bytes > _UNENCODED_BYTES_MAX:
            self._count_dropped(1)
            return
        self._unencoded_bytes += held_bytes
        self.add(lines)

    def add_rejected(self, lines: Iterator[Line], held_bytes: int, *, is_anonymous: bool) -> None:
        """Like ``add_lazily``, for a rejected request. Beyond its budget, it is only counted."""
        budget = self._anonymous_budget if is_anonymous else self._user_budget
        if budget.held_bytes > _REJECTED_HELD_BYTES_MAX:
            self._count_omitted()
            return
        budget.held_bytes += held_bytes + _REQUEST_OVERHEAD_BYTES
        self.add(self._within_budget(lines, budget))

    def _within_budget(self, lines: Iterator[Line], budget: _Budget) -> Iterator[Line]:
        for line in lines:
            if budget.try_spend(len(self._encode_lines([line])), self._world.clock.monotonic()):
                yield line
            else:
                self._count_omitted()

    def _count_omitted(self) -> None:
        if not self._omitted:
            self._report_omitted_at = self._world.clock.monotonic() + _OMITTED_SECONDS
        self._omitted += 1

    @asynccontextmanager
    async def writing(self) -> AsyncIterator[None]:
        """Write lines while the block runs, and for up to ``FLUSH_SECONDS`` after it, even if cancelled.

        Raises:
            OSError: The file cannot be opened.
        """
        with closing(self._world.open_log(self._world.disk, self._path)) as file:
            async with trio.open_nursery() as nursery:
                tasks = ShieldedTasks(nursery)
                tasks.start_soon(self._encode_batches)
                tasks.start_soon(self._write_batches, file)
                try:
                    yield
                finally:
                    with trio.CancelScope(shield=True), ExitStack() as stack:
                        stack.callback(tasks.cancel)  # also if Ctrl-C or a simulated crash ends the flush
                        await self._flush()

    async def _flush(self) -> None:
        """Wait up to ``FLUSH_SECONDS`` until all lines are written. Otherwise log how many are lost."""
        clock = self._world.clock
        with clock.timeout(FLUSH_SECONDS) as waiting:
            while self._unencoded or self._is_encoding or self._unwritten or self._omitted:
                await clock.sleep(_POLL_SECONDS)
        if not waiting.cancelled_caught:
            return
        unwritten = sum(data.count(b"\n") for data in self._unwritten)
        dropped = len(self._unencoded) + unwritten + self._dropped_unreported + self._omitted
        message = "stopping before the audit log is written; check its disk"
        self._world.probe.log("error", message, path=self._path, dropped=dropped)

    async def _encode_batches(self) -> None:
        """Encode all queued lines, pause so that the next batch can grow, and repeat until cancelled."""
        while True:
            if not self._unencoded and not self._omitted:
                await self._encoder_waker.sleep()
            batch = self._unencoded
            self._unencoded = []
            self._unencoded_bytes = 0
            self._anonymous_budget.held_bytes = 0
            self._user_budget.held_bytes = 0
            self._is_encoding = True
            await self._world.budget.run(self._encode(batch))
            self._is_encoding = False
            del batch  # an idle member must not keep its last requests
            is_count_due = self._omitted and self._world.clock.monotonic() >= self._report_omitted_at
            if is_count_due and self._unwritten_bytes < UNWRITTEN_BYTES_MAX:
                self._mark_gap(self._omitted, "too many rejected requests")
                self._omitted = 0
            await self._world.clock.sleep(_PAUSE_SECONDS)

    def _encode(self, batch: list[Any]) -> Steps[None]:
        """Encode a batch in order: up to ``_LINES_PER_STEP`` finished lines, or one lazy line, per step."""
        for kind, items in groupby(batch, type):
            if kind is Line:
                while lines := list(islice(items, _LINES_PER_STEP)):
                    self._encode_and_queue(lines)
                    yield
            else:
                for iterator in items:
                    yield from self._encode_lazy(iterator)

    def _encode_lazy(self, lines: Iterator[Line]) -> Iterator[None]:
        """Build and encode one line per step. An exception drops the remaining lines."""
        try:
            for line in lines:
                self._encode_and_queue([line])
                yield
        except Exception as error:  # no request may stop a member
            self._drop_unencodable(1, error)
        yield  # an iterator without lines has also done work, such as parsing its request

    def _encode_and_queue(self, lines: list[Line]) -> None:
        """Encode lines and queue them for the file. Drop them if that queue is full."""
        if self._unwritten_bytes >= UNWRITTEN_BYTES_MAX:
            self._count_dropped(len(lines))
            return
        try:
            data = self._encode_lines(lines)
        except UnicodeEncodeError as error:  # a name with a lone surrogate
            self._drop_unencodable(len(lines), error)
        else:
            self._add_unwritten(data)

    def _add_unwritten(self, data: bytes) -> None:
        self._unwritten.append(data)
        self._unwritten_bytes += len(data)
        self._writer_waker.wake()

    def _drop_unencodable(self, count: int, error: Exception) -> None:
        self._world.probe.log("error", "cannot encode a line of the audit log", error=type(error).__name__)
        self._count_dropped(count)

    def _count_dropped(self, count: int) -> None:
        """Count dropped lines. Warn only about the first ones of each gap."""
        if not self._dropped_unreported:
            self._world.probe.log("warn", "dropping lines of the audit log; check its disk", path=self._path)
        self._dropped_total += count
        self._dropped_unreported += count
        self._writer_waker.wake()

    def _mark_gap(self, count: int, reason: str) -> None:
        """Queue the line that marks a gap, with the number of lines that are missing."""
        line = Line(
            self.timestamp(),
            user="",
            address="",
            operation="Dropped",
            keys=[],
            revision=0,
            result=reason,
            dropped=count,
        )
        self._add_unwritten(self._encode_lines([line]))

    async def _write_batches(self, file: LogFile) -> None:
        """Append the encoded lines to the file until cancelled. A failed write is retried."""
        probe = self._world.probe
        is_failing = False
        while True:
            if self._dropped_unreported and self._unwritten_bytes < UNWRITTEN_BYTES_MAX:
                reason = "the audit log could not keep up, and lines are missing here"
                self._mark_gap(self._dropped_unreported, reason)
                self._dropped_unreported = 0
            if not self._unwritten:
                await self._writer_waker.sleep()
                continue
            data = self._merge_oldest()
            try:
                await file.append(data)
            except OSError as error:
                if not is_failing:
                    probe.log("error", "cannot write the audit log; retrying", path=self._path, error=error)
                is_failing = True
                await self._world.clock.sleep(_RETRY_SECONDS)
                continue
            if is_failing:
                probe.log("info", "writing the audit log again", path=self._path)
            is_failing = False
            self._unwritten.popleft()
            self._unwritten_bytes -= len(data)

    def _merge_oldest(self) -> bytes:
        """Merge the oldest items of the queue into one of about ``_WRITE_BYTES``, and return it.

        It stays at the front of the queue until it has been written, so that a failed write can be retried.
        """
        pieces = []
        size = 0
        while self._unwritten and size < _WRITE_BYTES:
            pieces.append(self._unwritten.popleft())
            size += len(pieces[-1])
        self._unwritten.appendleft(b"".join(pieces))
        return self._unwritten[0]
