"""The state machine of the loads."""

from __future__ import annotations

from dataclasses import dataclass

import tercet


@dataclass
class Item:
    name: str
    stock: int


@dataclass
class Sold:
    number: int


class Shop(tercet.StateMachine):
    items: tercet.Table[int, Item]
    jobs: tercet.JobTable[int, str]
    later: tercet.JobTable[int, str]
    events = (Sold,)

    @tercet.command
    def stock(self, start: int, stop: int, stock: int) -> None:
        for number in range(start, stop):
            self.items[number] = Item(f"item {number}", stock)

    @tercet.query
    def first_items(self, count: int) -> list[Item]:
        return list(self.items.values(stop=count))

    @tercet.command
    def sell(self, start: int, stop: int) -> None:
        for number in range(start, stop):
            self.emit(Sold(number))

    @tercet.command
    def submit(self, start: int, stop: int) -> None:
        for number in range(start, stop):
            self.jobs.add(number, "parcel")

    @tercet.query
    def has_jobs(self) -> bool:
        return bool(self.jobs)

    @tercet.command
    def schedule(self, start: int, stop: int) -> None:
        for number in range(start, stop):
            self.later.discard(number)
            self.later.add(number, "parcel", delay=86400)


def steps(count: int, step: int = 250) -> list[tuple[int, int]]:
    """Divide ``count`` rows into the start and stop of commands that stay within their time limit."""
    return [(start, min(start + step, count)) for start in range(0, count, step)]
