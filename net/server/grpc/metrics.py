"""gRPC server metrics, collected at scrape time: calls by method and status, durations and bytes.

The counters live on each ``Route``, so a request costs one increment.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from tercet.core.rpc_errors import Status
from tercet.core.wire.http2.request_head import Route
from tercet.core.wire.services import METHODS
from tercet.net.telemetry.metric_names import GRPC_SECONDS, SECONDS
from tercet.net.telemetry.metrics import Histogram, HistogramSample, Labels, Sample

from ..state import ServerState

__all__ = ["CODE_NAMES", "duration_samples", "grpc_samples"]

#: Status code names as spelled in grpc-go's metrics.
CODE_NAMES = {
    code: "OK" if code == 0 else code.name.title().replace("_", "").replace("Cancelled", "Canceled")
    for code in Status
}

_KINDS = {
    (False, False): "unary",
    (True, False): "client_stream",
    (False, True): "server_stream",
    (True, True): "bidi_stream",
}


def _kind(path: str, route: Route) -> str:
    """Return grpc-go's ``grpc_type`` label for a method."""
    method = METHODS.get(path)
    if method is None:  # a Tercet-specific service
        return "bidi_stream" if route.streaming else "unary"
    return _KINDS[method.client_streaming, method.server_streaming]


def _request_type(path: str) -> str:
    """Return etcd's ``type`` label for a method, or "" if etcd does not time it as a request."""
    service, _, method = path.removeprefix("/etcdserverpb.").partition("/")
    if service == "Auth":
        return method if method.startswith("Auth") else f"Auth{method}"
    if service in ("KV", "Lease") or method == "Alarm":
        return {"Compact": "Compaction", "LeaseKeepAlive": ""}.get(method, method)
    return ""


def _labels(path: str, route: Route) -> Labels:
    service, _, method = path[1:].rpartition("/")
    return (("grpc_method", method), ("grpc_service", service), ("grpc_type", _kind(path, route)))


def duration_samples(server: ServerState) -> Iterator[HistogramSample]:
    """Yield the histograms of call durations, for ``Metrics.add_source``."""
    for path, route in server.routes.items():
        handling = Histogram(GRPC_SECONDS)
        request_type = _request_type(path)
        for success, recorded in server.durations.of(path):
            handling.add(recorded)
            if request_type:
                requests = Histogram(SECONDS)
                requests.add(recorded)
                labels = (("success", str(success).lower()), ("type", request_type))
                yield requests.sample("etcd_server_request_duration_seconds", labels)
        if server.limits.extensive_metrics:
            yield handling.sample("grpc_server_handling_seconds", _labels(path, route))


def grpc_samples(server: ServerState, in_flight: Mapping[Route, int]) -> Iterator[Sample]:
    """Yield samples for ``Metrics.add_source``. ``in_flight`` counts the in-flight calls per route.

    Every method is reported with status OK from the start, so a method that was never called shows 0.
    """
    yield Sample("etcd_network_client_grpc_received_bytes_total", server.received_bytes)
    yield Sample("etcd_network_client_grpc_sent_bytes_total", server.sent_bytes)
    requests: dict[tuple[str, str], int] = {}
    for path, route in server.routes.items():
        kind = _kind(path, route)
        labels = _labels(path, route)
        started = 0
        received = 0
        sent = 0
        handled = {0: 0}
        for version, one in (("unknown", route), *route.versions.items()):
            begun = one.ok + sum(one.failed.values()) + in_flight.get(one, 0)
            started += begun
            received += one.received if one.streaming else begun
            sent += one.sent if one.streaming else one.ok
            handled[0] += one.ok
            for code, count in one.failed.items():
                handled[code] = handled.get(code, 0) + count
            shape = "unary" if kind == "unary" else "stream"
            requests[version, shape] = requests.get((version, shape), 0) + begun
        yield Sample("grpc_server_started_total", started, labels)
        yield Sample("grpc_server_msg_received_total", received, labels)
        yield Sample("grpc_server_msg_sent_total", sent, labels)
        for code, count in sorted(handled.items()):
            name = CODE_NAMES[Status(code)] if 0 <= code <= 16 else str(code)
            yield Sample("grpc_server_handled_total", count, (("grpc_code", name), *labels))
    for (version, shape), count in requests.items():
        if count:
            client_labels = (("client_api_version", version), ("type", shape))
            yield Sample("etcd_server_client_requests_total", count, client_labels)
