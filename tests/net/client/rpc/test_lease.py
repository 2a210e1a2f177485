"""When and where a client renews a lease, and when it considers the lease lost."""

from __future__ import annotations

from itertools import pairwise
from math import inf
from typing import Any

import pytest
import trio
import trio.testing

from tercet.core.errors import Rejected, Unavailable
from tercet.core.rpc_errors import (
    INVALID_AUTH_TOKEN,
    NO_LEADER,
    NOT_SUPPORTED_FOR_LEARNER,
)
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.proto.cluster_health_pb2 import IncarnationResponse
from tercet.net.client.rpc.client import RpcClient, open_client
from tercet.net.client.rpc.errors import (
    ConnectionLost,
    NotProcessed,
    RequestTimedOut,
)
from tercet.net.client.rpc.identity import ClusterIdentity
from tercet.net.client.rpc.lease import RENEWAL_SECONDS_MAX, TRUSTED_FRACTION, KeepAlive
from tercet.net.client.rpc.retry import LEARNERS_MAX
from tercet.net.real.client_world import client_world

from tests.support.net.client.proxy import (
    Fault,
    Proxy,
    Request,
    about,
    after,
    end_without_response,
    hang,
    overwrite,
    proxied,
    refuse,
    takes,
    urls,
)
from tests.support.net.membership import LOGIN

RENEWAL = "LeaseKeepAlive"


async def keep_alive(client: RpcClient, ttl: int, seconds_left: float, **options: Any) -> KeepAlive:
    lease = await client.lease_grant(ttl)
    return KeepAlive(client, lease.id, alive_until=client.world.clock.monotonic() + seconds_left, **options)


@proxied()
async def test_failed_renewal_ends_its_stream_and_leaves_the_member(proxy: Proxy) -> None:
    cases: list[tuple[Fault, type[Exception], float | None, float]] = [
        (NO_LEADER, Unavailable, None, 0),
        (INVALID_AUTH_TOKEN, Rejected, None, 0),
        (refuse, NotProcessed, None, 0),
        (end_without_response, RequestTimedOut, None, 0),
        (hang, RequestTimedOut, None, 1),
        (hang, RequestTimedOut, 0.5, 0.5),
    ]
    for fault, kind, timeout, seconds in cases:
        async with proxy.client(request_timeout=1) as client:
            proxy.inject(RENEWAL, fault)
            with takes(seconds), pytest.raises(kind):
                await client.lease_keep_alive_once(1, timeout=timeout)
            assert not proxy.open_methods()
            for _ in range(2):
                assert await client.lease_keep_alive_once(1) == 0
            assert proxy.hosts(RENEWAL) == "abb"
            assert proxy.requests[RENEWAL][-1].is_half_closed
    proxy.down = "abc"
    async with proxy.client() as client:
        assert await client.send_keepalive(1, timeout=0.1) is None


@proxied()
async def test_renewal_skips_a_few_learners_if_there_is_another_endpoint(proxy: Proxy) -> None:
    for hosts, attempts in [("a", 1), ("ab", 1 + LEARNERS_MAX)]:
        async with proxy.client(hosts) as client:
            proxy.inject(RENEWAL, *[NOT_SUPPORTED_FOR_LEARNER] * 10)
            with pytest.raises(Unavailable):
                await client.lease_keep_alive_once(1)
            assert proxy.hosts(RENEWAL) == (hosts * attempts)[:attempts]


@proxied()
async def test_renewal_logs_in_once(proxy: Proxy) -> None:
    async with proxy.client(login=LOGIN) as client:
        proxy.inject(RENEWAL, INVALID_AUTH_TOKEN, INVALID_AUTH_TOKEN)
        with pytest.raises(Rejected):
            await client.lease_keep_alive_once(1)
        assert (proxy.hosts(RENEWAL), proxy.hosts("Authenticate")) == ("aa", "a")


@proxied()
async def test_renewal_on_a_silent_member_ends_soon_after_the_client_has_left_it(proxy: Proxy) -> None:
    async def fall_silent(request: Request) -> None:
        request.link.silence(inf)
        client.rotate()

    async with proxy.client() as client:
        proxy.inject(RENEWAL, after(0.01, fall_silent))
        with takes(1), pytest.raises(ConnectionLost):
            await client.lease_keep_alive_once(1)


@proxied()
async def test_interval_and_deadline_count_from_the_request(proxy: Proxy) -> None:
    for ttl, interval in [(1, 1 / 3), (3, 1), (60, RENEWAL_SECONDS_MAX)]:
        async with proxy.client() as client:
            granted = overwrite(rpc.LeaseKeepAliveResponse(TTL=ttl))
            proxy.inject(RENEWAL, granted, after(0.2, granted), after(0.2, granted))
            lease = await client.lease_grant(60)
            started_at = client.world.clock.monotonic()
            async with KeepAlive(client, lease.id) as alive:
                await trio.sleep(2 * interval + 0.3)
            assert not alive.lost.is_set()
            assert proxy.times(RENEWAL) == about([0, interval, 2 * interval])
            assert alive.alive_until == about(started_at + 2 * interval + ttl * TRUSTED_FRACTION)


@proxied()
async def test_late_renewals_are_hedged_until_the_deadline(proxy: Proxy) -> None:
    cases: list[tuple[float, dict[str, float], float, float]] = [
        (6, {}, 2, 1),
        (6, {"latency": 0.75}, 1.25, 1.5),
        (0.6, {}, 0.2, 0.25),
    ]
    for seconds_left, options, first_pause, hedge_delay in cases:
        async with proxy.client() as client:
            proxy.always(RENEWAL, hang)
            started_at = trio.current_time()
            with takes(seconds_left):
                async with await keep_alive(client, 60, seconds_left, **options) as alive:
                    await alive.lost.wait()
            assert proxy.requests[RENEWAL][0].sent_at - started_at == about(first_pause)
            assert proxy.times(RENEWAL)[1] == about(hedge_delay)
            assert proxy.hosts(RENEWAL).startswith("ab")


@proxied()
async def test_hedges_end_after_two_slow_responses(proxy: Proxy) -> None:
    async with proxy.client() as client:
        proxy.always(RENEWAL, after(1.2))
        async with await keep_alive(client, 6, 5.3) as alive:
            await trio.sleep(7.5)
        assert not alive.lost.is_set()
        assert proxy.hosts(RENEWAL) == "abbcc"


@proxied()
async def test_pauses_after_failed_renewals_grow_and_then_shrink(proxy: Proxy) -> None:
    losses: list[float] = []
    async with proxy.client() as client:
        proxy.always(RENEWAL, NO_LEADER)
        async with await keep_alive(
            client, 60, 6, on_lost=lambda: losses.append(trio.current_time())
        ) as alive:
            await alive.lost.wait()
    [lost_at] = losses
    pauses = [later - earlier for earlier, later in pairwise(proxy.times(RENEWAL))]
    assert pauses[0] < 0.1 and max(pauses) > 0.3 and pauses[-1] < 0.1
    assert proxy.requests[RENEWAL][-1].sent_at == about(lost_at)


@proxied()
async def test_lease_is_lost_immediately_if_it_is_gone_or_past_its_deadline(proxy: Proxy) -> None:
    async with proxy.client() as client:
        for alive in (KeepAlive(client, 1), await keep_alive(client, 60, -1)):
            with takes(0):
                async with alive:
                    await alive.lost.wait()


@proxied()
async def test_lease_outlasts_a_short_time_with_another_cluster(proxy: Proxy) -> None:
    async with (
        proxy.client("a", identity=ClusterIdentity()) as client,
        await keep_alive(client, 3, 2) as alive,
    ):
        other_cluster = overwrite(IncarnationResponse(header=rpc.ResponseHeader(cluster_id=7)))
        proxy.inject("Incarnation", *[other_cluster] * 3)
        client.rotate()
        await trio.sleep(2.5)
        assert not alive.lost.is_set()


@proxied()
async def test_hung_application_renews_nothing(proxy: Proxy) -> None:
    async with proxy.client() as client, await keep_alive(client, 60, 1) as alive:
        client.ping_application = trio.sleep_forever
        with takes(1):
            await alive.lost.wait()
        assert not proxy.requests[RENEWAL]


@proxied()
async def test_response_after_the_deadline_ends_the_renewals(proxy: Proxy) -> None:
    async with proxy.client() as client, await keep_alive(client, 4, 3) as alive:
        proxy.inject(RENEWAL, after(0.2))
        await trio.sleep(1.1)
        alive.alive_until -= 2  # as if the event loop had been blocked
        await trio.sleep(1.5)
        assert alive.lost.is_set()
        assert proxy.hosts(RENEWAL) == "a"


def test_deadline_is_checked_on_the_own_loop_and_keeps_the_exception_of_the_body() -> None:
    async def main() -> None:
        async def check() -> None:
            alive.check_deadline()

        async with open_client(client_world("test"), urls("a")) as client:
            body = trio.CancelScope()
            alive = KeepAlive(client, 1, alive_until=client.world.clock.monotonic(), on_lost=body.cancel)
            await trio.to_thread.run_sync(alive.check_deadline)
            await trio.to_thread.run_sync(trio.run, check)
            assert not alive.lost.is_set()
            with pytest.raises(KeyError), body:
                async with alive:
                    raise KeyError
            assert alive.lost.is_set()

    trio.run(main, clock=trio.testing.MockClock())
