"""Complete unary calls: prepend response headers, and turn results and exceptions into responses.

Callbacks call these methods from the Raft loop. An exception there would stop the member, so each method
fails the call instead (``net.connections.handler_errors``).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from tercet.core.machine import ApplyResult
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.response_header import HeaderPrefix
from tercet.net.replica.replica import Replica
from tercet.net.world import Probe

from ...common.call import UnaryCall
from ...connections.handler_errors import fail_call

_LONG_BYTES = 256 << 10  # larger responses are not copied into one buffer


class ResponseWriter:
    """Builds the responses of one member."""

    __slots__ = ("_prefix", "_prefix_without_revision", "_probe", "_replica")

    def __init__(self, replica: Replica, probe: Probe) -> None:
        self._replica = replica
        self._probe = probe
        self._prefix = HeaderPrefix(replica.cluster_id, replica.member_id)
        # An encoder caches only its last header, so the two kinds of headers have one each.
        self._prefix_without_revision = HeaderPrefix(replica.cluster_id, replica.member_id)

    def header(self, revision: int) -> bytes:
        """Return the encoded response header. Revision 0 is omitted."""
        prefix = self._prefix if revision else self._prefix_without_revision
        return prefix.encode(revision, self._replica.durable_term)

    def fail(self, call: UnaryCall, error: Exception) -> None:
        """Fail a call whose handler has raised ``error``."""
        fail_call(self._probe, call, error)

    def reply(self, call: UnaryCall, revision: int, body: bytes) -> None:
        """Respond with a header followed by ``body``."""
        try:
            call.reply(self._prefix.encode(revision, self._replica.durable_term) + body)
        except Exception as error:  # the gateway converts the response to JSON in this step
            self.fail(call, error)

    def reply_in_parts(self, call: UnaryCall, revision: int | None, parts: Sequence[bytes]) -> None:
        """Like ``reply``, for a body that may be large. If ``revision`` is None, there is no header."""
        if revision is not None:
            parts = (self.header(revision), *parts)
        try:
            if sum(map(len, parts)) < _LONG_BYTES:
                call.reply(b"".join(parts))
            else:
                call.reply_in_parts(parts)
        except Exception as error:
            self.fail(call, error)

    def finish(self, call: UnaryCall, outcome: ApplyResult | RpcError) -> None:
        """Complete a call with the result of its proposal."""
        if not isinstance(outcome, ApplyResult):
            self.fail(call, outcome)
        elif outcome.error is not None:
            self.fail(call, outcome.error)
        elif outcome.parts:
            self.reply_in_parts(call, outcome.revision, outcome.parts)
        else:
            self.reply(call, outcome.revision, outcome.body)

    def resume(
        self,
        call: UnaryCall,
        continuation: Callable[..., None],
        arguments: tuple[Any, ...],
        error: RpcError | None,
    ) -> None:
        """Call ``continuation(call, *arguments)`` after a wait, or fail the call with its ``error``."""
        if error is not None:
            self.fail(call, error)
            return
        try:
            continuation(call, *arguments)
        except Exception as problem:
            self.fail(call, problem)
