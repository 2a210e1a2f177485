"""``Traffic/Top``: the sampler's estimates, the keys of requests, and reports of simulated clusters."""

from __future__ import annotations

import base64
import json
from collections import Counter
from collections.abc import Iterable
from random import Random
from typing import Any

import pytest
import trio
from google.protobuf.message import Message

import tercet
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import election_pb2, lock_pb2, machines_pb2, traffic_pb2
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.cli.ctl.commands.traffic import render
from tercet.net.client.rpc.client import RpcClient, open_client
from tercet.net.server.traffic import monitor
from tercet.net.server.traffic.keys import key_of, longest_prefix
from tercet.net.server.traffic.monitor import Load, Report, TrafficMonitor
from tercet.net.server.traffic.sampler import Sampler
from tercet.net.server.traffic.summary import MemberReport, summarize
from tercet.net.world import World
from tercet.sim.cluster import Cluster
from tercet.sim.faults.operator import call_unary
from tercet.sim.world.world import SimWorld

from tests.support.net.server.console_requests import request as http_request
from tests.support.simulated_cluster import in_cluster
from tests.support.simulated_host import run_in_world

TOP = "/tercetpb.Traffic/Top"
PUT = "/etcdserverpb.KV/Put"
TXN = "/etcdserverpb.KV/Txn"


def estimate(
    calls: Iterable[tuple[float, str, int]], seed: int = 1
) -> tuple[Counter[str], Counter[str], int]:
    """Sample (time, client, size) tuples. Return the requests and bytes by client, and the samples."""
    sampler = Sampler(Random(seed), 0.0)
    requests: Any = Counter()
    sizes: Any = Counter()
    samples = 0
    adapt_at = 0.0
    for now, client, size in calls:
        if now >= adapt_at:
            adapt_at = now + 1
            sampler.adapt(now)
        sampler.countdown -= size + sampler.call_bytes
        if sampler.countdown < 0:
            weight = sampler.take(1, size, now)
            requests[client] += weight
            sizes[client] += weight * size
            samples += 1
    return requests, sizes, samples


@pytest.mark.parametrize("period", [2, 4, 5])
def test_sampler_estimates_each_client_of_strictly_periodic_traffic(period: int) -> None:
    """A fixed interval of 100 calls, which is the mean here, would sample only one of the clients."""
    requests, _, samples = estimate((number / 2000, str(number % period), 50) for number in range(120_000))
    assert 1000 < samples < 1500
    for client in range(period):
        assert requests[str(client)] == pytest.approx(120_000 / period, rel=0.2)


def test_sampler_estimates_small_requests_next_to_huge_responses() -> None:
    def calls() -> Iterable[tuple[float, str, int]]:
        for number in range(120_000):
            yield number / 2000, "small", 50
            if number % 100 == 0:
                yield number / 2000, "huge", 5_000_000

    requests, sizes, _ = estimate(calls())
    assert requests["small"] == pytest.approx(120_000, rel=0.15)
    assert sizes["huge"] == pytest.approx(1200 * 5_000_000, rel=0.15)


def test_sampler_is_unbiased_for_bursts_and_exact_once_they_have_ended() -> None:
    def calls() -> Iterable[tuple[float, str, int]]:
        for second in range(0, 300, 5):
            yield from [(second, "burst", 50)] * 2000
        for second in range(310, 340):
            yield second, "quiet", 50

    requests, _, _ = estimate(calls())
    assert requests["burst"] == pytest.approx(120_000, rel=0.15)
    assert requests["quiet"] == 30


def test_monitor_is_bounded_and_misses_no_large_or_slow_call(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(monitor, "SAMPLES_KEPT", 50)

    async def test(world: World) -> None:
        traffic = TrafficMonitor(world, lambda metadata, name: "u" * 1000)
        traffic.timed_paths = {PUT}
        for number in range(20_000):
            if number % 1000 == 0:
                await world.clock.sleep(1)
            request = rpc.PutRequest(key=b"%d/" % number + b"k/" * 500).SerializeToString()
            sent = 5000 if number == 7777 else 0
            seconds = 0.1 if number == 8888 else 0.001
            traffic.record_call(PUT, {}, f"host{number}:1", request, sent, traffic.now() - seconds)
        report = traffic.report()
        assert len(report.loads) == 50 and report.seconds < 10
        assert all(len(load.prefix) <= 128 and len(load.user) == 64 for load in report.loads)
        assert (report.largest[0].remote, report.slowest[0].remote) == ("host7777:1", "host8888:1")
        await world.clock.sleep(61)
        report = traffic.report()
        assert (report.loads, report.largest, report.slowest, report.seconds) == ([], [], [], 60)

    run_in_world(test)


def put_op(key: bytes, value: bytes = b"secret") -> rpc.RequestOp:
    return rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=value))


@pytest.mark.parametrize(
    ("path", "message", "key"),
    [
        (PUT, rpc.PutRequest(key=b"a/b", value=b"secret", lease=7), b"a/b"),
        (PUT, rpc.PutRequest(value=b"secret"), b""),
        (TXN, rpc.TxnRequest(compare=[rpc.Compare(target="VALUE", key=b"a/b", value=b"secret")]), b"a/b"),
        (TXN, rpc.TxnRequest(failure=[rpc.RequestOp(request_txn={"success": [put_op(b"a/b")]})]), b"a/b"),
        ("/etcdserverpb.Watch/Watch", rpc.WatchRequest(create_request={"key": b"a/"}), b"a/"),
        ("/etcdserverpb.Auth/Authenticate", rpc.AuthenticateRequest(name="u", password="secret"), b""),
        (
            "/v3electionpb.Election/Proclaim",
            election_pb2.ProclaimRequest(leader={"name": b"e"}, value=b"secret"),
            b"e",
        ),
        ("/tercetpb.Machines/Call", machines_pb2.CallRequest(machine="m", arguments="secret"), b"machine/m/"),
        (
            "/tercetpb.Machines/CallMany",
            machines_pb2.CallManyRequest(calls=[{"machine": "m"}]),
            b"machine/m/",
        ),
        (
            "/tercetpb.Machines/CallMany",
            machines_pb2.CallManyRequest(calls_with_options=[{"machine": "m"}]),
            b"machine/m/",
        ),
        (
            "/tercetpb.Machines/CallMany",
            machines_pb2.CallManyRequest(queries={"machine": "m"}),
            b"machine/m/",
        ),
    ],
)
def test_key_of_a_request_is_never_a_value_also_if_it_is_truncated(
    path: str, message: Message, key: bytes
) -> None:
    request = message.SerializeToString()
    assert key_of(path, request, Random(1)) == key
    for length in range(len(request)):
        assert key_of(path, request[:length], Random(length)) in (key, b"")
    assert key_of(path, b"\xff" * 100, Random(1)) == b""


def test_transaction_counts_for_its_keys_in_proportion_to_their_operations() -> None:
    request = rpc.TxnRequest(success=[put_op(b"index/1", bytes(100)), put_op(b"blob/1", bytes(1000))])
    rng = Random(1)
    keys = Counter(key_of(TXN, request.SerializeToString(), rng) for _ in range(1000))
    assert keys.keys() == {b"index/1", b"blob/1"}
    assert 850 < keys[b"blob/1"] < 950


def summary_of(*groups: tuple[str, bytes, int], weight: float = 1.0) -> traffic_pb2.TopResponse:
    """Summarize puts, given their addresses, keys and numbers of samples."""
    loads = []
    for remote, key, samples in groups:
        loads += [Load(remote, "", PUT, longest_prefix(key), weight, weight, 0, 1, weight)] * samples
    return summarize([MemberReport(1, "n1", Report(0, 60, loads, [], []))])


def test_summary_lists_no_client_or_prefix_with_one_heavily_weighted_sample() -> None:
    jobs = [("heavy:1", b"jobs/%d/state" % number, 1) for number in range(20)]
    response = summary_of(*jobs, ("unlucky:1", b"config/1", 1), weight=100)
    assert [client.address for client in response.clients] == ["heavy:1"]
    assert [prefix.prefix for prefix in response.prefixes] == ["jobs/"]
    assert response.total.requests == 2100


@pytest.mark.parametrize(
    ("pattern", "prefix"),
    [
        (b"jobs/%d", "jobs/"),
        (b"/jobs/%d/state", "/jobs/"),
        (b"/registry/pods/default/%d", "/registry/pods/default/"),
        (b"user:%d", "user:"),
        (b"key%d", "key"),
        (b"\x1b[2J\xff\xc3\xa9/%d", "\\x1b[2J\\xffé/"),
    ],
)
def test_summary_names_the_prefix_that_a_clients_keys_share(pattern: bytes, prefix: str) -> None:
    heavy = [("heavy:1", pattern % number, 10) for number in range(50)]
    response = summary_of(("light:1", b"/registry/nodes/1", 20), *heavy)
    assert (response.clients[0].address, response.clients[0].prefix) == ("heavy:1", prefix)
    assert (response.prefixes[0].prefix, response.prefixes[0].address) == (prefix, "heavy:1")


def test_summary_adds_up_the_connections_of_a_host_and_lists_its_busy_ones() -> None:
    short_lived = [(f"a:{port}", b"cron/1", 1) for port in range(100)]
    response = summary_of(*short_lived, ("a:500", b"jobs/1", 300), ("b:1", b"app/1", 350))
    assert [(client.address, client.amount.requests) for client in response.clients] == [
        ("a", 400),
        ("b:1", 350),
    ]
    assert [(part.address, part.prefix) for part in response.clients[0].connections] == [("a:500", "jobs/")]


async def top(client: RpcClient) -> traffic_pb2.TopResponse:
    return await client.call(TOP, traffic_pb2.TopRequest(), traffic_pb2.TopResponse.FromString)


def by_host(sim: SimWorld, response: traffic_pb2.TopResponse) -> dict[str, traffic_pb2.TopClient]:
    names = {host.address: name for name, host in sim.hosts.items()}
    return {names[client.address.partition(":")[0]]: client for client in response.clients}


@pytest.mark.costly
def test_top_covers_grpc_the_gateway_transactions_and_streams_on_all_members() -> None:
    responses = []

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        def client_of(host: str, member: str) -> RpcClient:
            return cluster.client(host, (cluster.client_url(member),))

        value = b"secret" * 2000
        async with client_of("writer", "n1") as writer, client_of("watcher", "n2") as watcher:
            async with watcher.watch(b"quiet/"), watcher.watch(b"blobs/", range_end=b"blobs0") as watch:
                for number in range(10):
                    await sim.sleep(0.5)
                    await call_unary(
                        writer, "KV/Txn", rpc.TxnRequest(success=[put_op(b"blobs/%d" % number, value)])
                    )
                    await anext(watch)
            lease = (await call_unary(writer, "Lease/LeaseGrant", rpc.LeaseGrantRequest(TTL=60))).ID
        for path, size in (("put", 10), ("put", 20_000), ("range", 0)):  # inline, in a task, inline
            await sim.sleep(0.5)
            fields = {"key": b"web/page", "value": bytes(size)} if size else {"key": b"web/page"}
            body = json.dumps({name: base64.b64encode(data).decode() for name, data in fields.items()})
            assert (await http_request(sim, "n3", "POST", f"/v3/kv/{path}", body.encode()))[0] == 200
        await sim.sleep(0.5)
        async with client_of("lister", "n3") as lister:
            call = (await lister.connection()).start("/etcdserverpb.KV/RangeStream")
            call.send(rpc.RangeRequest(key=b"blobs/", range_end=b"blobs0").SerializeToString(), end=True)
            while await call.receive() is not None:
                pass
        async with client_of("holder", "n1") as holder:
            call = (await holder.connection()).start("/etcdserverpb.Lease/LeaseKeepAlive")
            call.send(rpc.LeaseKeepAliveRequest(ID=lease).SerializeToString())
            await call.receive()
        async with client_of("admin", "n2") as admin:
            response = await top(admin)
        responses.append(response)

        clients = by_host(sim, response)
        assert {host: (client.method, client.prefix) for host, client in clients.items()} == {
            "writer": ("Txn", "blobs/"),
            "watcher": ("Watch", "blobs/"),
            "laptop": ("Put", "web/"),
            "lister": ("RangeStream", "blobs/"),
            "holder": ("LeaseKeepAlive", ""),
        }
        assert (clients["writer"].amount.requests, clients["laptop"].amount.requests) == (11, 3)
        assert clients["writer"].amount.received_bytes == pytest.approx(120_000, rel=0.02)
        assert clients["watcher"].amount.sent_bytes == pytest.approx(120_000, rel=0.02)
        assert clients["lister"].amount.sent_bytes == pytest.approx(120_000, rel=0.02)
        assert clients["laptop"].amount.received_bytes == pytest.approx(20_000, rel=0.02)
        assert clients["laptop"].amount.sent_bytes == pytest.approx(20_000, rel=0.02)
        assert response.prefixes[0].prefix == "blobs/"
        largest = response.largest[0]
        assert (largest.method, largest.key, largest.member) == ("RangeStream", "blobs/", "n3")
        assert b"secret" not in response.SerializeToString()

    in_cluster(test)
    in_cluster(test)
    assert responses[0] == responses[1]


@pytest.mark.costly
def test_top_names_silent_members_and_works_without_a_quorum() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        for name in cluster.names:
            async with cluster.client(f"of-{name}", (cluster.client_url(name),)) as client:
                await client.put(b"a/b", b"")
        async with cluster.client("admin", (cluster.client_url("n1"),)) as admin:
            assert by_host(sim, await top(admin)).keys() == {"of-n1", "of-n2", "of-n3"}
            sim.kill("n2")
            sim.pause("n3")
            response = await top(admin)
        assert by_host(sim, response).keys() == {"of-n1", "admin"}
        summary, *notes = render(response).splitlines()[:4]
        assert summary.startswith("Last minute, 1 of 3 members: about 2 requests")
        assert notes[0].startswith("n1 covers only the last ")
        assert notes[1:] == [
            f"Incomplete: {name} did not respond, so its clients are missing" for name in ("n2", "n3")
        ]

    in_cluster(test)


def test_top_needs_the_root_role_and_names_users_but_no_password_or_token() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        def log_in(user: str) -> RpcClient:
            return open_client(sim.world_for("laptop"), cluster.endpoints, login=(user, "secret"))

        async with cluster.client("laptop") as client:
            for user in ("root", "alice"):
                await call_unary(client, "Auth/UserAdd", rpc.AuthUserAddRequest(name=user, password="secret"))
            await call_unary(
                client, "Auth/UserGrantRole", rpc.AuthUserGrantRoleRequest(user="root", role="root")
            )
            await call_unary(client, "Auth/AuthEnable", rpc.AuthEnableRequest())
        await sim.sleep(3)
        async with log_in("alice") as alice, log_in("root") as root:
            with pytest.raises(RpcError, match="permission denied"):
                await top(alice)
            with pytest.raises(RpcError, match="permission denied"):
                await alice.put(b"denied/key", b"secret")
            response = await top(root)
            token = dict(alice.metadata)["token"]
        assert [client.prefix for client in response.clients if client.user == "alice"] == ["denied/"]
        assert "secret" not in str(response) and token not in str(response)

    in_cluster(test, members=1, bcrypt_cost=4)


def test_wait_for_a_lock_is_not_among_the_slowest_requests() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with cluster.client("c1") as client:
            for lease in (1, 2):  # the second call waits until the first lease expires
                await call_unary(
                    client, "Lease/LeaseGrant", rpc.LeaseGrantRequest(ID=lease, TTL=2 * lease**2)
                )
                await client.call("/v3lockpb.Lock/Lock", lock_pb2.LockRequest(name=b"l", lease=lease), bytes)
            response = await top(client)
        assert {call.method for call in response.slowest} == {"LeaseGrant"}
        assert response.total.requests == 4, "the member's own transactions for a lock do not count"

    in_cluster(test, members=1)


def test_top_counts_the_calls_of_an_embedding_program() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        finished = trio.Event()

        async def program() -> None:
            async with tercet.member("n1") as db:
                await db.put("jobs/1", "x")
                client = (await top(db._client)).clients[0]
            assert (client.address, client.method, client.prefix) == ("embedded", "Put", "jobs/")
            finished.set()

        world.clients[0].start(program)
        await finished.wait()

    tercet.SimulatedWorld(1, clients=1).run(test)
