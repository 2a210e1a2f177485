"""A state machine with timers and events, and its typed caller: ``running_calls.py NODE ENDPOINT...``.

The caller also subscribes, and exits with an error if a result or an event is wrong.
The released build runs this file too, so it imports nothing from the tests.
"""

from __future__ import annotations

import logging
import sys
from contextlib import suppress
from dataclasses import dataclass
from enum import IntEnum
from itertools import count

import trio

import tercet

#: The timers outlast any run of a test, so some are always pending.
TIMER_COUNT = 600
TIMER_INTERVAL_SECONDS = 3
_PAUSE_SECONDS = 0.25


class Currency(IntEnum):
    EUR = 1
    USD = 2


@dataclass
class Amount:
    cents: int
    currency: Currency


@dataclass
class Posted:
    number: int
    node: str
    amount: Amount


class Ledger(tercet.StateMachine):
    events = (Posted,)

    posted: dict[str, int]
    fired: list[tuple[int, int]]  # the index and the cents of each timer

    @tercet.command
    def post(self, node: str, amount: Amount) -> Posted:
        self.posted[node] = self.posted.get(node, 0) + 1
        event = Posted(sum(self.posted.values()), node, amount)
        self.emit(event)
        return event

    @tercet.command
    def schedule(self) -> None:
        for index in range(TIMER_COUNT):
            amount = Amount(-index, Currency.USD)
            self.set_timer(str(index), index * TIMER_INTERVAL_SECONDS, self.fire, index, amount)

    @tercet.command
    def fire(self, index: int, amount: Amount) -> None:
        self.fired.append((index, amount.cents))

    @tercet.query
    def posted_by_node(self) -> dict[str, int]:
        return self.posted

    @tercet.query
    def fired_timers(self) -> list[tuple[int, int]]:
        return self.fired


async def post(db: tercet.Client, node: str, index: int, *, is_by_name: bool) -> Posted:
    """Make the call ``index`` of a node, or repeat it."""
    amount = Amount(index, Currency.USD)
    key = f"{node} {index}"
    while True:
        with suppress(tercet.Unavailable, tercet.OutcomeUnknown):
            if is_by_name:
                return await db.call(Ledger.post, node=node, amount=amount, idempotency_key=key)
            return await db.call(Ledger.post, node, amount, idempotency_key=key)
        await trio.sleep(_PAUSE_SECONDS)


async def call_and_subscribe(node: str, *endpoints: str) -> None:
    async with tercet.connect(endpoints, timeout=30) as db:
        events = db.subscribe(Ledger, Posted, since=0)
        seen = 0
        for index in count():
            result = await post(db, node, index, is_by_name=index % 2 == 1)
            assert (result.node, result.amount) == (node, Amount(index, Currency.USD)), result
            assert result.number > seen, result
            while seen < result.number:
                seen += 1
                number, event = await anext(events)
                assert number == event.number == seen, (number, event, seen)
            assert event == result, (event, result)
            await trio.sleep(_PAUSE_SECONDS)


if __name__ == "__main__":
    logging.disable(logging.CRITICAL)
    trio.run(call_and_subscribe, *sys.argv[1:])
