"""A lease is lost when its deadline passes, even if the client's own tasks have not run since."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest

import tercet
from tercet.net.world import Clock

from tests.support.net.client.world import ClusterEnv, with_cluster


class _SkippingClock:
    """A clock that can skip time without running any timer, as if the caller had blocked the event loop."""

    def __init__(self, clock: Clock) -> None:
        self.skipped = 0.0  # in seconds
        self._clock = clock  # the host's

    def monotonic(self) -> float:
        return self._clock.monotonic() + self.skipped

    def __getattr__(self, name: str) -> object:
        return getattr(self._clock, name)


def test_body_that_blocks_the_event_loop_for_the_ttl_loses_its_lease() -> None:
    async def test(setting: ClusterEnv) -> None:
        world = setting.sim.world_for("app")
        clock: Any = _SkippingClock(world.clock)
        async with setting.connect(world=dataclasses.replace(world, clock=clock)) as db:
            with pytest.raises(tercet.LeaseLost):
                async with db.lease(2) as lease:
                    was_lost_before = lease.lost
                    clock.skipped += lease.ttl
                    is_lost = lease.lost
            assert is_lost and not was_lost_before

    with_cluster(test)
