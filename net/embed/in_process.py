"""In-process transport: call the handlers of an embedded member directly.

The client sees an ordinary ``GrpcChannel``, and the services see an ordinary client (``net.common.call``).
Requests and responses are the same bytes as on the network, without frames, flow-control windows or sockets.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Final

import trio

from tercet.core.errors import CannotApply, Corruption
from tercet.core.rpc_errors import RpcError, unimplemented
from tercet.core.wire.grpc import parse_timeout
from tercet.net.common.call import Methods, StreamHandler, UnaryHandler, UnaryTask
from tercet.net.common.deadlines import TIMEOUT_HEADER
from tercet.net.common.tasks import ShieldedTasks
from tercet.net.server.traffic.monitor import EMBEDDED, traffic_of
from tercet.net.world import World

from ..client.rpc.channel import Call, GrpcChannel
from ..client.rpc.client import RpcClient
from ..client.rpc.connection import GrpcConnection
from ..client.rpc.connector import Connector, DialSettings
from ..client.rpc.errors import ConnectionLost, NotProcessed, rpc_error

#: Backpressure: a stream's handler waits when this many response bytes are unread.
UNREAD_BYTES_MAX: Final = 1 << 20

Metadata = tuple[tuple[str, str], ...]


class LocalClient(RpcClient):
    """A client bound to one embedded member. It never fails over.

    Args:
        world: The member's host.
        methods: The member's gRPC handlers.
        endpoints: The URLs that name the member in errors.
        has_leader: Returns whether the member knows a leader.
        fail_member: See ``RunningMember.fail``.
        request_timeout: See ``open_client``, which also describes ``login``.
        complete_advice: See ``MemberConfig.complete_advice``. None: error messages stay as they are.
        ping_application: See ``LeaseCalls``.
        certificate_user: The user of a call without a token, as a client certificate would name it, or "".
    """

    def __init__(
        self,
        world: World,
        methods: Methods,
        endpoints: Sequence[str],
        *,
        has_leader: Callable[[], bool],
        fail_member: Callable[[Exception], None],
        request_timeout: float,
        login: tuple[str, str] | None = None,
        certificate_user: str = "",
        complete_advice: Callable[[str], str] | None = None,
        ping_application: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        settings = DialSettings(endpoints, request_timeout)
        super().__init__(lambda _: LocalConnector(world, settings, self._open_local_channel), login)
        world.probe.add_source(self.metrics.samples)  # the member's /metrics includes them
        self.ping_application = ping_application
        self._complete_advice = complete_advice
        self._certificate_user = certificate_user
        self._methods = methods
        self._has_leader = has_leader
        self._fail_member = fail_member

    def complete_advice(self, message: str) -> str:
        """See ``RpcClient``."""
        return message if self._complete_advice is None else self._complete_advice(message)

    def _open_local_channel(self, tasks: ShieldedTasks) -> LocalChannel:
        return LocalChannel(
            self.world, self._methods, tasks, self._has_leader, self.complete_advice, self._fail_member,
            self._certificate_user,
        )  # fmt: skip


class LocalConnector(Connector):
    """A connector that never dials.

    Args:
        open_local_channel: Returns a new channel whose handlers run in the given tasks.
    """

    def __init__(
        self,
        world: World,
        settings: DialSettings,
        open_local_channel: Callable[[ShieldedTasks], LocalChannel],
    ) -> None:
        super().__init__(world, settings, partial(GrpcConnection, world))
        self._open_local_channel = open_local_channel

    async def connection(self) -> GrpcChannel:
        """Return the in-process channel, or a new one if that was retired. Never blocks."""
        if self.latest is None or not self.latest.usable:
            self.latest = self._open_local_channel(self.tasks)
        return self.latest


class LocalChannel(GrpcChannel):
    """A channel that dispatches calls to ``methods``. Their handlers run in ``tasks``.

    Those tasks, and callers of synchronous handlers, belong to the program. So an error that must stop the
    member (``net.connections.handler_errors``) goes to ``fail_member``. Its call stays open until the end of
    the member cancels the program's block, because no other error may overtake ``MemberStopped``.
    """

    is_behind = False  # responses are handed to the caller without buffering
    response_copies = 3  # the client joins the parts, parses them, and extracts the values

    def __init__(
        self,
        world: World,
        methods: Methods,
        tasks: ShieldedTasks,
        has_leader: Callable[[], bool],
        complete_advice: Callable[[str], str],
        fail_member: Callable[[Exception], None],
        certificate_user: str = "",
    ) -> None:
        super().__init__(world.clock)
        self.complete_advice = complete_advice
        self.fail_member = fail_member
        self.certificate_user = certificate_user
        #: Records the unary calls.
        self.traffic = traffic_of(methods)
        self._methods = methods
        self._tasks = tasks
        self._has_leader = has_leader
        self._clock = world.clock

    def lacks_leader(self) -> bool:
        """See ``GrpcChannel``."""
        return not self._has_leader()

    def start(self, path: str, metadata: Metadata = ()) -> Call:
        """Open a call. Its handler starts with the first message."""
        if not self.usable:
            raise NotProcessed("the in-process channel has been retired")
        unary = self._methods.unary.get(path)
        if unary is not None:
            call = UnaryCall(self, path, unary, dict(metadata), self._tasks)
            if TIMEOUT_HEADER in call.metadata:
                call.deadline = self._clock.monotonic() + parse_timeout(call.metadata[TIMEOUT_HEADER])
            return call
        stream = self._methods.stream.get(path)
        if stream is not None:
            return StreamingCall(self, path, stream, dict(metadata), self._tasks)
        # The member has no such method, so return a call that has already failed.
        service, _, method = path[1:].partition("/")
        rejected = UnaryCall(self, path, _noop_handler, {}, self._tasks)
        rejected.finish(unimplemented(service, method))
        return rejected

    def retire(self) -> None:
        """Stop accepting calls. Open calls continue."""
        self.usable = False

    def when_drained(self, callback: Callable[[], None]) -> None:
        """See ``net.common.call.Client``."""
        callback()

    def pump(self, call: Call) -> None:
        """Do nothing: requests are not flow-controlled."""

    def replenish_window(self, call: Call) -> None:
        """Wake a handler that waits for the reader to consume responses."""
        if isinstance(call, StreamingCall):
            call.writable.unpark_all()

    def cancel(self, call: Call) -> None:
        """Cancel a call and its handler."""
        call.finish(ConnectionLost("the call was cancelled"))
        if isinstance(call, StreamingCall | UnaryCall) and call.scope is not None:
            call.scope.cancel()


def _noop_handler(_: object) -> None:
    pass


class UnaryCall(Call):
    """A unary call, shared by the client and the handler (``net.common.call.UnaryCall``)."""

    __slots__ = (
        "_handler", "_started", "_tasks", "client_common_name", "deadline", "message", "metadata", "path",
        "scope",
    )  # fmt: skip

    def __init__(
        self,
        channel: LocalChannel,
        path: str,
        handler: UnaryHandler | UnaryTask,
        metadata: Mapping[str, str],
        tasks: ShieldedTasks,
    ) -> None:
        super().__init__(channel, 0)
        self._handler = handler
        self._tasks = tasks
        self.client_common_name = channel.certificate_user
        self.path = path
        self._started = 0.0  # the monotonic time of ``send``
        self.scope: trio.CancelScope | None = None  # of the handler's task, if it has one
        self.metadata = metadata
        self.message = b""
        self.deadline: float | None = None

    @trio.lowlevel.enable_ki_protection
    def send(self, message: bytes, *, end: bool = False) -> None:
        """Pass the request to its handler, which may respond synchronously. Defers Ctrl-C until then."""
        if self.ended:
            return
        self.message = message
        traffic = self.client.traffic
        if traffic is not None:
            self._started = traffic.now()
        if isinstance(self._handler, UnaryTask):
            self.scope = trio.CancelScope()
            self._tasks.start_soon(self._serve, self._handler, self.scope)
        else:
            try:
                self._handler(self)
            except (Corruption, CannotApply) as error:
                self.client.fail_member(error)

    @trio.lowlevel.enable_ki_protection
    async def _serve(self, handler: UnaryTask, scope: trio.CancelScope) -> None:
        with scope:
            try:
                await handler.run(self)
            except* (Corruption, CannotApply) as errors:
                self.client.fail_member(errors)

    @property
    def client(self) -> LocalChannel:
        """The channel that made the call."""
        assert isinstance(self._channel, LocalChannel)
        return self._channel

    @property
    def responded(self) -> bool:
        """Whether the call has completed or been cancelled."""
        return self.ended

    def reply(self, message: bytes) -> None:
        """Send the response. Does nothing if the call has ended."""
        if not self.ended:
            self._record(len(message))
            self.put(message)
            self.finish(None)

    def reply_in_parts(self, parts: Sequence[bytes]) -> None:
        """Like ``reply``, for a response that is split into parts."""
        self.reply(b"".join(parts))

    def fail(self, code: int, message: str) -> None:
        """Respond with an error."""
        if not self.ended:
            self._record(0)
        self.finish(rpc_error(code, self.client.complete_advice(message)))

    def _record(self, response_bytes: int) -> None:
        traffic = self.client.traffic
        if traffic is not None:
            traffic.record_call(
                self.path, self.metadata, EMBEDDED, self.message, response_bytes, self._started
            )


class StreamingCall(Call):
    """The client side of a streaming call."""

    __slots__ = (
        "_handler",
        "_tasks",
        "arrived",
        "client_common_name",
        "half_closed",
        "inbox",
        "metadata",
        "path",
        "scope",
        "writable",
    )

    def __init__(
        self,
        channel: LocalChannel,
        path: str,
        handler: StreamHandler,
        metadata: Mapping[str, str],
        tasks: ShieldedTasks,
    ) -> None:
        super().__init__(channel, 0)
        self.client_common_name = channel.certificate_user
        self.path = path
        self.metadata = metadata
        self.inbox: deque[bytes] = deque()  # requests that the handler has not read
        self.half_closed = False  # the client has half-closed
        self.arrived = trio.lowlevel.ParkingLot()
        self.writable = trio.lowlevel.ParkingLot()
        self.scope = trio.CancelScope()
        self._handler: StreamHandler | None = handler  # None once it has started
        self._tasks = tasks

    def send(self, message: bytes, *, end: bool = False) -> None:
        """Send a request. ``end`` half-closes the stream after it."""
        self.inbox.append(message)
        self.half_closed = self.half_closed or end
        self.arrived.unpark()
        if self._handler is not None and not self.ended:  # the first request starts the handler
            handler = self._handler
            self._handler = None
            self._tasks.start_soon(self._serve, handler)

    def close_sending(self) -> None:
        """Half-close the stream."""
        self.half_closed = True
        self.arrived.unpark()

    async def sent(self) -> None:
        """Wait until the handler has read all requests, or the call has ended."""
        while self.inbox and not self.ended:
            self._drained = trio.Event()
            await self._drained.wait()

    @trio.lowlevel.enable_ki_protection
    async def _serve(self, handler: StreamHandler) -> None:
        """Run the handler until it returns or the call is cancelled, and end the call with its status."""
        assert isinstance(self._channel, LocalChannel)
        stream = LocalServerStream(self)
        with self.scope:
            try:
                try:
                    await handler(stream)
                except RpcError as error:
                    stream.finish(error.code, error.message)
                else:
                    stream.finish()
            except* (Corruption, CannotApply) as errors:
                self._channel.fail_member(errors)


class LocalServerStream:
    """The handler's side of a streaming call (``net.common.call.StreamCall``)."""

    def __init__(self, call: StreamingCall) -> None:
        self._call = call
        self.client_common_name = call.client_common_name
        self.metadata = call.metadata

    async def receive(self) -> bytes | None:
        """Return the next request, or None after the client has half-closed."""
        call = self._call
        await trio.lowlevel.checkpoint_if_cancelled()
        while not call.inbox:
            if call.half_closed:
                return None
            await call.arrived.park()
        message = call.inbox.popleft()
        if not call.inbox:
            call.notify_drained()
        return message

    async def send(self, *messages: bytes) -> None:
        """Send responses, and wait while too many bytes are unread."""
        call = self._call
        await trio.lowlevel.checkpoint_if_cancelled()
        if call.ended:
            return
        for message in messages:
            call.put(message)
        call.wake()
        if call.abandoned:
            call.cancel()
        while call.unread > UNREAD_BYTES_MAX and not call.ended:
            await call.writable.park()

    def finish(self, code: int = 0, message: str = "") -> None:
        """End the call."""
        self._call.finish(rpc_error(code, message) if code else None)
