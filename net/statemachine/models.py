"""Pydantic models in the types of fields, parameters, results and events.

msgspec does not know models, so this module derives a *wire type* from an annotation: each model becomes a
generated ``msgspec.Struct`` with the same fields. A model is therefore encoded like a dataclass, by the names
of its fields. Aliases and custom serializers play no part.

Validators run on arguments and before a value is stored. They do not run when a stored value is read, because
a validator that has changed, or that looks at the clock, would make acknowledged data unreadable. For the
same reason, they do not reject a stored model that a call passes on unchanged (``codec.StoredModels``).

This module never imports Pydantic. A program that has not imported it has no models.
"""

from __future__ import annotations

import sys
from collections import abc
from collections.abc import Callable, Container, Iterator
from dataclasses import MISSING, fields, is_dataclass
from datetime import date, datetime
from enum import Enum
from functools import partial
from types import UnionType
from typing import Annotated, Any, Final, Literal, NamedTuple, Union, get_args, get_origin, get_type_hints

import msgspec
from msgspec import inspect as types

__all__ = ["has_models", "is_model", "model_as_dict", "model_as_given", "reader", "type_info", "walk"]

_CONTAINERS: Final = (
    list, tuple, set, frozenset, dict, abc.Collection, abc.Sequence, abc.MutableSequence, abc.Set,
    abc.MutableSet, abc.Mapping, abc.MutableMapping,
)  # fmt: skip
#: Pydantic's annotations that only constrain the values of another type.
_CONSTRAINED: Final = {
    "EmailStr": str, "PastDate": date, "FutureDate": date, "AwareDatetime": datetime,
    "NaiveDatetime": datetime, "PastDatetime": datetime, "FutureDatetime": datetime,
}  # fmt: skip


def is_model(kind: Any) -> bool:
    """Return whether ``kind`` is a Pydantic model or a Pydantic dataclass."""
    return isinstance(kind, type) and hasattr(kind, "__pydantic_validator__")


def model_as_dict(value: Any) -> dict[str, Any]:
    """The ``enc_hook`` of encoders: return the fields of a model. Other values raise ``TypeError``."""
    kind = type(value)
    if not is_model(kind):
        raise TypeError(f"Encoding objects of type {kind.__name__} is unsupported")
    return {name: getattr(value, name) for name in kind.__pydantic_fields__}


def model_as_given(value: Any) -> dict[str, Any]:
    """The ``enc_hook`` for arguments. It omits untouched defaults, so that ``exclude_unset`` works."""
    found = model_as_dict(value)
    for name, field in type(value).__pydantic_fields__.items():
        is_discriminator = get_origin(field.annotation) is Literal and len(get_args(field.annotation)) == 1
        if name not in value.model_fields_set and not is_discriminator:
            factory = field.default_factory
            # Another factory, such as ``uuid4``, would give the member another value.
            if found[name] == (factory() if factory in (list, dict, set) else field.default):
                del found[name]
    return found


def has_models(kind: Any) -> bool:
    """Return whether a model occurs anywhere in an annotation. Raises ``NameError`` if it is unresolved."""
    return "pydantic" in sys.modules and any(map(is_model, _annotations_in(kind, {})))


def reader(decoder: Any, kind: Any, *, validate: bool = False) -> Callable[..., Any]:
    """Return a function that decodes a ``kind``. It raises ``msgspec.DecodeError`` for invalid data.

    Args:
        decoder: ``msgspec.json.Decoder`` or ``msgspec.msgpack.Decoder``.
        validate: Run the validators of the models. If ``kind`` has any, the function takes an optional second
            argument: a container of the models that are exempt.

    Raises:
        TypeError: The type is not supported.
        NameError: The type refers to a class that is not defined yet.
    """
    for one in walk(type_info(kind)):
        if isinstance(one, types.CustomType) and one.cls is not object:
            raise TypeError(_unsupported(one.cls))
        if isinstance(one, types.DataclassType) and hasattr(one.cls, "__attrs_attrs__"):
            for field in one.fields:
                if field.name.startswith("_"):  # msgspec does not encode it
                    raise TypeError(f"{one.cls.__name__}.{field.name} would be lost: make it public")
    if not has_models(kind):
        return decoder(kind).decode  # type: ignore[no-any-return]
    wire = _WireTypes(validate)
    decode = decoder(wire.of(kind)).decode
    return lambda data, exempt=None: wire.restore(decode(data), exempt)


def type_info(kind: Any) -> types.Type:
    """Like ``msgspec.inspect.type_info``. A model is a ``StructType`` whose ``cls`` is the model."""
    if "pydantic" not in sys.modules:
        return types.type_info(kind)
    wire = _WireTypes(validate=False)
    info = types.type_info(wire.of(kind))
    for one in walk(info):
        if isinstance(one, types.StructType) and one.cls in wire.origins:
            one.cls = wire.origins[one.cls].cls
    return info


def walk(info: types.Type) -> Iterator[types.Type]:
    """Yield a type and each of its component types once."""
    waiting: list[Any] = [info]
    seen: dict[int, Any] = {}
    while waiting:
        one = waiting.pop()
        if isinstance(one, tuple):
            waiting += one
        elif isinstance(one, types.Type | types.Field) and id(one) not in seen:
            seen[id(one)] = one
            if isinstance(one, types.Type):
                yield one
            waiting += [getattr(one, name) for name in one.__struct_fields__]


def _unsupported(cls: Any) -> str:
    name = getattr(cls, "__name__", cls)
    if is_model(cls):
        holders = "NamedTuple, TypedDict, attrs class or generic dataclass"
        return f"the model {name} cannot be in a {holders}: put it in a model or a plain dataclass"
    return (
        f"the type {name} is not supported: use numbers, str, bytes, dates, Decimal, UUID, enums, list, set, "
        "tuple, dict, dataclasses, msgspec.Struct or Pydantic models"
    )


def _aliased(kind: Any) -> Any:
    """Return what a ``NewType`` or a ``type`` statement stands for; None for any other annotation."""
    return getattr(kind, "__supertype__", None) or getattr(kind, "__value__", None)


def _is_record(kind: Any) -> bool:
    return isinstance(kind, type) and (
        is_model(kind) or is_dataclass(kind) or issubclass(kind, msgspec.Struct)
    )


def _annotations_in(kind: Any, seen: dict[int, Any]) -> Iterator[Any]:
    if id(kind) in seen:
        return
    seen[id(kind)] = kind
    yield kind
    if aliased := _aliased(kind):
        yield from _annotations_in(aliased, seen)
    has_fields = _is_record(kind) and not is_model(kind)
    for part in [one.kind for one in _attributes(kind)] if has_fields else get_args(kind):
        yield from _annotations_in(part, seen)


class _Attribute(NamedTuple):
    """A field of a model, a dataclass or a Struct."""

    name: str
    kind: Any
    default: Any = msgspec.NODEFAULT
    factory: Any = msgspec.NODEFAULT
    encode_name: str | None = None

    def as_field(self) -> Any:
        """Return the declaration of this field in a Struct."""
        if self.factory is msgspec.NODEFAULT:
            return msgspec.field(default=self.default, name=self.encode_name)
        return msgspec.field(default_factory=self.factory, name=self.encode_name)


def _attributes(cls: Any) -> list[_Attribute]:
    if is_model(cls):
        return [_model_attribute(name, field) for name, field in _model_fields(cls).items()]
    if issubclass(cls, msgspec.Struct):
        return [
            _Attribute(one.name, one.type, one.default, one.default_factory, one.encode_name)
            for one in msgspec.structs.fields(cls)
        ]
    hints, found = get_type_hints(cls, include_extras=True), []
    for one in fields(cls):
        default = msgspec.NODEFAULT if one.default is MISSING else one.default
        factory = msgspec.NODEFAULT if one.default_factory is MISSING else one.default_factory
        found.append(_Attribute(one.name, hints[one.name], default, factory))
    return found


def _model_attribute(name: str, field: Any) -> _Attribute:
    if field.is_required() or field.default_factory_takes_validated_data:
        return _Attribute(name, field.annotation)
    if field.default is None or isinstance(field.default, int | float | str | bytes | Enum):
        return _Attribute(name, field.annotation, field.default)
    return _Attribute(name, field.annotation, factory=partial(field.get_default, call_default_factory=True))


def _model_fields(cls: Any) -> dict[str, Any]:
    """Return the ``FieldInfo`` of each field. Raises ``TypeError`` if the model has other state."""
    name = cls.__name__
    if not cls.__pydantic_complete__:  # it refers to a class that follows it
        if is_dataclass(cls):
            sys.modules["pydantic.dataclasses"].rebuild_dataclass(cls, _parent_namespace_depth=0)
        else:
            cls.model_rebuild(_parent_namespace_depth=0)
    if private := getattr(cls, "__private_attributes__", None):
        raise TypeError(f"the private attribute {name}.{min(private)} would be lost: make it a field")
    if _config(cls).get("extra") == "allow":
        raise TypeError(
            f'{name} has extra="allow", but only fields are stored: put the others in a dict field'
        )
    if getattr(cls, "__pydantic_root_model__", False):
        raise TypeError(f"{name} is a RootModel: declare the type of its root, or a model with a named field")
    return cls.__pydantic_fields__  # type: ignore[no-any-return]


def _config(cls: Any) -> dict[str, Any]:
    return getattr(cls, "model_config", None) or getattr(cls, "__pydantic_config__", {})


class _Origin(NamedTuple):
    """The class for which a Struct was generated."""

    cls: Any
    tag: dict[str, Any]  # the discriminator of a model, which the Struct has as its tag and not as a field


class _WireTypes:
    """Generates the Structs for one annotation, and converts their instances to the declared classes."""

    def __init__(self, validate: bool) -> None:
        self._validate = validate
        self._structs: dict[tuple[Any, str | None], Any] = {}
        self.origins: dict[Any, _Origin] = {}

    def of(self, kind: Any, model: Any = None) -> Any:
        """Return the wire type of an annotation. ``model`` is the model whose field has it, if any."""
        origin, arguments = get_origin(kind), get_args(kind)
        if kind is sys.modules["pydantic"].JsonValue:
            return Any
        if origin is Literal and model is not None and isinstance(arguments[0], Enum):
            return type(arguments[0])  # msgspec has no such literals; the model checks the value
        if origin is None and _aliased(kind):
            return self.of(_aliased(kind), model)
        if origin is Annotated:
            if model is None:
                _reject_constraints(arguments[1:])
            return Annotated[(self.of(arguments[0], model), *arguments[1:])]
        if origin in (Union, UnionType):
            tag = _discriminator([one for one in arguments if is_model(one)])
            members = (self._struct(one, tag) if is_model(one) else self.of(one, model) for one in arguments)
            return Union[tuple(members)]  # noqa: UP007
        if origin in _CONTAINERS and arguments:
            return origin[tuple(self.of(one, model) for one in arguments)]
        if _is_record(kind) and has_models(kind):
            return self._struct(kind, None)
        if model is not None and isinstance(kind, type):
            if issubclass(kind, Enum) and _config(model).get("use_enum_values"):
                raise TypeError(
                    f"{model.__name__} would be read back with enum members: remove use_enum_values"
                )
            if kind.__module__.startswith("pydantic."):
                if kind.__name__.startswith("Secret"):
                    raise TypeError(
                        f"{model.__name__} has a {kind.__name__}, but the log would hold it in clear text: "
                        "declare str or bytes, and store a hash or an encrypted value"
                    )
                return _CONSTRAINED.get(kind.__name__, kind)
        return kind

    def _struct(self, cls: Any, tag_field: str | None) -> Any:
        if (cls, tag_field) in self._structs:
            return self._structs[cls, tag_field]
        attributes = [one for one in _attributes(cls) if one.name != tag_field]
        options: dict[str, Any] = {}
        tag = {} if tag_field is None else {tag_field: _tags(cls)[tag_field]}
        if issubclass(cls, msgspec.Struct):
            names = ("tag", "tag_field", "array_like", "forbid_unknown_fields")
            options = {name: getattr(cls.__struct_config__, name) for name in names}
        elif tag_field is not None:
            value = tag[tag_field]
            options = {"tag_field": tag_field, "tag": value.value if isinstance(value, Enum) else value}
        if self._validate and is_model(cls):
            # A caller that sends an alias would otherwise get the default of the field without notice.
            has_alias = any(one.validation_alias for one in cls.__pydantic_fields__.values())
            options["forbid_unknown_fields"] = has_alias or _config(cls).get("extra") == "forbid"
            attributes = [  # Pydantic fills in the defaults, and records which fields were given
                one
                if cls.__pydantic_fields__[one.name].is_required()
                else _Attribute(*one[:2], msgspec.UNSET)
                for one in attributes
            ]
        declared = [(one.name, Any, one.as_field()) for one in attributes]
        struct = msgspec.defstruct(cls.__name__, declared, kw_only=True, frozen=True, **options)
        self._structs[cls, tag_field] = struct
        self.origins[struct] = _Origin(cls, tag)
        # The types are set last, because a field may refer to this class.
        model = cls if is_model(cls) else None
        struct.__annotations__ = {one.name: self.of(one.kind, model) for one in attributes}
        return struct

    def restore(self, value: Any, exempt: Container[Any] | None) -> Any:
        """Replace the generated Structs in a decoded value by instances of the declared classes."""
        kind = type(value)
        if kind in (list, tuple, set, frozenset):
            return kind([self.restore(item, exempt) for item in value])
        if kind is dict:
            return {self.restore(key, exempt): self.restore(one, exempt) for key, one in value.items()}
        if kind not in self.origins:
            return value
        cls, tag = self.origins[kind]
        given = msgspec.structs.asdict(value).items()
        values = tag | {name: self.restore(one, exempt) for name, one in given if one is not msgspec.UNSET}
        if not (self._validate and is_model(cls)):
            return _constructed(cls, values)
        if exempt is not None and len(values) == len(cls.__pydantic_fields__):
            model = _constructed(cls, values)
            if model in exempt:
                return model
        return _validated(cls, values)


def _reject_constraints(metadata: tuple[Any, ...]) -> None:
    for one in metadata:
        package = type(one).__module__.partition(".")[0]
        if package in ("pydantic", "annotated_types") and getattr(one, "metadata", True):
            raise TypeError(f"Pydantic checks {one!r} only in a model: move it into one, or use msgspec.Meta")


def _tags(model: Any) -> dict[str, Any]:
    """Return the fields of a model that allow one value, with that value."""
    literals = {one.name: get_args(one.kind) for one in _attributes(model) if get_origin(one.kind) is Literal}
    return {name: values[0] for name, values in literals.items() if len(values) == 1}


def _discriminator(models: list[Any]) -> str | None:
    """Return the field that distinguishes the models of a union; None if there are fewer than two."""
    if len(models) < 2:
        return None
    tags = [_tags(one) for one in models]
    for name in tags[0]:
        if len({one[name] for one in tags if name in one}) == len(models):
            return name
    first = models[0].__name__.lower()
    raise TypeError(
        f"the union {' | '.join(one.__name__ for one in models)} needs a discriminator: give each model a "
        f'field with its own value, such as kind: Literal["{first}"] = "{first}"'
    )


def _validated(cls: Any, values: dict[str, Any]) -> Any:
    validate = cls.__pydantic_validator__.validate_python
    try:
        if is_dataclass(cls):  # a strict dataclass accepts no dict
            return validate(values, strict=False, by_alias=False, by_name=True)
        return validate(values, by_alias=False, by_name=True)
    except sys.modules["pydantic_core"].ValidationError as problem:
        places = ((".".join(map(str, (cls.__name__, *one["loc"]))), one["msg"]) for one in problem.errors())
        raise msgspec.ValidationError("; ".join(f"{place}: {text}" for place, text in places)) from None


def _constructed(cls: Any, values: dict[str, Any]) -> Any:
    """Return an instance without validation. Only ``__post_init__`` runs, as in msgspec."""
    if issubclass(cls, msgspec.Struct):
        return cls(**values)
    instance = object.__new__(cls)
    if not is_dataclass(cls):
        state = {name: values[name] for name in cls.__pydantic_fields__}
        rest = {
            "__pydantic_fields_set__": set(state),
            "__pydantic_extra__": None,
            "__pydantic_private__": None,
        }
        instance.__setstate__({"__dict__": state, **rest})
        return instance
    for name, value in values.items():
        object.__setattr__(instance, name, value)
    if hasattr(instance, "__post_init__"):
        instance.__post_init__()
    return instance
