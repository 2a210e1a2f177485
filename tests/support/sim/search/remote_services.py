"""Small services with calls between processes. Unless ``is_correct``, each has a mistake."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from itertools import count
from typing import Literal, NamedTuple

import anyio
import trio
from anyio.abc import TaskGroup

import tercet
from tercet.sim.search.plan import read_plan
from tercet.sim.search.runs import SimulationResult, WorldConfig, run_test

PEERS = {name: name for name in ("a", "b", "c")}


class Deployment(NamedTuple):
    """How the programs on the hosts a, b and c reach the cluster, and on which loop they run."""

    loop: Literal["trio", "asyncio"] = "trio"
    is_embedded: bool = False

    def __str__(self) -> str:
        return f"{self.loop}-{'embedded' if self.is_embedded else 'connected'}"

    @property
    def members(self) -> int:
        return 0 if self.is_embedded else 1

    def start(
        self, world: tercet.SimulatedWorld, **programs: Callable[[tercet.Client], Awaitable[None]]
    ) -> None:
        """Run each program on the host with its name. Embedded members also run on the other hosts."""
        for host in PEERS if self.is_embedded else programs:
            run = self._run if self.loop == "trio" else self._run_on_asyncio
            world.host(host, run, host, programs.get(host))

    def _run_on_asyncio(self, host: str, program: Callable[[tercet.Client], Awaitable[None]] | None) -> None:
        asyncio.run(self._run(host, program))

    async def _run(self, host: str, program: Callable[[tercet.Client], Awaitable[None]] | None) -> None:
        async with self._open(host) as db:
            if program is not None:
                await program(db)
            await anyio.sleep_forever()

    def _open(self, host: str) -> AbstractAsyncContextManager[tercet.Client]:
        return tercet.member(host, peers=PEERS) if self.is_embedded else tercet.connect()


def failed_run(
    test: Callable[[tercet.SimulatedWorld], Awaitable[object]], plan: str = "0", members: int = 1
) -> SimulationResult:
    """Return a run as its report has recorded it, and check that the recording changes nothing."""
    config = WorldConfig(members=members, clients=0, limit=120)
    result = run_test(test, config, read_plan(plan), records_calls=True)
    assert result.error is not None
    assert result.repeats(run_test(test, config, read_plan(plan)))
    return result


async def keep_serving(instance: object, db: tercet.Client) -> None:
    while True:
        with suppress(tercet.TercetError):
            async with db.serve(instance, "main"):
                await anyio.sleep_forever()
        await anyio.sleep(1)


async def finish(world: tercet.SimulatedWorld, seconds: float = 1) -> None:
    """Let the programs work for ``seconds``, and then recover from the faults."""
    await world.wait_for_leader()
    await trio.sleep(seconds)
    await world.wait_until_healed()
    await trio.sleep(7)  # a task outlives a silent caller by up to 5 s


class Wallet:
    def __init__(self, is_correct: bool) -> None:
        self.is_correct = is_correct
        self.payments: list[str] = []

    @tercet.remote
    async def pay(self, order: str) -> int:
        if not (self.is_correct and order in self.payments):
            self.payments.append(order)
        return len(self.payments)


async def retried_payment(
    world: tercet.SimulatedWorld, deployment: Deployment, is_correct: bool = False
) -> None:
    """The caller retries after ``OutcomeUnknown``, so the method must recognize an order."""
    wallet = Wallet(is_correct)
    orders = count(1)

    async def buy(db: tercet.Client) -> None:
        order = f"order-{next(orders)}"
        while True:
            with suppress(tercet.Unavailable, tercet.OutcomeUnknown):
                await db.at("main").call(Wallet.pay, order)
                return

    deployment.start(world, a=partial(keep_serving, wallet), b=buy)
    await finish(world)
    assert len(wallet.payments) == len(set(wallet.payments)), "an order was paid twice"


class Pool:
    def __init__(self, is_correct: bool) -> None:
        self.is_correct = is_correct
        self.in_use = 0

    @tercet.remote
    async def query(self) -> AsyncIterator[int]:
        await anyio.sleep(0.01)
        self.in_use += 1
        if not self.is_correct:
            await anyio.sleep(0.0002)  # the handshake
        try:
            for row in range(2):
                await anyio.sleep(0.01)
                yield row
        finally:
            self.in_use -= 1


async def leaked_slot(world: tercet.SimulatedWorld, deployment: Deployment, is_correct: bool = False) -> None:
    """One short await lies between taking a slot and the ``try`` that returns it."""
    pools: list[Pool] = []

    async def serve(db: tercet.Client) -> None:
        pools[:] = [Pool(is_correct)]  # so a crash hides the mistake
        await keep_serving(pools[0], db)

    async def read(db: tercet.Client) -> None:
        with suppress(tercet.Unavailable, tercet.OutcomeUnknown):
            async with db.at("main").stream(Pool.query) as rows:
                assert [row async for row in rows] == [0, 1]

    deployment.start(world, a=serve, b=read)
    await finish(world)
    assert not any(pool.in_use for pool in pools), "a slot was never returned"


class Shell:
    def __init__(self, background: TaskGroup | None, commands: list[str]) -> None:
        self.background = background
        self.commands = commands  # those that run

    @tercet.remote
    async def run(self, command: str) -> None:
        if self.background is None:
            await self._execute(command)
        else:
            self.background.start_soon(self._execute, command)
            await anyio.sleep_forever()

    async def _execute(self, command: str) -> None:
        self.commands.append(command)
        try:
            await anyio.sleep_forever()
        finally:
            self.commands.remove(command)


async def detached_command(
    world: tercet.SimulatedWorld, deployment: Deployment, is_correct: bool = False
) -> None:
    """The method starts its work in a task group of the server, which no cancellation of the call reaches."""
    commands: list[str] = []
    wanted: list[str] = []
    numbers = count(1)

    async def serve(db: tercet.Client) -> None:
        commands.clear()  # they have ended with the previous process, even if it has run no cleanup
        async with anyio.create_task_group() as background:
            await keep_serving(Shell(None if is_correct else background, commands), db)

    async def watch_log(db: tercet.Client) -> None:
        wanted[:] = [f"tail-{next(numbers)}"]
        with suppress(tercet.Unavailable, tercet.OutcomeUnknown):
            await db.at("main").call(Shell.run, wanted[0])
        wanted.clear()

    deployment.start(world, a=serve, b=watch_log)
    await finish(world)
    assert set(commands) <= set(wanted), "a command has outlived its caller"


class Room:
    def __init__(self, db: tercet.Client, is_correct: bool) -> None:
        self.db = db
        self.is_correct = is_correct

    @tercet.remote
    async def save(self, held: tercet.LockHandle) -> None:
        await self.db.put("owner", f"{held.revision:04}", held=held if self.is_correct else tercet.UNFENCED)


async def unfenced_write(
    world: tercet.SimulatedWorld, deployment: Deployment, is_correct: bool = False
) -> None:
    """The key moves with a task of ``spread``. Each write stores the token of its instance."""

    async def own(db: tercet.Client, key: str, held: tercet.LockHandle) -> None:
        async with db.serve(Room(db, is_correct), key, held=held):
            await anyio.sleep_forever()

    async def serve(db: tercet.Client) -> None:
        async with db.spread("rooms", ["main"], own, db):
            await anyio.sleep_forever()

    async def edit(db: tercet.Client) -> None:
        while True:
            with suppress(tercet.TercetError):
                await db.at("main").call(Room.save)
            await anyio.sleep(1)

    deployment.start(world, a=serve, b=serve, c=edit)
    await finish(world, seconds=2)
    tokens: list[str] = []
    async with tercet.connect(timeout=600) as db:
        last = await db.put("owner", "the end", idempotent=True)
        async with db.watch("owner", since=1) as changes:
            while (change := await anext(changes)).revision < last:
                tokens.append(str(change.value))
    assert tokens == sorted(tokens), "a former owner has written"
