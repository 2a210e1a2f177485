"""Turn the recorded connections between clients and members into events, whichever client made them.

The connections speak gRPC, or HTTP/1 for the JSON gateway and the v2 API. A call with one response takes one
event. In a stream, each message takes one.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import suppress
from http import HTTPStatus
from itertools import zip_longest
from typing import Any, Final, NamedTuple
from urllib.parse import unquote

from tercet.core import rpc_errors
from tercet.core.remote.keys import SERVED_PREFIX
from tercet.core.wire.services import METHODS, Method
from tercet.net.server.gateway.gateway import PREFIXES, ROUTES
from tercet.net.server.gateway.json_codec import documents, from_json

from ..common.objects import Component, ObjectId, ObjectKind, key_text
from ..protocols import Exchange, Protocol, grpc, http
from ..protocols.exchange import abbreviate, describe_bytes
from ..recording.timeline import SLOW_REQUEST_SECONDS, FaultEvent, LockState, LockUse, RequestEvent
from ..recording.traffic import RecordedConnection, Traffic
from .bookkeeping import has_only_internal_keys
from .messages import MessageReader
from .request_fates import Request, add_hit_requests, event_of, first_ending, trace_exchange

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

    @property
    def span(self) -> tuple[int, int]:
        """Its last byte, which stands for the message in an ``Exchange``."""
        return self.end - 1, self.end


class _Call(NamedTuple):
    """One call of the v3 API, by gRPC or through the gateway."""

    method: Method
    token: str  # "" without authentication
    requests: list[_Sent]
    responses: list[_Sent]
    error: _Sent | None  # the text of a status other than OK
    cancel_position: int | None = None  # the position after the client's RST_STREAM

    @property
    def name(self) -> str:
        """The method's name without its service, such as "Put"."""
        _, _, name = self.method.path.rpartition("/")
        return name


def request_events(
    traffic: Traffic, reader: MessageReader, faults: Sequence[FaultEvent]
) -> list[RequestEvent]:
    """Return the events of each connection, up to the first bytes that the decoders do not understand.

    Each of ``faults`` gets the request that it has hit among its details, and that request's objects.
    """
    events: dict[Request, RequestEvent] = {}
    stream_ends: list[RequestEvent] = []
    for connection in traffic.connections:
        builder = _EventBuilder(connection, reader)
        with suppress(Exception):  # clients can send anything, and the report of a failure must survive it
            builder.add_all()
        events |= builder.events
        stream_ends += builder.stream_ends

    def describe(request: Request) -> str:
        event = events[request]
        if not has_only_internal_keys(event):
            return request.exchange.call
        is_of_serve = any(item.name.startswith(SERVED_PREFIX.decode()) for item in event.objects)
        return "a request about served keys" if is_of_serve else "a request of spread"

    for fault in faults:
        for request in add_hit_requests(fault, events, describe):
            events[request].is_hit = True
            fault.objects += events[request].objects
    return [*events.values(), *stream_ends]


def _grpc_calls(requests: bytes, responses: bytes) -> Iterator[_Call]:
    """Decode the calls of known methods from the two byte streams of an HTTP/2 connection."""
    for sent, received in grpc.stream_pairs(requests, responses):
        method = METHODS.get(sent.path)
        if method is None:
            continue
        error = None
        if received is not None and received.error is not None:
            # The error ends with the RST_STREAM frame if there is one, and otherwise with the trailers.
            error = _Sent(unquote(received.error), received.reset_end or received.headers_end)
        token = sent.headers.get(b"token") or sent.headers.get(b"authorization", b"")
        yield _Call(
            method,
            token=token.decode("latin-1"),
            requests=_parse_messages(sent, method.path, is_request=True),
            responses=[] if received is None else _parse_messages(received, method.path, is_request=False),
            error=error,
            cancel_position=sent.reset_end,
        )


def _parse_messages(stream: grpc.Stream, path: str, *, is_request: bool) -> list[_Sent]:
    """Return the messages of one side. The content of one that cannot be parsed is None."""
    return [_Sent(grpc.parse(path, item, is_request=is_request), item.end) for item in stream.messages]


def _gateway_call(request: http.Message, response: http.Message | None) -> _Call | None:
    """Return the call that an HTTP request makes through the JSON gateway, or None if it makes none."""
    method = _gateway_method(request.target)
    if method is None:
        return None
    try:
        # A stream has several JSON documents in its body. An empty body is one empty request.
        values = [value for _, value in documents(request.body.decode())] or [{}]
        requests = [_Sent(from_json(method.request, value), request.end) for value in values]
    except ValueError:
        return None
    token = dict(request.head.headers).get(b"authorization", b"").decode("latin-1")
    if response is None:
        return _Call(method, token, requests, responses=[], error=None)
    responses, error = _gateway_responses(method, response)
    return _Call(method, token, requests, responses, error)


def _gateway_method(target: str) -> Method | None:
    """Return the method for an HTTP target such as "/v3/kv/put", or None if the gateway has no such route."""
    path, _, _query = target.partition("?")
    version, slash, rest = path.removeprefix("/").partition("/")
    route = slash + rest
    if f"/{version}" not in PREFIXES or route not in ROUTES:
        return None
    return METHODS[ROUTES[route]]


def _gateway_responses(method: Method, response: http.Message) -> tuple[list[_Sent], _Sent | None]:
    """Return the messages in a gateway's response, which has one in each line, and its error or None."""
    messages = []
    error = None
    for line, end in response.lines():
        try:
            value = json.loads(line)
        except ValueError:  # the connection has ended within the line, or this is an error in plain text
            continue
        if "error" in value or "code" in value:
            # The status is either the whole document, or nested in its field "error".
            status = value["error"] if isinstance(value.get("error"), dict) else value
            error = _Sent(status.get("message", ""), end)
        else:
            fields = value["result"] if method.server_streaming else value
            messages.append(_Sent(from_json(method.response, fields), end))
    return messages, error


class _EventBuilder:
    """Makes the events of one connection."""

    def __init__(self, connection: RecordedConnection, reader: MessageReader) -> None:
        self.events: dict[Request, RequestEvent] = {}
        self.stream_ends: list[RequestEvent] = []
        self._connection = connection
        self._reader = reader

    def add_all(self) -> None:
        """Decode the connection. If that raises an error, the events so far remain."""
        requests = bytes(self._connection.client.stream)
        responses = bytes(self._connection.server.stream)
        if self._connection.protocol is Protocol.GRPC:
            for call in _grpc_calls(requests, responses):
                self._add_call(call)
        elif self._connection.protocol is Protocol.HTTP:
            for request, response in http.message_pairs(requests, responses):
                gateway_call = _gateway_call(request, response)
                if gateway_call is None:
                    self._add(_http_exchange(request, response), _v2_keys_in(unquote(request.target)))
                else:
                    self._add_call(gateway_call)

    def _add_call(self, call: _Call) -> None:
        """Add an event for each request of a call, and for each further message of its stream."""
        if not call.requests:
            return
        if call.method.path == "/etcdserverpb.Watch/Watch":
            self._add_watch_stream(call)
            return
        # The n-th response belongs to the n-th request, also on the stream that renews leases. The member has
        # pushed any further responses on its own, as it does to the observer of an election.
        requested: list[ObjectId] = []
        for request, response in zip_longest(call.requests, call.responses):
            if request is None:
                self._add_pushed(call, response, requested)
            else:
                requested += self._request_objects(call, request.content)
                self._add_request(call, request, response)
        # If a request has no response, its event already has the error.
        if call.error is not None and len(call.responses) >= len(call.requests):
            self._add_stream_end(call, requested)

    def _add_watch_stream(self, call: _Call) -> None:
        """Add the requests of a watch stream, its pushed responses and its end, each with its watches."""
        responses = [response for response in call.responses if response.content is not None]
        # A member confirms new watches in order, and only that confirmation reveals a watch's ID.
        confirmations = (response for response in responses if response.content.created)
        watches: dict[int, ObjectId] = {}

        def watches_for(watch_id: int) -> list[ObjectId]:
            """A progress request and its response concern all watches of the stream."""
            return [watches[watch_id]] if watch_id in watches else list(watches.values())

        for request in call.requests:
            content = request.content
            if content is not None and content.HasField("create_request"):
                create = content.create_request
                watch = ObjectId.watch(self._connection.client.host, create.key, create.range_end)
                confirmation = next(confirmations, None)
                event = self._add_request(call, request, confirmation)
                event.call = f"Watch {self._reader.describe(create)}"
                event.objects += (watch,)
                if confirmation is not None:
                    watches[confirmation.content.watch_id] = watch
            else:
                is_cancellation = content is not None and content.HasField("cancel_request")
                watch_id = content.cancel_request.watch_id if is_cancellation else -1
                objects = self._request_objects(call, content) + watches_for(watch_id)
                event = self._add(self._exchange_of(call, request), objects)
                event.token = call.token
                # The response, if any, has an event of its own. So this one ends as soon as it has begun.
                event.end = event.at
                event.outcome = ""
                event.has_failed = False
        for response in responses:
            if not response.content.created:
                self._add_pushed(call, response, watches_for(response.content.watch_id))
        if watches:
            self._add_stream_end(call, list(watches.values()))

    def _add_request(self, call: _Call, request: _Sent, response: _Sent | None) -> RequestEvent:
        """Add a request with its response or, without one, with the error of its call."""
        exchange = self._exchange_of(call, request)
        objects = self._request_objects(call, request.content)
        if response is not None:
            exchange.response = response.span
            exchange.outcome = self._describe_response(response.content)
            objects += self._response_objects(response.content)
            if getattr(response.content, "succeeded", True) is False:
                exchange.result_form = "else"  # the branch that a transaction has taken
        elif call.error is not None:
            exchange.response = call.error.span
            exchange.outcome = exchange.result_form = f"error: {call.error.content}"
            exchange.has_failed = True
            # The member may have rejected the write, so its line must not say that it was executed.
            exchange.has_unknown_effect = exchange.is_write
            exchange.is_write = False
            objects += _components_of_error(call.error.content)
        event = self._add(exchange, objects)
        event.token = call.token
        event.lock_use = _lock_use(call, request.content, None if response is None else response.content)
        return event

    def _add_pushed(self, call: _Call, response: _Sent, objects: Sequence[ObjectId]) -> None:
        """Add a message of a stream that responds to no request of its own."""
        content = response.content
        fields = [] if content is None else [field.name for field, _ in content.ListFields()]
        payload = [field for field in fields if field not in ("header", "watch_id")]
        if call.name == "Watch" and not payload:
            text = f"progress notification at revision {content.header.revision}"
        else:
            text = self._describe_response(content)
        pattern = " ".join([f"{call.name}:", *payload])
        exchange = Exchange(
            call=call.name, request=None, response=response.span, outcome=text, pattern=pattern
        )
        self._add(exchange, [*objects, *self._response_objects(content)])

    def _add_stream_end(self, call: _Call, objects: list[ObjectId]) -> None:
        """Add the end of a stream whose requests have named ``objects``, unless it is still open."""
        endings = [first_ending(self._connection, call.cancel_position)]
        if call.error is not None:
            failed_at = self._connection.server.sent_at(call.error.end).at
            endings.append((failed_at, f"error: {call.error.content}"))
            objects += _components_of_error(call.error.content)
        if not any(endings):
            return
        ended_at, reason = min(filter(None, endings))
        without_revisions = [item for item in dict.fromkeys(objects) if item.kind != ObjectKind.REVISION]
        event = RequestEvent(
            at=ended_at,
            began=ended_at,
            end=ended_at,
            host=self._connection.client.host,
            server=self._connection.server.host,
            call=call.name,
            outcome=f"the stream ends: {reason}",
            pattern=f"{call.name} ends",
            is_pushed=True,
            is_read=True,
            has_failed=call.error is not None,
        )
        self._complete(event, without_revisions[-_STREAM_OBJECTS_MAX:])
        self.stream_ends.append(event)

    def _add(self, exchange: Exchange, objects: Sequence[ObjectId]) -> RequestEvent:
        request = trace_exchange(self._connection, exchange)
        event = self.events[request] = event_of(request)
        if request.responded is None:
            event.has_failed = True
        elif event.end is None or event.end - request.responded.at >= SLOW_REQUEST_SECONDS:
            assert exchange.response is not None
            left_at = self._connection.server.left_at(exchange.response[1])
            remark = "response never sent" if left_at is None else f"response sent at {left_at:.3f}"
            event.delays = f"{event.delays}, {remark}".removeprefix(", ")
        self._complete(event, objects)
        return event

    def _complete(self, event: RequestEvent, objects: Sequence[ObjectId]) -> None:
        """Set the API and the objects. The first is the workload or program that has connected."""
        owner = ObjectId.client(event.host, self._connection.client.author_of(0).thread)
        event.objects = tuple(dict.fromkeys((owner, *objects)))
        event.member_api = "grpc" if self._connection.protocol is Protocol.GRPC else "http"

    def _exchange_of(self, call: _Call, request: _Sent) -> Exchange:
        """Return the exchange of a request, without a response."""
        content = request.content
        arguments = "(malformed)" if content is None else self._reader.describe(content)
        return Exchange(
            call=f"{call.name} {arguments}".rstrip(),
            request=request.span,
            cancellation=call.cancel_position,
            pattern=call.name if content is None else f"{call.name} {self._reader.field_names(content)}",
            is_write=grpc.is_write(call.name),
        )

    def _request_objects(self, call: _Call, content: Any) -> list[ObjectId]:
        objects = [] if content is None else list(self._reader.objects(content))
        if call.token:
            objects.append(ObjectId.token(call.token))
        if call.name in ("Range", "RangeStream"):
            objects.append(ObjectId.component(Component.READS, self._connection.server.host))
        if call.name in _COMPONENT_OF_METHODS:
            objects.append(ObjectId.component(_COMPONENT_OF_METHODS[call.name]))
        return objects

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


def _http_exchange(request: http.Message, response: http.Message | None) -> Exchange:
    """Return the exchange of a request outside the v3 API."""
    target = unquote(request.target)
    path, _, _query = target.partition("?")
    text = f"{request.method} {abbreviate(target, _BODY_CHARS)} {_describe_request_body(path, request)}"
    endpoint = "/".join(path.split("/")[:3])  # such as "/v2/keys" for "/v2/keys/a/b"
    exchange = Exchange(
        call=text.rstrip(),
        request=(request.start, request.end),
        pattern=f"{request.method} {endpoint}",
        is_write=request.method != "GET",
    )
    if response is not None:
        exchange.response = (response.start, response.end)
        exchange.outcome = f"{response.status} {_describe_response_body(response.body)}".rstrip()
        exchange.result_form = str(response.status)
        exchange.has_failed = response.status >= HTTPStatus.BAD_REQUEST
    return exchange


def _lock_use(call: _Call, request: Any, response: Any) -> LockUse | None:
    """Return what a request does with a lock, or None if it tries to take none."""
    if request is None:
        return None
    if request.DESCRIPTOR.name == "LockRequest":
        lock = ObjectId.lock(key_text(request.name))
        if response is not None:
            return LockUse(lock, LockState.TAKEN)
        return LockUse(lock, LockState.AWAITED if call.error is None else LockState.REFUSED)
    if request.DESCRIPTOR.name == "TxnRequest" and response is not None and _is_lock_attempt(request):
        lock = ObjectId.lock(key_text(request.compare[0].key))
        return LockUse(lock, LockState.TAKEN if response.succeeded else LockState.REFUSED)
    return None


def _is_lock_attempt(transaction: Any) -> bool:
    """Return whether a transaction puts a key with a lease, on the sole condition that a key is absent."""
    if len(transaction.compare) != 1:
        return False
    [compare] = transaction.compare
    # The version and both revisions of an absent key are 0. At most one of these operands is set.
    compares_counter = compare.target in (compare.CREATE, compare.VERSION, compare.MOD)
    operand = compare.create_revision or compare.version or compare.mod_revision
    requires_absence = compares_counter and compare.result == compare.EQUAL and operand == 0
    return requires_absence and any(operation.request_put.lease for operation in transaction.success)


def _v2_keys_in(target: str) -> tuple[ObjectId, ...]:
    """Return the v2 key in an HTTP target, and the keys below it if the request is recursive."""
    path, _, _query = target.partition("?")
    if not path.startswith(_V2_KEYS):
        return ()
    key = path.removeprefix(_V2_KEYS).rstrip("/")
    if "recursive=true" in target:
        return ObjectId.key(key or "/"), ObjectId.prefix(f"{key}/")
    return (ObjectId.key(key or "/"),)


def _describe_request_body(path: str, request: http.Message) -> str:
    # A malformed request to log in, or one of the v2 API, has its password in the body.
    if "/auth/" in path and request.body:
        return f"<{len(request.body):,} bytes>"
    return describe_bytes(request.body, _BODY_CHARS)


def _describe_response_body(body: bytes) -> str:
    """Return a short text for the body of an HTTP response.

    A v2 response is reduced to its action and its new node. Cutting out its middle, as with any other body,
    would keep the previous node instead.
    """
    # Any of these errors means that this is no v2 response.
    with suppress(ValueError, KeyError, TypeError, AttributeError):
        response = json.loads(body)
        node = response["node"]
        fields = [f"{name} {node[name]!r}" for name in _V2_NODE_FIELDS if name in node]
        if "nodes" in node:
            fields.append(f"{len(node['nodes'])} children")
        return abbreviate(f"{response['action']} {', '.join(fields)}", _BODY_CHARS)
    return describe_bytes(body, _BODY_CHARS)


def _components_of_error(message: str) -> tuple[ObjectId, ...]:
    component = _COMPONENT_OF_ERRORS.get(message)
    return () if component is None else (ObjectId.component(component),)
