"""The JSON gateway: ``POST /v3/kv/range`` and similar paths, backed by the same services as gRPC.

``ROUTES`` maps paths to methods; everything else derives from the protobuf descriptors. See ``calls`` for
streaming methods, and ``errors`` for error responses.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing, nullcontext
from functools import partial
from typing import Final, TypeVar

import trio

from tercet.core.rpc_errors import RpcError, Status
from tercet.core.wire.services import METHODS, Method
from tercet.net.common.compatibility import Behavior
from tercet.net.common.response_memory import Account
from tercet.net.common.tasks import in_background
from tercet.net.world import World

from ...common.call import Methods, StreamHandler, UnaryHandler, UnaryTask
from ..grpc.durations import CallDurations
from ..loopback_call import CallbackCall, call_unary
from ..traffic.monitor import traffic_of
from .calls import LineWriter, StreamingCall
from .errors import ErrorFormat, GatewayFailure, LegacyErrorFormat
from .json_codec import InputError, parse_jsonpb, to_json
from .json_stream import PIECE_BYTES, json_chunks
from .protojson import parse_protojson

T = TypeVar("T")

PREFIXES: Final = ("/v3", "/v3beta")
#: A larger body is parsed outside the event loop: some JSON takes microseconds per byte.
PARSE_INLINE_BYTES: Final = 16 << 10

_KV = "/etcdserverpb.KV/"
_LEASE = "/etcdserverpb.Lease/"
_CLUSTER = "/etcdserverpb.Cluster/"
_MAINTENANCE = "/etcdserverpb.Maintenance/"
_AUTH = "/etcdserverpb.Auth/"
_LOCK = "/v3lockpb.Lock/"
_ELECTION = "/v3electionpb.Election/"

#: Path without its prefix -> the method's full name.
ROUTES: Final[Mapping[str, str]] = {
    "/kv/range": _KV + "Range",
    "/kv/put": _KV + "Put",
    "/kv/deleterange": _KV + "DeleteRange",
    "/kv/txn": _KV + "Txn",
    "/kv/compaction": _KV + "Compact",
    "/watch": "/etcdserverpb.Watch/Watch",
    "/lease/grant": _LEASE + "LeaseGrant",
    "/lease/revoke": _LEASE + "LeaseRevoke",
    "/lease/keepalive": _LEASE + "LeaseKeepAlive",
    "/lease/timetolive": _LEASE + "LeaseTimeToLive",
    "/lease/leases": _LEASE + "LeaseLeases",
    "/kv/lease/revoke": _LEASE + "LeaseRevoke",
    "/kv/lease/timetolive": _LEASE + "LeaseTimeToLive",
    "/kv/lease/leases": _LEASE + "LeaseLeases",
    "/cluster/member/add": _CLUSTER + "MemberAdd",
    "/cluster/member/remove": _CLUSTER + "MemberRemove",
    "/cluster/member/update": _CLUSTER + "MemberUpdate",
    "/cluster/member/list": _CLUSTER + "MemberList",
    "/cluster/member/promote": _CLUSTER + "MemberPromote",
    "/maintenance/alarm": _MAINTENANCE + "Alarm",
    "/maintenance/status": _MAINTENANCE + "Status",
    "/maintenance/defragment": _MAINTENANCE + "Defragment",
    "/maintenance/hash": _MAINTENANCE + "Hash",
    "/maintenance/hashkv": _MAINTENANCE + "HashKV",
    "/maintenance/downgrade": _MAINTENANCE + "Downgrade",
    "/maintenance/snapshot": _MAINTENANCE + "Snapshot",
    "/maintenance/transfer-leadership": _MAINTENANCE + "MoveLeader",
    "/auth/enable": _AUTH + "AuthEnable",
    "/auth/disable": _AUTH + "AuthDisable",
    "/auth/status": _AUTH + "AuthStatus",
    "/auth/authenticate": _AUTH + "Authenticate",
    "/auth/user/add": _AUTH + "UserAdd",
    "/auth/user/get": _AUTH + "UserGet",
    "/auth/user/list": _AUTH + "UserList",
    "/auth/user/delete": _AUTH + "UserDelete",
    "/auth/user/changepw": _AUTH + "UserChangePassword",
    "/auth/user/grant": _AUTH + "UserGrantRole",
    "/auth/user/revoke": _AUTH + "UserRevokeRole",
    "/auth/role/add": _AUTH + "RoleAdd",
    "/auth/role/get": _AUTH + "RoleGet",
    "/auth/role/list": _AUTH + "RoleList",
    "/auth/role/delete": _AUTH + "RoleDelete",
    "/auth/role/grant": _AUTH + "RoleGrantPermission",
    "/auth/role/revoke": _AUTH + "RoleRevokePermission",
    "/lock/lock": _LOCK + "Lock",
    "/lock/unlock": _LOCK + "Unlock",
    "/election/campaign": _ELECTION + "Campaign",
    "/election/proclaim": _ELECTION + "Proclaim",
    "/election/leader": _ELECTION + "Leader",
    "/election/observe": _ELECTION + "Observe",
    "/election/resign": _ELECTION + "Resign",
    "/machine/call": "/tercetpb.Machines/Call",
    "/machine/call-many": "/tercetpb.Machines/CallMany",
    "/machine/events": "/tercetpb.Machines/Events",
    "/machine/subscription": "/tercetpb.Machines/Subscription",
    "/machine/session": "/tercetpb.Machines/OpenSession",
    "/machine/inspect": "/tercetpb.Machines/Inspect",
    "/machine/list": "/tercetpb.Machines/List",
    "/machine/change-timers": "/tercetpb.Machines/ChangeTimers",
    "/machine/reset-time": "/tercetpb.Machines/ResetTime",
    "/traffic/top": "/tercetpb.Traffic/Top",
    "/health/reports": "/tercetpb.ClusterHealth/Reports",
}


class Gateway:
    """The gateway of one member."""

    PENDING_WORK = ("_parsing", "_slots")

    def __init__(
        self,
        methods: Methods,
        behavior: Behavior,
        *,
        max_calls: int | None = None,
        durations: CallDurations | None = None,
    ) -> None:
        """Build the tables of routes, under each of the ``PREFIXES``.

        Args:
            methods: The RPC handlers.
            behavior: Selects the routes, the JSON parser and the format of errors.
            max_calls: Limit on concurrent calls across all clients, as in etcd, whose gateway is a single
                gRPC client. Further calls wait. None means no limit.
            durations: Records the unary calls, unless it is None.
        """
        self.errors = ErrorFormat() if behavior.gateway_v2 else LegacyErrorFormat()
        self._parse = parse_protojson if behavior.gateway_v2 else parse_jsonpb
        self._slots = trio.Semaphore(max_calls, max_value=max_calls) if max_calls is not None else None
        self._parsing = trio.Lock()  # one large body at a time, so that logins and metrics get a thread too
        self._durations = durations
        #: Records the unary calls too; None in a proxy.
        self.traffic = traffic_of(methods)
        self._unary_routes: dict[str, tuple[Method, UnaryHandler | UnaryTask | None]] = {}
        self._stream_routes: dict[str, tuple[Method, StreamHandler | None]] = {}
        for suffix, path in ROUTES.items():
            method = METHODS.get(path)
            is_disabled = path == _MAINTENANCE + "Downgrade" and not behavior.downgrade_route
            if method is None or is_disabled:
                continue
            for prefix in PREFIXES:
                if method.client_streaming or method.server_streaming:
                    self._stream_routes[prefix + suffix] = (method, methods.stream.get(path))
                else:
                    self._unary_routes[prefix + suffix] = (method, methods.unary.get(path))

    @staticmethod
    def owns(path: str) -> bool:
        """Return whether the path is under a gateway prefix, even if it matches no method."""
        return path.startswith(tuple(f"{prefix}/" for prefix in PREFIXES))

    def has_route(self, path: str) -> bool:
        """Return whether the path matches a method."""
        return path in self._unary_routes or path in self._stream_routes

    def is_stream(self, path: str) -> bool:
        """Return whether the method responds with a stream of JSON lines."""
        return path in self._stream_routes

    def callback_route(self, path: str) -> tuple[Method, UnaryHandler] | None:
        """Return the method and handler of a unary path that can be served without a task, or None."""
        if path not in self._unary_routes or self._slots is not None:  # waiting for a slot needs a task
            return None
        method, handler = self._unary_routes[path]
        if handler is None or isinstance(handler, UnaryTask):
            return None
        return method, handler

    def may_wait(self, path: str) -> bool:
        """Return whether the call may block, and so must be cancelled if its client disconnects."""
        _method, handler = self._unary_routes[path]
        may_block = isinstance(handler, UnaryTask) and handler.may_block
        return may_block or (self._slots is not None and self._slots.value == 0)

    def start_timer(self, method: Method) -> Callable[[bool], None]:
        """Start timing a unary call. Call the result with its success when it ends."""
        if self._durations is None:
            return lambda _: None
        return self._durations.start(method.path)

    def first_message(self, method: Method, body: bytes) -> bytes:
        """Return the first request in the body, ignoring the rest. An empty body is an empty request."""
        try:
            for request in self._parse(method.request, body):
                return request.SerializeToString()
        except InputError as error:
            raise GatewayFailure(Status.INVALID_ARGUMENT, str(error), from_service=False) from None
        return b""

    def _all_messages(self, method: Method, body: bytes) -> list[bytes]:
        """Return the requests in the body. A parse error after the first one ends the list."""
        messages: list[bytes] = []
        try:
            for request in self._parse(method.request, body):
                messages.append(request.SerializeToString())
        except InputError as error:
            if not messages:
                raise GatewayFailure(self.errors.unparsable_stream, str(error), from_service=False) from None
        return messages

    async def _parse_body(
        self, world: World, parse: Callable[[Method, bytes], T], method: Method, body: bytes
    ) -> T:
        """Return ``parse(method, body)``. A large body is parsed outside the event loop."""
        if len(body) <= PARSE_INLINE_BYTES:
            return parse(method, body)
        async with self._parsing:
            return await world.compute.run(partial(parse, method, body))

    async def call(
        self,
        world: World,
        path: str,
        body: bytes,
        metadata: Mapping[str, str],
        account: Account | None = None,
        remote: str = "",
    ) -> AsyncGenerator[bytes, None]:
        """Call a unary method and return its JSON response in chunks. Raises ``GatewayFailure``."""
        async with self._slots or nullcontext():
            call = await self._parse_and_call(world, path, body, metadata, account, remote)
        method, _handler = self._unary_routes[path]
        return encode_chunked(world, method, call)

    async def _parse_and_call(
        self, world: World, path: str, body: bytes, metadata: Mapping[str, str], account: Account | None,
        remote: str,
    ) -> CallbackCall:  # fmt: skip
        """Parse the body, call the handler, and record the call's metrics. Raises ``GatewayFailure``."""
        method, handler = self._unary_routes[path]
        request = await self._parse_body(world, self.first_message, method, body)
        if handler is None:
            raise _not_implemented(method)
        record_success = self.start_timer(method)
        started = world.clock.monotonic()
        response_bytes = 0
        try:
            call = await call_unary(handler, request, metadata, account=account, remote=remote)
            response_bytes = sum(map(len, call.parts))
        except RpcError as error:
            record_success(False)
            raise GatewayFailure(int(error.code), error.message) from None
        finally:
            if self.traffic is not None:
                self.traffic.record_call(method.path, metadata, remote, request, response_bytes, started)
        record_success(True)
        return call

    async def stream(
        self,
        world: World,
        path: str,
        body: bytes,
        metadata: Mapping[str, str],
        remote: str,
        writer: LineWriter,
        account: Account | None = None,
    ) -> None:
        """Run a streaming method. Raises like ``StreamingCall.run``."""
        method, handler = self._stream_routes[path]
        messages = await self._parse_body(world, self._all_messages, method, body)
        if not method.client_streaming:
            messages = messages[:1] or [b""]  # exactly one request; an empty body is an empty one
        if handler is None:
            raise _not_implemented(method)
        async with self._slots or nullcontext():
            call = StreamingCall(
                world.budget, method, self.errors, messages, metadata, remote, writer, account=account
            )
            await call.run(handler)

    async def stream_bidirectional(
        self,
        world: World,
        path: str,
        metadata: Mapping[str, str],
        remote: str,
        receive: Callable[[], Awaitable[bytes | None]],
        writer: LineWriter,
        account: Account | None = None,
    ) -> None:
        """Like ``stream``, but bidirectional: ``receive`` returns each JSON request, then None."""
        method, handler = self._stream_routes[path]
        if handler is None:
            raise _not_implemented(method)

        async def next_requests() -> list[bytes] | None:
            """Return the requests of the next message that has any, or None after the last message."""
            requests: list[bytes] = []
            while not requests:
                text = await receive()
                if text is None:
                    return None
                requests = await self._parse_body(world, self._all_messages, method, text)
            return requests

        async def wait_disconnect() -> None:
            while await receive() is not None:
                pass

        new_call = partial(StreamingCall, world.budget, method, self.errors, account=account)
        async with self._slots or nullcontext():
            if method.client_streaming:
                await new_call([], metadata, remote, writer, next_requests).run(handler)
                return
            requests = await next_requests() or []
            async with in_background(wait_disconnect):  # the service reads no further requests
                await new_call(requests[:1], metadata, remote, writer).run(handler)


def encode_small(method: Method, parts: Sequence[bytes]) -> bytes | None:
    """Return the JSON of a small response, or None if the response is large."""
    if len(parts) > 1 or len(parts[0]) > PIECE_BYTES:
        return None
    return to_json(method.response.FromString(parts[0])).encode()


async def encode_chunked(world: World, method: Method, call: CallbackCall) -> AsyncGenerator[bytes, None]:
    """Take the response out of a call and yield it as JSON chunks, within the work budget."""
    chunks = json_chunks(world.budget, method.response, deque(call.parts))
    call.parts = ()
    with call.reservation or nullcontext():
        async with aclosing(chunks):
            async for chunk in chunks:
                yield chunk.encode()


def _not_implemented(method: Method) -> GatewayFailure:
    service, _, name = method.path[1:].partition("/")
    return GatewayFailure(Status.UNIMPLEMENTED, f"unknown method {name} for service {service}")
