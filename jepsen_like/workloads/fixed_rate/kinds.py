"""The kinds of load: one operation of each, written with the public client, and its arrival rate."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Final, NamedTuple

import trio

from tercet.core.errors import TercetError
from tercet.net.client.client import Client
from tercet.net.client.keys.transaction import Transaction
from tercet.net.config.member_config import SharedLimits
from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.declare import command, query
from tercet.net.world import Clock

#: The delay between members, in each direction. It makes a commit slow enough for a cheap load to outpace it.
PEER_LATENCY_MS: Final = 30
_COMMITS_PER_SECOND: Final = 1000 / (2 * PEER_LATENCY_MS)  # if each waits for the previous one
#: Code that handles one operation per commit falls behind at these two rates.
_CALL_RATE: Final = 1.8 * _COMMITS_PER_SECOND
_RECIPE_RATE: Final = 1.2 * _COMMITS_PER_SECOND  # for operations that make several requests
#: Operations that exclude each other get 40% of their limit. On a follower, they need 4 and 6 round trips.
_HOT_KEY_RATE: Final = 0.4 * _COMMITS_PER_SECOND / 4
_HOT_LOCK_RATE: Final = 0.4 * _COMMITS_PER_SECOND / 6
_WORKERS: Final = 50  # a job occupies its worker for up to 20 round trips, so about half of them are busy
_TIMER_SECONDS: Final = 0.2
_RETRY_SECONDS: Final = 0.5
#: These knobs limit the work per round trip. With their small values, no healthy cluster reaches the rates.
THROUGHPUT_KNOBS: Final = (
    "backlog.unsaved_bytes_max",
    "calls.requests_per_entry",
    "client.stream_window",
    "evaluator.entries_in_flight",
    "evaluator.entry_bytes",
    "evaluator.timers_per_entry",
    "limits.max_inflight_appends",
    "max_inflight_bytes",
    "propose.forwarded_bytes_max",
    "request_memory.connection_bytes",
    "request_memory.member_bytes",
    "snapshot.chunk_bytes",
    "socket.capacity",
    "writes.backlog_bytes",
)


def with_full_throughput(knobs: Mapping[str, int]) -> dict[str, int]:
    """Return the knobs of a run with the defaults for those that limit its throughput."""
    others = {name: value for name, value in knobs.items() if name not in THROUGHPUT_KNOBS}
    # Mixed settings lower this limit unless the run has a value for it.
    return others | {"limits.peer_calls": SharedLimits().peer_calls}


@dataclass
class OrderShipped:
    order: str


class Orders(StateMachine):
    """Counts orders, and ships them immediately or with a timer."""

    events = (OrderShipped,)
    placed: int = 0

    @command
    def place(self, order: str) -> None:
        self.placed += 1

    @command
    def ship(self, order: str) -> None:
        self.emit(OrderShipped(order))

    @command
    def ship_later(self, order: str) -> None:
        self.set_timer(order, _TIMER_SECONDS, self.ship, order)

    @query
    def count(self, order: str) -> int:
        return self.placed


class Service:
    """The operations of one load, which all have a unique number. Its keys start with ``prefix``."""

    def __init__(self, db: Client, clock: Clock, prefix: str) -> None:
        self._db = db
        self._clock = clock
        self._prefix = prefix
        self._queue = db.queue(prefix)
        self._deliveries: dict[str, trio.Event] = {}  # that operations wait for

    def key(self, number: int) -> str:
        return f"{self._prefix}/{number}"

    async def put_or_get(self, number: int) -> None:
        if number % 2:
            await self._db.get(self.key(number - 1))
        else:
            await self._db.put(self.key(number), "value")

    async def increment(self, number: int) -> None:
        key = self.key(number)

        async def add_one(txn: Transaction) -> None:
            count = int(await txn.get(key) or "0")
            txn.put(key, str(count + 1))

        await self._db.transaction(add_one)

    async def increment_hot_key(self, _number: int) -> None:
        await self.increment(0)

    async def lock(self, number: int) -> None:
        async with self._db.lock(self.key(number)):
            pass

    async def lock_hot_key(self, _number: int) -> None:
        await self.lock(0)

    async def call_command(self, number: int) -> None:
        await self._db.call(Orders.place, self.key(number))

    async def call_query(self, number: int) -> None:
        await self._db.call(Orders.count, self.key(number), serializable=number % 2 == 0)

    async def emit_event(self, number: int) -> None:
        async with self.until_delivered(number) as order:
            await self._db.call(Orders.ship, order)

    async def set_timer(self, number: int) -> None:
        async with self.until_delivered(number) as order:
            await self._db.call(Orders.ship_later, order)

    async def add_job(self, number: int) -> None:
        async with self.until_delivered(number) as job:
            await self._queue.put(job)

    @asynccontextmanager
    async def until_delivered(self, number: int) -> AsyncIterator[str]:
        """Yield a value for the body to send, and then wait until a consumer has received it."""
        value = self.key(number)
        self._deliveries[value] = trio.Event()
        try:
            yield value
            await self._deliveries[value].wait()
        finally:
            del self._deliveries[value]

    def _deliver(self, value: str) -> None:
        if value in self._deliveries:  # otherwise its operation has ended, or belongs to another load
            self._deliveries[value].set()

    async def consume_events(self) -> None:
        events = self._db.subscribe(Orders, OrderShipped, since=0)
        while True:
            with suppress(TercetError):
                async for _, event in events:
                    self._deliver(event.order)
            await self._clock.sleep(_RETRY_SECONDS)

    async def consume_jobs(self) -> None:
        while True:
            try:
                async with self._queue.take() as job:
                    self._deliver(job.value)
            except TercetError:
                await self._clock.sleep(_RETRY_SECONDS)


class LoadKind(NamedTuple):
    """An operation, its arrivals per second, and the tasks that run next to it until they are cancelled."""

    operation: Callable[[Service, int], Awaitable[None]]
    rate: float
    consumers: tuple[Callable[[Service], Awaitable[None]], ...] = ()


LOAD_KINDS: Final[Mapping[str, LoadKind]] = {
    "keys": LoadKind(Service.put_or_get, _CALL_RATE),
    "transactions": LoadKind(Service.increment, _RECIPE_RATE),
    "hot-key": LoadKind(Service.increment_hot_key, _HOT_KEY_RATE),
    "commands": LoadKind(Service.call_command, _CALL_RATE),
    "queries": LoadKind(Service.call_query, _CALL_RATE),
    "timers": LoadKind(Service.set_timer, _CALL_RATE, (Service.consume_events,)),
    "events": LoadKind(Service.emit_event, _CALL_RATE, (Service.consume_events,)),
    "locks": LoadKind(Service.lock, _RECIPE_RATE),
    "hot-lock": LoadKind(Service.lock_hot_key, _HOT_LOCK_RATE),
    "queue": LoadKind(Service.add_job, _RECIPE_RATE, (Service.consume_jobs,) * _WORKERS),
}
