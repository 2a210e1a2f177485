"""The production ``SpanExporter``: OpenTelemetry's SDK, with OTLP over gRPC and without TLS, as in etcd.

Importing this module needs the ``tracing`` extra. The SDK sends spans from its own thread, and drops them
when its queue is full.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

import trio
from opentelemetry.context import Context
from opentelemetry.exporter.otlp.proto.grpc.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.sdk.trace.sampling import ParentBasedTraceIdRatio
from opentelemetry.trace import SpanKind, StatusCode
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from ..config.member_config import MemberConfig
from ..world import Probe, Span

_MILLION: Final = 1_000_000


class OtlpSpans:
    """Exports one member's spans. It does not touch the global tracer of an embedding program."""

    def __init__(self, config: MemberConfig) -> None:
        """Start a tracer that follows the parent span's sampling, and otherwise the configured rate."""
        self._ratio = min(config.distributed_tracing_sampling_rate, _MILLION) / _MILLION
        attributes = {"service.name": config.distributed_tracing_service_name}
        if config.distributed_tracing_instance_id:
            attributes["service.instance.id"] = config.distributed_tracing_instance_id
        self._provider = TracerProvider(
            ParentBasedTraceIdRatio(self._ratio), Resource.create(attributes), shutdown_on_exit=False
        )
        self._exporter = OTLPSpanExporter(config.distributed_tracing_address, insecure=True)
        self._provider.add_span_processor(BatchSpanProcessor(self._exporter))
        self._tracer = self._provider.get_tracer("tercet")
        self._propagator = TraceContextTextMapPropagator()

    def may_sample(self, metadata: Mapping[str, str]) -> bool:
        """Return False if no span is sampled without a parent, and the request names none."""
        return self._ratio > 0 or "traceparent" in metadata

    def export(self, metadata: Mapping[str, str], span: Span) -> None:
        """Queue a span, as a child of the one that ``metadata`` names, if it is sampled."""
        # An empty context, because the current one belongs to whichever task completes the request.
        parent = self._propagator.extract(metadata, Context())
        exported = self._tracer.start_span(
            span.name, parent, SpanKind.SERVER, start_time=int(span.started * 1e9)
        )
        if exported.is_recording():
            exported.set_attributes(span.attributes())
            if span.error is not None:
                exported.set_status(StatusCode.ERROR, span.error)
            exported.end(int(span.ended * 1e9))

    async def close(self, seconds: float) -> None:
        """Send the queued spans for at most ``seconds``, even if cancelled."""
        with trio.move_on_after(seconds, shield=True) as waiting, suppress(RuntimeError):  # no thread
            limiter = trio.CapacityLimiter(1)  # an embedding program may have exhausted the default one
            await trio.to_thread.run_sync(self._provider.shutdown, limiter=limiter, abandon_on_cancel=True)
        if waiting.cancelled_caught:
            self._exporter.shutdown()  # ends its retries, and thereby the abandoned thread


class _ProbeHandler(logging.Handler):
    def __init__(self, probe: Probe) -> None:
        super().__init__(logging.WARNING)
        self._probe = probe

    def emit(self, record: logging.LogRecord) -> None:
        self._probe.log("warn", "distributed tracing reported a problem", error=record.getMessage())


def redirect_sdk_log(probe: Probe) -> None:
    """Pass the SDK's warnings to the member's log. By default it writes them to stderr, which can block."""
    logger = logging.getLogger("opentelemetry")
    logger.addHandler(_ProbeHandler(probe))
    logger.propagate = False
