"""A state machine with fields of many types, timers and events, for the tests of inspection."""

import json
from dataclasses import dataclass

import tercet


@dataclass
class Order:
    item: str
    count: int


@dataclass
class Ordered:
    user: str


class Shop(tercet.StateMachine):
    total: int = 0
    note: str = "open"
    logo: bytes = b"\x00\xff"
    ratio: float = float("nan")
    orders: tercet.Table[tuple[str, int], Order]

    @tercet.command
    def order(self, user: str, item: str, count: int, seconds: float) -> None:
        if count < 1:
            raise tercet.Rejected("order at least 1")
        number = len(self.orders) + 1
        self.orders[user, number] = Order(item, count)
        self.total += count
        self.set_timer(f"expire/{user}", seconds, self.expire, user, number)
        self.emit(Ordered(user))

    @tercet.command
    def expire(self, user: str, number: int) -> None:
        del self.orders[user, number]

    @tercet.query
    def sold(self) -> int:
        return self.total


FLAGS = ("--machine", f"{__file__}:Shop")


def order_request(*arguments: object) -> dict[str, str]:
    """Return the body for ``/v3/machine/call``."""
    return {"machine": "shop", "method": "order", "arguments": json.dumps(arguments)}
