"""A search stops a task of ``spread`` at each of its awaits."""

from __future__ import annotations

import asyncio
import signal

import anyio
import pytest
import trio

import tercet

from tests.support.plugins.tiers import nightly

pytestmark = pytest.mark.costly

STEPS = {"first", "instant", "in a child", "last"}


def interrupted_steps(faults: str, *, on_asyncio: bool = False) -> set[str]:
    """Search, and return the steps in which SIGTERM has ended the task."""
    interrupted = set()

    async def step(name: str, seconds: float, steps: list[str]) -> None:
        steps.append(name)
        await anyio.sleep(seconds)

    async def work(steps: list[str], _key: str, _held: tercet.LockHandle) -> None:
        await step("first", 0.1, steps)
        await step("instant", 0.0005, steps)
        async with anyio.create_task_group() as children:
            children.start_soon(child, steps)

    async def child(steps: list[str]) -> None:
        await step("in a child", 0.1, steps)
        await step("last", 3600, steps)

    async def serve() -> None:
        steps: list[str] = []
        with anyio.open_signal_receiver(signal.SIGTERM) as signals:
            async with tercet.connect() as db, db.spread("work", ["only"], work, steps):
                await anext(signals)
        interrupted.add(steps[-1])

    @tercet.simulate(members=1, faults=faults, seeds=6)
    async def test(world: tercet.SimulatedWorld) -> None:
        world.host("a", (lambda: asyncio.run(serve())) if on_asyncio else serve)
        await trio.sleep(1)

    test()
    return interrupted


@pytest.mark.parametrize("on_asyncio", [False, nightly(True)], ids=["trio", "asyncio"])
def test_default_faults_send_sigterm_at_each_await(
    on_asyncio: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    assert interrupted_steps("all", on_asyncio=on_asyncio) == STEPS
    assert "distinct awaits of tasks: SIGTERM 5 of 5, long pause" in capsys.readouterr().err


@pytest.mark.parametrize("faults", ["all,-terminate", nightly("all,-crash"), nightly("kill")])
def test_other_faults_send_no_sigterm(faults: str) -> None:
    assert interrupted_steps(faults) == set()
