"""In-process calls for services that are built on other services.

For example, a lock is a put, a range and a wait. These calls use the same handlers as external ones and carry
the client's metadata, so authorization, replication and errors are identical.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import TypeVar

from google.protobuf.message import Message

from tercet.core import rpc_errors
from tercet.core.rpc_errors import RpcError, Status
from tercet.net.auth.authenticator import credentials

from ..call import StreamCall, UnaryHandler
from ..loopback_call import InnerCall

__all__ = ["begin", "perform", "serve_one"]

M = TypeVar("M", bound=Message)
R = TypeVar("R", bound=Message)


def begin(handler: UnaryHandler, request: Message, metadata: Mapping[str, str]) -> InnerCall:
    """Start a call without waiting for it. An ``RpcError`` raised by the handler propagates."""
    call = InnerCall(request.SerializeToString(), metadata)
    handler(call)
    return call


async def perform(
    handler: UnaryHandler, request: Message, response: type[M], metadata: Mapping[str, str]
) -> M:
    """Make a call and return its response. Raises ``RpcError``."""
    call = begin(handler, request, metadata)
    await call.finished.wait()
    if call.error is not None:
        raise call.error
    return response.FromString(call.response)


async def serve_one(
    call: StreamCall, request: type[R], handler: Callable[[R, Mapping[str, str]], Awaitable[Message]]
) -> None:
    """Serve a blocking unary method as a one-message stream, so that a disconnect cancels it.

    All errors get status UNKNOWN, as in the services that etcd builds on its in-process client.
    """
    message = await call.receive()
    if message is None:
        raise rpc_errors.undecodable(request.DESCRIPTOR.full_name)
    try:
        response = await handler(request.FromString(message), credentials(call))
    except RpcError as error:
        raise RpcError(Status.UNKNOWN, error.message) from None
    await call.send(response.SerializeToString())
