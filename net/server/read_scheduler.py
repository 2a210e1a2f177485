"""Answers that take long: all of them together do one step a turn of the scheduler
(``net.node.cooperative``).

What is long in keys is so in bytes, too, and answers must be held until they are read. So the long answers of
one client are made one after the other, none while it has not read the last; and how much may be answered
without waiting for a turn is bounded (``is_full``), however many reads reach their read point together.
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

#: Bytes answered at once in one turn, about; what comes then waits for the next.
TURN_BYTES: Final = 4 << 20
#: Long answers of one client that are begun at once, to see whether they are long; more wait for these.
BEGUN_MAX: Final = 64


def _nothing() -> None:
    pass


class ReadScheduler:
    """The calculations that clients of one member wait for."""

    def __init__(self) -> None:
        #: Writes the dirty client connections; set once the front door is there.
        self.flush: Callable[[], None] = _nothing
        self._lines: dict[Client, deque[_Job]] = {}  # what each client waits for
        self._order: deque[Client] = deque()  # whose turn it is
        self._answered_bytes = 0  # in this turn
        self._wake = trio.lowlevel.ParkingLot()

    def is_full(self, call: UnaryCall) -> bool:
        """Whether this call should not be answered at once, however short its answer may be."""
        return self._answered_bytes > TURN_BYTES or call.client.is_behind

    def count(self, answered_bytes: int) -> None:
        """So much was answered in this turn; to be told of what was not negligible."""
        self._answered_bytes += answered_bytes
        if self._answered_bytes > TURN_BYTES // 4:  # the next turn begins at nothing
            self._wake.unpark()

    def start(
        self, call: UnaryCall, steps: Steps[T], done: Callable[[T], None], *, at_once: bool = False
    ) -> None:
        """Do the steps, in ``run``; then ``done`` answers the call. An ``RpcError`` of theirs fails it.

        The first step is done at once, all of them if ``at_once``: what it refuses is refused now. Not so for
        a client that is behind, or has very much under way. When the client goes, the rest is left.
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
        """Do what was started, until cancelled."""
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
        """Do one step of what a client waits for, unless it has to read first."""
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
        """Do one step; True when there are more."""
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
