"""The requests that the load generator repeats: real protobuf messages in gRPC's five-byte frame."""

from __future__ import annotations

import base64
import json
from dataclasses import dataclass

from tercet.core.wire.proto import rpc_pb2 as rpc

__all__ = ["KEY", "OPERATIONS", "V2_OPERATIONS", "VALUE_BYTES", "Operation", "grpc_frame"]

KEY = b"/bench/key-0001"
VALUE_BYTES = 256


@dataclass(frozen=True, slots=True)
class Operation:
    """One kind of request: its name in the table, its gRPC path and its framed body."""

    name: str
    path: str
    body: bytes
    writes: bool
    #: The weight of this operation in the number of requests asked for: reads are cheaper, so more of them.
    weight: float = 1.0
    #: Over HTTP/1.1: one request at a time on a connection, whatever the load says of streams.
    http1: bool = False
    #: For HTTP/1.1.
    method: str = "POST"
    content_type: str = "application/json"


def grpc_frame(message: bytes) -> bytes:
    """Put gRPC's prefix (not compressed, length) before a serialised message."""
    return b"\x00" + len(message).to_bytes(4, "big") + message


def _put() -> bytes:
    return grpc_frame(rpc.PutRequest(key=KEY, value=b"v" * VALUE_BYTES).SerializeToString())


def _range(serializable: bool) -> bytes:
    return grpc_frame(rpc.RangeRequest(key=KEY, serializable=serializable).SerializeToString())


def _text(data: bytes) -> str:
    return base64.b64encode(data).decode()


def _json(**fields: object) -> bytes:
    return json.dumps(fields).encode()


_RANGE = "/etcdserverpb.KV/Range"

#: In the order in which a round runs them: reads of a fresh server, writes, and reads after the burst.
OPERATIONS: tuple[Operation, ...] = (
    Operation("range-serializable", _RANGE, _range(True), writes=False, weight=2.0),
    Operation("range-linearizable", _RANGE, _range(False), writes=False, weight=2.0),
    Operation("put", "/etcdserverpb.KV/Put", _put(), writes=True),
    Operation("range-linearizable-after-puts", _RANGE, _range(False), writes=False, weight=1.0),
    Operation("json-range", "/v3/kv/range", _json(key=_text(KEY)), writes=False, weight=0.2, http1=True),
    Operation(
        "json-put",
        "/v3/kv/put",
        _json(key=_text(KEY), value=_text(b"v" * VALUE_BYTES)),
        writes=True,
        weight=0.2,
        http1=True,
    ),
)

_V2_KEY = "/v2/keys/bench/key-0001"

#: The same of API 2.
V2_OPERATIONS: tuple[Operation, ...] = (
    Operation(
        "v2-put", _V2_KEY, b"value=" + b"v" * VALUE_BYTES, writes=True, weight=0.2, http1=True,
        method="PUT", content_type="application/x-www-form-urlencoded",
    ),
    Operation("v2-get", _V2_KEY, b"", writes=False, weight=0.4, http1=True, method="GET"),
    Operation(
        "v2-get-quorum", f"{_V2_KEY}?quorum=true", b"", writes=False, weight=0.2, http1=True, method="GET"
    ),
)  # fmt: skip
