"""A client stays with the cluster of its first response."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from functools import partial
from pathlib import Path

import pytest
import trio

import tercet
from tercet.core.incarnation import Claim
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.cli.cluster.layout import TOKEN, lay_out
from tercet.net.client.rpc.channel import Call
from tercet.net.client.rpc.connection import GrpcConnection
from tercet.net.client.rpc.identity import LOCAL_CLUSTER_ID, LOCAL_FALLBACKS
from tercet.net.client.rpc.values import Get
from tercet.net.config.member_config import MemberConfig, cluster_id, member_id
from tercet.net.member import run_member
from tercet.net.proxies.grpc.server import ProxyConfig, run_proxy
from tercet.sim.faults.operator import call_unary

from tests.support.net.client.interruptions import disconnect, restore_snapshot, save_snapshot
from tests.support.net.client.world import ClusterEnv, with_cluster

pytestmark = pytest.mark.costly

#: A call or stream of each kind.
OPERATIONS: dict[str, Callable[[tercet.Client], Awaitable[object]]] = {
    "put": lambda db: db.put("a", "1"),
    "range": lambda db: db.range(prefix="a"),
    "watch": lambda db: db.watch("a").__aenter__(),
    "views": lambda db: anext(db.views(prefix="a")),
    "lock": lambda db: db.lock("a").__aenter__(),
    "state machine": lambda db: db.call("counter.add", 1),
}

#: The blocks that wait under a lease.
WAITERS: dict[str, Callable[[tercet.Client], AbstractAsyncContextManager[object]]] = {
    "lock": lambda db: db.lock("a", ttl=60),
    "lock with a limit": lambda db: db.lock("a", ttl=60, wait=14),
    "lock with a short TTL": lambda db: db.lock("a", ttl=2),
    "semaphore": lambda db: db.semaphore("a", 1, ttl=60),
    "election": lambda db: db.election("a").campaign("me", ttl=60),
    "job": lambda db: db.queue("jobs").take(ttl=60),
}


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return a list that receives the method of each call that any client starts, and its metadata keys."""
    calls: list[str] = []
    start = GrpcConnection.start

    def record(connection: GrpcConnection, path: str, metadata: tuple[tuple[str, str], ...] = ()) -> Call:
        calls.append(" ".join([path.rpartition("/")[2], *dict(metadata).keys() - {"grpc-timeout"}]))
        return start(connection, path, metadata)

    monkeypatch.setattr(GrpcConnection, "start", record)
    return calls


async def start_other_cluster(env: ClusterEnv) -> None:
    """Start a cluster of one member at ``other:2379``."""
    config = MemberConfig(
        data_dir="/data", listen_client_urls=("http://0.0.0.0:2379",), initial_cluster_token="other"
    )
    env.sim.start("other", partial(run_member, config=config))
    await env.sim.sleep(3)


async def stop_n1(env: ClusterEnv) -> None:
    env.cluster.shut_down("n1")
    await env.wait_exited("n1")


async def enable_auth(db: tercet.Client) -> None:
    await call_unary(db._client, "Auth/UserAdd", rpc.AuthUserAddRequest(name="root", password="r"))
    await call_unary(db._client, "Auth/RoleAdd", rpc.AuthRoleAddRequest(name="root"))
    await call_unary(db._client, "Auth/UserGrantRole", rpc.AuthUserGrantRoleRequest(user="root", role="root"))
    await call_unary(db._client, "Auth/AuthEnable", rpc.AuthEnableRequest())


def test_each_connection_costs_one_request(sent: list[str]) -> None:
    async def test(env: ClusterEnv) -> None:
        async with env.connect() as db:
            sent.clear()
            await db.put("a", "1")
            await db.put("a", "2")
            disconnect(env)
            await env.sim.sleep(1)
            await db.put("a", "3")
            await db.put("a", "4")
            assert sent == ["Incarnation", "Put", "Put", "Incarnation", "Put", "Put"]

    with_cluster(test)


@pytest.mark.parametrize("auto_sync_interval", [None, 0.5])
def test_client_waits_for_its_cluster_while_an_endpoint_has_another(
    auto_sync_interval: float | None, sent: list[str]
) -> None:
    async def test(env: ClusterEnv) -> None:
        await start_other_cluster(env)
        client = tercet.connect("n1:2379,other:2379", timeout=1, auto_sync_interval=auto_sync_interval)
        async with client as db, db.watch("a") as changes, trio.open_nursery() as nursery:

            async def receive() -> None:
                assert (await anext(changes)).value == "ours"

            nursery.start_soon(receive)
            await stop_n1(env)
            await env.sim.sleep(2)
            sent.clear()
            for operation in OPERATIONS.values():
                with pytest.raises(
                    tercet.Unreachable, match=r"other:2379 \(cluster ID \w+ instead of"
                ) as raised:
                    await operation(db)
                assert not isinstance(raised.value, tercet.ClusterMismatch)
            with pytest.raises(tercet.TercetError, match="not renewed in time"):
                await db._client.lease_keep_alive_once(1)
            assert set(sent) == {"Incarnation"}
            env.cluster.start_one("n1")
            await env.sim.sleep(3)
            await db.put("a", "ours")

    with_cluster(test)


@pytest.mark.parametrize("has_auth", [False, True])
def test_every_call_after_a_restore_with_another_id_is_rejected_unsent(
    has_auth: bool, sent: list[str]
) -> None:
    async def test(env: ClusterEnv) -> None:
        connect = partial(env.connect, user="root", password="r")
        async with connect() as admin:
            if has_auth:
                await enable_auth(admin)
            await admin.put("saved", "1")
        async with connect() as db, db.watch("a") as changes:
            old_id = (await db.status()).header.cluster_id
            await restore_snapshot(env, await save_snapshot(db), "other")
            await env.sim.sleep(3)
            async with connect() as follower:
                new_id = (await follower.status()).header.cluster_id
            sent.clear()
            operations: list[Callable[[tercet.Client], Awaitable[object]]] = [
                *OPERATIONS.values(),
                lambda _: anext(changes),
                lambda _: db._client.log_in(),
                lambda _: db._client.lease_keep_alive_once(1),
            ]
            for operation in operations:
                with pytest.raises(
                    tercet.ClusterMismatch, match=f"{new_id:x} instead of {old_id:x}.*new client"
                ):
                    await operation(db)
            assert set(sent) == {"Incarnation"}

    with_cluster(test)


@pytest.mark.parametrize("first", ["put", "range", "watch"])
def test_any_first_response_selects_the_cluster(first: str) -> None:
    async def test(env: ClusterEnv) -> None:
        await start_other_cluster(env)
        async with tercet.connect("n1:2379,other:2379", timeout=1) as db:
            await OPERATIONS[first](db)
            await stop_n1(env)
            with pytest.raises(tercet.Unreachable, match="instead of"):
                await db.get("a")

    with_cluster(test)


def test_late_first_response_moves_the_client_back_from_an_unchecked_connection() -> None:
    async def test(env: ClusterEnv) -> None:
        await start_other_cluster(env)
        async with tercet.connect("n1:2379,other:2379") as db:
            first = await db._client.connection()
            call = first.start("/etcdserverpb.Maintenance/Status")
            db._client.rotate()
            assert await db._client.connection() is not first
            call.send(b"", end=True)
            await call.receive()
            await db.put("a", "ours")
        async with env.connect() as db:
            assert await db.get("a") == "ours"

    with_cluster(test)


def test_lock_holder_loses_its_lease_after_a_restore_with_another_id() -> None:
    async def test(env: ClusterEnv) -> None:
        async with env.connect() as db:
            with pytest.raises(tercet.LeaseLost):
                async with db.lock("a", ttl=10):  # the snapshot contains the lease and the key
                    await restore_snapshot(env, await save_snapshot(db), "other")
                    await env.sim.sleep(30)

    with_cluster(test)


@pytest.mark.parametrize("recipe", WAITERS)
def test_waiter_raises_after_a_restore_with_another_id(recipe: str) -> None:
    async def test(env: ClusterEnv) -> None:
        async with env.connect() as db, trio.open_nursery() as nursery:
            errors: list[tercet.TercetError] = []

            async def wait() -> None:
                try:
                    async with WAITERS[recipe](db):
                        raise AssertionError("the holder has not left")
                except tercet.TercetError as error:
                    errors.append(error)

            holder = await db._client.lease_grant(600)
            await db._client.put(b"a/%x" % holder.id, b"", lease=holder.id)
            nursery.start_soon(wait)
            await env.sim.sleep(1)
            await restore_snapshot(env, await save_snapshot(db), "other")
            await env.sim.sleep(15)
            assert [type(error) for error in errors] == [tercet.ClusterMismatch]
            assert not isinstance(errors[0], tercet.Unavailable)  # no retry of this client can succeed

    with_cluster(test)


def test_watch_detects_another_id_behind_one_connection() -> None:
    """etcd's gRPC proxy, unlike a member, can switch clusters without closing its connections."""

    async def test(env: ClusterEnv) -> None:
        async with env.connect() as db, db.watch("a") as changes:
            changes._watch._cluster_id ^= 1
            await db.put("a", "1")
            with pytest.raises(tercet.ClusterRestored, match="cluster ID changed"):
                await anext(changes)

    with_cluster(test)


def test_client_reconnects_to_a_learner_after_its_token_has_expired() -> None:
    async def test(env: ClusterEnv) -> None:
        async with env.connect() as admin:
            await admin.put("a", "1")
            await admin.add_member("http://n2:2380", learner=True)
            env.cluster.join("n2", ["n1"])
            await env.sim.sleep(2)
            await enable_auth(admin)
        await env.sim.sleep(1)
        async with tercet.connect("n2:2379", user="root", password="r") as db:
            db._client.metadata = (("token", "expired.1"),)
            db._client.rotate()
            assert await db.get("a", serializable=True) == "1"
            with pytest.raises(tercet.Rejected, match="not supported for learner"):
                await db._client.txn((), [Get(b"a", serializable=True)])

    with_cluster(test, options={"strict_reconfig_check": False})


def test_proxy_stays_with_its_cluster() -> None:
    async def test(env: ClusterEnv) -> None:
        front = MemberConfig(listen_client_urls=("http://0.0.0.0:2379",))
        config = ProxyConfig(endpoints=("n1:2379",), front=front)
        env.sim.start("proxy", partial(run_proxy, config=config))
        async with tercet.connect("proxy:2379") as db:
            await db.put("a", "1")
            db._client.rotate()
            await restore_snapshot(env, await save_snapshot(db), "other")
            await env.sim.sleep(3)
            with pytest.raises(tercet.TercetError, match="instead of"):
                await db.put("a", "2")
        async with env.connect() as db:
            assert await db.get("a") == "1"

    with_cluster(test)


def test_client_gives_up_a_request_for_the_incarnation_and_repeats_it(sent: list[str]) -> None:
    async def test(env: ClusterEnv) -> None:
        guard = env.cluster.replicas["n1"].guard
        claim = guard.claim
        async with env.connect() as db:
            with pytest.MonkeyPatch.context() as patch:  # as before the first leader
                patch.setattr(guard, "update", lambda _: None)
                patch.setattr(guard, "claim", Claim(claim.incarnation))
                patch.setattr(guard, "committed", trio.Event())
                sent.clear()
                await db.status()
            await env.sim.sleep(61)
            assert not db._client.connector._channels
            await db.put("a", "1")
            assert sent.count("Incarnation") == 2
            assert db._client.connector._identity.incarnation == claim.incarnation

    with_cluster(test)


def test_local_constants_match_the_default_cluster() -> None:
    plans = lay_out(Path("data"))
    assert cluster_id(tuple(member_id((plan.peer_url,), TOKEN) for plan in plans)) == LOCAL_CLUSTER_ID
    assert [plan.client_url for plan in plans[1:]] == [f"http://{url}" for url in LOCAL_FALLBACKS]
