"""A saved snapshot has every write that was acknowledged before, and every wait of the download ends."""

from __future__ import annotations

import random
from collections.abc import Iterator

import pytest

from tercet.core.errors import TercetError
from tercet.core.etcd.snapshot import Export
from tercet.core.mvcc.incremental import Steps
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.cluster import snapshot_download
from tercet.net.client.cluster.snapshot_download import download_snapshot
from tercet.net.client.cluster.snapshot_receiver import STALL_SECONDS, Download, SnapshotFailed
from tercet.net.client.rpc.client import RpcClient, open_client
from tercet.net.server.services import snapshots

from tests.support.net.client.interruptions import MemoryFile
from tests.support.net.client.world import ClusterEnv, with_cluster
from tests.support.net.pairs import diagonal

pytestmark = pytest.mark.costly

SECOND = 10**9
STALE = "may lack acknowledged writes"


def client_of(env: ClusterEnv, *names: str) -> RpcClient:
    return env.cluster.client("app", tuple(map(env.cluster.client_url, names)))


async def save(env: ClusterEnv, name: str, file: MemoryFile, *, allow_stale: bool = False) -> Download:
    async with client_of(env, name) as client:
        download = await download_snapshot(client, file, allow_stale=allow_stale)
    return download


async def put(env: ClusterEnv, names: list[str], key: bytes, value: bytes = b"") -> int:
    """Write a key through these members, during an election if necessary, and return its revision."""
    async with client_of(env, *names) as client:
        result = await client.put(key, value, timeout=30, idempotent=True)
    return result.header.revision


def cut_off(env: ClusterEnv, name: str, others: list[str], *, is_cut: bool = True) -> None:
    network = env.sim.network
    for link in network.links([name], others) + network.links(others, [name]):
        link.cut = int(is_cut)


def leader_and_followers(env: ClusterEnv) -> tuple[str, list[str]]:
    leader = env.cluster.leader()
    assert leader is not None
    return leader, [name for name in ("n1", "n2", "n3") if name != leader]


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_isolated_member_is_saved_only_on_request(role: str) -> None:
    async def test(env: ClusterEnv) -> None:
        leader, followers = leader_and_followers(env)
        isolated = leader if role == "leader" else followers[0]
        others = [name for name in (leader, *followers) if name != isolated]
        old_revision = await put(env, [isolated], b"old")
        cut_off(env, isolated, others)
        await put(env, others, b"new")
        file = MemoryFile()
        with pytest.raises(SnapshotFailed, match=STALE):
            await save(env, isolated, file)
        assert file.data == b""
        assert (await save(env, isolated, file, allow_stale=True)).revision == old_revision
        assert file.stored_keys() == {b"old"}

    with_cluster(test, members=3)


def test_learner_is_saved_only_while_it_is_current() -> None:
    async def test(env: ClusterEnv) -> None:
        async with client_of(env, "n1") as admin:
            await admin.add_member(["http://n2:2380"], learner=True)
        env.cluster.join("n2", ["n1"])
        await env.sim.sleep(3)
        for link in env.sim.network.links(["n1"], ["n2"]):
            link.extra_latency = SECOND * 3 // 4
        revision = await put(env, ["n1"], b"new")
        assert (await save(env, "n2", MemoryFile())).revision == revision
        cut_off(env, "n2", ["n1"])
        with pytest.raises(SnapshotFailed, match=STALE):
            await save(env, "n2", MemoryFile())

    with_cluster(test, options={"strict_reconfig_check": False})


async def compare_saves_with_acknowledged_writes(env: ClusterEnv) -> None:
    """Write through the majority, and immediately save from a member with a random fault."""
    rng = random.Random(1)
    acknowledged: set[bytes] = set()
    outcomes = set()
    for number, fault in enumerate(["lag", "cut", "restart", "slow commit"] * 2):
        names = ["n1", "n2", "n3"]
        rng.shuffle(names)
        victim, *others = names
        inbound = env.sim.network.links(others, [victim])
        cut_off(env, victim, others, is_cut=fault == "cut")
        for link in inbound:
            link.extra_latency = SECOND // 2 if fault == "lag" else 0
        env.sim.host(victim).disk.commit_ns = SECOND if fault == "slow commit" else 0
        if fault == "restart":
            env.sim.crash(victim)
        key = b"key-%d" % number
        await put(env, others, key)
        acknowledged.add(key)
        if fault == "restart":
            env.sim.restart(victim)
        file = MemoryFile()
        try:
            await save(env, victim, file)
        except TercetError:
            outcomes.add("failed")
        else:
            assert file.stored_keys() == acknowledged, "a saved snapshot lacks an acknowledged write"
            outcomes.add("saved")
        cut_off(env, victim, others, is_cut=False)
        for link in inbound:
            link.extra_latency = 0
        await env.sim.sleep(3)
    assert outcomes == {"saved", "failed"}


def test_saved_snapshot_has_every_acknowledged_write_under_faults() -> None:
    with_cluster(compare_saves_with_acknowledged_writes, members=3)


def test_comparison_detects_a_download_without_confirmation(monkeypatch: pytest.MonkeyPatch) -> None:
    async def skip_read(client: RpcClient) -> int:
        return 0

    monkeypatch.setattr(snapshot_download, "_read_current_revision", skip_read)
    monkeypatch.setattr(snapshots, "SNAPSHOT_MODE", "ignored")
    with pytest.raises(AssertionError, match="lacks an acknowledged write"):
        with_cluster(compare_saves_with_acknowledged_writes, members=3)


def test_file_that_is_older_than_the_read_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    """A proxy in front of etcd can send the read and the download to different members."""

    async def test(env: ClusterEnv) -> None:
        leader, (isolated, follower) = leader_and_followers(env)
        cut_off(env, isolated, [leader, follower])
        await put(env, [leader], b"new")
        async with client_of(env, leader) as reader, client_of(env, isolated) as client:
            monkeypatch.setattr(client, "get", reader.get)
            with pytest.raises(SnapshotFailed, match="it has revision 1, and the cluster had reached 2"):
                await download_snapshot(client, MemoryFile(), allow_stale=False)

    monkeypatch.setattr(snapshots, "SNAPSHOT_MODE", "ignored")
    with_cluster(test, members=3)


@pytest.mark.parametrize("alarm", [rpc.NOSPACE, rpc.CORRUPT])
def test_save_works_with_auth_and_an_alarm_after_a_compacted_deletion(alarm: rpc.AlarmType.ValueType) -> None:
    async def test(env: ClusterEnv) -> None:
        async with client_of(env, "n1") as admin:
            await admin.put(b"key", b"")
            revision = (await admin.delete(b"key")).header.revision
            await admin.compact(revision, physical=True)
            member_id = (await admin.status()).header.member_id
            activate = rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE, memberID=member_id, alarm=alarm)
            for method, request in (
                ("Auth/UserAdd", rpc.AuthUserAddRequest(name="root", password="secret")),
                ("Auth/UserGrantRole", rpc.AuthUserGrantRoleRequest(user="root", role="root")),
                ("Maintenance/Alarm", activate),
                ("Auth/AuthEnable", rpc.AuthEnableRequest()),
            ):
                await admin.call(f"/etcdserverpb.{method}", request, bytes)
            with pytest.raises(TercetError, match="user name is empty"):
                await download_snapshot(admin, MemoryFile(), allow_stale=False)
        world = env.sim.world_for("app")
        async with open_client(world, env.cluster.endpoints, login=("root", "secret")) as root:
            await root.log_in()
            download = await download_snapshot(
                root, MemoryFile(), allow_stale=False, allow_corrupt=alarm == rpc.CORRUPT
            )
            assert download.revision == revision

    with_cluster(test, expects=["corruption alarm"] if alarm == rpc.CORRUPT else [])


@pytest.mark.parametrize(
    ("fault", "allow_stale"),
    diagonal(["down", "paused", "paused midway", "hung disk"], [False, True], others=pytest.mark.nightly),
)
def test_every_wait_ends(fault: str, allow_stale: bool) -> None:
    async def test(env: ClusterEnv) -> None:
        link = env.sim.network.links(["n1"], ["app"])[0]
        file = MemoryFile()
        if fault == "hung disk":  # the member still responds to pings and reads
            env.sim.host("n1").disk.commit_ns = 4 * int(STALL_SECONDS) * SECOND
        await put(env, ["n1"], b"large", bytes(1_400_000))
        if fault == "down":
            env.sim.crash("n1")
        elif fault == "paused":
            env.sim.pause("n1")
        elif fault == "paused midway":
            for key in (b"second", b"third"):  # more than the flow-control window
                await put(env, ["n1"], key, bytes(1_400_000))
            link.bytes_per_second = 1_000_000
            file = MemoryFile(lambda: env.sim.pause("n1"))
        started = env.sim.now
        with pytest.raises(TercetError):
            await save(env, "n1", file, allow_stale=allow_stale)
        assert env.sim.now - started < STALL_SECONDS + 5

    with_cluster(test)


def test_slow_download_is_not_cut_off() -> None:
    async def test(env: ClusterEnv) -> None:
        revision = await put(env, ["n1"], b"large", bytes(400_000))
        env.sim.network.links(["n1"], ["app"])[0].bytes_per_second = 8_000
        started = env.sim.now
        assert (await save(env, "n1", MemoryFile())).revision == revision
        assert env.sim.now - started > STALL_SECONDS

    with_cluster(test)


def test_long_scan_is_not_cut_off(monkeypatch: pytest.MonkeyPatch) -> None:
    measure = Export.measure

    async def test(env: ClusterEnv) -> None:
        def measure_slowly(export: Export) -> Steps[None]:
            """Take as long as the first pass over a large database."""
            for _ in range(4 * int(STALL_SECONDS)):
                env.sim.host("n1").stall(SECOND // 2)
                yield
            yield from measure(export)

        monkeypatch.setattr(Export, "measure", measure_slowly)
        revision = await put(env, ["n1"], b"key")
        started = env.sim.now
        assert (await save(env, "n1", MemoryFile())).revision == revision
        assert env.sim.now - started > STALL_SECONDS

    with_cluster(test)


def test_damaged_stream_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    chunks_in_steps = Export.chunks_in_steps

    def without_hash(export: Export, chunk_bytes: int) -> Iterator[list[bytes]]:
        yield from list(chunks_in_steps(export, chunk_bytes))[:-1]

    async def test(env: ClusterEnv) -> None:
        with pytest.raises(SnapshotFailed, match="incomplete or damaged"):
            await save(env, "n1", MemoryFile())

    monkeypatch.setattr(Export, "chunks_in_steps", without_hash)
    with_cluster(test)


def test_only_the_member_that_a_corrupt_alarm_names_is_rejected() -> None:
    async def test(env: ClusterEnv) -> None:
        async def change_alarm(action: str, member_id: int) -> None:
            async with client_of(env, "n1") as admin:
                request = rpc.AlarmRequest(action=action, memberID=member_id, alarm=rpc.CORRUPT)  # type: ignore[arg-type]
                await admin.call("/etcdserverpb.Maintenance/Alarm", request, bytes)

        corrupt_id = env.cluster.replicas["n2"].member_id
        await change_alarm("ACTIVATE", 0)
        await change_alarm("ACTIVATE", corrupt_id)
        with pytest.raises(SnapshotFailed, match="this member is corrupt"):
            await save(env, "n2", MemoryFile())
        await save(env, "n3", MemoryFile())
        await change_alarm("DEACTIVATE", corrupt_id)
        await save(env, "n2", MemoryFile())

    with_cluster(test, members=3, expects=["corruption alarm"])
