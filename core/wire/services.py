"""The methods of etcd's gRPC services by path, read from the protobuf descriptors.

A path has the form ``/package.Service/Method``, as in HTTP/2's ``:path``. The server, the JSON gateway and
the client library look up request and response types here, so the ``.proto`` files are the only definition.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Final

from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from .proto import (
    cluster_health_pb2,
    election_pb2,
    health_pb2,
    lock_pb2,
    machines_pb2,
    reflection_pb2,
    rpc_pb2,
    traffic_pb2,
)

#: Tercet's own metadata key for ``Maintenance.MoveLeader``, which etcd ignores. With "true", a follower
#: forwards the request, and the target 0 lets the leader choose.
FORWARD_TRANSFER: Final = "tercet-forward-transfer"
#: Such a key for a ``KV.Txn`` that only gets single keys. With "true", the member may omit the last results.
PARTIAL_RESULTS: Final = "tercet-partial-results"

#: The response to a batch of calls ends with the result that takes it beyond this size, and the client sends
#: the other calls again. Otherwise none of them would succeed on a link that is too narrow for all results.
BATCH_RESPONSE_BYTES: Final = 256 << 10


@dataclass(frozen=True, slots=True)
class Method:
    """One RPC: its message classes and which sides stream."""

    path: str
    request: type[Message]
    response: type[Message]
    client_streaming: bool
    server_streaming: bool


_FILES = (
    rpc_pb2.DESCRIPTOR, lock_pb2.DESCRIPTOR, election_pb2.DESCRIPTOR, health_pb2.DESCRIPTOR,
    reflection_pb2.DESCRIPTOR, machines_pb2.DESCRIPTOR, traffic_pb2.DESCRIPTOR, cluster_health_pb2.DESCRIPTOR,
)  # fmt: skip
#: Services whose paths differ from their file's package (see ``health.proto``).
_SERVICE_ALIASES = {
    "tercetpb.health.Health": ("grpc.health.v1.Health",),
    "tercetpb.reflection.ServerReflection": (
        "grpc.reflection.v1.ServerReflection", "grpc.reflection.v1alpha.ServerReflection",
    ),
}  # fmt: skip


def _read_methods() -> dict[str, Method]:
    """Return the methods of all services in ``_FILES`` by path, using the aliases where there are any."""
    methods: dict[str, Method] = {}
    for service in (service for file in _FILES for service in file.services_by_name.values()):
        for name in _SERVICE_ALIASES.get(service.full_name, (service.full_name,)):
            for method in service.methods:
                path = f"/{name}/{method.name}"
                methods[path] = Method(
                    path,
                    GetMessageClass(method.input_type),
                    GetMessageClass(method.output_type),
                    bool(method.client_streaming),
                    bool(method.server_streaming),
                )
    return methods


#: Every method of every service, by path.
METHODS: Mapping[str, Method] = MappingProxyType(_read_methods())
