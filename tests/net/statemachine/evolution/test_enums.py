"""A stored member of an enum is never read as another one."""

from __future__ import annotations

from dataclasses import make_dataclass
from enum import Flag, IntEnum, IntFlag, StrEnum
from typing import Any, Literal

import pydantic
import pytest

import tercet
from tercet.net.values import shape

from tests.support.net.statemachine.edits import (
    KEY_PLACES,
    LOST,
    VALUE_PLACES,
    WRAPPERS,
    Store,
    Typed,
    deploy_edit,
    enum,
)
from tests.support.net.statemachine.harness import Harness
from tests.support.net.statemachine.releases import Euros, conversion, deploy, release
from tests.support.plugins.tiers import costly

PLACES = [*VALUE_PLACES, *KEY_PLACES, costly("job"), costly("job key")]


def paid(members: Any, base: Any = IntEnum, name: str = "PAID") -> Typed:
    kind = enum(members, base)
    return Typed(kind, kind[name])


OLD = paid("NEW PAID")
INSERTED = paid("NEW CANCELLED PAID")
REMEDY = "write PAID = 2"


def renumber(old: int) -> int:
    return {1: 1, 2: 3}[old]


@pytest.mark.parametrize("place", PLACES)
def test_inserted_member_is_rejected_also_with_an_unrelated_upgrade(place: str) -> None:
    assert REMEDY in deploy_edit(place, OLD, INSERTED)
    assert deploy_edit(place, OLD, INSERTED, version=2, upgrade=lambda self, version: None)


@pytest.mark.parametrize("place", PLACES)
def test_members_can_be_appended_or_renamed_with_an_alias(place: str) -> None:
    assert not deploy_edit(place, OLD, paid("NEW PAID CANCELLED"))
    assert "keep the alias PAID = 2" in deploy_edit(place, OLD, paid("NEW SETTLED", name="SETTLED"))
    aliased = paid({"NEW": 1, "SETTLED": 2, "PAID": 2})
    assert not deploy_edit(place, OLD, aliased)
    assert not deploy_edit(place, aliased, paid("NEW SETTLED", name="SETTLED"))
    assert not deploy_edit(place, paid("NEW PAID", StrEnum), paid("NEW CANCELLED PAID", StrEnum))


@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_nested_enum_is_compared(wrapper: str) -> None:
    wrap = WRAPPERS[wrapper]
    assert REMEDY in deploy_edit("item", wrap(OLD), wrap(INSERTED))


@pytest.mark.parametrize(("old", "new", "text"), [
    (OLD, enum("PAID NEW"), "write NEW = 1"),
    (OLD, enum("NEW CANCELLED SETTLED"), "unused value"),
    (paid({"DONE": 2, "PAID": 2}), enum({"DONE": 2, "PAID": 3}), REMEDY),
    (paid("NEW PAID", Flag), enum("NEW PAID"), "combinations"),
    (paid("NEW PAID", IntFlag), enum("NEW PAID", Flag), "combinations"),
    (Typed(int, 1), float | enum("NEW"), "an integer as an enum"),
    (Typed(float | None, 1), float | enum("NEW") | None, "an integer as an enum"),
])  # fmt: skip
def test_edit_that_changes_a_meaning_is_rejected(old: Typed, new: Any, text: str) -> None:
    assert text in deploy_edit("item", old, Typed(new, LOST))


@pytest.mark.parametrize("place", ["field", "item", "timer", "job"])
def test_conversion_of_the_enum_permits_new_numbers(place: str) -> None:
    assert not deploy_edit(place, OLD, INSERTED, version=2, convert=conversion(INSERTED.kind, 2, renumber))


def test_keys_are_renumbered_by_an_upgrade_and_not_by_a_conversion() -> None:
    def upgrade(self: Any, version: int) -> None:
        self.data = {renumber(key): value for key, value in self.former_value("data").items()}

    assert deploy_edit("table key", OLD, INSERTED, version=2, convert=conversion(INSERTED.kind, 2, renumber))
    assert not deploy_edit("table key", OLD, INSERTED, version=2, upgrade=upgrade)


def test_conversion_of_another_class_does_not_permit_new_numbers() -> None:
    old, new = map(WRAPPERS["dataclass"], (OLD, INSERTED))
    assert REMEDY in deploy_edit("item", old, new, version=2, convert=conversion(new.kind, 2, dict))
    union = Typed(INSERTED.kind | Euros, LOST)
    assert REMEDY in deploy_edit("item", OLD, union, version=2, convert=conversion(Euros, 2, dict))


@pytest.mark.parametrize(("name", "wrapper"), [("status", "nothing"), ("part", "list"), ("part", "model")])
def test_enum_that_a_conversion_moves_is_compared(name: str, wrapper: str) -> None:
    def move(old: dict[str, Any]) -> dict[str, Any]:
        return {name: {"nothing": old["part"], "list": [old["part"]], "model": old}[wrapper]}

    def deploy_move(state: Typed, **options: Any) -> str:
        part = WRAPPERS[wrapper](state)
        order = make_dataclass("Order", [(name, part.kind)])
        options["move"] = conversion(order, 2, move)
        new = Typed(order, order(part.value))
        return deploy_edit("item", WRAPPERS["dataclass"](OLD), new, version=2, **options)

    assert REMEDY in deploy_move(INSERTED)
    assert not deploy_move(paid({"NEW": 1, "CANCELLED": 3, "PAID": 2}))
    assert not deploy_move(INSERTED, renumber=conversion(INSERTED.kind, 2, renumber))


def test_moved_enum_is_not_mistaken_for_another_with_a_common_name() -> None:
    refund = enum("PAID DENIED")
    order = make_dataclass("Order", [("status", OLD.kind), ("refund", refund, refund.DENIED)])
    move = conversion(order, 2, lambda old: {"status": old["part"]})
    new = Typed(order, order(OLD.value))
    assert not deploy_edit("item", WRAPPERS["dataclass"](OLD), new, version=2, move=move)


def test_flag_is_compared_even_if_all_its_values_change() -> None:
    old, new = (WRAPPERS["dataclass"](paid({"PAID": value}, IntFlag)) for value in (2, 4))
    assert REMEDY in deploy_edit("item", old, new, version=2, convert=conversion(new.kind, 2, dict))


def test_enum_that_only_callers_send_is_compared() -> None:
    harness = Harness(Store("timer", OLD).machine)  # no timer is set
    assert REMEDY in harness.deploy(Store("timer", INSERTED).machine)
    convert = conversion(INSERTED.kind, 2, renumber)
    deploy(harness, Store("timer", INSERTED, version=2, convert=convert).machine)


def test_enum_of_a_discriminator_is_compared() -> None:
    def models(typed: Typed) -> Typed:
        union: Any = None
        for member in typed.kind:
            model = pydantic.create_model(member.name, kind=(Literal[member], member))
            union |= model
        return Typed(union, model())

    assert REMEDY in deploy_edit("item", models(OLD), models(INSERTED))


def test_enum_in_the_result_of_a_command_is_compared() -> None:
    def shop(typed: Typed, **options: Any) -> Any:
        def pay(self: Any) -> Any: ...

        pay.__annotations__["return"] = make_dataclass("Receipt", [("state", typed.kind)])
        return release({}, pay=tercet.command(pay), **options)

    harness = Harness(shop(OLD))
    assert "the result of pay.state" in harness.deploy(shop(INSERTED))
    deploy(harness, shop(INSERTED, version=2, convert=conversion(INSERTED.kind, 2, renumber)))


def test_names_outlast_a_release_with_a_literal() -> None:
    harness = Harness(Store("item", OLD).machine)
    deploy(harness, Store("item", Typed(Literal[1, 2], 2)).machine)
    assert REMEDY in harness.deploy(Store("item", INSERTED).machine)


@pytest.mark.parametrize("place", ["item", "timer", "event"])
def test_schema_of_an_earlier_build_loads_and_gains_the_names(place: str) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(shape, "_members", lambda enum: {})
        earlier = Store(place, OLD)
        harness = Harness(earlier.machine)
    assert earlier.write(harness) is None
    current = Store(place, OLD)
    deploy(harness, current.machine)
    assert REMEDY in harness.why_unreadable(Store(place, INSERTED).machine)
    assert current.read(harness, earlier) == [OLD.value]


def test_enum_in_a_renamed_parameter_is_compared() -> None:
    def shop(typed: Typed, function: Any, parameter: str, **formerly: str) -> Any:
        function.__name__ = "mark"
        function.__annotations__ = {parameter: typed.kind}
        return release({}, mark=tercet.command(formerly=formerly)(function))

    harness = Harness(shop(OLD, lambda self, state: None, "state"))
    assert REMEDY in harness.deploy(shop(INSERTED, lambda self, status: None, "status", status="state"))
    deploy(harness, shop(OLD, lambda self, status: None, "status", status="state"))
