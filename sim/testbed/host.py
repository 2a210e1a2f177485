"""A machine of a simulated world that runs ordinary async functions.

They are started again from their beginning after a crash, as a service manager does it, until they have
returned once. What one raises is never lost: it goes to whoever waits for it, else it ends the test.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, Generic, TypeVar

import outcome
import trio

from tercet.net.world import World

from ..world.host import CURRENT_PROCESS, Process
from ..world.world import SimWorld

__tracebackhide__ = True  # pytest shows the test's own code

__all__ = ["Program", "SimulatedHost"]

T = TypeVar("T")


class Program(Generic[T]):
    """One async function on one host, until it has returned or raised."""

    def __init__(
        self, host: SimulatedHost, function: Callable[..., Awaitable[T]], args: tuple[Any, ...]
    ) -> None:
        self.host = host
        self.name = getattr(function, "__name__", "program")
        self.starts = 0  # more than one: it was killed in between
        self.awaited = False  # somebody will see what it raises
        self._function = function
        self._args = args
        self._result: outcome.Outcome[T] | None = None
        self._over = trio.Event()

    @property
    def over(self) -> bool:
        """It has returned or raised; a crash does not count."""
        return self._over.is_set()

    async def wait(self) -> T:
        """What the function returns, however often its host crashes before; raises what it raises."""
        self.awaited = True
        await self._over.wait()
        if isinstance(self._result, outcome.Error):
            raise self._result.error  # here, where pytest does not look
        assert self._result is not None
        return self._result.unwrap()

    async def _run(self, process: Process) -> None:
        self.starts += 1
        if self.starts > 1:
            self.host.tell(f"begins {self.name} again")
        try:
            result: outcome.Outcome[T] = outcome.Value(await self._function(*self._args))
        except Exception as error:
            result = outcome.Error(error)
        if not process.alive:
            return  # last words
        self._result = result
        self._over.set()
        if isinstance(result, outcome.Error) and not self.awaited:
            self.host.lost(self, result.error)


class SimulatedHost:
    """A machine by name, with an address and clocks of its own.

    Example::

        async def test(world):
            host = world.host("web")
            await host.run(trio.sleep, 1)
            return world.now

        assert tercet.SimulatedWorld(7).run(test) == 1
    """

    def __init__(
        self,
        sim: SimWorld,
        name: str,
        lost: Callable[[Program[Any], BaseException], None],
        tell: Callable[[str], None],
    ) -> None:
        self.name = name
        self.tell = tell  # told what a person should know of
        self.lost = lost  # told what a program raised that nobody waits for
        self._sim = sim
        self._programs: list[Program[Any]] = []  # that have not ended
        self._wanted = trio.Event()  # there is a new one
        sim.start(name, self._boot)

    def __repr__(self) -> str:
        return f"<SimulatedHost {self.name}>"

    def __str__(self) -> str:
        return self.name

    @property
    def running(self) -> bool:
        """It is neither killed nor without power."""
        return self._sim.running(self.name)

    def start(self, function: Callable[..., Awaitable[T]], *args: Any) -> Program[T]:
        """Run ``await function(*args)`` here, beside what runs already; after a crash again."""
        if not callable(function):
            raise TypeError(f"need an async function and its arguments, as in run(work, 1), got {function!r}")
        program = Program(self, function, args)
        self._programs.append(program)
        self._wanted.set()
        return program

    async def run(self, function: Callable[..., Awaitable[T]], *args: Any) -> T:
        """``start`` it and ``wait`` for it."""
        return await self.start(function, *args).wait()

    async def _boot(self, _: World) -> None:
        """Start what has not ended, and whatever is wanted later; never ends by itself."""
        process = CURRENT_PROCESS.get()
        self._programs = [program for program in self._programs if not program.over]
        started = 0
        async with trio.open_nursery() as nursery:
            while True:
                for program in self._programs[started:]:
                    nursery.start_soon(program._run, process, name=f"{self.name}: {program.name}")
                started = len(self._programs)
                self._wanted = trio.Event()
                await self._wanted.wait()
