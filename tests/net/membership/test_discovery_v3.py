"""Tests of the v3 discovery watch."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

from tercet.net.client.rpc.errors import Compacted
from tercet.net.membership.discovery_base import DiscoveryState
from tercet.net.membership.discovery_v3 import V3Discovery
from tercet.net.world import World

from tests.support.simulated_host import run_in_world


def test_wait_returns_when_watch_revision_is_compacted() -> None:
    @asynccontextmanager
    async def watch(*_: Any, **__: Any) -> AsyncIterator[None]:
        raise Compacted(9)
        yield

    async def run(world: World) -> bool:
        client: Any = SimpleNamespace(watch=watch)
        with world.clock.timeout(600) as scope:
            await V3Discovery(world, client, "token").wait(DiscoveryState(3, {}, 5))
        return scope.cancelled_caught

    assert not run_in_world(run, seed=1)
