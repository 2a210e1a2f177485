"""The transport-independent parts of the client: one in-flight RPC, and the channel that carries RPCs."""

from __future__ import annotations

import math
import sys
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from contextvars import ContextVar
from typing import Self

import trio

from tercet.core.errors import TercetError
from tercet.core.rpc_errors import Status
from tercet.net.world import Clock

from .batcher import CallBatcher, Metadata
from .errors import message_too_large, rpc_error
from .response import Reply, framed
from .retry import PROBED_BYTES_MAX


class Call(Reply):
    """One in-flight RPC. Messages arrive in order; ``error`` is set if the call ended with a failure."""

    __slots__ = (
        "_channel", "_drained", "_wake", "abandoned", "ended", "error", "has_data", "is_retryable",
        "on_checked", "on_end", "outgoing", "stream_id",
    )  # fmt: skip

    def __init__(self, channel: GrpcChannel, stream_id: int) -> None:
        """Create the state of a new stream. Only ``GrpcChannel.start`` opens one."""
        super().__init__()
        self._channel = channel
        self._wake: trio.Event | None = None
        self._drained: trio.Event | None = None
        self.stream_id = stream_id
        self.outgoing: deque[tuple[bytes, bool]] = deque()  # (data, ends the stream), blocked by flow control
        self.ended = False
        self.has_data = False  # a part of the response has arrived over the network
        self.error: TercetError | None = None
        self.on_end: Callable[[], None] | None = None  # called once, when the call ends
        #: Called with a watch's call, every few seconds while ``MemberCheck`` finds its member healthy.
        self.on_checked: Callable[[Call], None] | None = None
        #: The call has no reader, so the next message cancels it. Safe to set from a finalizer.
        self.abandoned = False
        #: The caller repeats the call after ``ConnectionLost``, so a silent connection need not wait for it.
        self.is_retryable = False

    def send(self, message: bytes, *, end: bool = False) -> None:
        """Queue a message for sending. ``end`` half-closes the stream after it."""
        self.outgoing.append((framed(message), end))
        self._channel.pump(self)

    def close_sending(self) -> None:
        """Half-close the stream. Does nothing if the call has ended."""
        self.outgoing.append((b"", True))
        self._channel.pump(self)

    async def sent(self) -> None:
        """Wait until flow control has let all queued messages through, or the call has ended."""
        while self.outgoing and not self.ended:
            self._drained = trio.Event()
            await self._drained.wait()

    @trio.lowlevel.enable_ki_protection
    async def receive(self) -> bytes | None:
        """Return the next message, or None after the last one. Raise the call's error if it failed."""
        while not self.messages:
            if self.ended:
                if self.error is not None:
                    raise self.error
                return None
            self._wake = trio.Event()
            await self._wake.wait()
        message = self.take()
        if len(message) > self._channel.receive_limit:
            self.cancel()
            raise message_too_large(len(message), self._channel.receive_limit)
        self._channel.replenish_window(self)
        return message

    def cancel(self) -> None:
        """Cancel the call. Does nothing if it has ended."""
        self._channel.cancel(self)

    def feed(self, data: bytes) -> None:
        """Parse response bytes, and wake the reader if they complete a message."""
        super().feed(data)
        if self.messages:
            self.wake()

    def wake(self) -> None:
        if self._wake is not None:
            self._wake.set()

    def finish(self, error: TercetError | None) -> None:
        """End the call with ``error``, or None for a success, and wake its tasks. A second end is ignored."""
        if not self.ended:
            self.ended = True
            self.error = error
            self.wake()
            self.notify_drained()
            if self.on_end is not None:
                self.on_end()

    def notify_drained(self) -> None:
        if self._drained is not None:
            self._drained.set()


class LateResponse:
    """A context manager that keeps the body's unary call of the method ``path`` open if that is cancelled.

    The request may still take effect, and the caller may need the response to undo it. A task that waited for
    the response in the background would do the same, but would slow down every call that is not cancelled.
    """

    def __init__(self, path: str) -> None:
        self.path = path
        self._call: Call | None = None
        self._response: bytes | None = None

    def __enter__(self) -> Self:
        self._outer = _LATE_RESPONSE.get()
        _LATE_RESPONSE.set(self)
        return self

    def __exit__(self, *_: object) -> None:
        _LATE_RESPONSE.set(self._outer)
        if self._call is not None:
            self._call.cancel()

    def keep(self, call: Call, response: bytes | None) -> None:
        """Take over a cancelled call, with its response if that has been received."""
        self._call = call
        self._response = response

    async def receive(self) -> bytes | None:
        """Return the response of the cancelled call, or None if there was no call. Raises as ``unary``."""
        if self._call is None or self._response is not None:
            return self._response
        return await self._call.receive()


_LATE_RESPONSE: ContextVar[LateResponse | None] = ContextVar("late_response", default=None)


class GrpcChannel(ABC):
    """The transport of a client's calls: an HTTP/2 connection, or direct calls to an embedded member."""

    def __init__(self, clock: Clock) -> None:
        self.batcher = CallBatcher(self, clock)  # batches state machine calls
        self.receive_limit: float = math.inf  # in bytes; a larger message fails its call
        self.usable = True  # new calls may be started

    @property
    def streams_max(self) -> int:
        """The number of calls that the server allows at a time."""
        return sys.maxsize

    @abstractmethod
    def lacks_leader(self) -> bool:
        """Return whether the member is known to have no leader."""

    @abstractmethod
    def start(self, path: str, metadata: tuple[tuple[str, str], ...] = ()) -> Call:
        """Open a call. Its headers are sent with its first message.

        Raises:
            NotProcessed: The channel does not accept another call.
        """

    @abstractmethod
    def retire(self) -> None:
        """Stop accepting calls, and close once the open ones have ended."""

    @abstractmethod
    def pump(self, call: Call) -> None:
        """Send as much of a call's queued data as possible."""

    @abstractmethod
    def replenish_window(self, call: Call) -> None:
        """Return flow-control credit to the server after the reader has consumed a message."""

    @abstractmethod
    def cancel(self, call: Call) -> None:
        """Cancel a call."""

    def check_member(self, seconds: float) -> None:  # noqa: B027
        """Start a check of the member, and hedge it after ``seconds``; see ``member_check``.

        This has no effect during another check, or on an embedded member.
        """

    def confirm_member(self) -> None:  # noqa: B027
        """End a running check and postpone the next: the member has just served a linearizable request."""

    def probe_during(self, call: Call, path: str, message: bytes, metadata: Metadata) -> None:  # noqa: B027
        """Detect a silent server during this request; see ``KeepaliveParams.probe``.

        An embedded member needs no probe.
        """

    async def unary(
        self,
        path: str,
        message: bytes,
        metadata: tuple[tuple[str, str], ...] = (),
        is_retryable: bool = False,
    ) -> bytes:
        """Make a unary call. Raises ``RpcError``, ``ConnectionLost`` or ``NotProcessed``.

        A retryable call is hedged if a probe finds the server silent.
        """
        call = self.start(path, metadata)
        call.is_retryable = is_retryable
        if not is_retryable or len(message) <= PROBED_BYTES_MAX:
            self.probe_during(call, path, message, metadata)
        response: bytes | None = None
        is_kept = False
        try:
            call.send(message, end=True)
            if call.ended:  # only an embedded member responds synchronously
                await trio.lowlevel.checkpoint()
            response = await call.receive()
            if response is None or await call.receive() is not None:
                raise rpc_error(Status.INTERNAL, "a unary call must return exactly one message")
            return response
        except trio.Cancelled:
            # Within a ``LateResponse`` for this method, the call stays open for the caller's cleanup.
            late = _LATE_RESPONSE.get()
            if late is not None and late.path == path:
                late.keep(call, response)
                is_kept = True
            raise
        finally:
            if not call.ended and not is_kept:
                call.cancel()

    async def concatenated_stream(
        self,
        path: str,
        message: bytes,
        metadata: tuple[tuple[str, str], ...] = (),
        is_retryable: bool = False,
    ) -> bytes:
        """Make a server-streaming call. Concatenate its messages, which protobuf parses as a single one."""
        call = self.start(path, metadata)
        call.is_retryable = is_retryable
        if is_retryable:
            self.probe_during(call, path, message, metadata)
        parts: list[bytes] = []
        try:
            call.send(message, end=True)
            while (part := await call.receive()) is not None:
                parts.append(part)
            return b"".join(parts)
        finally:
            if not call.ended:
                call.cancel()
