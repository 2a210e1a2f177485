"""A mistake in a release causes an error and can be corrected. It does not lose or change stored values."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass, make_dataclass
from pathlib import Path
from typing import Any, Generic, TypeVar

import msgspec
import pydantic
import pytest

import tercet
from tercet.net.real.user_code import ThreadedUserCode
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.statemachine.rows.event_log import EventLog
from tercet.net.statemachine.rows.layout import EVENTS_MAX

from tests.support.net.statemachine.harness import Harness
from tests.support.net.statemachine.releases import (
    CENTS,
    Cents,
    Euros,
    Table,
    conversion,
    deploy,
    filled,
    problem,
    read,
    release,
    rewrites,
    run,
    to_cents,
)
from tests.support.plugins.ports import ANY_PORTS

T = TypeVar("T")


def emitting(event: type, version: int = 1, **members: Any) -> type[Any]:
    def pay(self: Any, *attributes: Any) -> None:
        self.emit(event(*attributes))

    return release({}, version, pay=pay, **members)


def events(harness: Harness) -> list[str]:
    return [one.data for one in EventLog(harness.member.custom.groups, "shop").after(0)]


def start(harness: Harness, machine: type[Any]) -> None:
    deploy(harness, machine)
    harness.rewrite()


def storing(kind: Any, version: int = 1, **members: Any) -> type[Any]:
    def store(self: Any, order: Any) -> None:
        self.data[2] = order

    store.__annotations__ = {"order": kind}
    return release(
        {"data": Table[int, kind]}, version, store=tercet.command(store), events=(kind,), **members
    )


@pytest.mark.parametrize(("mistake", "text"), [
    (lambda old: {"cents": 100}, "does not return the attribute note"),
    (lambda old: {"cent": 100, "note": old["note"]}, "returns the unknown attribute cent"),
    (lambda old: {"cents": 100.5, "note": old["note"]}, "Expected `int`, got `float`"),
])  # fmt: skip
def test_wrong_conversion_leaves_items_events_and_timers_intact(mistake: Any, text: str) -> None:
    old = make_dataclass("Order", [("euros", int), ("note", str, "")])
    new = make_dataclass("Order", [("cents", int, 0), ("note", str, "")])
    harness, order = Harness(storing(old)), old(1, "gift")
    run(harness, lambda self: self.data.update({1: order}) or self.emit(order))
    run(harness, lambda self: self.set_timer("t", 30, self.store, order))
    start(harness, storing(new, 2, f=conversion(new, 2, mistake)))
    assert [text in one.error for one in rewrites(harness)] == [True] * 3
    corrected = conversion(new, 2, lambda old: {"cents": old["euros"] * 100, "note": old["note"]})
    start(harness, storing(new, 2, f=corrected))
    harness.time += 30
    assert list(read(harness).values()) == [{"cents": 100, "note": "gift"}] * 2
    assert events(harness) == ['{"cents":100,"note":"gift"}']


class Size(msgspec.Struct, array_like=True):
    width: int


class Part(msgspec.Struct, forbid_unknown_fields=True):
    size: int = 0


@pytest.mark.parametrize("mistake", [
    lambda old: None,
    lambda old: {**old, "box": []},
    lambda old: {**old, "parts": [{"misspelled": 0}]},
], ids=["no record", "missing element", "unknown nested attribute"])  # fmt: skip
def test_malformed_result_of_a_conversion_leaves_the_item_intact(mistake: Any) -> None:
    order = make_dataclass("Order", [("box", Size), ("parts", list[Part])])
    harness = Harness(release({"data": Table[int, order]}))
    run(harness, lambda self: self.data.update({1: order(Size(4), [Part(2)])}))
    start(harness, release({"data": Table[int, order]}, 2, f=conversion(order, 2, mistake)))
    assert [bool(rewrite.error) for rewrite in rewrites(harness)] == [True]
    start(harness, release({"data": Table[int, order]}, 2, f=conversion(order, 2, dict)))
    assert read(harness) == {"1": {"box": [4], "parts": [{"size": 2}]}}


def test_conversion_may_leave_a_removed_attribute_and_omit_a_new_one() -> None:
    harness, new = filled(2), make_dataclass("Order", [("cents", int), ("note", str, "new")])
    start(harness, storing(new, 2, f=conversion(new, 2, lambda old: {**old, "cents": 100 * old["price"]})))
    assert read(harness)["1"] == {"cents": 100, "note": "new"}


def test_chain_that_renames_an_attribute_and_back_fails_with_advice_that_works() -> None:
    """The state has skipped version 2, as after the import of an old export."""
    harness = filled(1)
    forward = conversion(Euros, 2, lambda old: {"cents": 100 * old["price"]})
    back = conversion(Euros, 3, lambda old: {"price": old["cents"] // 100})
    run(harness, lambda self: self.data.update({0: Euros(5)}))
    start(harness, storing(Euros, 3, forward=forward, back=back))
    assert "Return it even if a later conversion replaces it" in rewrites(harness)[0].error
    forward = conversion(Euros, 2, lambda old: {**old, "cents": 100 * old["price"]})
    start(harness, storing(Euros, 3, forward=forward, back=back))
    assert read(harness) == {"0": {"price": 5}}


def test_outer_conversion_does_not_hide_a_renamed_inner_attribute() -> None:
    inner = make_dataclass("Amount", [("euros", int, 0)])
    old, new = (make_dataclass("Cart", [("total", one)]) for one in (Euros, inner))
    harness = Harness(storing(old))
    run(harness, lambda self: self.store(old(Euros(5))))
    start(harness, storing(new, 2, f=conversion(new, 2, dict)))
    assert "has the attribute price, but not euros" in rewrites(harness)[0].error


def test_conversion_to_a_version_that_is_already_active_is_rejected() -> None:
    harness = filled(2)
    start(harness, storing(Cents, 2, **CENTS))
    late = storing(Cents, 2, again=conversion(Cents, 2, to_cents))
    assert "again would never run" in problem(harness, late)
    start(harness, storing(Cents, 2))
    start(harness, storing(Cents, 2, **CENTS))  # a rollback to the release that had it
    assert read(harness)["1"] == {"price": 100}


@dataclass
class Box(Generic[T]):
    price: T


class ModelBox(pydantic.BaseModel, Generic[T]):
    price: T


@pytest.mark.parametrize("kind", [Box, ModelBox])
def test_conversion_applies_to_a_generic_class(kind: Any) -> None:
    harness = filled(2)
    start(harness, storing(kind[int], 2, f=conversion(kind, 2, to_cents)))
    assert read(harness)["1"] == {"price": 100}


def test_subclass_needs_the_conversions_of_its_base() -> None:
    subclass = make_dataclass("Tip", [], bases=(Cents,), frozen=True)
    with pytest.raises(TypeError, match="converts Cents, but not its subclass Tip"):
        storing(subclass, 2, **CENTS)
    storing(subclass, 2, f=tercet.convert(subclass, to_version=2)(conversion(Cents, 2, to_cents)))


def test_upgrade_does_not_delete_a_field_that_was_only_renamed() -> None:
    harness, fields = filled(2), {"orders": Table[int, Euros]}
    assert 'formerly="data"' in harness.deploy(release(fields, 2, upgrade=lambda *_: None))
    assert len(harness.state()["shop.data"]) == 2
    deploy(harness, release(fields, 2, upgrade=lambda self, _: self.orders.clear()))
    assert not harness.state()


def test_field_cannot_take_the_name_of_another_stored_field() -> None:
    harness = Harness(release({"data": list[int], "draft": list[int]}))
    renamed = release({"data": list[int]}, data=tercet.field(formerly="draft"))
    assert "data and draft are both stored" in problem(harness, renamed)


@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize("attribute", [("address", str), ("address", str, ""), ("email", int)])
def test_class_that_cannot_read_a_retained_event_is_not_activated(version: int, attribute: Any) -> None:
    harness = Harness(emitting(make_dataclass("Paid", [("email", str)])))
    run(harness, lambda self: self.pay("a"))
    changed = emitting(make_dataclass("Paid", [attribute]), version, upgrade=lambda *_: None)
    assert re.search(r"the event Paid\..*@tercet.convert", harness.deploy(changed))


@pytest.mark.costly
def test_event_can_gain_an_attribute_and_can_change_freely_once_it_has_expired() -> None:
    first = emitting(make_dataclass("Paid", [("email", str)]))
    harness = Harness(first)
    for machine in (first, emitting(make_dataclass("Paid", [("email", str), ("n", int, 0)])), first):
        start(harness, machine)
        run(harness, lambda self: self.pay("a"))
    start(harness, release({}, events=(*definition_of(first).events.values(), Euros)))
    run(harness, lambda self: any(self.emit(Euros(1)) for _ in range(EVENTS_MAX - 1)))
    assert "the event Paid" in problem(harness, emitting(make_dataclass("Paid", [("address", str)])))
    run(harness, lambda self: self.emit(Euros(1)))
    start(harness, emitting(make_dataclass("Paid", [("address", str)])))


def test_renamed_class_inside_an_event_is_converted() -> None:
    old, new = (make_dataclass("Paid", [("amount", one)]) for one in (Euros, Cents))
    harness = Harness(emitting(old))
    run(harness, lambda self: self.pay(Euros(1)))
    start(harness, emitting(new, 2, **CENTS))
    assert events(harness) == ['{"amount":{"price":100}}']


def test_rollback_to_a_dict_is_rejected_once_the_table_is_too_large() -> None:
    previous = release({"data": dict[int, Euros]})
    assert not filled(100).why_unreadable(previous, writes_max=1000)
    assert "keep it a tercet.Table" in filled(120).why_unreadable(previous, writes_max=1000)
    assert "keep it a tercet.Table" in filled(1000).why_unreadable(previous, writes_max=8000)


async def test_dict_that_becomes_a_table_gets_more_time_than_a_command(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    limits, original = [], ThreadedUserCode.run

    async def recording(self: ThreadedUserCode, job: Any, seconds: float, close: Callable[[], None]) -> None:
        limits.append(seconds)
        await original(self, job, seconds, close)

    monkeypatch.setattr(ThreadedUserCode, "run", recording)
    for kind, longest in ((dict[int, int], 0.5), (Table[int, int], 5)):
        machine = release({"data": kind}, size=tercet.command(lambda self: len(self.data)))
        async with tercet.member("n1", data_dir=tmp_path, machines=[machine], **ANY_PORTS) as db:
            assert await db.call("shop.size") == 0
        assert (max(limits), limits[-1]) == (longest, 0.5)
