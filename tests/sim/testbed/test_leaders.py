"""``wait_for_leader`` returns the host of a leader that can work."""

from __future__ import annotations

import pytest
import trio
import trio.testing

import tercet
from tercet import SimulatedWorld

from tests.support.sim.embedded import HOSTS, serve


@pytest.mark.costly
@pytest.mark.parametrize(
    ("is_embedded", "kind"), [(False, "isolate"), (False, "pause"), (False, "deaf"), (True, "power-cut")]
)
def test_wait_returns_the_successor_of_a_disturbed_leader(is_embedded: bool, kind: str) -> None:
    async def test(world: SimulatedWorld) -> None:
        for name in HOSTS if is_embedded else ():
            world.host(name, serve, name)
        first = await world.wait_for_leader()
        with world.inflict(kind, first):
            second = await world.wait_for_leader()
            assert first != second == world.leader
            async with tercet.connect(f"{second}:2379") as db:
                await db.put("key", "value")

    SimulatedWorld(1, members=0 if is_embedded else 3).run(test)


def test_wait_is_a_checkpoint_and_takes_no_time_if_there_is_a_leader() -> None:
    async def test(world: SimulatedWorld) -> None:
        with trio.testing.assert_checkpoints():
            assert await world.wait_for_leader() == "n1"
        assert world.now < 0.01

    SimulatedWorld(1, members=1).run(test)


def test_wait_without_members_ends_at_the_time_limit() -> None:
    with pytest.raises(AssertionError, match="did not finish within 2 s"):
        SimulatedWorld(1, limit=2).run(SimulatedWorld.wait_for_leader)
