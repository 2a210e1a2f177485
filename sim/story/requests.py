"""Turn the recorded connections between clients and members into events, whichever client made them.

The connections speak gRPC, or HTTP/1 for the JSON gateway and the v2 API. A call with one response takes one
event. In a stream, each message takes one.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple
from urllib.parse import unquote

from tercet.core import rpc_errors
from tercet.core.wire.services import METHODS, Method
from tercet.net.server.gateway.gateway import PREFIXES, ROUTES
from tercet.net.server.gateway.json_codec import documents, from_json

from ..objects import Component, ObjectId, ObjectKind, key_text
from ..protocols import Protocol, grpc, http
from ..protocols.exchange import abbreviate, describe_bytes
from ..timeline import LockState, LockUse, RpcEvent
from ..traffic import RecordedConnection
from .messages import MessageReader

__all__ = ["request_events"]

_V2_KEYS: Final = "/v2/keys"
_V2_NODE_FIELDS: Final = ("key", "value", "dir", "ttl", "modifiedIndex")
_BODY_CHARS: Final = 160
_STREAM_OBJECTS_MAX: Final = 16  # of the event that ends a stream
#: The component that a call or an error leads to, beyond the objects in its messages.
_COMPONENT_OF_METHODS: Final = {
    "Compact": Component.COMPACTION,
    "Alarm": Component.ALARMS,
    "HashKV": Component.ALARMS,
    "Defragment": Component.STORAGE,
    "Snapshot": Component.SNAPSHOTS,
    "MoveLeader": Component.ELECTION,
    "AuthEnable": Component.AUTH,
    "AuthDisable": Component.AUTH,
    "AuthStatus": Component.AUTH,
    **dict.fromkeys(("MemberAdd", "MemberRemove", "MemberUpdate", "MemberPromote"), Component.MEMBERSHIP),
}
_COMPONENT_OF_ERRORS: Final = {
    rpc_errors.COMPACTED.message: Component.COMPACTION,
    rpc_errors.NO_SPACE.message: Component.ALARMS,
    rpc_errors.CORRUPT.message: Component.ALARMS,
    rpc_errors.PERMISSION_DENIED.message: Component.AUTH,
    rpc_errors.USER_EMPTY.message: Component.AUTH,
    rpc_errors.AUTH_NOT_ENABLED.message: Component.AUTH,
    rpc_errors.AUTH_OLD_REVISION.message: Component.AUTH,
    rpc_errors.TOO_MANY_REQUESTS.message: Component.PROPOSALS,
}


class _Sent(NamedTuple):
    """A message or an error, and the position after its last byte in the stream of its sender."""

    content: Any
    end: int


class _Call(NamedTuple):
    """One call of the v3 API, by gRPC or through the gateway."""

    method: Method
    token: str  # "" without authentication
    requests: list[_Sent]
    responses: list[_Sent]
    error: _Sent | None  # the text of a status other than OK
    cancelled_at: int | None = None  # the position after the client's RST_STREAM


def request_events(connection: RecordedConnection, reader: MessageReader) -> list[RpcEvent]:
    """Return the events of one connection, up to the first bytes that the decoders do not understand."""
    events: list[RpcEvent] = []
    builder = _EventBuilder(connection, reader)
    requests = bytes(connection.client.stream)
    responses = bytes(connection.server.stream)
    with suppress(Exception):  # clients can send anything, and the report of a failure must survive it
        if connection.protocol is Protocol.GRPC:
            for call in _grpc_calls(requests, responses):
                events += builder.events_of(call)
        elif connection.protocol is Protocol.HTTP:
            for request, response in http.message_pairs(requests, responses):
                gateway_call = _gateway_call(request, response)
                if gateway_call is None:
                    events.append(builder.http_event(request, response))
                else:
                    events += builder.events_of(gateway_call)
    for event in events:
        event.is_grpc = connection.protocol is Protocol.GRPC
    return events


def _grpc_calls(requests: bytes, responses: bytes) -> Iterator[_Call]:
    """Decode the calls of known methods from the two byte streams of an HTTP/2 connection."""
    for sent, received in grpc.stream_pairs(requests, responses):
        method = METHODS.get(sent.path)
        if method is None:
            continue
        error = None
        if received is not None and received.error is not None:
            error = _Sent(unquote(received.error), received.reset_end or received.headers_end)
        yield _Call(
            method,
            token=(sent.headers.get(b"token") or sent.headers.get(b"authorization", b"")).decode("latin-1"),
            requests=_parsed(sent, method.path, is_request=True),
            responses=[] if received is None else _parsed(received, method.path, is_request=False),
            error=error,
            cancelled_at=sent.reset_end,
        )


def _parsed(stream: grpc.Stream, path: str, *, is_request: bool) -> list[_Sent]:
    """Return the messages of one side. The content of one that cannot be parsed is None."""
    return [_Sent(grpc.parse(path, item, is_request=is_request), item.end) for item in stream.messages]


def _gateway_call(request: http.Message, response: http.Message | None) -> _Call | None:
    """Return the call that an HTTP request makes through the JSON gateway, or None if it makes none."""
    path, _, _query = request.target.partition("?")
    prefix, slash, route = path.removeprefix("/").partition("/")
    if f"/{prefix}" not in PREFIXES or slash + route not in ROUTES:
        return None
    method = METHODS[ROUTES[slash + route]]
    try:
        # A stream has several JSON documents in its body. An empty body is one empty request.
        values = [value for _, value in documents(request.body.decode())] or [{}]
        requests = [_Sent(from_json(method.request, value), request.end) for value in values]
    except ValueError:
        return None
    responses: list[_Sent] = []
    error = None
    for line, end in [] if response is None else response.lines():
        try:
            value = json.loads(line)
        except ValueError:  # the connection has ended within the line, or this is an error in plain text
            continue
        if "error" in value or "code" in value:
            status = value["error"] if isinstance(value.get("error"), dict) else value
            error = _Sent(status.get("message", ""), end)
        else:
            fields = value["result"] if method.server_streaming else value
            responses.append(_Sent(from_json(method.response, fields), end))
    token = dict(request.head.headers).get(b"authorization", b"").decode("latin-1")
    return _Call(method, token, requests, responses, error)


class _EventBuilder:
    """Makes the events of one connection."""

    def __init__(self, connection: RecordedConnection, reader: MessageReader) -> None:
        self._client = connection.client
        self._server = connection.server
        self._reader = reader

    def events_of(self, call: _Call) -> Iterator[RpcEvent]:
        """Yield the events of one call, in no particular order."""
        if not call.requests:
            return
        if call.method.path.endswith("/Watch") and "etcdserverpb" in call.method.path:
            yield from self._watch_events(call)
            return
        # The n-th response belongs to the n-th request, also on the stream that renews leases.
        objects: dict[ObjectId, None] = {}
        for position, request in enumerate(call.requests):
            event = self._request_event(call, request)
            objects.update(dict.fromkeys(event.objects))
            if position < len(call.responses):
                self._add_response(event, call.responses[position])
            else:
                self._add_failure(event, call, request)
            event.lock_use = _lock_use(call, position)
            yield event
        for response in call.responses[len(call.requests) :]:
            yield self._pushed_event(call, response, tuple(objects))
        # If a request has no response, its event already has the error.
        if call.error is not None and len(call.responses) >= len(call.requests):
            yield self._end_event(call, tuple(objects))

    def _watch_events(self, call: _Call) -> Iterator[RpcEvent]:
        """Yield the requests of a watch stream, its pushed responses and its end, each with its watches.

        A member confirms new watches in order, and only that confirmation reveals a watch's ID. So the events
        of the requests are completed after they have been yielded.
        """
        # The event, the watch and the message of each create request that has no confirmation yet.
        unconfirmed: deque[tuple[RpcEvent, ObjectId, _Sent]] = deque()
        # The event and the content of each cancellation, progress request or malformed request.
        control_requests: list[tuple[RpcEvent, Any]] = []
        for request in call.requests:
            event = self._request_event(call, request)
            if request.content is not None and request.content.HasField("create_request"):
                create = request.content.create_request
                watch = ObjectId.watch(self._client.host, create.key, create.range_end)
                event.call = f"Watch {self._reader.describe(create)}"
                event.objects += (watch,)
                unconfirmed.append((event, watch, request))
            else:
                control_requests.append((event, request.content))
            yield event
        watches: dict[int, ObjectId] = {}  # by watch ID
        for response in call.responses:
            content = response.content
            if content is not None and content.created and unconfirmed:
                event, watch, _ = unconfirmed.popleft()
                watches[content.watch_id] = watch
                self._add_response(event, response)
            elif content is not None:
                # A progress notification for the whole stream has no watch of its own.
                affected = (
                    (watches[content.watch_id],) if content.watch_id in watches else (*watches.values(),)
                )
                yield self._pushed_event(call, response, affected)
        for event, _, request in unconfirmed:
            self._add_failure(event, call, request)
        for event, content in control_requests:
            # Any response has a pushed event of its own, so this event does not wait for one.
            event.end = event.at
            is_cancel = content is not None and content.HasField("cancel_request")
            affected_ids = [content.cancel_request.watch_id] if is_cancel else list(watches)
            event.objects += tuple(watches[watch_id] for watch_id in affected_ids if watch_id in watches)
        if watches and (call.error or call.cancelled_at or self._ending()):
            yield self._end_event(call, tuple(watches.values()))

    def http_event(self, request: http.Message, response: http.Message | None) -> RpcEvent:
        """Return the event of a request outside the v3 API."""
        target = unquote(request.target)
        path, _, _query = target.partition("?")
        # A malformed request to log in, or one of the v2 API, has its password in the body.
        is_secret = "/auth/" in path and bool(request.body)
        body = f"<{len(request.body):,} bytes>" if is_secret else describe_bytes(request.body, _BODY_CHARS)
        event = self._event(
            request.end, f"{request.method} {abbreviate(target, _BODY_CHARS)} {body}".rstrip()
        )
        event.pattern = f"{request.method} {'/'.join(path.split('/')[:3])}"
        event.is_write = request.method != "GET"
        if path.startswith(_V2_KEYS):
            key = path.removeprefix(_V2_KEYS).rstrip("/")
            is_recursive = "recursive=true" in target
            event.objects += (ObjectId.key(key or "/"),)
            if is_recursive:
                event.objects += (ObjectId.prefix(f"{key}/"),)
        if response is None:
            event.outcome = self._missing_response(request.end, None)
            event.has_failed = True
            return event
        event.outcome = f"{response.status} {_describe_response_body(response.body)}".rstrip()
        event.pattern += f" {response.status}"
        event.has_failed = response.status >= 400
        self._add_times(event, response.end)
        return event

    def _event(self, position: int, text: str) -> RpcEvent:
        """Return an event for what the client had sent at this position of its stream."""
        author = self._client.author_of(position - 1)
        return RpcEvent(
            at=self._client.sent_at(position).at,
            thread=author.thread,
            line=author.line,
            host=self._client.host,
            server=self._server.host,
            call=text,
            objects=(self._owner(),),
        )

    def _owner(self) -> ObjectId:
        """Return the workload or program that has opened the connection."""
        return ObjectId.client(self._client.host, self._client.author_of(0).thread)

    def _request_event(self, call: _Call, request: _Sent) -> RpcEvent:
        """Return the event of a request without its outcome, with the objects that it concerns."""
        _, _, name = call.method.path.rpartition("/")
        content = request.content
        arguments = "(malformed)" if content is None else self._reader.describe(content)
        event = self._event(request.end, f"{name} {arguments}".rstrip())
        event.pattern = name if content is None else f"{name} {self._reader.shape(content)}"
        event.is_write = grpc.is_write(name)
        if content is not None:
            event.objects += self._reader.objects(content)
        if call.token:
            event.token = call.token
            event.objects += (ObjectId.token(call.token),)
        if name in ("Range", "RangeStream"):
            event.objects += (ObjectId.component(Component.READS, self._server.host),)
        if name in _COMPONENT_OF_METHODS:
            event.objects += (ObjectId.component(_COMPONENT_OF_METHODS[name]),)
        return event

    def _describe_response(self, content: Any) -> str:
        if content is None:
            return "a malformed response"
        text = self._reader.describe(content) or "ok"
        revision = getattr(getattr(content, "header", None), "revision", 0)
        is_about_keys = content.DESCRIPTOR.name.startswith(("Range", "Put", "Delete", "Txn", "Watch"))
        return f"{text}, at revision {revision}" if revision and is_about_keys else text

    def _response_objects(self, content: Any) -> tuple[ObjectId, ...]:
        if content is None:
            return ()
        is_compacted = getattr(content, "compact_revision", 0) > 0
        objects = self._reader.objects(content)
        return (*objects, ObjectId.component(Component.COMPACTION)) if is_compacted else objects

    def _add_response(self, event: RpcEvent, response: _Sent) -> None:
        event.outcome = self._describe_response(response.content)
        event.objects = tuple(dict.fromkeys((*event.objects, *self._response_objects(response.content))))
        if getattr(response.content, "succeeded", True) is False:
            event.pattern += " else"
        self._add_times(event, response.end)

    def _add_failure(self, event: RpcEvent, call: _Call, request: _Sent) -> None:
        """Complete the event of a request that has got an error, or nothing."""
        event.has_failed = True
        if call.error is None:
            event.outcome = self._missing_response(request.end, call.cancelled_at)
            event.pattern += " no response"
            return
        event.outcome = f"error: {call.error.content}"
        event.pattern += f" {call.error.content}"
        event.objects += _components_of_error(call.error.content)
        self._add_times(event, call.error.end)

    def _add_times(self, event: RpcEvent, position: int) -> None:
        """Add when the response that ends at ``position`` was sent and received."""
        event.responded = self._server.sent_at(position).at
        received = self._client.read_at(position)
        event.end = None if received is None else received.at

    def _missing_response(self, request_end: int, cancelled_at: int | None) -> str:
        """Explain a missing response. Both arguments are positions in the client's byte stream."""
        facts = ["no response"]
        if self._server.read_at(request_end) is None:
            facts.append(f"{self._server.host} did not read the request")
        if cancelled_at is not None:
            facts.append(f"cancelled at {self._client.sent_at(cancelled_at).at:.3f}")
        elif (ending := self._ending()) is not None:
            ended_at, cause = ending
            facts.append(f"{cause} at {ended_at:.3f}")
        else:
            facts[0] = "no response before the run ended"
        return ", ".join(facts)

    def _ending(self) -> tuple[float, str] | None:
        """Return when and why the first end of the connection was closed, or None if both are open."""
        ends = (self._client, self._server)
        endings = [(end.ending.moment.at, end.ending_text) for end in ends if end.ending is not None]
        return min(endings, default=None)

    def _pushed_event(self, call: _Call, response: _Sent, objects: tuple[ObjectId, ...]) -> RpcEvent:
        """Return the event of a message of a stream that responds to no request of its own."""
        _, _, name = call.method.path.rpartition("/")
        content = response.content
        text = self._describe_response(content)
        fields = [] if content is None else [field.name for field, _ in content.ListFields()]
        if name == "Watch" and set(fields) <= {"header", "watch_id"} and content is not None:
            text = f"progress notification at revision {content.header.revision}"
        event = RpcEvent(
            at=self._server.sent_at(response.end).at,
            host=self._client.host,
            server=self._server.host,
            call=name,
            outcome=text,
            is_pushed=True,
            pattern=" ".join([name, *(field for field in fields if field != "watch_id")]),
            objects=tuple(dict.fromkeys((self._owner(), *objects, *self._response_objects(content)))),
        )
        self._add_times(event, response.end)
        return event

    def _end_event(self, call: _Call, objects: tuple[ObjectId, ...]) -> RpcEvent:
        """Return the event for the end of a stream: by an error, by the client, or with its connection.

        If several of them have happened, the earliest one counts.
        """
        _, _, name = call.method.path.rpartition("/")
        endings = [ending for ending in [self._ending()] if ending is not None]
        if call.error is not None:
            endings.append((self._server.sent_at(call.error.end).at, f"error: {call.error.content}"))
            objects += _components_of_error(call.error.content)
        if call.cancelled_at is not None:
            endings.append((self._client.sent_at(call.cancelled_at).at, f"{self._client.host} cancelled it"))
        at, reason = min(endings)
        own = [item for item in objects if item.kind != ObjectKind.REVISION][-_STREAM_OBJECTS_MAX:]
        return RpcEvent(
            at=at,
            end=at,
            host=self._client.host,
            server=self._server.host,
            call=name,
            outcome=f"the stream ends: {reason}",
            is_pushed=True,
            has_failed=call.error is not None,
            pattern=f"{name} ends",
            objects=tuple(dict.fromkeys((self._owner(), *own))),
        )


def _lock_use(call: _Call, position: int) -> LockUse | None:
    """Return what a request does with a lock: one of the lock service, or a key that it creates if absent."""
    request = call.requests[position].content
    response = call.responses[position].content if position < len(call.responses) else None
    name = "" if request is None else request.DESCRIPTOR.name
    if name == "LockRequest":
        missing = LockState.AWAITED if call.error is None else LockState.REFUSED
        state = missing if response is None else LockState.TAKEN
        return LockUse(ObjectId.lock(key_text(request.name)), state)
    if name != "TxnRequest" or response is None or len(request.compare) != 1:
        return None
    [compare] = request.compare
    # A lock is a put with a lease, on the condition that the key's version or revision is 0.
    is_about_existence = compare.target in (compare.CREATE, compare.VERSION, compare.MOD)
    operand = compare.create_revision or compare.version or compare.mod_revision
    has_lease = any(operation.request_put.lease for operation in request.success)
    if not is_about_existence or compare.result != compare.EQUAL or operand or not has_lease:
        return None
    state = LockState.TAKEN if response.succeeded else LockState.REFUSED
    return LockUse(ObjectId.lock(key_text(compare.key)), state)


def _describe_response_body(body: bytes) -> str:
    """Return a short text. Of a v2 response, keep the new node: the cut in the middle would leave the old."""
    with suppress(ValueError, KeyError, TypeError, AttributeError):
        response = json.loads(body)
        node = response["node"]
        fields = [f"{name} {node[name]!r}" for name in _V2_NODE_FIELDS if name in node]
        fields += [f"{len(node['nodes'])} children"] if "nodes" in node else []
        return abbreviate(f"{response['action']} {', '.join(fields)}", _BODY_CHARS)
    return describe_bytes(body, _BODY_CHARS)


def _components_of_error(message: str) -> tuple[ObjectId, ...]:
    component = _COMPONENT_OF_ERRORS.get(message)
    return () if component is None else (ObjectId.component(component),)
