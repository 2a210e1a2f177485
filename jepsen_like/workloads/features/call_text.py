"""Describe a feature workload's call with its arguments and its response, for the report of a failure."""

from __future__ import annotations

import re
import traceback
from collections.abc import Sequence
from functools import partial
from typing import Final

import msgspec
from google.protobuf.message import Message
from google.protobuf.text_format import MessageToString

from tercet.core.errors import OutcomeUnknown
from tercet.core.rpc_errors import RpcRejected
from tercet.net.client.client import Client
from tercet.net.client.rpc.client import RpcClient
from tercet.sim.common.objects import ObjectId
from tercet.sim.testbed.client_calls import format_call, format_value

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
        return _describe_struct(value)
    if isinstance(value, tuple | list):
        return _describe_items(value)
    # One word is enough for an error, because the history already has its text.
    if isinstance(value, OutcomeUnknown):
        return "unknown"
    return "rejected" if isinstance(value, RpcRejected) else format_value(value)


def _describe_struct(struct: msgspec.Struct) -> str:
    fields = {name: getattr(struct, name) for name in struct.__struct_fields__}
    header = fields.pop("header", None)
    if header:
        fields["revision"] = header.revision
    # False is not an empty field: it is the outcome of a transaction, for example.
    shown = (f"{name}={describe_response(item)}" for name, item in fields.items() if item or item is False)
    return f"({', '.join(shown)})"


def _describe_items(items: Sequence[object]) -> str:
    shown = [describe_response(item) for item in items[:_ITEMS_MAX]]
    if len(items) > _ITEMS_MAX:
        shown.append(f"... {len(items) - _ITEMS_MAX} more")
    return f"[{', '.join(shown)}]"


def request_that_raised(error: BaseException) -> tuple[str, tuple[ObjectId, ...]]:
    """Return the text and the objects of the unary request that has got an error, or "" if there is none.

    It searches the error's traceback for a method of ``RpcClient`` with a local variable ``request``. So it
    also finds a request that a recipe has sent, which the history lacks.
    """
    from tercet.sim.story.messages import MessageReader  # imported lazily: a passing run does not need it

    for frame, _ in traceback.walk_tb(error.__traceback__):
        request = frame.f_locals.get("request")
        if isinstance(frame.f_locals.get("self"), RpcClient) and isinstance(request, Message):
            reader = MessageReader({})
            method = request.DESCRIPTOR.name.removesuffix("Request")
            return f"{method} {reader.describe(request)}".rstrip(), reader.objects(request)
    return "", ()
