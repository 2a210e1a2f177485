"""HTTP endpoints of the client, peer and metrics ports: version, health, metrics and members.

Handlers map a request to a response; ``connection`` routes requests to them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Final, Protocol, TypeAlias
from urllib.parse import parse_qs, unquote

from google.protobuf.json_format import MessageToJson

from tercet.core.members import MemberView
from tercet.core.v2 import auth as v2_auth
from tercet.net.common.response_memory import Account, Reservation
from tercet.net.config.member_config import UNBOUNDED_STREAMS, MemberConfig
from tercet.net.replica.replica import Replica
from tercet.net.telemetry.metrics import CONTENT_TYPE, Metrics
from tercet.net.world import World

from ...common.call import Methods
from ...replica.startup_gate import StartupGate
from ...telemetry.request_record import RequestRecord
from ..diagnostics.recorder import RequestRecorder
from ..gateway.gateway import Gateway
from ..gateway.json_codec import dumps
from ..grpc.durations import CallDurations
from ..health_monitor import HealthMonitor
from .debug import InvalidLogLevel, set_log_level, variables
from .health import CHECKS, NO_NOTICES, HealthChecks, Notices, health_body
from .protocol import Headers, InlineRouter

#: Streams a body by calling the given function with each chunk.
Produce: TypeAlias = Callable[[Callable[[bytes], Awaitable[None]]], Awaitable[None]]

TEXT: Final = ("Content-Type", "text/plain; charset=utf-8")
JSON: Final = ("Content-Type", "application/json")
CHUNKED: Final = ("Transfer-Encoding", "chunked")
_NO_SNIFF: Final = ("X-Content-Type-Options", "nosniff")
_MONITORING_PATHS: Final = frozenset({"/metrics", "/health", "/livez", "/readyz"})
#: The endpoints of the client port that anyone may call. They expose no client data, and change nothing.
OPEN_PATHS: Final = _MONITORING_PATHS | {"/version", "/debug/vars"}


class Response(Exception):
    """A complete response. Handlers may return it or raise it."""

    def __init__(self, status: int, headers: Headers, body: bytes = b"") -> None:
        super().__init__(status)
        self.status = status
        self.headers = headers
        self.body = body
        #: Counts the body until it has been sent.
        self.reservation: Reservation | None = None


class StreamedResponse(Response):
    """A response with a streamed body.

    Args:
        produce: Writes the body and is cancelled if the client disconnects. If it raises ``OSError``, the
            connection is aborted so that the body does not look complete.
        end: Always called afterwards, even if nothing was sent.
    """

    def __init__(self, status: int, headers: Headers, produce: Produce, end: Callable[[], None]) -> None:
        super().__init__(status, headers)
        self.produce = produce
        self.end = end


def plain_error(status: int, text: str, extra: Headers | None = None) -> Response:
    """Return a plain-text error response. The ``extra`` headers come first."""
    return Response(status, [*(extra or []), TEXT, _NO_SNIFF], f"{text}\n".encode())


def _json_error(status: int, message: str) -> Response:
    return Response(status, [JSON], dumps({"message": message}).encode())


def _not_found() -> Response:
    return plain_error(404, "404 page not found")


def _method_not_allowed(allowed_method: str) -> Response:
    return plain_error(405, "Method Not Allowed", [("Allow", allowed_method)])


def _member_json(member: MemberView) -> dict[str, object]:
    """Return an element of the peer port's ``/members``. As in etcd, empty optional fields are omitted."""
    fields: dict[str, object] = {"id": member.id, "peerURLs": list(member.peer_urls)}
    if member.is_learner:
        fields["isLearner"] = True
    if member.name:
        fields["name"] = member.name
    if member.client_urls:
        fields["clientURLs"] = list(member.client_urls)
    return fields


class Request:
    """A parsed request with its body."""

    __slots__ = (
        "account", "body", "headers", "method", "path", "query", "record", "remote", "search", "target",
    )  # fmt: skip

    def __init__(
        self, method: str, target: str, headers: Mapping[str, str], body: bytes, remote: str,
        account: Account | None = None,
    ) -> None:  # fmt: skip
        """Split ``target`` into the decoded ``path``, the raw ``search`` string and the parsed ``query``."""
        self.account = account  # of the connection
        self.record: RequestRecord | None = None  # of a change through the v2 API, for the audit log
        self.target = target  # raw path and query
        path, _, self.search = target.partition("?")
        self.method = method
        self.path = unquote(path)
        self.query = parse_qs(self.search, keep_blank_values=True)
        self.headers = headers  # by lowercase name
        self.remote = remote
        self.body = body


class Router(Protocol):
    """The endpoints of one port, and its gateway if it has one."""

    @property
    def gateway(self) -> Gateway | None: ...

    @property
    def config(self) -> MemberConfig: ...

    async def handle(self, world: World, request: Request) -> Response:
        """Return the response to a request that is not a gateway call."""


class V2Handlers(InlineRouter, Protocol):
    """The handlers of the v2 API."""

    async def handle(self, world: World, request: Request) -> Response:
        """Return the response to a request under ``/v2/``."""


class Handlers:
    """The endpoints of the client port, or of the peer port if ``methods`` is None."""

    COMPONENTS = ("gateway",)
    PENDING_WORK = ("_scrapes",)

    def __init__(
        self,
        replica: Replica,
        config: MemberConfig,
        methods: Methods | None,
        v2: V2Handlers | None = None,
        gate: StartupGate | None = None,
        durations: CallDurations | None = None,
        health_monitor: HealthMonitor | None = None,
        notices: Notices = NO_NOTICES,
    ) -> None:
        """Create the handlers. ``connection.make_http1_handler`` describes the arguments."""
        self._health_monitor = health_monitor
        self._replica = replica
        self._v2 = v2
        self._gate = gate
        self.config = config
        self._health = HealthChecks(replica, gate, notices)
        # A member's services have a console and a recorder; other implementations of ``Methods`` do not.
        console: Any = getattr(methods, "console", None)
        self._console: Callable[[World, Request], Awaitable[Response]] | None = None
        if console is not None:
            self._console = console.handle
        self._recorder: RequestRecorder | None = getattr(methods, "request_recorder", None)
        self._scrapes = 0  # in flight
        has_stream_limit = 0 < config.max_concurrent_streams < UNBOUNDED_STREAMS
        max_calls = config.max_concurrent_streams if has_stream_limit else None
        self.gateway: Gateway | None = None
        if methods is not None:
            self.gateway = Gateway(methods, config.behavior, max_calls=max_calls, durations=durations)

    async def handle(self, world: World, request: Request) -> Response:
        """Return the response to a request that is not a gateway call."""
        path = request.path
        if self.gateway is None:
            return self._serve_peer(request)
        if request.method == "OPTIONS":
            return Response(200, [])
        if self._v2 is not None and path.startswith("/v2/"):
            return await self._v2.handle(world, request)
        is_console_path = path.split("/")[1:2] == ["ui"]
        if is_console_path and self._console is not None:
            return await self._console(world, request)
        if path == "/config/local/log":
            return self._serve_log_level(world, request)
        return await self._serve_open(world, request, OPEN_PATHS)

    async def _serve_open(self, world: World, request: Request, paths: frozenset[str]) -> Response:
        """Serve a request without credentials if its path is one of ``paths``."""
        endpoint, _, check = request.path[1:].partition("/")
        path = f"/{endpoint}" if endpoint in CHECKS else request.path  # "/readyz/NAME" runs one check
        if path not in paths:
            return _not_found()
        match path:
            case "/version":
                return self._version(request)
            case "/health":
                return await self._serve_health(world, request)
            case "/livez" | "/readyz":
                return await self._serve_checks(world, request, endpoint, check)
            case "/metrics":
                return await self._serve_metrics(world)
            case "/debug/vars":
                headers = [("Content-Type", "application/json; charset=utf-8"), CHUNKED]
                return Response(200, headers, variables(self._replica))
        return _not_found()

    def _serve_peer(self, request: Request) -> Response:
        """Serve the peer port: the version, the health report and the members."""
        if request.path == "/version":
            return self._version(request)
        if request.path == "/report" and self._health_monitor is not None:
            if request.method != "GET":
                return _method_not_allowed("GET")
            return Response(200, [JSON], MessageToJson(self._health_monitor.reporter.own_report()).encode())
        if request.path == "/members":
            if request.method != "GET":
                return _method_not_allowed("GET")
            members = [_member_json(member) for member in self._replica.members()]
            cluster = ("X-Etcd-Cluster-Id", f"{self._replica.cluster_id:x}")
            incarnation = ("X-Tercet-Incarnation", self._replica.incarnation.encode().decode())
            return Response(200, [JSON, cluster, incarnation], dumps(members).encode() + b"\n")
        return _not_found()

    def _version(self, request: Request) -> Response:
        if request.method != "GET":
            return _method_not_allowed("GET")
        cluster = self._replica.machine.cluster_version
        body = {"etcdserver": self.config.reported_version, "etcdcluster": cluster or "not_decided"}
        if self.config.behavior.storage_fields:
            body["storage"] = cluster or "unknown"
        return Response(200, [JSON], dumps(body).encode())

    async def _serve_health(self, world: World, request: Request) -> Response:
        """Serve ``/health``: 200 if the member is healthy, otherwise 503 with the reason."""
        if request.method != "GET":
            return _method_not_allowed("GET")
        serializable = request.query.get("serializable", [""])[0] == "true"
        exclude = [name for name in request.query.get("exclude", []) if name]
        failure_reason = await self._health.health(world, serializable=serializable, exclude=exclude)
        world.probe.count("etcd_server_health_failures" if failure_reason else "etcd_server_health_success")
        if failure_reason:
            world.probe.log("warn", "health check failed", path="/health", reason=failure_reason)
            return plain_error(503, health_body(self.config, failure_reason, is_healthy=False))
        body = health_body(self.config, self._health.warning(exclude), is_healthy=True)
        return Response(200, [TEXT], body.encode())

    async def _serve_checks(
        self, world: World, request: Request, endpoint: str, single_check: str
    ) -> Response:
        """Serve ``/livez`` or ``/readyz``: 200 if the checks pass, otherwise 503 with a line for each.

        ``single_check`` is the NAME of a request for ``/readyz/NAME``. If it is "", all checks run, except
        those in ``?exclude=``.
        """
        if request.method != "GET":
            return _method_not_allowed("GET")
        names = [name for name in CHECKS[endpoint] if name not in request.query.get("exclude", [])]
        if single_check:
            if single_check not in CHECKS[endpoint]:
                return _not_found()
            names = [single_check]
        lines: list[str] = []
        failures: list[str] = []
        for name in names:
            reason = await self._health.run(world, endpoint, name)
            if reason:
                failures.append(f"{name}: {reason}")
            self._count_check(world, endpoint, name, healthy=not reason)
            lines.append(f"[-]{name} failed: {reason}" if reason else f"[+]{name} ok")
        if failures:
            world.probe.log("warn", "health check failed", path=f"/{endpoint}", reason="; ".join(failures))
            return plain_error(503, "\n".join([*lines, ""]))
        if "verbose" in request.query:
            lines.append("ok")
            return Response(200, [TEXT, _NO_SNIFF], "\n".join(lines).encode() + b"\n")
        return Response(200, [TEXT, _NO_SNIFF], b"ok\n")

    @staticmethod
    def _count_check(world: World, endpoint: str, name: str, *, healthy: bool) -> None:
        labels = {"name": name, "type": endpoint}
        world.probe.gauge("etcd_server_healthcheck", float(healthy), **labels)
        status = "success" if healthy else "error"
        world.probe.count("etcd_server_healthchecks_total", status=status, **labels)

    def _serve_log_level(self, world: World, request: Request) -> Response:
        """Set the log level, if the member knows that neither API has authentication enabled."""
        machine = self._replica.machine
        remedy = "to change the log level, restart the member with --log-level"
        if machine.auth.enabled or v2_auth.enabled(machine.v2.secrets):
            return _json_error(403, f"Authentication is enabled: {remedy}")
        if request.method != "PUT":
            return _method_not_allowed("PUT")
        if self._gate is not None and not self._gate.is_open:
            return _json_error(503, f"Authentication may be enabled in entries not yet applied: {remedy}")
        try:
            level = set_log_level(world.probe, request.body)
        except InvalidLogLevel as error:
            return _json_error(400, str(error))
        if self._recorder is not None:
            self._recorder.set_log_level(level)
        return Response(204, [])

    async def _serve_metrics(self, world: World) -> Response:
        """Serve ``/metrics``. The samples are gathered in the event loop, and rendered outside it."""
        metrics = getattr(world.probe, "metrics", None)
        if not isinstance(metrics, Metrics):  # a simulated member has no metrics registry
            return _not_found()
        if self._health_monitor is not None:
            await self._health_monitor.prepare_samples()
        metrics.count("promhttp_metric_handler_requests_total", labels={"code": "200"})
        metrics.gauge("promhttp_metric_handler_requests_in_flight", self._scrapes + 1.0)
        self._scrapes += 1
        try:
            text = await world.compute.run(partial(metrics.render, metrics.gather()))
        finally:
            self._scrapes -= 1
        return Response(200, [("Content-Type", CONTENT_TYPE), CHUNKED], text)


class MetricsHandler(Handlers):
    """The endpoints of ``--listen-metrics-urls``."""

    async def handle(self, world: World, request: Request) -> Response:
        """Serve only the metrics and the health checks."""
        return await self._serve_open(world, request, _MONITORING_PATHS)
