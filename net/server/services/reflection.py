"""gRPC server reflection (v1 and v1alpha), which lets generic clients discover services and message types.

Responses contain the descriptors of the checked-in ``.proto`` files. Two of them use private package names in
this process (see ``health.proto``) and are served under their public names.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import cache, partial
from typing import Final

from google.protobuf.descriptor import FileDescriptor
from google.protobuf.descriptor_pb2 import DescriptorProto, FileDescriptorProto

from tercet.core.rpc_errors import Status
from tercet.core.wire.proto import (
    cluster_health_pb2,
    election_pb2,
    health_pb2,
    lock_pb2,
    machines_pb2,
    reflection_pb2,
    rpc_pb2,
    traffic_pb2,
)

from ...common.call import StreamCall
from .declare import Access, bidirectional

_VERSIONS: Final = ("grpc.reflection.v1", "grpc.reflection.v1alpha")
_METHOD: Final = "ServerReflection/ServerReflectionInfo"
_PUBLIC: Final = (
    rpc_pb2.DESCRIPTOR,
    lock_pb2.DESCRIPTOR,
    election_pb2.DESCRIPTOR,
    machines_pb2.DESCRIPTOR,
    traffic_pb2.DESCRIPTOR,
    cluster_health_pb2.DESCRIPTOR,
)

Request = reflection_pb2.ServerReflectionRequest
Response = reflection_pb2.ServerReflectionResponse


class _Descriptors:
    """An index of all descriptor files, symbols and services."""

    def __init__(self) -> None:
        files = [*_with_dependencies(_PUBLIC), _as_package(health_pb2.DESCRIPTOR, "grpc.health.v1")]
        files += [_as_package(reflection_pb2.DESCRIPTOR, version) for version in _VERSIONS]
        self.files = {file.name: file for file in files}
        self.by_symbol = {symbol: file for file in files for symbol in _symbols(file)}
        services = (f"{file.package}.{service.name}" for file in files for service in file.service)
        self.services = sorted(services)


@cache
def _descriptors() -> _Descriptors:
    return _Descriptors()


class ReflectionService:
    """``grpc.reflection.*.ServerReflection`` for all services of this server."""

    @bidirectional(f"/{_VERSIONS[0]}.{_METHOD}", access=Access.ANYONE, on_learner=True)
    @bidirectional(f"/{_VERSIONS[1]}.{_METHOD}", access=Access.ANYONE, on_learner=True)
    async def info(self, call: StreamCall) -> None:
        """Respond to reflection requests until the client half-closes."""
        while (message := await call.receive()) is not None:
            request = Request.FromString(message)
            response = self._respond(request)
            response.valid_host = request.host
            response.original_request.CopyFrom(request)
            await call.send(response.SerializeToString())

    def _respond(self, request: Request) -> Response:
        """Return the response to one request. An unknown name gives an error response, not an exception."""
        response = Response()
        known = _descriptors()
        match request.WhichOneof("message_request"):
            case "list_services":
                for name in known.services:
                    response.list_services_response.service.add(name=name)
            case "file_by_filename":
                _add_file(response, known.files.get(request.file_by_filename), request.file_by_filename)
            case "file_containing_symbol":
                symbol = request.file_containing_symbol
                _add_file(response, known.by_symbol.get(symbol), symbol)
            case "all_extension_numbers_of_type":
                name = request.all_extension_numbers_of_type
                if name in known.by_symbol:
                    response.all_extension_numbers_response.base_type_name = name
                else:
                    _set_not_found(response, f"unknown type: {name}")
            case "file_containing_extension":
                requested = request.file_containing_extension
                _set_not_found(
                    response, f"unknown extension: {requested.containing_type} {requested.extension_number}"
                )
            case _:
                response.error_response.error_code = Status.INVALID_ARGUMENT
                response.error_response.error_message = "empty or unknown reflection request"
        return response


def _add_file(response: Response, file: FileDescriptorProto | None, requested: str) -> None:
    """Add the file, followed by its transitive dependencies, to the response."""
    if file is None:
        _set_not_found(response, f"not found: {requested}")
        return
    files = _descriptors().files
    wanted = {file.name: file}
    for name in _dependencies(file, files):
        wanted[name] = files[name]
    for wanted_file in wanted.values():
        response.file_descriptor_response.file_descriptor_proto.append(wanted_file.SerializeToString())


def _set_not_found(response: Response, text: str) -> None:
    response.error_response.error_code = Status.NOT_FOUND
    response.error_response.error_message = text


def _dependencies(file: FileDescriptorProto, files: dict[str, FileDescriptorProto]) -> Iterator[str]:
    """Yield the names of the file's transitive dependencies, possibly with repetitions."""
    for name in file.dependency:
        yield name
        yield from _dependencies(files[name], files)


def _with_dependencies(files: Iterable[FileDescriptor]) -> list[FileDescriptorProto]:
    """Return the files and their transitive dependencies, each once, breadth first."""
    by_name: dict[str, FileDescriptorProto] = {}
    waiting = list(files)
    while waiting:
        file = waiting.pop(0)
        if file.name not in by_name:
            by_name[file.name] = FileDescriptorProto.FromString(file.serialized_pb)
            waiting += file.dependencies
    return list(by_name.values())


def _as_package(file: FileDescriptor, package: str) -> FileDescriptorProto:
    """Return a copy of the file's descriptor, moved to another package."""
    copy = FileDescriptorProto.FromString(file.serialized_pb)
    rename = partial(_renamed, f".{file.package}.", f".{package}.")
    copy.package = package
    copy.name = package.replace(".", "/") + f"/{file.name.rpartition('/')[2]}"
    for service in copy.service:
        for method in service.method:
            method.input_type = rename(method.input_type)
            method.output_type = rename(method.output_type)
    waiting: list[DescriptorProto] = list(copy.message_type)
    while waiting:
        message = waiting.pop()
        waiting += message.nested_type
        for field in message.field:
            if field.type_name:
                field.type_name = rename(field.type_name)
    return copy


def _renamed(old_prefix: str, new_prefix: str, name: str) -> str:
    return new_prefix + name.removeprefix(old_prefix) if name.startswith(old_prefix) else name


def _symbols(file: FileDescriptorProto) -> Iterator[str]:
    """Yield the fully qualified names that the file defines."""
    waiting = [(file.package, message) for message in file.message_type]
    while waiting:
        prefix, message = waiting.pop()
        name = f"{prefix}.{message.name}"
        yield name
        yield from (f"{name}.{field.name}" for field in message.field)
        yield from (f"{name}.{enum.name}" for enum in message.enum_type)
        waiting += [(name, nested) for nested in message.nested_type]
    for enum in file.enum_type:
        yield f"{file.package}.{enum.name}"
    for service in file.service:
        yield f"{file.package}.{service.name}"
        yield from (f"{file.package}.{service.name}.{method.name}" for method in service.method)
