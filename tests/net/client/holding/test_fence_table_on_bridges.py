"""The asyncio client and the blocking client pass ``held`` on, in each row of the table of fences."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

import pytest

import tercet

from tests.support.net.client.fenced_calls import CALLS, Arguments, Ledger

#: A leadership is the only handle that a bridge wraps in a proxy.
SCOPES: dict[str, Callable[[Any], Any]] = {
    "lock": lambda db: db.lock("x"),
    "leadership": lambda db: db.election("x").campaign(""),
}


def finish(coroutine: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine that never waits."""
    with suppress(StopIteration):
        coroutine.send(None)
        pytest.fail("the coroutine has waited")


class Awaiting:
    """Gives a blocking object the interface of the class ``like``, so that it can run the rows."""

    def __init__(self, target: Any, like: type) -> None:
        self._target = target
        self._like = like

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._target, name)

        async def call(*arguments: Any, **options: Any) -> Any:
            return method(*arguments, **options)

        return call if inspect.iscoroutinefunction(getattr(self._like, name)) else method

    def queue(self, name: str) -> Awaiting:
        return Awaiting(self._target.queue(name), tercet.Queue)

    async def transaction(self, function: Any, **options: Any) -> None:
        self._target.transaction(lambda txn: finish(function(Awaiting(txn, tercet.Transaction))), **options)


async def try_each_row(db: Any, held: Any, lease: Any, *, is_lost: bool) -> None:
    for row, call in CALLS.items():
        if call.only_for or call.needs_trio:
            continue
        arguments = Arguments(db, held, f"{'lost' if is_lost else 'kept'}/{row}.", lease)
        if is_lost:
            with pytest.raises(tercet.Conflict, match="no longer held"):
                await call.run(arguments)
        else:
            await call.run(arguments)


async def on_asyncio(scope: str) -> None:
    async with tercet.connect() as db, db.lease() as lease:
        async with SCOPES[scope](db) as held:
            await try_each_row(db, held, lease, is_lost=False)
        await try_each_row(db, held, lease, is_lost=True)


def blocking(scope: str) -> None:
    with tercet.connect_sync() as db, db.lease() as lease:
        with SCOPES[scope](db) as held:
            finish(try_each_row(Awaiting(db, tercet.Client), held, lease, is_lost=False))
        finish(try_each_row(Awaiting(db, tercet.Client), held, lease, is_lost=True))


@pytest.mark.parametrize("scope", SCOPES)
@pytest.mark.parametrize("client", ["asyncio", "blocking"])
def test_each_call_succeeds_with_its_hold_and_is_a_conflict_after_it(client: str, scope: str) -> None:
    def program() -> None:
        if client == "asyncio":
            asyncio.run(on_asyncio(scope))
        else:
            blocking(scope)

    async def test(world: tercet.SimulatedWorld) -> None:
        await world.run_clients(program)
        async with tercet.connect() as db:
            assert [row.key for row in await db.range(prefix="lost/")] == ["lost/Queue.put."]  # its counter
            assert await db.call(Ledger.read, "lost/") == {}

    tercet.SimulatedWorld(1, members=1, clients=1, machines=[Ledger]).run(test)
