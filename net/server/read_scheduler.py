"""Round-robin scheduling of expensive reads, one step per scheduler iteration (``net.node.cooperative``).

Large responses stay in memory until the client reads them, so each client's reads run sequentially and pause
while it has a backlog. The bytes sent inline per iteration are also bounded (``is_full``), however many reads
ReadIndex releases together.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import chain
from typing import Any, Final, TypeAlias, TypeVar

import trio

from tercet.core.mvcc.incremental import PAGE_BYTES, Steps
from tercet.core.rpc_errors import RpcError

from .call import Client, UnaryCall

__all__ = ["ReadScheduler"]

T = TypeVar("T")

_Job: TypeAlias = tuple[UnaryCall, Steps[Any], Callable[[Any], None]]

#: Approximate limit on response bytes per iteration; further reads wait for the next one.
ITERATION_BYTES: Final = 4 << 20
#: Queued reads per client up to which a new read runs its first step inline, in case it is short.
STARTED_MAX: Final = 64


def _noop() -> None:
    pass


class ReadScheduler:
    """Runs the incremental reads of one member's clients."""

    def __init__(self) -> None:
        #: Flushes the dirty client connections; set once the client server exists.
        self.flush: Callable[[], None] = _noop
        self._queues: dict[Client, deque[_Job]] = {}  # pending jobs per client
        self._order: deque[Client] = deque()  # round-robin order
        self._response_bytes = 0  # in this iteration
        self._wake = trio.lowlevel.ParkingLot()

    def is_full(self, call: UnaryCall) -> bool:
        """Return whether this call must be queued even if its response is small."""
        return self._response_bytes > ITERATION_BYTES or call.client.is_behind

    def count(self, response_bytes: int) -> None:
        """Charge response bytes to this iteration. Negligible responses need not be reported."""
        self._response_bytes += response_bytes
        if self._response_bytes > ITERATION_BYTES // 4:  # reset the budget for the next iteration
            self._wake.unpark()

    def start(
        self, call: UnaryCall, steps: Steps[T], done: Callable[[T], None], *, inline: bool = False
    ) -> None:
        """Schedule ``steps`` and pass the result to ``done``. An ``RpcError`` fails the call.

        The first step runs inline, so that errors are immediate, unless the client has a backlog or many
        queued reads. With ``inline``, all steps run inline. The job is abandoned if the client disconnects.
        """
        job = (call, steps, done)
        queue = self._queues.get(call.client)
        more = True
        if inline or not (self.is_full(call) or (queue is not None and len(queue) >= STARTED_MAX)):
            more = self._advance(job)
            while more and inline:
                more = self._advance(job)
            if more:
                self.count(PAGE_BYTES)
        if more and queue is not None:
            queue.append(job)
        elif more:
            self._queues[call.client] = deque([job])
            self._schedule(call.client)

    async def run(self) -> None:
        """Run the queued jobs until cancelled."""
        try:
            while True:
                self._response_bytes = 0
                if self._order:
                    self._serve(self._order.popleft())
                    await trio.lowlevel.checkpoint()
                else:
                    await self._wake.park()
        finally:
            for _, steps, _ in chain(*self._queues.values()):
                steps.close()

    def _schedule(self, client: Client) -> None:
        self._order.append(client)
        self._wake.unpark()

    def _serve(self, client: Client) -> None:
        """Run one step for a client, or park it until its backlog drains."""
        if client.is_behind:
            client.when_drained(partial(self._schedule, client))
            return
        queue = self._queues[client]
        if not self._advance(queue[0]):
            queue.popleft()
            self.flush()
        if queue:
            self._order.append(client)
        else:
            del self._queues[client]

    def _advance(self, job: _Job) -> bool:
        """Run one step and return whether more remain."""
        call, steps, done = job
        if call.responded:
            steps.close()
            return False
        try:
            next(steps)
        except StopIteration as end:
            done(end.value)
        except RpcError as error:
            call.fail(error.code, error.message)
        else:
            return True
        return False
