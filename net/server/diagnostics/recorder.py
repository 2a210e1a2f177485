"""Create the record of each request, and pass it to the diagnostics that are on.

By default none of them needs a record in advance, so a unary call has none. The record of a slow call is
built when ``TrafficMonitor`` notices its duration, which it measures anyway.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Final

from tercet.core import rpc_errors
from tercet.core.raft.types import Entry
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.services import METHODS
from tercet.net.common.call import UnaryCall
from tercet.net.config.member_config import MemberConfig
from tercet.net.replica.replica import Replica
from tercet.net.server.auth.authenticator import Credentials, display_name
from tercet.net.server.auth.tokens import TokenProvider
from tercet.net.telemetry.request_record import RecordedCall, RequestRecord
from tercet.net.world import Probe, Span, SpanExporter, World

from ..traffic.monitor import remote_of
from .audit import AuditLog
from .summary import (
    AUTHENTICATE,
    HTTP,
    READ_METHODS,
    read_command,
    result_of,
    shortened,
    summarize,
    summarize_command,
)

#: The longest wait for the collector at shutdown.
_EXPORT_SECONDS: Final = 1.0  # Fixed: a collector that is down must not delay the exit.
_SNAPSHOT: Final = "/etcdserverpb.Maintenance/Snapshot"
_REQUEST_STATS: Final = "request stats"
_SLOW_ENTRY: Final = "apply request took too long"


class RequestRecorder:
    """The diagnostics of one member's requests. The member must serve requests inside ``running``."""

    def __init__(self, world: World, replica: Replica, config: MemberConfig, tokens: TokenProvider) -> None:
        """Set up the diagnostics that ``config`` enables."""
        #: The unary methods whose calls must pass through ``wrap``. The set is changed in place.
        self.paths: set[str] = set()
        self.slow_call_seconds = config.warning_unary_request_duration
        self._world = world
        self._probe: Probe = world.probe
        self._now = world.clock.monotonic
        self._config = config
        self._name_of = partial(display_name, tokens)
        self._audit = AuditLog(world, replica, config, self._user_of) if config.audit_log else None
        self._spans: SpanExporter | None = None
        self._logs_requests = False
        self._on_end = self.end  # bound once, and not for each call
        self.set_log_level(config.log_level)

    @property
    def is_auditing(self) -> bool:
        """Whether the audit log is on."""
        return self._audit is not None

    def set_log_level(self, level: str) -> None:
        """Log every request if ``level`` is debug."""
        self._logs_requests = level == "debug"
        self.paths.clear()
        if self._logs_requests or self._config.enable_distributed_tracing:
            self.paths.update(METHODS)
        elif self._audit is not None:
            self.paths.update(METHODS.keys() - READ_METHODS)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Write the audit log and export spans while the block runs. The exit waits a bounded time for both.

        Raises:
            OSError: The audit log cannot be opened.
        """
        async with AsyncExitStack() as stack:
            if self._config.enable_distributed_tracing and self._world.open_spans is not None:
                self._spans = self._world.open_spans()
                stack.push_async_callback(self._spans.close, _EXPORT_SECONDS)
            if self._audit is not None:
                await stack.enter_async_context(self._audit.queue.writing())
            yield

    def begin(self, path: str, message: bytes, caller: Credentials, remote: str) -> RequestRecord:
        """Return the record of a request that has just arrived. The caller must pass it to ``end``."""
        return RequestRecord(path, message, caller.metadata, caller.client_common_name, remote, self._now())

    def begin_http(self, operation: str, url_path: str, remote: str) -> RequestRecord:
        """Like ``begin``, for a request that is not an RPC."""
        return RequestRecord(HTTP + operation, url_path.encode(errors="replace"), {}, "", remote, self._now())

    def reject_login(self, user: str, remote: str, error: RpcError) -> None:
        """Audit credentials that were rejected in another request than ``Authenticate``."""
        if self._audit is not None:
            login = RequestRecord(AUTHENTICATE, b"", {}, "", remote, self._now(), user)
            self._audit.add_request(login, error, ())

    def wrap(self, path: str, call: UnaryCall) -> RecordedCall:
        """Like ``begin``, for a unary call. Responding to the result ends the record."""
        return RecordedCall(
            path,
            call.message,
            call.metadata,
            call.client_common_name,
            remote_of(call),
            self._now(),
            call=call,
            client=call.client,
            deadline=call.deadline,
            on_end=self._on_end,
        )

    def begin_download(self, record: RequestRecord) -> None:
        """Audit a stream when it sends its first response, and log the start of a snapshot.

        This cannot wait for ``end``, because the client could put off the end of the stream indefinitely.
        """
        record.is_audited = True
        if record.path == _SNAPSHOT:
            user = self._user_of(record)
            self._probe.log("info", "sending database snapshot to client", user=user, remote=record.remote)
        if self._audit is not None and record.path not in READ_METHODS:
            self._audit.add_request(record, None, ())

    def end(self, record: RequestRecord, error: RpcError | None, response: Sequence[bytes] = ()) -> None:
        """Report a request with its error, or else the parts of its response. Later calls do nothing."""
        if record.has_ended:
            return
        record.has_ended = True
        if not record.is_audited and self._audit is not None and record.path not in READ_METHODS:
            self._audit.add_request(record, error, response)
        if self._logs_requests:
            result = result_of(record.path, error)
            self._log_request("debug", record, sum(map(len, response)), result=result)
        if self._spans is not None and self._spans.may_sample(record.metadata):
            self._spans.export(record.metadata, self._span_of(record, error))

    def on_slow_call(
        self, path: str, caller: Credentials, remote: str, request: bytes, sent: int, started: float
    ) -> None:
        """Warn about a slow unary call that has just ended, within the limit on warnings."""
        if not self._probe.limiter.try_suppress(_REQUEST_STATS):
            record = RequestRecord(path, request, caller.metadata, caller.client_common_name, remote, started)
            expected = _format_duration(self.slow_call_seconds)
            self._log_request("warn", record, sent, **{"expected-duration": expected})

    def on_slow_entry(self, entry: Entry, seconds: float) -> None:
        """Warn that applying an entry took ``seconds``. As in etcd, every member does, without an address."""
        if self._probe.limiter.try_suppress(_SLOW_ENTRY):
            return
        command = read_command(entry)
        if command is None:
            return
        summary = summarize_command(command)
        self._probe.log(
            "warn",
            _SLOW_ENTRY,
            took=_format_duration(seconds),
            **{"expected-duration": _format_duration(self._config.warning_apply_duration)},
            operation=summary.operation,
            user=shortened(command.user),
            request=summary.text(),
            index=entry.index,
        )

    def on_invalid_token(self, caller: Credentials) -> None:
        """Log and audit a call whose token was rejected."""
        remote = remote_of(caller)
        self._probe.log("warn", "invalid auth token", remote=remote)
        self.reject_login("", remote, rpc_errors.INVALID_AUTH_TOKEN)

    def _user_of(self, record: RequestRecord) -> str:
        """Return the user, also of a request that ended before its authentication, or while auth is off."""
        return shortened(record.user or self._name_of(record.metadata, record.client_common_name))

    def _log_request(
        self, level: str, record: RequestRecord, response_bytes: int, **extra_fields: object
    ) -> None:
        """Log a request with the message and the field names of etcd."""
        fields = {
            "time spent": _format_duration(self._now() - record.started),
            "remote": record.remote,
            "user": self._user_of(record),
            "response type": record.path,
            "request size": len(record.message),
            "response size": response_bytes,
            "request content": summarize(record.path, record.message).text(),
        }
        self._probe.log(level, _REQUEST_STATS, **fields, **extra_fields)

    def _span_of(self, record: RequestRecord, error: RpcError | None) -> Span:
        """Return the span of a request that has just ended."""

        def attributes() -> dict[str, str | int]:
            """Return the attributes in OpenTelemetry's names. This parses the request, so it is deferred."""
            service, _, method = record.path[1:].partition("/")
            return {
                "rpc.system": "grpc",
                "rpc.service": service,
                "rpc.method": method,
                "rpc.grpc.status_code": 0 if error is None else int(error.code),
                "client.address": record.remote,
                "user.name": self._user_of(record),
                "tercet.request": summarize(record.path, record.message).text(),
            }

        ended = self._world.clock.wall()
        started = ended - (self._now() - record.started)
        failure = None if error is None else result_of(record.path, error)
        return Span(record.path[1:], started, ended, failure, attributes)


def _format_duration(seconds: float) -> str:
    return f"{seconds * 1000:g}ms"
