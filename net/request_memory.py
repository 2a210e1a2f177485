"""Admission control for large requests: bounds the memory that they take, per connection and per member.

A transport asks for admission as soon as it knows the size of a large request, and receives the rest only
once the request is admitted. The request counts until its response exists. For a write, that includes
replication, so a follower forwards no more than it has admitted. Small requests, the messages of streams and
the messages of peers never wait here.

An admitted request needs no further admission to finish, so requests cannot deadlock. Connections take turns.
A connection or a member that holds nothing admits a request of any size.

Admitted requests must not make the others wait forever. While a request waits for the member's limit,
connections that have stopped sending are closed. A request that has arrived counts for ``HOLD_SECONDS`` at
most; the limits of its service bound it after that.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

import trio

from .response_memory import CHECKS, PROGRESS_BYTES, STALL_SECONDS

__all__ = ["CONNECTION_BYTES", "MEMBER_BYTES", "WAITING_MAX", "Admission", "RequestAccount", "RequestMemory"]

CONNECTION_BYTES: Final = 4 << 20
#: Limit on the admitted requests together with the writes that the backend has not committed. Those stay in
#: memory after their response. A commit copies them several times, and the log keeps them for two more.
MEMBER_BYTES: Final = 8 << 20
#: Limit on waiting requests, each of which holds its first bytes. A connection's first one is exempt.
WAITING_MAX: Final = 4096
#: Longer than the default timeout of a write.
HOLD_SECONDS: Final = 10.0


@dataclass(slots=True, eq=False)
class Admission:
    """One large request of ``size`` bytes. ``on_admitted`` must not block or call the account."""

    size: int
    on_admitted: Callable[[], None]
    #: Set by the transport once it has the whole request.
    has_arrived: bool = False
    held_checks: int = 0  # since it arrived


class RequestMemory:
    """The large requests of one member. ``run`` must be running while requests may wait."""

    def __init__(self) -> None:
        #: The bytes of all admitted requests.
        self.total = 0
        #: The number of requests that are not admitted yet.
        self.waiting = 0
        #: Returns the bytes that wait for a backend commit. Whoever sets it must call ``on_commit``.
        self.unsaved_bytes: Callable[[], int] = lambda: 0
        self._has_committed = False  # since the last admission
        self._holders: dict[RequestAccount, None] = {}
        self._turns: dict[RequestAccount, None] = {}  # accounts that wait only for the member's limit
        self._has_waiting = trio.lowlevel.ParkingLot()

    async def run(self, sleep: Callable[[float], Awaitable[None]]) -> None:
        """Take memory back from stalled and long requests while others wait, until cancelled."""
        while True:
            if not self.waiting:
                await self._has_waiting.park()
            await sleep(STALL_SECONDS / CHECKS)
            for account in list(self._holders):
                account._check()
            self._admit_in_turn()  # an installed snapshot replaces unsaved writes without a commit

    def on_commit(self) -> None:
        """Admit requests after a commit. The first ignores unsaved writes, so that they cannot starve it."""
        self._has_committed = True
        self._admit_in_turn()

    def _admit_in_turn(self) -> None:
        turns = self._turns
        while turns:
            account = next(iter(turns))
            admission = next(iter(account._waiting))
            held = self.total + (0 if self._has_committed else self.unsaved_bytes())
            if held and held + admission.size > MEMBER_BYTES:
                return  # smaller requests must not overtake it, or it could wait forever
            self._has_committed = False
            del turns[account], account._waiting[admission]
            self.waiting -= 1
            self.total += admission.size
            account.held += admission.size
            self._holders[account] = account._admitted[admission] = None
            account._update_turn()
            admission.on_admitted()


class RequestAccount:
    """The large requests of one connection.

    Args:
        disconnect: Closes the connection without blocking.
    """

    __slots__ = (
        "_admitted", "_idle_checks", "_is_paused", "_memory", "_waiting", "disconnect", "held", "progress",
    )  # fmt: skip

    def __init__(self, memory: RequestMemory, disconnect: Callable[[], None]) -> None:
        self.disconnect = disconnect
        #: The bytes of its admitted requests.
        self.held = 0
        #: The transport adds the bytes that it receives for admitted requests.
        self.progress = 0
        self._memory = memory
        self._waiting: dict[Admission, None] = {}
        self._admitted: dict[Admission, None] = {}
        self._is_paused = False
        self._idle_checks = 0

    @property
    def is_full(self) -> bool:
        """Whether too many requests wait, so that the transport must reject another one."""
        return bool(self._waiting) and self._memory.waiting >= WAITING_MAX

    def request(self, admission: Admission) -> None:
        """Admit a request now or later. The caller must ``release`` it in either case."""
        self._waiting[admission] = None
        self._memory.waiting += 1
        self._admit()
        if self._waiting:
            self._memory._has_waiting.unpark()

    def release(self, admission: Admission) -> None:
        """Forget a waiting or admitted request, and admit others. Idempotent."""
        self._forget(admission)
        self._admit()

    def set_unread(self, size: int) -> None:
        """Record the bytes of unary responses that the client has not read. Too many pause admission.

        The response to a write cannot wait, and with ``prev_kv`` it is as large as a request.
        """
        if (size > CONNECTION_BYTES) != self._is_paused:
            self._is_paused = not self._is_paused
            self._admit()

    def close(self) -> None:
        """Release all requests, because the connection has ended. Idempotent."""
        if self._waiting or self._admitted:
            for admission in (*self._waiting, *self._admitted):
                self._forget(admission)
            self._admit()

    def _forget(self, admission: Admission) -> None:
        memory = self._memory
        if admission in self._waiting:
            del self._waiting[admission]
            memory.waiting -= 1
        elif admission in self._admitted:
            del self._admitted[admission]
            memory.total -= admission.size
            self.held -= admission.size
            if not self._admitted:
                del memory._holders[self]
                self.progress = self._idle_checks = 0

    def _admit(self) -> None:
        self._update_turn()
        self._memory._admit_in_turn()

    def _update_turn(self) -> None:
        """Join or leave the line for the member's limit, depending on the connection's own limits."""
        first = next(iter(self._waiting), None)
        if first is None or self._is_paused or (self.held and self.held + first.size > CONNECTION_BYTES):
            self._memory._turns.pop(self, None)
        else:
            self._memory._turns[self] = None

    def _check(self) -> None:
        """Count one interval. Counting, unlike a clock, does not blame a pause of the member on clients."""
        if self.progress >= PROGRESS_BYTES or all(admission.has_arrived for admission in self._admitted):
            self.progress = self._idle_checks = 0
        self._idle_checks += 1
        if self._idle_checks > CHECKS + 1 and self._memory._turns:
            self.close()
            self.disconnect()
        for admission in list(self._admitted):
            admission.held_checks += admission.has_arrived
            if admission.held_checks > CHECKS * HOLD_SECONDS / STALL_SECONDS:
                self.release(admission)
