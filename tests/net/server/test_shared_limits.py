"""One client exhausts a small value of each shared limit, and the requests of another client succeed."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack

import pytest
import trio

import tercet
from tercet.core.errors import TercetError
from tercet.core.rpc_errors import TOO_MANY_REQUESTS
from tercet.core.wire.proto import machines_pb2, rpc_pb2
from tercet.net.client.rpc.client import RpcClient
from tercet.net.connections import connection_limits
from tercet.net.server.services import machine_export, snapshots
from tercet.net.statemachine.classes.definition import definition_of
from tercet.sim.cluster import Cluster
from tercet.sim.faults.knobs import override_knobs
from tercet.sim.faults.slow_work import grpc_without_window
from tercet.sim.world.world import SimWorld

from tests.support.plugins.tiers import nightly
from tests.support.simulated_cluster import in_cluster


class Notes(tercet.StateMachine):
    """Counts characters."""

    length: int = 0

    @tercet.command
    def add(self, text: str) -> None:
        """Count a text."""
        self.length += len(text)

    @tercet.query
    def measure(self, text: str) -> int:
        """Return the length of a text."""
        return len(text)


async def call_notes(client: RpcClient, method: str, text: str) -> None:
    """Make one call, without a session, batching or retries."""
    request = machines_pb2.CallRequest(machine="notes", method=method, arguments=f'["{text}"]')
    response = await client.call("/tercetpb.Machines/Call", request, machines_pb2.CallResponse.FromString)
    assert not response.HasField("failure")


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
        except TercetError as error:
            self.errors.append(str(error))
        else:
            self.succeeded += 1


@pytest.mark.costly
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


@pytest.mark.costly
@pytest.mark.parametrize("limit", [{"waiting_bytes": 5000}, {"apply_gap": 10}])
def test_proposals_are_rejected_only_for_the_client_that_has_caused_the_backlog(
    limit: dict[str, int],
) -> None:
    """The followers form a quorum, but the leader applies only entries that are durable locally."""

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await sim.sleep(1)
        leader = cluster.leader()
        assert leader is not None
        url = (cluster.client_url(leader),)
        async with cluster.client("c1", url) as busy, cluster.client("c2", url) as other:
            sim.host(leader).disk.sync_latency_ns = 1_000_000_000
            async with trio.open_nursery() as nursery:
                for _ in range(10):
                    flood = Flood(nursery, 3, lambda: busy.put(b"k", bytes(1000)))
                    await sim.sleep(0.03)
                    if flood.errors:
                        break
                sim.host(leader).disk.sync_latency_ns = 1_000_000
                await other.put(b"other", bytes(1000))
            assert set(flood.errors) == {TOO_MANY_REQUESTS.message}

    in_cluster(test, limits=limit)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("on_leader", "method"),
    [(True, "add"), nightly(True, "measure"), nightly(False, "add"), (False, "measure")],
)
def test_full_queue_of_state_machine_calls_rejects_only_the_client_that_has_filled_it(
    method: str, on_leader: bool
) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        follower = await follower_of(sim, cluster)
        url = (cluster.client_url(str(cluster.leader()) if on_leader else follower),)
        async with cluster.client("c1", url) as busy, cluster.client("c2", url) as other:
            for client in (busy, other):
                await call_notes(client, method, "")
            member = cluster.host_at(url[0])
            sim.pause(member)  # so that the calls of both clients arrive together
            async with trio.open_nursery() as nursery:
                flood = Flood(nursery, 20, lambda: call_notes(busy, method, "x" * 1000))
                await sim.sleep(0.05)
                single = Flood(nursery, 1, lambda: call_notes(other, method, "x" * 2000))
                await sim.sleep(0.05)
                sim.resume(member)
            assert (single.errors, set(flood.errors)) == ([], {TOO_MANY_REQUESTS.message})

    with override_knobs({"calls.queued_bytes_max": 5000}):
        in_cluster(test, machines=(definition_of(Notes),))


@pytest.mark.costly
@pytest.mark.parametrize("on_leader", [True, False])
def test_backlog_of_commands_of_one_client_does_not_delay_another(on_leader: bool) -> None:
    """Each entry has room for one call, and takes about 50 ms."""

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        follower = await follower_of(sim, cluster)
        url = (cluster.client_url(str(cluster.leader()) if on_leader else follower),)
        async with cluster.client("c1", url) as busy, cluster.client("c2", url) as other:
            for client in (busy, other):
                await call_notes(client, "add", "")
            for name in cluster.names:
                sim.host(name).disk.sync_latency_ns = 50_000_000
            async with trio.open_nursery() as nursery:
                flood = Flood(nursery, 40, lambda: call_notes(busy, "add", "x"))
                await sim.sleep(0.2)
                began = sim.now
                await call_notes(other, "add", "y")
                waited = sim.now - began
            assert waited < (sim.now - began) / 3 and not flood.errors

    knobs = {"evaluator.entry_bytes": 1, "evaluator.entries_in_flight": 1}
    with override_knobs(knobs):
        in_cluster(test, machines=(definition_of(Notes),))


@pytest.mark.costly
@pytest.mark.parametrize("path", ["/etcdserverpb.Maintenance/Snapshot", "/tercetpb.Machines/Export"])
def test_stalled_downloads_of_one_client_do_not_fail_that_of_another(
    path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshots, "VIEWS_MAX", 2)
    monkeypatch.setattr(machine_export, "EXPORTS_MAX", 2)
    is_export = path.endswith("Export")
    request = machines_pb2.ExportRequest(machine="notes") if is_export else rpc_pb2.SnapshotRequest()

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with cluster.client("c2") as other:
            await call_notes(other, "add", "x")
            stalled = await sim.world_for("c1").net.connect("n1", 2379)
            await stalled.send_all(grpc_without_window([(path, request.SerializeToString())] * 3, ()))
            await sim.sleep(1)
            assert TOO_MANY_REQUESTS.message.encode() in await stalled.receive(10_000)
            call = (await other.connection()).start(path, ())
            call.send(request.SerializeToString(), end=True)
            assert await call.receive()
            stalled.close()

    in_cluster(test, members=1, machines=(definition_of(Notes),), limits={"stream_queue_bytes": 1})


def test_idle_connections_of_one_host_do_not_lock_out_another(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_limits, "CLIENTS_MAX", 4)

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with AsyncExitStack() as clients:
            for host in ("c1", "c1", "c1", "c1", "c2", "c2"):
                client = await clients.enter_async_context(cluster.client(host))
                await client.put(b"k", b"v")
            excess = await sim.world_for("c1").net.connect("n1", 2379)
            assert await excess.receive(1) == b""
            excess.close()

    in_cluster(test, members=1)
