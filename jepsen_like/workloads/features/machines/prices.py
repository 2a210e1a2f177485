"""The part of the ``upgrades`` workload in which clients of both versions exchange a converted value.

Version 2 changes a price from euros to cents, and keeps its type. Every sale has the same price, so each
caller, subscriber and row task knows the only number that it may receive.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, ClassVar, Final

import trio

from tercet.core.errors import TercetError, Unavailable
from tercet.net.client.holding.handle import LockHandle
from tercet.net.client.machines import subscription
from tercet.net.client.recipes.spread import runner
from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.declare import command, convert, query
from tercet.net.statemachine.rows.table import Table
from tercet.sim.common.objects import ObjectId

from ..base import Anomaly
from ..client_group import SILENT_LOGGER, ClientGroup

_IDEMPOTENCY_KEYS: Final = 8  # few enough that both versions repeat the calls of each other
_PAUSE_SECONDS_MAX: Final = 1.5
_TTL: Final = 2


@dataclass
class Sale:
    """A stored value, an argument, a result and an event."""

    price: int


class Till(StateMachine):
    """Has prices in euros."""

    price: ClassVar[int] = 20
    events = (Sale,)
    latest: Table[int, Sale]  # one row
    sold: Table[int, bool]

    @command
    def sell(self, number: int, sale: Sale) -> None:
        """Store and emit a sale."""
        self.sold[number] = True
        self.latest[0] = sale
        self.emit(sale)

    @command
    def quote(self) -> Sale:
        """Return a sale in the unit of the active version."""
        return Sale(self.price)

    @query
    def read(self, key: int) -> Sale | None:
        """Return a row of ``latest``."""
        return self.latest.get(key)

    @query
    def is_sold(self, number: int) -> bool:
        """Return whether ``sell`` has run with this number. Both versions can call this."""
        return number in self.sold


class TillNext(Till, name="till", version=2):
    """Has prices in cents."""

    price = 2000

    @convert(Sale, to_version=2)
    @staticmethod
    def to_cents(old: dict[str, Any]) -> dict[str, Any]:
        """Convert a sale to version 2."""
        return {"price": old["price"] * 100}


class TillClient:
    """A caller, a subscriber and a row task of one release. Each continues after any error."""

    def __init__(self, group: ClientGroup, release: type[Till]) -> None:
        self._group = group
        self._feature = group.feature
        self._release = release

    def start(self) -> None:
        """Run all three until the group closes."""
        subscription.LOGGER.set(SILENT_LOGGER)
        runner.LOGGER.set(SILENT_LOGGER)
        for task in (self._run_caller, self._run_subscriber, self._run_spread):
            self._group.start(task)

    async def _run_caller(self) -> None:
        feature = self._feature
        while True:
            number = feature.recorder.unique_number(feature.context.now())
            outcome = await self._call(self._release.sell, number, Sale(self._release.price))
            if isinstance(outcome, Unavailable) and await self._call(self._release.is_sold, number) is True:
                raise _anomaly(f"sale {number} was rejected, but has taken effect: {outcome}")
            key = str(feature.rng.randrange(_IDEMPOTENCY_KEYS))
            self._check_price("caller", await self._call(self._release.quote, idempotency_key=key))
            await self._pause()

    async def _run_subscriber(self) -> None:
        events = self._feature.db.subscribe(self._release, Sale)
        while True:
            with suppress(TercetError):
                async for _, sale in events:
                    self._check_price("subscriber", sale)
            await self._pause()

    async def _run_spread(self) -> None:
        name = self._feature.name()
        async with self._feature.db.spread(
            name, self._release.latest, self._run_row_task, ttl=_TTL, node="till"
        ):
            await trio.sleep_forever()

    async def _run_row_task(self, key: int, held: LockHandle) -> None:
        with self._group.collecting_errors():  # ``spread`` would only log an anomaly
            while True:
                self._check_price("row task", await self._call(self._release.read, key))
                await self._pause()

    async def _call(self, method: Any, *arguments: object, **options: Any) -> object:
        """Make and record a call, and return its result or its error."""
        call = partial(self._feature.db.call, method, *arguments, **options)
        self._feature.count_call()
        return await self._feature.attempt(method.name, call)

    def _check_price(self, role: str, outcome: object) -> None:
        """Raise ``Anomaly`` if an outcome is a sale in another unit than that of this release."""
        release = self._release
        if isinstance(outcome, Sale) and outcome.price != release.price:
            who = f"a {role} of version {release.machine_version}"
            raise _anomaly(f"{who} received the price {outcome.price} instead of {release.price}")

    async def _pause(self) -> None:
        await self._feature.clock.sleep(self._feature.rng.uniform(0, _PAUSE_SECONDS_MAX))


def _anomaly(text: str) -> Anomaly:
    return Anomaly(text, objects=[ObjectId.machine(Till.machine_name)])
