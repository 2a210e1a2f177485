"""Disconnect a client, and replace its cluster with one that is restored from a snapshot."""

from __future__ import annotations

from collections.abc import Callable

import tercet
from tercet.core.etcd.snapshot import Import
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.startup.restore import RestoreOptions, restore
from tercet.net.world import World

from .world import ClusterEnv

SAME_TOKEN = "etcd-cluster"  # a restore with it keeps the cluster ID


class MemoryFile:
    def __init__(self, on_data: Callable[[], object] = list) -> None:
        self.data = b""
        self._on_data = on_data

    def write(self, data: bytes) -> None:
        self.data += data
        if data:
            self._on_data()

    def read(self, offset: int, length: int) -> bytes:
        return self.data[offset : offset + length]

    def stored_keys(self) -> set[bytes]:
        return {record.key for record in Import(self.read, len(self.data)).records()}


def disconnect(setting: ClusterEnv, member: str = "n1") -> None:
    setting.sim.network.reset_between(setting.sim.host("app"), setting.sim.host(member))


async def save_snapshot(db: tercet.Client) -> bytes:
    call = (await db._client.connection()).start("/etcdserverpb.Maintenance/Snapshot", db._client.metadata)
    call.send(b"", end=True)
    snapshot = b""
    while (message := await call.receive()) is not None:
        snapshot += rpc.SnapshotResponse.FromString(message).blob
    return snapshot


async def restore_snapshot(setting: ClusterEnv, snapshot: bytes, token: str = SAME_TOKEN) -> None:
    """Replace the only member with one that is restored from ``snapshot``."""
    setting.sim.kill("n1")
    setting.sim.host("n1").disk.wipe()
    setting.cluster.reconfigure("n1", initial_cluster_token=token)
    config = setting.cluster.config("n1")
    options = RestoreOptions(
        name="n1", data_dir=config.data_dir, initial_cluster=config.initial_cluster,
        initial_cluster_token=token, initial_advertise_peer_urls=config.initial_advertise_peer_urls,
    )  # fmt: skip

    async def program(world: World) -> None:
        world.disk.write_atomic("/backup.db", snapshot)
        await restore(world, "/backup.db", options)

    await setting.sim.start("n1", program).done.wait()
    setting.cluster.start_one("n1")
