"""Introspect a state machine class: the types of its fields and the calling convention of its methods."""

from __future__ import annotations

import re
from collections.abc import Callable
from copy import copy
from functools import lru_cache
from inspect import Parameter, cleandoc, signature
from types import FunctionType, GenericAlias
from typing import Any, Final, get_args, get_origin, get_type_hints

import msgspec
from msgspec import inspect as types
from msgspec.structs import asdict, astuple

from tercet.core.rpc_errors import Status

from .class_checks import check_class, event_classes, members_of
from .codec import (
    EXACT_IN_JSON,
    Codec,
    StoredModels,
    check_models,
    check_round_trip,
    fill_defaults,
    to_json,
    type_parts,
)
from .compatibility import Candidate
from .conversion import Origins, StampedCodec
from .declare import CONVERTS, Field, Method
from .errors import InvalidCall
from .models import has_models, reader, type_info
from .schema import Schema
from .shape import Shape, arguments_shape, shape_of, table_shape
from .table import ItemCodec, Table

__all__ = ["RESULT_BYTES_MAX", "Definition", "Function", "Scalar", "UnresolvedType", "definition_of"]

#: The size of a result as JSON.
RESULT_BYTES_MAX: Final = 16 << 20
_FIELD_NAME_BYTES_MAX: Final = 100
_NO_JSON_KEYS: Final = (
    types.TupleType, types.VarTupleType, types.NamedTupleType, types.FrozenSetType, types.StructType,
    types.DataclassType, types.BoolType,
)  # fmt: skip


class UnresolvedType(TypeError):
    """An annotation names a type that is not defined, or not yet."""


class Function:
    """A method that is called with JSON: a list of positional arguments or an object of named ones."""

    def __init__(self, method: Method[..., Any]) -> None:
        self.function = function = method.function
        self.name = method.name
        self.is_query = method.is_query
        self.description = cleandoc(method.__doc__ or "")
        hints = get_type_hints(function, include_extras=True)
        names = list(signature(function).parameters.values())[1:]
        fields: list[Any] = []
        for one in names:
            if one.kind not in (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY):
                raise TypeError(
                    f"{function.__qualname__}: the parameter {one} is not supported: name each argument"
                )
            kind = hints.get(one.name, Any)
            fields.append((one.name, kind) if one.default is one.empty else (one.name, kind, one.default))
        self.parameters = [one.name for one in names]
        self.parameter_types = {one.name: hints.get(one.name, Any) for one in names}
        self.optional_parameters = {one.name for one in names if one.default is not one.empty}
        self._by_position = all(one.kind is not Parameter.KEYWORD_ONLY for one in names)
        in_order, by_name = (
            msgspec.defstruct(
                "Arguments", fields, array_like=is_array, forbid_unknown_fields=True, kw_only=True
            )
            for is_array in (True, False)
        )
        self._in_order = _reader(function, "arguments", in_order, validate=True)
        self._by_name = _reader(function, "arguments", by_name, validate=True)
        #: Whether a parameter has a Pydantic model. Only then do the readers of timers differ.
        self.has_models = has_models(by_name)
        self._stored_in_order = (
            _reader(function, "arguments", in_order) if self.has_models else self._in_order
        )
        self._stored_by_name = _reader(function, "arguments", by_name) if self.has_models else self._by_name
        result = hints.get("return", Any)
        self._read_result = _reader(function, "result", result)
        self._validate_result = (
            _reader(function, "result", result, validate=True) if has_models(result) else None
        )
        #: The types of results that need no round-trip check.
        self._exact = EXACT_IN_JSON if result is Any else EXACT_IN_JSON & {result}
        self._has_defaults = any(
            isinstance(one, types.DataclassType) and not all(field.required for field in one.fields)
            for one in type_parts(result)
        )
        shown = ", ".join(str(one.replace(annotation=_TypeRepr(hints.get(one.name, Any)))) for one in names)
        self.signature = f"({shown})" + (f" -> {_TypeRepr(result)!r}" if "return" in hints else "")

    def call(self, machine: Any, given: msgspec.Struct, stored: StoredModels) -> bytes:
        """Call the method with decoded arguments, and return its result as JSON. It may raise anything."""
        function = self.function
        result = (
            function(machine, *astuple(given)) if self._by_position else function(machine, **asdict(given))
        )
        data = to_json(result) if type(result) in self._exact else self._encode_result(result, stored)
        if len(data) > RESULT_BYTES_MAX:
            size = f"{len(data):,} bytes, more than {RESULT_BYTES_MAX:,}"
            text = f"the result of {function.__qualname__} has {size}: return it in pages"
            raise InvalidCall(Status.RESOURCE_EXHAUSTED, text)
        return data

    def _encode_result(self, result: Any, stored: StoredModels) -> bytes:
        """Raise ``TypeError`` if the caller would decode another value."""
        if type(result) is Table:
            result = dict(result.items())
        if self._has_defaults:
            fill_defaults(result)
        data, what = to_json(result), f"the result of {self.function.__qualname__}"
        try:
            decoded = self._read_result(data)
        except msgspec.ValidationError as problem:
            raise TypeError(f"{what} does not have its declared type as JSON: {problem}") from None
        if not data.isascii():
            data.decode()  # a ``msgspec.Raw`` can hold any bytes, but a response needs UTF-8
        if decoded != result:
            check_round_trip(result, decoded, what)
        if self._validate_result is not None:
            check_models(decoded, data, self._validate_result, what, stored)
        return data

    def read(self, arguments: str) -> msgspec.Struct:
        """Decode and validate the arguments of a caller. May raise ``InvalidCall``."""
        return self._read(arguments, self._in_order, self._by_name)

    def read_stored(self, arguments: str) -> msgspec.Struct:
        """Decode the arguments of a timer. No validator runs, only ``__post_init__``. Raises as ``read``."""
        return self._read(arguments, self._stored_in_order, self._stored_by_name)

    def check_timer(self, name: str, arguments: str, stored: StoredModels) -> None:
        """Validate the arguments of a timer that is being set, because nothing does when it fires.

        Raises:
            InvalidCall: They do not have the declared types.
            TypeError: A validator rejects or changes them.
        """
        given = self.read_stored(arguments)
        if self.has_models:
            validate = self._by_name if _is_object(arguments) else self._in_order
            check_models(given, arguments, validate, f"an argument of the timer {name!r}", stored)

    def _read(
        self, arguments: str, read_list: Callable[[str], Any], read_object: Callable[[str], Any]
    ) -> msgspec.Struct:
        by_name = _is_object(arguments)
        try:
            found: msgspec.Struct = (read_object if by_name else read_list)(arguments or "[]")
        except (msgspec.DecodeError, RecursionError) as problem:
            wrong = (
                str(problem) if by_name else self._describe_error(arguments or "[]", read_object) or problem
            )
            text = f"{self.function.__qualname__}{self.signature}: {wrong}"
            raise InvalidCall(Status.INVALID_ARGUMENT, text) from None
        return found

    def _describe_error(self, arguments: str, read_object: Callable[[Any], Any]) -> str:
        """Describe the error in an argument list by parameter name; return "" if it is not a list."""
        try:
            given = msgspec.json.decode(arguments, type=list[msgspec.Raw])
            if len(given) > len(self.parameters):
                return f"got {len(given)} arguments, at most {len(self.parameters)} expected"
            read_object(to_json(dict(zip(self.parameters, given, strict=False))))
        except msgspec.ValidationError as problem:
            return str(problem)
        except (msgspec.DecodeError, RecursionError):
            pass
        return ""


class Scalar(msgspec.Struct, frozen=True):
    """A field that is stored in a single row."""

    row: bytes  # the row key
    codec: Codec
    default: bytes  # encoded


class Definition:
    """One state machine class: its ``scalars``, its ``tables`` and its ``methods``.

    Only the result of ``bind`` can read the state of a cluster.
    """

    # Without slots, Python reads the attributes of a copy from ``bind`` more slowly.
    __slots__ = (
        "_fields", "_hints", "active", "conversions", "description", "events", "has_upgrade",
        "machine", "marks", "methods", "name", "origins", "scalars", "schema", "tables",
    )  # fmt: skip

    def __init__(self, machine: type[Any]) -> None:
        try:
            check_class(machine)
            self._inspect(machine)
        except NameError as problem:
            text = f"cannot resolve a type annotation ({problem}); define the type at module level"
            raise UnresolvedType(f"{machine.__name__}: {text}") from None

    def _inspect(self, machine: type[Any]) -> None:
        self.machine = machine
        self.name: str = machine.machine_name
        self.description = cleandoc(machine.__doc__ or "")
        self.has_upgrade = sum("upgrade" in vars(base) for base in machine.__mro__) > 1
        self.scalars: dict[str, Scalar] = {}
        self.tables: dict[str, ItemCodec] = {}
        self.methods: dict[str, Function] = {}
        self.conversions: dict[str, Callable[[Any], Any]] = {}
        self.marks: dict[Any, dict[int, str]] = {}  # see ``shape.Marks``
        self.origins: Origins = {}
        self._hints = get_type_hints(machine, include_extras=True)
        formerly: dict[str, str] = {}
        self._fields: list[str] = []
        for name, value in members_of(machine).items():
            if isinstance(value, Method):
                self.methods[name] = Function(value)
            elif isinstance(value, Field):
                self._add_field(name, self._hints[name], value.default)
                self._fields.append(name)
                if value.formerly in formerly.values():
                    raise TypeError(f"{machine.__name__}: two fields have formerly={value.formerly!r}")
                formerly |= {name: value.formerly} if value.formerly else {}
            elif isinstance(value, staticmethod | classmethod | FunctionType):
                for kind, version in getattr(getattr(value, "__func__", value), CONVERTS, ()):
                    self._add_conversion(name, value, kind, version)
        #: The classes that a command may emit, by name.
        self.events: dict[str, Any] = event_classes(machine)
        conversions = sorted({one for marks in self.marks.values() for one in marks.items()})
        self.schema = Schema(
            machine.machine_version,
            self.shapes(),
            tuple(conversions),
            formerly,
            events={name: shape_of(kind, self.marks) for name, kind in self.events.items()},
            commands=self._argument_shapes(),
        )
        #: The active schema, with its stored fields.
        self.active = self.schema

    def _add_conversion(self, name: str, method: Any, kind: Any, version: int) -> None:
        where, latest = f"{self.machine.__name__}.{name}", self.machine.machine_version
        if not isinstance(method, staticmethod):
            raise TypeError(f"{where} receives only the old value: write @staticmethod below @tercet.convert")
        if type(version) is not int or not 2 <= version <= latest:
            raise TypeError(
                f"{where} has to_version={version!r}, but the class has version {latest}: a conversion needs "
                f"a new version, as in class {self.machine.__name__}(tercet.StateMachine, version=2)"
            )
        info: Any = type_info(kind) if isinstance(kind, type) else None
        if not (hasattr(info, "fields") or isinstance(info, types.EnumType)):
            raise TypeError(
                f"{where} cannot convert {kind!r}: name a dataclass, a Struct, a Pydantic model or an enum, "
                "or change the field in upgrade"
            )
        if (other := self.marks.setdefault(kind, {}).setdefault(version, name)) != name:
            raise TypeError(f"{where} and {other} both convert {kind.__name__} to version {version}")
        self.conversions[name] = method.__func__

    def shapes(self, *, defaults: bool = False) -> dict[str, Shape]:
        """Return the shape of each field. With ``defaults``, this runs user code: their factories."""
        found = {}
        for name in self._fields:
            key, kind = get_args(self._hints[name]) if name in self.tables else (None, self._hints[name])
            shape = shape_of(kind, self.marks, defaults=defaults)
            found[name] = shape if key is None else table_shape(key, shape)
        return found

    def _argument_shapes(self) -> dict[str, Shape]:
        """Return the shape of the arguments of each command, which a timer may hold."""
        commands = (one for one in self.methods.values() if not one.is_query)
        return {
            one.name: arguments_shape(one.parameter_types, one.optional_parameters, self.marks)
            for one in commands
        }

    def dict_type(self, field: str) -> Any:
        """Return the type of a dict with the items of a table or a dict field."""
        kind = self._hints[field]
        return GenericAlias(dict, get_args(kind)) if field in self.tables else kind

    def bind(self, active: Schema) -> Definition:
        """Return a copy that reads and writes the fields as ``active``, which equals ``schema``, stores them.

        Only one call at a time may use the copy.
        """
        bound = copy(self)
        bound.active, bound.origins, bound.scalars, bound.tables = active, {}, {}, {}

        def stamped(name: str, codec: Codec) -> Codec:
            stored = active.stored[name]
            is_changed = stored.stamp or any(one.is_hidden for one in stored.shape.nested())
            return StampedCodec(codec, stored, self.conversions, bound.origins) if is_changed else codec

        for name, field in self.scalars.items():
            row = active.stored[name].row.encode()
            bound.scalars[name] = Scalar(row, stamped(name, field.codec), field.default)
        for name, items in self.tables.items():
            table = bound.tables[name] = copy(items)
            table.group, table.value = f"{self.name}.{active.stored[name].row}", stamped(name, items.value)
        return bound

    def _add_field(self, name: str, kind: Any, default: Any) -> None:
        where = f"{self.machine.__name__}.{name}"
        try:
            if len(name.encode()) > _FIELD_NAME_BYTES_MAX:
                raise TypeError(f"its name has more than {_FIELD_NAME_BYTES_MAX} bytes")
            if (get_origin(kind) or kind) is Table:
                if default is not None:
                    raise TypeError("a Table has no initial value; fill it in a command")
                if not get_args(kind):
                    raise TypeError("declare its key and value, as in tercet.Table[str, int]")
                key, value = get_args(kind)
                self.tables[name] = ItemCodec(key, value, where, f"{self.name}.{name}")
                kind = value
            else:
                codec = Codec(kind, where)
                self.scalars[name] = Scalar(name.encode(), codec, codec.encode(default))
                codec.decode(self.scalars[name].default)
            for one in type_parts(kind):
                cls = getattr(one, "cls", None)
                config = getattr(get_origin(cls) or cls, "__struct_config__", None)
                if config is not None and config.omit_defaults:
                    raise TypeError("with omit_defaults=True, a new default would change the stored values")
        except (TypeError, ValueError) as problem:
            raise TypeError(f"{where} cannot be replicated: {problem}") from None

    def candidate(self, writes_max: int) -> Candidate:
        """Describe this class on a member where one call may write ``writes_max`` bytes."""
        return Candidate(self.machine.__name__, self.schema, self.has_upgrade, writes_max)

    def __deepcopy__(self, memo: object) -> Definition:
        return self  # copies of an instance share the definition of their class


def definition_of(machine: Any) -> Definition:
    """Validate a class and return its definition. Raises ``TypeError`` with the problem and a fix."""
    if not (isinstance(machine, type) and hasattr(machine, "machine_version")):
        raise TypeError(f"expected a subclass of tercet.StateMachine, got {machine!r}")
    return _cached(machine)


_cached: Final[Callable[[Any], Definition]] = lru_cache(Definition)  # simulations need it for every world


def _is_object(arguments: str) -> bool:
    return "{" in arguments and arguments.lstrip()[0] == "{"


def _reader(
    function: Callable[..., Any], what: str, kind: Any, *, validate: bool = False
) -> Callable[..., Any]:
    try:
        for one in type_parts(kind):
            if isinstance(one, types.DictType) and isinstance(one.key_type, _NO_JSON_KEYS):
                raise TypeError("dict keys must be strings or numbers in JSON: use a list of pairs")
        return reader(msgspec.json.Decoder, kind, validate=validate)
    except (TypeError, ValueError) as problem:
        raise TypeError(f"{function.__qualname__}: its {what} cannot be sent as JSON: {problem}") from None


class _TypeRepr:
    """Formats a type as it is written in source code."""

    def __init__(self, kind: Any) -> None:
        self._text = str(kind) if get_args(kind) else getattr(kind, "__name__", str(kind))

    def __repr__(self) -> str:
        return "None" if self._text == "NoneType" else re.sub(r"(?:\w+\.)+(?=\w)", "", self._text)
