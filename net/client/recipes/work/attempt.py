"""The ``held`` of a job's task."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import NoReturn, TypeVar

import trio

from ...lease import Lease
from ..mutex import LockHandle

T = TypeVar("T")


class _OwnCommands:
    """Tells whether a command of an attempt explains why a poll no longer lists that attempt.

    The other cause is that a restore or an import has replaced the state.
    """

    def __init__(self) -> None:
        self._pending: set[object] = set()  # unlike a counter, a set is safe for ``connect_sync`` in threads
        self._has_unknown_outcome = False  # such a command may apply at any later time
        self._has_reply_during_poll = False
        self._has_reply_before_poll = False

    async def track(self, send: Callable[[], Awaitable[T]]) -> T:
        """Send a command, and record whether and when its reply has arrived."""
        command = object()
        self._pending.add(command)
        try:
            reply = await send()
            self._has_reply_during_poll = True
            return reply
        except BaseException:
            self._has_unknown_outcome = True
            raise
        finally:
            self._pending.remove(command)

    def begin_poll(self) -> None:
        if self._has_reply_during_poll:
            self._has_reply_during_poll = False
            self._has_reply_before_poll = True

    def confirm_running(self) -> None:
        """Record that the poll lists the attempt. It is linearizable, so it saw all earlier commands."""
        self._has_reply_before_poll = False

    @property
    def may_have_ended_attempt(self) -> bool:
        if self._pending or self._has_unknown_outcome:
            return True
        return self._has_reply_during_poll or self._has_reply_before_poll


class Attempt(LockHandle):
    """One attempt of a job, which a task of ``Client.work`` receives as ``held``.

    A command that is called with it applies only while this attempt runs, and otherwise raises ``Conflict``.
    The command may delete the job, which stores a result and finishes the job atomically. That ends the
    attempt, but does not cancel the task. A write to a key or to another state machine cannot check the
    attempt, and raises ``TypeError``.

    Example::

        def convert(pages: list[str], held: tercet.Attempt) -> None:
            for page in pages:
                held.check()  # a thread cannot be cancelled, so it must ask
                print("attempt", held.attempt, "converts", page)

        async def task(name: str, pages: list[str], held: tercet.Attempt) -> None:
            await trio.to_thread.run_sync(convert, pages, held)

    Attributes:
        attempt: The number of this attempt, from 1.
        revision: The fencing token. It is higher than those of the table's earlier attempts.
    """

    def __init__(self, machine: str, field: str, token: int, attempt: int, lease: Lease) -> None:
        super().__init__(f"{machine}.{field}".encode(), token, lease)
        self.attempt = attempt
        self.machine = machine
        self.field = field
        self.cancel_scope = trio.CancelScope()
        self.commands = _OwnCommands()
        self._has_ended = False

    @property
    def lost(self) -> bool:
        """Whether the task was cancelled, for any reason, or has ended. Sends no request; thread-safe."""
        return self._has_ended or self.lease.lost

    def exclusive_seconds(self) -> float:
        """Internal: return for how long the attempt certainly keeps its slot."""
        return self.lease.remaining

    def is_held(self) -> NoReturn:
        """Internal: raise ``TypeError``, because no key represents an attempt."""
        raise TypeError(f"the held of a job protects only commands of {self.machine}, and no keys")

    def end(self) -> None:
        """Internal: cancel the task."""
        self._has_ended = True
        self.cancel_scope.cancel()

    async def fenced_call(self, send: Callable[[], Awaitable[T]]) -> T:
        """Internal: call a command with this handle, on any thread."""
        return await self.commands.track(send)
