"""Validate request headers against RFC 9113, 8.3 and gRPC's rules, once per distinct field list.

Apart from ``grpc-timeout``, a client repeats the same few field lists. A head is therefore built without the
timeout, cached by its fields and shared by later requests. Everything that depends only on the fields
(method, path, route, content type, rejection) is decided once.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any

import msgspec

from tercet.core.rpc_errors import Status

from ..grpc import percent_encode
from . import http1
from .hpack import Field, encode_plain

_REQUIRED_PSEUDO = (b":method", b":scheme", b":path")
_PSEUDO = (*_REQUIRED_PSEUDO, b":authority")
_GRPC = "application/grpc"
#: Visible ASCII except uppercase letters and the colon (RFC 9113, 8.2.1).
_legal_name = re.compile(rb"[!-9;-@\[-~]+").fullmatch


#: Maximum number of client API versions that are counted separately; clients can send arbitrary values.
_VERSIONS_MAX = 8
#: A content-length with this many digits fits in 63 bits.
_LENGTH_DIGITS_MAX = 18


class Route:
    """The handler of one path, and the counters of its calls.

    Calls are counted per client API version (``versions``). This is free per request, because the route is
    part of the cached request head.
    """

    __slots__ = ("failed", "handler", "ok", "received", "sent", "streaming", "versions")

    def __init__(self, *, streaming: bool, handler: Any) -> None:
        """Create a route without calls. ``streaming`` is False for a unary method."""
        self.streaming = streaming
        #: Owned by the driver; opaque to the protocol.
        self.handler = handler
        #: Calls that ended with OK.
        self.ok = 0
        #: Other calls, by status code. A call that the client abandoned counts as canceled.
        self.failed: dict[int, int] = {}
        #: Messages of streaming calls; the driver updates these counters.
        self.received = 0
        self.sent = 0
        #: Per-version copies of this route; empty in the copies.
        self.versions: dict[str, Route] = {}

    def for_version(self, version: str) -> Route:
        """Return the route for a client API version; ``self`` if it is empty or exceeds the version limit."""
        if version in self.versions:
            return self.versions[version]
        if not version or len(self.versions) >= _VERSIONS_MAX:
            return self
        route = Route(streaming=self.streaming, handler=self.handler)
        self.versions[version] = route
        return route

    def count(self, code: int) -> None:
        """Count a call that ended with ``code``."""
        if code:
            self.failed[code] = self.failed.get(code, 0) + 1
        else:
            self.ok += 1


#: The route of requests with an unknown path.
NO_ROUTE = Route(streaming=False, handler=None)


class RequestHead(msgspec.Struct, frozen=True, kw_only=True):
    """One distinct request head, shared by all requests that repeat it."""

    path: str
    metadata: Mapping[str, str]  # lowercase names, without protocol fields; the first duplicate wins
    route: Route  # NO_ROUTE if the path is unknown
    encoding: str  # grpc-encoding; "" if absent
    content_length: int | None
    malformed: str | None  # why the stream must be reset with PROTOCOL_ERROR
    rejection: bytes | None  # error response to send instead of calling a handler
    allows_fast_path: bool  # a valid unary request that one DATA frame may complete
    http1: bytes = b""  # the head in HTTP/1.1, if the request is not gRPC and has a route


def status_block(code: int, message: str, initial: bool) -> bytes:
    """Encode a gRPC status as trailers, or as a trailers-only response if ``initial`` is set."""
    fields = [(b"grpc-status", b"%d" % code)]
    if message:
        fields.append((b"grpc-message", percent_encode(message)))
    if initial:
        fields = [(b":status", b"200"), (b"content-type", b"application/grpc"), *fields]
    return encode_plain(fields)


def _http_error_block(status: bytes, text: bytes) -> bytes:
    """Encode the response to a request that is not gRPC: an HTTP status, and the gRPC status UNKNOWN."""
    fields = [(b":status", status), (b"content-type", _GRPC.encode())]
    fields += [(b"grpc-status", b"%d" % Status.UNKNOWN), (b"grpc-message", text)]
    return encode_plain(fields)


def _why_malformed(fields: list[Field]) -> str | None:
    """Describe the first violation of RFC 9113, 8.2 and 8.3; return None if the fields are well-formed."""
    pseudo_fields: dict[bytes, bytes] = {}
    has_regular_field = False
    for name, value in fields:
        if name[:1] == b":":
            if has_regular_field:
                return "pseudo-header field after a regular field"
            if name not in _PSEUDO:
                return "unknown pseudo-header field"
            if name in pseudo_fields:
                return "duplicate pseudo-header field"
            pseudo_fields[name] = value
            continue
        has_regular_field = True
        if not _legal_name(name):
            return "invalid character in a field name"
        if name in http1.CONNECTION_SPECIFIC or (name == b"te" and value != b"trailers"):
            return "connection-specific field"
        if b"\0" in value or b"\r" in value or b"\n" in value:
            return "control character in a field value"
    for required in _REQUIRED_PSEUDO:
        if not pseudo_fields.get(required):
            return "a required pseudo-header field is missing or empty"
    return None


def malformed_trailers(fields: list[Field]) -> bool:
    """Return whether trailers violate RFC 9113, 8.1, which allows only regular fields."""
    return any(not _legal_name(name) for name, _ in fields)


def _is_grpc(content_type: str) -> bool:
    return content_type == _GRPC or content_type.startswith((_GRPC + "+", _GRPC + ";"))


def _rejection_block(method: str, path: str, content_type: str, routes: Mapping[str, Route]) -> bytes | None:
    """Return the error response for an unroutable request, or None. The texts match grpc-go."""
    if method != "POST":
        return _http_error_block(b"405", b"http2: only POST is served here")
    if not _is_grpc(content_type):
        return _http_error_block(
            b"415", percent_encode(f'invalid gRPC request content-type "{content_type}"')
        )
    if path in routes:
        return None
    service, slash, name = path[1:].rpartition("/")
    if path[:1] != "/" or not slash:  # a path has the form /SERVICE/METHOD
        return status_block(Status.RESOURCE_EXHAUSTED, f'malformed method name: "{path}"', initial=True)
    if any(known.startswith(f"/{service}/") for known in routes):
        text = f"unknown method {name} for service {service}"
    else:
        text = f"unknown service {service}"
    return status_block(Status.UNIMPLEMENTED, text, initial=True)


def _split_fields(fields: list[Field]) -> tuple[dict[bytes, str], dict[str, str]]:
    """Return the decoded pseudo-header fields, and the metadata: the other fields and ``:authority``."""
    pseudo: dict[bytes, str] = {}
    metadata: dict[str, str] = {}
    for name, value in fields:
        text = value.decode("utf-8", "replace")
        if name[:1] == b":":
            pseudo[name] = text
            if name == b":authority":
                metadata.setdefault(":authority", text)
        else:
            metadata.setdefault(name.decode("ascii", "replace"), text)
    return pseudo, metadata


def build_head(fields: list[Field], routes: Mapping[str, Route], http_route: Route | None) -> RequestHead:
    """Validate the fields of a request (without ``grpc-timeout``) and look up its route.

    A request that is not gRPC gets ``http_route``, or is rejected if that is None.
    """
    malformed = _why_malformed(fields)
    pseudo, metadata = _split_fields(fields)
    # The fields of the protocol itself are not metadata.
    content_type = metadata.pop("content-type", "")
    metadata.pop("te", None)
    encoding = metadata.pop("grpc-encoding", "")
    length_text = metadata.pop("content-length", None)
    content_length: int | None = None
    if length_text is not None:
        if length_text.isascii() and length_text.isdigit() and len(length_text) <= _LENGTH_DIGITS_MAX:
            content_length = int(length_text)
        elif malformed is None:
            malformed = "content-length is not a number"
    path = pseudo.get(b":path", "")
    route = routes.get(path, NO_ROUTE)
    if route is not NO_ROUTE:
        route = route.for_version(metadata.get("client-api-version", ""))
    rejection = None
    http1_head: bytes | None = b""
    if malformed is None and http_route is not None and not _is_grpc(content_type):
        route = http_route
        http1_head = http1.request_head(fields)
        if http1_head is None:
            malformed = "invalid character in a pseudo-header field"
    elif malformed is None:
        rejection = _rejection_block(pseudo.get(b":method", ""), path, content_type, routes)
    # The fast path does not compare the size of the body with content-length.
    needs_no_checks = malformed is None and rejection is None and content_length is None
    return RequestHead(
        path=path,
        metadata=MappingProxyType(metadata),
        route=route,
        encoding=encoding,
        content_length=content_length,
        malformed=malformed,
        rejection=rejection,
        allows_fast_path=needs_no_checks and route is not NO_ROUTE and not route.streaming,
        http1=http1_head or b"",
    )
