"""The v2 proxy's HTTP handler: forward each request to a member and relay the response."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from tercet.net.common.address import read_url
from tercet.net.config.member_config import MemberConfig
from tercet.net.connections.http_client import HttpExchange
from tercet.net.server.http.cors import cors_headers
from tercet.net.server.http.handlers import JSON, TEXT, Request, Response, StreamedResponse, plain_error
from tercet.net.server.http.health import CHECKS
from tercet.net.server.http.protocol import Headers
from tercet.net.world import World

from ..metrics import metrics_response
from .endpoints import Endpoints
from .upstream import Upstream, Upstreams

#: A body with a known length up to this size is buffered instead of streamed.
BUFFERED_BYTES_MAX: Final = 256 * 1024
#: Hop-by-hop headers, and headers that the proxy regenerates.
_HOP_BY_HOP: Final = frozenset(
    {"connection", "keep-alive", "proxy-authenticate", "proxy-authorization", "te", "trailers",
     "transfer-encoding", "upgrade", "content-length", "date", "expect"}
)  # fmt: skip
#: Methods that are safe to retry. Members do not deduplicate writes.
_SAFE_METHODS: Final = ("GET", "HEAD", "OPTIONS")
_MONITORING_PATHS: Final = frozenset(
    {"/metrics", "/health"}
    | {f"/{endpoint}" for endpoint in CHECKS}
    | {f"/{endpoint}/{check}" for endpoint, checks in CHECKS.items() for check in checks}
)


class V2ProxyHandler:
    """The proxy's HTTP handler (a ``net.server.http.handlers.Router``)."""

    gateway: Final = None

    def __init__(self, config: MemberConfig, endpoints: Endpoints, upstreams: Upstreams) -> None:
        self.config = config
        self._endpoints = endpoints
        self._upstreams = upstreams

    async def handle(self, world: World, request: Request) -> Response:
        """Forward a request, unless the proxy responds to it itself or is read-only and rejects it."""
        if request.path == "/metrics" and (page := await metrics_response(world)):
            return page
        if request.method == "OPTIONS" and self.config.proxy.mode == "on":
            return Response(200, self._cors(request))
        if self.config.proxy.mode == "readonly" and request.method != "GET":
            return Response(501, [])
        if request.path == "/v2/config/local/proxy":
            return self._local_config(request)
        return await self._forward(world, request)

    def _local_config(self, request: Request) -> Response:
        cors = self._cors(request)
        if request.method != "GET":
            return plain_error(405, "Method Not Allowed", [*cors, ("Allow", "GET")])
        body = msgspec.json.encode({"endpoints": self._endpoints.ordered()})
        return Response(200, [*cors, TEXT], body + b"\n")

    async def _forward(self, world: World, request: Request) -> Response:
        """Return the response of the first member that sends one. A write is not retried once it is sent."""
        started_at = world.clock.monotonic()
        method = request.method
        world.probe.count("etcd_proxy_requests_total", method=method)
        urls = self._endpoints.ordered()
        if not urls:
            return self._dropped_response(
                world, request, 503, "zero_endpoints", "zero endpoints currently available"
            )
        for url in urls:
            may_be_sent = False
            try:
                upstream = await self._upstreams.acquire(url)
                may_be_sent = True
                response = await self._round_trip(upstream, request)
            except OSError as problem:
                self._record_failure(world, method, url, problem)
                if may_be_sent and method not in _SAFE_METHODS:
                    text = f"{url} did not respond: the request may have been applied"
                    return self._dropped_response(world, request, 502, "failed_getting_response", text)
                continue
            except ValueError as problem:  # the request cannot be encoded, so nothing was sent
                return plain_error(400, f"400 Bad Request: {problem}", self._cors(request))
            world.probe.count("etcd_proxy_handled_total", method=method, code=str(response.status))
            elapsed = world.clock.monotonic() - started_at
            world.probe.observe("etcd_proxy_handling_duration_seconds", elapsed, method=method)
            return response
        text = f"unable to get response from {len(urls)} endpoint(s)"
        return self._dropped_response(world, request, 502, "failed_getting_response", text)

    def _record_failure(self, world: World, method: str, url: str, problem: OSError) -> None:
        """Count and log a failed attempt, and let later requests try the other endpoints first."""
        self._endpoints.mark_failed(url)
        world.probe.count("etcd_proxy_dropped_total", method=method, proxying_error="failed_sending_request")
        world.probe.log("warn", "failed to direct request", endpoint=url, error=str(problem))

    def _dropped_response(
        self, world: World, request: Request, status: int, reason: str, text: str
    ) -> Response:
        """Count a request that no member has responded to, and return the error response."""
        world.probe.count("etcd_proxy_dropped_total", method=request.method, proxying_error=reason)
        body = msgspec.json.encode({"message": f"httpproxy: {text}"})
        return Response(status, [*self._cors(request), JSON], body)

    def _cors(self, request: Request) -> Headers:
        return cors_headers(self.config.cors, request.headers.get("origin", ""))

    async def _round_trip(self, upstream: Upstream, request: Request) -> Response:
        """Return the member's response. On failure, close the connection and raise ``OSError``.

        A short body is buffered, and the connection returns to the pool. A body that is long or has an
        unknown length is streamed, and the response then owns the connection.
        """
        try:
            request_headers = _request_headers(request, upstream)
            head = await upstream.request(request.method, request.target, request_headers, request.body)
            response_headers = _response_headers(head)
            if not _has_short_body(head) or request.method == "HEAD":
                return self._streamed_response(upstream, head.status, response_headers)
            parts = []
            while piece := await upstream.receive():
                parts.append(piece)
        except BaseException:
            upstream.close()
            raise
        self._upstreams.release(upstream)
        return Response(head.status, response_headers, b"".join(parts))

    def _streamed_response(self, upstream: Upstream, status: int, headers: Headers) -> Response:
        """Stream a response of unbounded duration, such as a watch or a large directory."""
        is_complete = False

        async def produce(write: Callable[[bytes], Awaitable[None]]) -> None:
            nonlocal is_complete
            while piece := await upstream.receive():
                await write(piece)
            is_complete = True

        def end() -> None:
            if is_complete:
                self._upstreams.release(upstream)
            else:
                upstream.close()

        return StreamedResponse(status, headers, produce, end)


def _request_headers(request: Request, upstream: Upstream) -> Headers:
    """Return the request headers to send to the member."""
    headers = [
        (name, value)
        for name, value in request.headers.items()
        if name not in _HOP_BY_HOP and name != "x-forwarded-for"
    ]
    if "host" not in request.headers:  # optional in HTTP/1.0, but required upstream in HTTP/1.1
        headers.append(("Host", read_url(upstream.url).authority))
    client_host = request.remote.rpartition(":")[0].strip("[]")
    earlier_hops = request.headers.get("x-forwarded-for")
    headers.append(("X-Forwarded-For", f"{earlier_hops}, {client_host}" if earlier_hops else client_host))
    if request.body or request.method not in _SAFE_METHODS:
        headers.append(("Content-Length", str(len(request.body))))
    return headers


def _response_headers(head: HttpExchange) -> Headers:
    """Return the response headers to send to the client."""
    pairs = [(name.decode("latin-1"), value.decode("latin-1")) for name, value in head.raw_headers]
    return [(name, value) for name, value in pairs if name.lower() not in _HOP_BY_HOP]


def _has_short_body(head: HttpExchange) -> bool:
    """Return whether the length of the response's body is known, and at most ``BUFFERED_BYTES_MAX``."""
    if head.status in (204, 304):  # these never have a body
        return True
    length = head.headers.get(b"content-length")
    return length is not None and 0 <= int(length) <= BUFFERED_BYTES_MAX


class V2ProxyMetricsHandler(V2ProxyHandler):
    """The endpoints of ``--listen-metrics-urls``, whose callers must not borrow the proxy's certificate."""

    async def handle(self, world: World, request: Request) -> Response:
        """Serve only the metrics and the health checks."""
        if request.path not in _MONITORING_PATHS:
            return plain_error(404, "404 page not found")
        return await super().handle(world, request)
