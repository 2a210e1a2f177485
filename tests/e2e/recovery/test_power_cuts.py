"""Power cuts on the kernel's ext4. They test the syncs of ``net.real``, which the simulator replaces.

A later sync often hides a missing one from a whole member. So each durable operation also has a test that
cuts the power right after it, and that fails every time if the operation does not sync.
"""

from __future__ import annotations

import itertools
import random
import sys
from contextlib import closing, suppress
from pathlib import Path

import pytest
import trio

from tercet.core.errors import TercetError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.jepsen_like.real.processes import ProcessCluster
from tercet.jepsen_like.real.volatile_disk import VolatileDisk
from tercet.net.client.rpc.client import RpcClient
from tercet.net.real.disk import RealDisk

from tests.support.e2e.power_cuts import MARKS, disk, power_cuts
from tests.support.plugins.tiers import nightly

__all__ = ["disk", "power_cuts"]  # fixtures

pytestmark = MARKS

SEEDS = range(5)
CLIENTS = 4
TIMEOUT = 120
#: Small segments and a short log make the member depend on its backend after a few writes.
PROGRAM = """
from tercet.__main__ import main
from tercet.net.config.member_config import MemberConfig

MemberConfig.__init__.__kwdefaults__["wal_segment_bytes"] = 32 << 10
main()
"""
FLAGS = ("--snapshot-count=10", "--snapshot-catchup-entries=1")


def power_cycle(disk: VolatileDisk, seed: int) -> None:
    disk.cut_power(seed)
    disk.wait_mounted()


@pytest.mark.parametrize("defragment", [False, True])
async def test_backend_commit_survives(disk: VolatileDisk, defragment: bool) -> None:
    files = RealDisk(directory=str(disk.wait_mounted()))
    for seed in SEEDS:
        value = b"%d" % seed * 10_000
        with closing(files.open_backend("backend")) as backend:
            if defragment:
                await backend.defragment()
            await backend.commit([("bucket", b"key", value)])
        power_cycle(disk, seed)
        with closing(files.open_backend("backend")) as backend:
            assert backend.get("bucket", b"key") == value


def test_atomic_write_survives(disk: VolatileDisk) -> None:
    files = RealDisk(directory=str(disk.wait_mounted()))
    for seed in SEEDS:
        for name in (f"new-{seed}", "replaced"):
            files.write_atomic(name, b"%d" % seed)
            power_cycle(disk, seed)
            assert files.read(name) == b"%d" % seed


def test_new_directory_survives(disk: VolatileDisk) -> None:
    files = RealDisk(directory=str(disk.wait_mounted()))
    for seed in SEEDS:
        files.make_dirs(f"{seed}/member")
        power_cycle(disk, seed)
        assert files.exists(f"{seed}/member")


@pytest.mark.parametrize("method", ["persist", "sync"])
async def test_synced_write_survives(disk: VolatileDisk, method: str) -> None:
    files = RealDisk(directory=str(disk.wait_mounted()))
    files.write_atomic("file", b"")
    for seed in SEEDS:
        data = b"%d" % seed * 10_000
        with closing(files.open("file")) as file:
            if method == "persist":
                await file.persist(0, data)
            else:
                file.write_at(0, data)
                await file.sync()
        power_cycle(disk, seed)
        assert files.read("file") == data


class Load:
    """Clients that write new keys and defragment, and the writes that the member has acknowledged."""

    def __init__(self, rng: random.Random) -> None:
        self.acknowledged: dict[bytes, bytes] = {}
        self._rng = rng
        self._numbers = itertools.count()

    async def write(self, client: RpcClient) -> None:
        while True:
            key = b"key/%d" % next(self._numbers)
            value = self._rng.randbytes(self._rng.choice((20, 700, 9000)))
            with suppress(TercetError):
                await client.put(key, value)
                self.acknowledged[key] = value

    async def defragment(self, client: RpcClient) -> None:
        path = "/etcdserverpb.Maintenance/Defragment"
        while True:
            with suppress(TercetError):
                await client.call(path, rpc.DefragmentRequest(), rpc.DefragmentResponse.FromString)

    async def wait_for_writes(self, count: int) -> None:
        target = len(self.acknowledged) + count
        while len(self.acknowledged) < target:  # noqa: ASYNC110 - a cut must not always follow a response
            await trio.sleep(0.01)

    async def verify(self, client: RpcClient) -> None:
        stored = {kv.key: kv.value for kv in (await client.get(b"key/", range_end=b"key0")).kvs}
        lost = [key for key, value in self.acknowledged.items() if stored.get(key) != value]
        assert not lost


@pytest.mark.parametrize("cuts", [8, nightly(30)])
@pytest.mark.parametrize("separate_wal", [False, True])
async def test_member_keeps_acknowledged_writes(
    tmp_path: Path, disk: VolatileDisk, separate_wal: bool, cuts: int
) -> None:
    """With a separate disk, a sync of the WAL does not also flush the backend's journal and drive."""
    rng = random.Random(separate_wal)
    load = Load(rng)
    flags = list(FLAGS)
    if separate_wal:
        flags.append(f"--wal-dir={disk.wait_mounted()}/wal")
    with ProcessCluster(tmp_path, 1, flags, (sys.executable, "-c", PROGRAM), volatile=True) as cluster:
        cluster.start("n1", cluster.names)
        await cluster.healthy("n1")
        for seed in range(cuts):
            with trio.fail_after(TIMEOUT):
                async with cluster.client() as client, trio.open_nursery() as nursery:
                    for _ in range(CLIENTS):
                        nursery.start_soon(load.write, client)
                    if seed % 2:
                        nursery.start_soon(load.defragment, client)
                    await load.wait_for_writes(rng.randint(1, 100))
                    cluster.cut_power("n1", seed)
                    power_cycle(disk, seed + cuts)
                    nursery.cancel_scope.cancel()
            cluster.reap("n1")
            cluster.restart("n1")
            await cluster.healthy("n1")
            async with cluster.client(request_timeout=TIMEOUT) as client:
                await load.verify(client)
        log = cluster.log("n1")
    assert b"released a WAL segment" in log
    assert b"finished defragment" in log
