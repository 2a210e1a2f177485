"""Forward client requests to the leader, retrying across leader changes.

A call is retried until its deadline if there is no leader, if the target is no longer the leader, or if the
leader is overloaded. Forwarded requests, such as lease renewals and TTL queries, must be idempotent.

The transport queues calls in the order of their arrival. One client adds at most one window of calls to that
queue, so that its backlog does not delay the other clients.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from tercet.core import rpc_errors
from tercet.core.rpc_errors import RpcError, Status
from tercet.net.common.call import UnaryCall
from tercet.net.common.fairness import Slots
from tercet.net.common.tasks import Tasks
from tercet.net.replica.peer_calls import PeerCalls
from tercet.net.world import World

_RETRY_SECONDS: Final = 0.05
_RETRIED_CODES: Final = (Status.UNAVAILABLE, Status.FAILED_PRECONDITION)
#: The leader has rejected the proposal that a renewal needs, or the call has timed out in the queue.
_OVERLOAD_ERRORS: Final = (rpc_errors.TOO_MANY_REQUESTS, rpc_errors.NOT_PROPOSED)


class LeaderCalls:
    """Forwards one member's requests to the leader.

    Args:
        timeout: The maximum wait in seconds.
        window: The calls that one client may have in progress; further ones wait.
    """

    PENDING_WORK = ("_windows",)

    def __init__(self, world: World, peer_calls: PeerCalls, *, timeout: float, window: int) -> None:
        self._clock = world.clock
        self._peer_calls = peer_calls
        self._timeout = timeout
        self._tasks = Tasks()  # of ``forward``
        self._windows = Slots(window)  # by client

    async def run(self) -> None:
        """Host the tasks of ``forward`` until cancelled. Calls in flight at that point get no response."""
        await self._tasks.run()

    def forward(self, method: str, payload: bytes, done: Callable[[bytes | RpcError], None]) -> None:
        """Forward renewals, whose handler cannot wait. ``done`` is called once, possibly immediately.

        The caller bounds the number of these calls.
        """
        nursery = self._tasks.nursery
        if nursery is None:
            done(rpc_errors.STOPPED)
        else:
            nursery.start_soon(self._forward, method, payload, done)

    async def wait(
        self, method: str, payload: bytes, call: UnaryCall, final: tuple[RpcError, ...] = ()
    ) -> bytes:
        """Forward a request for a client's ``call``, and return the response.

        Args:
            final: Errors that must not be retried.

        Raises:
            RpcError: The leader's error, or TIMEOUT at the deadline.
        """
        deadline = self._clock.monotonic() + self._timeout
        if call.deadline is not None:
            deadline = min(deadline, call.deadline)
        with self._clock.timeout(self._seconds_until(deadline)) as scope:
            await self._windows.acquire(call.client)
        if scope.cancelled_caught:
            raise rpc_errors.TIMEOUT.fresh()
        try:
            return await self._call_with_retries(method, payload, deadline, final)
        finally:
            self._windows.release(call.client)

    async def _call_with_retries(
        self, method: str, payload: bytes, deadline: float, final: tuple[RpcError, ...] = ()
    ) -> bytes:
        """Call the leader until it responds, and return the response.

        Raises:
            RpcError: An error that is permanent or in ``final``, or TIMEOUT at the monotonic ``deadline``.
        """
        while (seconds_left := self._seconds_until(deadline)) > 0:
            try:
                with self._clock.timeout(seconds_left):
                    return await self._peer_calls.call_leader(method, payload)
            except RpcError as error:
                is_transient = error.code in _RETRIED_CODES or error in _OVERLOAD_ERRORS
                if error in final or not is_transient:
                    raise
            await self._clock.sleep(min(_RETRY_SECONDS, self._seconds_until(deadline)))
        raise rpc_errors.TIMEOUT.fresh()

    def _seconds_until(self, deadline: float) -> float:
        return max(0.0, deadline - self._clock.monotonic())

    async def _forward(self, method: str, payload: bytes, done: Callable[[bytes | RpcError], None]) -> None:
        response: bytes | RpcError
        try:
            response = await self._call_with_retries(method, payload, self._clock.monotonic() + self._timeout)
        except RpcError as error:
            response = error
        done(response)
