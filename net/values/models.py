"""Pydantic models in the types of fields, parameters, results and events.

msgspec does not know models, so this module derives a *wire type* from an annotation: each model becomes a
generated ``msgspec.Struct`` with the same fields. A model is therefore encoded like a dataclass, by the names
of its fields, and then names its unset ones (``unset_fields``). Aliases and custom serializers play no part.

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
from collections.abc import Callable, Container, Mapping
from copy import deepcopy
from enum import Enum
from functools import lru_cache, partial
from types import UnionType
from typing import Annotated, Any, Final, Literal, Union, get_args, get_origin

import msgspec
from msgspec import inspect as types
from msgspec.structs import asdict

from .large_integers import with_large_integers_of_json
from .records import Record, RecordField, RecordKind, record_of
from .type_rules import (
    alias_target,
    constrained_base,
    has_floats,
    has_models,
    has_untyped_part,
    records_in,
    reject_ignored_declarations,
    reject_unsupported_classes,
)
from .unset_fields import UNSET_KEY, without_marks

#: Turns a generated Struct into its original class. The second argument is as for ``_WireTypes.restore``.
_Restorer = Callable[[Any, Container[Any] | None], Any]
#: Creates a record from its field values, by name. The record may keep the dict.
_Builder = Callable[[dict[str, Any]], Any]

_CONTAINERS: Final = (
    list, tuple, set, frozenset, dict, abc.Collection, abc.Sequence, abc.MutableSequence, abc.Set,
    abc.MutableSet, abc.Mapping, abc.MutableMapping,
)  # fmt: skip
#: The records for which a generated Struct can stand.
_REPLACEABLE_KINDS: Final = (
    RecordKind.PYDANTIC_MODEL, RecordKind.PYDANTIC_DATACLASS, RecordKind.DATACLASS, RecordKind.STRUCT,
)  # fmt: skip
#: The field of a generated Struct that receives the mark of a model. Pydantic allows no such name.
_MARK: Final = RecordField("_unset", dict[str, bool] | None, default=None, stored_name=UNSET_KEY)


def model_with_mark(value: Any) -> Mapping[str, Any]:
    """The ``enc_hook`` of encoders: like ``model_as_dict``, but also name the unset fields."""
    values = model_as_dict(value)
    given = value.__pydantic_fields_set__
    if len(given) == len(values):
        return values
    kind: Any = type(value)
    return {**values, UNSET_KEY: _mark_of(kind, frozenset(given))}


@lru_cache(1024)
def _mark_of(kind: Any, given: frozenset[str]) -> Mapping[str, bool]:
    return {name: True for name in _field_names_of_model(kind) if name not in given}


def model_as_dict(value: Any) -> Mapping[str, Any]:
    """Return the fields of a model. Other values raise ``TypeError``."""
    kind: Any = type(value)
    names = _field_names_of_model(kind)
    attributes: dict[str, Any] = value.__dict__
    if tuple(attributes) == names:  # not so if the model has evaluated a ``cached_property``, for example
        return attributes
    return {name: getattr(value, name) for name in names}


@lru_cache(1024)
def _field_names_of_model(kind: Any) -> tuple[str, ...]:
    record = record_of(kind)
    if record is None or not record.is_model:
        raise TypeError(f"Encoding objects of type {kind.__name__} is unsupported")
    return record.names


def model_as_given(value: Any) -> dict[str, Any]:
    """The ``enc_hook`` for typed calls: like ``model_as_plain_argument``, but mark what it cannot omit."""
    values = model_as_plain_argument(value)
    given = value.__pydantic_fields_set__
    if len(values) > len(given):
        values[UNSET_KEY] = {name: True for name in values if name not in given}
    return values


def model_as_plain_argument(value: Any) -> dict[str, Any]:
    """Return the fields of a model in an argument, without the defaults that the caller has not touched.

    This is the ``enc_hook`` for a call by name. The member's copy of the model then knows which fields were
    set, so Pydantic's ``exclude_unset`` works there.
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
    reject_ignored_declarations(annotation)
    decode = _create_decoder(decoder_class, annotation, validate)
    if validate:
        return decode
    is_json = decoder_class is msgspec.json.Decoder
    notices_marks = has_untyped_part(annotation) or any(map(_is_strict_struct, records_in(annotation)))
    if notices_marks and not has_models(annotation):
        decode = _dropping_marks(decode, is_json)
    if is_json and has_floats(annotation):
        return lambda text: with_large_integers_of_json(decode(text), text)
    return decode


def _is_strict_struct(record: Record) -> bool:
    return record.kind is RecordKind.STRUCT and record.cls.__struct_config__.forbid_unknown_fields


def _dropping_marks(decode: Callable[[Any], Any], is_json: bool) -> Callable[[Any], Any]:
    """Return a decoder for a type without models, in whose place a writer may have had a model."""
    protocol = msgspec.json if is_json else msgspec.msgpack
    key = UNSET_KEY.encode()

    def decode_without_marks(data: Any) -> Any:
        has_mark = UNSET_KEY in data if isinstance(data, str) else key in bytes(data)
        return decode(protocol.encode(without_marks(protocol.decode(data))) if has_mark else data)

    return decode_without_marks


def _create_decoder(decoder_class: Any, annotation: Any, validate: bool) -> Callable[..., Any]:
    if not has_models(annotation):
        reject_unsupported_classes(annotation)
        return decoder_class(annotation).decode  # type: ignore[no-any-return]
    # msgspec decodes into generated Structs, and ``restore`` replaces those with the user's models.
    wire_types = _WireTypes(validate, finds_unset_fields=True)
    wire_type = wire_types.wire_type(annotation)
    reject_unsupported_classes(wire_type)
    decode_structs = decoder_class(wire_type).decode
    restore = wire_types.restorers[wire_type] if record_of(wire_type) else wire_types.restore

    def decode(data: bytes | str, exempt: Container[Any] | None = None) -> Any:
        return restore(decode_structs(data), exempt)

    return decode


def wire_type_info(annotation: Any) -> tuple[types.Type, dict[Any, Any]]:
    """Return msgspec's description of the wire type, and the user's class for each generated Struct in it."""
    if "pydantic" not in sys.modules:
        return types.type_info(annotation), {}
    wire_types = _WireTypes(validate=False, finds_unset_fields=False)
    return types.type_info(wire_types.wire_type(annotation)), wire_types.originals


class _WireTypes:
    """Generates the Structs for one annotation, and converts their instances to the declared classes."""

    def __init__(self, validate: bool, *, finds_unset_fields: bool) -> None:
        #: Whether the Struct of a model has ``_MARK``, and the default ``UNSET`` in place of each other one.
        self._finds_unset_fields = finds_unset_fields
        self._validate = validate  # whether ``restore`` runs the validators of models
        #: msgspec cannot decode a Pydantic model, so it decodes a generated Struct instead. These are the
        #: Structs, by the original class and the name of its discriminator field.
        self._generated_structs: dict[tuple[Any, str | None], Any] = {}
        #: The reverse: for each generated Struct, the class into which ``restore`` turns its instances.
        self.originals: dict[Any, Any] = {}
        self.restorers: dict[Any, _Restorer] = {}  # by generated Struct

    def wire_type(self, annotation: Any, enclosing_model: Record | None = None) -> Any:
        """Return an annotation that msgspec can decode in place of ``annotation``.

        In it, a generated Struct replaces each model, and each record that contains one.

        Args:
            enclosing_model: The model that has a field with this annotation; None outside a model.
        """
        origin = get_origin(annotation)
        arguments = get_args(annotation)
        if origin is Literal and enclosing_model is not None and isinstance(arguments[0], Enum):
            # msgspec does not support ``Literal[Color.RED]``. Decode any ``Color``; the model checks which.
            return type(arguments[0])
        if origin is None and alias_target(annotation):  # a ``NewType`` or a ``type`` statement
            return self.wire_type(alias_target(annotation), enclosing_model)
        if origin is Annotated:
            annotated_type, *metadata = arguments
            return Annotated[(self.wire_type(annotated_type, enclosing_model), *metadata)]
        if origin in (Union, UnionType):
            return self._union_wire_type(arguments, enclosing_model)
        if origin in _CONTAINERS and arguments:  # such as ``list[Order]``
            wire_arguments = tuple(self.wire_type(argument, enclosing_model) for argument in arguments)
            return origin[wire_arguments]
        if origin is Final:
            return self.wire_type(arguments[0], enclosing_model)
        record = record_of(annotation)
        if record is not None and record.kind in _REPLACEABLE_KINDS and self._has_structs(annotation):
            return self._struct_for(annotation, record, tag_field=None)
        if enclosing_model is not None and isinstance(annotation, type):  # such as Pydantic's ``EmailStr``
            return _wire_class_in_model(annotation, enclosing_model)
        return annotation

    def _has_structs(self, annotation: Any) -> bool:
        """Return whether the wire type has a generated Struct at any level."""
        return has_models(annotation) or any(map(self._drops_mark, records_in(annotation)))

    def _drops_mark(self, record: Record) -> bool:
        """Return whether a record would reject the mark of a model that a writer has had in its place."""
        reads_stored_data = self._finds_unset_fields and not self._validate
        return reads_stored_data and _is_strict_struct(record) and not record.cls.__struct_config__.array_like

    def _union_wire_type(self, alternatives: tuple[Any, ...], enclosing_model: Record | None) -> Any:
        """Return a union that msgspec can decode in place of a union with these alternatives.

        Each Pydantic model becomes a Struct. msgspec tells the Structs of a union apart by a tag, for which
        this uses the models' discriminator field.

        Args:
            enclosing_model: The model that has a field of this union type; None outside a model.
        """
        models = [record for record in map(record_of, alternatives) if record and record.is_model]
        tag_field = _find_discriminator(models)
        wire_types = []
        for alternative in alternatives:
            record = record_of(alternative)
            if record is not None and record.is_model:
                wire_types.append(self._struct_for(alternative, record, tag_field))
            else:
                wire_types.append(self.wire_type(alternative, enclosing_model))
        return Union[tuple(wire_types)]  # noqa: UP007

    def _struct_for(self, annotation: Any, record: Record, tag_field: str | None) -> Any:
        """Return the Struct that stands for a record class, and generate it on first use.

        Args:
            annotation: The class of ``record``, with its type arguments if it has any.
            tag_field: The field that distinguishes this model in a union; None if it needs none.
        """
        if (annotation, tag_field) in self._generated_structs:
            return self._generated_structs[annotation, tag_field]
        # msgspec stores the discriminator as the tag of the Struct, so it must not also be a field.
        fields = [field for field in record.fields_with(get_args(annotation)) if field.name != tag_field]
        tag = {} if tag_field is None else {tag_field: single_valued_fields(record)[tag_field]}
        struct = self._define_untyped_struct(record, fields, tag)

        # Register the Struct before deriving the types of its fields, which may refer to this very class.
        self._generated_structs[annotation, tag_field] = struct
        self.originals[struct] = annotation
        self.restorers[struct] = self._plan_restorer(record, fields, tag)
        # The fields of a Pydantic model may have types, such as ``EmailStr``, that need special handling.
        model = record if record.is_model else None
        struct.__annotations__ |= {field.name: self.wire_type(field.type, model) for field in fields}
        return struct

    def _define_untyped_struct(self, record: Record, fields: list[RecordField], tag: dict[str, Any]) -> Any:
        """Define a Struct with the ``fields`` of a record class, each of the type ``Any``.

        The caller can set the types later, because msgspec reads them only when a decoder is created.

        Args:
            tag: The name and the value of the model's discriminator as the only item; empty if it needs none.
        """
        options = _struct_options(record, tag)
        if self._validate and record.is_model:
            # For validation, Pydantic must see which fields were given, and apply its own defaults.
            options["forbid_unknown_fields"] = _forbids_unknown_fields(record)
            fields = [_with_unset_default(field, record) for field in fields]
        untyped_fields: list[Any] = []
        finds_unset_fields = self._finds_unset_fields and _may_have_unset_fields(record)
        if finds_unset_fields:
            fields = [
                _with_unset_default(field, record) if _has_default(field) else field for field in fields
            ]
        if finds_unset_fields or self._drops_mark(record):
            options["eq"] = False  # it may be in a set, although a mark has no hash
            untyped_fields.append((_MARK.name, _MARK.type, _struct_field(_MARK)))
        untyped_fields += [(field.name, Any, _struct_field(field)) for field in fields]
        return msgspec.defstruct(record.cls.__name__, untyped_fields, kw_only=True, frozen=True, **options)

    def _plan_restorer(self, record: Record, fields: list[RecordField], tag: dict[str, Any]) -> _Restorer:
        """Return the restorer for the Struct that ``_define_untyped_struct`` defines from these arguments."""
        # A user's default factory may return the same list each time. ``restore`` gives each record a copy.
        visited_fields = [
            field.name
            for field in fields
            if self._has_structs(field.type) or has_custom_factory(record, field)
        ]
        drops_mark = self._drops_mark(record)
        build = _plan_unvalidated_builder(record)
        validate = _plan_validation(record, build) if self._validate and record.is_model else None
        # msgspec consumes the discriminator as a tag. This puts it back, at its position among the fields.
        template = dict.fromkeys(record.names) | tag if tag else None

        if not visited_fields and template is None and validate is None and not drops_mark:
            return lambda struct, _: build(asdict(struct))

        def restore_record(struct: Any, exempt_models: Container[Any] | None) -> Any:
            values = asdict(struct)
            if drops_mark:
                del values[_MARK.name]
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


def _struct_field(field: RecordField) -> Any:
    """Return the declaration of a field in a generated Struct."""
    if field.factory is msgspec.NODEFAULT:
        return msgspec.field(default=field.default, name=field.stored_name)
    return msgspec.field(default_factory=field.factory, name=field.stored_name)


def _has_default(field: RecordField) -> bool:
    return field.default is not msgspec.NODEFAULT or field.factory is not msgspec.NODEFAULT


def _may_have_unset_fields(record: Record) -> bool:
    if record.kind is not RecordKind.PYDANTIC_MODEL:
        return False
    return not all(field.is_required() for field in record.cls.__pydantic_fields__.values())


def has_custom_factory(record: Record, field: RecordField) -> bool:
    """Return whether the default of a field comes from user code, and so may vary."""
    factory = record.cls.__pydantic_fields__[field.name].default_factory if record.is_model else field.factory
    return factory not in (None, msgspec.NODEFAULT, list, dict, set)


def _wire_class_in_model(kind: type, model: Record) -> Any:
    """Return the class that msgspec decodes for a field of ``model`` whose type is the plain class ``kind``.

    That is ``kind`` itself, except for Pydantic's constrained types: ``EmailStr`` is decoded as ``str``, and
    the model checks the constraint. Raises ``TypeError`` if the field cannot be stored.
    """
    # With ``use_enum_values``, Pydantic's validation replaces an enum member by its value. Stored models are
    # read without validation, so the field would hold the member instead.
    name = model.cls.__name__
    if issubclass(kind, Enum) and model.pydantic_config.get("use_enum_values"):
        raise TypeError(f"{name} would be read back with enum members: remove use_enum_values")
    if kind.__module__.startswith("pydantic.") and kind.__name__.startswith("Secret"):
        raise TypeError(
            f"{name} has a {kind.__name__}, but the log would hold it in clear text: "
            "declare str or bytes, and store a hash or an encrypted value"
        )
    return constrained_base(kind)


def _struct_options(record: Record, tag: dict[str, Any]) -> dict[str, Any]:
    """Return the keyword arguments of ``msgspec.defstruct`` for the Struct that stands for a record.

    Args:
        tag: The name and the value of the model's discriminator as the only item; empty if it needs none.
    """
    # A user's Struct that contains a model must keep its own encoding.
    if record.kind is RecordKind.STRUCT:
        names = ("tag", "tag_field", "array_like", "forbid_unknown_fields")
        return {name: getattr(record.cls.__struct_config__, name) for name in names}
    if not tag:
        return {}
    [(tag_field, tag_value)] = tag.items()
    if isinstance(tag_value, Enum):  # msgspec accepts only a str or an int as a tag
        tag_value = tag_value.value
    return {"tag_field": tag_field, "tag": tag_value}


def _forbids_unknown_fields(model: Record) -> bool:
    """Return whether a caller's JSON for a model is rejected if it has a key that is not a field's name."""
    # A caller that sends an alias would otherwise get the default of the field without notice.
    has_alias = any(field.validation_alias for field in model.cls.__pydantic_fields__.values())
    return has_alias or model.pydantic_config.get("extra") == "forbid"


def _with_unset_default(field: RecordField, model: Record) -> RecordField:
    """Make an optional field default to ``UNSET``, so that Pydantic sees that it was not given."""
    if model.cls.__pydantic_fields__[field.name].is_required():
        return field
    return RecordField(field.name, field.type, default=msgspec.UNSET)


def single_valued_fields(model: Record) -> dict[str, Any]:
    """Return the fields of a model that allow one value, with that value."""
    return {field.name: get_args(field.type)[0] for field in model.fields if _is_single_literal(field.type)}


def tag_enum(cls: Any, tag_field: str) -> type[Enum] | None:
    """Return the enum of a model's discriminator, as in ``Literal[Kind.CARD]``; None for any other tag."""
    record = record_of(cls)
    if record is None or not record.is_model:
        return None
    tag = single_valued_fields(record)[tag_field]
    return type(tag) if isinstance(tag, Enum) else None


def _find_discriminator(models: list[Record]) -> str | None:
    """Return the field that distinguishes the models of a union; None if there are fewer than two.

    Raises ``TypeError`` if no field does.
    """
    if len(models) < 2:
        return None
    single_values_by_model = [single_valued_fields(model) for model in models]
    # Look for a field that every model has, each with a different single allowed value.
    for name in single_values_by_model[0]:
        distinct_values = {
            single_values[name] for single_values in single_values_by_model if name in single_values
        }
        if len(distinct_values) == len(models):
            return name
    union = " | ".join(model.cls.__name__ for model in models)
    example = models[0].cls.__name__.lower()
    raise TypeError(
        f"the union {union} needs a discriminator: give each model a "
        f'field with its own value, such as kind: Literal["{example}"] = "{example}"'
    )


def _plan_validation(
    record: Record, build_unvalidated: _Builder
) -> Callable[[dict[str, Any], Container[Any] | None], Any]:
    """Return a function that builds a model from its field values, and validates it unless it is exempt.

    The function raises ``msgspec.ValidationError`` with Pydantic's reasons.
    """
    model = record.cls
    validate_python = model.__pydantic_validator__.validate_python
    field_count = len(record.names)
    optional_fields = [name for name, field in model.__pydantic_fields__.items() if not field.is_required()]
    # In strict mode, a Pydantic dataclass would accept only an instance, and not a dict of values.
    strict = False if record.is_dataclass else None

    def validate(values: dict[str, Any], exempt_models: Container[Any] | None) -> Any:
        """Remove the fields that were not given from ``values``, and return the model."""
        mark = values.pop(_MARK.name, None)
        for name in optional_fields:
            if values[name] is msgspec.UNSET:  # a field that was not given is left to the model's default
                del values[name]
        # A stored model has a value for every field, so incomplete ``values`` cannot come from an exempt one.
        if exempt_models is not None and len(values) == field_count:
            unvalidated = build_unvalidated(values | {_MARK.name: mark} if mark else values)
            if unvalidated in exempt_models:
                return unvalidated
        try:
            # The values are keyed by the names of the fields, never by their aliases.
            validated = validate_python(values, strict=strict, by_alias=False, by_name=True)
        except sys.modules["pydantic_core"].ValidationError as problem:
            # This module never imports Pydantic, but a program that has a model has done so.
            raise msgspec.ValidationError(_describe_validation_errors(model, problem.errors())) from None
        if mark:
            validated.__pydantic_fields_set__.difference_update(mark)
        return validated

    return validate


def _describe_validation_errors(model: Any, errors: list[dict[str, Any]]) -> str:
    """Return Pydantic's errors in one line, such as "Order.items.0: Field required; Order.total: ..."."""
    reasons = []
    for error in errors:
        path = ".".join(str(part) for part in (model.__name__, *error["loc"]))
        reasons.append(f"{path}: {error['msg']}")
    return "; ".join(reasons)


def _plan_unvalidated_builder(record: Record) -> _Builder:
    """Return the builder of a Struct, a dataclass or a model. It runs no user code but ``__post_init__``."""
    cls = record.cls
    if record.kind is RecordKind.STRUCT:
        return lambda values: cls(**values)
    if record.is_dataclass:
        return partial(_build_dataclass, cls)
    # A model gets the four attributes that unpickling sets. Their descriptors bypass ``__setattr__``.
    slots = vars(sys.modules["pydantic"].BaseModel)
    set_values = slots["__dict__"].__set__
    set_given_fields = slots["__pydantic_fields_set__"].__set__
    set_extra = slots["__pydantic_extra__"].__set__
    set_private = slots["__pydantic_private__"].__set__
    all_fields = set(record.names)
    optional_fields = {field.name: field for field in record.fields if _has_default(field)}
    mark_name = _MARK.name
    absent = msgspec.UNSET
    allocate = object.__new__

    def build_model(values: dict[str, Any]) -> Any:
        """A field is unset if the mark names it, or if the class of the writer lacks it."""
        mark = values.pop(mark_name, None)
        given = all_fields.difference(mark) if mark else all_fields.copy()
        for name in optional_fields:
            if values[name] is absent:
                values[name] = _new_default(optional_fields[name])
                given.discard(name)
        model = allocate(cls)
        set_values(model, values)
        set_given_fields(model, given)
        set_extra(model, None)
        set_private(model, None)
        return model

    return build_model


def _new_default(field: RecordField) -> Any:
    # A user's factory may return the same list each time.
    return field.default if field.factory is msgspec.NODEFAULT else deepcopy(field.factory())


def _build_dataclass(cls: Any, values: dict[str, Any]) -> Any:
    instance = object.__new__(cls)
    for name, value in values.items():
        object.__setattr__(instance, name, value)  # also works on a frozen class
    if hasattr(instance, "__post_init__"):
        instance.__post_init__()
    return instance
