"""A state machine that every build can run, with each kind of stored row. The stored backups depend on it.

As a program, this is an application with an embedded member. Its arguments are the member's flags.
"""

import signal
import sys
from dataclasses import dataclass
from datetime import UTC, date, datetime
from typing import Any
from uuid import UUID

import trio

import tercet

CENTURY_SECONDS = 3.2e9
KEY_OF_ALL_TYPES = (
    True,
    -7,
    1.5,
    "a\0",
    b"\xff",
    UUID(int=1),
    date(2020, 1, 2),
    datetime(2020, 1, 2, tzinfo=UTC),
)


@dataclass
class Sold:
    item: str
    number: int


class Shop(tercet.StateMachine):
    events = (Sold,)

    count: int = 0
    sales: tercet.Table[str, Sold]
    notes: tercet.Table[tuple[bool, int, float, str, bytes, UUID, date, datetime], str]

    @tercet.command
    def sell(self, item: str) -> int:
        self.count += 1
        self.sales[item] = Sold(item, self.count)
        self.emit(Sold(item, self.count))
        return self.count

    @tercet.command
    def sell_later(self, item: str, seconds: float) -> None:
        self.set_timer(item, seconds, self.sell, item)

    @tercet.command
    def swap_note(self, text: str) -> str:
        previous = self.notes.get(KEY_OF_ALL_TYPES, "")
        self.notes[KEY_OF_ALL_TYPES] = text
        return previous

    @tercet.query
    def numbers(self) -> dict[str, int]:
        return {item: sale.number for item, sale in self.sales.items()}


async def main(arguments: list[str]) -> None:
    names = (flag.removeprefix("--").replace("-", "_") for flag in arguments[::2])
    options: dict[str, Any] = dict(zip(names, arguments[1::2], strict=True))
    peers = dict(peer.split("=") for peer in options.pop("peers").split(","))
    with trio.open_signal_receiver(signal.SIGTERM) as signals:
        async with tercet.member(peers=peers, machines=[Shop], log_outputs="stderr", **options) as db:
            await db.call(Shop.swap_note, options["name"])
            await anext(signals)


if __name__ == "__main__":
    trio.run(main, sys.argv[1:])
