"""Tests that password hashing shares the compute port with its other users."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import TypeVar

import trio

from tercet.net.server.auth.passwords import Passwords
from tercet.net.world import World

from tests.support.simulated_host import run_in_world

T = TypeVar("T")


class OneThread:
    """A compute port that runs one function per second, in order of arrival."""

    def __init__(self, world: World) -> None:
        self._clock, self._lock = world.clock, trio.StrictFIFOLock()

    async def run(self, function: Callable[[], T]) -> T:
        async with self._lock:
            await self._clock.sleep(1)
            return function()


def test_burst_of_logins_delays_other_computations_by_a_few_hashes() -> None:
    async def test(world: World) -> None:
        world = replace(world, compute=OneThread(world))
        passwords = Passwords(world, 4)
        async with trio.open_nursery() as nursery:
            for _ in range(30):
                nursery.start_soon(passwords.hash, "password")
            await world.clock.sleep(0.5)
            with world.clock.timeout(6) as scope:
                await world.compute.run(str)
            assert not scope.cancelled_caught

    run_in_world(test)


def test_burst_of_logins_of_one_client_delays_another_login_by_a_few_hashes() -> None:
    async def test(world: World) -> None:
        world = replace(world, compute=OneThread(world))
        passwords = Passwords(world, 4)
        async with trio.open_nursery() as nursery:
            for _ in range(30):
                nursery.start_soon(passwords.matches, "guess", b"", "busy")
            await world.clock.sleep(0.5)
            with world.clock.timeout(6) as scope:
                await passwords.hash("password", "other")
            assert not scope.cancelled_caught

    run_in_world(test)
