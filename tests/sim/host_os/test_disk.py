"""Files of a simulated host under power cuts and disk faults, and their relation to the real disk."""

from __future__ import annotations

import errno
import json
import logging
import os
import sqlite3
import threading
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest
import trio
from hypothesis import settings

import tercet
from tercet.sim.testbed.world import SimulatedWorld

from tests.support.plugins.tiers import nightly
from tests.support.sim.host_os.programs import run
from tests.support.sim.search.invocations import invoke


def save_file(number: int, *, sync_file: bool, sync_directory: bool) -> None:
    with open("state.tmp", "w") as file:
        json.dump(number, file)
        if sync_file:
            file.flush()
            os.fsync(file)
    os.replace("state.tmp", "state.json")
    if sync_directory:
        os.fsync(directory := os.open(".", os.O_RDONLY))
        os.close(directory)


def load_file() -> int:
    return int(json.loads(Path("state.json").read_text())) if os.path.exists("state.json") else 0


def save_row(number: int) -> None:
    with closing(sqlite3.connect("state.db")) as db, db:
        db.execute("pragma synchronous = extra")
        db.execute("create table if not exists state(number)")
        db.execute("delete from state")
        time.sleep(0.005)
        db.execute("insert into state values (?)", (number,))


def load_row() -> int:
    with closing(sqlite3.connect("state.db")) as db:
        db.execute("create table if not exists state(number)")
        return int(db.execute("select max(number) from state").fetchone()[0] or 0)


async def keeps_saved_state(
    world: SimulatedWorld, save: Callable[[int], None], load: Callable[[], int]
) -> None:
    acknowledged = [0]

    def program() -> None:
        assert load() >= acknowledged[-1], "an acknowledged write was lost"
        while len(acknowledged) <= 5:
            save(len(acknowledged))
            acknowledged.append(len(acknowledged))
            time.sleep(0.01)

    await world.clients[0].run(program)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("sync_file", "sync_directory"), [nightly(False, False), (False, True), (True, False)]
)
def test_replacing_a_file_without_both_syncs_fails_and_replays(sync_file: bool, sync_directory: bool) -> None:
    save = partial(save_file, sync_file=sync_file, sync_directory=sync_directory)

    @settings(database=None, derandomize=True)
    @tercet.simulate(clients=1, faults="power-cut")
    async def test(world: SimulatedWorld) -> None:
        await keeps_saved_state(world, save, load_file)

    with pytest.raises((AssertionError, json.JSONDecodeError)) as failure:
        test()
    report = failure.value.__notes__[-1]
    assert "with 1 injected fault" in report
    invoke(test, replay_plan_text=report.partition("--tercet-replay '")[2].partition("'")[0])
    with pytest.raises(failure.type):
        test()


@pytest.mark.costly
@pytest.mark.parametrize(
    ("save", "load"),
    [(partial(save_file, sync_file=True, sync_directory=True), load_file), nightly(save_row, load_row)],
    ids=["both syncs", "sqlite3"],
)
@tercet.simulate(clients=1, faults="none", seeds=100)
async def test_synced_state_survives_a_power_cut(
    world: SimulatedWorld, save: Callable[[int], None], load: Callable[[], int]
) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(keeps_saved_state, world, save, load)
        await trio.sleep(world.random.uniform(0, 0.05))
        with world.crash("c1"):
            await trio.sleep(1)


def test_sync_of_a_trio_task_is_durable_when_it_returns() -> None:
    async def test(world: SimulatedWorld) -> int:
        async def program() -> int:
            if not (found := load_file()):
                save_file(7, sync_file=True, sync_directory=True)
                world.crash("app").heal()
            return found

        return await world.host("app").run(program)

    assert {SimulatedWorld(seed).run(test) for seed in range(10)} == {7}


def test_sync_blocks_only_its_own_thread() -> None:
    def program() -> list[str]:
        order = []
        with open("file", "w") as file:
            threading.Timer(1e-5, order.append, ["other thread"]).start()
            os.fsync(file)
            order.append("synced")
        return order

    assert run(program)[0] == ["other thread", "synced"]


def test_full_disk_and_io_errors_raise_oserror() -> None:
    async def test(world: SimulatedWorld) -> None:
        host, disk = world.host("app"), world._sim.hosts["app"].disk
        disk.capacity = 10
        await host.run(Path("file").write_bytes, bytes(10))
        with pytest.raises(OSError, match=f"Errno {errno.ENOSPC}"):
            await host.run(Path("other").write_bytes, b"x")
        disk.error_rate = 1
        with pytest.raises(OSError, match=f"Errno {errno.EIO}"):
            await host.run(Path("file").read_bytes)

    SimulatedWorld(1).run(test)


def test_hosts_read_real_files_and_change_only_their_own_copies(tmp_path: Path) -> None:
    real = tmp_path / "real"
    real.write_text("real")

    def program() -> tuple[str, list[str]]:
        with real.open("a") as file:
            file.write(" and simulated")
        (tmp_path / "directory").mkdir()
        return real.read_text(), sorted(os.listdir(tmp_path))

    async def test(world: SimulatedWorld) -> object:
        return [await host.run(program) for host in world.clients]

    assert SimulatedWorld(1, clients=2).run(test) == [("real and simulated", ["directory", "real"])] * 2
    assert (real.read_text(), os.listdir(tmp_path)) == ("real", ["real"])


class Outer:
    class Inner:
        remove = os.remove


def test_function_in_a_nested_class_is_simulated() -> None:
    def program() -> list[str]:
        Path("file").touch()
        Outer.Inner.remove("file")
        return os.listdir()

    assert run(program)[0] == []


def test_log_handler_that_outlives_its_run_does_not_fail_the_next_one() -> None:
    logger = logging.Logger("outlives")

    def program() -> None:
        logger.addHandler(logging.FileHandler("log"))
        logger.warning("line")
        assert Path("log").read_text() == "line\n"

    run(program)
    run(program)
    for handler in logger.handlers:
        handler.close()
