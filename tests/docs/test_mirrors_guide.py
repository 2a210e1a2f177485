"""Run the examples about mirrors as written."""

from __future__ import annotations

import re

import pytest
import trio

import tercet

from tests.support.docs.recipes import load
from tests.support.paths import DOCS

pytestmark = pytest.mark.costly

*ASYNC_BLOCKS, BLOCKING = re.findall(r"```python\n(.*?)```", (DOCS / "mirrors.md").read_text(), re.DOTALL)
RECIPE = load("\n".join(ASYNC_BLOCKS))
simulate_once = tercet.simulate(members=1, clients=1, machines=[RECIPE.Flags], faults="none", seeds=0)


@simulate_once
async def test_changes_are_logged_and_only_the_banner_survives_an_outage(world):
    lines = []
    RECIPE.print = lambda *words: lines.append(words)
    async with tercet.connect() as db, db.mirror(RECIPE.Flags.users) as flags, trio.open_nursery() as nursery:
        nursery.start_soon(RECIPE.log_changes, flags)
        await RECIPE.check_flags(db)
        await db.call(RECIPE.Flags.allow, "acme", "banner", ["bob"])
        await flags.latest()
        with world.pause("n1"):
            await trio.sleep(5.1)
            with pytest.raises(tercet.Unavailable):
                flags.current()
            assert RECIPE.banner_users(flags) == ["bob"]
        nursery.cancel_scope.cancel()
    assert lines == [(("acme", "beta"), ["ann"]), (("acme", "banner"), ["bob"])]


@simulate_once
async def test_blocking_program_reads_a_global_mirror(world):
    def program():
        recipe = load(BLOCKING, Flags=RECIPE.Flags)
        return recipe.is_allowed("ann"), recipe.is_allowed("eve")

    async with tercet.connect() as db:
        await RECIPE.check_flags(db)
    assert await world.clients[0].run(program) == (True, False)
