"""An HTTP/2 proxy inside the client's process, which injects faults into chosen calls and endpoints.

The client's recovery code runs only if a fault hits one particular call, which the nemesis rarely achieves.
A workload therefore gives its client ``FaultyProxy.world``, and requests a fault just before the call, as
with Toxiproxy or Envoy's fault filter. The proxy uses only ``World``, so it also works with real clusters.

Invariant: the proxy never lies about a request. It reports a request as unprocessed only if it has not
forwarded it. It cannot read TLS connections, where only the faults of endpoints have an effect.

The proxy reports each fault when it takes effect, so that the run's timeline lists it with the nemesis's.
"""

from __future__ import annotations

import dataclasses
import math
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from enum import Enum, auto
from random import Random
from typing import Final, cast

import trio

from tercet.core import rpc_errors
from tercet.core.wire.http2.frames import (
    PREFACE,
    ErrorCode,
    FrameType,
    goaway_frame,
    reset_frame,
    window_frame,
)
from tercet.core.wire.http2.hpack import HeaderDecoder
from tercet.net.connections.channel import Channel, until_error
from tercet.net.world import Connection, Network, ReceiveLoop, World

from .http2_variants import (
    PROXY_PING,
    Frame,
    ambiguous_ending,
    protocol_violation,
    reframed,
    split_frames,
    status_frame,
)

_ALL_ENDPOINTS: Final = ""
_PENDING_BYTES_MAX: Final = 64 << 20
_REFRAMED_FRACTION: Final = 0.3  # of the connections
#: The fraction of responses that ``losses_left`` applies to. The recipes make decisions in transactions.
_LOSS_RATE: Final = 0.08
_LOSS_RATES: Final = {"Txn": 0.25, "Call": 0.15, "CallMany": 0.3, "Subscription": 0.25, "Events": 0.15}
#: The fraction of requests that ``losses_left`` applies to instead, as ``CallFault.LATE``.
_LATE_RATES: Final = {"Txn": 0.15, "Put": 0.15, "DeleteRange": 0.3, "Call": 0.1, "CallMany": 0.15}
_LATE_SECONDS: Final = (0.3, 0.6, 1.5)  # enough for a retry, and for other clients to react to it


class CallFault(Enum):
    """What happens to one call."""

    REFUSE = auto()  # RST_STREAM with REFUSED_STREAM, instead of forwarding the request
    GO_AWAY = auto()  # a GOAWAY that excludes the stream, instead of forwarding the request
    REJECT = auto()  # etcd's "too many requests", instead of forwarding the request
    DRAIN = auto()  # a GOAWAY that includes the stream, and then the response
    CLOSE = auto()  # the connection closes instead of the response
    DRAIN_AND_CLOSE = auto()  # the same, after a GOAWAY that includes the stream
    TRUNCATE = auto()  # the connection closes after the first message of the response
    FAIL = auto()  # a reset or a status that leaves the outcome open, instead of the response
    TIME_OUT = auto()  # etcd's "request timed out", instead of the response
    GARBLE = auto()  # a violation of HTTP/2, instead of the response
    STALL = auto()  # the connection stays open, but carries neither the response nor anything else
    OUTAGE = auto()  # like CLOSE, and all endpoints refuse connections
    LATE = auto()  # the connection closes, and the request reaches the member only after its retry


#: The faults after which a client can send any request again.
BEFORE_REQUEST: Final = (CallFault.REFUSE, CallFault.GO_AWAY)
#: The faults that immediately end a call whose request the member has processed.
AFTER_REQUEST: Final = (
    CallFault.CLOSE, CallFault.DRAIN_AND_CLOSE, CallFault.TRUNCATE, CallFault.FAIL, CallFault.TIME_OUT,
    CallFault.GARBLE,
)  # fmt: skip


#: What each fault does to a call of the method ``{}``, for reports.
_CALL_FAULT_TEXTS: Final = {
    CallFault.REFUSE: "rejects the stream of {}, and does not forward it",
    CallFault.GO_AWAY: "responds to {} with GOAWAY, and does not forward it",
    CallFault.REJECT: 'rejects {} with "too many requests", and does not forward it',
    CallFault.DRAIN: "sends GOAWAY before the response to {}",
    CallFault.CLOSE: "drops the response to {}, and closes the connection",
    CallFault.DRAIN_AND_CLOSE: "drops the response to {}, sends GOAWAY, and closes the connection",
    CallFault.TRUNCATE: "truncates the response to {}, and closes the connection",
    CallFault.FAIL: "replaces the response to {} with a reset or an error",
    CallFault.TIME_OUT: 'replaces the response to {} with "request timed out"',
    CallFault.GARBLE: "replaces the response to {} with invalid HTTP/2",
    CallFault.STALL: "drops the response to {}, and stalls the connection",
    CallFault.OUTAGE: "drops the response to {}, and rejects all connections",
    CallFault.LATE: "closes the connection, and forwards {} later",
}


class EndpointFault(Enum):
    """How an endpoint fails."""

    DOWN = auto()  # its connections close, and it refuses new ones
    UNREACHABLE = auto()  # its connections stall, and so does dialing it
    FROZEN = auto()  # it accepts connections, but all of them stall
    CLOSING = auto()  # it accepts connections, but closes all of them
    NO_LEADER = auto()  # it rejects every call with etcd's "no leader"


@asynccontextmanager
async def open_proxy(
    world: World, rng: Random, report_fault: Callable[[str], None]
) -> AsyncIterator[FaultyProxy]:
    """Run a proxy during the body, whose exception propagates without an exception group.

    Args:
        report_fault: ``ClientContext.report_fault``.
    """
    # The nursery is entered by hand, because ``async with`` would wrap the body's exception in a group.
    manager = trio.open_nursery()
    nursery = await manager.__aenter__()
    try:
        yield FaultyProxy(world, rng, nursery, report_fault)
    finally:
        nursery.cancel_scope.cancel()
        await manager.__aexit__(None, None, None)


class FaultyProxy:
    """Forwards the connections that are opened through ``world``. Create it with ``open_proxy``.

    A method is the last part of a gRPC path, such as "Put". An endpoint is ``host:port``.
    """

    def __init__(
        self,
        world: World,
        rng: Random,
        nursery: trio.Nursery,
        report_fault: Callable[[str], None],
    ) -> None:
        """Start without faults. ``nursery`` runs the connections; see ``open_proxy`` for the rest."""
        #: The host as the client sees it. Its network can only ``connect``, and it has no variables.
        self.world = dataclasses.replace(world, net=cast("Network", self), environment={})
        self.rng = rng  # chooses the form of each fault
        self.dialed: list[str] = []  # the endpoint of every attempt to connect
        self.calls: Counter[str] = Counter()  # the calls that the client has started, by method
        #: When the last call of each method was forwarded, on the client's monotonic clock.
        self.forwarded_at: dict[str, float] = {}
        #: Bytes to find in the responses of watches, and a replacement of the same length; None: no change.
        self.replacement: tuple[bytes, bytes] | None = None
        self.replaced = 0  # the frames that ``replacement`` has changed
        #: The fraction of new connections whose responses are split, padded and mixed with other frames.
        self.reframed_fraction = _REFRAMED_FRACTION
        #: The number of random responses that may still be lost with their connections. Some are ``LATE``.
        self.losses_left = 0
        #: The next response of this method is dropped, and its connection stays open; "": none. Its trailers
        #: are dropped too, so the member must not use HPACK's dynamic table. Tercet does not, but etcd does.
        self.ignored_method = ""
        self.keeps_ignoring = False  # the later responses of that method are dropped too
        self.on_call: Callable[[], None] = lambda: None  # called for each call that the client starts
        self.requests: list[bytearray] = []  # the body of each call so far, forwarded or not
        self._report_fault = report_fault  # receives a description of each fault
        self._delays_watches = False  # see ``delaying_watches``
        self._delays_responses = False  # see ``delaying_responses``
        self._outage: trio.Event | None = None  # set at the end of ``offline``; None: online
        self._net = world.net  # reaches the members
        self._nursery = nursery  # runs the links
        self._links: list[_Link] = []  # the open connections
        self._methods: Sequence[str] = ()  # the calls that ``_call_faults`` apply to
        self._call_faults: deque[CallFault] = deque()  # for the next of these calls, one each
        self._endpoint_faults: dict[str, EndpointFault] = {}  # by endpoint, or ``_ALL_ENDPOINTS``

    @contextmanager
    def failing_calls(self, methods: Sequence[str], faults: Sequence[CallFault]) -> Iterator[None]:
        """Inject one fault into each of the body's first calls of these methods. End an outage at exit."""
        self._methods = methods
        self._call_faults = deque(faults)
        try:
            yield
        finally:
            self._call_faults.clear()
            if CallFault.OUTAGE in faults:
                self._endpoint_faults.pop(_ALL_ENDPOINTS, None)

    @contextmanager
    def failing_endpoint(self, fault: EndpointFault, endpoint: str = "") -> Iterator[None]:
        """Let one endpoint fail during the body; "": all. Its stalled connections close at exit."""
        state = fault.name.lower().replace("_", " ")
        self._report_fault(f"makes {endpoint or 'every endpoint'} fail: {state}")
        self._fail_endpoint(fault, endpoint)
        try:
            yield
        finally:
            self._endpoint_faults.pop(endpoint, None)
            for link in self._links_to(endpoint):
                if link.is_stalled:
                    link.hang_up()

    @contextmanager
    def offline(self) -> Iterator[None]:
        """Close all connections, also that of a dial in progress. A later dial waits for the body's end."""
        outage = trio.Event()
        self._outage = outage
        self._report_fault("closes all connections, and delays new ones")
        self._hang_up_all()
        try:
            yield
        finally:
            self._outage = None
            outage.set()

    @contextmanager
    def delaying_watches(self) -> Iterator[None]:
        """Delay new watches until the body ends, so that its changes fall between a read and its watch.

        The later requests of a connection wait behind its watch.
        """
        self._delays_watches = True
        try:
            yield
        finally:
            self._delays_watches = False
            for link in self._links_to(_ALL_ENDPOINTS):
                link.resume()

    @contextmanager
    def delaying_responses(self) -> Iterator[None]:
        """Delay all data from the members until the body ends. Requests still reach them."""
        self._report_fault("delays all responses")
        self._delays_responses = True
        try:
            yield
        finally:
            self._delays_responses = False
            for link in self._links_to(_ALL_ENDPOINTS):
                link.wake_client()

    @property
    def is_idle(self) -> bool:
        """Whether every forwarded call has ended."""
        return all(link.is_idle for link in self._links)

    @property
    def is_sending(self) -> bool:
        """Whether an item of ``requests`` can still grow: a stream, or a request that waits for credit."""
        return any(link.unfinished for link in self._links)

    def close_connections(self) -> None:
        """Close all connections."""
        if self._links:
            self._report_fault("closes all connections")
        self._hang_up_all()

    def _hang_up_all(self) -> None:
        for link in self._links_to(_ALL_ENDPOINTS):
            link.hang_up()

    def stall_connections(self) -> None:
        """Make all connections half-open: they carry nothing, and the client is not notified."""
        if self._links:
            self._report_fault("stalls all connections")
        for link in self._links:
            link.is_stalled = True

    def end_streams(self) -> None:
        """End all open calls with a reset or an error status, and keep their connections."""
        if not self.is_idle:
            self._report_fault("ends all open calls with a reset or an error")
        for link in self._links:
            link.end_streams()

    @property
    def current_endpoint(self) -> str:
        """The endpoint of the newest open connection, or else of the last attempt to connect.

        They differ if a slow attempt has succeeded after the client had begun another one.
        """
        return self._links[-1].remote if self._links else self.dialed[-1]

    async def connect(
        self, host: str, port: int, *, first_address: int = 0, timeout: float = math.inf
    ) -> Connection:
        """See ``Network.connect``."""
        endpoint = f"{host}:{port}"
        self.dialed.append(endpoint)
        if self._outage is not None:
            await self._outage.wait()
        if self._fault_of(endpoint) is EndpointFault.UNREACHABLE:
            await trio.sleep_forever()
        if self._fault_of(endpoint) is EndpointFault.DOWN:
            await trio.lowlevel.checkpoint()
            raise ConnectionRefusedError(f"{endpoint} is down")
        connection = await self._net.connect(host, port, first_address=first_address, timeout=timeout)
        link = _Link(self, endpoint, connection)
        self._links.append(link)
        self._nursery.start_soon(link.run)
        link.apply(self._fault_of(endpoint))
        if self._outage is not None:  # it has begun during the dial
            link.hang_up()
        return link

    def _fail_endpoint(self, fault: EndpointFault, endpoint: str) -> None:
        self._endpoint_faults[endpoint] = fault
        for link in self._links_to(endpoint):
            link.apply(fault)

    def _links_to(self, endpoint: str) -> list[_Link]:
        return [link for link in self._links if endpoint in (_ALL_ENDPOINTS, link.remote)]

    def _fault_of(self, endpoint: str) -> EndpointFault | None:
        return self._endpoint_faults.get(endpoint) or self._endpoint_faults.get(_ALL_ENDPOINTS)

    def _count_call_and_take_fault(self, method: str) -> CallFault | None:
        self.calls[method] += 1
        self.on_call()
        if self._call_faults and method in self._methods:
            return self._call_faults.popleft()
        if self.losses_left and self.rng.random() < _LATE_RATES.get(method, 0):
            self.losses_left -= 1
            return CallFault.LATE
        return None


class _Link(ReceiveLoop):
    """One proxied connection. It is the client's ``Connection``, and owns the one to the member."""

    def __init__(self, proxy: FaultyProxy, endpoint: str, upstream: Connection) -> None:
        """Wrap an open connection to the member at ``endpoint``. ``run`` then exchanges its data."""
        self.remote = endpoint  # as in ``Connection``
        self.is_stalled = False  # discard everything, in both directions
        self.unfinished: dict[int, bytearray] = {}  # the requests that the client has not ended, by stream
        self._proxy = proxy  # has the faults
        self._upstream = Channel(upstream, _PENDING_BYTES_MAX)  # to the member
        self._scope = trio.CancelScope()  # of ``run``
        self._is_http2: bool | None = None  # None: the client has sent nothing yet
        self._reframes = proxy.rng.random() < proxy.reframed_fraction  # see ``http2_variants.reframed``
        self._decoder = HeaderDecoder()  # of the client's headers
        self._partial_request_frame = b""
        self._partial_response_frame = b""
        self._to_client = bytearray()  # not yet received
        self._readable = trio.Event()  # ``_to_client`` has grown, or the connection has ended
        self._has_ended = False  # the client receives EOF after ``_to_client``
        self._is_closed = False  # by the client
        self._is_going_away = False  # a GOAWAY has excluded all later streams
        self._open_methods: dict[int, str] = {}  # of the forwarded streams that have not ended
        self._withheld_streams: set[int] = set()  # the streams that were not forwarded
        self._stream_faults: dict[int, CallFault] = {}  # by stream, until the response arrives
        self._ignored_streams: set[int] = set()  # the streams whose responses are dropped
        self._delayed_requests: bytes | None = None  # they wait for ``resume``; None: no delay

    @property
    def is_idle(self) -> bool:
        """Whether every forwarded call has ended."""
        return not self._open_methods

    async def run(self) -> None:
        """Exchange data with the member until the connection ends."""
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(until_error, self._upstream.write_pending, self._scope)
                    with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                        await self._upstream.connection.receive_each(self._on_member_data)
                    self._scope.cancel()
        finally:
            self._upstream.connection.close()
            if not self.is_stalled:  # the client of a stalled connection must not learn of its end
                self.hang_up()

    def apply(self, fault: EndpointFault | None) -> None:
        """Apply the fault of this connection's endpoint."""
        if fault in (EndpointFault.DOWN, EndpointFault.CLOSING):
            self.hang_up()
        elif fault in (EndpointFault.UNREACHABLE, EndpointFault.FROZEN):
            self.is_stalled = True

    def hang_up(self) -> None:
        """Close the connection from the proxy's side."""
        if not self._has_ended:
            self._scope.cancel()
            self._disconnect_client()

    def _disconnect_client(self) -> None:
        self._has_ended = True
        self._proxy._links.remove(self)
        self._readable.set()

    async def _forward_late(self) -> None:
        """Disconnect the client, and forward its delayed requests when it has had time to retry them."""
        if self._has_ended:
            return
        self._disconnect_client()
        clock = self._proxy.world.clock
        await clock.sleep(self._proxy.rng.choice(_LATE_SECONDS))
        self.resume()
        await clock.sleep(max(_LATE_SECONDS))  # a member cancels the calls of a closed connection
        self._scope.cancel()

    def resume(self) -> None:
        """Forward the delayed requests."""
        delayed = self._delayed_requests
        self._delayed_requests = None
        if delayed:
            self._forward_requests(delayed)

    def wake_client(self) -> None:
        """Let the client receive the delayed responses."""
        self._readable.set()

    def end_streams(self) -> None:
        """See ``FaultyProxy.end_streams``."""
        for stream in list(self._open_methods):
            self._end_stream(stream, ambiguous_ending(self._proxy.rng, stream))

    # -- the client's side ------------------------------------------------------------------------

    def try_send(self, data: bytes) -> int:
        """As in ``Connection``. Accepts everything."""
        if self._is_closed:
            raise trio.ClosedResourceError
        if not (self.is_stalled or self._has_ended):
            self._forward_requests(self._filter_requests(data))
        return len(data)

    async def send_all(self, data: bytes) -> None:
        """As in ``Connection``."""
        self.try_send(data)
        await trio.lowlevel.checkpoint()

    async def receive(self, max_bytes: int) -> bytes:
        """As in ``Connection``."""
        while not self._has_ended and (not self._to_client or self._proxy._delays_responses):
            self._readable = trio.Event()
            await self._readable.wait()
        if self._is_closed:
            raise trio.ClosedResourceError
        if self._reframes and self._to_client:  # also split the frames at random bytes
            max_bytes = min(max_bytes, self._proxy.rng.randint(1, 2 * len(self._to_client)))
        data = bytes(self._to_client[:max_bytes])
        del self._to_client[:max_bytes]
        return data

    def close_sending(self) -> None:
        """As in ``Connection``."""
        self._upstream.connection.close_sending()

    def close(self) -> None:
        """As in ``Connection``."""
        self._is_closed = True
        self.hang_up()

    def _deliver(self, data: bytes) -> None:
        if not (self.is_stalled or self._has_ended):
            self._to_client += data
            self._readable.set()

    # -- requests ---------------------------------------------------------------------------------

    def _forward_requests(self, data: bytes) -> None:
        if self._delayed_requests is not None:
            self._delayed_requests += data
        elif data and not self._upstream.send(data):
            self.hang_up()

    def _filter_requests(self, data: bytes) -> bytes:
        """Return the part of the client's data that the member receives."""
        forwarded = []
        if self._is_http2 is None:  # the first bytes reveal the protocol
            self._is_http2 = data.startswith(PREFACE)
            if self._is_http2:
                forwarded.append(PREFACE)
                data = data.removeprefix(PREFACE)
        if not self._is_http2:
            return data
        frames, self._partial_request_frame = split_frames(self._partial_request_frame + data)
        for frame in frames:
            self._track_request_frame(frame)
            acknowledges_own_ping = frame.kind == FrameType.PING and frame.payload == PROXY_PING
            if frame.stream in self._withheld_streams:
                if frame.kind == FrameType.DATA and frame.payload:  # return its credit, as the member would
                    self._deliver(window_frame(0, len(frame.payload)))
            elif not acknowledges_own_ping:
                forwarded.append(frame.encode())
        return b"".join(forwarded)

    def _track_request_frame(self, frame: Frame) -> None:
        """Update the state of the call to which a frame from the client belongs."""
        if frame.kind == FrameType.HEADERS:
            self._begin_call(frame)
        elif frame.kind == FrameType.DATA and frame.stream in self.unfinished:
            self.unfinished[frame.stream] += frame.payload
        elif frame.kind == FrameType.RST_STREAM:
            self._open_methods.pop(frame.stream, None)
            self._stream_faults.pop(frame.stream, None)
        if frame.ends_stream:
            self.unfinished.pop(frame.stream, None)

    def _begin_call(self, headers: Frame) -> None:
        """Count a call that the client starts, and choose its fault: reject it now, or forward it."""
        proxy = self._proxy
        stream = headers.stream
        path = dict(self._decoder.decode(headers.payload))[b":path"]
        method = path.decode().rpartition("/")[2]
        self.unfinished[stream] = bytearray()
        proxy.requests.append(self.unfinished[stream])
        fault = proxy._count_call_and_take_fault(method)
        if proxy._fault_of(self.remote) is EndpointFault.NO_LEADER:
            self._withhold(stream, status_frame(stream, rpc_errors.NO_LEADER))
        elif fault is CallFault.REJECT:
            self._report(fault, method)
            self._withhold(stream, status_frame(stream, rpc_errors.TOO_MANY_REQUESTS))
        elif fault is CallFault.REFUSE:
            self._report(fault, method)
            self._withhold(stream, reset_frame(stream, ErrorCode.REFUSED_STREAM))
        elif fault is CallFault.GO_AWAY or self._is_going_away:
            # The client may start more calls before it reads the GOAWAY, which covers them too.
            self._is_going_away = True
            self._report(CallFault.GO_AWAY, method)
            last_forwarded_stream = max(self._open_methods, default=0)
            self._withhold(stream, goaway_frame(last_forwarded_stream, ErrorCode.NO_ERROR))
        else:
            self._open_methods[stream] = method
            proxy.forwarded_at[method] = proxy.world.clock.monotonic()
            if fault is CallFault.LATE:
                self._report(fault, method)
                self._delayed_requests = self._delayed_requests or b""
                proxy._nursery.start_soon(self._forward_late)
            elif fault is not None:
                self._stream_faults[stream] = fault
            if method == "Watch" and proxy._delays_watches and self._delayed_requests is None:
                proxy._report_fault("delays Watch and the later requests of its connection")
                self._delayed_requests = b""

    def _report(self, fault: CallFault, method: str) -> None:
        self._proxy._report_fault(_CALL_FAULT_TEXTS[fault].format(method))

    def _withhold(self, stream: int, response: bytes) -> None:
        """Respond to a call in place of the member, which receives none of its frames."""
        self._withheld_streams.add(stream)
        self._deliver(response)

    # -- responses --------------------------------------------------------------------------------

    def _on_member_data(self, data: bytes) -> bool:
        """Pass the member's frames to the client, with their faults. Return True, to keep receiving."""
        if not self._is_http2:
            self._deliver(data)
            return True
        frames, self._partial_response_frame = split_frames(self._partial_response_frame + data)
        for frame in frames:
            if self.is_stalled or self._has_ended:
                break
            if not self._drop_response(frame):
                self._forward_response(frame)
        return True

    def _drop_response(self, frame: Frame) -> bool:
        """Decide whether the client loses a frame of a response, and return True if it does.

        A response to the proxy's ``ignored_method`` is lost silently, with all later frames of its stream.
        While the proxy has ``losses_left``, any other response may be lost together with its connection.
        """
        proxy = self._proxy
        is_data = frame.kind == FrameType.DATA
        if is_data and frame.stream in self._open_methods and frame.stream not in self._ignored_streams:
            method = self._open_methods[frame.stream]
            if method == proxy.ignored_method:
                if not proxy.keeps_ignoring:
                    proxy.ignored_method = ""
                proxy._report_fault(f"drops the response to {method}, and keeps the connection open")
                self._ignored_streams.add(frame.stream)
            elif proxy.losses_left and proxy.rng.random() < _LOSS_RATES.get(method, _LOSS_RATE):
                proxy.losses_left -= 1
                self._report(CallFault.CLOSE, method)
                self.hang_up()
                return True
        if frame.stream not in self._ignored_streams:
            return False
        if is_data and frame.payload:  # the client cannot return the credit for data that it never sees
            self._forward_requests(window_frame(0, len(frame.payload)))
        return True

    def _forward_response(self, frame: Frame) -> None:
        """Deliver one frame. If it begins the response of a call with a fault, inject that fault first."""
        fault = None
        if frame.ends_stream or frame.kind == FrameType.DATA:  # a member may send the headers in advance
            fault = self._stream_faults.pop(frame.stream, None)
        if fault is CallFault.TRUNCATE and frame.kind == FrameType.DATA:
            self._deliver(_first_message_of(frame).encode())
        if fault is not None:
            self._report(fault, self._open_methods.get(frame.stream, "a call"))
            self._inject(fault, frame.stream)
        if frame.kind == FrameType.DATA and self._open_methods.get(frame.stream) == "Watch":
            frame = self._apply_replacement(frame)
        if frame.ends_stream:
            self._open_methods.pop(frame.stream, None)
        # Deliver the frame even if a fault has ended its stream, because it counts for HPACK and flow
        # control. After a fault that has closed or stalled the connection, ``_deliver`` discards it.
        self._deliver(reframed(self._proxy.rng, frame) if self._reframes else frame.encode())

    def _apply_replacement(self, frame: Frame) -> Frame:
        """Return a DATA frame of a watch with the proxy's ``replacement`` applied, if there is one."""
        proxy = self._proxy
        if not proxy.replacement:
            return frame
        changed = frame._replace(payload=frame.payload.replace(*proxy.replacement))
        if changed != frame:
            proxy.replaced += 1
            proxy._report_fault("changes a response to Watch")
        return changed

    def _inject(self, fault: CallFault, stream: int) -> None:
        """Inject a fault at the start of a response."""
        if fault in (CallFault.DRAIN, CallFault.DRAIN_AND_CLOSE):
            self._is_going_away = True
            last_stream = max(self._open_methods)
            self._deliver(goaway_frame(last_stream, ErrorCode.NO_ERROR))
        if fault is CallFault.FAIL:
            self._end_stream(stream, ambiguous_ending(self._proxy.rng, stream))
        elif fault is CallFault.TIME_OUT:
            self._end_stream(stream, status_frame(stream, rpc_errors.TIMEOUT))
        elif fault is CallFault.GARBLE:
            self._deliver(protocol_violation(self._proxy.rng, stream))
            self.is_stalled = True  # the client must close the connection
        elif fault is CallFault.STALL:
            self.is_stalled = True
        elif fault is CallFault.OUTAGE:
            self._proxy._fail_endpoint(EndpointFault.DOWN, _ALL_ENDPOINTS)
        elif fault is not CallFault.DRAIN:  # CLOSE, DRAIN_AND_CLOSE or TRUNCATE
            self.hang_up()

    def _end_stream(self, stream: int, ending: bytes) -> None:
        """Fail a call for the client with these frames, and cancel it on the member."""
        del self._open_methods[stream]
        self._stream_faults.pop(stream, None)
        self._deliver(ending)
        self._upstream.send(reset_frame(stream, ErrorCode.CANCEL))


def _first_message_of(frame: Frame) -> Frame:
    """Return a DATA frame that ends after its first gRPC message, and does not end its stream."""
    # A gRPC message begins with a flag byte and its length in 4 bytes.
    message_bytes = 5 + int.from_bytes(frame.payload[1:5], "big")
    return Frame(FrameType.DATA, 0, frame.stream, frame.payload[:message_bytes])
