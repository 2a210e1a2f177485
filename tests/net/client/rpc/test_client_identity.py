"""Which clusters and incarnations ``RpcClient`` accepts on a new connection."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from math import inf

import pytest
import trio
import trio.testing

from tercet.core.errors import OutcomeUnknown
from tercet.core.incarnation import Incarnation
from tercet.core.rpc_errors import (
    INVALID_AUTH_TOKEN,
    NO_LEADER,
    PERMISSION_DENIED,
    TIMEOUT,
    RpcRejected,
    Status,
)
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.proto.cluster_health_pb2 import IncarnationResponse
from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.errors import (
    ClusterMismatch,
    ClusterRestored,
    Unreachable,
)
from tercet.net.client.rpc.identity import ClusterIdentity
from tercet.net.client.rpc.lease import RENEWAL_SECONDS_MAX, KeepAlive

from tests.support.net.client.proxy import (
    Fault,
    Proxy,
    Request,
    after,
    disconnect,
    end_without_response,
    forward,
    hang,
    overwrite,
    proxied,
    respond,
    takes,
    urls,
)

ORIGINAL = Incarnation(1)
RECOVERED = ORIGINAL.recovered(2, now=1)
FOREIGN = Incarnation(3)
OTHER_CLUSTER = overwrite(rpc.StatusResponse(header=rpc.ResponseHeader(cluster_id=7)))
UNIMPLEMENTED = RpcRejected(Status.UNIMPLEMENTED, "unknown method")


def reports(incarnation: Incarnation, *, is_leaderless: bool = False) -> Fault:
    return overwrite(IncarnationResponse(incarnation=incarnation.encode(), is_leaderless=is_leaderless))


@asynccontextmanager
async def connected(
    proxy: Proxy, first: Fault | None = None, hosts: str = "abc", fallbacks: str = ""
) -> AsyncIterator[RpcClient]:
    """Yield a client that has made a call on "a". ``first`` handles its request for the incarnation."""
    async with proxy.client(hosts, identity=ClusterIdentity(urls(fallbacks))) as client:
        proxy.always("Incarnation", first or reports(ORIGINAL))
        await client.get(b"k")
        await trio.sleep(0.01)
        yield client


@proxied()
async def test_client_skips_a_server_that_fails_the_check(proxy: Proxy) -> None:
    for fault in (
        OTHER_CLUSTER,
        reports(FOREIGN),
        NO_LEADER,
        disconnect,
        UNIMPLEMENTED,
        end_without_response,
    ):
        async with connected(proxy) as client:
            proxy.always("Incarnation", fault, "b")
            if fault in (UNIMPLEMENTED, end_without_response):
                proxy.always("Status", OTHER_CLUSTER)
            client.rotate()
            with takes(0):
                assert await proxy.next_host(client) == proxy.connected_hosts() == "c", fault


@proxied()
async def test_server_without_incarnations_is_checked_by_its_cluster_id(proxy: Proxy) -> None:
    for fault in (UNIMPLEMENTED, PERMISSION_DENIED, INVALID_AUTH_TOKEN, end_without_response):
        async with connected(proxy, fault) as client:
            proxy.always("Status", OTHER_CLUSTER, "b")
            client.rotate()
            assert await proxy.next_host(client) == "c", fault
            assert proxy.hosts("Status") == "bc"


@proxied()
async def test_query_for_the_cluster_id_continues_only_after_a_definite_result(proxy: Proxy) -> None:
    cases: list[tuple[Fault, str]] = [
        (PERMISSION_DENIED, "b"),
        (respond(rpc.StatusResponse()), "b"),
        (TIMEOUT, "c"),
    ]
    for fault, host in cases:
        async with connected(proxy, UNIMPLEMENTED) as client:
            proxy.inject("Status", fault)
            client.rotate()
            assert await proxy.next_host(client) == host


@proxied()
async def test_client_that_has_met_etcd_learns_the_incarnation_from_a_later_check(proxy: Proxy) -> None:
    async with connected(proxy, UNIMPLEMENTED) as client:
        proxy.inject("Incarnation", reports(ORIGINAL), reports(FOREIGN))
        for host in "ba":
            client.rotate()
            assert await proxy.next_host(client) == host
        assert proxy.hosts("Status") == "a"


@proxied()
async def test_mismatch_needs_more_than_half_of_the_named_endpoints(proxy: Proxy) -> None:
    cases = [("ab", "", Unreachable), ("abc", "", ClusterMismatch), ("a", "bcd", ClusterMismatch)]
    for others, fallbacks, kind in cases:
        proxy.down = ""
        async with connected(proxy, hosts="abcd", fallbacks=fallbacks) as client:
            proxy.always("Incarnation", OTHER_CLUSTER, others)
            proxy.down = "abcd".removeprefix(others)
            client.rotate()
            with pytest.raises(kind):
                await client.put(b"k", b"", timeout=1)
            assert not proxy.requests["Put"]
            if kind is ClusterMismatch:
                assert "".join(dial.host for dial in proxy.dials) == "abcda"


@proxied()
async def test_endpoint_of_another_cluster_is_logged_once(
    proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    logged: list[object] = []
    monkeypatch.setattr(proxy.world.probe, "log", lambda *_, **fields: logged.append(fields["url"]))
    async with connected(proxy) as client:
        proxy.always("Incarnation", OTHER_CLUSTER)
        proxy.down = "ac"
        client.rotate()
        with pytest.raises(Unreachable):
            await client.get(b"k", timeout=1)
    assert tuple(logged) == urls("b")


@proxied()
async def test_client_stays_with_an_incarnation_that_has_a_leader(proxy: Proxy) -> None:
    async with connected(proxy) as client:
        proxy.always("Incarnation", hang, "a")
        proxy.always("Incarnation", reports(RECOVERED), "b")
        client.rotate()
        with takes(0):
            assert await proxy.next_host(client) == proxy.connected_hosts() == "c"
        assert client.restores == 0
        assert {dial.first_address for dial in proxy.dials} == {0}


@proxied()
async def test_move_to_a_successor_ends_leases_and_watches_and_is_final(proxy: Proxy) -> None:
    async with connected(proxy) as client, client.watch(b"k") as watch:
        lease = await client.lease_grant(60)
        async with KeepAlive(client, lease.id) as finished:
            pass
        async with KeepAlive(client, lease.id) as alive:
            await trio.sleep(0.1)
            proxy.always("Incarnation", reports(ORIGINAL, is_leaderless=True), "a")
            proxy.always("Incarnation", reports(RECOVERED), "b")
            proxy.always("Incarnation", UNIMPLEMENTED, "c")
            was_lost: list[bool] = []
            client.on_restore.append(lambda: was_lost.append(alive.lost.is_set()))
            client.rotate()
            assert await proxy.next_host(client) == proxy.connected_hosts() == "b"
            assert was_lost == [True] and not finished.lost.is_set()
            await trio.sleep(RENEWAL_SECONDS_MAX)
            assert "b" not in proxy.hosts("LeaseKeepAlive")
        with pytest.raises(ClusterRestored):
            await watch.receive()
        # By its clock, this copy of the first incarnation would be the successor of the third.
        proxy.always("Incarnation", reports(Incarnation(4, origin=1, created_at=2)))
        proxy.always("Incarnation", reports(Incarnation(ORIGINAL.id, origin=1, created_at=3)), "a")
        for host in "cb":
            client.rotate()
            assert await proxy.next_host(client) == host
        assert client.restores == 2


@proxied()
async def test_calls_do_not_wait_for_the_first_incarnation(proxy: Proxy) -> None:
    async with connected(proxy, NO_LEADER) as client:
        proxy.always("Status", OTHER_CLUSTER, "b")
        proxy.always("Incarnation", hang)
        with takes(0):
            assert await proxy.next_host(client) == "c"
        assert proxy.hosts("Incarnation") == "ac"


@proxied()
async def test_late_report_of_another_incarnation_closes_its_connection(proxy: Proxy) -> None:
    for late, hosts in [(ORIGINAL, "ab"), (RECOVERED, "b"), (FOREIGN, "b")]:
        async with connected(proxy, after(0.5, reports(late))) as client, client.watch(b"k"):
            proxy.always("Incarnation", reports(ORIGINAL))
            client.rotate()
            await client.get(b"k")
            await trio.sleep(0.6)
            assert proxy.connected_hosts() == hosts


@proxied()
async def test_request_for_the_incarnation_keeps_no_silent_connection_open(proxy: Proxy) -> None:
    async with connected(proxy, hang) as client:
        proxy.links[0].silence(inf)
        client.rotate()
        await trio.sleep(1.5)
        assert not proxy.connected_hosts()


@proxied()
async def test_late_first_response_of_another_cluster_closes_only_its_connection(proxy: Proxy) -> None:
    async def write() -> None:
        with pytest.raises(OutcomeUnknown):
            await client.put(b"k", b"")

    async with proxy.client(identity=ClusterIdentity()) as client:
        proxy.always("Incarnation", UNIMPLEMENTED)
        proxy.inject("Put", after(0.5, OTHER_CLUSTER))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)
            await trio.sleep(0.1)
            client.rotate()
            await client.get(b"k")
        assert await proxy.next_host(client) == "b"
        assert proxy.hosts("Incarnation") == "a"


@proxied()
async def test_check_frees_its_stream_before_the_first_call(proxy: Proxy) -> None:
    async def end_late(request: Request) -> None:
        request.link.limit_streams(1)
        await request.forward(request.respond)
        await trio.sleep(0.1)
        request.end()

    async with connected(proxy, forward) as client:
        proxy.inject("Incarnation", end_late)
        client.rotate()
        assert await proxy.next_host(client) == "b"


@proxied()
async def test_late_first_response_retires_the_unchecked_connection(proxy: Proxy) -> None:
    async def reconnect_and_forward(request: Request) -> None:
        client.rotate()
        await client.connection()
        await forward(request)

    async with proxy.client(identity=ClusterIdentity()) as client:
        proxy.always("Incarnation", UNIMPLEMENTED)
        proxy.inject("Put", reconnect_and_forward)
        await client.put(b"k", b"")
        assert await proxy.next_host(client) == "c"
