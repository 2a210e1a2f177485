"""Round-robin scheduling of expensive reads and checks, within a work budget (``net.common.work_budget``).

Large responses stay in memory until the client reads them, so each client's jobs run sequentially and pause
while it has a backlog. Cheap reads run inline, but only until they have spent the budget (``is_full``),
however many of them a client pipelines or ReadIndex releases together. They are then queued, but
wait for at most one expensive job of their client.

A read reserves memory (``net.common.response_memory``) as its response grows. If the member has none left,
the read discards its response, waits for twice as much, and starts again. So a waiting read holds no memory
and pins no revision, and at most half of its work is wasted.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain
from math import inf
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar, cast

import trio

from tercet.core.machine import Machine
from tercet.core.mvcc.incremental import Steps
from tercet.core.rpc_errors import RESPONSE_EXCEEDS_MEMORY, TOO_MANY_REQUESTS, RpcError, RpcRejected, Status

from ..common.call import Client, UnaryCall
from ..common.fairness import Shares
from ..common.response_memory import SMALL_BYTES, Reservation, ResponseMemory, account_of
from ..common.wakeup import Waker
from ..common.work import WorkReport
from ..common.work_budget import WorkBudget
from ..replica.cooperative import restarting
from ..replica.future import Future

T = TypeVar("T")

#: The revision for the header (None: no header), and the parts of the body.
Response: TypeAlias = tuple[int | None, Sequence[bytes]]

#: Approximate limit on response bytes per iteration; further reads wait for the next one.
ITERATION_BYTES: Final = 4 << 20
#: Limit on the total size of the queued requests. Small ones are exempt; the limit on streams per connection
#: bounds those.
QUEUED_BYTES_MAX: Final = 64 << 20
_SMALL_BYTES: Final = 1024
#: Whenever a response has grown by ``MEMORY_CHECK_BYTES``, the host must have ``MEMORY_RESERVE_BYTES`` free.
MEMORY_CHECK_BYTES: Final = 4 << 20
MEMORY_RESERVE_BYTES: Final = 16 << 20


class _Job(NamedTuple):
    """The queued work of one call."""

    call: UnaryCall
    steps: Steps[Any]
    done: Callable[[Any], None]  # receives the result of the steps
    request_bytes: int
    is_cheap: bool


def _ignore(_: object) -> None:
    """Stand in for ``done`` in a job whose steps send the response themselves."""


def _body_bytes(response: Response) -> int:
    _revision, parts = response
    return sum(map(len, parts))


@dataclass(slots=True)
class _AwaitedCall:
    """The part of a call that a job uses, for a handler that completes the call itself."""

    message: bytes
    client: Client
    fail: Callable[[int, str], None]
    responded: bool = False


class _ReadAttempt:
    """One attempt to build a response in steps. See ``ReadScheduler.start_read`` for the arguments."""

    __slots__ = ("_current", "_steps", "built_bytes", "checked_bytes", "response")

    def __init__(self, current: Callable[[], Machine], begin: Callable[[Machine], Steps[Response]]) -> None:
        #: The size of what the steps have built so far.
        self.built_bytes = 0
        #: That size at the last check of the host's memory.
        self.checked_bytes = 0
        #: None until the last step has run.
        self.response: Response | None = None
        self._current = current
        self._steps = restarting(current, begin)

    def run_step(self) -> None:
        """Run the next step, and update ``built_bytes`` and ``response``."""
        # A step reports the bytes that it has built through a counter of the state machine.
        counters = self._current().counters
        bytes_before = counters.response_bytes
        try:
            next(self._steps)
            self.built_bytes += counters.response_bytes - bytes_before
        except StopIteration as end:
            self.response = end.value
            self.built_bytes = _body_bytes(end.value)

    def discard(self) -> None:
        """Free the response, and release what the steps hold, such as a pinned revision. Idempotent."""
        self._steps.close()
        self.response = None


class ReadScheduler:
    """Runs the incremental reads of one member's clients."""

    COMPONENTS = ("_budget",)
    PENDING_WORK = ("_queues", "_cheap_jobs", "_order", "_needed", "_queued_bytes")

    def __init__(
        self,
        budget: WorkBudget,
        fail: Callable[[UnaryCall, Exception], None],
        memory: ResponseMemory,
        flush: Callable[[], None],
    ) -> None:
        """Create a scheduler. Queued jobs make progress only while ``run`` is running.

        Args:
            fail: Completes a call with the exception that its job has raised.
            flush: Writes the buffered responses to their connections.
        """
        self._fail = fail
        self.flush = flush
        self._queues: dict[Client, deque[_Job]] = {}  # pending jobs per client
        #: These move to the front of their client's queue when its next expensive job ends.
        self._cheap_jobs: dict[Client, list[_Job]] = {}
        self._order: deque[Client] = deque()  # round-robin order
        self._budget = budget
        self._memory = memory
        self._needed: dict[Client, int] = {}  # bytes of memory that the client's next job waits for
        self._queued_bytes = Shares()  # of the requests, by client
        self._response_bytes = 0  # in this iteration
        self._waker = Waker()

    def is_full(self, call: UnaryCall) -> bool:
        """Return whether this call must be queued even if its response is small."""
        # This repeats ``_is_spent`` to save a call on the path of every read.
        is_spent = self._budget.is_spent or self._response_bytes > ITERATION_BYTES
        return is_spent or call.client.is_behind or self._memory.is_full

    def _is_spent(self) -> bool:
        return self._budget.is_spent or self._response_bytes > ITERATION_BYTES

    def charge(self, started: float, response_bytes: int = 0) -> float:
        """Charge a read that ran inline since the monotonic time ``started``, and return its seconds."""
        seconds = self._budget.charge(started) - started
        self.count(response_bytes)
        return seconds

    def count(self, response_bytes: int) -> None:
        """Charge response bytes to this iteration. Negligible responses need not be reported."""
        self._response_bytes += response_bytes
        if self._budget.used > 1 / 4 or self._response_bytes > ITERATION_BYTES / 4:
            self._waker.wake()  # ``run`` renews the budget, before inline reads have spent all of it

    def start(
        self, call: UnaryCall, steps: Steps[T], done: Callable[[T], None], is_cheap: bool = False
    ) -> None:
        """Like ``enqueue``, but run the first step now unless ``is_full``. Most jobs have only one step."""
        if self.is_full(call):
            self.enqueue(call, steps, done, is_cheap)
            return
        has_more_steps = self._run_step(call, steps, done)
        if has_more_steps:
            self.enqueue(call, steps, done, is_cheap)

    def start_read(
        self,
        call: UnaryCall,
        current: Callable[[], Machine],
        begin: Callable[[Machine], Steps[Response]],
        reply: Callable[[UnaryCall, int | None, Sequence[bytes]], None],
        bytes_max: float = inf,
        is_cheap: bool = False,
    ) -> None:
        """Like ``start``, for a read whose response may be large. ``begin`` may be called repeatedly.

        Args:
            current: Returns the state machine, which a snapshot may replace.
            begin: Returns the steps that compute the revision and the parts of the response.
            reply: Sends the response, given the call, the revision and the parts.
            bytes_max: The call fails with RESOURCE_EXHAUSTED once its response grows beyond this.
            is_cheap: The read is no scan, so it waits for at most one expensive job of its client.
        """
        steps = self._read(call, current, begin, reply, bytes_max)
        self.start(call, steps, _ignore, is_cheap)

    def _read(
        self,
        call: UnaryCall,
        current: Callable[[], Machine],
        begin: Callable[[Machine], Steps[Response]],
        reply: Callable[[UnaryCall, int | None, Sequence[bytes]], None],
        bytes_max: float = inf,
    ) -> Steps[None]:
        """Build and send a response in steps, and reserve memory as it grows. See ``start_read``.

        Raises:
            RpcError: The response exceeds ``bytes_max`` or the free memory, or the connection is closed.
        """
        account = account_of(call.client)
        reserved_bytes = 0
        attempt = _ReadAttempt(current, begin)
        try:
            while not account.is_closed:
                attempt.run_step()
                built_bytes = attempt.built_bytes
                if built_bytes - attempt.checked_bytes >= MEMORY_CHECK_BYTES:
                    self._check_free_memory(call.client, built_bytes)
                    attempt.checked_bytes = built_bytes
                needs_more_memory = built_bytes > SMALL_BYTES and built_bytes > reserved_bytes
                if needs_more_memory:
                    if built_bytes > bytes_max:
                        text = f"etcdserver: the response exceeds {bytes_max} bytes: read less in one request"
                        raise RpcRejected(Status.RESOURCE_EXHAUSTED, text)
                    if not account.try_add(built_bytes - reserved_bytes):
                        # Hold nothing while waiting, and start again with twice as much memory.
                        attempt.discard()
                        account.add(-reserved_bytes)
                        reserved_bytes = 0
                        needed_bytes = int(min(2 * built_bytes, bytes_max))
                        yield from self._wait_for_memory(call.client, needed_bytes)
                        reserved_bytes = needed_bytes
                        attempt = _ReadAttempt(current, begin)
                        continue
                    reserved_bytes = built_bytes

                if attempt.response is not None:
                    reply(call, *attempt.response)
                    self.count(built_bytes)
                    if reserved_bytes:
                        self.flush()  # the transport takes over the memory
                    return
                yield
            raise TOO_MANY_REQUESTS.fresh()
        finally:
            attempt.discard()
            if reserved_bytes:
                account.add(-reserved_bytes)

    def _check_free_memory(self, client: Client, built_bytes: int) -> None:
        """Raise ``RpcError`` if a response that keeps growing could make the kernel kill the process."""
        copies = getattr(client, "response_copies", 0)
        if not self._memory.has_free_memory(MEMORY_RESERVE_BYTES + copies * built_bytes):
            raise RESPONSE_EXCEEDS_MEMORY.fresh()

    def _wait_for_memory(self, client: Client, size: int) -> Steps[None]:
        """Pause a job until ``size`` bytes are reserved for its client, or the connection is closed."""
        account = account_of(client)
        while not account.is_closed:
            if account.try_add(size):
                return
            self._needed[client] = size  # ``_serve`` parks the client until there is room
            yield

    def enqueue(
        self, call: UnaryCall, steps: Steps[T], done: Callable[[T], None], is_cheap: bool = False
    ) -> None:
        """Schedule ``steps`` and pass the result to ``done``.

        An exception fails the call, and so does a full queue. The job ends if the client disconnects.
        """
        is_large_request = len(call.message) > _SMALL_BYTES
        if is_large_request and not self._queued_bytes.admits(call.client, QUEUED_BYTES_MAX):
            steps.close()
            call.fail(TOO_MANY_REQUESTS.code, TOO_MANY_REQUESTS.message)
            return
        self._queued_bytes.add(call.client, len(call.message))
        job = _Job(call, steps, done, len(call.message), is_cheap)
        if call.client not in self._queues:
            self._queues[call.client] = deque([job])
            self._schedule(call.client)
        elif is_cheap:
            self._cheap_jobs.setdefault(call.client, []).append(job)
        else:
            self._queues[call.client].append(job)

    async def read(
        self, call: UnaryCall, current: Callable[[], Machine], begin: Callable[[Machine], Steps[Response]],
        reservation: Reservation,
    ) -> Response:  # fmt: skip
        """Like ``start_read``, but return the response or raise ``RpcError``. Cancellation ends the job.

        ``reservation`` gets the response's memory. The caller releases it when the transport takes over.
        """
        result: Future[Response] = Future()

        def fail(code: int, message: str) -> None:
            result.set(RpcError(Status(code), message))

        def reply(_: UnaryCall, revision: int | None, parts: Sequence[bytes]) -> None:
            reservation.resize(sum(map(len, parts)))
            result.set((revision, parts))

        awaited_call = _AwaitedCall(call.message, call.client, fail)
        steps = self._read(cast(UnaryCall, awaited_call), current, begin, reply)
        # Not ``start``: every pipelined request would take its first step, and pin a revision.
        self.enqueue(cast(UnaryCall, awaited_call), steps, _ignore)
        try:
            return await result.wait()
        finally:
            awaited_call.responded = True  # ends the job if this task was cancelled

    async def run(self) -> None:
        """Run the queued jobs until cancelled."""
        try:
            while True:
                self._renew_budget()
                if not self._order:
                    await self._waker.sleep()
                    continue
                while self._order and not self._is_spent():
                    self._serve(self._order.popleft())
                self.flush()
                self._renew_budget()  # or inline reads would queue behind the expensive ones
                await trio.lowlevel.checkpoint()
        finally:
            for job in self._all_jobs():
                job.steps.close()

    def _all_jobs(self) -> Iterator[_Job]:
        return chain(*self._queues.values(), *self._cheap_jobs.values())

    def _renew_budget(self) -> None:
        self._budget.renew()
        self._response_bytes = 0

    def _schedule(self, client: Client) -> None:
        self._order.append(client)
        self._waker.wake()

    def _serve(self, client: Client) -> None:
        """Run one step of the first job of a client that the caller has taken from ``_order``.

        If the client must wait for memory or has a backlog, it is instead scheduled again when that ends.
        """
        if needed_bytes := self._needed.pop(client, 0):
            account_of(client).when_room(needed_bytes, partial(self._schedule, client))
            return
        if client.is_behind:
            client.when_drained(partial(self._schedule, client))
            return
        queue = self._queues[client]
        job = queue[0]
        has_more_steps = self._run_step(job.call, job.steps, job.done)
        if not has_more_steps:
            queue.popleft()
            self._queued_bytes.add(client, -job.request_bytes)
            if not job.is_cheap or not queue:
                queue.extendleft(reversed(self._cheap_jobs.pop(client, [])))
        if queue:
            self._order.append(client)
        else:
            del self._queues[client]

    def _run_step(self, call: UnaryCall, steps: Steps[T], done: Callable[[T], None]) -> bool:
        """Run one step of a job, and return whether more remain.

        The result of the last step goes to ``done``. An exception from either fails the call.
        """
        if call.responded:  # the client has given up
            steps.close()
            return False
        started = self._budget.now()
        try:
            try:
                next(steps)
                return True
            except StopIteration as end:
                done(end.value)
        except Exception as error:
            self._fail(call, error)
        finally:
            self.charge(started)
        return False

    @property
    def has_reads(self) -> bool:
        """Whether a read is queued or running."""
        return bool(self._queues)

    def report_work(self, report: WorkReport) -> None:
        """Report the queued reads."""
        report.queue(self, "reads are queued", self._order, self._waker.task)
        if report.is_audit:
            held = sum(job.request_bytes for job in self._all_jobs())
            report.counter(self, "_queued_bytes", self._queued_bytes.total, held)
