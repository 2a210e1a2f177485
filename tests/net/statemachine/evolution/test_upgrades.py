"""Which classes can read the stored state, and what an activation does to it."""

from __future__ import annotations

from dataclasses import dataclass, make_dataclass
from enum import Enum
from typing import Annotated, Any, Literal

import msgspec
import pytest

import tercet

from tests.support.net.statemachine.harness import Harness


def record(*fields: Any, frozen: bool = False) -> type:
    return make_dataclass("Hold", fields, frozen=frozen)


def machine(kind: Any, version: int = 1, name: str = "holds", **members: Any) -> type[Any]:
    namespace = {"__annotations__": {name: kind}, **members}
    return type("Seats", (tercet.StateMachine,), namespace, version=version)


USER, PRICE = ("user", str), ("price", int, 0)
Tree = msgspec.defstruct("Tree", [("children", "list[Tree]")], module=__name__)


@pytest.mark.costly
@pytest.mark.parametrize(("old", "new", "problem"), [
    (list[int], list[float], ""),
    (list[int], list[int | None], ""),
    (list[int | str], list[str | int | None], ""),
    (list[Tree], list[Tree], ""),
    (list[Literal["a"]], list[Enum("Kind", {"A": "a", "B": "b"})], ""),
    (dict[str, record(USER)], dict[str, record(USER, PRICE)], ""),
    (dict[str, record(USER)], dict[str, msgspec.defstruct("Other", [USER])], ""),
    (list[float], list[int], "holds.item is stored as float, but the class declares int"),
    (list[int | None], list[int], "holds.item is stored as none"),
    (list[int], list[Annotated[int, msgspec.Meta(ge=0)]], "declares int(ge=0)"),
    (list[Literal["a", "b"]], list[Literal["a"]], "holds.item.'b' is stored"),
    (list[str], set[str], "holds is stored as list"),
    (tercet.Table[str, int], list[int], "holds is stored as table"),
    (dict[str, record(USER)], dict[str, record(USER, PRICE[:2])], "holds.value.price is required"),
    (dict[str, record(USER, PRICE)], dict[str, record(USER)], "holds.value.price is stored"),
    (tercet.Table[int, int], tercet.Table[float, int], "holds.key is stored as int"),
    (dict[int, int], tercet.Table[float, int], "holds.key is stored as int"),
    (tercet.Table[int, int], dict[float, int], "holds.key is stored as int"),
])  # fmt: skip
def test_class_that_cannot_read_a_field_is_named_with_the_remedy(old: Any, new: Any, problem: str) -> None:
    harness = Harness(machine(old))
    for version in (1, 2):
        found = harness.why_unreadable(machine(new, version))
        if version == 1 and problem == "holds.value.price is stored":  # a rollback keeps it
            assert not found
        else:
            assert problem in found
            assert bool(problem) == ("state machine seats" in found and "@tercet.convert" in found)
            assert ("declare version=2" in found) == (bool(problem) and version == 1)
    assert not harness.why_unreadable(machine(new, 2, upgrade=lambda *_: None))


def test_renamed_field_and_rollback_are_rejected() -> None:
    old, new = machine(list[int]), machine(list[int], 2, "seats")
    for renamed in (new, machine(list[int], 1, "seats")):
        assert "holds is stored, but the class does not have it" in Harness(old).why_unreadable(renamed)
    assert "version=3" in Harness(machine(list[int], 2)).why_unreadable(old)


@dataclass
class Hold:
    user: str


@dataclass
class PricedHold:
    user: str
    price: int


@dataclass
class FreeHold:
    user: str
    price: int = 0


class Seats(tercet.StateMachine):
    limit: int = 1
    owner: str = "ann"
    holds: tercet.Table[tuple[int, str], Hold]

    @tercet.command
    def hold(self, seat: str) -> None:
        self.holds[1, seat] = Hold("ann")

    @tercet.query
    def read(self) -> int:
        return self.limit


class Priced(tercet.StateMachine, name="seats", version=3):
    limit: str = ""
    owners: list[str]
    holds: tercet.Table[tuple[int, str], PricedHold]

    def upgrade(self, version: int) -> None:
        if version == 2:
            self.limit, self.owners = str(self.former_value("limit")), [self.former_value("owner")]
        else:
            for key, hold in self.former_value("holds").items():
                self.holds[key] = PricedHold(**hold, price=5)

    @tercet.query
    def read(self) -> str:
        return f"{self.limit!r} {self.owners} {self.holds}"


def test_upgrade_converts_fields_from_their_stored_values() -> None:
    harness = Harness(Seats)
    harness.call("hold", "b"), harness.call("hold", "a")
    assert harness.deploy(Priced) == ""
    harness.restart()
    hold = "PricedHold(user='ann', price=5)"
    assert harness.call("read") == f"'1' ['ann'] Table({{(1, 'a'): {hold}, (1, 'b'): {hold}}})"
    assert b"owner" not in harness.state()["seats"]


@pytest.mark.parametrize(("upgrade", "problem"), [
    (lambda self, _: setattr(self, "limit", "1"), "Broken.holds does not have its declared type"),
    (lambda self, _: self.holds.clear() or 1 / 0, "ZeroDivisionError"),
])  # fmt: skip
def test_failed_upgrade_changes_nothing(upgrade: Any, problem: str) -> None:
    harness = Harness(Seats)
    harness.call("hold", "a")
    before = harness.state()
    assert problem in harness.deploy(type("Broken", (Priced,), {"upgrade": upgrade}, name="seats", version=2))
    assert harness.state() == before and not harness.evaluator.serves("seats")
    assert harness.deploy(Seats) == "" and harness.call("read") == 1


def test_new_initial_value_does_not_change_the_state() -> None:
    class Larger(Seats, name="seats"):
        limit: int = 5

    harness = Harness(Seats)
    assert harness.deploy(Larger) == "" and harness.call("read") == 1


def test_result_has_an_attribute_that_was_added_after_the_item_was_stored() -> None:
    class Free(Seats, name="seats"):
        holds: tercet.Table[tuple[int, str], FreeHold]  # type: ignore[assignment]

        @tercet.query
        def all(self) -> list[FreeHold]:
            return list(self.holds.values())

    harness = Harness(Seats)
    harness.call("hold", "a")
    assert harness.deploy(Free) == "" and harness.call("all") == [{"user": "ann", "price": 0}]


def test_upgrade_runs_in_a_full_database() -> None:
    """Once all members have the new class, nothing else could run the commands that free space."""

    def upgrade(self: Any, version: int) -> None:
        self.holds = [version]

    harness = Harness(machine(list[int]))
    harness.room = 0
    assert not harness.deploy(machine(list[int], 2, upgrade=upgrade))
    assert harness.evaluator.serves("seats")


def test_upgrade_does_not_run_for_a_new_state_machine() -> None:
    class Fresh(tercet.StateMachine, version=3):
        upgrades: int = 0

        def upgrade(self, version: int) -> None:
            self.upgrades += 1

        @tercet.query
        def read(self) -> int:
            return self.upgrades

    assert Harness(Fresh).call("read") == 0
