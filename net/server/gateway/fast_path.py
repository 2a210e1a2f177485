"""JSON gateway calls on the HTTP/1.1 fast path, which covers most gateway traffic.

A request that fails before it has any effect falls back to the general path, which reproduces and reports the
error.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from google.protobuf.message import DecodeError

from tercet.core.rpc_errors import RpcError

from ..http.fast_path import FastHandler, FastRequest, Reply
from ..loopback_call import CallbackCall
from .errors import HTTP_STATUS, GatewayFailure, error_body
from .gateway import Gateway, encode_chunked, encode_small, first_message

__all__ = ["JsonFastPath"]

_JSON: Final = b"Content-Type: application/json\r\n"
_SUCCESS: Final = _JSON + b"Grpc-Metadata-Content-Type: application/grpc\r\n"
_FAILURE: Final = _JSON + b"Trailer: Grpc-Trailer-Content-Type\r\n"
_TRAILERS: Final = b"Grpc-Trailer-Content-Type: application/grpc\r\n"


class JsonFastPath:
    """Serves the gateway's non-blocking unary methods and delegates other paths to ``others``."""

    def __init__(self, gateway: Gateway, others: FastHandler | None) -> None:
        self._gateway = gateway
        self._others = others

    def take(self, request: FastRequest, reply: Reply) -> bool:
        """As in ``FastHandler``."""
        if not request.target.startswith(b"/v3"):
            return self._others is not None and self._others.take(request, reply)
        found = self._gateway.plain(request.target.decode("latin-1"))
        if found is None or request.method != b"POST":
            return False
        method, handler = found
        metadata, reply_in_pieces = request.metadata, request.reply_in_pieces  # do not capture the body

        def on_finished(call: CallbackCall) -> None:
            if call.error is not None:
                body = error_body(int(call.error.code), call.error.message)
                reply(HTTP_STATUS.get(int(call.error.code), 500), _FAILURE, body, _TRAILERS)
                return
            text = encode_small(method, call.parts)
            if text is not None:
                reply(200, _SUCCESS, text)
            else:
                reply_in_pieces(_SUCCESS, partial(encode_chunked, method, call.parts))

        def serve(body: bytes) -> bool:
            try:
                handler(CallbackCall(first_message(method, body), metadata, on_finished))
            except (GatewayFailure, RpcError, DecodeError):
                return False
            return True

        request.cached_handler = serve
        return serve(request.body)
