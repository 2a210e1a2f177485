"""Describe a feature workload's call with its arguments and its response, for the report of a failure."""

from __future__ import annotations

import re
import traceback
from functools import partial
from typing import Final

import msgspec
from google.protobuf.message import Message
from google.protobuf.text_format import MessageToString

from tercet.core.errors import OutcomeUnknown
from tercet.core.rpc_errors import RpcRejected
from tercet.net.client.client import Client
from tercet.net.client.rpc import RpcClient
from tercet.sim.objects import ObjectId
from tercet.sim.testbed.client_calls import format_call, format_value

__all__ = ["describe_call", "describe_response", "request_that_raised"]

_ITEMS_MAX: Final = 4
_HEADER: Final = re.compile(r"^header \{[^}]*?(revision: \d+)[^}]*\}")


def describe_call(name: str, call: object, *known: object) -> str:
    """Return a call as source code, such as ``meter.add(1)``.

    The arguments of a ``partial`` are visible. Any other callable is shown with the ``known`` arguments.
    """
    if isinstance(call, partial) and getattr(call.func, "__func__", None) is Client.call:
        return format_call("call", call.args, call.keywords)
    if isinstance(call, partial) and any(map(_is_data, call.args)):
        values = filter(_is_data, call.args)
        named = (f"{key}={describe_response(value)}" for key, value in call.keywords.items())
        return f"{name}({', '.join([*map(describe_response, values), *named])})"
    return format_call(name, [argument for argument in known if argument not in (None, "")], {})


def _is_data(argument: object) -> bool:
    """Return whether an argument has a text that means something to a reader, unlike a client or a method."""
    has_default_repr = type(argument).__repr__ is object.__repr__
    return not (callable(argument) or has_default_repr)


def describe_response(value: object) -> str:
    """Return a compact repr: without empty fields, and with only the revision of a header."""
    if isinstance(value, Message):
        return "(" + _HEADER.sub(r"\1", MessageToString(value, as_one_line=True)) + ")"
    if isinstance(value, msgspec.Struct):
        fields = {name: getattr(value, name) for name in value.__struct_fields__}
        if header := fields.pop("header", None):
            fields["revision"] = header.revision
        shown = (
            f"{name}={describe_response(item)}" for name, item in fields.items() if item or item is False
        )
        return f"({', '.join(shown)})"
    if isinstance(value, tuple | list):
        more = [f"... {len(value) - _ITEMS_MAX} more"] if len(value) > _ITEMS_MAX else []
        return f"[{', '.join([*map(describe_response, value[:_ITEMS_MAX]), *more])}]"
    # The history has the text of an error.
    if isinstance(value, OutcomeUnknown):
        return "unknown"
    return "rejected" if isinstance(value, RpcRejected) else format_value(value)


def request_that_raised(error: BaseException) -> tuple[str, tuple[ObjectId, ...]]:
    """Return the text and the objects of the unary request that has got an error, or "" if there is none.

    This also finds a request that the history lacks, because a recipe has sent it.
    """
    from tercet.sim.story.messages import MessageReader  # imported lazily: a passing run does not need it

    for frame, _ in traceback.walk_tb(error.__traceback__):
        request = frame.f_locals.get("request")
        if isinstance(frame.f_locals.get("self"), RpcClient) and isinstance(request, Message):
            reader = MessageReader({})
            method = request.DESCRIPTOR.name.removesuffix("Request")
            return f"{method} {reader.describe(request)}".rstrip(), reader.objects(request)
    return "", ()
