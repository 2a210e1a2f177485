"""A process that serves keys and calls another one: ``running_remote.py NODE ENDPOINT...``.

The nodes are "old" and "new". A process exits with an error if a result is wrong, or a call has run twice.
The released build runs this file too, so it imports nothing from the tests.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from itertools import count

import trio

import tercet

_PAUSE_SECONDS = 0.25


@dataclass
class Greeting:
    node: str
    index: int
    tags: list[str] = field(default_factory=list)


class Declined(tercet.Rejected):
    index: int


class Peer:
    def __init__(self, node: str) -> None:
        self.node = node
        self.greeted: set[int] = set()

    @tercet.remote
    async def greet(self, greeting: Greeting) -> Greeting:
        assert greeting.index not in self.greeted, "a call has run twice"
        self.greeted.add(greeting.index)
        return Greeting(self.node, greeting.index, [greeting.node])

    @tercet.remote
    async def decline(self, index: int) -> None:
        error = Declined()
        error.index = index
        raise error

    @tercet.remote
    async def count_from(self, start: int) -> AsyncIterator[int]:
        for number in count(start):
            yield number
            await trio.sleep(0.01)


class Roster(tercet.StateMachine):
    online: tercet.Table[str, int] = tercet.presence(Peer, on_change="changed")
    rounds: dict[str, int]
    arrivals: dict[str, int]

    @tercet.command
    def changed(self, key: str) -> None:
        if key in self.online:
            node = key.partition("/")[0]
            self.arrivals[node] = self.arrivals.get(node, 0) + 1

    @tercet.command
    def count_round(self, node: str) -> None:
        self.rounds[node] = self.rounds.get(node, 0) + 1

    @tercet.query
    def rounds_by_node(self) -> dict[str, int]:
        return self.rounds

    @tercet.query
    def arrivals_by_node(self) -> dict[str, int]:
        return self.arrivals

    @tercet.query
    def online_keys(self) -> list[str]:
        return list(self.online)


async def _call_other(db: tercet.Client, node: str, index: int) -> None:
    """Get a result, an error and a stream from the other node."""
    other = "new" if node == "old" else "old"
    assert await db.at(other).call(Peer.greet, Greeting(node, index)) == Greeting(other, index, [node])
    try:
        await db.at(other).call(Peer.decline, index=index)
    except Declined as error:
        assert error.index == index
    else:
        raise AssertionError("the call has lost its error")
    async with db.at(other).stream(Peer.count_from, index) as numbers:
        assert [await anext(numbers), await anext(numbers)] == [index, index + 1]
    assert other in await db.served(Peer)


async def serve_and_call(node: str, *endpoints: str) -> None:
    async with tercet.connect(endpoints, timeout=30) as db, db.serve(Peer(node), node, ttl=120):
        for index in count():
            try:
                await _call_other(db, node, index)
                async with db.serve(Peer(node), f"{node}/guest", ttl=120) as held:
                    await db.call(Roster.count_round, node, held=held)
            except tercet.RemoteError:
                raise
            except (tercet.Unavailable, tercet.OutcomeUnknown):
                pass  # a member has stopped
            await trio.sleep(_PAUSE_SECONDS)


if __name__ == "__main__":
    logging.disable(logging.CRITICAL)
    trio.run(serve_and_call, *sys.argv[1:])
