"""``Client.spread`` under chosen faults, in virtual time. ``tests/e2e/clients`` uses real servers."""

from __future__ import annotations

import logging
from functools import partial
from itertools import pairwise
from typing import Any

import anyio
import pytest
import trio

import tercet
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.client import RpcClient
from tercet.net.common.warning_limiter import LINES_MAX
from tercet.sim.faults.operator import LOGIN, call_unary

from tests.support.net.client.interruptions import restore_snapshot, save_snapshot
from tests.support.net.client.spread import KEYS, PREFIX, Tasks, open_nodes, until
from tests.support.net.client.world import ClusterEnv, with_cluster
from tests.support.net.membership import enable_auth
from tests.support.plugins.tiers import nightly

pytestmark = pytest.mark.costly

PEERS = {name: name for name in "xyz"}


@pytest.fixture(autouse=True)
def log(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Collect the block's messages without log records, whose timestamps ``with_cluster`` does not allow."""
    messages: list[str] = []
    logger = logging.getLogger("tercet.spread")
    monkeypatch.setattr(logger, "_log", lambda _level, text, values, **_: messages.append(text % values))
    return messages


def test_successor_waits_for_a_cleanup_that_outlasts_the_ttl() -> None:
    async def test(env: ClusterEnv) -> None:
        async with env.connect() as db, open_nodes(db) as nodes:
            nodes.cleanup_seconds = 6
            with trio.CancelScope() as scope:
                async with db.spread("work", KEYS, nodes.run, "x", ttl=2):
                    await nodes.until_shares(x=4)
                    await nodes.join("y", ttl=2)
                    await nodes.until_shares(6.2, x=2, y=2)
                    scope.cancel()
            await nodes.until_shares(0.2, y=4)

    with_cluster(test)


def test_tasks_that_keep_ending_do_not_flood_the_log(log: list[str]) -> None:
    ended: list[str] = []

    async def task(key: str, held: tercet.LockHandle) -> None:
        ended.append(key)

    async def test(env: ClusterEnv) -> None:
        async with env.connect() as db, db.spread("work", list(map(str, range(20))), task, node="x"):
            await trio.sleep(3)

    with_cluster(test)
    *lines, summary = log
    assert len(lines) == LINES_MAX
    assert f"suppressed {len(ended) - LINES_MAX} log lines similar to: " in summary
    assert "{" not in summary


def test_late_claim_takes_no_key_from_its_new_owner(monkeypatch: pytest.MonkeyPatch) -> None:
    txn = RpcClient.txn

    async def claim_late_on_x(client: RpcClient, compares: Any, writes: Any, *rest: Any, **named: Any) -> Any:
        await trio.sleep(1 if getattr(writes[0], "value", b"") == b'{"node":"x"}' else 0)
        return await txn(client, compares, writes, *rest, **named)

    async def test(env: ClusterEnv) -> None:
        started: list[str] = []

        async def task(key: str, held: tercet.LockHandle) -> None:
            started.append(key)
            await trio.sleep_forever()

        async with env.connect() as db, db.spread("work", ["a", "b"], task, node="x"):
            await trio.sleep(0.5)  # x has read the rows, and is about to claim both keys
            async with db.spread("work", ["a", "b"], task, node="y"):
                await trio.sleep(3)
                assert sorted(started) == ["a", "b"]

    monkeypatch.setattr(RpcClient, "txn", claim_late_on_x)
    with_cluster(test)


def test_restarts_back_off_until_a_task_has_run_for_a_while() -> None:
    async def test(env: ClusterEnv) -> None:
        starts: list[float] = []

        async def task(key: str, held: tercet.LockHandle) -> None:
            starts.append(env.sim.now)
            await trio.sleep(130 if len(starts) == 7 else 0)
            raise ZeroDivisionError

        async with env.connect() as db, db.spread("work", ["a"], task):
            await until(lambda: len(starts) == 8, 200)
        pauses = [later - earlier for earlier, later in pairwise(starts)]
        pauses[-1] -= 130
        for pause, longest in zip(pauses, [0.25, 0.5, 1, 2, 4, 4, 0.25], strict=True):
            assert longest / 2 <= pause <= longest + 0.05

    with_cluster(test)


def test_keys_move_although_the_server_allows_only_small_transactions() -> None:
    async def test(env: ClusterEnv) -> None:
        keys = list("abcdefghij")
        async with env.connect() as db, open_nodes(db) as nodes:
            await nodes.join("x", keys)
            await nodes.until_shares(0.5, x=10)
            await nodes.join("y", keys)
            await nodes.until_shares(0.5, x=5, y=5)

    with_cluster(test, options={"max_txn_ops": 2})


def test_outage_is_waited_out_at_entry_and_later() -> None:
    async def test(env: ClusterEnv) -> None:
        async with env.connect() as db, open_nodes(db) as nodes:
            await nodes.join("x", ttl=5)
            await nodes.until_shares(x=4)
            env.sim.crash("n1")
            await until(lambda: not nodes.running, 5)
            await nodes.join("y", ttl=5)
            env.cluster.start_one("n1")
            await nodes.until_shares(4, x=2, y=2)  # sooner than the old lease could expire

    with_cluster(test)


def test_full_database_stops_no_task_and_no_body(log: list[str]) -> None:
    async def test(env: ClusterEnv) -> None:
        async with env.connect() as db, open_nodes(db) as nodes:
            await nodes.join("x")
            await nodes.join("y")
            await nodes.until_shares(x=2, y=2)
            alarm = partial(rpc.AlarmRequest, memberID=(await db.status()).header.member_id, alarm="NOSPACE")
            await call_unary(db._client, "Maintenance/Alarm", alarm(action="ACTIVATE"))
            nodes.leave("y")
            await nodes.join("z")
            await trio.sleep(4)
            assert nodes.shares() == {"x": 2}
            await call_unary(db._client, "Maintenance/Alarm", alarm(action="DEACTIVATE"))
            await nodes.until_shares(1, x=2, z=2)

    with_cluster(test)
    assert sum("space exceeded" in message and "suppressed" not in message for message in log) == 2


def test_damaged_listing_is_ignored() -> None:
    async def test(env: ClusterEnv) -> None:
        async with env.connect() as db, open_nodes(db) as nodes, db.lease() as lease:
            work = await nodes.join("x")
            for value in (b"\xff", "[]", "{}", '{"node": "y", "keys": 1}', "[" * 20_000):
                await db.put(f"{PREFIX}nodes/{lease.id:x}", value, lease=lease)
                assert (await work.placement()).nodes == ["x"]

    with_cluster(test)


def test_tasks_start_again_in_a_restored_cluster() -> None:
    async def test(env: ClusterEnv) -> None:
        async with env.connect() as db, open_nodes(db) as nodes:
            await nodes.join("x")
            await nodes.until_shares(x=4)
            snapshot = await save_snapshot(db)
            await nodes.join("y")
            await nodes.until_shares(x=2, y=2)
            earlier = set(nodes.started)
            await restore_snapshot(env, snapshot)
            await until(lambda: earlier.isdisjoint(nodes.running))
            await nodes.until_shares(x=2, y=2)

    with_cluster(test)


def test_block_raises_if_another_cluster_has_replaced_its_own() -> None:
    async def test(env: ClusterEnv) -> None:
        async with env.connect() as db:
            with pytest.raises(tercet.ClusterMismatch):
                async with db.spread("work", KEYS, Tasks().run, "x"):
                    await restore_snapshot(env, await save_snapshot(db), "other")
                    await trio.sleep(15)

    with_cluster(test)


@pytest.mark.parametrize("insufficient", ["READ", "WRITE"])
def test_node_without_permission_keeps_no_key_from_the_others(insufficient: str) -> None:
    async def grant(root: tercet.Client, kind: str) -> None:
        permission: Any = {"permType": kind, "key": PREFIX.encode(), "range_end": b"tercet/spread/work0"}
        request = rpc.AuthRoleGrantPermissionRequest(name="y", perm=permission)
        await call_unary(root._client, "Auth/RoleGrantPermission", request)

    async def test(env: ClusterEnv) -> None:
        async with env.connect() as db:
            await call_unary(db._client, "Auth/UserAdd", rpc.AuthUserAddRequest(name="y", password="y"))
            await call_unary(db._client, "Auth/RoleAdd", rpc.AuthRoleAddRequest(name="y"))
            await call_unary(
                db._client, "Auth/UserGrantRole", rpc.AuthUserGrantRoleRequest(user="y", role="y")
            )
            await grant(db, insufficient)
            await enable_auth(db._client)
        async with (
            env.connect(user=LOGIN[0], password=LOGIN[1]) as root,
            env.connect(user="y", password="y") as db,
            open_nodes(root) as nodes,
        ):
            with pytest.raises(tercet.Rejected, match="permission denied"):
                async with db.spread("work", KEYS, nodes.run, "y"):
                    pass
            await grant(root, "READWRITE")
            async with db.spread("work", KEYS, nodes.run, "y"):
                await nodes.until_shares(y=4)
                await grant(root, insufficient)
                await nodes.join("x")
                await nodes.until_shares(7, x=4)
                await grant(root, "READWRITE")
                await nodes.until_shares(1, x=2, y=2)

    with_cluster(test)


def simulate_failing_task(error: Exception, *, passes: bool = True) -> None:
    async def task(key: str, held: tercet.LockHandle) -> None:
        raise error

    @tercet.simulate(members=1, faults="none", seeds=1)
    async def simulated(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect() as db, db.spread("work", ["a"], task):
            await trio.sleep(1)
        assert passes

    simulated()


@pytest.mark.parametrize("error", [KeyError(), AssertionError()], ids=repr)
def test_bug_of_a_task_fails_a_simulated_test(error: Exception) -> None:
    with pytest.raises(type(error)):
        simulate_failing_task(error)


@pytest.mark.parametrize(
    ("error", "names"),
    [
        (ConnectionError(), "ConnectionError"),
        (
            ExceptionGroup("", [ConnectionError(), BrokenPipeError(), BrokenPipeError()]),
            "BrokenPipeError, ConnectionError",
        ),
    ],
)
def test_pass_lists_the_retried_exceptions(
    error: Exception, names: str, capsys: pytest.CaptureFixture[str]
) -> None:
    simulate_failing_task(error)
    assert f"Tercet retried tasks after: {names}" in capsys.readouterr().err


def test_failure_lists_the_retried_exceptions() -> None:
    with pytest.raises(AssertionError, match="Tercet retried tasks after: ConnectionError"):
        simulate_failing_task(ConnectionError(), passes=False)


class Service(Tasks):
    """Three nodes that embed members."""

    def __init__(self) -> None:
        super().__init__()
        self.stopping = ""  # the node whose body must end
        self.leaves_cluster = False
        self.stopped: list[str] = []  # the nodes that have got ``MemberStopped``

    async def serve(self, name: str) -> None:
        try:
            async with tercet.member(name, peers=PEERS) as db, db.spread("work", [*"abcdef"], self.run, name):
                await until(lambda: self.stopping == name, 600)
                if self.leaves_cluster:
                    db.leave()
        except tercet.MemberStopped:
            self.stopped.append(name)


@pytest.mark.parametrize(("end", "seconds"), [("stop", 0.5), nightly("leave", 0.5), ("kill", 7)])
@tercet.simulate(faults="none", seeds=1)
async def test_keys_of_the_raft_leader_move_in_time(
    world: tercet.SimulatedWorld, end: str, seconds: float
) -> None:
    service = Service()
    for name in PEERS:
        world.host(name, service.serve, name)
    await service.until_shares(x=2, y=2, z=2)
    leader = world.leader
    assert leader is not None
    if end == "kill":
        world.inflict("kill", leader)
    else:
        service.leaves_cluster = end == "leave"
        service.stopping = leader
    await service.until_shares(seconds, **{name: 3 for name in PEERS if name != leader})
    assert service.overlaps == []


@pytest.mark.parametrize("library", ["trio", "asyncio"])
@tercet.simulate(faults="none", seeds=1)
async def test_tasks_end_with_a_member_that_has_to_stop(world: tercet.SimulatedWorld, library: str) -> None:
    service = Service()
    service.cleanup_seconds = 0.5
    for name in "xy":
        world.host(name, service.serve, name)
    world.host("z", lambda: anyio.run(service.serve, "z", backend=library))
    await service.until_shares(x=2, y=2, z=2)
    await trio.sleep(6)  # a removal requires that the others have been connected for a while
    async with tercet.connect("x:2379") as db:
        [removed] = [member for member in await db.members() if member.name == "z"]
        await call_unary(db._client, "Cluster/MemberRemove", rpc.MemberRemoveRequest(ID=removed.id))
    await service.until_shares(7, x=3, y=3)
    assert (service.stopped, service.overlaps) == (["z"], [])
