"""The one path from a transport to a handler.

gRPC, JSON, WebSocket, an embedded member's client and other services all call the entries of ``unary`` and
``stream``. Each applies the method's ``Rule`` in the order of etcd's interceptors: the learner rule,
``hasleader``, then access. It passes the parsed request to the handler, and turns the result into a response
and an exception into a status (``net.connections.handler_errors``). The transport cancels a handler's task
when the deadline passes or the client disconnects. Each call gets its record here (``server.diagnostics``).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

from google.protobuf.message import Message

from tercet.core import rpc_errors
from tercet.core.auth.authorize import check_admin, check_user
from tercet.core.rpc_errors import RpcError, RpcRejected, Status
from tercet.core.wire.services import METHODS
from tercet.net.common.fairness import Shares
from tercet.net.common.response_memory import SMALL_BYTES
from tercet.net.common.tasks import in_background
from tercet.net.replica.replica import Replica
from tercet.net.server.auth.authenticator import Authenticator, Credentials, Permission
from tercet.net.telemetry.request_record import RequestRecord
from tercet.net.world import Probe

from ...common.call import StreamCall, StreamHandler, UnaryCall, UnaryHandler, UnaryTask
from ...connections.handler_errors import status_of
from ..diagnostics.recorder import RequestRecorder
from ..pipeline import PipelinedStream, RequestBatch
from ..read_scheduler import ReadScheduler
from ..traffic.monitor import TrafficMonitor, remote_of
from .base import ResponseWriter
from .caller import Caller, Reply, StreamCaller
from .declare import Access, Kind, Rule, rules_of

#: Limit on the total size of the requests whose handlers are running. Small ones are exempt;
#: ``Rule.calls_max`` bounds those.
REQUEST_BYTES_MAX: Final = 32 << 20
#: Only a request of this size is validated before its caller is known.
_SMALL_BYTES: Final = 4096
#: A displaced member serves only these, so that an operator can see the split and save the data.
_DIAGNOSTICS: Final = ("/Authenticate", "/Incarnation", "/MemberList", "/Reports", "/Snapshot", "/Status")


class Dispatcher:
    """The RPC methods of one member (``net.common.call.Methods``)."""

    PENDING_WORK = ("_calls", "_request_bytes")

    def __init__(
        self, probe: Probe, replica: Replica, authenticator: Authenticator, responses: ResponseWriter,
        reads: ReadScheduler, traffic: TrafficMonitor, recorder: RequestRecorder,
    ) -> None:  # fmt: skip
        """Create a dispatcher without methods. ``add`` fills ``unary``, ``stream`` and ``rules``."""
        self.unary: dict[str, UnaryHandler | UnaryTask] = {}
        self.stream: dict[str, StreamHandler] = {}
        self.rules: dict[str, Rule] = {}
        self.is_authenticated = authenticator.is_known
        self._probe = probe
        self._replica = replica
        self._authenticator = authenticator
        self._behavior = authenticator.behavior
        self._responses = responses
        self._reads = reads
        self._traffic = traffic
        self._recorder = recorder
        self._calls: defaultdict[str, Shares] = defaultdict(Shares)  # running handlers, by path and client
        self._request_bytes = Shares()  # of their large requests, by client

    def add(self, *services: object) -> None:
        """Serve the methods that these services declare."""
        for service in services:
            for rule, handler in rules_of(service):
                path = rule.path
                assert path not in self.rules, f"{path} has two handlers"
                self.rules[path] = rule
                if rule.kind == Kind.UNARY:
                    self.unary[path] = UnaryTask(
                        partial(self._serve_and_record_unary, rule, handler), rule.may_block
                    )
                elif rule.kind in (Kind.SERVER_STREAM, Kind.BIDIRECTIONAL):
                    self.stream[path] = partial(self._serve_stream, rule, handler)
                elif METHODS[path].client_streaming:  # a callback that gets batches of requests
                    serve = partial(self._serve_batch, path, self._wrap_callback(rule, handler))
                    self.stream[path] = PipelinedStream(serve)
                else:
                    self.unary[path] = self._wrap_callback(rule, handler)

    async def _serve_and_record_unary(
        self, rule: Rule, handler: Callable[[Any, Caller], Awaitable[Reply | Message]], call: UnaryCall
    ) -> None:
        """Serve a unary call, with a record for the diagnostics if its method needs one."""
        if rule.path not in self._recorder.paths:
            await self._serve_unary(rule, handler, call)
            return
        record = self._recorder.wrap(rule.path, call)
        try:
            await self._serve_unary(rule, handler, record)
        finally:
            self._recorder.end(record, rpc_errors.CANCELED)  # unless it has a response

    async def _serve_unary(
        self, rule: Rule, handler: Callable[[Any, Caller], Awaitable[Reply | Message]], call: UnaryCall
    ) -> None:
        """Admit and authorize a call, run its handler, and respond. An exception fails the call."""
        caller = Caller(call, self._replica, self._authenticator, self._reads)
        try:
            self._admit(rule, call)
            with self._counted(rule, call):
                request = await self._authorize_and_parse(rule, caller, call.message)
                response = await handler(request, caller)
            reply = self._as_reply(response)
            self._responses.reply_in_parts(call, reply.revision, reply.parts)
        except Exception as error:
            self._responses.fail(call, error)
        finally:
            # Write a large response before its reservation ends, so that its bytes always count.
            if caller.reservation.size > SMALL_BYTES:
                self._reads.flush()  # the transport takes over the memory
            if caller.reservation.size:
                caller.reservation.resize(0)

    async def _serve_stream(
        self, rule: Rule, handler: Callable[..., Awaitable[None]], call: StreamCall
    ) -> None:
        """Admit a streaming call and run its handler. Any exception is raised as its ``RpcError``."""
        try:
            self._admit(rule, call)
            if rule.kind == Kind.BIDIRECTIONAL:
                await handler(call)
                return
            message = await call.receive()
            if message is None:  # the client has half-closed without sending a request
                raise rpc_errors.undecodable(METHODS[rule.path].request.DESCRIPTOR.full_name)
            await self._serve_and_record_responses(rule, handler, call, message)
        except Exception as error:
            raise status_of(self._probe, error).fresh() from None

    async def _serve_and_record_responses(
        self, rule: Rule, handler: Callable[..., Awaitable[None]], call: StreamCall, message: bytes
    ) -> None:
        """Call ``_serve_responses`` with a record for the diagnostics, which ends with the call's status."""
        record = self._recorder.begin(rule.path, message, call, remote_of(call))
        status: RpcError | None = rpc_errors.CANCELED  # remains if the task is cancelled
        try:
            await self._serve_responses(rule, handler, call, record)
            status = None
        except Exception as error:
            status = status_of(self._probe, error)
            raise status.fresh() from None
        finally:
            if status is not None:  # the audit log records a failed download, even if it had begun
                record.is_audited = False
            self._recorder.end(record, status)

    async def _serve_responses(
        self, rule: Rule, handler: Callable[..., Awaitable[None]], call: StreamCall, record: RequestRecord
    ) -> None:
        """Authorize the request of a server-streaming method, and run its handler.

        The traffic monitor counts the request and each response. A background task ends the stream if the
        caller loses a required permission.
        """
        traffic = self._traffic
        message = record.message
        remote = record.remote
        started = record.started
        traffic.record_requests(rule.path, call, remote, (message,))

        def on_send(size: int) -> None:
            traffic.record_response(rule.path, call, remote, message, size)
            if not record.is_audited:
                self._recorder.begin_download(record)

        caller = StreamCaller(call, record, self._authenticator, on_send)
        request = await self._authorize_and_parse(rule, caller, message)
        try:
            async with in_background(caller.monitor):
                await handler(request, caller)
        finally:
            traffic.record_stream_end(rule.path, call, remote, message, caller.sent_bytes, started)

    def _serve_batch(self, path: str, serve: UnaryHandler, batch: RequestBatch) -> None:
        self._traffic.record_requests(path, batch, batch.client.remote, batch.messages)
        serve(batch)

    def _wrap_callback(self, rule: Rule, handler: UnaryHandler) -> UnaryHandler:
        """Wrap a callback in the checks of its rule. An exception fails the call.

        The result runs for nearly every request, so it skips the checks that cannot fail.
        """
        replica = self._replica
        authenticator = self._authenticator
        responses = self._responses
        path = rule.path
        wrap = self._recorder.wrap
        # The renewals of a keep-alive stream arrive in batches, and have no records.
        recorded_paths = () if METHODS[path].client_streaming else self._recorder.paths

        def authorize_and_handle(call: UnaryCall) -> None:
            if rule.access == Access.USER:
                authenticator.require(authenticator.identify(call), check_user)
            handler(call)

        def serve(call: UnaryCall) -> None:
            """Admit and authorize a call, and pass it to the handler now or after ReadIndex."""
            if path in recorded_paths:
                call = wrap(path, call)
            try:
                if (
                    replica.is_learner or replica.is_displaced or not replica.leader_id
                ):  # else ``_admit`` passes
                    self._admit(rule, call)
                metadata = call.metadata
                # A token is checked even while auth seems disabled, because this member may lag.
                needs_auth = (
                    replica.machine.auth.enabled or "token" in metadata or "authorization" in metadata
                )
                if not needs_auth:
                    handler(call)
                elif authenticator.token_is_ahead(call):
                    # This member has yet to apply the entry that issued the token, so it catches up first.
                    replica.requests.read_index(
                        partial(responses.resume, call, authorize_and_handle, ()), call.deadline
                    )
                else:
                    authorize_and_handle(call)
            except Exception as error:
                responses.fail(call, error)

        return serve

    def _admit(self, rule: Rule, call: Credentials) -> None:
        """Raise ``RpcError`` if this member cannot serve the call now."""
        if self._replica.is_displaced and not rule.path.endswith(_DIAGNOSTICS):
            raise rpc_errors.DISPLACED.fresh()
        if self._replica.is_learner and not rule.on_learner:
            raise self._behavior.learner_error.fresh()
        if not self._replica.leader_id and call.metadata.get("hasleader") == "true":
            raise rpc_errors.NO_LEADER.fresh()

    @contextmanager
    def _counted(self, rule: Rule, call: UnaryCall) -> Iterator[None]:
        """Count a call for the duration of the block. Raises ``RpcError`` if its client exceeds a limit.

        The limits are ``Rule.calls_max`` for the calls of its method, and ``REQUEST_BYTES_MAX`` for the large
        requests of all methods.
        """
        client = call.client
        calls = self._calls[rule.path]
        counted_bytes = len(call.message) if len(call.message) > _SMALL_BYTES else 0
        has_room = counted_bytes == 0 or self._request_bytes.admits(client, REQUEST_BYTES_MAX)
        if not (has_room and calls.admits(client, rule.calls_max)):
            raise rpc_errors.TOO_MANY_REQUESTS.fresh()
        calls.add(client, 1)
        self._request_bytes.add(client, counted_bytes)
        try:
            yield
        finally:
            calls.add(client, -1)
            self._request_bytes.add(client, -counted_bytes)
            if not calls:
                del self._calls[rule.path]

    async def _authorize_and_parse(self, rule: Rule, caller: Permission, message: bytes) -> Message:
        """Apply the method's access rule, and return the parsed request.

        Raises:
            RpcError: The request is invalid, or access is denied.
            DecodeError: The request is malformed.
        """
        parse = METHODS[rule.path].request.FromString
        # etcd reports some invalid requests before it checks the caller. A large request is not parsed for an
        # unknown caller, so its error comes from the handler.
        if rule.validate is not None and len(message) <= _SMALL_BYTES:
            rule.validate(parse(message))
        match rule.access:
            case Access.ANYONE | Access.BY_REQUEST:
                pass
            case Access.USER_SINCE_3_5 if not self._behavior.strict_authorization:
                pass
            case Access.USER | Access.USER_SINCE_3_5:
                await caller.require(check_user)
            case Access.ADMIN_PLAIN_ERRORS if not self._behavior.maintenance_auth_codes:
                try:
                    await caller.require(check_admin)
                except RpcError as error:
                    text = error.message.replace("etcdserver: ", "auth: ", 1)
                    raise RpcRejected(Status.UNKNOWN, text) from None
            case _:  # ADMIN, ADMIN_PLAIN_ERRORS, and by default any other
                await caller.require(check_admin)
        return parse(message)

    def _as_reply(self, response: Reply | Message) -> Reply:
        """Give a message the header of the current revision, unless it has one or its type has none."""
        if isinstance(response, Reply):
            return response
        needs_header = "header" in response.DESCRIPTOR.fields_by_name and not response.HasField("header")
        revision = self._replica.machine.revision if needs_header else None
        return Reply(revision, (response.SerializeToString(),))
