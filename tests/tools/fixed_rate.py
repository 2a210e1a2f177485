"""An open-loop load for real members: calls start at a fixed rate, whether or not earlier ones have ended.

Latency counts from a call's scheduled time, which avoids coordinated omission. A call is *good* if it
succeeds within ``GOOD_SECONDS``, and *goodput* is the rate of good calls.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from typing import Final

import trio

import tercet

from .bench.counter import Counter

GOOD_SECONDS: Final = 1.0
#: A load counts as served while this share of its calls is good.
GOOD_SHARE: Final = 0.95
#: The wait for the calls of a second after it has ended. It exceeds the client's default timeout.
TIMEOUT_SECONDS: Final = 6.0


@dataclass
class Second:
    """The results of the calls that were scheduled in one second. Times are in seconds."""

    number: int  # since the start of the load
    succeeded: int = 0
    good: int = 0
    latency_max: float = 0.0  # of those that have succeeded
    first_success_at: float = inf  # since the start of the load


async def offer_load(
    call: Callable[[int], Awaitable[object]],
    rate: int,
    seconds: Iterable[int],
    report: Callable[[Second], None],
) -> None:
    """Start ``rate`` calls in each of the ``seconds`` from now, and return when all have ended.

    Args:
        call: Takes a serial number. A ``TercetError`` counts as a failure, and any other error ends the load.
        report: Receives each second when its last call has ended, so not always in order.
    """
    start = trio.current_time()

    async def run_call(number: int, second: Second) -> None:
        with suppress(tercet.TercetError):
            await call(number)
            elapsed = trio.current_time() - start
            latency = elapsed - number / rate
            second.succeeded += 1
            if latency <= GOOD_SECONDS:
                second.good += 1
            second.latency_max = max(second.latency_max, latency)
            second.first_success_at = min(second.first_success_at, elapsed)

    async def run_second(second: Second) -> None:
        async with trio.open_nursery() as calls:
            calls.cancel_scope.deadline = start + second.number + 1 + TIMEOUT_SECONDS
            for number in range(second.number * rate, (second.number + 1) * rate):
                scheduled_at = start + number / rate
                # Yielding when late would let a busy client lower the rate.
                if trio.current_time() < scheduled_at:
                    await trio.sleep_until(scheduled_at)
                calls.start_soon(run_call, number, second)
        report(second)

    async with trio.open_nursery() as nursery:
        for number in seconds:
            await trio.sleep_until(start + number)
            nursery.start_soon(run_second, Second(number))


async def make_call(db: tercet.Client, kind: str, key: str) -> None:
    """Make one call of a kind. A transaction increments ``key``, and all hot ones increment the same key."""

    async def increment(txn: tercet.Transaction) -> None:
        counter = "hot" if kind == "hot-transaction" else key
        txn.put(counter, str(int(await txn.get(counter) or "0") + 1))

    if kind == "put":
        await db.put(key, "value")
    elif kind == "command":
        await db.call(Counter.add_for, key)
    elif kind == "query":
        await db.call(Counter.read_for, key)
    else:
        await db.transaction(increment)
