"""Pydantic models in the types of fields, parameters, results and events.

msgspec does not know models, so this module derives a *wire type* from an annotation: each model becomes a
generated ``msgspec.Struct`` with the same fields. A model is therefore encoded like a dataclass, by the names
of its fields. Aliases and custom serializers play no part.

Validators run on arguments and before a value is stored. They do not run when a stored value is read, because
a validator that has changed, or that looks at the clock, would make acknowledged data unreadable. For the
same reason, they do not reject a stored model that a call passes on unchanged (``codec.StoredModels``).

Whatever depends only on a class is decided once: how to build an instance, and which fields can hold models.

This module never imports Pydantic. A program that has not imported it has no models.

The tag of a union of models is their *discriminator*: a field with a single allowed value.
"""

from __future__ import annotations

import sys
from collections import abc
from collections.abc import Callable, Container, Iterator, Mapping
from dataclasses import MISSING, fields, is_dataclass
from datetime import date, datetime
from enum import Enum
from functools import lru_cache, partial
from types import UnionType
from typing import Annotated, Any, Final, Literal, NamedTuple, Union, get_args, get_origin, get_type_hints

import msgspec
from msgspec import inspect as types
from msgspec.structs import asdict

#: Turns a generated Struct into its original class. The second argument is as for ``_WireTypes.restore``.
_Restorer = Callable[[Any, Container[Any] | None], Any]
#: Creates a record from its field values, by name. The record may keep the dict.
_Builder = Callable[[dict[str, Any]], Any]

_CONTAINERS: Final = (
    list, tuple, set, frozenset, dict, abc.Collection, abc.Sequence, abc.MutableSequence, abc.Set,
    abc.MutableSet, abc.Mapping, abc.MutableMapping,
)  # fmt: skip
#: Pydantic's annotations that only constrain the values of another type.
_BASE_OF_CONSTRAINED_TYPE: Final = {
    "EmailStr": str, "PastDate": date, "FutureDate": date, "AwareDatetime": datetime,
    "NaiveDatetime": datetime, "PastDatetime": datetime, "FutureDatetime": datetime,
}  # fmt: skip


def is_model(kind: Any) -> bool:
    """Return whether ``kind`` is a Pydantic model or a Pydantic dataclass."""
    return isinstance(kind, type) and hasattr(kind, "__pydantic_validator__")


def model_as_dict(value: Any) -> Mapping[str, Any]:
    """The ``enc_hook`` of encoders: return the fields of a model. Other values raise ``TypeError``."""
    kind: Any = type(value)
    names = _field_names_of_model(kind)
    attributes: dict[str, Any] = value.__dict__
    if tuple(attributes) == names:  # not so if the model has evaluated a ``cached_property``, for example
        return attributes
    return {name: getattr(value, name) for name in names}


@lru_cache(1024)
def _field_names_of_model(kind: Any) -> tuple[str, ...]:
    if not is_model(kind):
        raise TypeError(f"Encoding objects of type {kind.__name__} is unsupported")
    return tuple(kind.__pydantic_fields__)


def model_as_given(value: Any) -> dict[str, Any]:
    """Return the fields of a model in an argument, without the defaults that the caller has not touched.

    This is the ``enc_hook`` for arguments. The member's copy of the model then knows which fields were set,
    so Pydantic's ``exclude_unset`` works there.
    """
    values = dict(model_as_dict(value))
    kind: Any = type(value)
    given = value.model_fields_set
    for name, default in _omissible_defaults(kind):
        # A field that was never set can still differ from its default, as after ``model.tags.append(...)``.
        # Omit it only if the member would fill in an equal value.
        if name not in given and values[name] == default:
            del values[name]
    return values


@lru_cache(1024)
def _omissible_defaults(model: Any) -> list[tuple[str, Any]]:
    """Return the name and the default of each field that an argument may omit."""
    return [
        (name, _reproducible_default(field))
        for name, field in model.__pydantic_fields__.items()
        # A single literal may be the discriminator of a union, which the member needs for decoding.
        if not field.is_required() and not _is_single_literal(field.annotation)
    ]


def _reproducible_default(field: Any) -> Any:
    """Return the default that a member would fill in for a field of a model.

    If that is unpredictable, as with the factory ``uuid4``, the result is Pydantic's marker for "undefined",
    which equals no value.
    """
    if field.default_factory in (list, dict, set):
        return field.default_factory()
    return field.default


def _is_single_literal(annotation: Any) -> bool:
    """Return whether an annotation allows exactly one value, as ``Literal["card"]`` does."""
    return get_origin(annotation) is Literal and len(get_args(annotation)) == 1


def has_models(annotation: Any) -> bool:
    """Return whether a model occurs anywhere in an annotation. Raises ``NameError`` if it is unresolved."""
    return bool(outermost_models(annotation))


def outermost_models(annotation: Any) -> list[Any]:
    """Return the models in an annotation, except those inside another model. May raise ``NameError``."""
    if "pydantic" not in sys.modules:
        return []
    return [part for part in _annotations_in(annotation, seen={}) if is_model(part)]


def create_decoder(decoder_class: Any, annotation: Any, *, validate: bool = False) -> Callable[..., Any]:
    """Return a function that decodes values of a type. It raises ``msgspec.DecodeError`` for invalid data.

    Args:
        decoder_class: ``msgspec.json.Decoder`` or ``msgspec.msgpack.Decoder``.
        validate: Run the validators of the models. If the type has any, the function takes an optional second
            argument: a container of the models that are exempt.

    Raises:
        TypeError: The type is not supported.
        NameError: The type refers to a class that is not defined yet.
    """
    _reject_unsupported_parts(annotation)
    if not has_models(annotation):
        return decoder_class(annotation).decode  # type: ignore[no-any-return]
    # msgspec decodes into generated Structs, and ``restore`` replaces those with the user's models.
    wire_types = _WireTypes(validate)
    wire_type = wire_types.wire_type(annotation)
    decode_structs = decoder_class(wire_type).decode
    restore = wire_types.restorers[wire_type] if _is_record(wire_type) else wire_types.restore

    def decode(data: bytes | str, exempt: Container[Any] | None = None) -> Any:
        return restore(decode_structs(data), exempt)

    return decode


def _reject_unsupported_parts(annotation: Any) -> None:
    """Raise ``TypeError`` if a type contains a class that msgspec cannot store completely."""
    for part in walk(type_info(annotation)):
        # msgspec describes a class that it does not know as a ``CustomType``. That includes ``object``, which
        # needs no decoding of its own.
        if isinstance(part, types.CustomType) and part.cls is not object:
            raise TypeError(_unsupported_type_message(part.cls))
        # msgspec describes an attrs class as a ``DataclassType`` too.
        if isinstance(part, types.DataclassType) and hasattr(part.cls, "__attrs_attrs__"):
            _reject_private_fields(part)


def _reject_private_fields(attrs_class: types.DataclassType) -> None:
    """Raise ``TypeError`` if an attrs class has a field such as ``_total``, which msgspec does not encode."""
    for field in attrs_class.fields:
        if field.name.startswith("_"):
            raise TypeError(f"{attrs_class.cls.__name__}.{field.name} would be lost: make it public")


def type_info(annotation: Any) -> types.Type:
    """Like ``msgspec.inspect.type_info``. A model is a ``StructType`` whose ``cls`` is the model."""
    if "pydantic" not in sys.modules:
        return types.type_info(annotation)
    wire = _WireTypes(validate=False)
    info = types.type_info(wire.wire_type(annotation))
    # The description refers to the generated Structs. Put the user's classes back in their place.
    for part in walk(info):
        if isinstance(part, types.StructType) and part.cls in wire.originals:
            part.cls = wire.originals[part.cls]
    return info


def walk(info: types.Type) -> Iterator[types.Type]:
    """Yield a type and each of its component types once. A type may be recursive."""
    # msgspec describes a type by Structs (``Type`` and ``Field``) whose attributes hold others, or tuples of
    # others. This visits all attributes, and ignores those that hold anything else.
    stack: list[Any] = [info]
    seen: dict[int, Any] = {}  # by ``id``, because the nodes are not hashable
    while stack:
        node = stack.pop()
        if isinstance(node, tuple):
            stack.extend(node)
        elif isinstance(node, types.Type | types.Field) and id(node) not in seen:
            seen[id(node)] = node
            if isinstance(node, types.Type):
                yield node
            stack.extend(getattr(node, name) for name in node.__struct_fields__)


def _unsupported_type_message(cls: Any) -> str:
    """Return the error message for a class that cannot be encoded."""
    name = getattr(cls, "__name__", cls)
    if is_model(cls):
        # A model is normally replaced by a generated Struct. msgspec sees the model itself only if it is
        # inside one of these classes, in which ``wire_type`` replaces nothing.
        holders = "NamedTuple, TypedDict, attrs class or generic dataclass"
        return f"the model {name} cannot be in a {holders}: put it in a model or a plain dataclass"
    return (
        f"the type {name} is not supported: use numbers, str, bytes, dates, Decimal, UUID, enums, list, set, "
        "tuple, dict, dataclasses, msgspec.Struct or Pydantic models"
    )


def _alias_target(annotation: Any) -> Any:
    """Return what a ``NewType`` or a ``type`` statement stands for; None for any other annotation."""
    if hasattr(annotation, "__supertype__"):
        return annotation.__supertype__
    return getattr(annotation, "__value__", None)


def _is_record(kind: Any) -> bool:
    if not isinstance(kind, type):
        return False
    return is_model(kind) or is_dataclass(kind) or issubclass(kind, msgspec.Struct)


def _annotations_in(annotation: Any, seen: dict[int, Any]) -> Iterator[Any]:
    """Yield an annotation and all annotations in it once, except those inside a model.

    Args:
        seen: The annotations that were already yielded, by ``id``.
    """
    if id(annotation) in seen:
        return
    # A type may be recursive. Storing the annotation itself keeps its ``id`` from being reused.
    seen[id(annotation)] = annotation
    yield annotation
    target = _alias_target(annotation)
    if target:
        yield from _annotations_in(target, seen)
    is_dataclass_or_struct = _is_record(annotation) and not is_model(annotation)
    if is_dataclass_or_struct:  # its fields may hold models
        parts = [attribute.kind for attribute in _attributes_of(annotation)]
    else:
        parts = list(get_args(annotation))  # such as ``int`` in ``list[int]``
    for part in parts:
        yield from _annotations_in(part, seen)


class _Attribute(NamedTuple):
    """A field of a model, a dataclass or a Struct."""

    name: str
    kind: Any  # its annotation
    default: Any = msgspec.NODEFAULT
    factory: Any = msgspec.NODEFAULT  # creates its default
    encode_name: str | None = None  # its name in the encoding; None: ``name``

    def as_field(self) -> Any:
        """Return the declaration of this field in a Struct."""
        if self.factory is msgspec.NODEFAULT:
            return msgspec.field(default=self.default, name=self.encode_name)
        return msgspec.field(default_factory=self.factory, name=self.encode_name)


def _attributes_of(cls: Any) -> list[_Attribute]:
    """Return the fields of a model, a Struct or a dataclass."""
    if is_model(cls):
        return [_model_attribute(name, field) for name, field in model_fields(cls).items()]
    if issubclass(cls, msgspec.Struct):
        return [
            _Attribute(field.name, field.type, field.default, field.default_factory, field.encode_name)
            for field in msgspec.structs.fields(cls)
        ]
    return _dataclass_attributes(cls)


def _dataclass_attributes(cls: Any) -> list[_Attribute]:
    """Return the fields of a dataclass, with msgspec's ``NODEFAULT`` in place of ``MISSING``."""
    hints = get_type_hints(cls, include_extras=True)
    attributes = []
    for field in fields(cls):
        default = msgspec.NODEFAULT if field.default is MISSING else field.default
        factory = msgspec.NODEFAULT if field.default_factory is MISSING else field.default_factory
        attributes.append(_Attribute(field.name, hints[field.name], default, factory))
    return attributes


def _model_attribute(name: str, field: Any) -> _Attribute:
    """Return the description of a field of a model, from Pydantic's ``FieldInfo`` for it."""
    # Pydantic can pass the other fields to a default factory, but msgspec calls a factory without arguments.
    # A field with such a factory therefore counts as required.
    if field.is_required() or field.default_factory_takes_validated_data:
        return _Attribute(name, field.annotation)
    is_immutable = field.default is None or isinstance(field.default, int | float | str | bytes | Enum)
    if is_immutable:
        return _Attribute(name, field.annotation, default=field.default)
    # Let Pydantic call the factory, or copy the default, for each instance.
    return _Attribute(name, field.annotation, factory=partial(field.get_default, call_default_factory=True))


def model_fields(cls: Any) -> dict[str, Any]:
    """Return Pydantic's ``FieldInfo`` for each field of a model, by name.

    Only fields are stored, so this raises ``TypeError`` if the model can hold any other state.
    """
    name = cls.__name__
    if not cls.__pydantic_complete__:  # an annotation names a class that was defined after the model
        _resolve_forward_references(cls)
    private = getattr(cls, "__private_attributes__", None)
    if private:
        raise TypeError(f"the private attribute {name}.{min(private)} would be lost: make it a field")
    if _pydantic_config(cls).get("extra") == "allow":
        raise TypeError(
            f'{name} has extra="allow", but only fields are stored: put the others in a dict field'
        )
    if getattr(cls, "__pydantic_root_model__", False):
        raise TypeError(f"{name} is a RootModel: declare the type of its root, or a model with a named field")
    return cls.__pydantic_fields__  # type: ignore[no-any-return]


def _resolve_forward_references(model: Any) -> None:
    """Have Pydantic complete a model that refers to a class which was defined after it."""
    # The depth 0 keeps Pydantic from looking for names among the local variables of this function.
    if is_dataclass(model):
        sys.modules["pydantic.dataclasses"].rebuild_dataclass(model, _parent_namespace_depth=0)
    else:
        model.model_rebuild(_parent_namespace_depth=0)


def _pydantic_config(cls: Any) -> dict[str, Any]:
    """Return the configuration of a Pydantic model or a Pydantic dataclass."""
    model_config: dict[str, Any] | None = getattr(cls, "model_config", None)
    if model_config:
        return model_config
    return getattr(cls, "__pydantic_config__", {})


class _WireTypes:
    """Generates the Structs for one annotation, and converts their instances to the declared classes."""

    def __init__(self, validate: bool) -> None:
        self._validate = validate  # whether ``restore`` runs the validators of models
        #: msgspec cannot decode a Pydantic model, so it decodes a generated Struct instead. These are the
        #: Structs, by the original class and the name of its discriminator field.
        self._generated_structs: dict[tuple[Any, str | None], Any] = {}
        #: The reverse: for each generated Struct, the class into which ``restore`` turns its instances.
        self.originals: dict[Any, Any] = {}
        self.restorers: dict[Any, _Restorer] = {}  # by generated Struct

    def wire_type(self, annotation: Any, enclosing_model: Any = None) -> Any:
        """Return an annotation that msgspec can decode in place of ``annotation``.

        In it, a generated Struct replaces each model, and each record that contains one.

        Args:
            enclosing_model: The model that has a field with this annotation; None outside a model.
        """
        origin = get_origin(annotation)
        arguments = get_args(annotation)
        if annotation is sys.modules["pydantic"].JsonValue:
            return Any  # this is a recursive alias for any JSON data, which msgspec decodes without a type
        if origin is Literal and enclosing_model is not None and isinstance(arguments[0], Enum):
            # msgspec does not support ``Literal[Color.RED]``. Decode any ``Color``; the model checks which.
            return type(arguments[0])
        if origin is None and _alias_target(annotation):  # a ``NewType`` or a ``type`` statement
            return self.wire_type(_alias_target(annotation), enclosing_model)
        if origin is Annotated:
            return self._annotated_wire_type(arguments, enclosing_model)
        if origin in (Union, UnionType):
            return self._union_wire_type(arguments, enclosing_model)
        if origin in _CONTAINERS and arguments:  # such as ``list[Order]``
            wire_arguments = tuple(self.wire_type(argument, enclosing_model) for argument in arguments)
            return origin[wire_arguments]
        if _is_record(annotation) and has_models(annotation):
            return self._struct_for(annotation, tag_field=None)
        if enclosing_model is not None and isinstance(annotation, type):  # such as Pydantic's ``EmailStr``
            return _wire_class_in_model(annotation, enclosing_model)
        return annotation

    def _annotated_wire_type(self, arguments: tuple[Any, ...], enclosing_model: Any) -> Any:
        """Return the wire type of ``Annotated[*arguments]``, which keeps the metadata."""
        annotated_type, *metadata = arguments
        if enclosing_model is None:
            # Outside a model, nothing would enforce a constraint that only Pydantic understands.
            _reject_pydantic_constraints(metadata)
        return Annotated[(self.wire_type(annotated_type, enclosing_model), *metadata)]

    def _union_wire_type(self, alternatives: tuple[Any, ...], enclosing_model: Any) -> Any:
        """Return a union that msgspec can decode in place of a union with these alternatives.

        Each Pydantic model becomes a Struct. msgspec tells the Structs of a union apart by a tag, for which
        this uses the models' discriminator field.

        Args:
            enclosing_model: The model that has a field of this union type; None outside a model.
        """
        models = [alternative for alternative in alternatives if is_model(alternative)]
        tag_field = _find_discriminator(models)
        wire_types = []
        for alternative in alternatives:
            if is_model(alternative):
                wire_types.append(self._struct_for(alternative, tag_field))
            else:
                wire_types.append(self.wire_type(alternative, enclosing_model))
        return Union[tuple(wire_types)]  # noqa: UP007

    def _struct_for(self, cls: Any, tag_field: str | None) -> Any:
        """Return the Struct that stands for a record class, and generate it on first use.

        Args:
            tag_field: The field that distinguishes this model in a union; None if it needs none.
        """
        if (cls, tag_field) in self._generated_structs:
            return self._generated_structs[cls, tag_field]
        # msgspec stores the discriminator as the tag of the Struct, so it must not also be a field.
        attributes = [attribute for attribute in _attributes_of(cls) if attribute.name != tag_field]
        tag = {} if tag_field is None else {tag_field: _single_valued_fields(cls)[tag_field]}
        struct = self._define_untyped_struct(cls, attributes, tag)

        # Register the Struct before deriving the types of its fields, which may refer to this very class.
        self._generated_structs[cls, tag_field] = struct
        self.originals[struct] = cls
        self.restorers[struct] = self._plan_restorer(cls, attributes, tag)
        # The fields of a Pydantic model may have types, such as ``EmailStr``, that need special handling.
        model = cls if is_model(cls) else None
        struct.__annotations__ = {
            attribute.name: self.wire_type(attribute.kind, model) for attribute in attributes
        }
        return struct

    def _define_untyped_struct(self, cls: Any, attributes: list[_Attribute], tag: dict[str, Any]) -> Any:
        """Define a Struct with the ``attributes`` of a record class, each of the type ``Any``.

        The caller can set the types later, because msgspec reads them only when a decoder is created.

        Args:
            tag: The name and the value of the model's discriminator as the only item; empty if it needs none.
        """
        options = _struct_options(cls, tag)
        if self._validate and is_model(cls):
            # For validation, Pydantic must see which fields were given, and apply its own defaults.
            options["forbid_unknown_fields"] = _forbids_unknown_fields(cls)
            attributes = [_with_unset_default(attribute, cls) for attribute in attributes]
        untyped_fields = [(attribute.name, Any, attribute.as_field()) for attribute in attributes]
        return msgspec.defstruct(cls.__name__, untyped_fields, kw_only=True, frozen=True, **options)

    def _plan_restorer(self, cls: Any, attributes: list[_Attribute], tag: dict[str, Any]) -> _Restorer:
        """Return the restorer for the Struct that ``_define_untyped_struct`` defines from these arguments."""
        # A user's default factory may return the same list each time. ``restore`` gives each record a copy.
        visited_fields = [
            attribute.name
            for attribute in attributes
            if has_models(attribute.kind) or _has_custom_factory(cls, attribute)
        ]
        build = _plan_unvalidated_builder(cls)
        validate = _plan_validation(cls, build) if self._validate and is_model(cls) else None
        # msgspec consumes the discriminator as a tag. This puts it back, at its position among the fields.
        template = dict.fromkeys(cls.__pydantic_fields__) | tag if tag else None

        if not visited_fields and template is None and validate is None:
            return lambda struct, _: build(asdict(struct))

        def restore_record(struct: Any, exempt_models: Container[Any] | None) -> Any:
            values = asdict(struct)
            for name in visited_fields:
                values[name] = self.restore(values[name], exempt_models)
            if template is not None:
                values = template | values
            return build(values) if validate is None else validate(values, exempt_models)

        return restore_record

    def restore(self, value: Any, exempt_models: Container[Any] | None) -> Any:
        """Replace the generated Structs in a decoded value by instances of the declared classes.

        msgspec cannot decode a Pydantic model, so it has decoded a Struct with the same fields instead.

        Args:
            exempt_models: The models that are not validated, or None to exempt none.
        """
        value_class = type(value)
        restorer_of = self.restorers.get
        restore_record = restorer_of(value_class)
        if restore_record is not None:
            return restore_record(value, exempt_models)
        if value_class in (list, tuple, set, frozenset):
            restore = self.restore
            return value_class([restorer_of(type(item), restore)(item, exempt_models) for item in value])
        if value_class is dict:
            return {
                self.restore(key, exempt_models): self.restore(item, exempt_models)
                for key, item in value.items()
            }
        return value


def _has_custom_factory(cls: Any, attribute: _Attribute) -> bool:
    factory = cls.__pydantic_fields__[attribute.name].default_factory if is_model(cls) else attribute.factory
    return factory not in (None, msgspec.NODEFAULT, list, dict, set)


def _wire_class_in_model(kind: type, model: Any) -> Any:
    """Return the class that msgspec decodes for a field of ``model`` whose type is the plain class ``kind``.

    That is ``kind`` itself, except for Pydantic's constrained types: ``EmailStr`` is decoded as ``str``, and
    the model checks the constraint. Raises ``TypeError`` if the field cannot be stored.
    """
    # With ``use_enum_values``, Pydantic's validation replaces an enum member by its value. Stored models are
    # read without validation, so the field would hold the member instead.
    if issubclass(kind, Enum) and _pydantic_config(model).get("use_enum_values"):
        raise TypeError(f"{model.__name__} would be read back with enum members: remove use_enum_values")
    if not kind.__module__.startswith("pydantic."):
        return kind
    if kind.__name__.startswith("Secret"):
        raise TypeError(
            f"{model.__name__} has a {kind.__name__}, but the log would hold it in clear text: "
            "declare str or bytes, and store a hash or an encrypted value"
        )
    return _BASE_OF_CONSTRAINED_TYPE.get(kind.__name__, kind)


def _struct_options(cls: Any, tag: dict[str, Any]) -> dict[str, Any]:
    """Return the keyword arguments of ``msgspec.defstruct`` for the Struct that stands for ``cls``.

    Args:
        tag: The name and the value of the model's discriminator as the only item; empty if it needs none.
    """
    # A user's Struct that contains a model must keep its own encoding.
    if issubclass(cls, msgspec.Struct):
        names = ("tag", "tag_field", "array_like", "forbid_unknown_fields")
        return {name: getattr(cls.__struct_config__, name) for name in names}
    if not tag:
        return {}
    [(tag_field, tag_value)] = tag.items()
    if isinstance(tag_value, Enum):  # msgspec accepts only a str or an int as a tag
        tag_value = tag_value.value
    return {"tag_field": tag_field, "tag": tag_value}


def _forbids_unknown_fields(model: Any) -> bool:
    """Return whether a caller's JSON for a model is rejected if it has a key that is not a field's name."""
    # A caller that sends an alias would otherwise get the default of the field without notice.
    has_alias = any(field.validation_alias for field in model.__pydantic_fields__.values())
    return has_alias or _pydantic_config(model).get("extra") == "forbid"


def _with_unset_default(attribute: _Attribute, model: Any) -> _Attribute:
    """Make an optional field default to ``UNSET``, so that Pydantic sees that it was not given."""
    if model.__pydantic_fields__[attribute.name].is_required():
        return attribute
    return _Attribute(attribute.name, attribute.kind, default=msgspec.UNSET)


def _reject_pydantic_constraints(metadata: list[Any]) -> None:
    """Raise ``TypeError`` if an ``Annotated`` outside a model has a constraint that only Pydantic checks."""
    for item in metadata:
        package, _, _ = type(item).__module__.partition(".")
        if package not in ("pydantic", "annotated_types"):
            continue
        # A ``Field(...)`` lists its constraints in ``metadata``, and is harmless if it has only a
        # description. Any other object from these packages, such as ``Gt(0)``, is a constraint itself.
        is_harmless_field = hasattr(item, "metadata") and not item.metadata
        if not is_harmless_field:
            raise TypeError(
                f"Pydantic checks {item!r} only in a model: move it into one, or use msgspec.Meta"
            )


def _single_valued_fields(model: Any) -> dict[str, Any]:
    """Return the fields of a model that allow one value, with that value."""
    return {
        attribute.name: get_args(attribute.kind)[0]
        for attribute in _attributes_of(model)
        if _is_single_literal(attribute.kind)
    }


def tag_enum(record: Any, tag_field: str) -> type[Enum] | None:
    """Return the enum of a model's discriminator, as in ``Literal[Kind.CARD]``; None for any other tag."""
    if not is_model(record):
        return None
    tag = _single_valued_fields(record)[tag_field]
    return type(tag) if isinstance(tag, Enum) else None


def _find_discriminator(models: list[Any]) -> str | None:
    """Return the field that distinguishes the models of a union; None if there are fewer than two.

    Raises ``TypeError`` if no field does.
    """
    if len(models) < 2:
        return None
    single_values_by_model = [_single_valued_fields(model) for model in models]
    # Look for a field that every model has, each with a different single allowed value.
    for name in single_values_by_model[0]:
        distinct_values = {
            single_values[name] for single_values in single_values_by_model if name in single_values
        }
        if len(distinct_values) == len(models):
            return name
    union = " | ".join(model.__name__ for model in models)
    example = models[0].__name__.lower()
    raise TypeError(
        f"the union {union} needs a discriminator: give each model a "
        f'field with its own value, such as kind: Literal["{example}"] = "{example}"'
    )


def _plan_validation(
    model: Any, build_unvalidated: _Builder
) -> Callable[[dict[str, Any], Container[Any] | None], Any]:
    """Return a function that builds a model from its field values, and validates it unless it is exempt.

    The function raises ``msgspec.ValidationError`` with Pydantic's reasons.
    """
    validate_python = model.__pydantic_validator__.validate_python
    field_count = len(model.__pydantic_fields__)
    optional_fields = [name for name, field in model.__pydantic_fields__.items() if not field.is_required()]
    # In strict mode, a Pydantic dataclass would accept only an instance, and not a dict of values.
    strict = False if is_dataclass(model) else None

    def validate(values: dict[str, Any], exempt_models: Container[Any] | None) -> Any:
        """Remove the fields that were not given from ``values``, and return the model."""
        for name in optional_fields:
            if values[name] is msgspec.UNSET:  # a field that was not given is left to the model's default
                del values[name]
        # A stored model has a value for every field, so incomplete ``values`` cannot come from an exempt one.
        if exempt_models is not None and len(values) == field_count:
            unvalidated = build_unvalidated(values)
            if unvalidated in exempt_models:
                return unvalidated
        try:
            # The values are keyed by the names of the fields, never by their aliases.
            return validate_python(values, strict=strict, by_alias=False, by_name=True)
        except sys.modules["pydantic_core"].ValidationError as problem:
            # This module never imports Pydantic, but a program that has a model has done so.
            raise msgspec.ValidationError(_describe_validation_errors(model, problem.errors())) from None

    return validate


def _describe_validation_errors(model: Any, errors: list[dict[str, Any]]) -> str:
    """Return Pydantic's errors in one line, such as "Order.items.0: Field required; Order.total: ..."."""
    reasons = []
    for error in errors:
        path = ".".join(str(part) for part in (model.__name__, *error["loc"]))
        reasons.append(f"{path}: {error['msg']}")
    return "; ".join(reasons)


def _plan_unvalidated_builder(cls: Any) -> _Builder:
    """Return the builder of a Struct, a dataclass or a model. It runs no user code but ``__post_init__``."""
    if issubclass(cls, msgspec.Struct):
        return lambda values: cls(**values)
    if is_dataclass(cls):
        return partial(_build_dataclass, cls)
    # A model gets the four attributes that unpickling sets. Their descriptors bypass ``__setattr__``.
    slots = vars(sys.modules["pydantic"].BaseModel)
    set_values = slots["__dict__"].__set__
    set_given_fields = slots["__pydantic_fields_set__"].__set__
    set_extra = slots["__pydantic_extra__"].__set__
    set_private = slots["__pydantic_private__"].__set__
    all_fields = set(cls.__pydantic_fields__)
    allocate = object.__new__

    def build_model(values: dict[str, Any]) -> Any:
        model = allocate(cls)
        set_values(model, values)
        set_given_fields(model, all_fields.copy())
        set_extra(model, None)
        set_private(model, None)
        return model

    return build_model


def _build_dataclass(cls: Any, values: dict[str, Any]) -> Any:
    instance = object.__new__(cls)
    for name, value in values.items():
        object.__setattr__(instance, name, value)  # also works on a frozen class
    if hasattr(instance, "__post_init__"):
        instance.__post_init__()
    return instance
