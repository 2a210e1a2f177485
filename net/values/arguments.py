"""Encode the arguments of a call as JSON: for a client, a timer, or an instance outside a cluster."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from enum import Enum
from functools import cache
from typing import Any, Final

import msgspec

from .codec import check_times, map_fields, to_json
from .hints import method_types, signature
from .models import create_decoder, model_as_given, model_as_plain_argument
from .parts import EXACT_IN_JSON, FROZEN_DICT, fill_defaults
from .records import RecordKind, record_of
from .round_trip import check_round_trip
from .shape import shape_of
from .type_rules import has_bytes, has_times, has_untyped_part, reject_omitted_defaults
from .unset_fields import utf8_without_marks

#: For a call by name, which cannot describe the mark of a model (``unset_fields``) to a member of 0.3.
arguments_to_json: Final = msgspec.json.Encoder(enc_hook=model_as_plain_argument).encode
_typed_arguments_to_json: Final = msgspec.json.Encoder(enc_hook=model_as_given).encode


def arguments_to_stable_json(arguments: Any) -> bytes:
    """Like ``arguments_to_json``, but sort each set, whose order depends on the hash seed of the process."""
    return utf8_without_marks(_typed_arguments_to_stable_json(arguments))


def _typed_arguments_to_stable_json(arguments: Any) -> bytes:
    return _typed_arguments_to_json(_with_sorted_sets(arguments))


def _with_sorted_sets(value: Any) -> Any:
    """Return a copy that has the same JSON, except for the order of sets. Dicts keep their order."""
    # An enum may derive from a tuple or a dataclass, but must not be rebuilt as one.
    if isinstance(value, Enum):
        return value
    if isinstance(value, set | frozenset):
        # The elements need not be comparable, so sort them by their JSON.
        return sorted(map(_with_sorted_sets, value), key=arguments_to_stable_json)
    if isinstance(value, list | tuple):
        return [_with_sorted_sets(item) for item in value]
    if isinstance(value, (dict, FROZEN_DICT)):
        return {key: _with_sorted_sets(item) for key, item in value.items()}
    # A Pydantic model is encoded as a dict of the fields that the caller has given. A Pydantic dataclass also
    # counts as a model, but msgspec encodes it like any other dataclass.
    record = record_of(type(value))
    if record is not None and record.kind is RecordKind.PYDANTIC_MODEL:
        return _with_sorted_sets(model_as_given(value))
    return map_fields(_with_sorted_sets, value)


@cache
def json_decoder_for(
    function: Callable[..., Any], name: str, *, validate: bool = False
) -> Callable[[str | bytes], Any]:
    """Return a JSON decoder for the declared type of a parameter, or of the result (``"return"``)."""
    declared_type = method_types(function).get(name, Any)
    return create_decoder(msgspec.json.Decoder, declared_type, validate=validate)


def encode_arguments(
    function: Callable[..., Any],
    args: Sequence[Any],
    named: Mapping[str, Any],
    *,
    for_timer: bool = False,
    sort_sets: bool = False,
) -> str:
    """Return the arguments of a method as a JSON array, or as an object for a timer or if any has a name.

    An argument of the wrong type is not an error here, because the member rejects it.

    Args:
        args, named: The positional and the keyword arguments of the call, without ``self``.
        for_timer: Include all names and all defaults of attributes, because a later class may run the timer.
            Pydantic models are then not validated here.
        sort_sets: Produce the same text in every process, so that the cluster can compare a retry with the
            first call that had its idempotency key. This cannot be combined with ``for_timer``.

    Raises:
        TypeError: The names do not match the signature, or JSON would change an argument, such as a tuple
            that would become a list, or a ``str`` where ``bytes`` is declared.
    """
    if named:
        values = _arguments_by_name(function, args, named)
    else:
        # Fast path: if all arguments are None, bool, int or str, JSON preserves them, so they need no check.
        # The exception is a str that a parameter would decode as bytes.
        for value in args:
            if type(value) not in EXACT_IN_JSON:
                break
        else:
            if not for_timer and not _has_bytes(function):
                return arguments_to_json(args).decode()
        # The member reports a wrong number of arguments, so the lengths may differ here.
        values = dict(zip(_parameter_names(function), args, strict=False))

    # ``to_json`` includes the unset fields of models, and the other encoder omits them.
    encode: Callable[[Any], bytes] = to_json if for_timer else _typed_arguments_to_json
    for name, value in values.items():
        if type(value) in EXACT_IN_JSON and not _has_bytes(function):
            continue
        if for_timer:
            _check_storable_type(function, name)
            fill_defaults(value)
            # A dict in place of a dataclass may omit defaults, which the received value has.
            values[name] = _as_received(function, name, value, encode, validate=False)
            fill_defaults(values[name])
        else:
            _as_received(function, name, value, encode, validate=True)
    # The order of a set does not matter for the checks above, so only the final encoding sorts.
    if sort_sets:
        encode = _typed_arguments_to_stable_json
    has_names = bool(named) or (for_timer and len(values) == len(args))
    return encode(values if has_names else args).decode()


def by_name(arguments: Any, parameters: Sequence[str]) -> dict[str, Any] | None:
    """Return plain JSON arguments by the names of ``parameters``; None if they do not fit."""
    if isinstance(arguments, list) and len(arguments) <= len(parameters):
        return dict(zip(parameters, arguments, strict=False))
    return arguments if isinstance(arguments, dict) else None


def _as_received(
    function: Callable[..., Any], name: str, value: Any, encode: Callable[[Any], bytes], *, validate: bool
) -> Any:
    """Return ``value`` as the parameter ``name`` receives it. Raise ``TypeError`` if JSON would change it.

    Args:
        validate: Run the validators of Pydantic models, as the member will for the arguments of a caller.
    """
    try:
        decode = json_decoder_for(function, name, validate=validate)
        decoded = decode(encode(value))
    except msgspec.ValidationError:
        if type(value) is not str or not _is_binary(function, name):
            return value  # it does not have the declared type at all, which the member reports
        decoded = b""  # a text that is not base64 gets the same error as one that is
    # A tuple may become a list if the parameter is declared as a list, but not if it is ``Any``.
    may_change_type = _is_fully_typed(function, name)
    what = f"the argument {name} of {function.__qualname__}"
    if _has_times(function, name):
        check_times(value, what)
    check_round_trip(value, decoded, what, may_change_type=may_change_type)
    return decoded


def _arguments_by_name(
    function: Callable[..., Any], args: Sequence[Any], named: Mapping[str, Any]
) -> dict[str, Any]:
    """Return all arguments of a method by name. Raises ``TypeError`` if they do not match its signature."""
    try:
        bound = signature(function).bind(None, *args, **named)  # None stands for ``self``
    except TypeError as error:
        raise TypeError(f"{function.__qualname__}: {error}") from None
    _self, *arguments = bound.arguments.items()
    return dict(arguments)


@cache
def _parameter_names(function: Callable[..., Any]) -> list[str]:
    """Return the names of the parameters of a method, without ``self``."""
    return list(signature(function).parameters)[1:]


@cache
def _check_storable_type(function: Callable[..., Any], name: str) -> None:
    """Raise ``TypeError`` if the encoding of the parameter ``name`` would omit defaults."""
    reject_omitted_defaults(method_types(function).get(name, Any))


@cache
def _has_bytes(function: Callable[..., Any]) -> bool:
    """Return whether a parameter declares ``bytes`` at any level."""
    return any(has_bytes(kind) for name, kind in method_types(function).items() if name != "return")


def _is_binary(function: Callable[..., Any], name: str) -> bool:
    """Return whether the parameter ``name`` takes ``bytes`` itself, and not only as a part."""
    declared = method_types(function).get(name, Any)
    return has_bytes(declared) and any(part.kind == "bytes" for part in shape_of(declared).alternatives())


@cache
def _has_times(function: Callable[..., Any], name: str) -> bool:
    return has_times(method_types(function).get(name, Any))


@cache
def _is_fully_typed(function: Callable[..., Any], name: str) -> bool:
    """Return whether the type of the parameter ``name`` is declared and contains no ``Any``."""
    return not has_untyped_part(method_types(function).get(name, Any))
