"""A state machine with large tables, large values and typed errors, and a served class, for the console."""

from __future__ import annotations

import enum
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, Literal

import trio

import tercet

ORDERS_FLAGS = ["--machine", f"{__file__}:Orders"]


class OutOfStock(tercet.Rejected):
    def __init__(self, item: str, missing: int) -> None:
        super().__init__(f"{item} is sold out.")
        self.item = item
        self.missing = missing


class Size(enum.Enum):
    SMALL = "1"
    LARGE = "2"


@dataclass
class Address:
    city: str
    floor: int = 0


class Orders(tercet.StateMachine):
    orders: tercet.Table[str, Any]
    lines: tercet.Table[tuple[int, bytes], int]
    sites: tercet.Table[str, None]
    parcels: tercet.JobTable[str, str]
    terms: str = ""
    total: int = 0

    @tercet.command
    def add(self, amount: int = 1) -> int:
        """Add to the total.

        Return the <b>new</b> total.
        """
        self.total += amount
        return self.total

    @tercet.command
    def buy(self, item: str, count: int) -> None:
        self.total += 1
        raise OutOfStock(item, count)

    @tercet.command
    def fill(self, first: int, count: int) -> None:
        for number in range(first, first + count):
            self.orders[f"order-{number}"] = {"number": number}

    @tercet.command
    def add_sites(self, count: int) -> None:
        for number in range(count):
            self.sites[f"site-{number}"] = None

    @tercet.command
    def store(self, key: str, value: Any) -> None:
        self.orders[key] = value

    @tercet.command
    def add_line(self, order: int, tag: bytes) -> None:
        self.lines[order, tag] = order

    @tercet.command
    def set_terms(self, text: str) -> None:
        self.terms = text

    @tercet.command
    def ship(self, keys: list[str], text: str, group: str = "") -> None:
        for key in keys:
            self.parcels.add(key, text, group=group, delay=3600)

    @tercet.query
    def get_total(self) -> int:
        return self.total

    @tercet.query
    def divide(self, by: int) -> float:
        return self.total / by

    @tercet.query
    def echo(
        self,
        text: str,
        number: int = 0,
        data: bytes = b"",
        note: str | None = "none",
        size: Size = Size.SMALL,
        grade: Literal["7", "8"] = "7",
        price: Decimal = Decimal(0),
        address: Address | None = None,
    ) -> str:
        return repr((text, number, data, note, size.name, grade, price, address))


class Room:
    @tercet.remote
    async def listen(self) -> None:
        await trio.sleep_forever()


class Vault:
    @tercet.remote
    async def guard(self) -> None:
        await trio.sleep_forever()
