"""The one description of a record: its kind, and the type, the default and the ``init`` of each field.

Seven kinds of class are records, and each library describes its fields in another way. Only this module reads
those descriptions, so a rule that uses ``record_of`` holds for every kind.

This module never imports Pydantic or attrs. A program that has not imported them has no such records.
"""

from __future__ import annotations

import dataclasses
import sys
from enum import Enum, auto
from functools import cached_property, lru_cache, partial
from typing import Any, Final, NamedTuple, TypeVar, get_args, get_origin, get_type_hints

import msgspec
from msgspec import NODEFAULT

from ..common.optional_libraries import require_recent
from .aliases import without_aliases
from .hints import own_annotations


class RecordKind(Enum):
    DATACLASS = auto()
    STRUCT = auto()
    ATTRS = auto()
    PYDANTIC_MODEL = auto()
    PYDANTIC_DATACLASS = auto()
    NAMED_TUPLE = auto()
    TYPED_DICT = auto()


_MODELS: Final = (RecordKind.PYDANTIC_MODEL, RecordKind.PYDANTIC_DATACLASS)
_DATACLASSES: Final = (RecordKind.DATACLASS, RecordKind.PYDANTIC_DATACLASS)


class RecordField(NamedTuple):
    """A field of a record. It has a ``default``, a ``factory`` or neither."""

    name: str
    type: Any  # evaluated; it may contain the ``parameters`` of its record
    default: Any = NODEFAULT
    factory: Any = NODEFAULT  # creates the default, without arguments
    init: bool = True  # whether the constructor takes it
    stored_name: str | None = None  # None: ``name``


class Record:
    """A class whose instances have named fields. Only ``fields`` and ``lost_state`` evaluate annotations."""

    def __init__(self, cls: Any, kind: RecordKind) -> None:
        """Describe a class. Use ``record_of``, which determines the kind and caches the result."""
        self.cls = cls
        self.kind = kind
        self.names = _field_names(cls, kind)
        #: Whether Pydantic validates it.
        self.is_model = kind in _MODELS
        #: Whether an instance may leave a default in its class, where msgspec does not look for it.
        self.is_dataclass = kind in _DATACLASSES
        #: Whether an instance is neither a tuple nor a dict.
        self.is_object = kind not in (RecordKind.NAMED_TUPLE, RecordKind.TYPED_DICT)
        #: Whether an instance has a ``__dict__``, and so accepts attributes that are not fields.
        self.has_instance_dict = kind is not RecordKind.TYPED_DICT and bool(cls.__dictoffset__)
        #: Whether its encoding omits each field that equals its default.
        self.omits_defaults = kind is RecordKind.STRUCT and cls.__struct_config__.omit_defaults
        #: The type parameters that have no argument, such as ``T`` of ``Box``.
        self.parameters = _parameters_of(cls)

    @property
    def is_frozen(self) -> bool:
        """Whether an instance rejects the assignment of a field."""
        match self.kind:
            case RecordKind.DATACLASS | RecordKind.PYDANTIC_DATACLASS:
                return bool(self.cls.__dataclass_params__.frozen)
            case RecordKind.STRUCT:
                return bool(self.cls.__struct_config__.frozen)
            case RecordKind.ATTRS:
                return bool(self.cls.__setattr__.__name__ == "_frozen_setattrs")
            case RecordKind.PYDANTIC_MODEL:
                return bool(self.pydantic_config.get("frozen"))
        return self.kind is RecordKind.NAMED_TUPLE

    @property
    def pydantic_config(self) -> dict[str, Any]:
        """The configuration of a model; empty for another record."""
        if self.kind is RecordKind.PYDANTIC_MODEL:
            return dict(self.cls.model_config)
        return getattr(self.cls, "__pydantic_config__", {}) if self.is_model else {}

    @cached_property
    def fields(self) -> tuple[RecordField, ...]:
        """The fields in order. Raises ``NameError`` if one refers to a class that is not defined yet."""
        return tuple(field._replace(type=without_aliases(field.type)) for field in self._written_fields())

    def _written_fields(self) -> tuple[RecordField, ...]:
        if self.is_model:
            return _with_inherited_arguments(self.cls, _model_fields(self.cls, self.kind))
        if self.kind is RecordKind.STRUCT:
            return tuple(
                RecordField(
                    field.name,
                    field.type,
                    field.default,
                    field.default_factory,
                    stored_name=field.encode_name,
                )
                for field in msgspec.structs.fields(self.cls)
            )
        hints = get_type_hints(self.cls, include_extras=True)
        if self.kind is RecordKind.DATACLASS:
            fields = [_dataclass_field(field, hints) for field in dataclasses.fields(self.cls)]
        elif self.kind is RecordKind.ATTRS:
            fields = [_attrs_field(field, hints) for field in self.cls.__attrs_attrs__]
        else:
            defaults = getattr(self.cls, "_field_defaults", {})  # a ``TypedDict`` has none
            fields = [
                RecordField(name, hints.get(name, Any), defaults.get(name, NODEFAULT)) for name in self.names
            ]
        return _with_inherited_arguments(self.cls, fields)

    def fields_with(self, arguments: tuple[Any, ...]) -> list[RecordField]:
        """Return the ``fields`` with type arguments filled in. As in msgspec, a missing one is ``Any``."""
        if not self.parameters:
            return list(self.fields)
        given = dict.fromkeys(self.parameters, Any) | dict(zip(self.parameters, arguments, strict=False))
        return [field._replace(type=substitute(field.type, given)) for field in self.fields]

    @cached_property
    def lost_state(self) -> str:
        """The error for state that is not a field, and so would not be stored; "" if there is none."""
        name = self.cls.__name__
        if self.kind is RecordKind.ATTRS:
            for field in self.names:
                if field.startswith("_"):  # msgspec does not encode it
                    return f"{name}.{field} would be lost: make it public"
        if self.is_dataclass:
            for field in self.cls.__dataclass_fields__.values():
                if field._field_type is dataclasses._FIELD_INITVAR:  # type: ignore[attr-defined]
                    return f"the InitVar {name}.{field.name} would be lost: make it a field"
        if not self.is_model:
            return ""
        private = getattr(self.cls, "__private_attributes__", None)
        if private:
            return f"the private attribute {name}.{min(private)} would be lost: make it a field"
        if self.pydantic_config.get("extra") == "allow":
            return f'{name} has extra="allow", but only fields are stored: put the others in a dict field'
        if getattr(self.cls, "__pydantic_root_model__", False):
            return f"{name} is a RootModel: declare the type of its root, or a model with a named field"
        return ""


def record_of(annotation: Any) -> Record | None:
    """Return the description of a record class, also for ``Box[int]``; None for anything else."""
    cls = get_origin(annotation) or annotation
    return _record_of_class(cls) if isinstance(cls, type) else None


def is_model(annotation: Any) -> bool:
    """Return whether an annotation is a Pydantic model or a Pydantic dataclass."""
    record = record_of(annotation)
    return record is not None and record.is_model


@lru_cache(1024)
def _record_of_class(cls: Any) -> Record | None:
    if issubclass(cls, Enum):  # it may derive from a record, but only the value of a member is stored
        return None
    if issubclass(cls, msgspec.Struct):
        return Record(cls, RecordKind.STRUCT)
    if hasattr(cls, "__pydantic_validator__") or hasattr(cls, "__get_validators__"):  # Pydantic 2 or 1
        require_recent("pydantic")
    if hasattr(cls, "__dataclass_fields__"):
        # A plain dataclass may derive from one of Pydantic, whose validator does not know the added fields.
        decorated = next(base for base in cls.__mro__ if "__dataclass_fields__" in vars(base))
        is_validated = "__pydantic_validator__" in vars(decorated)
        return Record(cls, RecordKind.PYDANTIC_DATACLASS if is_validated else RecordKind.DATACLASS)
    if hasattr(cls, "__pydantic_validator__"):
        return Record(cls, RecordKind.PYDANTIC_MODEL)
    if hasattr(cls, "__attrs_attrs__"):
        return Record(cls, RecordKind.ATTRS)
    if issubclass(cls, tuple) and hasattr(cls, "_field_defaults"):
        return Record(cls, RecordKind.NAMED_TUPLE)
    if issubclass(cls, dict) and hasattr(cls, "__required_keys__"):
        return Record(cls, RecordKind.TYPED_DICT)
    return None


def _field_names(cls: Any, kind: RecordKind) -> tuple[str, ...]:
    match kind:
        case RecordKind.PYDANTIC_MODEL | RecordKind.PYDANTIC_DATACLASS:
            return tuple(getattr(cls, "__pydantic_fields__", ()))  # ``BaseModel`` itself has none
        case RecordKind.STRUCT:
            return tuple(cls.__struct_fields__)
        case RecordKind.DATACLASS:
            return tuple(field.name for field in dataclasses.fields(cls))
        case RecordKind.ATTRS:
            return tuple(field.name for field in cls.__attrs_attrs__)
        case RecordKind.NAMED_TUPLE:
            return tuple(cls._fields)
        case RecordKind.TYPED_DICT:
            return tuple(own_annotations(cls))  # they include those of its bases


def _dataclass_field(field: dataclasses.Field[Any], hints: dict[str, Any]) -> RecordField:
    default = NODEFAULT if field.default is dataclasses.MISSING else field.default
    factory = NODEFAULT if field.default_factory is dataclasses.MISSING else field.default_factory
    return RecordField(field.name, hints[field.name], default, factory, field.init)


def _attrs_field(field: Any, hints: dict[str, Any]) -> RecordField:
    attr = sys.modules["attr"]
    declared = RecordField(field.name, hints.get(field.name, field.type or Any), init=field.init)
    if isinstance(field.default, attr.Factory):
        return declared._replace(factory=field.default.factory)
    return declared if field.default is attr.NOTHING else declared._replace(default=field.default)


def _model_fields(model: Any, kind: RecordKind) -> list[RecordField]:
    if not model.__pydantic_complete__:  # an annotation names a class that was defined after the model
        # The depth 0 keeps Pydantic from looking for names among the local variables of this function.
        if kind is RecordKind.PYDANTIC_DATACLASS:
            sys.modules["pydantic.dataclasses"].rebuild_dataclass(model, _parent_namespace_depth=0)
        else:
            model.model_rebuild(_parent_namespace_depth=0)
    fields = []
    for name, info in model.__pydantic_fields__.items():
        # A ``BaseModel`` ignores ``init=False``.
        init = kind is RecordKind.PYDANTIC_MODEL or info.init is not False
        fields.append(_with_default_of_model(RecordField(name, info.annotation, init=init), info))
    return fields


def _with_default_of_model(field: RecordField, info: Any) -> RecordField:
    """Add the default from Pydantic's ``FieldInfo`` to a field."""
    # Pydantic can pass the other fields to a default factory, but msgspec calls a factory without arguments.
    # A field with such a factory therefore counts as required.
    if info.is_required() or info.default_factory_takes_validated_data:
        return field
    is_immutable = info.default is None or isinstance(info.default, int | float | str | bytes | Enum)
    if is_immutable:
        return field._replace(default=info.default)
    # Let Pydantic call the factory, or copy the default, for each instance.
    return field._replace(factory=partial(info.get_default, call_default_factory=True))


def _parameters_of(cls: Any) -> tuple[Any, ...]:
    if hasattr(cls, "__pydantic_generic_metadata__"):
        return tuple(cls.__pydantic_generic_metadata__["parameters"])
    return tuple(getattr(cls, "__parameters__", ()))


def substitute(annotation: Any, arguments: dict[Any, Any]) -> Any:
    """Replace type parameters by their ``arguments``: ``list[T]`` becomes ``list[int]``."""
    if isinstance(annotation, TypeVar):
        return arguments.get(annotation, annotation)
    # The parameters of a bare generic class are its own, even if they have the same names.
    parameters = getattr(annotation, "__parameters__", ()) if get_args(annotation) else ()
    if not any(parameter in arguments for parameter in parameters):
        return annotation
    return annotation[tuple(arguments.get(parameter, parameter) for parameter in parameters)]


def _with_inherited_arguments(cls: Any, fields: list[RecordField]) -> tuple[RecordField, ...]:
    """Put ``int`` in place of ``T`` in the fields that ``class IntBox(Box[int])`` inherits."""
    by_name = {field.name: field for field in fields}
    for generic_base, arguments in _arguments_of_bases(cls, {}):
        for name, annotation in own_annotations(generic_base).items():
            # A subclass may have declared the field again. A ``TypedDict`` copies the annotation instead.
            owner = next(base for base in (*cls.__mro__, generic_base) if name in own_annotations(base))
            if name in by_name and own_annotations(owner)[name] == annotation:
                by_name[name] = by_name[name]._replace(type=substitute(by_name[name].type, arguments))
    return tuple(by_name.values())


def _arguments_of_bases(cls: Any, arguments: dict[Any, Any]) -> list[tuple[type, dict[Any, Any]]]:
    """Return each generic base of a class with its type arguments, given those of the class itself."""
    bases = []
    for declared_base in vars(cls).get("__orig_bases__", cls.__bases__):
        base = get_origin(declared_base) or declared_base
        if isinstance(base, type):  # ``NamedTuple`` and ``TypedDict`` are functions
            given = [substitute(argument, arguments) for argument in get_args(declared_base)]
            base_arguments = dict(zip(_parameters_of(base), given, strict=False))
            if base_arguments:
                bases.append((base, base_arguments))
            bases += _arguments_of_bases(base, base_arguments)
    return bases
