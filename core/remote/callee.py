"""The callee's end of a circuit, and the tasks that it runs.

The callee pings, and works only until ``SILENCE_SECONDS`` after it sent the last ping that was answered. So
a callee that resumes after a freeze starts none of the calls that have waited in its socket.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from math import inf
from typing import Any, Final

import msgspec

from .circuit import TICK_SECONDS, Circuit, Shared, Waitable
from .frames import (
    ITEM_BYTES,
    STREAM_BATCH_BYTES,
    STREAM_WINDOW_BYTES,
    Batch,
    Cancel,
    Credit,
    Describe,
    End,
    Items,
    Outcome,
    Part,
    Ping,
    Pong,
    Start,
    ToCallee,
)
from .packets import PING_SECONDS, SILENCE_SECONDS, TO_CALLER, Link, ProtocolError

#: The open calls of one endpoint, for all its callers together.
TASKS_MAX: Final = 10_000
#: The last places are only for callers with few open calls, so that a flood does not keep the others out.
RESERVED_TASKS: Final = 500
_FEW_TASKS: Final = 50
#: While this many bytes of results wait for the window, no further call of that caller starts, and its
#: generators get no credit.
BACKLOG_BYTES_MAX: Final = 8 << 20
SILENT_CALLER: Final = "its process has had no answer from this one in time"

#: The arguments of the calls that wait for their start. A correct caller stays below this.
_WAITING_BYTES_MAX: Final = 96 << 20
_SIGNATURES_BYTES_MAX: Final = 8 << 20


class Task(Waitable):
    """A call, at its callee. A driver that has taken it from ``Endpoint.next_task`` must call ``end``.

    Attributes:
        is_cancelled: Its caller has cancelled it or was lost, or the driver has called ``cancel``.
        credit: The bytes by which its generator may still run ahead of the reader.
        runner: For the driver: what runs it.
    """

    __slots__ = (
        "arguments", "circuit", "credit", "instance", "is_cancelled", "items", "items_bytes", "number",
        "runner", "signature",
    )  # fmt: skip

    def __init__(self, circuit: Callee, number: int, instance: int, signature: bytes, arguments: bytes):
        self.waiters = []
        self.circuit = circuit
        self.number = number
        self.instance = instance
        self.signature = signature
        self.arguments = arguments
        self.is_cancelled = False
        self.runner: Any = None
        self.credit = STREAM_WINDOW_BYTES
        self.items: list[bytes] = []  # not sent yet
        self.items_bytes = 0


class Callee(Circuit):
    """The calls of another endpoint to one class in this one.

    Attributes:
        may_read: The caller may see the text and the frames of an unexpected error.
        is_retired: The login of one end has ended, so it takes no further call.
    """

    KIND = TO_CALLER
    DECODER = msgspec.msgpack.Decoder(Batch[ToCallee])

    def __init__(
        self, shared: Shared, link: Link, circuit_id: int, service: str, now: float, *, may_read: bool
    ) -> None:
        super().__init__(shared, link, circuit_id, service)
        self.may_read = may_read
        self.is_retired = False
        self._opened_at = now
        self._valid_until = -inf
        self._pings: deque[tuple[int, float]] = deque()  # the serial and the time of each unanswered one
        self._pinged_at = -inf
        self._tasks: dict[int, Task] = {}
        self._waiting: OrderedDict[Task, None] = OrderedDict()  # those that the driver has not taken
        self._waiting_bytes = 0
        self._streams_with_items: dict[Task, None] = {}
        self._credits: dict[int, int] = {}  # by call: those that wait for the backlog to shrink
        self._last_number = 0
        self._signatures: list[bytes] = []
        self._signatures_bytes = 0
        self._ping(now)

    def _ping(self, now: float) -> None:
        serial = next(self._shared.serials)
        self._pings.append((serial, now))
        self._pinged_at = now
        self._send_now(Ping(serial))

    def is_silent(self, now: float) -> bool:
        """Return whether the caller has missed its pings, so that the circuit must be closed."""
        return now > self._valid_until and now > self._opened_at + SILENCE_SECONDS

    def tick(self, now: float) -> str:
        """Ping the caller. Return why the circuit must be closed, or ""."""
        if self.is_silent(now + TICK_SECONDS):  # the next tick would be too late
            return SILENT_CALLER
        if self._is_acknowledgment_overdue():
            return "this process has not acknowledged the packets of its callee"
        if now + TICK_SECONDS / 2 >= self._pinged_at + PING_SECONDS:
            self._ping(now)
        self._shrink_window()
        return ""

    def receive(self, data: bytes) -> None:
        """Handle a packet with frames. After a ``ProtocolError``, close the circuit."""
        for frame in self._read(data):
            kind = type(frame)
            if kind is Start:
                self._on_start(frame)
            elif kind is Pong:
                self._on_pong(frame)
            elif kind is Cancel:
                if task := self._tasks.get(frame.call):
                    self.cancel(task)
            elif kind is Credit:
                if frame.call in self._tasks:
                    self._credits[frame.call] = self._credits.get(frame.call, 0) + frame.size
            elif kind is Describe:
                self._on_describe(self._joined(frame.value))
            elif kind is Part:
                self._add_part(frame)
            else:
                self._joined(b"")  # a ``Discard``
        if self._backlog:
            self._send_backlog()
        # A faulty caller may grant credit for items that have not left, and acknowledge nothing.
        if self._credits and self.backlog_bytes <= BACKLOG_BYTES_MAX:
            self._apply_credits()
        if self._waiting:
            self._shared.ready[self] = None

    def _apply_credits(self) -> None:
        for number, size in self._credits.items():
            if task := self._tasks.get(number):
                task.credit = min(task.credit + size, STREAM_WINDOW_BYTES)
                self._shared.changed.append(task)
        self._credits.clear()

    def _on_pong(self, pong: Pong) -> None:
        # A late ``Open`` can create a second circuit with the ID of a closed one. The caller has been told
        # that its further packets start nothing, and they answer the pings of the first circuit.
        if not self._pings or self._pings[0][0] != pong.serial:
            raise ProtocolError("a pong answers no ping of this circuit")
        _, sent_at = self._pings.popleft()
        self._valid_until = sent_at + SILENCE_SECONDS

    def _on_describe(self, signature: bytes) -> None:
        self._signatures_bytes += len(signature) + ITEM_BYTES
        if self._signatures_bytes > _SIGNATURES_BYTES_MAX:
            raise ProtocolError(f"the types of its methods have more than {_SIGNATURES_BYTES_MAX:,} bytes")
        self._signatures.append(bytes(signature))

    def _on_start(self, start: Start) -> None:
        is_known = 0 <= start.signature < len(self._signatures)
        if start.call <= self._last_number or not is_known or self._valid_until == -inf:
            raise ProtocolError(f"call {start.call} is a repeat, has no types, or precedes the first pong")
        self._last_number = start.call
        arguments = self._joined(start.value) if self._parts else start.value
        if self.is_retired:
            self._send_now(End(start.call, Outcome.ABSENT, b""))
            return
        shared = self._shared
        is_flooding = shared.open_tasks >= TASKS_MAX - RESERVED_TASKS and len(self._tasks) >= _FEW_TASKS
        if is_flooding or shared.open_tasks >= TASKS_MAX or self._waiting_bytes > _WAITING_BYTES_MAX:
            self._send_now(End(start.call, Outcome.BUSY, b""))
            return
        task = Task(self, start.call, start.instance, self._signatures[start.signature], arguments)
        self._tasks[start.call] = task
        self._waiting[task] = None
        self._waiting_bytes += len(arguments)
        shared.open_tasks += 1

    def take_task(self) -> Task | None:
        """Return the oldest waiting task; None if there is none, or if too many results are unsent."""
        if not self._waiting or self.backlog_bytes > BACKLOG_BYTES_MAX:
            return None  # the packet that acknowledges results makes this circuit ready again
        task, _ = self._waiting.popitem(last=False)
        self._waiting_bytes -= len(task.arguments)
        if self._waiting:
            self._shared.ready[self] = None
        return task

    def may_start(self, task: Task, now: float) -> bool:
        """Return whether the method may begin. Otherwise, end the task as ``ABSENT``."""
        return now <= self._valid_until and not task.is_cancelled

    def cancel(self, task: Task) -> None:
        """Cancel an open task. One that the driver has not taken just ends."""
        if task.is_cancelled:
            return
        task.is_cancelled = True
        if task in self._waiting:
            del self._waiting[task]
            self._waiting_bytes -= len(task.arguments)
            self.end(task, Outcome.ABSENT)
        else:
            self._shared.cancelled.append(task)
            self._shared.changed.append(task)

    def begin_stream(self, task: Task) -> None:
        """Tell the caller that the generator starts."""
        self._send_value(Items(task.number, 0, b""))

    def put(self, task: Task, item: bytes) -> bool:
        """Queue an item. Return whether the generator must let other tasks run, and wait for ``credit``."""
        size = len(item) + ITEM_BYTES
        if not task.items:
            self._streams_with_items[task] = None
            self._mark_dirty()
        task.items.append(item)
        task.items_bytes += size
        task.credit -= size
        if task.items_bytes < STREAM_BATCH_BYTES:
            return task.credit <= 0
        self._send_items(task)
        return True

    def _send_items(self, task: Task) -> None:
        del self._streams_with_items[task]
        if not self.is_closed:
            self._send_value(Items(task.number, len(task.items), b"".join(task.items)))
        task.items.clear()
        task.items_bytes = 0

    def flush(self, now: float) -> None:
        """Send the queued items too."""
        if self._streams_with_items:
            for task in list(self._streams_with_items):
                self._send_items(task)
        super().flush(now)
        if self._waiting:  # they may have waited for the backlog to shrink
            self._shared.ready[self] = None

    def end(self, task: Task, outcome: Outcome, value: bytes = b"") -> None:
        """Send the outcome of a task, after its items."""
        if task.items:
            self._send_items(task)
        del self._tasks[task.number]
        self._shared.open_tasks -= 1
        if self.is_closed:
            return
        if outcome is Outcome.ABSENT:
            self._send_now(End(task.number, outcome, b""))  # its caller may be waiting to try a successor
        else:
            self._send_value(End(task.number, outcome, value))

    def close(self) -> None:
        """Cancel all tasks."""
        self.is_closed = True
        self._backlog.clear()
        self.backlog_bytes = 0
        for task in list(self._tasks.values()):
            self.cancel(task)
