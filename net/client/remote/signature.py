"""How the arguments, results and items of a remote method cross between processes.

They are msgpack, and follow the rules of commands: the sender makes one round trip, and the callee compares
both signatures with ``names.misreading`` before the method runs. Equal digests skip that comparison.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from inspect import Parameter
from typing import Any, Final, NamedTuple, get_args

import msgspec
from msgspec.structs import replace

from tercet.core.remote.frames import VALUE_BYTES_MAX

from ...values import hints
from ...values.call_types import (
    DESCRIPTION_BYTES_MAX,
    CallTypes,
    Description,
    read_description,
    shape_with_defaults,
)
from ...values.codec import Codec, encode, preserve_offsets
from ...values.models import create_decoder, model_as_given
from ...values.names import misreading, places
from ...values.parts import fill_defaults
from ...values.round_trip import check_round_trip
from ...values.shape import Shape, as_plain, encode_default, shape_of
from ...values.type_rules import check_resolved, has_class_defaults, has_times, has_untyped_part
from ...values.unknown_attributes import (
    Typed,
    remove_attributes,
    unknown_attributes,
    without_unknown_attributes,
)

#: What msgspec raises for a value that it cannot encode or decode.
_CODEC_ERRORS: Final = (TypeError, ValueError, OverflowError, RecursionError)
_EXACT_TYPES: Final = (int, str, bytes, bool, float, type(None))

_encode_as_given: Final = msgspec.msgpack.Encoder(enc_hook=model_as_given).encode
_split_map: Final = msgspec.msgpack.Decoder(dict[str, msgspec.Raw]).decode
_split_array: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


class Mismatch(ValueError):
    """The callee cannot take a call. The message says why."""


class Declaration(msgspec.Struct, frozen=True, array_like=True):
    """What a caller tells a callee about a method, once for each circuit."""

    name: str
    is_stream: bool
    digest: int
    description: bytes


class _ValueCodec:
    """Encodes the values of one parameter or result. ``name`` names them in messages."""

    def __init__(self, annotation: Any, name: str, *, is_argument: bool) -> None:
        check_resolved(annotation, name)
        self.name = name
        #: A value of exactly this type needs no check; None if there is no such type.
        self.exact_type = annotation if annotation in _EXACT_TYPES else None
        self.decode_and_validate = create_decoder(msgspec.msgpack.Decoder, annotation, validate=True)
        self._codec = Codec(annotation, name)
        self._is_argument = is_argument
        # The callee's copy of a model knows which fields were set, as the argument of a command does.
        self._encode = _encode_as_given if is_argument else encode
        self._is_fully_typed = not has_untyped_part(annotation)
        self._may_have_times = has_times(annotation) or not self._is_fully_typed
        self._has_class_defaults = has_class_defaults(annotation, only_without_init=True)

    def encode(self, value: Any) -> bytes:
        """Raise ``TypeError`` if the receiver would get another value."""
        try:
            if type(value) is self.exact_type:
                return encode(value)
            if self._has_class_defaults:
                fill_defaults(value)
            data = self._encode(value)
        except _CODEC_ERRORS as problem:
            raise TypeError(f"{self.name} cannot be sent: {problem}") from None
        if self._may_have_times:
            data = preserve_offsets(value, data, self.name, self._encode)
            if self._codec.has_untyped_datetime(value):
                raise TypeError(f"{self.name} holds a datetime where none is declared: declare its type")
        try:
            decoded = self.decode_and_validate(data)
        except _CODEC_ERRORS as problem:
            raise TypeError(f"{self.name} does not have its declared type: {problem}") from None
        if self._is_argument:
            check_round_trip(value, decoded, self.name, may_change_type=self._is_fully_typed)
        elif decoded != value:
            check_round_trip(value, decoded, self.name)  # raises unless that is harmless, as with NaN
        return data


class OtherCaller(NamedTuple):
    """A caller whose types differ from those of the callee."""

    parameters: Mapping[str, Shape]
    #: Why the caller cannot read any result; "" if it can.
    result_problem: str


def parameters_of(function: Callable[..., Any]) -> tuple[bool, list[Parameter]]:
    """Return whether a method takes ``held``, and the parameters of a caller. Raises ``TypeError``."""
    parameters = list(hints.signature(function).parameters.values())[1:]
    takes_held = bool(parameters) and parameters[0].name == "held"
    if takes_held:
        del parameters[0]
    for parameter in parameters:
        if parameter.name == "held":
            raise TypeError(f"{function.__qualname__}: `held` must be the first parameter after `self`")
        if parameter.kind not in (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY):
            raise TypeError(
                f"{function.__qualname__}: the parameter {parameter} is not supported: name each argument"
            )
    return takes_held, parameters


class Signature:
    """The types of a remote method. Raises ``TypeError`` if one cannot be resolved or sent.

    Args:
        name: That of the attribute.
        label: Names the method in messages.

    Attributes:
        declaration: The encoded ``Declaration``.
    """

    def __init__(self, function: Callable[..., Any], name: str, label: str) -> None:
        _, parameters = parameters_of(function)
        is_stream = inspect.isasyncgenfunction(function)
        self._label = label
        self._is_stream = is_stream
        self._bind = inspect.Signature(parameters).bind
        self._names = [parameter.name for parameter in parameters]
        self._positional_count = sum(parameter.kind is not Parameter.KEYWORD_ONLY for parameter in parameters)
        try:
            types = hints.method_types(function, include_extras=True)
            result_type = types.get("return", Any)
            if is_stream:
                result_type, *_ = get_args(result_type) or (Any,)
            self._arguments = {
                name: _ValueCodec(types.get(name, Any), f"the argument {name} of {label}", is_argument=True)
                for name in self._names
            }
            what = f"an item of {label}" if is_stream else f"the result of {label}"
            self._result = _ValueCodec(result_type, what, is_argument=False)
        except NameError as problem:
            text = f"cannot resolve a type annotation ({problem}); define the type at module level"
            raise TypeError(f"{label}: {text}") from None
        except (TypeError, ValueError) as problem:
            raise TypeError(f"{label} has a type that cannot be sent: {problem}") from None
        self._decode_result = create_decoder(msgspec.msgpack.Decoder, result_type)
        self._decode_items = create_decoder(msgspec.msgpack.Decoder, list[result_type])  # type: ignore[valid-type]
        shapes = {each.name: _shape_of_parameter(each, types.get(each.name, Any)) for each in parameters}
        self._types = CallTypes(shapes, shape_of(result_type))
        self.declaration = encode(Declaration(name, is_stream, self._types.digest, self._types.encoded))
        if len(self.declaration) > VALUE_BYTES_MAX:
            raise TypeError(f"the description of the types of {label} exceeds {VALUE_BYTES_MAX:,} bytes")

    # At the caller.

    def encode_arguments(self, args: Sequence[Any], named: Mapping[str, Any]) -> bytes:
        """Return the arguments by name. Raises ``TypeError``, or ``ValueError`` if they are too large."""
        if named or not len(args) == self._positional_count == len(self._names):
            try:
                values = dict(self._bind(*args, **named).arguments)
            except TypeError as problem:
                raise TypeError(f"{self._label}: {problem}") from None
        else:
            values = dict(zip(self._names, args))  # noqa: B905 - the lengths are equal, and this is faster
        for name, value in values.items():
            codec = self._arguments[name]
            if type(value) is not codec.exact_type:
                values[name] = msgspec.Raw(codec.encode(value))
        try:
            data = encode(values)
        except _CODEC_ERRORS as problem:
            raise TypeError(f"an argument of {self._label} cannot be sent: {problem}") from None
        if len(data) > VALUE_BYTES_MAX:
            raise _too_large(f"the arguments of {self._label} have", data)
        return data

    def decode_result(self, data: bytes | msgspec.Raw) -> Any:
        """Return a result or an item, without the attributes of a newer release. May raise anything."""
        try:
            return self._decode_result(data)
        except msgspec.ValidationError:
            known = without_unknown_attributes(as_plain(bytes(data)), self._types.description.result)
        return self._decode_result(encode(known))

    def decode_items(self, count: int, data: bytes, into: Any) -> None:
        """Append the items of a batch to ``into``. Those before an unreadable one are appended too."""
        array = b"\xdd" + count.to_bytes(4, "big") + data  # msgpack's "array 32"
        try:
            items = self._decode_items(array)
        except Exception:
            items = map(self.decode_result, _split_array(array))
        into.extend(items)

    # At the callee.

    def compare(self, caller: Declaration) -> OtherCaller | None:
        """Return how a caller differs; None if it does not. Raises ``Mismatch`` if no call of it is safe."""
        if caller.is_stream != self._is_stream:
            raise Mismatch(f"it is {'a' if self._is_stream else 'no'} generator there")
        if caller.digest == self._types.digest:
            return None
        if len(caller.description) > DESCRIPTION_BYTES_MAX + len(self._types.encoded):
            raise Mismatch(f"the description of the caller's types has {len(caller.description):,} bytes")
        try:
            return self._compare(read_description(caller.description))
        except ValueError as problem:
            raise Mismatch(str(problem)) from None

    def _compare(self, caller: Description) -> OtherCaller:
        own = self._types.description
        for name, shape in own.values.items():
            if name not in caller.values and not shape.is_optional:
                raise ValueError(f"the caller lacks the parameter {name}: give a new parameter a default")
            if name in caller.values:
                _raise_if(misreading(f"the argument {name}", caller.values[name], shape))
        problem = misreading("the result", own.result, caller.result)
        # A result of another kind altogether is reported after the call, like any that cannot be decoded.
        if self._is_stream or any(places(own.result, caller.result)):
            _raise_if(problem)
        return OtherCaller(caller.values, problem)

    def decode_arguments(self, data: bytes, caller: OtherCaller | None) -> dict[str, Any]:
        """Return the arguments by name. This runs the validators of their types, and may raise anything."""
        if caller is not None:
            data = self._without_unknown_defaults(data, caller)
        codecs = self._arguments
        values: dict[str, Any] = _split_map(data)
        if values.keys() != codecs.keys():
            self._bind(**values)
        for name, raw in values.items():
            values[name] = codecs[name].decode_and_validate(raw)
        return values

    def _without_unknown_defaults(self, data: bytes, caller: OtherCaller) -> bytes:
        """Remove the arguments and attributes that only the caller has. Each must have its default."""
        own = self._types.description.values
        values = as_plain(bytes(data))
        sender = Typed(Shape("record", dict(caller.parameters)))
        unknown = list(unknown_attributes("", values, sender, Typed(Shape("record", own))))
        # If ``euros=10`` has become ``cents=500``, an argument that equals the old default must not vanish.
        may_be_renamed = not own.keys() <= caller.parameters.keys()
        for part in unknown:
            is_parameter = part.record is values
            if (is_parameter and may_be_renamed) or not part.has_default(as_plain):
                what = "parameter" if is_parameter else "attribute"
                raise Mismatch(
                    f"it lacks the {what} {part.path.removeprefix('.')}, whose value would be lost"
                )
        if not unknown:
            return data
        remove_attributes(unknown)
        return encode(values)

    def encode_result(self, value: Any) -> bytes:
        """Return a result or an item. Raises ``TypeError``, or ``ValueError`` if it is too large."""
        data = self._result.encode(value)
        if len(data) > VALUE_BYTES_MAX:
            raise _too_large(f"{self._result.name} has", data)
        return data


def read_declaration(data: bytes) -> Declaration:
    """Decode a caller's ``Signature.declaration``. Raises ``Mismatch``."""
    try:
        return msgspec.msgpack.decode(data, type=Declaration)
    except _CODEC_ERRORS as problem:
        raise Mismatch(f"the description of the method is invalid: {problem}") from None


def _shape_of_parameter(parameter: Parameter, annotation: Any) -> Shape:
    shape = shape_with_defaults(annotation)
    if parameter.default is Parameter.empty:
        return shape
    with suppress(*_CODEC_ERRORS):
        shape = replace(shape, default=encode_default(parameter.name, parameter.default))
    return replace(shape, is_optional=True)


def _raise_if(problem: str) -> None:
    if problem:
        raise ValueError(problem)


def _too_large(subject: str, data: bytes) -> ValueError:
    return ValueError(
        f"{subject} {len(data):,} bytes, more than {VALUE_BYTES_MAX:,}: stream the data in pieces"
    )
