"""A gRPC proxy that records a client's requests to one simulated member, and disturbs chosen ones.

The client reaches it under any host name, by default "a", "b" and "c". A test can thus put an error or a
delay at an exact attempt, and see where and when the client makes the next one.
"""

from __future__ import annotations

import dataclasses
import inspect
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any, NamedTuple, cast
from urllib.parse import quote

import pytest
import trio
from google.protobuf.message import Message

from tercet.core.rpc_errors import TIMEOUT, RpcError
from tercet.core.wire.grpc import parse_timeout
from tercet.core.wire.http2 import frames
from tercet.core.wire.http2.frames import FRAME, ErrorCode, Flag, FrameType, Setting
from tercet.core.wire.http2.hpack import HeaderDecoder, encode_plain
from tercet.net.client.rpc.channel import Call, GrpcChannel
from tercet.net.client.rpc.client import RpcClient, open_client
from tercet.net.client.rpc.response import framed
from tercet.net.world import Network, ReceiveLoop, World
from tercet.sim.simulation import Simulation

from tests.support.simulated_cluster import run_checked

#: Covers a few round trips to the member, and the first pause before a retry.
TOLERANCE_SECONDS = 0.08
_CHEAP_MEMBER = {"heartbeat_interval_ms": 400, "election_timeout_ms": 2000, "bcrypt_cost": 4}
_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"


class Request:
    """One stream of the client. Each of its messages must fit into a frame."""

    def __init__(self, link: Link, stream_id: int, headers: list[tuple[str, str]]) -> None:
        self.link = link
        self.path = dict(headers)[":path"]
        self.method = self.path.rpartition("/")[2]
        self.metadata = tuple(
            (name, value) for name, value in headers if name[0] != ":" and name not in ("te", "content-type")
        )
        self.sent_at = trio.current_time()
        self.messages: list[bytes] = []
        self.is_half_closed = False
        self.scope = trio.CancelScope()  # cancelled when either side ends the stream
        self.upstream: Call | None = None
        self._stream_id = stream_id
        self._has_sent_headers = False

    @property
    def timeout(self) -> float:
        """The seconds that the request announces."""
        [text] = (value for name, value in self.metadata if name == "grpc-timeout")
        return parse_timeout(text)

    async def forward(self, on_response: Callable[[bytes], object]) -> RpcError | None:
        """Send the request to the member, and return its status."""
        self.upstream = call = self.link.proxy.upstream.start(self.path, self.metadata)
        try:
            for message in self.messages:
                call.send(message, end=self.is_half_closed)
            while (response := await call.receive()) is not None:
                on_response(response)
        except RpcError as error:
            return error
        finally:
            call.cancel()
        return None

    def respond(self, message: bytes | Message) -> None:
        if not self._has_sent_headers:
            self._send_headers([], 0)
        data = message if isinstance(message, bytes) else message.SerializeToString()
        self.link.send_frame(FrameType.DATA, 0, self._stream_id, framed(data))

    def end(self, error: RpcError | None = None) -> None:
        fields = [(b"grpc-status", b"0")]
        if error is not None:
            fields = [(b"grpc-status", b"%d" % error.code), (b"grpc-message", quote(error.message).encode())]
        self._send_headers(fields, Flag.END_STREAM)
        self.scope.cancel()

    def reset(self, code: ErrorCode) -> None:
        self.link.send(frames.reset_frame(self._stream_id, code))
        self.scope.cancel()

    def _send_headers(self, fields: list[tuple[bytes, bytes]], flags: int) -> None:
        if not self._has_sent_headers:
            fields = [(b":status", b"200"), (b"content-type", b"application/grpc"), *fields]
        self._has_sent_headers = True
        self.link.send_frame(
            FrameType.HEADERS, flags | Flag.END_HEADERS, self._stream_id, encode_plain(fields)
        )


#: Handles a request. An error ends it before it reaches the member.
Fault = RpcError | Callable[[Request], Awaitable[None]]


async def _apply(fault: Fault, request: Request) -> None:
    if isinstance(fault, RpcError):
        request.end(fault)
    else:
        await fault(request)


async def forward(request: Request) -> None:
    request.end(await request.forward(request.respond))


async def hang(request: Request) -> None:
    await trio.sleep_forever()


async def refuse(request: Request) -> None:
    request.reset(ErrorCode.REFUSED_STREAM)


async def disconnect(request: Request) -> None:
    request.link.close()


async def end_without_response(request: Request) -> None:
    request.end()


async def lose_response(request: Request) -> None:
    await request.forward(lambda response: None)
    request.end(TIMEOUT)


def after(seconds: float, fault: Fault = forward) -> Fault:
    async def handle(request: Request) -> None:
        await trio.sleep(seconds)
        await _apply(fault, request)

    return handle


def overwrite(fields: Message) -> Fault:
    """Merge ``fields`` into each of the member's responses."""

    async def handle(request: Request) -> None:
        suffix = fields.SerializeToString()
        request.end(await request.forward(lambda response: request.respond(response + suffix)))

    return handle


def respond(*messages: Message) -> Fault:
    """Send ``messages`` in the place of the member. A stream, such as a watch, then stays open."""

    async def handle(request: Request) -> None:
        for message in messages:
            request.respond(message)
        if request.is_half_closed:
            request.end()

    return handle


class Link(ReceiveLoop):
    """The client's ``Connection`` to the proxy. It has no latency."""

    def __init__(self, proxy: Proxy, host: str) -> None:
        self.proxy = proxy
        self.remote = host
        self.is_open = True
        self._silent_until = 0.0
        self._requests: dict[int, Request] = {}
        self._decoder = HeaderDecoder()
        self._output = b""
        self._changed = trio.Event()
        self.send(frames.settings_frame(()) + frames.window_frame(0, 1 << 30))

    def limit_streams(self, count: int) -> None:
        self.send(frames.settings_frame(((Setting.MAX_CONCURRENT_STREAMS, count),)))

    def silence(self, seconds: float) -> None:
        """Hold back all frames for the client, including the responses to PINGs."""
        self._silent_until = trio.current_time() + seconds

    def send(self, data: bytes) -> None:
        self._output += data
        self._changed.set()

    def send_frame(self, kind: int, flags: int, stream_id: int, body: bytes) -> None:
        self.send(FRAME.pack(*divmod(len(body), 256), kind, flags, stream_id) + body)

    async def receive(self, max_bytes: int) -> bytes:
        while self.is_open and not self._output:
            self._changed = trio.Event()
            await self._changed.wait()
        await trio.sleep(max(0.0, self._silent_until - trio.current_time()))
        data = self._output
        self._output = b""
        return data

    def try_send(self, data: bytes) -> int:
        rest = data.removeprefix(_PREFACE)
        while rest and self.is_open:
            high, low, kind, flags, stream_id = FRAME.unpack_from(rest)
            end = FRAME.size + high * 256 + low
            self._on_frame(kind, flags, stream_id, rest[FRAME.size : end])
            rest = rest[end:]
        return len(data)

    def _on_frame(self, kind: int, flags: int, stream_id: int, body: bytes) -> None:
        if kind == FrameType.PING:
            self.send_frame(kind, Flag.ACK, 0, body)
        elif kind == FrameType.RST_STREAM:
            self._requests[stream_id].scope.cancel()
        elif kind == FrameType.HEADERS:
            headers = [(name.decode(), value.decode()) for name, value in self._decoder.decode(body)]
            self._requests[stream_id] = Request(self, stream_id, headers)
        elif kind == FrameType.DATA:
            request = self._requests[stream_id]
            message = body[len(framed(b"")) :]
            request.messages.append(message)
            request.is_half_closed = bool(flags & Flag.END_STREAM)
            if len(request.messages) == 1:
                self.proxy.handle(request)
            elif request.upstream is not None:
                request.upstream.send(message)

    def close(self) -> None:
        self.is_open = False
        self._changed.set()
        for request in self._requests.values():
            request.scope.cancel()


class Dial(NamedTuple):
    host: str
    first_address: int
    started_at: float


class Proxy:
    """The client's ``Network``. Hosts have one letter, so a string such as "aab" is a list of them."""

    def __init__(self, direct: RpcClient, upstream: GrpcChannel, nursery: trio.Nursery) -> None:
        self.direct = direct  # a client that bypasses the proxy
        self.upstream = upstream
        self.nursery = nursery  # cancelled at the end of the test
        self.world = dataclasses.replace(direct.world, net=cast("Network", self))
        self.down = ""  # the hosts that refuse connections
        self.dial_seconds: dict[str, float] = {}
        self.on_connect: Callable[[Link], object] = lambda link: None
        self.dials: list[Dial] = []
        self.running_dials = 0
        self.links: list[Link] = []
        self.requests: defaultdict[str, list[Request]] = defaultdict(list)  # by method
        self._next_faults: defaultdict[str, deque[Fault]] = defaultdict(deque)
        self._lasting_faults: dict[tuple[str, str], Fault] = {}

    def client(self, hosts: str = "abc", **options: Any) -> RpcClient:
        """Return a new client with the ``options`` of ``open_client``. Forget all faults and records."""
        for collection in (self.dials, self.links, self.requests, self._next_faults, self._lasting_faults):
            collection.clear()
        return open_client(self.world, urls(hosts), **options)

    def inject(self, method: str, *faults: Fault) -> None:
        """Handle the next requests of a method, such as "Put", with one of ``faults`` each."""
        self._next_faults[method].extend(faults)

    def always(self, method: str, fault: Fault, hosts: str = "abc") -> None:
        """Handle the requests for which ``inject`` has no fault left."""
        for host in hosts:
            self._lasting_faults[method, host] = fault

    def hosts(self, method: str) -> str:
        """Return the host of each request so far."""
        return "".join(request.link.remote for request in self.requests[method])

    def times(self, method: str) -> list[float]:
        """Return the seconds from the first request to each one."""
        requests = self.requests[method]
        return [request.sent_at - requests[0].sent_at for request in requests]

    def open_methods(self) -> list[str]:
        """Return the method of each stream that has not ended."""
        requests = (request for group in self.requests.values() for request in group)
        return sorted(request.method for request in requests if not request.scope.cancel_called)

    def connected_hosts(self) -> str:
        return "".join(link.remote for link in self.links if link.is_open)

    async def next_host(self, client: RpcClient) -> str:
        """Make a call, and return the host that has served it."""
        await client.leases()
        return self.hosts("LeaseLeases")[-1]

    def handle(self, request: Request) -> None:
        self.requests[request.method].append(request)
        fault = self._lasting_faults.get((request.method, request.link.remote), forward)
        if self._next_faults[request.method]:
            fault = self._next_faults[request.method].popleft()

        async def run() -> None:
            with request.scope:
                await _apply(fault, request)

        self.nursery.start_soon(run)

    async def connect(self, host: str, port: int, *, first_address: int, timeout: float) -> Link:
        self.dials.append(Dial(host, first_address, trio.current_time()))
        self.running_dials += 1
        try:
            await trio.sleep(self.dial_seconds.get(host, 0))
        finally:
            self.running_dials -= 1
        if host in self.down:
            raise ConnectionRefusedError(f"{host} is down")
        link = Link(self, host)
        self.links.append(link)
        self.on_connect(link)
        return link


def urls(hosts: str) -> tuple[str, ...]:
    return tuple(f"http://{host}:2379" for host in hosts)


def proxied(**options: Any) -> Callable[[Callable[..., Awaitable[None]]], Callable[..., None]]:
    """Run an async test with a ``Proxy`` as its first argument. ``options`` are ``MemberConfig`` fields."""

    def decorate(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
        @wraps(test)
        def run(**arguments: Any) -> None:
            simulation = Simulation(3, members=1, options=_CHEAP_MEMBER | options, hypothetical=False)

            async def program(_: World) -> None:
                async with simulation.cluster.client("app") as direct, trio.open_nursery() as nursery:
                    with trio.fail_after(100):
                        await test(Proxy(direct, await direct.connection(), nursery), **arguments)
                    nursery.cancel_scope.cancel()

            run_checked(simulation, lambda: simulation.sim.start("app", program).done.wait())

        _, *parameters = inspect.signature(test).parameters.values()
        vars(run)["__signature__"] = inspect.Signature(parameters)  # pytest supplies these
        return run

    return decorate


def about(seconds: float | list[float]) -> Any:
    return pytest.approx(seconds, abs=TOLERANCE_SECONDS)


@contextmanager
def takes(seconds: float, at_most: float | None = None) -> Iterator[None]:
    """Assert that the body takes about ``seconds`` of virtual time, or between that and ``at_most``."""
    started_at = trio.current_time()
    yield
    elapsed = trio.current_time() - started_at
    latest = at_most or seconds
    assert seconds - TOLERANCE_SECONDS <= elapsed <= latest + TOLERANCE_SECONDS, (
        f"took {elapsed:.3f} s instead of {seconds} to {latest} s"
    )
