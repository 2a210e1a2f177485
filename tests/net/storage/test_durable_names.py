"""Files and directories that Tercet has created survive a power cut under the POSIX crash model.

The first tests run the real disk and the commands as programs on a simulated host. The others interrupt a
member's operation at each step and repeat it, because a repetition finds names that are not durable.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from tercet import SimulatedWorld
from tercet.core.etcd.convert import state_of
from tercet.core.etcd.schema import encode_state
from tercet.core.etcd.snapshot import Export
from tercet.core.machine import Machine
from tercet.core.mvcc.incremental import finish
from tercet.core.raft.types import HardState
from tercet.core.wal import Identity
from tercet.net.cli.ctl_v2.backup import backup
from tercet.net.real.disk import RealDisk
from tercet.net.real.part_file import PartFile
from tercet.net.real.world import real_world
from tercet.net.startup.restore import RestoreOptions, restore
from tercet.net.storage.wal import Storage, StorageFailed
from tercet.net.tls.commands import certs
from tercet.net.world import World
from tercet.sim.host_os.fs.paths import current_file_system
from tercet.sim.simulation import Simulation
from tercet.sim.world.journal import MODELS, Model
from tercet.sim.world.world import Program, SimWorld

from tests.support.net.startup.imports import import_etcd_data
from tests.support.sweep import Step, sweep


def empty_snapshot() -> bytes:
    export = Export(encode_state(state_of(Machine()), tuple))
    finish(export.measure())
    return b"".join(export.chunks(4096))


def on_simulated_host(program: Callable[[], None]) -> None:
    async def test(world: SimulatedWorld) -> None:
        await world.host("a").run(program)

    SimulatedWorld(1, file_system="posix").run(test)


def save_snapshot() -> None:
    file = PartFile("/data/snapshot.db")
    file.write(empty_snapshot())
    file.finish()


def restore_snapshot() -> None:
    Path("/data/snapshot.db").write_bytes(empty_snapshot())
    os.sync()
    options = RestoreOptions(data_dir="/data/new/restored", wal_dir="/data/logs/wal")
    trio.run(restore, real_world("restore", write_log=lambda line: None), "/data/snapshot.db", options)


def back_up_etcd_directory() -> None:
    restore_snapshot()
    os.sync()
    flags = {"data-dir": "/data/new/restored", "wal-dir": "/data/logs/wal", "backup-dir": "/data/copies/1"}
    context: Any = SimpleNamespace(text=lambda name: flags.get(name, ""), flag=lambda name: True)
    backup(context)


def create_certificates() -> None:
    certs.main(["--out", "/data/new/certs", "--client", "alice"], standalone_mode=False)


def make_directory_with_trailing_slash() -> None:
    RealDisk().make_dirs("one/two/")


def make_directory_that_exists() -> None:
    os.makedirs("/data/one/two")
    RealDisk().make_dirs("/data/one/two")


def make_directory_through_symbolic_link() -> None:
    os.symlink("/data/one/two", "/data/link")
    os.sync()
    os.makedirs("/data/one/two")
    RealDisk().make_dirs("/data/link/three")


@pytest.mark.parametrize(
    "operation",
    [
        save_snapshot,
        restore_snapshot,
        back_up_etcd_directory,
        create_certificates,
        make_directory_with_trailing_slash,
        make_directory_that_exists,
        make_directory_through_symbolic_link,
    ],
)
def test_power_cut_after_a_completed_operation_loses_nothing(operation: Callable[[], None]) -> None:
    def program() -> None:
        operation()
        assert os.listdir("/data")
        assert current_file_system().power_cut("lose") == []

    on_simulated_host(program)


def test_make_dirs_skips_an_ancestor_that_it_cannot_open_and_syncs_the_others() -> None:
    def program() -> None:
        current_file_system().uid = 1000  # root could open every directory
        os.chdir("/tmp")
        os.makedirs("tercet-home/closed/data")
        os.sync()
        os.chmod("tercet-home/closed", stat.S_IXUSR)
        with pytest.raises(PermissionError):
            RealDisk().sync_dir("tercet-home/closed")
        RealDisk().make_dirs("tercet-home/closed/data/member")
        current_file_system().power_cut("lose")
        assert os.path.isdir("tercet-home/closed/data/member")

    on_simulated_host(program)


def test_make_dirs_reports_an_io_error_of_a_sync() -> None:
    def program() -> None:
        os.mkdir("/data/one")
        current_file_system().disk.error_rate = 1.0
        with pytest.raises(OSError, match="Input/output error"):
            RealDisk().make_dirs("/data/one")

    on_simulated_host(program)


def interrupt_and_repeat(prepare: Program, operation: Program, check: Program, *, steps_min: int) -> None:
    """For each disk operation: fail it, repeat ``operation``, cut the power and check."""

    async def attempt(sim: SimWorld, step: Step) -> None:
        await sim.start("n", prepare).done.wait()
        with step.armed(sim.host("n"), "disk-error"):
            await sim.start("n", failing_operation).done.wait()
        await sim.start("n", operation).done.wait()
        await sim.sleep(1)
        sim.crash("n", "lose")
        await sim.start("n", check).done.wait()
        assert sim.failures == []

    async def failing_operation(world: World) -> None:
        with suppress(OSError, StorageFailed):
            await operation(world)

    def run(step: Step) -> None:
        sim = SimWorld(step.number, file_system="posix")
        sim.run(attempt, sim, step)

    sweep(run, steps_min=steps_min)


def test_vote_survives_a_power_cut_after_an_interrupted_first_start() -> None:
    async def nothing(world: World) -> None:
        pass

    async def vote(world: World) -> None:
        storage, _ = await Storage.open(
            world, "/var/data", Identity(1, 2), directory="/logs/wal", segment_bytes=4096
        )
        await storage.append(HardState(7, 2), ())

    async def check(world: World) -> None:
        assert world.disk.exists("/var/data/member")
        _, recovered = await Storage.open(
            world, "/var/data", Identity(1, 2), directory="/logs/wal", segment_bytes=4096
        )
        assert recovered.hard_state == HardState(7, 2)

    interrupt_and_repeat(nothing, vote, check, steps_min=10)


@pytest.mark.parametrize(("restored_wal", "wal"), [("", ""), ("/wal", "/wal"), ("", "/wal")])
def test_migration_survives_a_power_cut_after_an_interrupted_attempt(restored_wal: str, wal: str) -> None:
    snapshot = empty_snapshot()

    async def create_etcd_directory(world: World) -> None:
        world.disk.write_atomic("/snapshot.db", snapshot)
        await restore(world, "/snapshot.db", RestoreOptions(data_dir="/data", wal_dir=restored_wal))

    async def migrate(world: World) -> None:
        await import_etcd_data(world, "/data", wal)

    async def check(world: World) -> None:
        await migrate(world)
        assert world.disk.exists("/data/member/backend")
        assert world.disk.list("/data/member/wal.etcd")

    interrupt_and_repeat(create_etcd_directory, migrate, check, steps_min=20)


@pytest.mark.costly
@pytest.mark.parametrize("model", MODELS)
def test_member_starts_after_a_power_cut_at_any_step_of_its_first_start(model: Model) -> None:
    async def start_twice(simulation: Simulation, crash_at: int) -> bool:
        """Return whether the power failed before the first start had finished."""
        sim = simulation.sim
        host = sim.host("n1")
        host.arm("disk", crash_at)
        simulation.cluster.start()
        await sim.sleep(0.1)
        is_interrupted = not host.up and "start.counted" not in host.points
        host.disarm()
        sim.restart("n1")
        with trio.fail_after(5):
            while simulation.cluster.leader() is None:
                await sim.sleep(0.1)
        return is_interrupted

    lost_names = 0
    for crash_at in count(1):
        simulation = Simulation(crash_at, members=1, options={"wal_segment_bytes": 4096}, file_system=model)
        is_interrupted = simulation.run(start_twice, simulation, crash_at)
        assert simulation.sim.failures == []
        assert simulation.violations() == []
        lost_names += simulation.sim.host("n1").points.get("disk.lost-name", 0)
        if not is_interrupted:
            break
    assert crash_at > 25
    assert lost_names > 0
