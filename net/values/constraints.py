"""Recognize the Pydantic models whose validation can reject a value, but cannot change it.

In general, a check decodes a value with and without validation, and compares the two copies. For these models
the copies are the same, so the validated one serves both purposes.

The decision reads the model's core schema (``pydantic_core.core_schema``), which is what Pydantic executes.
Anything that is not listed here counts as a change, so a new feature of Pydantic gets the general check.
"""

from __future__ import annotations

from datetime import date, datetime
from types import NoneType
from typing import Any, Final, get_args, get_origin
from uuid import UUID

from .records import is_model
from .type_rules import records_in

_SCALAR_SCHEMAS: Final = {
    "bool": bool, "int": int, "float": float, "str": str, "bytes": bytes, "date": date, "datetime": datetime,
    "uuid": UUID,
}  # fmt: skip
#: The keys of a schema, or of its configuration, that change no value of the declared type.
_HARMLESS_KEYS: Final = frozenset({
    "type", "cls", "ref", "title", "model_name", "metadata", "config", "schema", "fields", "computed_fields",
    "items_schema", "keys_schema", "values_schema", "default", "default_factory", "frozen", "from_attributes",
    "validation_alias", "serialization_alias", "validate_by_alias", "validate_by_name", "serialization",
    "strict", "extra_fields_behavior", "gt", "ge", "lt", "le", "multiple_of", "min_length", "max_length",
    "pattern", "microseconds_precision",
})  # fmt: skip


def has_only_constraints(annotation: Any) -> bool:
    """Return whether a type has models, and their validation changes no value that it accepts."""
    models = [record.cls for record in records_in(annotation) if record.is_model]
    return bool(models) and all(map(_model_preserves_values, models))


def _model_preserves_values(model: Any) -> bool:
    schema = model.__pydantic_core_schema__
    if schema["type"] != "model" or schema["cls"] is not model:  # as for a recursive model
        return False
    body = schema["schema"]
    if body["type"] != "model-fields" or body["fields"].keys() != model.__pydantic_fields__.keys():
        return False
    return all(map(_has_harmless_keys, (schema, schema.get("config", {}), body))) and all(
        _preserves(body["fields"][name], field.annotation)
        for name, field in model.__pydantic_fields__.items()
    )


def _preserves(schema: dict[str, Any], annotation: Any) -> bool:
    """Return whether a schema is known to leave the values of a type unchanged."""
    if not _has_harmless_keys(schema):
        return False
    match schema, get_args(annotation):
        case {"type": "model-field" | "default", "schema": inner}, _:
            return _preserves(inner, annotation)
        case {"type": "nullable", "schema": inner}, (present, absent):
            return absent is NoneType and _preserves(inner, present)
        case {"type": "list", "items_schema": items}, (item,):
            return get_origin(annotation) is list and _preserves(items, item)
        case {"type": "dict", "keys_schema": keys, "values_schema": values}, (key, value):
            return get_origin(annotation) is dict and _preserves(keys, key) and _preserves(values, value)
        case {"type": "model", "cls": model}, _:
            return model is annotation and is_model(model) and _model_preserves_values(model)
    return schema["type"] in _SCALAR_SCHEMAS and _SCALAR_SCHEMAS[schema["type"]] is annotation


def _has_harmless_keys(schema: dict[str, Any]) -> bool:
    """An option that is turned off, such as ``custom_init=False``, is harmless too."""
    return all(key in _HARMLESS_KEYS or setting is False for key, setting in schema.items())
