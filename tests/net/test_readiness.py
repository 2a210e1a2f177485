"""A restarted member serves no data older than it acknowledged, and reports readiness only with a quorum."""

from __future__ import annotations

import base64
import json
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest
import trio
from msgspec.structs import replace

from tercet.core.errors import TercetError
from tercet.jepsen_like.campaign.plan import run_plan
from tercet.net.client.rpc.client import RpcClient
from tercet.sim.cluster import Cluster
from tercet.sim.faults.catalog import Fault
from tercet.sim.world.world import SimWorld

from tests.support.net.leaders import leader_of
from tests.support.plans import seeded_plan
from tests.support.plugins.seeds import Scan
from tests.support.simulated_cluster import in_cluster

KEY = base64.b64encode(b"k").decode()
SERIALIZABLE = json.dumps({"key": KEY, "serializable": True})


async def http(sim: SimWorld, method: str, path: str, body: str = "", headers: str = "") -> tuple[int, bytes]:
    """Send one request to n1; return the status and the first bytes of the response."""
    connection = await sim.world_for("browser").net.connect("n1", 2379)
    head = f"{method} {path} HTTP/1.1\r\nHost: n1\r\n{headers}Content-Length: {len(body)}\r\n\r\n"
    try:
        await connection.send_all(f"{head}{body}".encode())
        response = b""
        while b"\r\n" not in response:
            response += await connection.receive(65536)
        return int(response.split()[1]), response
    finally:
        connection.close()


async def write_and_restart_alone(sim: SimWorld, cluster: Cluster) -> None:
    """Have n1 acknowledge a write, kill all members, and restart only n1."""
    async with cluster.client("writer", cluster.endpoints[:1]) as client:
        await client.put(b"k", b"old")
        await sim.sleep(1.0)
        await client.put(b"k", b"new")
        for name in cluster.names:
            sim.kill(name)
    await sim.sleep(0.1)
    sim.host("n1").disk.slow_factor = 100  # a sole voter's election takes long enough for a client to connect
    cluster.start_one("n1")


@pytest.mark.parametrize("size", [1, 3])
def test_first_serializable_read_after_a_kill_has_the_acknowledged_write(size: int) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await write_and_restart_alone(sim, cluster)

        async def restore_quorum() -> None:
            await sim.sleep(2.0)
            for name in cluster.names[1:]:
                cluster.start_one(name)

        async with trio.open_nursery() as nursery, cluster.client("reader", cluster.endpoints[:1]) as client:
            nursery.start_soon(restore_quorum)
            read = await client.get(b"k", serializable=True, timeout=20.0)
            assert [kv.value for kv in read.kvs] == [b"new"]

    in_cluster(test, members=size)


@pytest.mark.nightly
def test_simulation_finds_a_member_that_serves_before_its_replay(scan: Scan) -> None:
    schedule = (Fault(1000, "power-cut-all", 300),)
    plans = (
        seeded_plan(
            seed=seed, nodes=3, seconds=2.0, workloads=("register",), clients=2, pause_ms=30,
            schedule=schedule, mutation="serve-before-replay",
        )
        for seed in scan(range(1, 10))
    )  # fmt: skip
    plan = next(plan for plan in plans if "monotonic state" in run_plan(plan)[0].reason)
    assert run_plan(replace(plan, mutation=""))[0].verdict == "valid"


async def watch_from_now(client: RpcClient) -> None:
    async with client.watch(b"k"):
        pass


@pytest.mark.costly
def test_grpc_calls_get_no_response_while_the_log_tail_is_unconfirmed() -> None:
    calls: list[Callable[[RpcClient], Awaitable[Any]]] = [
        lambda client: client.get(b"k", serializable=True),
        lambda client: client.status(),
        watch_from_now,
    ]

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await write_and_restart_alone(sim, cluster)
        async with cluster.client("reader", cluster.endpoints[:1]) as client:
            for call in calls:
                with client.world.clock.timeout(10.0), suppress(TercetError):
                    pytest.fail(f"served from an old state: {await call(client)}")

    in_cluster(test)


@pytest.mark.costly
def test_http_serves_only_diagnostics_while_the_log_tail_is_unconfirmed() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await write_and_restart_alone(sim, cluster)
        await sim.sleep(1.0)
        general_path = "X-Unusual: 1\r\n"
        for request in (
            ("POST", "/v3/kv/range", SERIALIZABLE),
            ("POST", "/v3/kv/range", SERIALIZABLE, general_path),
            ("POST", "/v3/watch", json.dumps({"create_request": {"key": KEY}})),
            ("POST", "/v3/lease/leases", "{}"),
            ("GET", "/v2/keys/k"),
            ("GET", "/v2/keys/k", "", general_path),
            ("GET", "/v2/members"),
            ("GET", "/readyz/serializable_read"),
        ):
            assert (await http(sim, *request))[0] == 503, request
        for path in ("/livez", "/livez/serializable_read", "/version", "/health?serializable=true"):
            assert (await http(sim, "GET", path))[0] == 200, path

        cluster.start_one("n2")
        status, response = await http(sim, "POST", "/v3/kv/range", SERIALIZABLE)
        assert status == 200
        assert base64.b64encode(b"new") in response

    in_cluster(test, enable_v2=True)


def test_member_with_a_fully_applied_log_serves_serializable_reads_without_a_quorum() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with cluster.client("client", cluster.endpoints[:1]) as client:
            await client.put(b"k", b"v")
            await sim.sleep(2.0)
            for name in cluster.names:
                sim.kill(name)
            await sim.sleep(0.1)
            cluster.start_one("n1")
            assert [kv.value for kv in (await client.get(b"k", serializable=True)).kvs] == [b"v"]

    in_cluster(test)


@pytest.mark.costly
def test_member_serves_after_its_uncommitted_tail_is_replaced_by_a_shorter_one() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await sim.sleep(4.0)
        old = await leader_of(sim, cluster)
        others = [name for name in cluster.names if name != old]
        async with cluster.client("client", (cluster.client_url(old),)) as client:
            for name in others:
                sim.kill(name)
            for _ in range(20):
                with suppress(TercetError):
                    await client.put(b"k", b"lost", timeout=0.03)
            tail = cluster.states[old].log.last_index
            sim.kill(old)
            for name in others:
                cluster.start_one(name)
            await leader_of(sim, cluster)
            cluster.start_one(old)
            assert not (await client.get(b"k", serializable=True)).kvs
            assert cluster.states[old].log.last_index < tail

    in_cluster(test)
