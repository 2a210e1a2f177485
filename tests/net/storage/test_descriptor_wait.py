"""A running member outlasts a shortage of file descriptors."""

from __future__ import annotations

import errno
import os
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

import tercet
from tercet.net.config.data_directory import DataDirectory
from tercet.net.world import Disk
from tercet.sim.cluster import Cluster
from tercet.sim.world.disk_port import DiskPort
from tercet.sim.world.world import SimWorld

from tests.support.net.deployment import Deployment, simulated
from tests.support.net.membership import cut, leader_of, log_count, url, write
from tests.support.plugins.tiers import nightly
from tests.support.simulated_cluster import in_cluster

pytestmark = pytest.mark.costly

WAITING = "waiting for a free file descriptor"


def fail_opens(
    patch: pytest.MonkeyPatch, disks: list[Disk], number: int, should_fail: Callable[[object], bool]
) -> None:
    """Raise this error from each operation of ``disks`` that needs a descriptor, if it ``should_fail``."""

    def replace(name: str) -> None:
        original = getattr(DiskPort, name)

        def operation(disk: DiskPort, path: str, *arguments: Any, **options: Any) -> Any:
            if disk in disks and should_fail((disk, name, path)):
                raise OSError(number, os.strerror(number), path)
            return original(disk, path, *arguments, **options)

        patch.setattr(DiskPort, name, operation)

    for name in ("open", "open_backend", "sync_dir", "read", "list", "write_atomic", "make_dirs", "lock"):
        replace(name)


@pytest.mark.parametrize("number", [errno.EMFILE, nightly(errno.ENFILE)])
def test_members_rotate_release_and_install_although_each_open_fails_at_first(number: int) -> None:
    attempts: Counter[object] = Counter()

    def is_first_attempt(operation: object) -> bool:
        attempts[operation] += 1
        return attempts[operation] % 2 == 1

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = await leader_of(sim, cluster)
        away = next(name for name in cluster.names if name != leader)
        others = [name for name in cluster.names if name != away]
        with pytest.MonkeyPatch.context() as patch:
            fail_opens(patch, [sim.world_for(name).disk for name in cluster.names], number, is_first_attempt)
            cut(sim, away, others)
            async with cluster.client("c1", (url(leader),)) as client:
                await write(client, [], 200)
            await sim.sleep(3)
            cut(sim, away, others, -1)
            await sim.sleep(10)
            async with cluster.client("c2", (url(away),)) as client:
                await client.put(b"key", b"value", timeout=10)
        assert all(map(sim.running, cluster.names))
        assert log_count(sim, leader, "released a WAL segment")
        assert "open_backend" in str(attempts), "a snapshot must have been received"

    in_cluster(test, wal_segment_bytes=4096, snapshot_count=50, snapshot_catchup_entries=5)


def test_cluster_pauses_during_a_long_shortage_and_then_resumes() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = await leader_of(sim, cluster)
        async with cluster.client("c1", (url(leader),)) as client:
            with pytest.MonkeyPatch.context() as patch:
                disks = [sim.world_for(name).disk for name in cluster.names]
                is_short = True
                fail_opens(patch, disks, errno.EMFILE, lambda _: is_short)
                with pytest.raises(tercet.TercetError):
                    await client.put(b"key", bytes(5000), timeout=5)
            is_short = False  # the waiting jobs still call the replaced methods
            await client.put(b"key", b"value", timeout=10)
        for name in cluster.names:
            assert sim.running(name)
            assert log_count(sim, name, WAITING)
            assert log_count(sim, name, "this member is unfit: it has a stalled disk")

    # The checker does not know of the injected fault.
    in_cluster(test, wal_segment_bytes=4096, expects=("bounded wait",))


@simulated
async def test_node_waits_for_a_descriptor_to_record_its_join(site: Deployment) -> None:
    errors = [OSError(errno.EMFILE, "Too many open files") for _ in range(3)]

    end_join = DataDirectory.end_join

    def end_join_after_errors(directory: DataDirectory) -> None:
        if errors:
            raise errors.pop()
        end_join(directory)

    (a,) = await site.found("a")
    (b,) = site.add("b")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(DataDirectory, "end_join", end_join_after_errors)
        await site.start(a, b, update=True)
        await site.converge_without_loss()
    assert not errors
