"""The lock workload's use of etcd's Lock service."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from tercet.jepsen_like.workloads.features.concurrency import lock
from tercet.jepsen_like.workloads.features.concurrency.holders import Holder
from tercet.net.client.holding.lease import LeaseLost
from tercet.net.world import World
from tercet.sim.cluster import Cluster
from tercet.sim.world.world import SimWorld

from tests.support.simulated_cluster import in_cluster


def test_lock_whose_key_is_gone_before_its_token_is_read_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async def program(_: World) -> None:
            async with cluster.client("client", cluster.endpoints, 5) as client:
                get = client.get

                async def get_after_expiry(key: bytes) -> Any:
                    await client.delete(key)
                    return await get(key)

                monkeypatch.setattr(client, "get", get_after_expiry)
                with pytest.raises(LeaseLost):
                    async with lock._lock_by_service(client, "name"):
                        pytest.fail("the body has run without the lock")

        await sim.start("client", program).done.wait()

    in_cluster(test, members=1)


@pytest.mark.parametrize(("now", "is_justified"), [(0.3, True), (0.299, False)])
def test_lease_may_be_lost_a_rounding_error_before_its_deadline(now: float, is_justified: bool) -> None:
    verdicts = []
    feature: Any = SimpleNamespace(
        clock=SimpleNamespace(monotonic=lambda: now),
        clocks_jump=False,
        check=lambda holds, *args, **kwargs: verdicts.append(holds),
    )
    holder: Any = Holder(feature, "name", "db.lock()")
    holder.handle = SimpleNamespace(key=b"key", lease=SimpleNamespace(id=1))
    holder.operation = SimpleNamespace(since=0)
    holder._lease_valid_until = 0.1 + 0.2
    holder._check_loss_is_justified(LeaseLost("expired"))
    assert verdicts == [is_justified]
