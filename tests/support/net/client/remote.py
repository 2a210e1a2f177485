"""Run one test of calls on Trio, on plain asyncio, and on asyncio with AnyIO, in a simulated world."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import anyio
import pytest
import trio

import tercet
from tercet.net.client.bridges.asyncio_cancellation import IGNORES_ANYIO

from tests.support.plugins.tiers import costly

LIBRARIES = ("trio", "asyncio", "anyio")
FOREVER = 500.0
CANCELLED = (trio.Cancelled, asyncio.CancelledError)


class Broken(Exception):
    """Unlike a built-in exception, it fails no simulated test."""


class SoldOut(tercet.Rejected):
    def __init__(self, item: str, left: int = 0) -> None:
        super().__init__(item)
        self.left = left


def _is_plain_asyncio() -> bool:
    return IGNORES_ANYIO.get()


async def sleep(seconds: float) -> None:
    await (trio.sleep if trio.lowlevel.in_trio_task() else asyncio.sleep)(seconds)


def now() -> float:
    return trio.current_time() if trio.lowlevel.in_trio_task() else asyncio.get_running_loop().time()


async def until(condition: Callable[[], object], seconds: float = 20) -> None:
    deadline = now() + seconds
    while not condition():
        assert now() < deadline, "the condition has not become true"
        await sleep(0.02)


@asynccontextmanager
async def move_on_after(seconds: float) -> AsyncIterator[None]:
    if _is_plain_asyncio():
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                yield
    else:
        with anyio.move_on_after(seconds):
            yield


async def clean_up(seconds: float) -> None:
    """Wait in the cleanup of a cancelled task, in the way of the library."""
    if _is_plain_asyncio():
        await sleep(seconds)
    else:
        with anyio.CancelScope(shield=True):
            await sleep(seconds)


@dataclass
class Job:
    """A task of ``background``. Its ``outcome`` is its result or its exception."""

    outcome: Any = None
    has_ended: bool = False
    cancel: Callable[[], object] = lambda: None

    async def wait(self, seconds: float = 20) -> Any:
        await until(lambda: self.has_ended, seconds)
        return self.outcome


Start = Callable[..., Job]


@asynccontextmanager
async def background() -> AsyncIterator[Start]:
    """Yield a function that starts a task. The exit cancels the tasks, and raises only the body's error."""
    jobs: list[Job] = []

    async def run(job: Job, function: Callable[[], Awaitable[Any]], scope: Any) -> None:
        try:
            with scope:
                job.outcome = await function()
        except Exception as error:
            job.outcome = error
        finally:
            job.has_ended = True

    def start(function: Callable[..., Awaitable[Any]], *arguments: Any) -> Job:
        job = Job()
        jobs.append(job)
        if _is_plain_asyncio():
            job.cancel = group.create_task(run(job, partial(function, *arguments), nullcontext())).cancel
        else:
            scope = anyio.CancelScope()
            job.cancel = scope.cancel
            group.start_soon(run, job, partial(function, *arguments), scope)
        return job

    group: Any = asyncio.TaskGroup() if _is_plain_asyncio() else anyio.create_task_group()
    failure = None
    async with group:
        try:
            yield start
        except (Exception, pytest.fail.Exception) as error:
            failure = error
        for job in jobs:
            job.cancel()
    if failure is not None:
        raise failure


class Worker:
    """An instance that records what happens to its tasks."""

    def __init__(self, name: str = "") -> None:
        self.name = name
        self.started = 0
        self.running = 0
        self.cancelled = 0
        self.yielded = 0

    @tercet.remote
    async def whose(self) -> str:
        return self.name

    @tercet.remote
    async def echo(self, data: bytes) -> bytes:
        return data

    @tercet.remote
    async def work(self, seconds: float = FOREVER, cleanup: float = 0) -> str:
        self.started += 1
        self.running += 1
        try:
            await sleep(seconds)
        except CANCELLED:
            self.cancelled += 1
            if cleanup:
                await clean_up(cleanup)
            raise
        finally:
            self.running -= 1
        return self.name

    @tercet.remote
    async def count(self, stop: int, pause: float = 0) -> AsyncIterator[int]:
        self.running += 1
        try:
            for number in range(stop):
                self.yielded += 1
                yield number
                if pause:
                    await sleep(pause)
        finally:
            self.running -= 1

    @tercet.remote
    async def chunks(self, size: int, count: int) -> AsyncIterator[bytes]:
        for number in range(count):
            self.yielded += 1
            yield bytes([number % 256]) * size

    @tercet.remote
    async def fail(self, is_rejection: bool) -> None:
        raise SoldOut("tea", left=2) if is_rejection else Broken("the secret is 42")


class Script:
    """An instance whose methods run a function of the test."""

    def __init__(self, function: Callable[[], Any]) -> None:
        self._function = function

    @tercet.remote
    async def run(self) -> Any:
        return await self._function()

    @tercet.remote
    async def items(self) -> AsyncIterator[int]:
        yield 0


def generating(function: Callable[[], AsyncIterator[int]]) -> Script:
    """Return a ``Script`` whose ``items`` is the generator itself, without a wrapper around it."""
    script = Script(function)
    vars(script)["items"] = function
    return script


async def serve_forever(db: Any, instance: object, key: str | None = None, **options: Any) -> None:
    async with db.serve(instance, key, **options):
        await sleep(FOREVER)


async def read_all(db: Any, key: str, method: Any, *arguments: Any) -> list[Any]:
    async with db.at(key).stream(method, *arguments) as items:
        return [item async for item in items]


@dataclass
class Site:
    """Two clients of one program, which runs on the host "app". Calls between them cross the member.

    Attributes:
        bugs: The built-in exceptions of methods, which would otherwise fail the simulated test.
    """

    world: tercet.SimulatedWorld
    library: str
    bugs: list[BaseException] = field(default_factory=list)
    callee: Any = None
    caller: Any = None
    start: Any = None  # see ``background``

    def connect(self, **options: Any) -> tercet.Client:
        db = tercet.connect(**options)
        db._rpc.world = replace(db._rpc.world, report_bug=lambda _, error: self.bugs.append(error))
        return db

    async def serve(self, db: Any, instance: object, key: str, **options: Any) -> Job:
        """Serve in a task of its own. Return once the block has begun, or its entry has failed."""
        entered = []

        async def run() -> None:
            async with db.serve(instance, key, **options):
                entered.append(True)
                await sleep(FOREVER)

        job: Job = self.start(run)
        await until(lambda: entered or job.has_ended)
        return job

    async def leases(self) -> int:
        """Return the number of leases in the cluster."""
        if self.library == "trio":
            return len(await self.caller._rpc.leases())
        return len(await self.caller._thread.run(self.caller._target._rpc.leases))


def on_library(library: str, main: Callable[[], Awaitable[Any]]) -> Callable[[], Any]:
    """Return a program for a simulated host."""

    def run_on_asyncio() -> Any:
        IGNORES_ANYIO.set(library == "asyncio")
        return asyncio.run(main())  # type: ignore[arg-type]

    return main if library == "trio" else run_on_asyncio


def run_program(program: Callable[[tercet.SimulatedWorld], Any], members: int = 1) -> None:
    """Run a function, which may be async, on the host "app"."""

    async def test(world: tercet.SimulatedWorld) -> None:
        await world.wait_for_leader()
        await world.host("app").run(program, world)

    tercet.SimulatedWorld(1, members=members).run(test)


def on_site(*libraries: str, members: int = 1) -> Callable[[Callable[..., Awaitable[None]]], Any]:
    """Turn an async function into a test for each library. It gets a ``Site``, and pytest's parameters."""

    def decorate(test: Callable[..., Awaitable[None]]) -> Any:
        def run(library: str, **parameters: Any) -> None:
            async def main(world: tercet.SimulatedWorld) -> None:
                site = Site(world, library)

                async def program() -> None:
                    async with (
                        site.connect() as site.callee,
                        site.connect() as site.caller,
                        background() as site.start,
                    ):
                        await test(site, **parameters)

                await world.wait_for_leader()
                await world.host("app").run(on_library(library, program))

            tercet.SimulatedWorld(1, members=members).run(main)

        _, *parameters = inspect.signature(test).parameters.values()
        library = inspect.Parameter("library", inspect.Parameter.POSITIONAL_OR_KEYWORD)
        vars(run)["__signature__"] = inspect.Signature([library, *parameters])
        vars(run)["pytestmark"] = list(getattr(test, "pytestmark", ()))
        first, *others = libraries or LIBRARIES[:2]
        return pytest.mark.parametrize("library", [first, *map(costly, others)])(run)

    return decorate
