"""A simulated member for the tests of recipes, with a client whose requests a test can count and disturb."""

from __future__ import annotations

import inspect
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from dataclasses import replace
from functools import wraps
from itertools import count
from typing import Any

import trio

import tercet
from tercet.net.client.holding.lease import Lease
from tercet.net.client.recipes.spread.claim import Claim
from tercet.net.client.recipes.spread.runner import LOGGER
from tercet.net.client.rpc.client import RpcClient, open_client
from tercet.net.client.rpc.connector import Connector, DialSettings
from tercet.net.client.rpc.errors import ConnectionLost
from tercet.net.client.rpc.lease import KeepAlive
from tercet.net.client.rpc.values import Event, WatchBatch
from tercet.net.client.rpc.watch import Watch
from tercet.net.common.task_events import TaskEvent
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.world import World
from tercet.sim.simulation import Simulation

from .spread_table import Jobs
from tests.support.simulated_cluster import run_checked

#: With this TTL, neither an expiry nor a periodic read can hide a missed change.
LONG_TTL = 600


async def settle() -> None:
    """Wait for several round trips, but not for any periodic action of a recipe."""
    await trio.sleep(0.1)


def new_claim(world: World, seconds: float = LONG_TTL) -> Claim:
    """Return a claim that needs no cluster. Its lease expires after ``seconds``."""
    alive = KeepAlive(
        open_client(world, ["http://n1:2379"]), 1, alive_until=world.clock.monotonic() + seconds
    )
    return Claim(b"key", 7, Lease(1, LONG_TTL, world.clock, alive))


def _method_of(path: str) -> str:
    return path.rpartition("/")[2].removesuffix("Stream")


class ObservedClient(RpcClient):
    """A real client that records and disturbs its calls, by gRPC method. Renewals are exempt."""

    def __init__(self, world: World, endpoints: tuple[str, ...]) -> None:
        super().__init__(lambda _: Connector(world, DialSettings(endpoints), self._open_channel))
        self.calls: list[str] = []
        self.requests: defaultdict[str, list[Any]] = defaultdict(list)
        self.events: list[Event] = []  # that its watches have delivered
        #: The next calls raise these errors without being sent. None lets a call pass.
        self.errors: defaultdict[str, list[Exception | None]] = defaultdict(list)
        #: Lose the response to the first attempt of each transaction.
        self.loses_responses = False
        self._delays: dict[str, Iterator[trio.Event | None]] = {}

    def take_calls(self) -> list[str]:
        """Return ``calls``, and clear it."""
        calls = self.calls
        self.calls = []
        return calls

    @contextmanager
    def delaying(self, step: str, *, only: int | None = None) -> Iterator[None]:
        """Hold back requests ("Txn"), responses ("Txn response") or "events" during the body.

        Args:
            only: Hold back just the one with this index. None: all.
        """
        ended = trio.Event()
        self._delays[step] = (ended if only in (None, index) else None for index in count())
        try:
            yield
        finally:
            del self._delays[step]
            ended.set()

    async def wait_if_delayed(self, step: str) -> None:
        if step in self._delays and (ended := next(self._delays[step])) is not None:
            await ended.wait()

    async def begin_call(self, method: str) -> None:
        self.calls.append(method)
        assert len(self.calls) < 300, "the client sends requests in a busy loop"
        await self.wait_if_delayed(method)
        if self.errors[method] and (error := self.errors[method].pop(0)):
            await trio.lowlevel.checkpoint()
            raise error

    async def call(self, path: str, request: Any, *args: Any, **options: Any) -> Any:
        method = _method_of(path)
        self.requests[method].append(request)
        await self.begin_call(method)
        response = await super().call(path, request, *args, **options)
        await self.wait_if_delayed(f"{method} response")
        return response

    async def send_with_retries(self, send: Any, retry: Any, timeout: float) -> Any:
        is_lost = self.loses_responses and _method_of(retry.path) == "Txn"

        async def attempt(*args: Any) -> Any:
            nonlocal is_lost
            response = await send(*args)
            if is_lost:
                is_lost = False
                raise ConnectionLost("the response was lost")
            return response

        return await super().send_with_retries(attempt, retry, timeout)

    def watch(self, key: bytes, **options: Any) -> Any:
        return _ObservedWatch(self, super().watch(key, **options))


class _ObservedWatch:
    def __init__(self, client: ObservedClient, watch: Watch) -> None:
        self._client = client
        self._watch = watch

    async def __aenter__(self) -> _ObservedWatch:
        await self._client.begin_call("Watch")
        await self._watch.__aenter__()
        return self

    async def __aexit__(self, *details: object) -> None:
        await self._watch.__aexit__(*details)

    def __aiter__(self) -> _ObservedWatch:
        return self

    async def __anext__(self) -> WatchBatch:
        return await self.receive()

    async def receive(self) -> WatchBatch:
        batch = await self._watch.receive()
        await self._client.wait_if_delayed("events")
        self._client.events += batch.events
        return batch


class Block:
    """An ``async with`` block in a background task."""

    def __init__(self) -> None:
        self.state: object = "entering"  # then "inside", "leaving", and "left" or the class of its exception
        self.handle: Any = None
        self._scope = trio.CancelScope()
        self._may_leave = trio.Event()

    async def run(self, manager: AbstractAsyncContextManager[object]) -> None:
        try:
            with self._scope:
                async with manager as self.handle:
                    self.state = "inside"
                    await self._may_leave.wait()
                    self.state = "leaving"
            self.state = "left"
        except tercet.TercetError as error:
            self.state = type(error)

    async def leave(self) -> None:
        self._may_leave.set()
        await settle()

    async def cancel(self) -> None:
        self._scope.cancel()
        await settle()


def states(*blocks: Block) -> list[object]:
    return [block.state for block in blocks]


class SpreadLog(logging.Logger):
    """The log of ``Client.spread`` in the current task. It creates no records, which would read the time."""

    def __init__(self) -> None:
        super().__init__("spread", logging.DEBUG)
        self.lines: defaultdict[int, list[str]] = defaultdict(list)  # by level
        self.warnings = self.lines[logging.WARNING]
        LOGGER.set(self)

    def _log(self, level: int, msg: Any, args: Any, *_: Any, **__: Any) -> None:
        self.lines[level].append(msg % args)


class RecipeEnv:
    """The client under test is ``db``, on top of ``client``. ``other``, on top of ``rpc``, is undisturbed."""

    def __init__(self, simulation: Simulation) -> None:
        self.sim = simulation.sim
        self.log = SpreadLog()
        self.task_events: list[TaskEvent] = []
        world = replace(self.sim.adopt("app"), report_task=self.task_events.append)
        self.client = ObservedClient(world, simulation.cluster.endpoints)
        self.db = tercet.Client(self.client)
        self.rpc = open_client(world, simulation.cluster.endpoints)
        self.other = tercet.Client(self.rpc)
        self.nursery: trio.Nursery

    async def enter(self, manager: AbstractAsyncContextManager[object]) -> Block:
        """Start a block, and give it the time to enter if it can."""
        block = Block()
        self.nursery.start_soon(block.run, manager)
        await settle()
        return block

    async def reset_connections(self) -> None:
        self.sim.network.reset_between(self.sim.host("app"), self.sim.host("n1"))
        await trio.sleep(0.4)

    def end_reasons(self) -> list[object]:
        return [event.reason for event in self.task_events if event.kind == "end"]


def recipe_test(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Run an async test in virtual time. Its first parameter is a ``RecipeEnv``; pytest passes the others."""

    @wraps(test)
    def run(**arguments: object) -> None:
        options = {"wal_segment_bytes": 65_536, "snapshot_count": 10_000, "machines": (definition_of(Jobs),)}
        simulation = Simulation(
            1, members=1, options=options, file_system="posix", probes=False, hypothetical=False
        )

        async def main() -> None:
            env = RecipeEnv(simulation)
            with trio.fail_after(100):
                async with env.db, env.other, trio.open_nursery() as env.nursery:
                    await test(env, **arguments)
                    env.nursery.cancel_scope.cancel()

        run_checked(simulation, main)

    _env, *parameters = inspect.signature(test).parameters.values()
    vars(run)["__signature__"] = inspect.Signature(parameters)
    return run
