"""Calls between members that bypass the log, such as lease renewals on the leader and hash checks."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeAlias

import trio

from tercet.core import rpc_errors

from ..connections.handler_errors import status_of
from ..world import Probe
from .replica import Replica

#: Takes a serialized request, and returns the serialized response or raises ``RpcError``.
Handler: TypeAlias = Callable[[bytes], Awaitable[bytes]]


class PeerCalls:
    """One member's handlers and outgoing calls. A call raises ``RpcError`` if it fails.

    Args:
        call_member: Takes the ID of another member, a method, a request and a timeout in seconds.
    """

    PENDING_WORK = ("_forwarded",)

    def __init__(
        self,
        probe: Probe,
        replica: Replica,
        call_member: Callable[[int, str, bytes, float], Awaitable[bytes]],
    ) -> None:
        self.call_member = call_member
        self._probe = probe
        self._replica = replica
        self._handlers: dict[str, Handler] = {}
        self._forwarded: dict[trio.CancelScope, int] = {}  # the calls of ``forward``, with their receivers
        replica.requests.leader_change.on_replaced.append(self._abandon_former_leaders)

    def register(self, method: str, handler: Handler) -> None:
        """Serve ``method`` with ``handler``."""
        self._handlers[method] = handler

    async def call_leader(self, method: str, payload: bytes) -> bytes:
        """Call ``method`` on the leader, which may be this member. Wait for the request timeout."""
        leader_id = self._replica.leader_id
        if leader_id == 0:
            raise rpc_errors.NO_LEADER.fresh()
        if leader_id == self._replica.member_id:
            return await self.serve(method, payload)
        return await self.forward(leader_id, method, payload, self._replica.limits.request_timeout)

    async def forward(self, leader_id: int, method: str, payload: bytes, timeout: float) -> bytes:
        """Like ``call_member``, but raise TIMEOUT_LEADER_FAIL as soon as that leader has been replaced."""
        with trio.CancelScope() as scope:
            self._forwarded[scope] = leader_id
            try:
                return await self.call_member(leader_id, method, payload, timeout)
            finally:
                del self._forwarded[scope]
        raise rpc_errors.TIMEOUT_LEADER_FAIL.fresh()

    def _abandon_former_leaders(self, leader_id: int) -> None:
        """Cancel the calls of ``forward`` that went to any member other than the new leader."""
        for scope, receiver in self._forwarded.items():
            if receiver != leader_id:
                scope.cancel()

    async def serve(self, method: str, payload: bytes) -> bytes:
        """Pass a call to its handler. An unexpected exception fails it, as it would a client's call."""
        handler = self._handlers.get(method)
        if handler is None:
            raise rpc_errors.unimplemented("tercet.Peer", method)
        try:
            return await handler(payload)
        except Exception as error:
            raise status_of(self._probe, error).fresh() from None
