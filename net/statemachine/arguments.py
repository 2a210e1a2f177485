"""Encode the arguments of a call as JSON: for a client, a timer, or an instance outside a cluster."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cache
from inspect import signature
from typing import Any, get_type_hints

import msgspec

from .codec import EXACT_IN_JSON, check_round_trip, type_parts

__all__ = ["encode_arguments", "json_reader"]


@cache
def json_reader(function: Callable[..., Any], name: str) -> Callable[[str | bytes], Any]:
    """Return a JSON decoder for the declared type of a parameter, or of the result (``"return"``)."""
    return msgspec.json.Decoder(get_type_hints(function).get(name, Any)).decode


def encode_arguments(function: Callable[..., Any], args: Sequence[Any], named: Mapping[str, Any]) -> str:
    """Return the arguments of a method as JSON. Arguments of the wrong type are left to the member.

    A built-in value is converted to the declared type of its parameter, such as a tuple to ``list[int]``.

    Raises:
        TypeError: the names do not match the signature, or the method would receive another value.
    """
    if not named and EXACT_IN_JSON.issuperset(map(type, args)):
        return msgspec.json.encode(args).decode()
    given = dict(zip(_parameters(function), args, strict=False))
    if named:
        try:
            given = dict(list(signature(function).bind(None, *args, **named).arguments.items())[1:])
        except TypeError as error:
            raise TypeError(f"{function.__qualname__}: {error}") from None
    for name, value in given.items():
        if type(value) not in EXACT_IN_JSON:
            try:
                decoded = json_reader(function, name)(msgspec.json.encode(value))
            except msgspec.ValidationError:
                continue
            what = f"the argument {name} of {function.__qualname__}"
            check_round_trip(value, decoded, what, convert=_is_fully_typed(function, name))
    return msgspec.json.encode(given if named else args).decode()


@cache
def _parameters(function: Callable[..., Any]) -> list[str]:
    return list(signature(function).parameters)[1:]


@cache
def _is_fully_typed(function: Callable[..., Any], name: str) -> bool:
    parts = type_parts(get_type_hints(function).get(name, Any))
    return not any(isinstance(one, msgspec.inspect.AnyType) for one in parts)
