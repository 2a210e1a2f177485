"""A state machine with a table for ``Client.mirror``, and observations of a mirror."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable

import trio

import tercet

from .world import ClusterEnv, with_cluster
from tests.support.net.statemachine.operations import options


class Flags(tercet.StateMachine):
    users: tercet.Table[tuple[str, int], list[str]]

    @tercet.command
    def put(self, tenant: str, start: int, stop: int, user: str = "ann") -> None:
        for number in range(start, stop):
            self.users[tenant, number] = [user]

    @tercet.command
    def delete(self, tenant: str, number: int) -> None:
        del self.users[tenant, number]


def run(test: Callable[[ClusterEnv, tercet.Client], Awaitable[None]]) -> None:
    """Run a test with one member, a client, and the rows ("a", 0), ("a", 1) and ("b", 0)."""

    async def main(env: ClusterEnv) -> None:
        async with env.connect() as db:
            await db.call(Flags.put, "a", 0, 2)
            await db.call(Flags.put, "b", 0, 1)
            with trio.fail_after(300):
                await test(env, db)

    with_cluster(main, options=options(Flags))


async def metric(db: tercet.Client, name: str) -> float | None:
    """Return the client's only sample of a metric of mirrors; None if there is none."""
    found = re.search(rf"^tercet_mirror_{name}{{.*}} (\S+)$", await db.metrics(), re.MULTILINE)
    return found and float(found[1])


def error_of(read: Callable[..., object], *arguments: object) -> tercet.TercetError | None:
    """Return the error of a read; None if it succeeds."""
    try:
        read(*arguments)
    except tercet.TercetError as error:
        return error
    return None
