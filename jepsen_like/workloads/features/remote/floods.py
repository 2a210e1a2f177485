"""Steps in which one process makes many calls at once, so that they wait for credit and overtake each other.

Some are cancelled while their values are queued. The ledger checks each call as it checks any other.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

import trio

from tercet.net.client.client import Client
from tercet.net.client.connect import bridge_to_asyncio
from tercet.sim.faults.operator import LOGIN

from ...clients.faulty_proxy import FaultyProxy
from ..client_api.applications import AsyncioApplication
from .ledger import Ledger
from .nodes import Application, Node
from .services import Party

_CALLS: Final = 40
_CANCEL_SECONDS: Final = (0.002, 0.01, 0.05, 2.0, 2.0, 2.0)  # the last ones end the step under a fault
_REQUEST_SECONDS: Final = 2.0


class _Call(NamedTuple):
    run: Callable[[], Awaitable[object]]
    cancel_seconds: float


def _draw_calls(application: Application, node: Node, party: Party) -> list[_Call]:
    rng = application.feature.rng
    to = node.random_destination()
    sizes = (10, 10, 5000, application.load.large_bytes)
    return [
        _Call(partial(party.call, to, "echo", rng.choice(sizes)), rng.choice(_CANCEL_SECONDS))
        for _ in range(_CALLS)
    ]


async def flood(application: Application, node: Node, _: FaultyProxy) -> None:
    """Let a node flood one destination."""

    async def run(call: _Call) -> None:
        with node.tolerating_faults(), node.party.clock.timeout(call.cancel_seconds):
            await call.run()

    async with trio.open_nursery() as nursery:
        for call in _draw_calls(application, node, node.party):
            nursery.start_soon(run, call)


class _LedgerOfThread(Ledger):
    def check(self, holds: bool, text: str, violates: str, *calls: int) -> None:
        """As in ``Ledger``. Only Trio's thread may close the group."""
        if not holds:
            trio.from_thread.run_sync(super().check, holds, text, violates, *calls)


async def flood_from_asyncio(application: Application, node: Node, _: FaultyProxy) -> None:
    """Let a new client on asyncio, in the process of a node, flood one destination."""
    feature = application.feature

    async def run(call: _Call) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(call.cancel_seconds):
                await call.run()

    async def run_all() -> list[BaseException | None]:
        client = feature.context.client(request_timeout=_REQUEST_SECONDS, login=LOGIN)
        async with Client(client, bridge=bridge_to_asyncio) as db:
            party = Party(feature, _LedgerOfThread(application.group), node.name, db, node.party.clock)
            party.process = node.party.process
            calls = _draw_calls(application, node, party)
            return await asyncio.gather(*map(run, calls), return_exceptions=True)

    errors: list[BaseException | None] = []
    with node.tolerating_faults(), trio.CancelScope(shield=True):  # the thread needs Trio until it ends
        async with AsyncioApplication(feature.rng).running() as thread:
            errors = await thread.run(run_all)
    for error in filter(None, errors):
        with node.tolerating_faults():
            raise error
