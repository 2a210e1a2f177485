"""Run the code blocks of a guide against a simulated member."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import ModuleType

import trio

import tercet

ENDPOINT = "n1:2379"


def load(source: str, **functions: object) -> ModuleType:
    """Execute a recipe, with the ``functions`` that the guide leaves to the reader."""
    recipe = ModuleType(__name__)
    vars(recipe).update(functions, tercet=tercet, trio=trio)
    exec(compile(source, "example", "exec", dont_inherit=True), vars(recipe))
    return recipe


@asynccontextmanager
async def cluster(
    world: tercet.SimulatedWorld, *machines: type[tercet.StateMachine]
) -> AsyncIterator[tercet.Client]:
    async def run_member() -> None:
        async with tercet.member("n1", peers={"n1": "n1"}, machines=machines):
            await trio.sleep_forever()

    world.host("n1", run_member)
    async with tercet.connect(ENDPOINT) as db:
        yield db


async def run_worker(recipe: ModuleType, *arguments: object) -> None:
    async with tercet.connect(ENDPOINT) as db:
        await recipe.serve(db, *arguments)
