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
TURN_BYTES: Final = 4 << 20
#: Queued reads per client up to which a new read runs its first step inline, in case it is short.
BEGUN_MAX: Final = 64


def _nothing() -> None:
    pass


class ReadScheduler:
    """Runs the incremental reads of one member's clients."""

    def __init__(self) -> None:
        #: Flushes the dirty client connections; set once the client server exists.
        self.flush: Callable[[], None] = _nothing
        self._lines: dict[Client, deque[_Job]] = {}  # pending jobs per client
        self._order: deque[Client] = deque()  # round-robin order
        self._answered_bytes = 0  # in this iteration
        self._wake = trio.lowlevel.ParkingLot()

    def is_full(self, call: UnaryCall) -> bool:
        """Return whether this call must be queued even if its response is small."""
        return self._answered_bytes > TURN_BYTES or call.client.is_behind

    def count(self, answered_bytes: int) -> None:
        """Charge response bytes to this iteration. Negligible responses need not be reported."""
        self._answered_bytes += answered_bytes
        if self._answered_bytes > TURN_BYTES // 4:  # reset the budget for the next iteration
            self._wake.unpark()

    def start(
        self, call: UnaryCall, steps: Steps[T], done: Callable[[T], None], *, at_once: bool = False
    ) -> None:
        """Schedule ``steps`` and pass the result to ``done``. An ``RpcError`` fails the call.

        The first step runs inline, so that errors are immediate, unless the client has a backlog or many
        queued reads. With ``at_once``, all steps run inline. The job is abandoned if the client disconnects.
        """
        job = (call, steps, done)
        line = self._lines.get(call.client)
        more = True
        if at_once or not (self.is_full(call) or (line is not None and len(line) >= BEGUN_MAX)):
            more = self._advance(job)
            while more and at_once:
                more = self._advance(job)
            if more:
                self.count(PAGE_BYTES)
        if more and line is not None:
            line.append(job)
        elif more:
            self._lines[call.client] = deque([job])
            self._go_on(call.client)

    async def run(self) -> None:
        """Run the queued jobs until cancelled."""
        try:
            while True:
                self._answered_bytes = 0
                if self._order:
                    self._serve(self._order.popleft())
                    await trio.lowlevel.checkpoint()
                else:
                    await self._wake.park()
        finally:
            for _, steps, _ in chain(*self._lines.values()):
                steps.close()

    def _go_on(self, client: Client) -> None:
        self._order.append(client)
        self._wake.unpark()

    def _serve(self, client: Client) -> None:
        """Run one step for a client, or park it until its backlog drains."""
        if client.is_behind:
            client.when_read(partial(self._go_on, client))
            return
        line = self._lines[client]
        if not self._advance(line[0]):
            line.popleft()
            self.flush()
        if line:
            self._order.append(client)
        else:
            del self._lines[client]

    def _advance(self, job: _Job) -> bool:
        """Run one step and return whether more remain."""
        call, steps, done = job
        if call.answered:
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
