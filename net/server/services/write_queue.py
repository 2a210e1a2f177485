"""Backpressure for writes, also those of state machines: they wait while the log or the backend is behind.

From its proposal to the backend's commit, a write is in memory several times: in the request, the log, the
store and the backend's transaction. The *backlog* estimates the bytes in that state. While it exceeds its
limit, further writes wait here, where they exist once, and connections take turns.

A waiting write has not been proposed, so its errors are definite. It is rejected at its start deadline
(``net.common.deadlines``).

The writes of other members also fill the backlog, and could starve those that wait here. Each backend commit
therefore guarantees the waiting writes a number of bytes, which only this member's own proposals can block.

Two kinds of small requests can write much. A put with ``ignore_value`` counts as large until it is applied,
and then with the value that it has copied. The commands of state machines wait in the leader's own queue.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Final, NamedTuple

import trio

from tercet.core import rpc_errors
from tercet.core.rpc_errors import RpcError
from tercet.net.common.deadlines import start_deadline
from tercet.net.common.fairness import FairQueue, Shares
from tercet.net.common.wakeup import Waker
from tercet.net.server.parts import MemberParts
from tercet.net.world import Clock

from ...common.call import UnaryCall
from .base import ResponseWriter

#: Limit on this member's proposals in flight together with the entries that wait for a backend commit.
BACKLOG_BYTES: Final = 4 << 20
#: A write of at most this size waits only at twice that limit, so that bulk writes do not delay a lock.
TINY_BYTES: Final = 1024
#: Until it is applied, a put with ``ignore_value`` counts as this many bytes.
KEPT_VALUE_BYTES: Final = 256 << 10
#: Limit on the waiting bytes, which the connections share (``Shares``).
QUEUED_BYTES_MAX: Final = 128 << 20
#: The backlog is measured again after its limit divided by this has been admitted.
_CREDIT_DIVISOR: Final = 32
#: After a commit, the limit divided by this is admitted even if the writes of other members fill it.
_COMMIT_DIVISOR: Final = 8
_WRITES_PER_STEP: Final = 256
_POLL_SECONDS: Final = 0.1


class _Write(NamedTuple):
    """A waiting write."""

    call: UnaryCall
    propose: Callable[[UnaryCall, float], None]
    start_deadline: float
    deadline: float


class WriteQueue:
    """The waiting writes of one member. ``run`` must be running while writes are served."""

    PENDING_WORK = ("_writes", "_queued_bytes", "_reserved_bytes")

    def __init__(self, clock: Clock, parts: MemberParts, responses: ResponseWriter) -> None:
        """Create an empty queue, and subscribe it to backend commits and to the replica's stop."""
        #: Bytes that need no check. A writer subtracts its size, and calls ``admits`` if that is negative.
        self.credit = 0
        self._clock = clock
        self._replica = parts.replica
        self._committer = parts.committer
        self._flush = parts.flush
        self._responses = responses
        # The waiting writes and the bytes of their requests, by connection.
        self._writes: FairQueue[_Write] = FairQueue()
        self._queued_bytes = Shares()
        # The bytes that waiting writes may still propose, however much is unsaved. Each commit refills them.
        self._guaranteed_bytes = 0
        # What the proposals in flight may copy, in addition to their own size.
        self._reserved_bytes = 0
        # The leader's entries for state machines since the last commit, and whether another one waits.
        self._entry_bytes = 0
        self._is_entry_waiting = False
        # Wakes ``run`` for the first write and after a commit.
        self._waker = Waker()
        parts.committer.on_commit.append(self._on_commit)
        parts.replica.on_stopped.append(lambda: self._fail_expired(inf, rpc_errors.STOPPED))

    def admits(self, size: int) -> bool:
        """Return whether a write of ``size`` bytes may be proposed now. If not, ``enqueue`` it.

        This measures the backlog, and sets ``credit`` for the next writes.

        A write does not overtake waiting ones, unless it is tiny.
        """
        backlog = self._backlog()
        if backlog < BACKLOG_BYTES and not self._writes:
            self.credit = min(BACKLOG_BYTES // _CREDIT_DIVISOR, BACKLOG_BYTES - backlog - size)
            return True
        self.credit = 0
        if size <= TINY_BYTES and backlog < 2 * BACKLOG_BYTES:
            return True
        return self._replica.is_stopping  # a member that is stopping queues no further write

    def reserve(self, kept_values: int) -> Callable[[], None]:
        """Count a proposal with this many ``ignore_value`` puts, until the returned function is called."""
        size = min(kept_values * KEPT_VALUE_BYTES, BACKLOG_BYTES)
        self._reserved_bytes += size
        self._guaranteed_bytes -= size
        self.credit = 0  # so that the next write measures the backlog

        def release() -> None:
            self._reserved_bytes -= size
            if self._writes:
                self._waker.wake()

        return release

    def admits_entry(self) -> bool:
        """Return whether the leader may evaluate an entry for state machines. If not, a commit will follow.

        Like the waiting writes, these entries get a share of each commit, so that neither starves the other.
        """
        has_share_left = self._entry_bytes < BACKLOG_BYTES // _COMMIT_DIVISOR
        if has_share_left or self._backlog() < BACKLOG_BYTES:
            return True
        self._is_entry_waiting = True
        return False

    def count_entry(self, size: int) -> None:
        """Record that the leader has proposed such an entry, of ``size`` bytes."""
        self._entry_bytes += size

    def enqueue(self, call: UnaryCall, propose: Callable[[UnaryCall, float], None]) -> None:
        """Call ``propose(call, deadline)`` later, or fail the call. The deadline is in monotonic seconds.

        Raises:
            RpcError: TOO_MANY_REQUESTS.
        """
        if not self._queued_bytes.admits(call.client, QUEUED_BYTES_MAX):
            raise rpc_errors.TOO_MANY_REQUESTS.fresh()
        now = self._clock.monotonic()
        deadline = now + self._replica.limits.request_timeout
        if call.deadline is not None:
            deadline = min(deadline, call.deadline)
        if not self._writes:  # the first waiting write hurries the backend commit that makes room
            self._committer.is_urgent = True
            self._waker.wake()
        self._writes.append(call.client, _Write(call, propose, start_deadline(now, deadline), deadline))
        self._queued_bytes.add(call.client, len(call.message))

    async def run(self) -> None:
        """Propose waiting writes as the backlog shrinks, and fail those that time out, until cancelled."""
        while True:
            if self._writes:
                with self._clock.timeout(_POLL_SECONDS):
                    await self._waker.sleep()
            else:
                self._committer.is_urgent = False
                await self._waker.sleep()
            self._fail_expired(self._clock.monotonic(), rpc_errors.TOO_MANY_REQUESTS)
            while self._propose_step():
                await trio.lowlevel.checkpoint()
            self._flush()

    def _backlog(self) -> int:
        """Return the estimated bytes of the writes that are proposed or applied, but not yet saved."""
        return self._replica.requests.pending_bytes + self._reserved_bytes + self._committer.unsaved_bytes()

    def _on_commit(self) -> None:
        """Give the waiting writes and entries their share of a backend commit, and hurry the next one."""
        self._committer.is_urgent = bool(self._writes) or self._is_entry_waiting
        self._is_entry_waiting = False
        self._entry_bytes = 0
        if self._writes:
            self._guaranteed_bytes = BACKLOG_BYTES // _COMMIT_DIVISOR
            self._waker.wake()

    def _has_room(self) -> bool:
        """Return whether a waiting write may be proposed.

        While the share of the last commit lasts, only this member's proposals in flight count. Otherwise the
        unsaved writes of other members could keep the backlog full, and starve the waiting writes.
        """
        if self._guaranteed_bytes > 0:
            return self._replica.requests.pending_bytes + self._reserved_bytes < BACKLOG_BYTES
        return self._backlog() < BACKLOG_BYTES

    def _propose_step(self) -> bool:
        """Propose up to ``_WRITES_PER_STEP`` writes, round-robin, and return whether more may be ready."""
        for _ in range(_WRITES_PER_STEP):
            if not (self._writes and self._has_room()):
                return False
            write = self._writes.popleft()
            self._queued_bytes.add(write.call.client, -len(write.call.message))
            is_abandoned = write.call.responded  # the client has cancelled it, or its deadline has passed
            if not is_abandoned:
                self._propose(write)
        return True

    def _propose(self, write: _Write) -> None:
        """Propose a write that has waited, and charge it to the share that the last commit has guaranteed."""
        self._guaranteed_bytes -= len(write.call.message)
        try:
            write.propose(write.call, write.deadline)
        except Exception as error:
            self._responses.fail(write.call, error)

    def _fail_expired(self, now: float, error: RpcError) -> None:
        """Remove the oldest writes of each connection for as long as they are overdue or abandoned."""
        expired = self._writes.remove_while(lambda write: write.start_deadline <= now or write.call.responded)
        for write in expired:
            call = write.call
            self._queued_bytes.add(call.client, -len(call.message))
            if not call.responded:
                self._responses.fail(call, error)
