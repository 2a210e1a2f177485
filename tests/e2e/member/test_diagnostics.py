"""The diagnostics of a real member: the audit log, the debug log, and spans at an OTLP receiver."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

import grpc
import pytest
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2, trace_service_pb2_grpc

from tercet.core.wire.proto import rpc_pb2 as rpc

from tests.support.e2e.processes import HOST, TIMEOUT, Cluster, Member, free_ports, wait_until

TRACE_ID = "0af7651916cd43dd8448eb211c80319c"
PARENT_ID = "b7ad6b7169203331"


class Collector(trace_service_pb2_grpc.TraceServiceServicer):
    """An OTLP receiver that keeps its requests."""

    def __init__(self) -> None:
        self.address = ""
        self.batches: list[Any] = []

    def Export(self, request: Any, context: Any) -> Any:
        self.batches += request.resource_spans
        return trace_service_pb2.ExportTraceServiceResponse()


@pytest.fixture
def collector() -> Iterator[Collector]:
    receiver = Collector()
    with ThreadPoolExecutor(1) as threads:
        server = grpc.server(threads)
        trace_service_pb2_grpc.add_TraceServiceServicer_to_server(receiver, server)
        receiver.address = f"{HOST}:{server.add_insecure_port(f'{HOST}:0')}"
        server.start()
        yield receiver
        server.stop(None).wait()


def put(member: Member, key: bytes, *metadata: tuple[str, str]) -> None:
    with grpc.insecure_channel(member.endpoint) as channel:
        request = rpc.PutRequest(key=key, value=b"hunter2").SerializeToString()
        channel.unary_unary("/etcdserverpb.KV/Put")(request, TIMEOUT, metadata)


@pytest.mark.costly
def test_span_of_a_put_is_a_child_of_the_callers_span(
    tmp_path: Path, collector: Collector, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "50")
    flags = [
        "--enable-distributed-tracing", f"--distributed-tracing-address={collector.address}",
        "--distributed-tracing-instance-id=first",
    ]  # fmt: skip
    with Cluster(tmp_path, flags=flags) as cluster:
        member = cluster.members[0]
        put(member, b"without a parent")
        put(member, b"malformed", ("traceparent", "00-nonsense"))
        put(member, b"not sampled", ("traceparent", f"00-{TRACE_ID}-{PARENT_ID}-00"))
        put(member, b"sampled", ("traceparent", f"00-{TRACE_ID}-{PARENT_ID}-01"))
        wait_until("the collector has a span", lambda: collector.batches)
    (batch,) = collector.batches
    (span,) = batch.scope_spans[0].spans
    assert (span.name, span.kind) == ("etcdserverpb.KV/Put", span.SPAN_KIND_SERVER)
    assert (span.trace_id.hex(), span.parent_span_id.hex()) == (TRACE_ID, PARENT_ID)
    attributes = {
        item.key: item.value.string_value for item in (*batch.resource.attributes, *span.attributes)
    }
    assert (attributes["service.name"], attributes["service.instance.id"]) == ("etcd", "first")
    assert attributes["tercet.request"] == 'key:"sampled"'
    assert b"hunter2" not in batch.SerializeToString()


@pytest.mark.costly
def test_member_flushes_its_audit_log_and_stops_although_the_collector_is_down(tmp_path: Path) -> None:
    audit_log = tmp_path / "audit.log"
    flags = [
        f"--audit-log={audit_log}", "--enable-distributed-tracing",
        "--distributed-tracing-sampling-rate=1000000",
        f"--distributed-tracing-address={HOST}:{free_ports(1)[0]}",
    ]  # fmt: skip
    with Cluster(tmp_path, flags=flags) as cluster:
        member = cluster.members[0]
        put(member, b"quiet")
        level = Request(f"http://{member.endpoint}/config/local/log", b'{"Level":"DEBUG"}', method="PUT")
        urlopen(level, timeout=TIMEOUT).close()
        put(member, b"loud")
        assert member.stop() in (0, -signal.SIGTERM)
    lines = [json.loads(line) for line in audit_log.read_text().splitlines()]
    assert [line["keys"][0]["key"] for line in lines] == ["quiet", "loud"]
    logged = [json.loads(line) for line in member.log.splitlines() if '"level":"debug"' in line]
    (stats,) = [line for line in logged if line.get("response type") == "/etcdserverpb.KV/Put"]
    assert (stats["request content"], stats["remote"]) == ('key:"loud"', lines[1]["address"])
    assert "hunter2" not in member.log


@pytest.mark.costly
def test_tracing_without_the_sdk_names_the_extra(tmp_path: Path) -> None:
    program = "import sys; sys.modules['opentelemetry'] = None; from tercet.__main__ import main; main()"
    command = [sys.executable, "-c", program, "--enable-distributed-tracing"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=TIMEOUT)
    assert done.returncode == 1
    assert "install 'tercet[tracing]'" in done.stderr
