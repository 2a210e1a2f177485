"""Forward client requests to the leader, retrying across leader changes.

A call is retried until its deadline if there is no leader or the target is no longer the leader. Forwarded
requests, such as lease renewals and TTL queries, must be idempotent.
"""

from __future__ import annotations

from collections.abc import Callable

from tercet.core import rpc_errors
from tercet.core.rpc_errors import RpcError, Status
from tercet.net.common.tasks import Tasks
from tercet.net.node.peer_calls import PeerCalls
from tercet.net.world import World

__all__ = ["LeaderCalls"]

_RETRY_SECONDS = 0.05
_MAX_WAITING = 10_000


class LeaderCalls:
    """Forwards one member's requests to the leader. ``timeout`` is the maximum wait in seconds."""

    def __init__(self, world: World, peer_calls: PeerCalls, *, timeout: float) -> None:
        self._clock = world.clock
        self._peer_calls = peer_calls
        self._timeout = timeout
        self._tasks = Tasks()
        self._waiting = 0

    async def run(self) -> None:
        """Host the tasks of ``forward`` until cancelled. Calls in flight at that point get no response."""
        await self._tasks.run()

    def forward(
        self,
        method: str,
        payload: bytes,
        done: Callable[[bytes | RpcError], None],
        deadline: float | None,
        *,
        final: tuple[RpcError, ...] = (),
    ) -> None:
        """Forward a keep-alive, whose handler cannot wait. ``done`` is called once, possibly immediately.

        Args:
            deadline: Monotonic seconds; None selects this object's timeout.
            final: Errors that must not be retried.
        """
        nursery = self._tasks.nursery
        if nursery is None:
            done(rpc_errors.STOPPED)
        elif self._waiting >= _MAX_WAITING:
            done(rpc_errors.TOO_MANY_REQUESTS)
        else:
            self._waiting += 1
            nursery.start_soon(self._forward, method, payload, done, deadline, final)

    async def wait(
        self,
        method: str,
        payload: bytes,
        deadline: float | None = None,
        final: tuple[RpcError, ...] = (),
    ) -> bytes:
        """Forward a call and return the response. Raises ``RpcError`` (TIMEOUT at the deadline)."""
        latest = self._clock.monotonic() + self._timeout
        deadline = latest if deadline is None else min(deadline, latest)
        while (left := deadline - self._clock.monotonic()) > 0:
            try:
                with self._clock.timeout(left):
                    return await self._peer_calls.call_leader(method, payload)
            except RpcError as error:
                if error in final or error.code not in (Status.UNAVAILABLE, Status.FAILED_PRECONDITION):
                    raise
            await self._clock.sleep(min(_RETRY_SECONDS, max(0.0, deadline - self._clock.monotonic())))
        raise rpc_errors.TIMEOUT.with_traceback(None)

    async def _forward(
        self,
        method: str,
        payload: bytes,
        done: Callable[[bytes | RpcError], None],
        deadline: float | None,
        final: tuple[RpcError, ...],
    ) -> None:
        response: bytes | RpcError
        try:
            response = await self.wait(method, payload, deadline, final)
        except RpcError as error:
            response = error
        finally:
            self._waiting -= 1
        done(response)
