"""Calls to a member that runs in the same program: its own handlers, and no connection between.

To the client this is a connection like others (``GrpcChannel``), to the services a client like others
(``net.server.call``). Requests and answers are the same bytes; only what carries them otherwise is not there:
frames, windows and the system's sockets.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import trio
from google.protobuf.message import DecodeError

from tercet.core.rpc_errors import UNREADABLE_TEXT, RpcError, Status, unimplemented
from tercet.net.server.call import Methods, StreamHandler, UnaryHandler
from tercet.net.world import World

from .channel import Call, GrpcChannel
from .client import RpcClient
from .errors import ConnectionLost, NotProcessed, rpc_error

__all__ = ["LocalClient"]

#: Answers of a stream that its reader has not taken, before the handler waits.
UNREAD_BYTES_MAX: Final = 1 << 20

Metadata = tuple[tuple[str, str], ...]


class LocalClient(RpcClient):
    """The client of a member in the same program, and of no other: it has nowhere else to go.

    Args:
        world: The member's machine.
        methods: The member's services.
        endpoints: Where others reach the member.
        request_timeout: See ``open_client``, as for ``login``.
    """

    def __init__(
        self, world: World, methods: Methods, endpoints: Sequence[str], *, request_timeout: float,
        login: tuple[str, str] | None = None,
    ) -> None:  # fmt: skip
        super().__init__(world, endpoints, request_timeout=request_timeout, login=login)
        self._methods = methods

    async def connection(self) -> GrpcChannel:
        """Where the next calls go; never waits."""
        if self._current is None or not self._current.usable:
            assert self._nursery is not None, "the client must be entered first"
            self._current = LocalCalls(self.world, self._methods, self._nursery)
        return self._current


class LocalCalls(GrpcChannel):
    """Calls to ``methods``; handlers of streams run in ``nursery``."""

    is_behind = False  # who asks reads its answers at once

    def __init__(self, world: World, methods: Methods, nursery: trio.Nursery) -> None:
        super().__init__(world.clock)
        self._methods = methods
        self._nursery = nursery

    def start(self, path: str, metadata: Metadata = ()) -> Call:
        """Open a call; the handler gets it with its first message."""
        if not self.usable:
            raise NotProcessed("the client has turned away from this member")
        unary = self._methods.unary.get(path)
        if unary is not None:
            return UnaryCall(self, unary, dict(metadata))
        stream = self._methods.stream.get(path)
        if stream is not None:
            return StreamingCall(self, stream, dict(metadata), self._nursery)
        service, _, method = path[1:].partition("/")
        refused = UnaryCall(self, _nothing, {})
        refused.finish(unimplemented(service, method))
        return refused

    def retire(self) -> None:
        """Take no more calls; those that are open go on."""
        self.usable = False

    def when_read(self, callback: Callable[[], None]) -> None:
        """See ``net.server.call.Client``."""
        callback()

    def pump(self, call: Call) -> None:
        """Nothing holds anything back."""

    def repay(self, call: Call) -> None:
        """Somebody has taken a message: there is room for another one."""
        if isinstance(call, StreamingCall):
            call.room.unpark_all()

    def cancel(self, call: Call) -> None:
        """End a call for which nobody waits."""
        call.finish(ConnectionLost("the call was cancelled"))
        if isinstance(call, StreamingCall):
            call.scope.cancel()


def _nothing(_: object) -> None:
    pass


class UnaryCall(Call):
    """One request and one answer: the client's call, and the handler's (``net.server.call.UnaryCall``)."""

    __slots__ = ("_handler", "message", "metadata")

    client_common_name = ""  # there is no certificate: who has a name shows a token
    deadline = None  # who gives up waiting says so

    def __init__(self, calls: LocalCalls, handler: UnaryHandler, metadata: Mapping[str, str]) -> None:
        super().__init__(calls, 0)
        self._handler = handler
        self.metadata = metadata
        self.message = b""

    @trio.lowlevel.enable_ki_protection
    def send(self, message: bytes, *, end: bool = False) -> None:
        """Give the request to its handler, which may answer at once; Ctrl-C waits until it has it."""
        if self.ended:
            return
        self.message = message
        try:
            self._handler(self)
        except RpcError as error:
            self.fail(error.code, error.message)
        except DecodeError:
            self.fail(Status.INTERNAL, UNREADABLE_TEXT)

    @property
    def client(self) -> LocalCalls:
        """Who asks."""
        assert isinstance(self._calls, LocalCalls)
        return self._calls

    @property
    def answered(self) -> bool:
        """It was answered, or nobody waits any more."""
        return self.ended

    def reply(self, message: bytes) -> None:
        """Answer; without effect when nobody waits any more."""
        if not self.ended:
            self.put(message)
            self.finish(None)

    def reply_in_parts(self, parts: Sequence[bytes]) -> None:
        """As ``reply`` with the pieces of a long response."""
        self.reply(b"".join(parts))

    def fail(self, code: int, message: str) -> None:
        """Answer with an error."""
        self.finish(rpc_error(code, message))


class StreamingCall(Call):
    """A streaming call, as its client sees it."""

    __slots__ = ("_handler", "_nursery", "arrived", "has_all", "inbox", "metadata", "room", "scope")

    def __init__(
        self, calls: LocalCalls, handler: StreamHandler, metadata: Mapping[str, str], nursery: trio.Nursery
    ) -> None:
        super().__init__(calls, 0)
        self.metadata = metadata
        self.inbox: deque[bytes] = deque()  # requests that the handler has not taken
        self.has_all = False  # there will be no more
        self.arrived = trio.lowlevel.ParkingLot()
        self.room = trio.lowlevel.ParkingLot()
        self.scope = trio.CancelScope()
        self._handler: StreamHandler | None = handler  # until it runs
        self._nursery = nursery

    def send(self, message: bytes, *, end: bool = False) -> None:
        """Send a request; ``end``: the last one."""
        self.inbox.append(message)
        self.has_all = self.has_all or end
        self.arrived.unpark()
        if self._handler is not None and not self.ended:
            handler, self._handler = self._handler, None
            self._nursery.start_soon(self._serve, handler)

    def close_sending(self) -> None:
        """There will be no more requests."""
        self.has_all = True
        self.arrived.unpark()

    async def sent(self) -> None:
        """Wait until the handler has taken all requests, or the call has ended."""
        while self.inbox and not self.ended:
            self._taken = trio.Event()
            await self._taken.wait()

    @trio.lowlevel.enable_ki_protection
    async def _serve(self, handler: StreamHandler) -> None:
        served = LocalServerStream(self)
        with self.scope:
            try:
                await handler(served)
            except RpcError as error:
                served.finish(error.code, error.message)
            except DecodeError:
                served.finish(Status.INTERNAL, UNREADABLE_TEXT)
            else:
                served.finish()


class LocalServerStream:
    """A streaming call, as its handler sees it (``net.server.call.StreamCall``)."""

    client_common_name = ""

    def __init__(self, call: StreamingCall) -> None:
        self._call = call
        self.metadata = call.metadata

    async def receive(self) -> bytes | None:
        """The next request; None: there will be no more."""
        call = self._call
        await trio.lowlevel.checkpoint_if_cancelled()
        while not call.inbox:
            if call.has_all:
                return None
            await call.arrived.park()
        message = call.inbox.popleft()
        if not call.inbox:
            call.tell_taken()
        return message

    async def send(self, message: bytes) -> None:
        """Send an answer; waits while the client is behind."""
        call = self._call
        await trio.lowlevel.checkpoint_if_cancelled()
        if call.ended:
            return
        call.put(message)
        call.wake()
        if call.abandoned:
            call.cancel()
        while call.unread > UNREAD_BYTES_MAX and not call.ended:
            await call.room.park()

    def finish(self, code: int = 0, message: str = "") -> None:
        """End the call."""
        self._call.finish(rpc_error(code, message) if code else None)
