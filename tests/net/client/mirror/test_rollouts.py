"""Mirrors whose class differs from the active one."""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import Enum
from typing import Any

import msgspec
import pytest
import trio

import tercet


class Price(msgspec.Struct, forbid_unknown_fields=True):
    amount: float


@dataclass
class NotedPrice:
    amount: float
    note: str = "none"


@dataclass
class OtherDefault:
    amount: float
    note: str = "other"


class Shop(tercet.StateMachine):
    prices: tercet.Table[str, Price]

    @tercet.command
    def put(self, name: str, euros: float) -> None:
        self.prices[name] = Price(euros)


class Renamed(tercet.StateMachine, name="shop"):
    offers: tercet.Table[str, NotedPrice] = tercet.field(formerly="prices")

    @tercet.command
    def put(self, name: str, euros: float) -> None:
        self.offers[name] = NotedPrice(euros, "new")


class NeverDeployed(tercet.StateMachine, name="shop"):
    offers: tercet.Table[str, OtherDefault] = tercet.field(formerly="prices")


class InCents(tercet.StateMachine, name="shop", version=2):
    prices: tercet.Table[str, Price]

    @tercet.convert(Price, to_version=2)
    @staticmethod
    def to_cents(old: dict[str, Any]) -> dict[str, Any]:
        return {"amount": old["amount"] * 100}


class WithoutTheConversion(tercet.StateMachine, name="shop", version=2):
    prices: tercet.Table[str, Price]


class OtherType(tercet.StateMachine, name="shop"):
    prices: tercet.Table[int, Price]


def on_one_member(machine):
    return tercet.simulate(members=1, machines=[machine], faults="none", seeds=1)


@on_one_member(Shop)
async def test_added_attribute_and_renamed_table_stop_no_mirror(world):
    async with tercet.connect() as db:
        await db.call(Shop.put, "tea", 1.5)
        async with db.mirror(Shop.prices) as older, db.mirror(Renamed.offers) as newer:
            assert newer.current() == {"tea": NotedPrice(1.5)}
            iterators = [older.changes(), newer.changes()]
            for changes in iterators:
                await anext(changes)
            await world.deploy(Renamed)
            await trio.sleep(5)  # the cluster rewrites the row, which is no change
            await db.call(Renamed.put, "jam", 2.0)
            assert await older.latest() == {"jam": Price(2), "tea": Price(1.5)}
            assert await newer.latest() == {"jam": NotedPrice(2, "new"), "tea": NotedPrice(1.5)}
            assert [(await anext(changes))[1] for changes in iterators] == [["jam"], ["jam"]]
            assert older.current()._codec.value._stored_forms == {}  # or each read would leak its record


class Noted(tercet.StateMachine, name="shop"):
    prices: tercet.Table[str, NotedPrice]

    @tercet.command
    def put(self, name: str, euros: float) -> None:
        self.prices[name] = NotedPrice(euros, "new")


@on_one_member(Noted)
async def test_attribute_that_the_table_has_always_had_stops_no_mirror(world):
    async with tercet.connect() as db:
        await db.call(Noted.put, "tea", 1.5)
        async with db.mirror(Shop.prices) as prices:
            assert prices.current() == {"tea": Price(1.5)}


@pytest.mark.costly
@on_one_member(Shop)
async def test_default_of_the_deployed_class_is_a_change(world):
    async with tercet.connect() as db:
        await db.call(Shop.put, "tea", 1.5)
        async with db.mirror(NeverDeployed.offers) as offers:
            changes = offers.changes()
            assert (await anext(changes))[0] == {"tea": OtherDefault(1.5, "other")}
            await world.deploy(Renamed)
            assert await anext(changes) == ({"tea": OtherDefault(1.5, "none")}, ["tea"])


@pytest.mark.costly
@on_one_member(Shop)
async def test_no_mirror_crosses_a_conversion(world):
    async with tercet.connect(timeout=2) as db:
        await db.call(Shop.put, "tea", 1.5)
        with pytest.raises(tercet.Unavailable, match="has version 2, but version 1 is active"):
            await db.mirror(InCents.prices).__aenter__()
        async with db.mirror(Shop.prices, max_age=1) as older:
            await world.deploy(InCents)
            async with db.mirror(InCents.prices) as newer:
                assert newer.current() == {"tea": Price(150)}
            for machine in (InCents, WithoutTheConversion):
                await world.deploy(machine)
                await trio.sleep(3)
                with pytest.raises(tercet.Unavailable, match="version 2 converts its values"):
                    older.current()
            assert older.current(math.inf) == {"tea": Price(1.5)}


@pytest.mark.costly
@on_one_member(Shop)
async def test_other_key_type_is_not_misread(world):
    async with tercet.connect(timeout=2) as db:
        with pytest.raises(tercet.Unavailable, match="is str for the sender, but int key"):
            await db.mirror(OtherType.prices).__aenter__()


Color = Enum("Color", {"RED": "red"})
MoreColor = Enum("Color", {"RED": "red", "BLUE": "blue"})


class Paints(tercet.StateMachine):
    mixes: tercet.Table[Color, Color]


class MorePaints(tercet.StateMachine, name="paints"):
    mixes: tercet.Table[MoreColor, MoreColor]

    @tercet.command
    def put(self, key: MoreColor, value: MoreColor) -> None:
        self.mixes[key] = value


@pytest.mark.costly
@on_one_member(MorePaints)
async def test_unknown_enum_member_stops_only_the_reads_that_meet_it(world):
    async with tercet.connect() as db, db.mirror(Paints.mixes) as mixes:
        await db.call(MorePaints.put, MoreColor.RED, MoreColor.RED)
        await db.call(MorePaints.put, MoreColor.BLUE, MoreColor.RED)
        state = await mixes.latest()
        assert state[Color.RED] is Color.RED
        with pytest.raises(tercet.Unavailable, match="cannot read paints"):
            list(state)
        await db.call(MorePaints.put, MoreColor.RED, MoreColor.BLUE)
        state = await mixes.latest()
        for read in (lambda: state.get(Color.RED), lambda: list(state.values())):
            with pytest.raises(tercet.Unavailable, match="blue"):
                read()
