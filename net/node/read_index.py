"""Batched linearizable reads with ReadIndex (Raft thesis, section 6.4).

All reads that are queued when a round starts share its context. Once the core confirms the round, they wait
for the state machine to apply the read index. At most 2 rounds are in flight, so batches grow with the load.
An unconfirmed round is abandoned after ``RETRY_SECONDS`` and its reads join a new one.

Invariants: a context is never reused (see the mutation read-context-reused), and a read is served only by a
round that started after the read arrived.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from tercet.core.raft.types import ReadState
from tercet.core.rpc_errors import RpcError

__all__ = ["RETRY_SECONDS", "ReadIndexQueue"]

RETRY_SECONDS: Final = 0.5
ROUNDS_IN_FLIGHT: Final = 2

Done = Callable[[RpcError | None], None]


class _Round:
    __slots__ = ("readers", "started_at")

    def __init__(self, readers: list[tuple[Done, float]], started_at: float) -> None:
        self.readers = readers
        self.started_at = started_at


class ReadIndexQueue:
    """One member's pending reads. ``first_context`` starts a range that no earlier incarnation used."""

    def __init__(self, first_context: int) -> None:
        self._context = first_context
        self._waiting: list[tuple[Done, float]] = []
        self._rounds: dict[int, _Round] = {}
        self._confirmed: list[tuple[int, list[tuple[Done, float]]]] = []
        self._confirmed_context = 0  # of the latest confirmed round
        self._unconfirmed: deque[tuple[int, Done]] = deque()  # see ``enqueue_confirmation``
        self._held = False  # after a dropped round: wait for the next tick or leader change
        self.slow = 0  # rounds that were not confirmed in time
        self.failed = 0  # reads that timed out

    @property
    def has_waiting(self) -> bool:
        """Whether reads are queued and a round may start."""
        return bool(self._waiting) and len(self._rounds) < ROUNDS_IN_FLIGHT and not self._held

    @property
    def readers(self) -> int:
        """The number of pending reads."""
        rounds = [len(found.readers) for found in self._rounds.values()]
        return len(self._waiting) + sum(rounds) + sum([len(readers) for _, readers in self._confirmed])

    def enqueue(self, done: Done, deadline: float) -> None:
        """Queue a read: call ``done(None)`` when it is safe, or ``done(error)``. ``deadline`` is
        monotonic.
        """
        self._waiting.append((done, deadline))

    def enqueue_confirmation(self, done: Done, deadline: float) -> None:
        """Like ``enqueue``, but call ``done(None)`` once the round is confirmed, without waiting to apply."""
        pending = [done]

        def once(error: RpcError | None) -> None:
            if pending:
                pending.pop()(error)

        self._unconfirmed.append((self._context, once))
        self.enqueue(once, deadline)

    def start_round(self, now: float) -> int:
        """Start a round for all queued reads and return its context."""
        self._context = context = self._context + 1
        self._rounds[context] = _Round(self._waiting, now)
        self._waiting = []
        return context

    def confirm(self, states: tuple[ReadState, ...]) -> None:
        """Mark rounds as confirmed, ignoring abandoned contexts."""
        for state in states:
            found = self._rounds.pop(state.context, None)
            if found is not None:
                self._confirmed.append((state.read_index, found.readers))
                self._confirmed_context = max(self._confirmed_context, state.context)

    def release(self, applied_index: int) -> bool:
        """Complete the confirmed reads whose index is applied. Return whether there were any."""
        if not self._confirmed:
            return False
        while self._unconfirmed and self._unconfirmed[0][0] < self._confirmed_context:
            self._unconfirmed.popleft()[1](None)
        ready = [readers for index, readers in self._confirmed if index <= applied_index]
        if not ready:
            return False
        self._confirmed = [row for row in self._confirmed if row[0] > applied_index]
        for readers in ready:
            for done, _ in readers:
                done(None)
        return True

    def drop(self, contexts: tuple[int, ...]) -> None:
        """Requeue the reads of rounds that the core dropped, for a retry at the next tick."""
        self._abandon([c for c in contexts if c in self._rounds])
        self._held = True

    def leader_changed(self) -> None:
        """Abandon all rounds and retry immediately with the new leader."""
        self._abandon(list(self._rounds))
        self._held = False

    def _abandon(self, contexts: list[int]) -> None:
        for context in reversed(contexts):
            self._waiting = self._rounds.pop(context).readers + self._waiting

    def sweep(self, now: float, error: RpcError) -> None:
        """Abandon stale rounds and fail timed-out reads. Called every tick."""
        self._held = False
        old = [c for c, r in self._rounds.items() if r.started_at + RETRY_SECONDS <= now]
        self._abandon(old)
        self.slow += len(old)
        expired = [done for done, deadline in self._waiting if deadline <= now]
        self._waiting = [row for row in self._waiting if row[1] > now]
        for index, (read_index, readers) in enumerate(self._confirmed):
            expired += [done for done, deadline in readers if deadline <= now]
            self._confirmed[index] = (read_index, [row for row in readers if row[1] > now])
        self.failed += len(expired)
        for done in expired:
            done(error)

    def fail_all(self, error: RpcError) -> None:
        """Fail all pending reads with ``error``, at shutdown."""
        self._abandon(list(self._rounds))
        pending = self._waiting + [row for _, readers in self._confirmed for row in readers]
        self._waiting, self._confirmed = [], []
        for done, _ in pending:
            done(error)
