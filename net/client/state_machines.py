"""Calls to user-defined state machines: encode the arguments as JSON and decode the result."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cache
from inspect import signature
from typing import Any, get_type_hints

import msgspec

from tercet.core.statemachine.declare import Method
from tercet.core.wire.proto import machines_pb2 as rpc

from .rpc.batcher import CALL
from .rpc.client import RpcClient

__all__ = ["call_machine"]


async def call_machine(
    client: RpcClient, method: Method[..., Any] | str, args: Sequence[Any], named: Mapping[str, Any]
) -> Any:
    """Call a method, given as an object or as ``machine.method``, and return its result."""
    if isinstance(method, Method):
        if named:  # pass all arguments by name; invalid ones raise TypeError before anything is sent
            named, args = _bind_arguments(method, args, named), ()
        arguments = msgspec.json.encode(named or args).decode()
        read = _result_decoder(method.function)
        if not method.is_query:
            return read(await client.command(method.machine, method.name, arguments))
        request = rpc.CallRequest(machine=method.machine, method=method.name, arguments=arguments)
    elif isinstance(method, str) and "." in method:
        name, _, method_name = method.partition(".")
        if args and named:
            raise TypeError(f"{method}: pass the arguments either all by name or all by position")
        read = msgspec.json.decode
        arguments = msgspec.json.encode(named or args).decode()
        request = rpc.CallRequest(machine=name, method=method_name, arguments=arguments)
    else:
        raise TypeError(f"expected a command or query such as Counter.add, or its name, got {method!r}")
    response = await client.call(
        CALL, request, rpc.CallResponse.FromString, idempotent=isinstance(method, Method)
    )
    return read(response.result)


def _bind_arguments(
    method: Method[..., Any], args: Sequence[Any], named: Mapping[str, Any]
) -> Mapping[str, Any]:
    """Return all arguments by name. Raise ``TypeError`` if they do not match the method's signature."""
    try:
        found = signature(method.function).bind(None, *args, **named).arguments
    except TypeError as error:
        raise TypeError(f"{method.function.__qualname__}: {error}") from None
    return dict(list(found.items())[1:])  # without self


@cache
def _result_decoder(function: Callable[..., Any]) -> Callable[[str], Any]:
    """Return a JSON decoder for the function's declared return type."""
    return msgspec.json.Decoder(get_type_hints(function).get("return", Any)).decode
