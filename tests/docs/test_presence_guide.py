"""Run the examples about presence tables as written."""

from __future__ import annotations

import re

import pytest
import trio

import tercet

from tests.support.docs.recipes import load
from tests.support.paths import DOCS

RECIPE = load("\n".join(re.findall(r"```python\n(.*?)```", (DOCS / "presence.md").read_text(), re.DOTALL)))


class Connection:
    wait_closed = staticmethod(trio.sleep_forever)


def test_unit_test_of_the_guide_passes() -> None:
    RECIPE.test_agent_is_missing_after_its_session()


@pytest.mark.costly
@tercet.simulate(members=1, machines=[RECIPE.Fleet], faults="none", seeds=0)
async def test_agent_of_a_dead_node_is_missing_until_it_connects_again(world):
    async def node():
        async with tercet.connect() as db:
            await RECIPE.on_connect(db, "a1", Connection())

    async with tercet.connect() as db:
        world.host("node", node)
        await trio.sleep(2)
        assert await db.call(RECIPE.Fleet.missing) == []
        with world.crash("node"):
            await trio.sleep(7)
            assert await db.call(RECIPE.Fleet.missing) == ["a1"]
        await trio.sleep(2)
        assert await db.call(RECIPE.Fleet.missing) == []
