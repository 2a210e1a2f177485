"""A snapshot is complete or is not used, at whichever step its save, transfer or restore is disturbed."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import pytest
import trio

from tercet import Client, TercetError
from tercet.core.etcd.snapshot import Import
from tercet.core.wire.proto import kv_pb2
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.client import rpc_client_of
from tercet.net.client.cluster.snapshot_download import download_snapshot
from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.errors import Compacted
from tercet.net.common.exception_groups import only_leaf
from tercet.net.membership.bootstrap import BootstrapError
from tercet.net.startup.restore import RestoreOptions, restore
from tercet.net.storage.wal import StorageFailed
from tercet.net.world import World

from tests.support.net.client.interruptions import MemoryFile, save_snapshot
from tests.support.net.disturbances import (
    Disturbance,
    SweepEnv,
    cancel,
    change_leader,
    crash_leader,
    lose_request,
    sweep_cluster,
)
from tests.support.plugins.tiers import costly, nightly

SHORT_LOG: dict[str, Any] = {"snapshot_count": 4, "snapshot_catchup_entries": 1, "wal_segment_bytes": 4096}
LEASE = 7


async def fill(client: RpcClient) -> None:
    """Write the revisions 2 to 8, with a lease, a deletion and an overwritten key."""
    await client.lease_grant(600, lease_id=LEASE)
    for key in (b"a", b"b", b"c", b"d", b"a"):
        await client.put(key, key * 1500)
    await client.delete(b"b")
    await client.put(b"leased", b"", lease=LEASE)


async def contents(client: RpcClient) -> object:
    """Return what a client can read from a member after ``fill``."""
    now = await client.get(b"a", range_end=b"z", timeout=15)
    past = await client.get(b"a", range_end=b"z", revision=5)
    return now.header.revision, now.kvs, past.kvs, await client.leases()


@pytest.mark.parametrize("operation", ["sync", nightly("disk"), costly("disk-error")])
def test_member_that_saves_its_state_and_truncates_its_log_loses_no_write(operation: str) -> None:
    async def script(env: SweepEnv) -> None:
        acknowledged = 0

        async def write(db: Client) -> None:
            nonlocal acknowledged
            with suppress(TercetError):
                for number in range(1, 7):
                    await db.put("key", str(number) * 1500)
                    acknowledged = number
                    if number == 3:
                        await rpc_client_of(db).compact(3, physical=True)

        host = env.sim.host("n1")
        with env.step.armed(host, operation):
            env.start_client(write)
            await env.sim.sleep(0.5)
        assert env.step.event or "wal.release.removed" in host.points
        env.sim.kill("client")
        forget_disk_failures(env)
        await crash_leader(env)
        rows = await env.db.range("key")
        written = rows.revision - 1
        assert written in (acknowledged, acknowledged + 1)
        assert [row.version for row in rows] == ([written] if written else [])
        for number in range(2, written + 1):
            assert (await env.db.range("key", revision=number + 1))[0].value == str(number) * 1500

    sweep_cluster(script, steps_min=10, **SHORT_LOG)


def forget_disk_failures(env: SweepEnv) -> None:
    for _, _, error in env.sim.failures:
        assert isinstance(only_leaf(error), StorageFailed | OSError), error
    env.sim.failures.clear()


async def crash_follower(env: SweepEnv) -> None:
    env.sim.crash(env.followers[0], "lose")
    env.reset_connections(env.followers[0])
    env.sim.restart(env.followers[0])


async def kill_follower(env: SweepEnv) -> None:
    env.sim.kill(env.followers[0])
    env.sim.restart(env.followers[0])


async def lose_stream(env: SweepEnv) -> None:
    env.reset_connections(env.followers[0])


async def write_and_compact(env: SweepEnv) -> None:
    for key in ("a", "d", "e", "f", "g"):
        await env.db.put(key, "new", idempotent=True)
    await env.rpc.compact(5, physical=True)


@pytest.mark.costly
@pytest.mark.parametrize(
    "disturb",
    [
        crash_follower,
        *map(nightly, [lose_stream, write_and_compact, kill_follower, crash_leader, change_leader]),
    ],
)
def test_follower_catches_up_through_a_snapshot(
    disturb: Disturbance, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tercet.net.peers.snapshot_send.CHUNK_BYTES", 2000)
    monkeypatch.setattr("tercet.net.peers.snapshot_send.WINDOW_CHUNKS", 2)
    monkeypatch.setattr("tercet.net.peers.snapshot_receive.COMMIT_CHUNKS", 2)

    async def script(env: SweepEnv) -> None:
        name = env.followers[0]
        steps = ["* snapshot.*", f"{name} committer.install.*", f"{name} wal.re*"]
        async with env.client_of(name) as follower, follower.watch(b"a", range_end=b"z") as watch:
            async with env.partitioned(name):
                await fill(env.rpc)
                while not env.cluster.needs_snapshot(name):  # only a later commit truncates the log
                    await env.db.put("c", "again")
                    await env.sim.sleep(0.15)
                env.sim.network.reset_between(env.sim.host(env.leader), env.sim.host(name))
            async with env.disturbing(disturb, at=steps):
                await contents(follower)
            assert "committer.install.renamed" in env.sim.host(name).points or disturb in (
                crash_leader,
                change_leader,
            )
            assert await contents(follower) == await contents(env.rpc)

            await follower.lease_revoke(LEASE)  # the follower must know the lease's key
            last = await env.db.put("last", "")
            revisions: list[int] = []
            try:
                while last not in revisions:
                    revisions += [event.kv.mod_revision for event in (await watch.receive()).events]
                assert revisions == list(range(2, last + 1))
            except Compacted:
                assert disturb is write_and_compact
            await crash_follower(env)
            assert await contents(follower) == await contents(env.rpc)

    sweep_cluster(script, steps_min=8, members=3, **SHORT_LOG)


async def compact_and_defragment(env: SweepEnv) -> None:
    await env.rpc.compact(await env.db.put("c", "new"), physical=True)
    await env.rpc.call("/etcdserverpb.Maintenance/Defragment", rpc.DefragmentRequest(), bytes)


@pytest.mark.parametrize(
    "disturb", [compact_and_defragment, *map(costly, [lose_request, cancel]), nightly(crash_leader)]
)
def test_download_fails_or_has_every_acknowledged_write(disturb: Disturbance) -> None:
    async def script(env: SweepEnv) -> None:
        async def download(db: Client) -> None:
            file = MemoryFile()
            saved = await download_snapshot(rpc_client_of(db), file, allow_stale=False)
            assert saved.revision >= 8
            records = Import(file.read, saved.size).records()
            values = {record.key: kv_pb2.KeyValue.FromString(record.data or b"").value for record in records}
            assert not values.pop(b"b", None)
            assert values == expected | ({b"c": b"new"} if saved.revision > 8 else {})

        async def try_download(db: Client) -> None:
            try:
                await download(db)
            except TercetError:
                assert disturb in (lose_request, crash_leader)

        await fill(env.rpc)
        expected = (await env.db.range(prefix=b"")).as_dict()
        env.sim.network.links(["n1"], ["client"])[0].bytes_per_second = 1_000_000
        async with env.disturbing(disturb):
            env.start_client(try_download)
            await env.wait_exited("client")
        await download(env.db)

    sweep_cluster(script, steps_min=5)


@pytest.mark.costly
@pytest.mark.parametrize("operation", ["sync", nightly("disk"), nightly("disk-error")])
def test_restored_member_has_all_data_or_does_not_start(operation: str) -> None:
    async def script(env: SweepEnv) -> None:
        await fill(env.rpc)
        expected = await contents(env.rpc)
        snapshot = await save_snapshot(env.db)
        config = env.cluster.config("n1")
        options = RestoreOptions(
            name="n1",
            data_dir="/data",
            initial_cluster=config.initial_cluster,
            initial_advertise_peer_urls=config.initial_advertise_peer_urls,
        )
        restored = trio.Event()

        async def copy_backup(world: World) -> None:
            world.disk.write_atomic("/backup.db", snapshot)

        async def restore_backup(world: World) -> None:
            await restore(world, "/backup.db", options)
            await world.clock.sleep(0.1)  # blocking writes run ahead of virtual time
            restored.set()

        host = env.sim.host("n1")
        env.sim.kill("n1")
        host.disk.wipe()
        await env.sim.start("n1", copy_backup).done.wait()
        await env.sim.sleep(0.1)
        with env.step.armed(host, operation):
            await env.sim.start("n1", restore_backup).done.wait()
            if restored.is_set():
                env.cluster.start_one("n1")  # the first start converts the directory
                await env.sim.sleep(0.3)
        forget_disk_failures(env)
        env.sim.crash("n1", "lose")
        if not restored.is_set() and not any(
            path.startswith("/data/member/snap/") for path in host.disk.files
        ):
            return  # the restore has failed before it wrote any data
        env.cluster.start_one("n1")
        await env.sim.sleep(0.3)
        if env.sim.failures and not restored.is_set():
            assert isinstance(env.sim.failures.pop()[2], BootstrapError)
        else:
            async with env.client_of("n1") as client:
                assert await contents(client) == expected

    sweep_cluster(script, steps_min=10)
