"""How the arguments, results and items of a remote method cross between processes.

They are msgpack, and follow the rules of commands: the sender makes one round trip, and the callee compares
both signatures (``values.signatures``) before the method runs. Equal digests skip that comparison.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from inspect import Parameter
from types import UnionType
from typing import Annotated, Any, Final, Union, get_args, get_origin

import msgspec

from tercet.core.remote.frames import VALUE_BYTES_MAX

from ...statemachine.classes.definition import versions_of
from ...statemachine.classes.value_versions import Versions, conversion_problem
from ...values.call_types import DESCRIPTION_BYTES_MAX, CallTypes, read_description
from ...values.codec import Codec, encode, preserve_offsets
from ...values.filled_attributes import Filled
from ...values.methods import DeclaredMethod, MethodTypes
from ...values.models import create_decoder, model_as_given
from ...values.names import places
from ...values.parts import fill_defaults
from ...values.passed_on import FILLED
from ...values.round_trip import check_round_trip
from ...values.sender_values import as_sender_means, keeping_large_integers
from ...values.shape import as_plain
from ...values.signatures import Mismatch, OtherCaller, compare, remove_unknown_defaults, with_receiving_names
from ...values.type_rules import has_class_defaults, has_times, has_untyped_part
from ...values.unknown_attributes import without_unknown_attributes
from ..holding.handle import LockHandle
from .served_class import ServedClass

#: What msgspec raises for a value that it cannot encode or decode.
_CODEC_ERRORS: Final = (TypeError, ValueError, OverflowError, RecursionError)
_EXACT_TYPES: Final = (int, str, bytes, bool, float, type(None))

_encode_as_given: Final = msgspec.msgpack.Encoder(enc_hook=model_as_given).encode
_split_map: Final = msgspec.msgpack.Decoder(dict[str, msgspec.Raw]).decode
_split_array: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


class Declaration(msgspec.Struct, frozen=True, array_like=True):
    """What a caller tells a callee about a method, once for each circuit."""

    name: str
    is_stream: bool
    digest: int
    description: bytes
    # A process of version 0.3 sends neither of these.
    called_class: ServedClass | None = None
    versions: Versions | None = None


class _ValueCodec:
    """Encodes the values of one parameter or result. ``name`` names them in messages."""

    def __init__(self, annotation: Any, name: str, *, is_argument: bool) -> None:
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
        self._has_class_defaults = has_class_defaults(annotation)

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


class Signature:
    """The types of a remote method. Raises ``TypeError`` if one cannot be resolved or sent."""

    def __init__(self, method: DeclaredMethod, *, is_stream: bool) -> None:
        parameters = method.parameters
        label = repr(method)
        self._name = method.name
        self._label = label
        self._is_stream = is_stream
        self._bind = inspect.Signature(parameters).bind
        self._names = [parameter.name for parameter in parameters]
        self._positional_count = sum(parameter.kind is not Parameter.KEYWORD_ONLY for parameter in parameters)
        try:
            declared = MethodTypes(method)
            result_type = _item_type(declared.result) if is_stream else declared.result
            self._arguments = {
                name: _ValueCodec(kind, f"the argument {name} of {label}", is_argument=True)
                for name, kind in declared.parameters.items()
            }
            what = f"an item of {label}" if is_stream else f"the result of {label}"
            self._result = _ValueCodec(result_type, what, is_argument=False)
        except NameError as problem:
            text = f"cannot resolve a type annotation ({problem}); define the type at module level"
            raise TypeError(f"{label}: {text}") from None
        except (TypeError, ValueError) as problem:
            raise TypeError(f"{label} has a type that cannot be sent: {problem}") from None
        if not _allows_handle(declared.hints.get("held", Any)):
            raise TypeError(
                f"{label}: Tercet passes `held`, so declare it as tercet.LockHandle, or rename it"
            )
        self._decode_result = _result_decoder(result_type)
        self._decode_items = _result_decoder(list[result_type])  # type: ignore[valid-type]
        self._versions = versions_of([*declared.parameters.values(), result_type])
        self.types = declared.describe(result_type)

    # At the caller.

    def declare(self, types: CallTypes, called_class: ServedClass) -> bytes:
        """Return the encoded ``Declaration``. Raises ``TypeError`` if it is too large."""
        declaration = Declaration(
            self._name, self._is_stream, types.digest, types.encoded, called_class, self._versions
        )
        data = encode(declaration)
        if len(data) > VALUE_BYTES_MAX:
            raise TypeError(
                f"the description of the types of {self._label} exceeds {VALUE_BYTES_MAX:,} bytes"
            )
        return data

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
            known = without_unknown_attributes(as_plain(bytes(data)), self.types.description.result)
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

    def compare(self, caller: Declaration, served: ServedClass) -> OtherCaller | None:
        """Return how a caller differs; None if it does not. Raises ``Mismatch`` if no call of it is safe."""
        if caller.called_class is not None and not served.is_a(caller.called_class):
            raise Mismatch(f"its class is {served}, and not {caller.called_class}")
        if caller.is_stream != self._is_stream:
            raise Mismatch(f"it is {'a' if self._is_stream else 'no'} generator there")
        if caller.versions is not None and (problem := conversion_problem(caller.versions, self._versions)):
            raise Mismatch(problem)
        if caller.digest == self.types.digest:
            return None
        if len(caller.description) > DESCRIPTION_BYTES_MAX + len(self.types.encoded):
            raise Mismatch(f"the description of the caller's types has {len(caller.description):,} bytes")
        own = self.types.description
        try:
            description = read_description(caller.description)
            other = compare(description, own)
        except ValueError as problem:
            raise Mismatch(str(problem)) from None
        # A result of another kind altogether is reported after the call, like any that cannot be decoded.
        if other.result_problem and (self._is_stream or any(places(own.result, description.result))):
            raise Mismatch(other.result_problem)
        return other

    def decode_arguments(self, data: bytes, caller: OtherCaller | None) -> dict[str, Any]:
        """In the task of a call: return the arguments by name, and set ``FILLED`` if the caller lacks a part.

        This runs the validators of their types, and may raise anything.
        """
        if caller is not None:
            data = self._with_own_names(data, caller)
        codecs = self._arguments
        values: dict[str, Any] = _split_map(data)
        if values.keys() != codecs.keys():
            self._bind(**values)
        for name, raw in values.items():
            values[name] = codecs[name].decode_and_validate(raw)
        if caller is not None and caller.lacked.missing:
            FILLED.set(Filled(caller.lacked, list(values.values())))
        elif FILLED.get() is not None:  # a method of another instance has begun this ``serve``
            FILLED.set(None)
        return values

    def _with_own_names(self, data: bytes, caller: OtherCaller) -> bytes:
        """Return the arguments of another release as this one decodes them. Raises ``Mismatch``."""
        sent = as_plain(bytes(data))
        values = with_receiving_names(sent, caller.receiving_names)
        if values is None:
            raise Mismatch("an argument has both its present and its former name")
        has_removed = remove_unknown_defaults(values, caller, self.types.description, as_plain)
        try:
            has_changed = as_sender_means(values, caller.parameters, self.types.description.values, as_plain)
        except ValueError as problem:
            raise Mismatch(str(problem)) from None
        return encode(values) if has_removed or has_changed or values.keys() != sent.keys() else data

    def encode_result(self, value: Any) -> bytes:
        """Return a result or an item. Raises ``TypeError``, or ``ValueError`` if it is too large."""
        data = self._result.encode(value)
        if len(data) > VALUE_BYTES_MAX:
            raise _too_large(f"{self._result.name} has", data)
        return data


def read_declaration(data: bytes) -> Declaration:
    """Decode a caller's ``RemoteMethod.declaration``. Raises ``Mismatch``."""
    try:
        return msgspec.msgpack.decode(data, type=Declaration)
    except _CODEC_ERRORS as problem:
        raise Mismatch(f"the description of the method is invalid: {problem}") from None


def _result_decoder(annotation: Any) -> Callable[[Any], Any]:
    return keeping_large_integers(create_decoder(msgspec.msgpack.Decoder, annotation), annotation)


def _item_type(annotation: Any) -> Any:
    """Return ``T`` for the ``AsyncIterator[T]`` of a generator."""
    if get_origin(annotation) is Annotated:
        annotation, *_ = get_args(annotation)
    item, *_ = get_args(annotation) or (Any,)
    return item


def _allows_handle(annotation: Any) -> bool:
    """Return whether a ``LockHandle`` may fit an annotation."""
    origin = get_origin(annotation)
    if origin in (Annotated, Union, UnionType):
        return any(map(_allows_handle, get_args(annotation)))
    is_protocol = getattr(origin or annotation, "_is_protocol", False)
    return annotation is Any or annotation in LockHandle.__mro__ or is_protocol


def _too_large(subject: str, data: bytes) -> ValueError:
    return ValueError(
        f"{subject} {len(data):,} bytes, more than {VALUE_BYTES_MAX:,}: stream the data in pieces"
    )
