"""Run an async function as the program of a simulated host."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

from tercet.net.world import World
from tercet.sim.world.world import SimWorld

__all__ = ["run_in_world"]

T = TypeVar("T")


def run_in_world(
    async_fn: Callable[[World], Awaitable[T]], seed: int = 0, *, name: str = "node", full_log: bool = False
) -> T:
    """Run ``await async_fn(world)`` as the program of one simulated host and return its result.

    Do not call this inside ``trio.run``. Exceptions from the function propagate; see also ``Engine.run``.
    """
    sim = SimWorld(seed, (name,), full_log=full_log)

    async def main() -> T:
        return await async_fn(sim.adopt(name))

    return sim.run(main)
