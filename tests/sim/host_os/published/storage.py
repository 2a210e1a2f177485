"""Published packages that promise durability, under the default search. No fault is placed by hand."""

from __future__ import annotations

import datetime
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import atomicwrites
import durus.connection
import durus.file_storage
import durus.utils
import huey
import huey.consumer
import pytest
import transaction
import ZODB
import ZODB.FileStorage
from hypothesis import settings

import tercet
from tercet import SimulatedWorld

from .failures import finds

DEFAULT_SEARCH = settings(database=None)
FIVE_HUNDRED_RUNS = settings(database=None, max_examples=500)


def finish_interrupted_pack(path: str) -> None:
    """The step that recovery lacks: a kill between the two renames of ``pack`` leaves only this file."""
    if not os.path.exists(path) and os.path.exists(f"{path}.pack"):
        os.rename(f"{path}.pack", path)


async def zodb_keeps_commits(world: SimulatedWorld, recover: Callable[[str], None]) -> None:
    committed = [0]

    def program() -> None:
        recover("Data.fs")
        database = ZODB.DB(ZODB.FileStorage.FileStorage("Data.fs"))
        manager = transaction.TransactionManager()
        root = database.open(manager).root()
        assert root.get("count", 0) >= committed[0], "commits are lost"
        while root.get("count", 0) < 6:
            root["count"] = root.get("count", 0) + 1
            manager.commit()
            committed[0] = root["count"]
            time.sleep(0.05)
            if root["count"] == 4:
                database.pack()
        database.close()

    await world.host("app").run(program)


@finds(AssertionError, "commits are lost", faults_max=1)
@DEFAULT_SEARCH
@tercet.simulate()
async def test_zodb_is_empty_after_a_kill_in_pack(world: SimulatedWorld) -> None:
    await zodb_keeps_commits(world, lambda path: None)


@FIVE_HUNDRED_RUNS
@tercet.simulate(faults="kill")
async def test_zodb_survives_kills_if_recovery_finishes_the_pack(world: SimulatedWorld) -> None:
    await zodb_keeps_commits(world, finish_interrupted_pack)


async def durus_keeps_commits(
    world: SimulatedWorld, recover: Callable[[str], None], *, is_creation_repeated: bool = False
) -> None:
    committed = [0]

    def program() -> None:
        recover("data.durus")
        if is_creation_repeated and not committed[0]:
            Path("data.durus").unlink(missing_ok=True)
        storage = durus.file_storage.FileStorage("data.durus", repair=True)  # cuts a torn last record
        connection = durus.connection.Connection(storage)
        root = connection.get_root()
        assert root.get("count", 0) >= committed[0], "commits are lost"
        while root.get("count", 0) < 6:
            root["count"] = root.get("count", 0) + 1
            connection.commit()
            committed[0] = root["count"]
            time.sleep(0.05)
            if root["count"] == 4:
                connection.pack()
        storage.close()

    await world.host("app").run(program)


@finds(AssertionError, "commits are lost", faults_max=1)
@DEFAULT_SEARCH
@tercet.simulate()
async def test_durus_is_empty_after_a_kill_in_pack(world: SimulatedWorld) -> None:
    await durus_keeps_commits(world, lambda path: None)


@finds(durus.utils.ShortRead, "", faults_max=1)
@DEFAULT_SEARCH
@tercet.simulate()
async def test_durus_cannot_open_a_file_whose_creation_was_killed(world: SimulatedWorld) -> None:
    await durus_keeps_commits(world, finish_interrupted_pack)


@FIVE_HUNDRED_RUNS
@tercet.simulate(faults="kill")
async def test_durus_survives_kills_if_recovery_finishes_the_pack(world: SimulatedWorld) -> None:
    await durus_keeps_commits(world, finish_interrupted_pack, is_creation_repeated=True)


def run_hueys_scheduler(queue: Any) -> None:
    huey.consumer.Scheduler(queue, threading.Event(), interval=1, periodic=False).loop()


def move_due_tasks_in_one_transaction(queue: Any) -> None:
    with queue.storage.db(commit=True) as cursor:
        due = "from schedule where timestamp <= ?", (time.time(),)
        cursor.execute(f"insert into task (queue, data) select queue, data {due[0]}", due[1])
        cursor.execute(f"delete {due[0]}", due[1])


async def huey_keeps_scheduled_tasks(world: SimulatedWorld, schedule: Callable[[Any], None]) -> None:
    """Every task that was scheduled reaches the queue, which no worker reads."""
    scheduled: set[int] = set()

    def program() -> set[int]:
        queue = huey.SqliteHuey(filename="huey.db", fsync=True, utc=False)
        task = queue.task(name="job")(lambda number: None)
        for number in sorted({0, 1, 2} - scheduled):
            one = task.s(number)
            one.eta = datetime.datetime.now() + datetime.timedelta(seconds=1)
            queue.add_schedule(one)
            scheduled.add(number)
        while queue.scheduled_count():
            schedule(queue)
            time.sleep(0.5)
        return {one.args[0] for one in queue.pending()}

    assert await world.host("app").run(program) == scheduled, "tasks are lost"


@finds(AssertionError, "tasks are lost", faults_max=1)
@DEFAULT_SEARCH
@tercet.simulate()
async def test_huey_loses_its_due_tasks_in_a_kill(world: SimulatedWorld) -> None:
    await huey_keeps_scheduled_tasks(world, run_hueys_scheduler)


@FIVE_HUNDRED_RUNS
@tercet.simulate(faults="crash")
async def test_huey_keeps_tasks_that_one_transaction_moves(world: SimulatedWorld) -> None:
    await huey_keeps_scheduled_tasks(world, move_due_tasks_in_one_transaction)


@pytest.mark.parametrize("overwrite", [True, False])
@FIVE_HUNDRED_RUNS
@tercet.simulate()
async def test_atomicwrites_is_atomic_and_durable(world: SimulatedWorld, overwrite: bool) -> None:
    saved = [0]

    def program() -> None:
        while True:
            files = sorted(Path().glob("state*"))
            text = files[-1].read_text() if files else "0" * 2000
            assert text == text[:1] * 2000 != "" and int(text[0]) >= saved[0]
            if (version := int(text[0])) == 4:
                return
            name = "state" if overwrite else f"state{version + 1}"
            with atomicwrites.atomic_write(name, overwrite=overwrite) as file:
                file.write(str(version + 1) * 2000)
            saved[0] = version + 1
            time.sleep(0.05)

    await world.host("app").run(program)
