"""The callee's end of a circuit, and the tasks that it runs.

The callee pings, and works only until ``SILENCE_SECONDS`` after it sent the last ping that was answered. So
a callee that resumes after a freeze starts none of the calls that have waited in its socket.

Two budgets of the endpoint bound its memory. A method holds neither while it waits, so calls may form cycles.

- Arguments: each caller gets *credit* for its share of ``WAITING_BYTES_MAX``. A call returns its credit when
  its method begins.
- Results: beyond ``UNSENT_BYTES_MAX``, a circuit with unsent results has no *room*. Its calls then wait for
  their start, and its generators for their next item, in one line.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from math import inf
from typing import Any, Final

import msgspec

from .circuit import FRAME_BYTES, TICK_SECONDS, Circuit, Shared, Waitable
from .frames import (
    CALL_BYTES,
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
from .send_queue import Queued, Unencoded

#: The open calls of one endpoint, for all its callers together.
TASKS_MAX: Final = 10_000
#: The last places are only for callers with few open calls, so that a flood does not keep the others out.
RESERVED_TASKS: Final = 500
_FEW_TASKS: Final = 50
#: The calls that have arrived and not begun, for all callers together, and the range of the share of one.
WAITING_BYTES_MAX: Final = 16 << 20
CREDIT_BYTES_MIN: Final = 128 << 10
CREDIT_BYTES_MAX: Final = 2 << 20
#: The results and the items that wait for a window, for all callers together.
UNSENT_BYTES_MAX: Final = 8 << 20
#: Up to this, a method of an instance may still run if it has itself added less than the second size.
UNSENT_BYTES_MAX_FOR_OTHERS: Final = 32 << 20
_SMALL_DEMAND_BYTES: Final = 16 << 10
SILENT_CALLER: Final = "its process has had no answer from this one in time"

#: A caller that ignores its credit, as one of 0.3 does, is refused beyond this many waiting bytes.
_UNCREDITED_BYTES_MAX: Final = 96 << 20
_SHARED_VALUE_BYTES_MIN: Final = 4 << 10
_SIGNATURES_BYTES_MAX: Final = 8 << 20


class Task(Waitable):
    """A call, at its callee. A driver that has taken it from ``Endpoint.next_task`` must call ``end``.

    Attributes:
        is_cancelled: Its caller has cancelled it or was lost, or the driver has called ``cancel``.
        is_abandoned: Its caller has cancelled it, and reads none of its values.
        credit: The bytes by which its generator may still run ahead of the reader.
        runner: For the driver: what runs it.
    """

    __slots__ = (
        "arguments", "circuit", "credit", "instance", "is_abandoned", "is_cancelled", "items", "items_bytes",
        "number", "runner", "signature", "waiting_bytes",
    )  # fmt: skip

    def __init__(self, circuit: Callee, number: int, instance: int, signature: bytes, arguments: bytes):
        self.waiters = []
        self.circuit = circuit
        self.number = number
        self.instance = instance
        self.signature = signature
        self.arguments = arguments
        self.waiting_bytes = len(arguments) + CALL_BYTES  # of the circuit's credit; 0 once it has begun
        self.is_cancelled = False
        self.is_abandoned = False
        self.runner: Any = None
        self.credit = STREAM_WINDOW_BYTES
        self.items: list[bytes] = []  # not sent yet
        self.items_bytes = 0

    @property
    def has_begun(self) -> bool:
        """Whether the driver has called ``Callee.begin``."""
        return not self.waiting_bytes


class Callee(Circuit):
    """The calls of another endpoint to one class in this one.

    Attributes:
        may_read: The caller may see the text and the frames of an unexpected error.
        is_retired: The login of one end has ended, so it takes no further call.
        party: For the driver: the turns of its tasks.
    """

    KIND = TO_CALLER
    DECODER = msgspec.msgpack.Decoder(Batch[ToCallee])

    def __init__(
        self, shared: Shared, link: Link, circuit_id: int, service: str, now: float, *, may_read: bool
    ) -> None:
        super().__init__(shared, link, circuit_id, service)
        self.may_read = may_read
        self.is_retired = False
        self.party: Any = None
        self._opened_at = now
        self._valid_until = -inf
        self._pings: deque[tuple[int, float]] = deque()  # the serial and the time of each unanswered one
        self._pinged_at = -inf
        self._tasks: dict[int, Task] = {}
        self._arrived: OrderedDict[Task, None] = OrderedDict()  # those that the driver has not taken
        self._streams_with_items: dict[Task, None] = {}
        self._received_bytes = 0  # the credit that all calls so far have taken
        self._waiting_bytes = 0  # the part of those that have not begun
        self._granted = 0  # the last ``Batch.credit``
        self._unsent: dict[int, deque[Queued]] = {}  # by call. Only the first of each is in the queue.
        self._line: OrderedDict[Task, None] = OrderedDict()  # those that wait for room
        #: By instance and signature: the unsent bytes, plus ``_SMALL_DEMAND_BYTES`` for each task in line.
        self._demand: dict[tuple[int, bytes], int] = {}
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
        self._offer_credit()  # the calls of other circuits may have ended
        self._call_first_in_line()  # likewise, their results may have left
        return ""

    def receive(self, data: bytes) -> None:
        """Handle a packet with frames. After a ``ProtocolError``, close the circuit."""
        for frame in self._read(data).frames:
            kind = type(frame)
            if kind is Start:
                self._on_start(frame)
            elif kind is Pong:
                self._on_pong(frame)
            elif kind is Cancel:
                self._on_cancel(frame.call)
            elif kind is Credit:
                if task := self._tasks.get(frame.call):
                    task.credit = min(task.credit + frame.size, STREAM_WINDOW_BYTES)
                    self._shared.changed.append(task)
            elif kind is Describe:
                self._on_describe(frame.value if frame.overtakes else self._joined(frame.value))
            elif kind is Part:
                self._add_part(frame)
            else:
                self._joined(b"")  # a ``Discard``
        if self._unsent:
            self._send_queued()
        if self._arrived:
            self._shared.ready[self] = None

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
        arguments = self._joined(start.value) if self._parts and not start.overtakes else start.value
        task = Task(self, start.call, start.instance, self._signatures[start.signature], arguments)
        self._received_bytes += task.waiting_bytes
        if self.is_retired:
            self._send_now(End(start.call, Outcome.ABSENT, b""))
            return
        # Several callers may have had credit for the same places.
        if self._free_places() <= 0 or self._waiting_bytes > _UNCREDITED_BYTES_MAX:
            self._send_now(End(start.call, Outcome.BUSY, b""))
            return
        self._tasks[start.call] = task
        self._arrived[task] = None
        self._waiting_bytes += task.waiting_bytes
        self._shared.open_tasks += 1

    def _on_cancel(self, number: int) -> None:
        """Drop what the caller would ignore, so that the end of the call does not wait behind it."""
        task = self._tasks.get(number)
        unsent = self._unsent.get(number)
        owner = unsent[0].owner if unsent else None
        if unsent and self._drop_unsent(number):
            self._send_now(Items(number, 0, b""))  # it takes the parts, and has no item
        if task is not None:
            task.is_abandoned = True
            self.cancel(task)
        elif owner is not None:
            self._send_value(owner, End(number, Outcome.INTERRUPTED, b""))

    # Credit.

    def _free_places(self) -> int:
        free = TASKS_MAX - self._shared.open_tasks
        if free > RESERVED_TASKS + _FEW_TASKS:
            return free - RESERVED_TASKS
        return max(free - RESERVED_TASKS, min(free, _FEW_TASKS - len(self._tasks)))

    def _grant(self) -> int:
        self._granted = self._received_bytes + self._free_credit()
        return self._granted

    def _free_credit(self) -> int:
        share = min(max(WAITING_BYTES_MAX // self._shared.circuits, CREDIT_BYTES_MIN), CREDIT_BYTES_MAX)
        return min(share - self._waiting_bytes, self._free_places() * CALL_BYTES)

    def _offer_credit(self) -> None:
        """Send a packet if the caller has spent its credit, and there is more. Any other one has it too."""
        if self._received_bytes >= self._granted and self._free_credit() > 0:
            self._mark_dirty()

    def begin(self, task: Task) -> None:
        """Record that a task no longer waits for its start, which returns its credit."""
        self._waiting_bytes -= task.waiting_bytes
        task.waiting_bytes = 0
        if self._received_bytes >= self._granted and not self.is_closed:
            self._offer_credit()

    # Room.

    def ask_for_room(self, task: Task) -> bool:
        """Return whether a task may begin, or produce an item, in this step.

        If not, it is in the line, and a change of the task says when to ask again. If the task stops
        waiting for another reason than its end, call ``leave_line``.
        """
        if not self._demand:
            return True
        is_in_line = task in self._line
        is_first = not self._line or next(iter(self._line)) is task
        if (is_first and self.has_room()) or (not is_in_line and self._may_pass_line(task)):
            self.leave_line(task)
            return True
        if not is_in_line:
            self._line[task] = None
            self._add_demand(task, _SMALL_DEMAND_BYTES)
        return False

    def has_room(self) -> bool:
        """Return whether the budget for unsent values allows another one."""
        return not self._unsent or self._shared.unsent_bytes < UNSENT_BYTES_MAX

    def _may_pass_line(self, task: Task) -> bool:
        """The size of a result is not known in advance, but another method may well have a small one."""
        is_small = self._demand.get((task.instance, task.signature), 0) < _SMALL_DEMAND_BYTES
        return is_small and self._shared.unsent_bytes < UNSENT_BYTES_MAX_FOR_OTHERS

    def leave_line(self, task: Task) -> None:
        """Stop waiting for room. This does nothing if the task is not in the line."""
        if task in self._line:
            del self._line[task]
            self._add_demand(task, -_SMALL_DEMAND_BYTES)
            self._call_first_in_line()

    def _call_first_in_line(self) -> None:
        if self._line and self.has_room():
            self._shared.changed.append(next(iter(self._line)))

    def _add_demand(self, task: Task, change: int) -> None:
        method = (task.instance, task.signature)
        self._demand[method] = self._demand.get(method, 0) + change
        if not self._demand[method]:
            del self._demand[method]

    def _send_value(self, task: Task, frame: Items | End, unencoded: Unencoded | None = None) -> None:
        """Send a frame after the earlier ones of its task, once the window has room."""
        size = (len(frame.value) if unencoded is None else unencoded.size) + FRAME_BYTES
        if unencoded is None and self._fits(size):
            self._send_now(frame, size)
            return
        if len(frame.value) > _SHARED_VALUE_BYTES_MIN and type(frame.value) is bytes and not self.has_room():
            frame.value = self._shared.excess_values.setdefault(frame.value, frame.value)
        queued = Queued(frame, task, size, unencoded)
        if task.number not in self._unsent:
            self._unsent[task.number] = deque()
            self._queue.add(queued)
        self._unsent[task.number].append(queued)
        self._add_demand(task, size)
        self._shared.unsent_bytes += size
        self._send_queued()

    def _before_sending(self, queued: Queued) -> None:
        number = queued.owner.number
        unsent = self._unsent[number]
        self._forget(unsent.popleft())
        if unsent:
            self._queue.add(unsent[0])
        else:
            del self._unsent[number]
        self._call_first_in_line()

    def _drop_unsent(self, number: int) -> bool:
        """Send no more of the waiting frames of a call. Return whether the caller has parts of one."""
        unsent = self._unsent.pop(number)
        for queued in unsent:
            self._forget(queued)
        self._call_first_in_line()
        return self._remove(unsent[0])

    def _forget(self, queued: Queued) -> None:
        self._add_demand(queued.owner, -queued.size)
        self._shared.unsent_bytes -= queued.size
        if self._shared.excess_values and type(queued.frame.value) is bytes:
            self._shared.excess_values.pop(queued.frame.value, None)

    # Tasks.

    def take_task(self) -> Task | None:
        """Return the oldest task that the driver has not taken, or None."""
        if not self._arrived:
            return None
        task, _ = self._arrived.popitem(last=False)
        if self._arrived:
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
        if task in self._arrived:
            del self._arrived[task]
            self.end(task, Outcome.ABSENT)
        else:
            self._shared.cancelled.append(task)
            self._shared.changed.append(task)

    def begin_stream(self, task: Task) -> None:
        """Tell the caller that the generator starts."""
        self._send_value(task, Items(task.number, 0, b""))

    def put(self, task: Task, item: bytes) -> bool:
        """Queue an item. Return whether the generator must pause, and wait for ``credit`` and for room."""
        size = len(item) + ITEM_BYTES
        if not task.items:
            self._streams_with_items[task] = None
            self._mark_dirty()
        task.items.append(item)
        task.items_bytes += size
        task.credit -= size
        if task.items_bytes < STREAM_BATCH_BYTES:
            return task.credit <= 0 or bool(self._line) or not self.has_room()
        self._send_items(task)
        return True

    def _send_items(self, task: Task) -> None:
        del self._streams_with_items[task]
        if not (self.is_closed or task.is_abandoned):
            self._send_value(task, Items(task.number, len(task.items), b"".join(task.items)))
        task.items.clear()
        task.items_bytes = 0

    def flush(self, now: float) -> None:
        """Send the queued items too."""
        if self._streams_with_items:
            for task in list(self._streams_with_items):
                self._send_items(task)
        super().flush(now)

    def end(self, task: Task, outcome: Outcome, value: bytes | Unencoded = b"") -> None:
        """Send the outcome of a task, after its items."""
        if task.items:
            self._send_items(task)
        if self._line:
            self.leave_line(task)
        del self._tasks[task.number]
        task.arguments = b""  # a frame that waits refers to its task
        self._shared.open_tasks -= 1
        self._waiting_bytes -= task.waiting_bytes
        if self.is_closed:
            return
        if outcome is Outcome.ABSENT:
            self._send_now(End(task.number, outcome, b""))  # its caller may be waiting to try a successor
        elif task.is_abandoned:
            self._send_value(task, End(task.number, Outcome.INTERRUPTED, b""))
        elif isinstance(value, Unencoded):
            self._send_value(task, End(task.number, outcome, b""), value)
        else:
            self._send_value(task, End(task.number, outcome, value))

    def close(self) -> None:
        """Cancel all tasks."""
        self._close()
        for number in list(self._unsent):
            self._drop_unsent(number)
        for task in list(self._tasks.values()):
            self.cancel(task)
