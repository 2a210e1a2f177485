"""Run a simulated script once for each of its steps, and disturb it at that step. See tests/README.md."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator
from contextlib import asynccontextmanager, contextmanager
from fnmatch import fnmatchcase

import trio

from tercet.net.common.tasks import in_background
from tercet.sim.world.host import Host
from tercet.sim.world.world import SimWorld

STEPS_MAX = 400


def sweep(run: Callable[[Step], object], *, steps_min: int) -> None:
    """Call ``run`` with the steps 1, 2 and so on, until a run ends before its step, and so is undisturbed.

    Fail if the script has fewer than ``steps_min`` steps: it then no longer does what it was written for.
    """
    for number in range(1, STEPS_MAX):
        step = Step(number)
        try:
            run(step)
        except BaseException as error:
            error.add_note(f"in step {number} of the sweep: {step.event or 'not reached'}")
            raise
        if not step.event:
            assert number > steps_min, f"the script has only {number - 1} steps"
            return
    raise AssertionError(f"the script has not ended after {STEPS_MAX} steps")


class Step:
    """The step at which one run is disturbed. The run enters either ``armed`` or ``disturbing``, once."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.event = ""  # what has happened at the step; empty until the run reaches it
        self.is_disturbing = False

    @contextmanager
    def armed(self, host: Host, operation: str) -> Iterator[None]:
        """Count the host's operations of one kind in the body, and fail this one. See ``Host.arm``."""
        host.arm(operation, self.number)
        try:
            yield
        finally:
            if not host.is_armed(operation):
                self.event = f"{host.name} {operation}"
            host.disarm()

    @asynccontextmanager
    async def disturbing(
        self, sim: SimWorld, disturb: Callable[[], Awaitable[object]], at: Collection[str]
    ) -> AsyncIterator[None]:
        """Count the events in the body, and start ``disturb`` after this one. The exit waits for its end.

        Args:
            at: Shell patterns for "HOST EVENT". An event is "send", "receive", "write", "sync" or the name of
                a failpoint. Events at the same virtual time are one step.
        """
        times: set[int] = set()
        reached = trio.Event()
        ended = trio.Event()

        def count(host: str, event: str, peer: str = "") -> None:
            if not self.event and any(fnmatchcase(f"{host} {event}", pattern) for pattern in at):
                times.add(sim.engine.now)
                if len(times) == self.number:
                    self.event = f"{host} {event} at {sim.now:.4f} s"
                    sim.engine.after(0, trio.Event.set, reached)

        async def disturb_at_step() -> None:
            await reached.wait()
            self.is_disturbing = True
            await disturb()
            self.is_disturbing = False
            ended.set()

        sim.observe(count, count)
        async with in_background(disturb_at_step):
            yield
            sim.observe(lambda *_: None, lambda *_: None)
            if self.event:
                await ended.wait()
