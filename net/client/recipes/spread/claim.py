"""A node's claim of a key, and the handles of the runs under it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final, TypeVar, cast

import trio

from tercet.core.errors import OutcomeUnknown, Rejected
from tercet.net.common.task_events import Reason
from tercet.net.world import Clock

from ...holding.conflict import Conflict
from ...holding.handle import LockHandle
from ...holding.lease import Lease
from ...rpc.encoding import decode

T = TypeVar("T")

#: After these errors, a write cannot be applied. The last two are invalid arguments.
_DEFINITE_ERRORS: Final = (Rejected, TypeError, ValueError)
_DRAIN_POLL_SECONDS: Final = 0.02


class Claim(LockHandle):
    """One acquisition of a key. Its node releases it once it is lost and its runs have ended."""

    def __init__(self, key: bytes, revision: int, lease: Lease) -> None:
        super().__init__(key, revision, lease)
        self.is_deleted = False
        self.is_moving = False
        self.is_slow_to_end = False
        self.tasks: trio.Nursery  # of its runs and their calls
        self.running: dict[Run, object] = {}  # each with the key that its task was given

    @property
    def reason(self) -> Reason | None:
        """Why it was cancelled, or None if it was not."""
        return self.cause if isinstance(self.cause, Reason | None) else Reason.LEASE_ENDED

    def move(self, reason: Reason, clock: Clock) -> None:
        """Lose the claim as planned: first, each ``serve`` under it gets its grace."""

        async def lose_when_drained() -> None:
            while self.drain():
                await clock.sleep(_DRAIN_POLL_SECONDS)
            self.lose(reason)

        if not self.drain():
            self.lose(reason)
        elif not self.is_moving:
            self.tasks.start_soon(lose_when_drained)
        self.is_moving = True


@dataclass(slots=True, eq=False)
class _Call:
    """One attempt of a write with a ``Run``."""

    #: Shielded until the run ends, because a cleanup may write after the claim was cancelled.
    scope: trio.CancelScope = field(default_factory=lambda: trio.CancelScope(shield=True))
    returned: trio.Event = field(default_factory=trio.Event)
    result: object = None
    error: Exception | None = None


class Run(LockHandle):
    """The ``held`` of one run. It has the token of its claim, and tracks the calls that use it.

    It needs no ``attach``, because its task runs in the cancel scope of the claim.
    """

    def __init__(self, claim: Claim) -> None:
        super().__init__(claim.key, claim.revision, claim.lease, parent=claim)
        self.claim = claim
        self.task = ("", "")  # the value of ``CURRENT_TASK`` in its task
        self.error: BaseException | None = None  # what the task has raised
        self.pending_calls: list[_Call] = []
        self._cancelled_calls: list[_Call] = []  # those of them whose callers have left
        self._unknown_calls: set[_Call] = set()  # other threads change this too
        self._loop = trio.lowlevel.current_trio_token()

    @property
    def reason(self) -> Reason | None:
        """Why it or its claim was cancelled, or None."""
        return self.cause if isinstance(self.cause, Reason) else self.claim.reason

    @property
    def has_unknown_write(self) -> bool:
        return bool(self._unknown_calls)

    def exclusive_seconds(self) -> float:
        """Return the seconds for which no successor can start, unless this node releases the key."""
        return 0.0 if self.claim.is_deleted else self.lease.remaining

    async def fenced_call(self, send: Callable[[], Awaitable[T]]) -> T:
        """Send one attempt of a write. Raise ``Conflict`` if the run has ended.

        The attempt continues if the caller is cancelled. Its outcome would otherwise be unknown, and the
        node would have to release the whole bucket.
        """
        if trio.lowlevel.current_trio_token() is not self._loop:
            return await self._send_from_another_loop(send)
        for earlier in self._cancelled_calls.copy():
            await earlier.returned.wait()  # it could otherwise overwrite this one
        await trio.lowlevel.checkpoint_if_cancelled()
        self._check_not_ended()
        call = _Call()
        self.pending_calls.append(call)
        self.claim.tasks.start_soon(self._send, call, send)
        try:
            await call.returned.wait()
        finally:
            if not call.returned.is_set():
                self._cancelled_calls.append(call)
        if call.error is not None:
            raise call.error
        return cast("T", call.result)

    async def _send(self, call: _Call, send: Callable[[], Awaitable[object]]) -> None:
        try:
            with call.scope:
                call.result = await send()
        except _DEFINITE_ERRORS as error:
            call.error = error
        except Exception as error:
            call.error = error
            self._unknown_calls.add(call)
        except BaseException:  # only a caller that has outlived the run can still be waiting
            call.error = OutcomeUnknown(f"{decode(self.key)!r} was released during the call")
            raise
        finally:
            self.pending_calls.remove(call)
            if call in self._cancelled_calls:
                self._cancelled_calls.remove(call)
            call.returned.set()

    async def _send_from_another_loop(self, send: Callable[[], Awaitable[T]]) -> T:
        """Send a write of a client with its own thread, such as that of ``connect_sync``.

        That thread must not use this loop's tasks or events, so the write counts as unknown until it returns.
        """
        call = _Call()
        self._unknown_calls.add(call)  # before the check, because the run can end at any time
        try:
            self._check_not_ended()
            result = await send()
        except _DEFINITE_ERRORS:
            self._unknown_calls.remove(call)
            raise
        self._unknown_calls.remove(call)
        return result

    def _check_not_ended(self) -> None:
        if self.has_ended:  # a thread has outlived the run, and the next run may have the same token
            raise Conflict(f"{decode(self.key)!r} is no longer held by this task, which has ended")

    async def wait_for_calls(self) -> None:
        """Wait for the calls that are pending now. A task that writes continuously always has one."""
        for call in self.pending_calls.copy():
            await call.returned.wait()

    def end(self) -> None:
        """Reject further calls. The pending ones now end with the claim, whose release fences them."""
        super().end()
        for call in self.pending_calls:
            call.scope.shield = False
