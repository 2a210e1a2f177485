"""An older caller's value gets the checks of a command, also if remote methods pass it on."""

from dataclasses import dataclass, replace
from types import SimpleNamespace
from typing import Any

import pytest

import tercet
from tercet.net.statemachine.classes.definition import versions_of
from tercet.net.statemachine.classes.value_versions import Version, conversion_problem

from tests.support.net.client.remote import LIBRARIES, Site, on_library, on_site


def release(version: int) -> Any:
    @dataclass
    class Flag:
        is_on: bool
        if version == 2:
            only_users: list[str] | None = None

    @dataclass
    class Order:
        price: int  # euros in version 1, and cents in version 2

    class Shop(tercet.StateMachine, version=version):
        flags: tercet.Table[str, Flag]
        orders: list[Order]

        if version == 2:

            @tercet.convert(Order, to_version=2)
            @staticmethod
            def to_cents(old: Any) -> Any:
                return {"price": old["price"] * 100}

        @tercet.command
        def put(self, key: str, flag: Flag) -> None:
            self.flags[key] = flag

        @tercet.query
        def get(self, key: str) -> Flag:
            return self.flags[key]

    @dataclass
    class Desk:
        db: Any

        @tercet.remote
        async def put(self, key: str, flag: Flag, hops: int = 0, user: str = "") -> None:
            if user:
                flag = replace(flag, only_users=[user])
            if hops:
                await self.db.at("desk").call(Desk.put, key, flag, hops - 1)
            else:
                await self.db.call(Shop.put, key, replace(flag), held=tercet.UNFENCED)

        @tercet.remote
        async def price(self, orders: list[Order]) -> int:
            return orders[0].price

    return SimpleNamespace(Flag=Flag, Order=Order, Shop=Shop, Desk=Desk)


OLD = release(1)
NEW = release(2)


@pytest.mark.parametrize("library", LIBRARIES[:2])
def test_command_of_a_method_does_not_erase_what_its_caller_lacks(library: str) -> None:
    async def main() -> None:
        async with tercet.connect() as db, db.serve(NEW.Desk(db), "desk"):
            desk = db.at("desk")
            await desk.call(OLD.Desk.put, "beta", OLD.Flag(True))
            await desk.call(NEW.Desk.put, "beta", NEW.Flag(True, ["ann"]))
            for hops in (0, 1):
                with pytest.raises(tercet.RemoteError, match="would erase the attribute only_users"):
                    await desk.call(OLD.Desk.put, "beta", OLD.Flag(False), hops)
            assert await db.call(NEW.Shop.get, "beta") == NEW.Flag(True, ["ann"])
            await desk.call(OLD.Desk.put, "beta", OLD.Flag(False), user="bob")
            assert await db.call(NEW.Shop.get, "beta") == NEW.Flag(False, ["bob"])
            await desk.call(NEW.Desk.put, "beta", NEW.Flag(True))
            assert await db.call(NEW.Shop.get, "beta") == NEW.Flag(True)

    async def test(world: tercet.SimulatedWorld) -> None:
        await world.wait_for_leader()
        await world.host("app").run(on_library(library, main))

    tercet.SimulatedWorld(1, members=1, machines=[NEW.Shop]).run(test)


@on_site("trio")
async def test_call_does_not_cross_a_conversion(site: Site) -> None:
    async with site.callee.serve(OLD.Desk(None), "old"), site.callee.serve(NEW.Desk(None), "new"):
        assert await site.caller.at("new").call(release(2).Desk.price, [{"price": 5}]) == 5
        for key, caller in (("new", OLD), ("old", NEW)):
            with pytest.raises(tercet.Unavailable, match="version 2 of shop converts a class"):
                await site.caller.at(key).call(caller.Desk.price, [caller.Order(5)])


@pytest.mark.parametrize(("one", "other", "is_safe"), [
    (Version(1, 0), Version(2, 0), True),
    (Version(2, 2), Version(3, 0), True),
    (Version(2, 2), Version(3, 3), False),
    (None, Version(2, 0), True),
    (None, Version(2, 2), False),
])  # fmt: skip
def test_versions_fit_unless_a_conversion_may_lie_between(one: Any, other: Version, is_safe: bool) -> None:
    sides = [{} if one is None else {"shop": one}, {"shop": other}]
    assert [not conversion_problem(*sides), not conversion_problem(*reversed(sides))] == [is_safe] * 2


@dataclass
class Price:
    cents: int


class Catalog(tercet.StateMachine, version=3):
    offers: "list[Offer]"


@dataclass
class Offer:
    price: Price


def test_state_machine_that_names_a_later_class_counts_before_its_first_use() -> None:
    assert versions_of([Price]) == {"catalog": Version(3, 0)}
    assert versions_of([type("Discount", (Price,), {})]) == {"catalog": Version(3, 0)}
