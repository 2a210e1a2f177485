"""The path from a transport to a handler: its rules, unexpected exceptions and the bound on tasks."""

from __future__ import annotations

import json
from typing import Any

import pytest
import trio

from tercet.core.errors import Corruption
from tercet.core.machine import Machine
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import lock_pb2 as lockpb
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.services import METHODS
from tercet.net.common.tasks import in_background
from tercet.net.connections.handler_errors import HANDLER_FAILED
from tercet.net.server.gateway.gateway import ROUTES
from tercet.net.server.http import connection as http_connection
from tercet.net.server.http import handlers
from tercet.net.server.services import cluster as cluster_service
from tercet.net.server.services import dispatch, kv
from tercet.net.server.services.declare import CALLBACKS, Kind
from tercet.net.server.services.key_waiters import KeyWaiters
from tercet.net.server.v2 import keys as v2_keys
from tercet.net.world import World
from tercet.sim.cluster import Cluster
from tercet.sim.world.world import SimWorld

from tests.support.net.server.http_harness import Client
from tests.support.net.server.service_harness import ServiceHarness
from tests.support.simulated_cluster import in_cluster
from tests.support.simulated_host import run_in_world


def test_every_method_has_a_handler_and_only_the_listed_ones_are_callbacks() -> None:
    async def test(world: World) -> None:
        services = ServiceHarness(world).services
        assert services.rules.keys() == METHODS.keys() == {*services.unary, *services.stream}
        assert {path for path, rule in services.rules.items() if rule.kind == Kind.CALLBACK} == CALLBACKS

    run_in_world(test)


def _raising(error: Exception) -> Any:
    def fail(*_: object, **__: object) -> None:
        raise error

    return fail


async def _post(sim: SimWorld, path: str, body: bytes, method: str = "POST") -> tuple[int, bytes]:
    connection = await sim.world_for("laptop").net.connect("n1", 2379)
    client = Client(connection)
    await client.send(method, path, body)
    status, _, text = await client.response()
    connection.close()
    return status, text


async def _grpc(cluster: Cluster, path: str, message: bytes) -> RpcError:
    async with cluster.client("laptop") as client:
        with pytest.raises(RpcError) as failed:
            await (await client.connection()).unary(path, message)
    return failed.value


#: Where the exception is raised, and a request that gets there.
_FAULTS = {
    "callback": (kv, "check_put", "/kv/put", '{"key": "YQ=="}'),
    "after ReadIndex": (Machine, "range", "/kv/range", '{"key": "YQ=="}'),
    "queued read": (Machine, "read_txn", "/kv/txn", "{}"),
    "task": (cluster_service, "list_body", "/cluster/member/list", "{}"),
    "stream": (KeyWaiters, "events", "/election/observe", "{}"),
}


@pytest.mark.parametrize("place", _FAULTS)
def test_exception_in_a_handler_fails_its_call_on_every_transport(
    place: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    owner, name, route, body = _FAULTS[place]

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        monkeypatch.setattr(owner, name, _raising(KeyError("a bug")))
        assert await _grpc(cluster, ROUTES[route], b"\n\x01a" if "key" in body else b"") == HANDLER_FAILED
        status, text = await _post(sim, f"/v3{route}", body.encode())
        assert status == 500 and HANDLER_FAILED.message in text.decode()
        monkeypatch.undo()
        assert (await _post(sim, "/v3/kv/put", b'{"key": "YQ=="}'))[0] == 200
        assert len(sim.failures) == 2, "a simulation reports what the member has survived"
        sim.failures.clear()

    in_cluster(test, members=1)


@pytest.mark.parametrize(("owner", "name", "method", "path"), [
    (http_connection, "encode_small", "POST", "/v3/kv/put"),
    (v2_keys, "event_json", "PUT", "/v2/keys/a"),
    (v2_keys, "parse_simple_write", "PUT", "/v2/keys/a"),
    (handlers, "variables", "GET", "/debug/vars"),
])  # fmt: skip
def test_exception_while_responding_over_http_does_not_stop_the_member(
    owner: object, name: str, method: str, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        monkeypatch.setattr(owner, name, _raising(KeyError("a bug")))
        status, text = await _post(sim, path, b'{"key": "YQ=="}' if method == "POST" else b"", method)
        assert status == 500 and HANDLER_FAILED.message in json.loads(text).values()
        assert (await _post(sim, "/health", b"", "GET"))[0] == 200
        sim.failures.clear()

    in_cluster(test, members=1, enable_v2=True)


@pytest.mark.parametrize("place", _FAULTS)
def test_corruption_that_a_handler_finds_stops_the_member(
    place: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    owner, name, route, body = _FAULTS[place]

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        monkeypatch.setattr(owner, name, _raising(Corruption("a damaged value")))
        connection = await sim.world_for("laptop").net.connect("n1", 2379)
        await Client(connection).send("POST", f"/v3{route}", body.encode())
        await sim.sleep(1)
        assert isinstance(sim.failures.pop()[2], Corruption) and cluster.leader() is None

    in_cluster(test, members=1)


def test_waiting_calls_are_bounded_in_bytes_and_block_no_small_call(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dispatch, "REQUEST_BYTES_MAX", 10_000)

    async def test(world: World) -> None:
        harness, name = ServiceHarness(world), b"x" * 6000
        async with in_background(harness.services.run):
            calls = [harness.call("/v3lockpb.Lock/Lock", lockpb.LockRequest(name=name))]
            await calls[0].finished.wait()
            request, client = lockpb.LockRequest(name=name), calls[0].client
            calls += [harness.call("/v3lockpb.Lock/Lock", request, client) for _ in range(3)]
            await world.clock.sleep(1)
            assert [call.status for call in calls[1:]].count(None) == 2
            assert (8, "etcdserver: too many requests") in [call.status for call in calls]
            await harness.wait("Maintenance/Status", rpc.StatusRequest())
            await harness.wait("/v3lockpb.Lock/Lock", lockpb.LockRequest(name=b"y" * 6000))  # another client

    run_in_world(test)


def test_calls_of_one_method_are_bounded_in_number_only_for_the_client_that_has_them() -> None:
    async def test(world: World) -> None:
        harness = ServiceHarness(world)
        limit, held = harness.services.rules["/etcdserverpb.Auth/Authenticate"].calls_max, []
        harness.member.requests.read_index = lambda done, deadline: held.append(done)
        async with trio.open_nursery() as nursery:
            request = rpc.AuthenticateRequest()
            calls = [harness.call("Auth/Authenticate", request)]
            calls += [harness.call("Auth/Authenticate", request, calls[0].client) for _ in range(limit)]
            await world.clock.sleep(1)
            calls.append(harness.call("Auth/Authenticate", request))
            await world.clock.sleep(1)
            assert [call.status for call in calls if call.status] == [(8, "etcdserver: too many requests")]
            nursery.cancel_scope.cancel()

    run_in_world(test)
