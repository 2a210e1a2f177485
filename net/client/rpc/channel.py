"""A client's calls, whatever carries them: one RPC under way, and what several of them go over."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable

import trio

from tercet.core.errors import TercetError
from tercet.net.world import Clock

from .batcher import CallBatcher
from .errors import rpc_error
from .response import Reply, framed

__all__ = ["Call", "GrpcChannel"]


class Call(Reply):
    """One RPC under way. Messages arrive in order; ``error`` is set when it ended in anything but OK."""

    __slots__ = (
        "_calls", "_taken", "_wake", "abandoned", "ended", "error", "on_end", "outgoing", "stream_id",
    )  # fmt: skip

    def __init__(self, calls: GrpcChannel, stream_id: int) -> None:
        super().__init__()
        self._calls = calls
        self._wake: trio.Event | None = None
        self._taken: trio.Event | None = None
        self.stream_id = stream_id
        self.outgoing: deque[tuple[bytes, bool]] = deque()  # what the flow-control window holds back
        self.ended = False
        self.error: TercetError | None = None
        self.on_end: Callable[[], None] | None = None  # called once, when it has ended
        #: Nobody will look at what comes: the next message ends the call. Any finaliser may set it.
        self.abandoned = False

    def send(self, message: bytes, *, end: bool = False) -> None:
        """Send a message, after those that wait for the window; ``end`` half-closes behind it."""
        self.outgoing.append((framed(message), end))
        self._calls.pump(self)

    def close_sending(self) -> None:
        """Half-close; harmless when the call has ended."""
        self.outgoing.append((b"", True))
        self._calls.pump(self)

    async def sent(self) -> None:
        """Wait until the server's window has taken all that was sent, or the call has ended."""
        while self.outgoing and not self.ended:
            self._taken = trio.Event()
            await self._taken.wait()

    @trio.lowlevel.enable_ki_protection
    async def receive(self) -> bytes | None:
        """The next message; None after the last one of a call that ended with OK. Raises its error."""
        while not self.messages:
            if self.ended:
                if self.error is not None:
                    raise self.error
                return None
            self._wake = trio.Event()
            await self._wake.wait()
        message = self.take()
        self._calls.repay(self)
        return message

    def cancel(self) -> None:
        """Tell the server that nobody waits; harmless when the call has ended."""
        self._calls.cancel(self)

    def feed(self, data: bytes) -> None:
        """Take bytes of the answer, and wake who waits for the messages they complete."""
        super().feed(data)
        if self.messages:
            self.wake()

    def wake(self) -> None:
        if self._wake is not None:
            self._wake.set()

    def finish(self, error: TercetError | None) -> None:
        if not self.ended:
            self.ended = True
            self.error = error
            self.wake()
            self.tell_taken()
            if self.on_end is not None:
                self.on_end()

    def tell_taken(self) -> None:
        if self._taken is not None:
            self._taken.set()


class GrpcChannel(ABC):
    """What a client's calls go over: a connection (``connection``), or nothing at all (``local``)."""

    def __init__(self, clock: Clock) -> None:
        self.company = CallBatcher(self, clock)  # of calls to state machines
        self.usable = True  # new calls may be started

    @abstractmethod
    def start(self, path: str, metadata: tuple[tuple[str, str], ...] = ()) -> Call:
        """Open a call; its head leaves with its first message. ``NotProcessed``: there is no room."""

    @abstractmethod
    def retire(self) -> None:
        """Take no more calls; close once those that are open have ended."""

    @abstractmethod
    def pump(self, call: Call) -> None:
        """Send what can be sent of a call's messages."""

    @abstractmethod
    def repay(self, call: Call) -> None:
        """Let the server go on: somebody has taken a message."""

    @abstractmethod
    def cancel(self, call: Call) -> None:
        """End a call for which nobody waits."""

    async def unary(self, path: str, message: bytes, metadata: tuple[tuple[str, str], ...] = ()) -> bytes:
        """One request, one answer. Raises ``RpcError``, ``ConnectionLost`` or ``NotProcessed``."""
        call = self.start(path, metadata)
        try:
            call.send(message, end=True)
            if call.ended:  # at once, which only a member in this program can do
                await trio.lowlevel.checkpoint()
            answer = await call.receive()
            if answer is None or await call.receive() is not None:
                raise rpc_error(13, "a unary call must be answered by one message")
            return answer
        finally:
            if not call.ended:
                call.cancel()

    async def gathered(self, path: str, message: bytes, metadata: tuple[tuple[str, str], ...] = ()) -> bytes:
        """One request, any number of answers, one behind the other: protobuf reads them as one, merged."""
        call = self.start(path, metadata)
        parts: list[bytes] = []
        try:
            call.send(message, end=True)
            while (part := await call.receive()) is not None:
                parts.append(part)
            return b"".join(parts)
        finally:
            if not call.ended:
                call.cancel()
