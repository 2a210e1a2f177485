"""Conversions of single values, the rewrite in the background, renames, and rollbacks that keep data."""

from __future__ import annotations

import itertools
from collections import Counter
from contextlib import nullcontext
from dataclasses import dataclass, field, make_dataclass, replace
from datetime import UTC, date, datetime
from enum import Enum
from math import nan
from typing import Annotated, Any, NamedTuple
from uuid import UUID

import msgspec
import pydantic
import pytest
import trio

import tercet
from tercet.core.wire.proto.machines_pb2 import ManageRequest
from tercet.net.server.http.health import CHECKS, HealthChecks
from tercet.net.statemachine.errors import Failure
from tercet.net.statemachine.evolution.schema import stored_schemas
from tercet.net.statemachine.rows.layout import SCHEMAS

from tests.support.net.statemachine.harness import Harness, world_for_broken_class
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


def test_rewrite_continues_on_each_leader_and_converts_each_item_once() -> None:
    calls = Counter[int]()
    counting = conversion(Cents, 2, lambda old: calls.update([old["price"]]) or to_cents(old))
    harness, dropped = filled(3000), release({"data": Table[int, Cents]}, 2)
    deploy(harness, release({"data": Table[int, Cents]}, 2, to_cents=counting))
    visited = []
    while found := rewrites(harness):
        assert "still need the conversion to_cents to version 2" in problem(harness, dropped)
        visited.append(found[0].visited)
        harness.restart()
        harness.rewrite(6)
    assert len(visited) > 2 and visited == sorted(set(visited)) and calls == Counter(range(3000))
    deploy(harness, dropped)
    assert read(harness) == {str(number): {"price": 100 * number} for number in range(3000)}


def test_items_that_commands_write_during_the_rewrite_are_not_converted_again() -> None:
    harness = filled(100)
    deploy(harness, release({"data": Table[int, Cents]}, 2, **CENTS))
    run(harness, lambda self: self.data.update({98: Cents(self.data[98].price + 1), 200: Cents(7)}))
    assert rewrites(harness)[0].visited < 98
    harness.rewrite()
    assert [read(harness)[key]["price"] for key in ("98", "99", "200")] == [9801, 9900, 7]


@pytest.mark.parametrize("error", [KeyError("bad"), tercet.Rejected("bad"), SystemExit("bad")])
def test_failing_conversion_affects_only_its_item_until_it_is_corrected(error: BaseException) -> None:
    def broken(old: dict[str, Any]) -> Any:
        if old["price"] == 40:
            raise error
        return to_cents(old)

    harness = filled(100)
    deploy(harness, release({"data": Table[int, Cents]}, 2, to_cents=conversion(Cents, 2, broken)))
    harness.rewrite()
    [found] = rewrites(harness)
    assert (found.visited, found.failed) == (100, 1) and found.error.startswith("data[40]: ")
    failure = run(harness, lambda self: self.data[40].price)
    assert isinstance(failure, Failure) and ("Shop.data[40]" in failure.message or type(error) is SystemExit)
    assert run(harness, lambda self: self.data[41].price) == 4100
    deploy(harness, release({"data": Table[int, Cents]}, 2, **CENTS))
    harness.rewrite()
    assert not rewrites(harness) and run(harness, lambda self: self.data[40].price) == 4000


@dataclass(frozen=True)
class Point:
    x: int


def containers(kind: Any) -> dict[str, tuple[Any, Any]]:
    """Return types that contain ``kind``, each with a function that wraps one value."""
    outer = make_dataclass("Outer", [("inner", kind)])
    pair: Any = NamedTuple("Pair", [("first", int), ("second", kind)])  # type: ignore[misc]
    left, right = (
        msgspec.defstruct(name, [("inner", one)], tag=True) for name, one in (("L", Euros), ("R", kind))
    )
    array = msgspec.defstruct("Array", [("inner", kind)], tag=True, array_like=True)
    model = pydantic.create_model("Model", inner=(kind, ...))
    tree: Any = msgspec.defstruct("Tree", [("inner", Any), ("next", Any)])
    tree.__annotations__ = {"inner": kind, "next": tree | None}
    return {
        "record": (outer, outer),
        "list": (list[kind], lambda one: [one]),
        "set": (frozenset[kind], lambda one: frozenset([one])),
        "tuple": (tuple[int, kind], lambda one: (1, one)),
        "named tuple": (pair, lambda one: pair(1, one)),
        "dict": (dict[str, kind | None], lambda one: {"a": one, "b": None}),
        "record keys": (list[dict[Point, kind]], lambda one: [{Point(1): one}]),
        "union": (list[left | right | int], lambda one: [left(Euros(5)), right(one), 3]),
        "array": (array, array),
        "model": (model, lambda one: model(inner=one)),
        "recursive": (tree, lambda one: tree(one, tree(one, None))),
    }


OLD, NEW = containers(Euros), containers(Cents)


@pytest.mark.costly
@pytest.mark.parametrize("name", OLD)
def test_conversion_reaches_a_nested_type(name: str) -> None:
    (old, wrap_old), (new, wrap_new) = OLD[name], NEW[name]
    harness = Harness(release({"data": Table[int, old]}))
    assert run(harness, lambda self: self.data.update({n: wrap_old(Euros(2)) for n in range(50)})) is None
    deploy(harness, release({"data": Table[int, new]}, 2, **CENTS))
    for _ in ("on read", "after the rewrite"):
        assert run(harness, lambda self: self.data[49] == wrap_new(Cents(200))) is True
        harness.rewrite()


def test_conversions_chain_over_unfinished_rewrites_and_renamed_attributes() -> None:
    first, second = (make_dataclass("Cart", [("lines", list[one])]) for one in (Euros, Cents))
    noted = make_dataclass("Cart", [("lines", list[Cents]), ("note", str, "second")])
    third = make_dataclass("Cart", [("items", list[Cents]), ("note", str, "third")])
    rename = conversion(third, 3, lambda old: {"items": old["lines"], "note": old["note"] + "!"})
    last = release({"data": Table[int, third]}, 3, **CENTS, rename=rename)
    harness = Harness(release({"data": Table[int, first]}))
    run(harness, lambda self: self.data.update({n: first([Euros(2)]) for n in range(200)}))
    assert "deploy version 2 first" in problem(harness, last)
    assert "Deploy version 2 first" in problem(
        harness, release({"data": Table[int, third]}, 3, rename=rename)
    )
    for kind in (second, noted):
        deploy(harness, release({"data": Table[int, kind]}, 2, **CENTS))
    deploy(harness, last)
    assert list(read(harness).values()) == 200 * [{"items": [{"price": 200}], "note": "second!"}]


def test_enum_values_and_an_int_that_becomes_a_record_are_converted() -> None:
    before, after = Enum("State", {"A": "open"}), Enum("State", {"A": "active"})  # type: ignore[misc]
    harness = Harness(release({"data": Table[str, int], "state": before | None}, state=before.A))
    run(harness, lambda self: self.data.update(a=3))
    conversions = {
        "a": conversion(after, 2, {"open": "active"}.get),
        "b": conversion(Cents, 2, lambda old: Cents(old)),
    }
    deploy(harness, release({"data": Table[str, Cents], "state": after | None}, 2, state=None, **conversions))
    assert (read(harness), read(harness, "state")) == ({"a": {"price": 3}}, "active")


@pytest.mark.parametrize("container", [dict, Table])
def test_added_attribute_keeps_its_default_when_the_class_changes_it(container: Any) -> None:
    def accounts(*attributes: Any) -> tuple[Any, type[Any]]:
        kind = make_dataclass("Account", [("name", str), *attributes])
        return kind, release({"data": container[int, kind]})

    serial = ("serial", int, field(default_factory=itertools.count(1).__next__))
    account, first = accounts()
    harness = Harness(first)
    run(harness, lambda self: self.data.update({n: account("a") for n in range(100)}))
    deploy(harness, accounts(("limit", int, 10), serial)[1])
    before = read(harness)
    deploy(harness, accounts(("limit", int, 99), ("serial", int, field(default_factory=lambda: -1)))[1])
    assert read(harness) == before and before["99"] == {"name": "a", "limit": 10, "serial": 1}
    harness.rewrite()
    assert read(harness) == before and not rewrites(harness)


@dataclass
class Line:
    count: int


class Order(msgspec.Struct, forbid_unknown_fields=True):
    lines: list[Line]


@dataclass
class NotedLine:
    count: int
    note: str = "default"


class NotedOrder(msgspec.Struct):
    lines: list[NotedLine]
    note: str = "default"


def _increment(self: Any) -> None:
    self.data["a"].lines[0].count += 1


@pytest.mark.parametrize("container", [dict, Table])
@pytest.mark.parametrize(("change", "key", "expected"), [
    (_increment, "a", ["order", (2, "x"), (2, "y")]),
    (lambda self: self.data["a"].lines.reverse(), "a", ["order", (2, "y"), (1, "x")]),
    (lambda self: self.data.update(b=self.data.pop("a")), "b", ["order", (1, "x"), (2, "y")]),
    (lambda self: self.data.update(a=Order([replace(one, count=0) for one in self.data["a"].lines])), "a",
     ["order", (0, "x"), (0, "y")]),
    (lambda self: self.data.update(a=Order([self.data["a"].lines[1], Line(3)])), "a",
     ["order", (2, "y"), (3, "default")]),
    (lambda self: self.data.update(b=Order([Line(3)])), "b", ["default", (3, "default")]),
])  # fmt: skip
def test_rollback_keeps_added_fields_and_attributes(
    container: Any, change: Any, key: str, expected: Any
) -> None:
    old = release({"data": container[str, Order]})
    new = release({"data": container[str, NotedOrder], "extra": Table[str, int], "count": int}, count=0)
    harness = Harness(old)
    deploy(harness, new)
    order = NotedOrder([NotedLine(1, "x"), NotedLine(2, "y")], "order")
    run(harness, lambda self: self.data.update(a=order))
    run(harness, lambda self: self.extra.update(a=1))
    run(harness, lambda self: setattr(self, "count", 5))
    deploy(harness, old)
    assert run(harness, change) is None
    deploy(harness, new)
    found = read(harness)[key]
    assert [found["note"], *(tuple(one.values()) for one in found["lines"])] == expected
    assert (read(harness, "extra"), read(harness, "count")) == ({"a": 1}, 5)


@pytest.mark.parametrize("replaced", [0, 1])
def test_rollback_keeps_added_attributes_in_a_list_that_holds_nan(replaced: int) -> None:
    """NaN differs from itself, which must not make its record look as if it had moved in the list."""
    reading = make_dataclass("Reading", [("value", float)])
    noted_reading = make_dataclass("Reading", [("value", float), ("note", str, "default")])
    old = release({"data": list[reading]})
    new = release({"data": list[noted_reading]})
    harness = Harness(old)
    deploy(harness, new)
    run(harness, lambda self: self.data.extend([noted_reading(nan, "x"), noted_reading(1.0, "y")]))
    deploy(harness, old)

    def replace_one(self: Any) -> None:
        self.data[replaced] = reading(2.0)

    assert run(harness, replace_one) is None
    deploy(harness, new)
    assert [record["note"] for record in read(harness)] == ["x", "y"]


@pytest.mark.parametrize(("old", "new", "reason"), [
    (list[Enum("E", "A")], list[Enum("E", "A B")], "data.item.2 is stored"),
    (list[int], list[int | None], "stored as none"),
    (set[Point], set[make_dataclass("P", [("x", int), ("y", int, 0)], frozen=True)], "data.item.y is stored"),
])  # fmt: skip
def test_rollback_that_could_not_keep_the_data_is_refused(old: Any, new: Any, reason: str) -> None:
    harness = Harness(release({"data": old}))
    deploy(harness, release({"data": new}))
    assert reason in problem(harness, release({"data": old}))


def test_renamed_fields_keep_their_rows_and_their_old_names_can_be_used_again() -> None:
    harness = Harness(release({"data": Table[str, int], "n": int}, n=4))
    run(harness, lambda self: self.data.update(a=1))
    rows = harness.state()["shop.data"]
    renames = {"items": tercet.field(formerly="data"), "total": tercet.field(formerly="n", default=0), "n": 9}
    fields = {"items": Table[str, int], "data": Table[str, int], "total": int, "n": int}
    for extra in ({}, {"more": list[int]}):
        deploy(harness, release(fields | extra, **renames))
        assert [read(harness, name) for name in fields] == [{"a": 1}, {}, 4, 9]
    assert harness.state()["shop.data"] == rows


def test_dict_becomes_a_table_without_a_version_while_it_needs_a_conversion() -> None:
    harness = Harness(release({"data": dict[int, Euros]}))
    run(harness, lambda self: self.data.update({2: Euros(2), 1: Euros(1)}))
    for container in (dict, Table):
        deploy(harness, release({"data": container[int, Cents]}, 2, **CENTS))
    assert read(harness) == {"1": {"price": 100}, "2": {"price": 200}} and "shop" not in harness.state()


@pytest.mark.costly
@pytest.mark.parametrize(("kind", "key"), [
    (int, -1), (str, "a"), (bytes, b"\0"), (tuple[int, str], (1, "a")), (UUID, UUID(int=1)), (date, date.max),
    (Annotated[datetime, msgspec.Meta(tz=False)], datetime(2020, 1, 1)),
    (datetime, datetime(2020, 1, 1, tzinfo=UTC)),
], ids=str)  # fmt: skip
def test_field_changes_between_dict_and_table_without_a_version(kind: Any, key: Any) -> None:
    harness = Harness(release({"data": dict[kind, Euros]}))
    run(harness, lambda self: self.data.update({key: Euros(1)}))
    for container, group in ((Table, "shop.data"), (dict, "shop"), (Table, "shop.data")):
        deploy(harness, release({"data": container[kind, Euros]}))
        assert run(harness, lambda self: dict(self.data) == {key: Euros(1)}) is True
        assert list(harness.state()) == [group]


def test_table_becomes_a_dict_with_its_conversions_but_only_if_it_fits() -> None:
    harness = Harness(release({"data": Table[int, Euros]}), writes_max=2000)
    for first in range(0, 500, 50):
        run(harness, lambda self, first=first: self.data.update({first + n: Euros(1) for n in range(50)}))
    before, as_dict = harness.state(), release({"data": dict[int, Cents]}, 2, **CENTS)
    assert "keep it a tercet.Table" in harness.deploy(as_dict) and harness.state() == before
    harness.deploy(release({"data": Table[int, Euros]}))
    run(harness, lambda self: self.data.clear() or self.data.update({1: Euros(1)}))
    deploy(harness, as_dict)
    assert read(harness) == {"1": {"price": 100}}


@pytest.mark.parametrize("delay", [0, 100])
def test_timer_gets_converted_arguments_before_and_after_the_rewrite(delay: int) -> None:
    def with_timer(kind: Any, version: int, **members: Any) -> type[Any]:
        def pay(self: Any, amount: Any) -> None:
            self.data.append(amount.price)

        pay.__annotations__ = {"amount": kind}
        return release({"data": list[int]}, version, pay=tercet.command(pay), **members)

    harness = Harness(with_timer(Euros, 1))
    run(harness, lambda self: self.set_timer("a", 1 + delay, self.pay, Euros(1)))
    run(harness, lambda self: self.set_timer("b", 1 + delay, self.pay, amount=Euros(2)))
    harness.time += 1
    deploy(harness, with_timer(Cents, 2, **CENTS))
    harness.rewrite()
    deploy(harness, with_timer(Cents, 2))
    harness.time += delay
    assert sorted(read(harness)) == [100, 200]


@pytest.mark.parametrize(("members", "text"), [
    ({"f": conversion(Cents, 3, to_cents)}, "to_version=3, but the class has version 2"),
    ({"f": conversion(int, 2, to_cents)}, "cannot convert <class 'int'>"),
    ({"f": tercet.convert(Cents, to_version=2)(lambda old: old)}, "write @staticmethod"),
    ({**CENTS, "f": conversion(Cents, 2, to_cents)}, "both convert Cents"),
    ({"__annotations__": {"a": list[msgspec.defstruct("S", [], omit_defaults=True)]}}, "omit_defaults"),
])  # fmt: skip
def test_invalid_declaration_is_rejected_with_the_class(members: dict[str, Any], text: str) -> None:
    with pytest.raises(TypeError, match=text):
        release({}, 2, **members)


def _payments(amount: Any, version: int, **members: Any) -> tuple[Any, type[Any]]:
    paid = make_dataclass("Paid", [("amount", amount)])

    def pay(self: Any, price: int) -> None:
        self.emit(paid(amount(price)))

    return paid, release({}, version, pay=tercet.command(pay), **members)


@pytest.mark.parametrize(("function", "error"), [
    (lambda old: {"cents": 100 // old["euros"]}, "ZeroDivision"),
    (lambda old: {"cents": 100 * old["euros"] or "nothing"}, "Expected `int`"),
])  # fmt: skip
def test_subscriber_gets_converted_events_and_an_error_for_one_that_fails(function: Any, error: str) -> None:
    old, new = (make_dataclass("Amount", [(name, int)]) for name in ("euros", "cents"))
    _, first = _payments(old, 1)
    paid, broken = _payments(new, 2, f=conversion(new, 2, function))
    _, corrected = _payments(new, 2, f=conversion(new, 2, lambda old: {"cents": 0}))

    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect(timeout=20) as db:
            for price in (1, 0):
                await db.call("shop.pay", price)
            await world.deploy(broken)
            await db.call("shop.pay", 7)
            events = db.subscribe("shop", paid, since=0)
            assert await anext(events) == (1, paid(new(100)))
            with pytest.raises(tercet.Rejected, match=f"event 2 of shop cannot be converted.*{error}"):
                await anext(events)
            await world.deploy(corrected)
            await trio.sleep(5)
            assert [await anext(events) for _ in range(2)] == [(2, paid(new(0))), (3, paid(new(7)))]

    world_for_broken_class(1, first).run(test)


@pytest.mark.costly
def test_only_health_fails_on_each_member_while_no_class_can_serve() -> None:
    working, broken = release({}), release({}, 2, upgrade=lambda *_: 1 / 0)
    failed = (
        "STATE MACHINE UNAVAILABLE: shop: its activation has failed: deploy a corrected class or the "
        "previous one; the log has the error"
    )

    async def test(world: tercet.SimulatedWorld) -> None:
        for machine, expected in ((broken, failed), (working, "")):
            await trio.sleep(3)
            with pytest.raises(tercet.Rejected) if expected else nullcontext():
                await world.deploy(machine)
            await trio.sleep(15)
            for name, member in world._cluster.members.items():
                checks, own = (
                    HealthChecks(member.replica, None, member.notices),
                    world._cluster.sim.world_for(name),
                )
                assert await checks.health(own, serializable=False, exclude=[]) == expected
                assert await checks.health(own, serializable=False, exclude=["MACHINES"]) == ""
                for endpoint, names in CHECKS.items():
                    assert not any([await checks.run(own, endpoint, name) for name in names])

    world_for_broken_class(3, working).run(test)


def test_import_beyond_the_quota_keeps_the_state_also_in_a_nearly_empty_database() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect(timeout=20) as db:
            await db.call("shop.pay", 1)
            request = ManageRequest(
                kind="IMPORT", id=1, machine="shop", replace=True, size=3 << 30,
                schema=next(iter(world._cluster.replicas["n1"].machine.custom.groups[SCHEMAS].values())),
            )  # fmt: skip
            with pytest.raises(tercet.Rejected, match="exceed the free database space"):
                await db._rpc.call("/tercetpb.Machines/Manage", request, bytes)
            assert (await anext(db.subscribe("shop", paid, since=0)))[0] == 1

    paid, shop = _payments(make_dataclass("Amount", [("euros", int)]), 1)
    tercet.SimulatedWorld(1, members=1, machines=[shop]).run(test)


@pytest.mark.costly
def test_failed_upgrade_is_retried_after_it_has_failed_on_a_majority() -> None:
    divisors = [0]
    first, second = release({}), release({}, 2, upgrade=lambda *_: 1 / divisors[0] and None)

    async def test(world: tercet.SimulatedWorld) -> None:
        await trio.sleep(3)
        with pytest.raises(tercet.Rejected, match="ZeroDivisionError"):
            await world.deploy(second)
        await trio.sleep(8)
        nodes = world._cluster.replicas
        nodes[world.leader].transfer_leadership(0)
        await trio.sleep(3)
        divisors[0] = 1
        await trio.sleep(25)
        assert stored_schemas(nodes["n1"].machine.custom.groups)["shop"].version == 2

    world_for_broken_class(2, first).run(test)


def test_item_whose_conversion_fails_is_reported_without_a_nested_error() -> None:
    harness = filled(1)
    failing = conversion(Cents, 2, lambda old: old["cost"])
    deploy(harness, release({"data": Table[int, Cents]}, 2, to_cents=failing))

    def error_of_read(self: Any) -> str:
        with pytest.raises(TypeError) as raised:
            self.data[0]
        return str(raised.value)

    assert run(harness, error_of_read) == (
        "the stored item Shop.data[0] cannot be read: "
        "the conversion to_cents to version 2 raised KeyError: 'cost'"
    )
