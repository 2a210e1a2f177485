"""The options of calls and named subscriptions on a real member: every kind of client, and ``tercetctl``."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from typing import assert_type

import pytest

import tercet

from tests.support.e2e.processes import TIMEOUT, Cluster
from tests.support.e2e.shop_commands import ctl, order
from tests.support.e2e.shop_machine import FLAGS, Ordered, Shop, order_request


@pytest.fixture
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("options"), 1, flags=list(FLAGS)) as running:
        order(running.members[0], "ann", "tea", 1, 7200)
        yield running


@pytest.mark.costly
def test_gateway_blocking_and_asyncio_clients_share_keys_and_a_subscription(cluster: Cluster) -> None:
    member = cluster.members[0]
    assert member.http("/v3/machine/call", order_request("bob", "jam", 2, 7200) | {"idempotency_key": "k"})

    with tercet.connect_sync(member.endpoint, timeout=TIMEOUT) as db:
        with db.lock("writer", ttl=60) as held:
            db.call(Shop.order, "bob", "jam", 2, 7200, held=held, idempotency_key="k")
        with pytest.raises(tercet.Conflict):
            db.call(Shop.order, "cy", "jam", 4, 7200, held=held)
        assert assert_type(db.call(Shop.sold, serializable=True), int) == 3
        with db.subscribe(Shop, Ordered, name="mail", ttl=60) as events:
            assert [next(events), next(events)] == [(1, Ordered("ann")), (2, Ordered("bob"))]
            events.acknowledge(1)
    assert "  subscription mail  (position: 1, lag: 1)\n" in ctl(cluster, "machine show shop")

    async def consume() -> None:
        async with tercet.connect(member.endpoint, timeout=TIMEOUT) as db:
            async with db.election("boss").campaign("me", ttl=60) as leader:
                await db.call(Shop.order, "cy", "jam", 4, 7200, held=leader)
            async with db.subscribe(Shop, Ordered, name="mail", ttl=60) as events:
                assert await anext(events) == (2, Ordered("bob"))
                await events.acknowledge(2)

    asyncio.run(consume())
    shown = json.loads(ctl(cluster, "machine show shop -w json"))
    assert shown["subscriptions"] == [{"name": "mail", "position": 2, "lag": 1}]
    assert ctl(cluster, "machine unsubscribe shop mail") == "OK\n"
    assert "shop has no subscription 'mail'" in ctl(cluster, "machine unsubscribe shop mail")
