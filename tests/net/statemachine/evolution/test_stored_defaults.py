"""A row that omits a default of a dataclass gets that of the class which has stored it."""

from __future__ import annotations

from dataclasses import field, make_dataclass
from typing import Any

import msgspec
import pytest

from tercet.net.statemachine.evolution.readers import reader_codec, table_format
from tercet.net.values import codec
from tercet.net.values.codec import Codec, encode

from tests.support.net.statemachine.edits import VALUE_PLACES, WRAPPERS, Typed, deploy_edit
from tests.support.net.statemachine.harness import Harness
from tests.support.net.statemachine.releases import Table, conversion, deploy, read, release, rewrites, run


def order(default: Any, *others: Any, **options: Any) -> Any:
    return make_dataclass("Order", [("customer", str), ("status", str | None, default), *others], **options)


def from_json(kind: Any) -> Any:
    return msgspec.json.decode('{"customer": "ann"}', type=kind)


def with_incomplete_row(default: Any = "open") -> Harness:
    """Return a state machine with an order as 0.3 has stored it."""
    kind = order(default)
    harness = Harness(release({"data": Table[int, kind]}))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(codec, "fill_defaults", lambda value: False)
        run(harness, lambda shop: shop.data.update({1: from_json(kind)}))
    assert list(harness.state()["shop.data"].values()) == [encode({"customer": "ann"})]
    return harness


def statuses(harness: Harness) -> list[str]:
    found: list[str] = []
    assert run(harness, lambda shop: found.extend(each.status for each in shop.data.values())) is None
    return found


@pytest.mark.parametrize("place", [*VALUE_PLACES, "job"])
def test_dataclass_from_json_is_stored_with_its_defaults(place: str) -> None:
    old = order("open")
    new = order("paid")
    wrap = WRAPPERS["list"]
    assert not deploy_edit(place, wrap(Typed(old, from_json(old))), wrap(Typed(new, new("ann", "open"))))


def test_row_has_every_attribute_of_a_dataclass_from_json() -> None:
    kind = order("open")
    assert Codec(kind, "order").encode(from_json(kind)) == encode({"customer": "ann", "status": "open"})


def test_attribute_that_was_never_assigned_is_not_stored_as_none() -> None:
    kind = make_dataclass("Order", [("status", str, "open"), ("note", str | None, field(init=False))])
    assert Codec(kind, "order").encode(kind()) == encode({"status": "open"})


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("open", order("paid")),
        ("open", order("paid", slots=True)),
        (None, order(field(default_factory=lambda: "paid"))),
    ],
)
def test_incomplete_row_keeps_its_default_under_an_equal_schema(old: Any, new: Any) -> None:
    harness = with_incomplete_row(old)
    harness.definition = Harness(release({"data": Table[int, new]})).definition
    harness.restart()
    assert statuses(harness) == [old]


@pytest.mark.parametrize(
    "fields",
    [
        {"data": Table[int, order("paid")], "other": Table[int, int]},
        {"data": Table[int, order("paid", ("note", str, ""))]},
        {"data": dict[int, order("paid")]},  # type: ignore[misc]
    ],
)
def test_incomplete_row_keeps_its_default_after_an_activation(fields: dict[str, Any]) -> None:
    harness = with_incomplete_row()
    deploy(harness, release(fields, **({"data": {}} if fields["data"].__origin__ is dict else {})))
    assert statuses(harness) == ["open"]
    harness.rewrite()
    assert not rewrites(harness)
    assert statuses(harness) == ["open"]


def test_conversion_and_upgrade_get_the_default_that_a_row_omits() -> None:
    kind = order("paid")
    former = []
    harness = with_incomplete_row()
    members = {
        "shout": conversion(kind, 2, lambda old: old | {"status": old["status"].upper()}),
        "upgrade": lambda shop, version: former.append(shop.former_value("data")),
    }
    deploy(harness, release({"data": Table[int, kind]}, 2, **members))
    assert former == [{1: {"customer": "ann", "status": "open"}}]
    assert read(harness) == {"1": {"customer": "ann", "status": "OPEN"}}


def test_mirror_of_another_release_gets_the_default_that_a_row_omits() -> None:
    harness = with_incomplete_row()
    own = Harness(release({"data": Table[int, order("paid")]})).definition
    table = table_format(harness.evaluator.schemas["shop"], "data")
    reader = reader_codec(table, own.schema, "data", own.tables["data"].value, {})
    assert reader.decode(encode({"customer": "ann"})).status == "open"


def test_default_from_a_factory_needs_no_rewrite() -> None:
    names = iter("abcdefgh")
    kind = order(field(default_factory=lambda: next(names)))
    harness = Harness(release({"data": Table[int, kind]}))
    run(harness, lambda shop: shop.data.update({1: kind("ann")}))
    deploy(harness, release({"data": Table[int, kind], "other": Table[int, int]}))
    assert harness.evaluator.schemas["shop"].stored["data"].stamp == 0


@pytest.mark.parametrize("place", VALUE_PLACES)
def test_stored_unset_cannot_become_a_default(place: str) -> None:
    old: Any = msgspec.defstruct("Patch", [("email", str | msgspec.UnsetType, msgspec.UNSET)])
    new: Any = msgspec.defstruct("Patch", [("email", str, "")])
    assert "UNSET" in deploy_edit(place, Typed(old, old()), Typed(new, new()))
