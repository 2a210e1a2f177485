"""Describe a method for the ``List`` RPC, so that a tool can call it without the class."""

from __future__ import annotations

from typing import Final

from tercet.core.wire.proto import machines_pb2 as rpc

from ...values.shape import Shape
from .definition import Function

#: The kinds of shapes whose JSON is a string.
_TEXT_KINDS: Final = frozenset(
    {"str", "bytes", "bytearray", "uuid", "decimal", "date", "time", "datetime", "timedelta"}
)


def describe_method(method: Function) -> rpc.MethodInfo:
    """Return the name, the signature, the docstring and the parameters of a method."""
    info = rpc.MethodInfo(
        name=method.name, signature=method.signature, query=method.is_query, description=method.description
    )
    for name, shape in method.types.description.values.items():
        alternatives = shape.alternatives()
        values = [alternative for alternative in alternatives if alternative.kind != "none"]
        info.parameters.add(
            name=name,
            declaration=method.declarations[name],
            is_text=bool(values) and all(map(_is_text, values)),
            is_nullable=len(values) < len(alternatives),
        )
    return info


def _is_text(shape: Shape) -> bool:
    if shape.kind == "enum":
        reprs = shape.members.values() or shape.parts
        return all(text.startswith(("'", '"')) for text in reprs)
    return shape.kind in _TEXT_KINDS
