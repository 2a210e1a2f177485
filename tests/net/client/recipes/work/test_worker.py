"""``db.work`` in simulated clusters."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar
from typing import Any

import anyio
import pytest
import trio

import tercet
from tercet import Attempt, Client, SimulatedWorld
from tercet.core.wire.proto.machines_pb2 import ResetTimeRequest

from tests.support.net.pairs import diagonal
from tests.support.net.statemachine.jobs import Cents, Euros, Price, Queue, wait_for_counts


def run(scenario: Callable[[SimulatedWorld, Client], Awaitable[None]], members: int = 1) -> None:
    async def main(world: SimulatedWorld) -> None:
        async with tercet.connect(timeout=60) as db:
            await scenario(world, db)

    SimulatedWorld(1, members=members, machines=[Queue]).run(main)


async def sleep(seconds: float, starts: list[int], key: int, value: str, held: Attempt) -> None:
    starts.append(key)
    await trio.sleep(seconds)


async def serve(seconds: float, starts: list[int]) -> None:
    async with tercet.connect() as db, db.work(Queue.jobs, sleep, seconds, starts, slots=2):
        await trio.sleep_forever()


def test_slow_worker_keeps_its_running_jobs_and_no_others() -> None:
    async def scenario(world: SimulatedWorld, db: Client) -> None:
        slow: list[int] = []
        fast: list[int] = []
        await db.call(Queue.add, list(range(8)))
        world.host("slow").start(serve, 3600, slow)
        await wait_for_counts(db, running=2)
        world.host("fast").start(serve, 0.1, fast)
        await wait_for_counts(db, 1, jobs=2)
        assert (sorted(slow), sorted(fast)) == ([0, 1], [2, 3, 4, 5, 6, 7])

    run(scenario)


def test_failing_job_is_retried_and_keeps_its_error() -> None:
    attempts = []

    async def task(key: int, value: str, held: Attempt) -> None:
        attempts.append(held.attempt)
        raise ExceptionGroup("mirrors", [ConnectionError(value), BrokenPipeError()])

    async def scenario(world: SimulatedWorld, db: Client) -> None:
        async with db.work(Queue.jobs, task, slots=1, labels=["gpu"], node="a"):
            await db.call(Queue.add, [1], "down", label="gpu")
            await wait_for_counts(db, failed=1)
        status = await db.call(Queue.status, 1)
        assert (attempts, status.node) == ([1, 2, 3], "a")
        assert status.error == "ConnectionError: down; BrokenPipeError"

    run(scenario)


def test_bug_in_a_task_fails_a_simulated_test() -> None:
    async def task(key: int, value: str, held: Attempt) -> None:
        raise RuntimeError("a bug")

    async def scenario(world: SimulatedWorld, db: Client) -> None:
        async with db.work(Queue.jobs, task, slots=1):
            await db.call(Queue.add, [1])
            await trio.sleep(1)

    with pytest.raises(RuntimeError, match="a bug") as raised:
        run(scenario)
    assert "raise ConnectionError" in str(raised.value.__notes__)


@pytest.mark.parametrize(("slots", "group"), [(1, ""), (5, "g")])
def test_cancelled_attempt_keeps_its_place_and_cannot_write(slots: int, group: str) -> None:
    outcomes = []

    async def task(db: Client, key: int, value: str, held: Attempt) -> None:
        with pytest.raises(TypeError, match="no keys"):
            await db.put("key", "value", held=held)
        with pytest.raises(TypeError, match="not of other"):
            await db.call("other.touch", held=held)
        await db.call(Queue.change, key, "started", held=held)
        with trio.CancelScope(shield=True):
            await trio.sleep(1)
            try:
                await db.call(Queue.finish, key, value, held=held)
            except tercet.Conflict:
                outcomes.append((value, held.lost))

    async def scenario(world: SimulatedWorld, db: Client) -> None:
        async with db.work(Queue.jobs, task, db, slots=slots):
            await db.call(Queue.add, [1], "old", group=group)
            await trio.sleep(0.5)
            await db.call(Queue.cancel, 1)
            await db.call(Queue.add, [1], "new", group=group)
            assert (await db.call(Queue.status, 1)).state == "ready"
            await wait_for_counts(db, jobs=0)
        assert outcomes == [("old", True)] and await db.call(Queue.read) == {1: "new"}

    run(scenario)


def test_conflict_after_the_deletion_of_the_job_names_the_remedies() -> None:
    messages = []

    async def task(db: Client, key: int, value: str, held: Attempt) -> None:
        await db.call(Queue.finish, key, "done", held=held)
        try:
            await db.call(Queue.add, [], held=held)
        except tercet.Conflict as error:
            messages.append(str(error))

    async def scenario(world: SimulatedWorld, db: Client) -> None:
        async with db.work(Queue.jobs, task, db, slots=1, grace=5):
            await db.call(Queue.add, [1])
            await wait_for_counts(db, jobs=0)

    run(scenario)
    [message] = messages
    assert "Make this call before the command that deletes the job" in message
    assert "add another job" in message and "held=tercet.UNFENCED" in message


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
@pytest.mark.parametrize("is_in_thread", [False, True])
def test_task_continues_after_its_command_has_deleted_its_job(backend: str, is_in_thread: bool) -> None:
    steps = []

    def finish(key: int, held: Attempt) -> None:
        with tercet.connect_sync() as db:
            db.call(Queue.finish, key, "done", held=held)

    async def task(db: Client, key: int, value: str, held: Attempt) -> None:
        steps.append(f"start {key}")
        if is_in_thread:
            await anyio.to_thread.run_sync(finish, key, held)
        else:
            await db.call(Queue.finish, key, "done", held=held)
        await anyio.sleep(1)
        held.check()
        with pytest.raises(tercet.Conflict):
            await db.call(Queue.add, [9], held=held)
        steps.append(f"mail {key}")
        raise ConnectionError

    async def main() -> None:
        async with tercet.connect() as db, db.work(Queue.jobs, task, db, slots=1, grace=5):
            await anyio.sleep(1.7)

    async def scenario(world: SimulatedWorld, db: Client) -> None:
        await db.call(Queue.add, [1, 2, 3])
        await world.host("a").run(lambda: anyio.run(main, backend=backend))
        assert steps == ["start 1", "mail 1", "start 2", "mail 2"]
        await wait_for_counts(db, 0, jobs=1)
        assert (await db.call(Queue.status, 3)).attempts == 0

    run(scenario)


def test_end_of_the_block_stops_the_thread_of_a_finished_job() -> None:
    def block(held: Attempt) -> None:
        for _ in range(100):
            held.check()
            time.sleep(0.5)

    async def task(db: Client, key: int, value: str, held: Attempt) -> None:
        await db.call(Queue.finish, key, "done", held=held)
        await trio.to_thread.run_sync(block, held)

    async def scenario(world: SimulatedWorld, db: Client) -> None:
        await db.call(Queue.add, [1])
        async with db.work(Queue.jobs, task, db, slots=1):
            await trio.sleep(1)
        assert world.now < 10

    run(scenario)


def test_grace_finishes_short_jobs_and_then_stops_threads() -> None:
    def block(steps: int, held: Attempt) -> None:
        for _ in range(steps):
            if not held.lost:
                time.sleep(0.5)

    async def task(key: int, value: str, held: Attempt) -> None:
        await trio.to_thread.run_sync(block, key, held)

    async def scenario(world: SimulatedWorld, db: Client) -> None:
        await db.call(Queue.add, [2, 100, 1])
        async with db.work(Queue.jobs, task, slots=2, grace=1):
            await trio.sleep(0.5)
        await wait_for_counts(db, 0, jobs=2, workers=0)
        assert [(await db.call(Queue.status, key)).attempts for key in (100, 1)] == [1, 0]
        assert world.now < 10

    run(scenario)


@pytest.mark.parametrize(
    ("is_embedded", "backend"), diagonal([True, False], ["trio", "asyncio"], others=pytest.mark.costly)
)
def test_timeout_stops_tasks_and_threads_and_fails_their_attempts(backend: str, is_embedded: bool) -> None:
    durations = {}

    def block(held: Attempt) -> None:
        while not held.lost:
            time.sleep(0.1)

    async def task(db: Client, key: int, value: str, held: Attempt) -> None:
        started_at = time.monotonic()
        try:
            if value == "finish":
                await db.call(Queue.finish, key, "done", held=held)
            if value == "thread":
                await anyio.to_thread.run_sync(block, held)
            else:
                await anyio.sleep(3600)
        finally:
            durations[value] = round(time.monotonic() - started_at)

    async def main() -> None:
        client = tercet.member("n1", machines=[Queue]) if is_embedded else tercet.connect()
        async with client as db, db.work(Queue.jobs, task, db, slots=3, timeout=2):
            for key, value in enumerate(("sleep", "thread", "finish")):
                await db.call(Queue.add, [key], value)
            await anyio.sleep(2.7)
            assert durations == {"sleep": 2, "thread": 2, "finish": 2}
            for key in (0, 1):
                status = await db.call(Queue.status, key)
                assert status.error == "TimeoutError: the task has exceeded its timeout of 2 s"
                assert (status.state, status.attempts) == ("scheduled", 1)

    world = SimulatedWorld(1) if is_embedded else SimulatedWorld(1, members=1, machines=[Queue])
    world.run(lambda world: world.host("a").run(lambda: anyio.run(main, backend=backend)))


@pytest.mark.parametrize(
    ("has_progress", "is_orderly", "state"),
    [(True, True, "ready"), (False, True, "scheduled"), (True, False, "scheduled")],
)
def test_only_an_orderly_stop_after_a_command_skips_the_backoff(
    has_progress: bool, is_orderly: bool, state: str
) -> None:
    async def task(db: Client, key: int, value: str, held: Attempt) -> None:
        if has_progress:
            await db.call(Queue.change, key, "halfway", held=held)
        await trio.sleep_forever()

    async def scenario(world: SimulatedWorld, db: Client) -> None:
        await db.call(Queue.add, [1])
        with suppress(EOFError):
            async with db.work(Queue.jobs, task, db, slots=1):
                await trio.sleep(0.5)
                if not is_orderly:
                    raise EOFError
        status = await db.call(Queue.status, 1)
        assert (status.state, status.attempts) == (state, 1)

    run(scenario)


def test_task_does_not_inherit_the_context_of_the_task_that_has_made_room() -> None:
    tenant = ContextVar("tenant", default="none")
    seen = []

    async def task(db: Client, key: int, value: str, held: Attempt) -> None:
        seen.append(tenant.get())
        tenant.set("ann")
        await db.call(Queue.finish, key, "done", held=held)
        await trio.sleep(0.5)

    async def scenario(world: SimulatedWorld, db: Client) -> None:
        await db.call(Queue.add, [1, 2])
        async with db.work(Queue.jobs, task, db, slots=1):
            await wait_for_counts(db, jobs=0)
        assert seen == ["none", "none"]

    run(scenario)


@pytest.mark.costly
def test_stalled_cluster_that_keeps_its_leases_cancels_no_task() -> None:
    async def scenario(world: SimulatedWorld, db: Client) -> None:
        starts: list[int] = []
        await db.call(Queue.add, [1])
        world.host("a").start(serve, 45, starts)
        await wait_for_counts(db, running=1)
        with world.inflict("slow-apply", world.members[0], amount=12_000):
            with trio.move_on_after(1):
                await db.call(Queue.cancel, 2)  # every poll waits behind this entry
            await trio.sleep(30)
        await wait_for_counts(db, jobs=0)
        assert starts == [1]

    run(scenario)


@pytest.mark.parametrize("is_exit", [False, True])
def test_job_that_ends_its_block_uses_its_attempts(is_exit: bool) -> None:
    async def task(started: trio.Event, key: int, value: str, held: Attempt) -> None:
        if is_exit:
            sys.exit(2)
        started.set()
        await trio.sleep_forever()

    async def scenario(world: SimulatedWorld, db: Client) -> None:
        await db.call(Queue.add, [1])
        for _ in range(3):
            started = trio.Event()
            try:
                async with db.work(Queue.jobs, task, started, slots=1):
                    await started.wait()
                    raise LookupError
            except* (SystemExit, LookupError):
                pass
        await wait_for_counts(db, 0, failed=1)

    run(scenario)


@pytest.mark.costly
def test_new_leader_restarts_nothing_and_removes_the_last_worker() -> None:
    async def scenario(world: SimulatedWorld, db: Client) -> None:
        starts: list[int] = []
        await db.call(Queue.add, [1])
        world.host("a").start(serve, 3600, starts)
        await wait_for_counts(db, running=1)
        assert world.leader is not None
        with world.crash(world.leader):
            await trio.sleep(8)
        with world.crash("a"):
            await db.call(Queue.add, [2])
            await wait_for_counts(db, 10, workers=0, running=0)
            assert starts == [1]
            assert [(await db.call(Queue.status, key)).attempts for key in (1, 2)] == [1, 1]

    run(scenario, members=3)


def test_worker_joins_again_after_an_outage() -> None:
    async def scenario(world: SimulatedWorld, db: Client) -> None:
        starts: list[int] = []
        async with db.work(Queue.jobs, sleep, 3600.0, starts, slots=1, ttl=2):
            await db.call(Queue.add, [1])
            await trio.sleep(0.5)
            with world.crash(world.members[0]):
                await trio.sleep(3)
            await trio.sleep(7)
            assert starts == [1, 1] and (await db.call(Queue.status, 1)).attempts == 2

    run(scenario)


def test_outage_in_the_last_command_uses_an_attempt_and_stores_one_result() -> None:
    attempts = []

    async def task(db: Client, key: int, value: str, held: Attempt) -> None:
        attempts.append(held.attempt)
        await trio.sleep(1)
        await db.call(Queue.finish, key, "done", held=held)

    async def scenario(world: SimulatedWorld, db: Client) -> None:
        async with tercet.connect(timeout=2) as own, own.work(Queue.jobs, task, own, slots=1, ttl=30):
            await db.call(Queue.add, [1])
            await trio.sleep(0.5)
            with world.crash(world.members[0]):
                await trio.sleep(4)
            await wait_for_counts(db, 10, jobs=0)
        assert attempts == [1, 2] and await db.call(Queue.read) == {1: "done"}

    run(scenario)


@pytest.mark.costly
def test_rollout_with_a_conversion_gives_each_worker_only_values_of_its_class() -> None:
    done: dict[type[Euros], dict[int, int]] = {Euros: {}, Cents: {}}

    async def task(machine: type[Euros], key: int, value: Price, held: Attempt) -> None:
        await trio.sleep(0.5)
        done[machine][key] = value.amount

    async def work(machine: type[Euros]) -> None:
        async with tercet.connect() as db, db.work(machine.jobs, task, machine, slots=1, ttl=30):
            await trio.sleep_forever()

    async def main(world: SimulatedWorld) -> None:
        async with tercet.connect(timeout=60) as db:
            await db.call(Euros.add, list(range(1, 41)))
            world.host("old").start(work, Euros)
            world.host("new").start(work, Cents)
            await trio.sleep(2)
            assert done[Euros] and not done[Cents]
            await world.deploy(Cents)
            deadline = world.now + 30
            while errors := await db.call(Cents.errors):  # a failed job would stay
                assert world.now < deadline, errors
                await trio.sleep(1)
        assert done[Cents] and sorted([*done[Euros], *done[Cents]]) == list(range(1, 41))
        assert all(amount == key for key, amount in done[Euros].items())
        assert all(amount == key * 100 for key, amount in done[Cents].items())

    SimulatedWorld(1, members=3, machines=[Euros]).run(main)


def test_status_in_a_query_has_the_unix_time_after_a_reset() -> None:
    async def scenario(world: SimulatedWorld, db: Client) -> None:
        with world.skew(world.members[0], 86_400):
            await trio.sleep(5)
            await db.call(Queue.add, [1])
        await trio.sleep(5)
        await db._client.call("/tercetpb.Machines/ResetTime", ResetTimeRequest(), bytes)
        await db.call(Queue.add, [2])
        assert (await db.call(Queue.status, 2)).since == pytest.approx(time.time(), abs=1)

    run(scenario)


def test_idle_worker_writes_no_more_than_a_lease() -> None:
    async def scenario(world: SimulatedWorld, db: Client) -> None:
        entries = []
        await db.call(Queue.cancel, 1)
        for block in (db.lease(ttl=5), db.work(Queue.jobs, sleep, 0.0, list[int](), slots=1)):
            async with block:
                before = await db.status()
                await trio.sleep(8)
                entries.append((await db.status()).raft_index - before.raft_index)
        assert entries[1] <= entries[0]

    run(scenario)


@pytest.mark.parametrize(
    ("option", "value"),
    [
        ("slots", 0),
        ("slots", 1001),
        ("slots", 1.5),
        ("labels", "gpu"),
        ("grace", -1),
        ("ttl", 0),
        ("node", 1),
        ("timeout", 0),
        ("timeout", "1"),
    ],
)
def test_bad_option_is_named(option: str, value: Any) -> None:
    async def scenario(world: SimulatedWorld, db: Client) -> None:
        options: Any = {"slots": 1, option: value}
        with pytest.raises((TypeError, ValueError), match=f"{option} must"):
            db.work(Queue.jobs, sleep, 0.0, list[int](), **options)

    run(scenario)


def test_other_field_is_no_job_table() -> None:
    async def scenario(world: SimulatedWorld, db: Client) -> None:
        table: Any = Queue.results
        with pytest.raises(TypeError, match="expected a JobTable"):
            db.work(table, sleep, 0.0, list[int](), slots=1)

    run(scenario)


@pytest.mark.parametrize("cancels_main", [False, True])
def test_only_an_uncancelled_asyncio_task_finishes_its_job(cancels_main: bool) -> None:
    async def task(db: Client, key: int, value: str, held: Attempt) -> None:
        if key == 1:
            await db.call(Queue.finish, key, "done", held=held)
        elif key == 2:
            await asyncio.sleep(3600)
        elif key == 3:
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(3600)

    async def main() -> None:
        with suppress(asyncio.CancelledError):
            async with tercet.connect() as db, db.work(Queue.jobs, task, db, slots=4):
                await asyncio.sleep(0.5)
                for other in asyncio.all_tasks():
                    if cancels_main or other is not asyncio.current_task():
                        other.cancel()
                await asyncio.sleep(0.5)

    async def scenario(world: SimulatedWorld, db: Client) -> None:
        await db.call(Queue.add, [0, 1, 2, 3])
        await world.host("a").run(lambda: asyncio.run(main()))
        await wait_for_counts(db, 0, jobs=2, workers=0)
        assert await db.call(Queue.read) == {1: "done"}

    run(scenario)


def test_asyncio_task_is_retried_after_an_error_and_cancelled_with_its_job() -> None:
    steps = []

    async def task(key: int, value: str, held: Attempt) -> None:
        steps.append(f"attempt {held.attempt}")
        if held.attempt == 1:
            raise ConnectionError
        try:
            await asyncio.sleep(3600)
        finally:
            steps.append(f"lost: {held.lost}")

    async def main() -> None:
        async with tercet.connect() as db, db.work(Queue.jobs, task, slots=1):
            await db.call(Queue.add, [1])
            await asyncio.sleep(2)
            await db.call(Queue.cancel, 1)
            await asyncio.sleep(0.5)
            assert steps == ["attempt 1", "attempt 2", "lost: True"]

    run(lambda world, _: world.host("a").run(lambda: asyncio.run(main())))


def test_asyncio_task_that_has_handled_the_error_of_a_task_group_finishes_its_job() -> None:
    async def fail() -> None:
        raise ConnectionError

    async def task(key: int, value: str, held: Attempt) -> None:
        with suppress(ExceptionGroup):
            async with asyncio.TaskGroup() as children:
                children.create_task(fail())

    async def main() -> None:
        async with tercet.connect() as db, db.work(Queue.jobs, task, slots=1):
            await asyncio.sleep(0.5)

    async def scenario(world: SimulatedWorld, db: Client) -> None:
        await db.call(Queue.add, [1])
        await world.host("a").run(lambda: asyncio.run(main()))
        await wait_for_counts(db, 0, jobs=0)

    run(scenario)


def test_blocked_asyncio_loop_loses_its_jobs() -> None:
    async def task(key: int, value: str, held: Attempt) -> None:
        time.sleep(200)  # noqa: ASYNC251

    async def main() -> None:
        async with tercet.connect() as db, db.work(Queue.jobs, task, slots=1, ttl=2):
            await asyncio.sleep(3600)

    async def scenario(world: SimulatedWorld, db: Client) -> None:
        await db.call(Queue.add, [1])
        world.host("a").start(lambda: asyncio.run(main()))
        await wait_for_counts(db, running=1)
        await wait_for_counts(db, ready=1, workers=0)

    run(scenario)


@pytest.mark.costly
def test_full_database_drains_and_repeats_no_job_that_needs_space() -> None:
    is_full = trio.Event()

    async def task(db: Client, key: int, value: str, held: Attempt) -> None:
        await is_full.wait()
        if key == 0:
            await db.call(Queue.finish, key, "r" * 1000, held=held)
        elif held.attempt == 1:
            raise ConnectionError

    async def service() -> None:
        member = tercet.member("n1", machines=[Queue], quota_backend_bytes=1_000_000)
        async with member as db, db.work(Queue.jobs, task, db, slots=2):
            await db.call(Queue.add, [0, 1, 2])
            with suppress(tercet.DatabaseFull):
                for key in range(100, 200):
                    await db.call(Queue.add, [key], "x" * 50_000, label="none")
            is_full.set()
            await trio.sleep(8)
            await wait_for_counts(db, 0, scheduled=1, failed=0, ready=key - 100)
            assert (await db.call(Queue.status, 0)).attempts == 1
            for filler in range(100, key):
                await db.call(Queue.cancel, filler)
            await wait_for_counts(db, 60, jobs=0)

    SimulatedWorld(1).run(lambda world: world.host("shop").run(service))


@pytest.mark.costly
def test_worker_that_restarts_in_a_full_database_joins_once_there_is_space() -> None:
    async def service() -> None:
        starts: list[int] = []
        async with tercet.member("n1", machines=[Queue], quota_backend_bytes=1_000_000) as db:
            async with db.work(Queue.jobs, sleep, 3600.0, starts, slots=1):
                await db.call(Queue.add, [1])
                await trio.sleep(0.5)
                with suppress(tercet.Rejected):
                    for key in range(100, 200):
                        await db.call(Queue.add, [key], "x" * 50_000, label="none")
            async with db.work(Queue.jobs, sleep, 0.0, starts, slots=1):
                await trio.sleep(5)
                await wait_for_counts(db, 0, workers=0, running=0, failed=0)
                for filler in range(100, key):
                    await db.call("queue.jobs.delete", filler)
                await wait_for_counts(db, 60, jobs=0)
        assert starts == [1, 1]

    SimulatedWorld(1).run(lambda world: world.host("shop").run(service))


class PatientQueue(Queue, name="queue"):
    jobs: tercet.JobTable[int, str] = tercet.job_options(max_backoff=1)


@pytest.mark.nightly
@tercet.simulate(seeds=3)
async def test_each_job_finishes_once_under_faults(world: SimulatedWorld) -> None:
    peers = {name: name for name in ("n1", "n2", "n3")}

    async def task(db: Client, key: int, value: str, held: Attempt) -> None:
        await trio.sleep(0.7)
        if key % 5 == 0 and held.attempt == 1:
            raise ConnectionError
        await db.call(Queue.finish, key, value, held=held)

    async def node(name: str) -> None:
        member = tercet.member(name, peers=peers, machines=[PatientQueue])
        async with member as db, db.work(PatientQueue.jobs, task, db, slots=2):
            await trio.sleep_forever()

    for name in peers:
        world.host(name).start(node, name)
    async with tercet.connect("n1:2379,n2:2379,n3:2379", timeout=600) as db:
        await db.call(Queue.add, list(range(4)), "x", group="g")
        await db.call(Queue.add, list(range(4, 16)), "x")
        await world.wait_until_healed()
        await wait_for_counts(db, 120, jobs=0, workers=3)
        assert await db.call(Queue.read) == dict.fromkeys(range(16), "x")
