"""With stable streams, a draw or a message has no lasting effect on later ones."""

from __future__ import annotations

import os
import random
from collections.abc import Callable

import pytest
import trio

from tercet import SimulatedWorld
from tercet.sim.testbed.control import WorldControl


def new_world(*, is_stable: bool = True) -> SimulatedWorld:
    world = SimulatedWorld(1)
    if is_stable:
        WorldControl(world).stabilize_random()
    return world


def values_of(draw: Callable[[], object], extra_draws: int, *, is_stable: bool) -> list[object]:
    """Return a value of another host right after the extra draws, and later values of the same host."""

    async def draw_after(seconds: float, count: int) -> list[object]:
        await trio.sleep(seconds)
        return [draw() for _ in range(count)]

    async def test(world: SimulatedWorld) -> list[object]:
        await world.host("a").run(draw_after, 0, extra_draws)
        values = await world.host("b").run(draw_after, 0, 1)
        values += await world.host("a").run(draw_after, 1, 2)
        return values + await world.host("a").run(draw_after, 1, 1)

    return new_world(is_stable=is_stable).run(test)


@pytest.mark.parametrize(
    "draw",
    [
        lambda: random.random(),
        lambda: random.uniform(1, 2),
        lambda: random.randrange(2**60),
        lambda: os.urandom(8),
    ],
    ids=["random", "uniform", "randrange", "urandom"],
)
def test_extra_draw_shifts_neither_other_hosts_nor_later_times(draw: Callable[[], object]) -> None:
    values = values_of(draw, 1, is_stable=True)
    assert len(set(values)) == len(values)
    assert values_of(draw, 2, is_stable=True) == values
    assert values_of(draw, 2, is_stable=False) != values_of(draw, 1, is_stable=False)


def test_extra_message_does_not_shift_later_delays() -> None:
    def last_delay(extra_messages: int) -> int:
        async def test(world: SimulatedWorld) -> int:
            world.host("a")
            world.host("b")
            [link] = WorldControl(world).kernel.sim.network.links(["a"], ["b"])
            for _ in range(extra_messages):
                link.delay()
            await trio.sleep(1)
            return link.delay()

        return new_world().run(test)

    assert last_delay(0) == last_delay(1)


def test_program_that_seeds_the_module_gets_its_sequence() -> None:
    async def test(world: SimulatedWorld) -> float:
        random.seed(5)
        return random.random()

    assert new_world().run(test) == random.Random(5).random()


def test_program_that_restores_a_state_repeats_its_draws() -> None:
    async def test(world: SimulatedWorld) -> None:
        state = random.getstate()
        first = random.randrange(2**60)
        random.setstate(state)
        assert random.randrange(2**60) == first

    original = random.random
    new_world().run(test)
    assert random.random is original
    assert "random" not in vars(random._inst)
