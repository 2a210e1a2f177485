"""The ``/v2/keys`` endpoint: reads, writes and watches.

A read is served from local state, with ``quorum=true`` after a ReadIndex round. A write goes through the log,
and its response is the resulting event. ``wait=true`` sends the headers immediately and the body when an
event occurs.

Most requests are served inline (``bind``), without a task. Requests with credentials, an unusual path or an
event stream are served by the connection's task (``handle``). Both execute requests with the same code.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, TypeAlias

import msgspec
import trio

from tercet.core.machine import ApplyResult, Command
from tercet.core.rpc_errors import NO_SPACE, RpcError
from tercet.core.v2.errors import Reason, V2Error
from tercet.core.v2.responses import error_json, event_json
from tercet.core.v2.timestamps import SECOND
from tercet.core.v2.tree import Tree
from tercet.core.v2.values import Event, Node, Write
from tercet.net.common.response_memory import SMALL_BYTES, Account, Reservation, account_of
from tercet.net.replica.future import wait_for
from tercet.net.replica.replica import Replica
from tercet.net.storage.quota import Quota

from ...connections.handler_errors import status_of
from ...world import World
from ..http.handlers import CHUNKED, JSON, Request, Response, StreamedResponse, plain_error
from ..http.parser import Head
from ..http.protocol import BUFFER_BYTES, Headers, HttpProtocol, InlineHandler
from ..loopback_call import CallbackCall
from ..services.write_queue import WriteQueue
from .auth import Access
from .parameters import Form, Read, parse_form, parse_read, parse_simple_write, parse_write
from .watch import Watcher, Watchers

KEYS_PATH: Final = "/v2/keys"
_METHODS: Final = ("HEAD", "GET", "PUT", "POST", "DELETE")
_FORM: Final = "application/x-www-form-urlencoded"
_NO_CREDENTIALS: Final = V2Error(Reason.UNAUTHORIZED, "Insufficient credentials")
#: Substrings that leave a path to the task for normalization.
_NEEDS_NORMALIZATION: Final = ("%", "//", "/.", "?")
_READ_CACHE_MAX: Final = 4096
_FILE_CACHE_MAX: Final = 4096
_CACHED_TARGET_MAX: Final = 512  # bytes; longer targets are not cached
#: Listings with more nodes are built outside the event loop.
LONG_NODES: Final = 5000
_PARSE_INLINE_BYTES: Final = 64 << 10  # a larger form is parsed outside the event loop


class _Result(msgspec.Struct, gc=False):
    """A response without its headers."""

    status: int
    index: int  # of the store
    body: bytes


_Done: TypeAlias = Callable[[_Result], None]

_encode: Final = msgspec.msgpack.Encoder().encode
_WRITE: Final = Command.V2_WRITE  # an Enum member lookup costs 0.1 µs
_NO_FILE: Final = (Node(), b"")


class KeysHandler:
    """Handles ``/v2/keys`` requests."""

    COMPONENTS = ("watchers", "_access")
    PENDING_WORK = ("_compute_lock",)

    def __init__(
        self,
        world: World,
        replica: Replica,
        access: Access,
        quota: Quota,
        write_queue: WriteQueue,
        cluster: tuple[str, str],
    ) -> None:
        """Create a handler with empty caches. ``cluster`` is the name and value of the cluster ID header."""
        self._clock = world.clock
        self._compute = world.compute
        self._probe = world.probe
        self._write_queue = write_queue
        self._replica = replica
        self._access = access
        self._quota = quota
        self._cluster = cluster
        self._constant_header_lines = (
            f"Content-Type: application/json\r\n{cluster[0]}: {cluster[1]}\r\n".encode()
        )
        self._compute_lock = trio.Lock()  # one large job at a time; a listing copies all nodes
        self._reads: dict[str, Read] = {}  # parsed inline GETs by request target
        self._files: dict[str, tuple[Node, bytes]] = {}  # cached response bodies by path
        # The last result of ``_header_lines``, and the store index, commit index and term that it shows.
        self._last_position = (-1, 0, 0)
        self._last_header_lines = b""
        self.watchers = Watchers(lambda: replica.machine.v2)
        self.received: defaultdict[str, int] = defaultdict(int)  # valid requests, by method

    # ---- in the connection's task

    async def handle(self, request: Request) -> Response:
        """Handle a request for ``KEYS_PATH`` or a path under it."""
        method = request.method
        if method not in _METHODS:
            return plain_error(405, "Method Not Allowed", [("Allow", ",".join(_METHODS))])
        path = request.path[len(KEYS_PATH) :].rstrip("/") or "/"
        try:
            form = await self._parse_form(request)
            parsed = self._parse(method, path, form)
            path_as_given = request.path[len(KEYS_PATH) :] or "/"  # with a trailing slash, /a/ matches /a/*
            is_allowed = await self._access.permission(request, path_as_given, recursive=parsed.recursive)
            if not is_allowed():
                raise _NO_CREDENTIALS.fresh()
            # As in etcd, ``quorum=true`` makes the request a plain read even with ``wait=true``.
            if method == "GET" and isinstance(parsed, Read) and parsed.wait and not parsed.quorum:
                return self._start_watch(parsed, is_allowed)
            if isinstance(parsed, Read):
                return await self._read(parsed, is_allowed, account_of(request))
            result: _Result = await wait_for(
                partial(self._write, parsed, form, is_allowed, origin=request.record)
            )
        except RpcError as error:
            result = _error_result(error)
        return self._response(result)

    async def _read(self, read: Read, is_allowed: Callable[[], bool], account: Account) -> Response:
        """Build the response to a read, once the member has memory for it."""
        if read.quorum:
            await wait_for(self._replica.requests.read_index)
        if account.is_closed:  # a pipelined request of an evicted client; nothing would cancel its wait
            raise ConnectionError("the client is not reading")
        with await account.reserve(self._memory_for(read)):
            if self._is_large(read):
                result = await self._read_offloaded(read, is_allowed)
            else:
                result = self._read_local(read) if is_allowed() else _error_result(_NO_CREDENTIALS)
            response = self._response(result)
            # The estimate ends with this block. The body counts until the connection has sent it.
            response.reservation = Reservation(account, 0)
            response.reservation.resize(len(response.body))
        return response

    def _memory_for(self, read: Read) -> int:
        """Estimate the bytes that a response takes until it is sent: its body, and the framed copy."""
        return 2 * self._replica.machine.v2.tree.listing_bytes(
            read.path, LONG_NODES, recursive=read.recursive
        )

    def _response(self, result: _Result) -> Response:
        headers = self._headers(result.index, is_success=result.status < 300)
        if len(result.body) > BUFFER_BYTES:
            headers.append(CHUNKED)
        return Response(result.status, headers, result.body)

    def _headers(self, index: int, *, is_success: bool) -> Headers:
        headers = [JSON, self._cluster, ("X-Etcd-Index", str(index))]
        if is_success:
            replica = self._replica
            headers += [
                ("X-Raft-Index", str(replica.commit_index)),
                ("X-Raft-Term", str(replica.durable_term)),
            ]
        return headers

    async def _parse_form(self, request: Request) -> Form:
        """Parse the body and the query; a large body outside the event loop."""
        parse = partial(parse_form, _body_form(request), request.search)
        if len(request.body) <= _PARSE_INLINE_BYTES:
            return parse()
        async with self._compute_lock:
            return await self._compute.run(parse)

    def _is_large(self, read: Read) -> bool:
        """Return whether the listing may be large enough to stall the event loop."""
        tree = self._replica.machine.v2.tree
        return tree.has_more_than(read.path, LONG_NODES, recursive=read.recursive)

    async def _read_offloaded(self, read: Read, is_allowed: Callable[[], bool]) -> _Result:
        """Copy the nodes, which is fast, and build the listing outside the event loop."""
        async with self._compute_lock:
            if not is_allowed():
                return _error_result(_NO_CREDENTIALS)
            store = self._replica.machine.v2
            index = store.index
            try:
                store.tree.find(read.path)
            except V2Error as error:
                return self._read_failed(error)
            store.counters["getsSuccess"] += 1
            store.counters["recursive"] += 1 if read.recursive else 0
            encode = partial(_encode_listing, store.tree.copy(), read, self._now_ns())
            return _Result(200, index, await self._compute.run(encode))

    def _start_watch(self, read: Read, is_allowed: Callable[[], bool]) -> Response:
        """Register a watcher, and return a response that streams its events."""
        watcher = self.watchers.register(
            read.path, is_allowed, recursive=read.recursive, from_index=read.wait_index, once=not read.stream
        )
        headers = self._headers(self._replica.machine.v2.index, is_success=True)
        produce = partial(_send_events, watcher, is_stream=read.stream)
        unregister = partial(self.watchers.unregister, watcher)
        return StreamedResponse(200, headers, produce, unregister)

    # ---- inline

    def bind(self, head: Head, http: HttpProtocol) -> InlineHandler | None:
        """Return the inline handler for requests with this head, or None if they need the task."""
        if head.method == "GET":
            return self._bind_read(head.target, http)
        return self._bind_write(head, http) if head.method in ("PUT", "POST", "DELETE") else None

    def _bind_read(self, target: str, http: HttpProtocol) -> InlineHandler | None:
        """Return a reusable handler for GETs of this target, or None."""
        read = self._reads.get(target) or self._parse_target(target)
        if read is None:
            return None
        done = partial(self._reply, http)
        on_read_index = self._failing_on_exception(partial(self._on_read_index, read, done), done)

        def try_serve(_body: bytes) -> bool:
            """Serve one GET. Return False to leave it to the task, because it needs auth or is large."""
            if self._access.auth_enabled:
                return False
            if read.wait and not read.quorum:
                self._watch_once(read, http, done)
            elif self._memory_for(read) > SMALL_BYTES or self._is_large(read):
                return False
            elif read.quorum:
                self._replica.requests.read_index(on_read_index)
            else:
                done(self._read_local(read))
            self.received["GET"] += 1
            return True

        return self._failing_on_exception(try_serve, done)

    def _parse_target(self, target: str) -> Read | None:
        """Parse and cache a GET target; return None if it needs the task."""
        path, _, search = target.partition("?")
        key = _simple_key(path)
        if not key:
            return None
        try:
            read = parse_read(key, parse_form(search))
        except V2Error:
            return None
        if read.stream:
            return None
        if len(target) <= _CACHED_TARGET_MAX:
            if len(self._reads) >= _READ_CACHE_MAX:
                self._reads.clear()
            self._reads[target] = read
        return read

    def _bind_write(self, head: Head, http: HttpProtocol) -> InlineHandler | None:
        """Return a reusable handler for writes with this request head, or None."""
        method = head.method
        path, _, search = head.target.partition("?")
        key = _simple_key(path)
        if not key:
            return None
        is_form = head.fields.headers.get("content-type") == _FORM
        done = partial(self._reply, http)
        on_applied = self._failing_on_exception(partial(self._on_applied, done), done)

        def try_serve(body: bytes) -> bool:
            """Serve one write. Return False to leave it to the task, because it needs auth or is unusual."""
            # As in Go, the body of a DELETE is ignored.
            if method == "DELETE":
                body = b""
            if self._access.auth_enabled:
                return False
            if body and not is_form:  # the task also recognizes a content type with parameters
                return False
            # The common request, with only a value in its body, needs no general parser.
            simple_write = None if search else parse_simple_write(method, key, body, self._now_ns())
            if simple_write is not None:
                self._propose(simple_write, self._is_auth_disabled, on_applied)
                self.received[method] += 1
                return True
            try:
                form = parse_form(body.decode(), search)
                parsed = parse_write(method, key, form, self._now_ns())
            except (V2Error, UnicodeDecodeError):
                return False  # the task parses it again, and reports any error
            self._write(parsed, form, self._is_auth_disabled, done)
            self.received[method] += 1
            return True

        return self._failing_on_exception(try_serve, done)

    def _failing_on_exception(self, step: Callable[[Any], Any], done: _Done) -> Callable[[Any], Any]:
        """Wrap a callback so that ``done`` gets its exception (``net.connections.handler_errors``).

        The wrapper then returns True. For an ``InlineHandler``, that means that the request has been handled,
        so the connection's task does not repeat it. The results of other callbacks are ignored.
        """

        def guarded(argument: Any) -> Any:
            try:
                return step(argument)
            except Exception as error:
                done(_error_result(status_of(self._probe, error)))
                return True

        return guarded

    def _watch_once(self, read: Read, http: HttpProtocol, done: _Done) -> None:
        """Register a one-shot watcher that responds with the next event."""
        try:
            is_allowed = partial(self._access.allows_guest, read.path)  # auth may be enabled while it waits
            watcher = self.watchers.register(
                read.path, is_allowed, recursive=read.recursive, from_index=read.wait_index, once=True
            )
        except V2Error as error:
            done(_error_result(error))
            return
        send = http.defer_body(
            self._header_lines(self._replica.machine.v2.index), partial(self.watchers.unregister, watcher)
        )
        # ``register`` may have found the event in the history already.
        if watcher.bodies:
            send(watcher.take())
        else:
            watcher.callback = send

    def _reply(self, http: HttpProtocol, result: _Result) -> None:
        if result.status < 300:
            headers = self._header_lines(result.index)
        else:
            headers = b"%bX-Etcd-Index: %d\r\n" % (self._constant_header_lines, result.index)
        http.reply(result.status, headers, result.body)

    def _header_lines(self, index: int) -> bytes:
        """Return the headers of a successful response, cached until an index or the term changes."""
        replica = self._replica
        position = (index, replica.commit_index, replica.durable_term)
        if position != self._last_position:
            self._last_position = position
            position_lines = b"X-Etcd-Index: %d\r\nX-Raft-Index: %d\r\nX-Raft-Term: %d\r\n" % position
            self._last_header_lines = self._constant_header_lines + position_lines
        return self._last_header_lines

    # ---- execution

    def _parse(self, method: str, path: str, form: Form) -> Read | Write:
        if method in ("GET", "HEAD"):
            parsed: Read | Write = parse_read(path, form)
        else:
            parsed = parse_write(method, path, form, self._now_ns())
        self.received[method] += 1
        return parsed

    def _now_ns(self) -> int:
        return int(self._clock.wall() * SECOND)

    def _is_auth_disabled(self) -> bool:
        return not self._access.auth_enabled

    def _write(
        self, write: Write, form: Form, is_allowed: Callable[[], bool], done: _Done, origin: object = None
    ) -> None:
        """Propose a write and call ``done`` with the result, immediately or from the Raft loop."""
        omits_value = form.get("noValueOnSuccess") in ("true", "1")
        on_applied = self._failing_on_exception(
            partial(self._on_applied, done, omits_value=omits_value), done
        )
        self._propose(write, is_allowed, on_applied, origin)

    def _propose(
        self, write: Write, is_allowed: Callable[[], bool], done: Callable[[ApplyResult | RpcError], None],
        origin: object = None,
    ) -> None:  # fmt: skip
        """Propose a write when it is its turn, unless it exceeds the quota.

        Deletions and refreshes need no space. ``origin`` is as in ``Requests.propose``.
        """
        payload = _encode(write)
        needs_space = write.method != "DELETE" and not write.refresh

        def propose(_: object, deadline: float | None) -> None:
            if not is_allowed():  # the permission was lost while the write waited
                done(_NO_CREDENTIALS)
            elif needs_space and not self._quota.admit_v2(len(payload)):
                done(NO_SPACE)
            else:
                self._replica.requests.propose(_WRITE, payload, done, deadline, origin=origin)

        def fail(call: CallbackCall) -> None:
            assert call.error is not None
            done(call.error)

        if self._write_queue.admits(len(payload)):
            propose(None, deadline=None)
            return
        # The queue holds calls, so a ``CallbackCall`` stands in for the request. It can only be failed.
        try:
            self._write_queue.enqueue(CallbackCall(payload, {}, fail), propose)
        except RpcError as error:
            done(error)

    def _on_read_index(self, read: Read, done: _Done, error: RpcError | None) -> None:
        """Continue an inline read with ``quorum=true``, and pass its response to ``done``."""
        if error is None and not self._access.allows_guest(read.path):  # auth was enabled in the meantime
            error = _NO_CREDENTIALS
        done(self._read_local(read) if error is None else _error_result(error))

    def _read_local(self, read: Read) -> _Result:
        """Return the response to a read from this member's state. That of a file may come from a cache."""
        store = self._replica.machine.v2
        node, body = self._files.get(read.path, _NO_FILE)  # the node for which the body was cached
        # A write replaces the node, which invalidates the cached body. While a large directory is being
        # removed, its files are still in ``nodes``, so the cache cannot be used.
        is_cached = node is store.tree.nodes.get(read.path) and not store.tree.detached
        if not is_cached:
            try:
                node = store.tree.listing(
                    read.path, self._now_ns(), recursive=read.recursive, in_order=read.in_order
                )
            except V2Error as error:
                return self._read_failed(error)
            body = event_json(Event("get", node))
            self._cache_response(node, body)
        store.counters["getsSuccess"] += 1
        if read.recursive:
            store.counters["recursive"] += 1
        return _Result(200, store.index, body)

    def _cache_response(self, node: Node, body: bytes) -> None:
        """Cache the response for a file. It stays valid until the node is replaced."""
        if not node.dir and node.expiration is None and len(body) <= BUFFER_BYTES:
            if len(self._files) >= _FILE_CACHE_MAX:
                self._files.clear()
            self._files[node.key] = node, body

    def _read_failed(self, error: V2Error) -> _Result:
        store = self._replica.machine.v2
        store.counters["getsFail"] += 1
        error.index = store.index
        return _error_result(error)

    def _on_applied(self, done: _Done, outcome: ApplyResult | RpcError, *, omits_value: bool = False) -> None:
        """Pass the response to a write to ``done``. With ``omits_value``, it shows only the action."""
        error = outcome.error if isinstance(outcome, ApplyResult) else outcome
        if error is not None:
            done(_error_result(error))
            return
        store = self._replica.machine.v2  # nothing was applied since, so the last event is this write's
        event = store.last_event
        body = b'{"action":"%b"}\n' % event.action.encode() if omits_value else event_json(event)
        done(_Result(201 if event.created_node else 200, store.index, body))


def _encode_listing(tree: Tree, read: Read, now: int) -> bytes:
    tree.rebuild_children(read.path)
    node = tree.listing(read.path, now, recursive=read.recursive, in_order=read.in_order)
    return event_json(Event("get", node))


def _error_result(error: RpcError) -> _Result:
    if not isinstance(error, V2Error):
        error = V2Error(Reason.RAFT_INTERNAL, error.message)
    return _Result(error.status, error.index, error_json(error))


def _simple_key(path: str) -> str:
    """Return the key of a simple ``/v2/keys`` path; "" for other paths and those that need normalization."""
    if not path.startswith(f"{KEYS_PATH}/") or any(part in path for part in _NEEDS_NORMALIZATION):
        return ""
    return path[len(KEYS_PATH) :].rstrip("/") or "/"


async def _send_events(
    watcher: Watcher, write: Callable[[bytes], Awaitable[None]], *, is_stream: bool
) -> None:
    """Write one event, or all events if ``is_stream`` is set."""
    body = await watcher.next()
    while body is not None:
        await write(body)
        body = await watcher.next() if is_stream else None


def _body_form(request: Request) -> str:
    """Return the body if it is a form. As in Go, the body of a DELETE is ignored."""
    if not request.body or request.method not in ("PUT", "POST"):
        return ""
    kind = request.headers.get("content-type", "").partition(";")[0].strip().lower()
    return request.body.decode("utf-8", "replace") if kind == _FORM else ""
