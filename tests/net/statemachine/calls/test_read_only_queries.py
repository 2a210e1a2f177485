"""A query that writes raises ``TypeError``, on a member and in a unit test."""

from __future__ import annotations

from abc import ABCMeta
from collections.abc import Callable
from copy import deepcopy
from operator import delitem, iadd, setitem
from typing import Any

import pytest

import tercet

from tests.support.net.statemachine.harness import Harness


def change_a_copy(shop: Any) -> list[int]:
    orders = deepcopy(shop.orders)
    orders[2] = []
    return list(orders)


WRITES: dict[str, tuple[Callable[[Any], object], str]] = {
    "command": (lambda shop: shop.fill(), "cannot call self.fill()"),
    "field": (lambda shop: setattr(shop, "visits", 5), "cannot assign self.visits"),
    "same value": (lambda shop: setattr(shop, "visits", shop.visits), "cannot assign self.visits"),
    "+=": (lambda shop: setattr(shop, "log", iadd(shop.log, [1])), "cannot assign self.log"),
    "no field": (lambda shop: setattr(shop, "scratch", 1), "cannot assign self.scratch"),
    "del field": (lambda shop: delattr(shop, "visits"), "Shop.visits cannot be deleted"),
    "table": (lambda shop: setattr(shop, "orders", {}), "cannot assign self.orders"),
    "row": (lambda shop: setitem(shop.orders, 2, []), "cannot change Shop.orders"),
    "del row": (lambda shop: delitem(shop.orders, 1), "cannot change Shop.orders"),
    "pop": (lambda shop: shop.orders.pop(9, None), "cannot change Shop.orders"),
    "popitem": (lambda shop: shop.empty.popitem(), "cannot change Shop.empty"),
    "update": (lambda shop: shop.orders.update({}), "cannot change Shop.orders"),
    "clear": (lambda shop: shop.orders.clear(), "cannot change Shop.orders"),
    "job value": (lambda shop: setitem(shop.parcels, 1, []), "cannot change Shop.parcels:"),
    "add job": (lambda shop: shop.parcels.add(2, []), "cannot change the job table parcels"),
    "del job": (lambda shop: delitem(shop.parcels, 1), "cannot change the job table parcels"),
    "discard": (lambda shop: shop.parcels.discard(1), "cannot change the job table parcels"),
    "pause": (lambda shop: shop.parcels.pause(), "cannot change the job table parcels"),
    "inner query": (lambda shop: shop.look("field"), "cannot assign self.visits"),
}
READS: dict[str, tuple[Callable[[Any], Any], object]] = {
    "sort": (lambda shop: shop.log.sort() or shop.log, [1, 2]),
    "dict item": (lambda shop: shop.prices.update(tea=1) or shop.prices, {"tea": 1}),
    "redact": (lambda shop: shop.orders[1].clear() or shop.orders[1], []),
    "redact job": (lambda shop: shop.parcels[1].clear() or shop.parcels.status(1).state, "ready"),
    "setdefault": (lambda shop: [shop.orders.setdefault(key, []) for key in (1, 2)], [[7], []]),
    "setdefault only reads": (lambda shop: shop.orders.setdefault(2) or list(shop.orders), [1]),
    "copy": (change_a_copy, [1, 2]),
    "whole table": (lambda shop: shop.empty, {}),
    "class": (lambda shop: [isinstance(shop, Shop), type(shop).__name__], [True, "Shop"]),
}


class Shop(tercet.StateMachine):
    visits: int = 0
    log: list[int]
    prices: dict[str, int]
    orders: tercet.Table[int, list[int]]
    empty: tercet.Table[int, int]
    parcels: tercet.JobTable[int, list[int]]

    @tercet.command
    def fill(self) -> None:
        self.log = [2, 1]
        self.orders[1] = [7]
        self.parcels.add(1, [7])

    @tercet.query
    def look(self, name: str) -> Any:
        action, _ = (WRITES | READS)[name]
        return action(self)

    @tercet.command
    def look_in_command(self, name: str) -> None:
        self.look(name)


def filled() -> tuple[Harness, Shop]:
    member = Harness(Shop)
    member.call("fill")
    shop = Shop()
    shop.fill()
    return member, shop


@pytest.mark.parametrize("name", WRITES)
def test_query_that_writes_fails(name: str) -> None:
    _, message = WRITES[name]
    member, shop = filled()
    assert message in member.call("look", name).message
    with pytest.raises(TypeError) as raised:
        shop.look(name)
    assert message in str(raised.value)


@pytest.mark.parametrize("name", READS)
def test_query_may_change_its_own_copies(name: str) -> None:
    _, expected = READS[name]
    member, shop = filled()
    before = member.state()
    assert member.call("look", name) == shop.look(name) == expected
    assert member.state() == before
    assert (shop.log, shop.prices, dict(shop.orders), shop.parcels[1]) == ([2, 1], {}, {1: [7]}, [7])


def test_query_that_a_command_calls_is_part_of_that_command() -> None:
    shop = Shop()
    shop.look_in_command("field")
    assert shop.visits == 5


def test_query_runs_no_hook_for_a_new_class() -> None:
    hooks = []

    class Registering(type(tercet.StateMachine), ABCMeta):  # type: ignore[misc]
        def __init__(cls, *args: Any) -> None:
            hooks.append("metaclass")

    class Plugin(tercet.StateMachine, metaclass=Registering):
        def __init_subclass__(cls) -> None:
            hooks.append("subclass")

        @tercet.query
        def name(self) -> str:
            return self.machine_name

    assert Plugin().name() == "plugin"
    assert hooks == ["metaclass"]
