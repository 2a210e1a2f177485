"""The table of decoders. Each is a module with a pattern ``GREETING`` and a function ``decode``."""

from __future__ import annotations

from contextlib import suppress
from types import ModuleType
from typing import Final

from ..common.extensions import load_extension
from . import grpc, http
from .exchange import Exchange, Protocol

#: ``recognize`` needs this many of the client's first bytes.
GREETING_BYTES: Final = 8
#: The preface of HTTP/2 looks like a request of HTTP/1, so gRPC comes first.
_DECODERS: Final[dict[Protocol, ModuleType]] = {
    Protocol.GRPC: grpc,
    Protocol.HTTP: http,
    **load_extension("decoders", default={}),
}


def recognize(greeting: bytes) -> Protocol | None:
    """Return the protocol in which a client begins with these bytes, or None."""
    for protocol, decoder in _DECODERS.items():
        if decoder.GREETING.match(greeting):
            return protocol
    return None


def decode(protocol: Protocol, requests: bytes, responses: bytes) -> list[Exchange]:
    """Return the exchanges of a connection, up to the first bytes that the decoder does not understand."""
    exchanges = []
    with suppress(Exception):  # programs can send anything, and the report of their failure must survive it
        for exchange in _DECODERS[protocol].decode(requests, responses):
            exchanges.append(exchange)
    return exchanges
