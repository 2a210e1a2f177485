"""Handlers that return UNIMPLEMENTED for unsupported methods of known services."""

from __future__ import annotations

from tercet.core.rpc_errors import unimplemented

from ..call import StreamCall, StreamHandler, UnaryCall, UnaryHandler

__all__ = ["unimplemented_stream", "unimplemented_unary"]


def unimplemented_unary(service: str, method: str) -> UnaryHandler:
    """Return a unary handler that fails with UNIMPLEMENTED."""
    error = unimplemented(service, method)

    def handler(call: UnaryCall) -> None:
        call.fail(error.code, error.message)

    return handler


def unimplemented_stream(service: str, method: str) -> StreamHandler:
    """Return a streaming handler that fails with UNIMPLEMENTED."""
    error = unimplemented(service, method)

    async def handler(call: StreamCall) -> None:
        raise error.with_traceback(None)

    return handler
