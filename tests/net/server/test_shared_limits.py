"""One client exhausts a small value of each shared limit, and the requests of another client succeed."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest
import trio

from tercet.core.rpc_errors import RpcError
from tercet.sim.cluster import Cluster
from tercet.sim.world.world import SimWorld

from ...simulated_cluster import in_cluster


async def follower_of(sim: SimWorld, cluster: Cluster) -> str:
    await sim.sleep(1)  # let every member publish its name
    return next(name for name in cluster.names if name != cluster.leader())


class Flood:
    """Concurrent calls of one client, and their outcomes."""

    def __init__(self, nursery: trio.Nursery, count: int, call: Callable[[], Awaitable[object]]) -> None:
        self.succeeded = 0
        self.errors: list[str] = []
        for _ in range(count):
            nursery.start_soon(self._call, call)

    async def _call(self, call: Callable[[], Awaitable[object]]) -> None:
        try:
            await call()
        except RpcError as error:
            self.errors.append(error.message)
        else:
            self.succeeded += 1


@pytest.mark.parametrize(("window", "queries"), [(2, 60), (256, 300), (1000, 300)])
def test_calls_to_the_leader_queue_and_delay_no_other_client(window: int, queries: int) -> None:
    """The last window exceeds what the leader accepts."""

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        url = (cluster.client_url(await follower_of(sim, cluster)),)
        async with cluster.client("c1", url) as busy, cluster.client("c2", url) as other:
            lease = (await other.lease_grant(60)).id
            await busy.lease_time_to_live(lease)
            async with trio.open_nursery() as nursery:
                flood = Flood(nursery, queries, lambda: busy.lease_time_to_live(lease))
                await sim.sleep(0.005)
                assert await other.lease_keep_alive_once(lease) == 60
                await other.lease_time_to_live(lease)
                assert window > 2 or flood.succeeded < queries / 2
            assert (flood.succeeded, flood.errors) == (queries, [])

    in_cluster(test, limits={"peer_calls": window})
