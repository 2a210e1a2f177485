"""Each row of the reference's table "Changes of a class" has examples, which run against stored data."""

from __future__ import annotations

from dataclasses import make_dataclass
from enum import StrEnum
from typing import Any, Final, Literal, NamedTuple

import pytest

import tercet

from tests.support.net.statemachine.edits import enum
from tests.support.net.statemachine.harness import Harness
from tests.support.net.statemachine.releases import Euros, Table, conversion, deploy, release, run
from tests.support.paths import ROOT


class Example(NamedTuple):
    """Two releases, each as the arguments of ``release``."""

    old: dict[str, Any]
    new: dict[str, Any]
    expected: Any  # the attribute ``data`` under the new release
    remedy: dict[str, Any] | None = None  # what the new release needs; None: nothing
    prepare: Any = lambda self: None  # a command of the old release


def holding(kind: Any, value: Any, name: str = "data", **members: Any) -> dict[str, Any]:
    return {"fields": {name: kind}, name: value, **members}


def retyped(old: Any, value: Any, new: Any, expected: Any, convert: Any = None) -> Example:
    remedy = convert and {"version": 2, "convert": conversion(new, 2, convert)}
    return Example(holding(old, value), holding(new | None, None), expected, remedy)


def new_members(old: Any, new: Any, name: str = "PAID", convert: Any = None) -> Example:
    return retyped(old, old.PAID, new, new[name], convert)


def moved(old: Any, new: Any) -> Example:
    fields = [{"fields": {"data": kind[int, int]}} for kind in (old, new)]
    return Example(fields[0], fields[1], {1: 2}, prepare=lambda self: self.data.update({1: 2}))


def with_command(function: Any, **formerly: str) -> dict[str, Any]:
    function.__name__ = "pay"
    return holding(int, 1, pay=tercet.command(formerly=formerly)(function))


def set_timer(machine: Any) -> None:
    machine.set_timer("pay", 60, machine.pay, 1)


def taking(kind: Any) -> dict[str, Any]:
    def pay(self: Any, amount: Any) -> None: ...

    pay.__annotations__["amount"] = kind
    return with_command(pay)


ONE = holding(int, 1)
State = enum("NEW PAID")
Aliased = enum({"NEW": 1, "SETTLED": 2, "PAID": 2})
Noted = make_dataclass("Noted", [("price", int), ("note", str, "old")], frozen=True)
NewDefault = make_dataclass("Noted", [("price", int), ("note", str, "new")])
Cost = make_dataclass("Cost", [("cost", int)])

#: By the start of a row's first cell.
EXAMPLES = {
    "Change, add or remove a method": [
        Example(ONE, with_command(lambda self: 1), 1),
        Example(with_command(lambda self: 1), with_command(lambda self: 2), 1),
        Example(with_command(lambda self: 1), ONE, 1),
        Example(ONE, holding(int, 1, events=(Euros,)), 1),
    ],
    "Change an initial value": [Example(ONE, holding(int, 2), 1)],
    "Change a constant": [Example(holding(Final[int], 1), holding(Final[int], 2), 2)],
    "Add a field": [
        Example(ONE, {"fields": {"data": int, "more": list[int]}, "data": 2}, 1),
        retyped(Euros, Euros(1), Noted, Noted(1, "old")),
        retyped(Literal["b"], "b", Literal["a", "b"], "b"),
        retyped(int, 1, int | str, 1),
        retyped(int, 2**53, float, 2.0**53),
        moved(dict, Table),
    ],
    "Add or reorder enum members": [
        new_members(State, enum("NEW PAID CANCELLED")),
        new_members(State, enum({"PAID": 2, "CANCELLED": 3, "NEW": 1})),
        new_members(enum("NEW PAID", StrEnum), enum("PAID CANCELLED NEW", StrEnum)),
    ],
    "Rename an enum member": [
        new_members(State, enum("NEW SETTLED"), "SETTLED")._replace(
            expected=Aliased.SETTLED, remedy=holding(Aliased | None, None)
        )
    ],
    "Remove an enum member": [
        new_members(State, enum("NEW"), "NEW", convert=lambda old: 1),
        new_members(State, enum("NEW CANCELLED PAID"), convert={1: 1, 2: 3}.get),
    ],
    "Add a parameter with a default": [
        Example(
            with_command(lambda self, amount: 1),
            with_command(lambda self, tip=0, amount=0: 1),
            1,
            prepare=set_timer,
        )
    ],
    "Rename a parameter": [
        Example(
            with_command(lambda self, amount: 1),
            with_command(lambda self, cents: 1),
            1,
            remedy=with_command(lambda self, cents: 1, cents="amount"),
            prepare=set_timer,
        )
    ],
    "Change the type of a parameter": [
        Example(
            taking(Euros),
            taking(Cost),
            1,
            remedy={"version": 2, "convert": conversion(Cost, 2, lambda old: {"cost": old["price"]})},
            prepare=lambda self: self.set_timer("pay", 60, self.pay, Euros(1)),
        )
    ],
    "Rename the class of an event": [
        Example(
            holding(int, 1, events=(Euros,)),
            holding(int, 1, events=(Cost,)),
            1,
            remedy={"events": (Euros, Cost)},
            prepare=lambda self: self.emit(Euros(1)),
        ),
    ],
    "Change a `Table` to a `dict`": [moved(Table, dict)],
    "Change the default of an attribute": [retyped(Noted, Noted(1), NewDefault, NewDefault(1, "old"))],
    "Rename a field": [
        Example(holding(int, 2, "old"), ONE, 2, {"data": tercet.field(default=1, formerly="old")})
    ],
    "Rename or remove an attribute": [
        retyped(Euros, Euros(1), Cost, Cost(1), lambda old: {"cost": old["price"]})
    ],
    "Remove a field": [
        Example(
            holding(int, 2, "old"),
            holding(int, 1, version=2),
            2,
            remedy={"upgrade": lambda self, version: setattr(self, "data", self.former_value("old"))},
        )
    ],
}


def test_table_says_nothing_exactly_where_the_examples_need_no_remedy() -> None:
    text = (ROOT / "docs/class-changes.md").read_text()
    table = text[text.index("| Change | What it needs |") :].partition("\n\n")[0]
    for row, (start, examples) in zip(table.splitlines()[2:], EXAMPLES.items(), strict=True):
        change, needs = row.strip("| ").split(" | ")
        assert change.startswith(start)
        assert {example.remedy is None for example in examples} == {needs.startswith("Nothing")}, change


@pytest.mark.parametrize("change", EXAMPLES)
def test_change_needs_exactly_its_remedy_and_keeps_the_data(change: str) -> None:
    for example in EXAMPLES[change]:
        harness = Harness(release(**example.old))
        assert run(harness, example.prepare) is None
        if example.remedy:
            assert harness.deploy(release(**example.new))
        deploy(harness, release(**example.new | (example.remedy or {})))
        assert run(harness, lambda self, expected=example.expected: self.data == expected) is True
