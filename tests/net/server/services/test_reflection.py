"""Tests for server reflection, using gRPC's reflection client instead of ``.proto`` files."""

from __future__ import annotations

from typing import Any

import grpc
import trio
from google.protobuf.descriptor import FileDescriptor
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message_factory import GetMessageClass
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

from tercet.core.wire.proto import reflection_pb2 as reflection
from tercet.core.wire.services import METHODS
from tercet.net.server.services.reflection import ReflectionService

from tests.support.net.server.stub_server import Services, serving

PATHS = [f"/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo" for version in ("v1", "v1alpha")]


def _services() -> Services:
    return Services({}, dict.fromkeys(PATHS, ReflectionService().info))


async def test_generic_client_discovers_every_service_and_method() -> None:
    def discover(address: str) -> dict[str, Any]:
        with grpc.insecure_channel(address, options=[("grpc.use_local_subchannel_pool", 1)]) as channel:
            database = ProtoReflectionDescriptorDatabase(channel)
            pool = DescriptorPool(database)
            names = list(database.get_services())
            return {name: pool.FindServiceByName(name) for name in names}

    async with serving(_services()) as (_, address):
        found = await trio.to_thread.run_sync(discover, address)
    paths = {f"/{name}/{method.name}" for name, service in found.items() for method in service.methods}
    assert paths == set(METHODS)
    put = found["etcdserverpb.KV"].methods_by_name["Put"].input_type
    request = GetMessageClass(put)(key=b"k", value=b"v", lease=7)
    own = METHODS["/etcdserverpb.KV/Put"].request.FromString(request.SerializeToString())
    assert (own.key, own.lease) == (b"k", 7)  # type: ignore[attr-defined]
    check = found["grpc.health.v1.Health"].methods_by_name["Check"]
    assert check.input_type.full_name == "grpc.health.v1.HealthCheckRequest"
    assert isinstance(check.containing_service.file, FileDescriptor)


async def test_every_request_kind_gets_a_response() -> None:
    service = ReflectionService()
    requests = [
        reflection.ServerReflectionRequest(host="h", file_containing_symbol="mvccpb.KeyValue.key"),
        reflection.ServerReflectionRequest(file_by_filename="no.proto"),
        reflection.ServerReflectionRequest(all_extension_numbers_of_type="mvccpb.Event"),
        reflection.ServerReflectionRequest(all_extension_numbers_of_type="no.Type"),
        reflection.ServerReflectionRequest(
            file_containing_extension=reflection.ExtensionRequest(containing_type="mvccpb.Event")
        ),
        reflection.ServerReflectionRequest(),
    ]
    stream = _Stream(requests)
    await service.info(stream)
    first, missing, numbers, no_type, extension, empty = stream.responses
    assert first.valid_host == "h"
    assert first.original_request == requests[0]
    assert len(first.file_descriptor_response.file_descriptor_proto) == 1
    assert (missing.error_response.error_code, missing.error_response.error_message) == (
        5, "not found: no.proto",
    )  # fmt: skip
    assert numbers.all_extension_numbers_response.base_type_name == "mvccpb.Event"
    assert no_type.error_response.error_code == extension.error_response.error_code == 5
    assert empty.error_response.error_code == 3


class _Stream:
    def __init__(self, requests: list[reflection.ServerReflectionRequest]) -> None:
        self.metadata: dict[str, str] = {}
        self.client_common_name = ""
        self._requests = [request.SerializeToString() for request in requests]
        self.responses: list[reflection.ServerReflectionResponse] = []

    async def receive(self) -> bytes | None:
        return self._requests.pop(0) if self._requests else None

    async def send(self, message: bytes) -> None:
        self.responses.append(reflection.ServerReflectionResponse.FromString(message))

    def finish(self, code: int = 0, message: str = "") -> None:
        raise AssertionError(f"finished early: {code} {message}")
