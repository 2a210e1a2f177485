"""Deadline propagation from cancel scopes: a request announces its caller's deadline, if that is earlier.

An overloaded member then skips the requests whose callers are about to leave. But only the cancel scope ends
such a call. Otherwise, the last call of a loop in ``trio.move_on_after`` could raise an error on a healthy
cluster, and make the client leave its member.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Final

import trio

from tercet.core.errors import TercetError
from tercet.core.rpc_errors import NOT_STARTED, TIMEOUT, TOO_MANY_REQUESTS, RpcError, Status
from tercet.net.common.deadlines import rounded_timeout
from tercet.net.world import Clock

from .errors import RequestTimedOut
from .retry import RetryState

#: Deadlines that differ by less count as equal, because requests and batches round them.
_ROUNDING_SECONDS: Final = 0.01  # Fixed: it is no timeout.

#: If the caller runs on another event loop: returns the seconds until that loop cancels the current task.
#: In the task that sends a batch of reads: the seconds until its last caller is cancelled.
BRIDGED_TIMEOUT: Final = ContextVar[Callable[[], float] | None]("bridged_timeout", default=None)


def caller_timeout(clock: Clock, seconds_left: float) -> float | None:
    """Return the seconds until the task is cancelled, or None if the call's ``seconds_left`` end first."""
    seconds = clock.seconds_until_cancelled()
    if bridged_timeout := BRIDGED_TIMEOUT.get():
        seconds = min(seconds, bridged_timeout())
    return seconds if seconds < seconds_left - _ROUNDING_SECONDS else None


def begin_attempt(clock: Clock, retry: RetryState, seconds_left: float) -> float:
    """Record that a request is about to be sent, and return the timeout that it announces."""
    retry.begin(seconds_left)
    # The caller of a cancelled grant still needs the response, in order to revoke the lease.
    retry.caller_timeout = None if retry.path.endswith("/LeaseGrant") else caller_timeout(clock, seconds_left)
    if retry.caller_timeout is None:
        return seconds_left
    retry.sent_at = clock.monotonic()
    return rounded_timeout(retry.caller_timeout)


def is_expiry(error: TercetError) -> bool:
    """Return whether a request can get this error because it has waited too long."""
    if isinstance(error, RpcError):
        return error.code == Status.DEADLINE_EXCEEDED or error in (NOT_STARTED, TIMEOUT, TOO_MANY_REQUESTS)
    return isinstance(error, RequestTimedOut)


async def wait_for_cancellation(
    clock: Clock, error: TercetError, sent_at: float, timeout: float | None
) -> bool:
    """Wait for the caller's deadline if that has caused ``error``.

    Args:
        sent_at: The monotonic time of the attempt.
        timeout: The result of ``caller_timeout`` at that time.

    Returns:
        True if the caller has postponed its deadline since then. False if the error has another cause.
    """
    if timeout is None:
        return False
    seconds_left = sent_at + timeout - clock.monotonic()
    # A member sends these errors also if a queue is full, or if its own timeout is shorter.
    if is_expiry(error) and seconds_left <= timeout / 2 + _ROUNDING_SECONDS:
        await clock.sleep(max(0.0, seconds_left) + _ROUNDING_SECONDS)
        return True
    if seconds_left <= 0:
        await trio.lowlevel.checkpoint()
    return False
