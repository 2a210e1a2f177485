"""The attributes in plain data that a receiver lacks, and whether they have the sender's defaults."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from tercet.net.values.call_types import reduced, shape_with_defaults
from tercet.net.values.unknown_attributes import Typed, default_as_json, unknown_attributes

OLD: list[Any] = [("enabled", bool)]
NEW: list[Any] = [*OLD, ("added", int, 5)]
ARRAY = {"array_like": True}


def struct(fields: list[Any], **options: Any) -> Any:
    return msgspec.defstruct("Flag", fields, **options)


def find(data: Any, sender: Any, receiver: Any) -> dict[str, bool]:
    """Return whether each unknown attribute has its default, by path."""
    types = (Typed(reduced(shape_with_defaults(kind))) for kind in (sender, receiver))
    return {one.path: one.has_default(default_as_json) for one in unknown_attributes("", data, *types)}


@pytest.mark.parametrize("options", [{}, {"tag": True}, ARRAY, ARRAY | {"tag": True}], ids=str)
@pytest.mark.parametrize("added", [5, 6])
def test_attribute_is_found_in_each_form_and_each_container(options: dict[str, Any], added: int) -> None:
    old = struct(OLD, **options)
    new = struct(NEW, **options)
    data = msgspec.json.decode(msgspec.json.encode(new(True, added)))
    for wrap, wrapped, path in (
        (lambda kind: kind | None, data, ""),
        (lambda kind: list[kind], [data], ""),
        (lambda kind: dict[str, kind], {"key": data}, ""),
        (lambda kind: tuple[list[int], kind], [[1], data], ""),
        (lambda kind: struct([("inner", kind)], **options), None, ".inner"),
    ):
        plain = wrapped or msgspec.json.decode(msgspec.json.encode(wrap(new)(new(True, added))))
        assert find(plain, wrap(new), wrap(old)) == {f"{path}.added": added == 5}
        assert find(plain, wrap(new), wrap(new)) == {}


@pytest.mark.parametrize(
    ("data", "receiver", "found"),
    [
        ({"enabled": True, "other": 5}, struct(OLD), {".other": False}),
        ([True, 5], struct(OLD, **ARRAY), {".1": False}),
        ([{"other": 5}], list[struct(OLD)], {".other": False}),
        ([True, 5], struct(OLD), {}),  # decoding reports the wrong type
        ({"other": 5}, struct(OLD, **ARRAY), {}),
        ({"key": {"other": 5}}, dict[str, Any], {}),
    ],
)
def test_attribute_that_the_sender_has_not_described_has_no_default(
    data: Any, receiver: Any, found: Any
) -> None:
    assert find(data, Any, receiver) == find(data, receiver, receiver) == found


@pytest.mark.parametrize(
    ("value", "is_default"),
    [
        ({"enabled": True, "added": 5}, True),
        ({"enabled": True}, True),
        ({"added": 5}, False),
        ({"enabled": True, "added": 6}, False),
        ({"enabled": True, "added": 5, "other": 5}, False),
        ([True, 5], False),
    ],
)
def test_record_equals_a_default_if_it_omits_only_attributes_with_defaults(
    value: Any, is_default: bool
) -> None:
    inner = struct(NEW, frozen=True)
    assert find({"inner": value}, struct([("inner", inner, inner(True))]), struct([])) == {
        ".inner": is_default
    }
