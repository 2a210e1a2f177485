"""A search whose runs are all discarded ends, and does not pass."""

from __future__ import annotations

from pathlib import Path

import hypothesis
import pytest
import trio
from hypothesis.errors import FailedHealthCheck, Unsatisfiable

import tercet


@pytest.mark.costly
@pytest.mark.parametrize("options", [{"seeds": 3}, {}], ids=["fixed seeds", "default"])
def test_search_ends_although_its_power_cuts_have_no_end(options):
    runs = []

    @hypothesis.settings(max_examples=10, database=None, derandomize=True)
    @tercet.simulate(clients=1, **options)
    async def test(world):
        runs.append(trio.current_time())
        assert len(runs) < 500
        await world.clients[0].run(Path("file").write_text, "text")
        hypothesis.assume(False)

    with pytest.raises((Unsatisfiable, FailedHealthCheck)):
        test()
    assert len(runs) > 3
