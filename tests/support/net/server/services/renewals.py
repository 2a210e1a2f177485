"""Start the renewal of leases in a fake member."""

from __future__ import annotations

from typing import cast

from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.server.pipeline import PipelinedStream, RequestBatch, StreamClient

from tests.support.net.server.service_harness import ServiceHarness


def start_renewals(
    harness: ServiceHarness, *requests: int | bytes, connection: str | None = None, **metadata: str
) -> RequestBatch:
    """Start one batch of renewals. A request is a lease ID or a serialized message."""
    messages = [
        one if isinstance(one, bytes) else rpc.LeaseKeepAliveRequest(ID=one).SerializeToString()
        for one in requests
    ]
    batch = RequestBatch(messages, metadata, "", StreamClient(connection), None, lambda: None)
    cast("PipelinedStream", harness.services.stream["/etcdserverpb.Lease/LeaseKeepAlive"]).handler(batch)
    return batch
