"""Workers during restores, imports, conversions and changes of permissions."""

from __future__ import annotations

import logging
from enum import IntEnum
from typing import Any

import pytest
import trio

import tercet
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.proto.machines_pb2 import ResetTimeRequest
from tercet.sim.faults.operator import LOGIN, call_unary

from tests.support.net.client.interruptions import restore_snapshot, save_snapshot
from tests.support.net.client.world import ClusterEnv, with_cluster
from tests.support.net.membership import enable_auth
from tests.support.net.statemachine.jobs import Cents, Euros, Price, Queue, wait_for_counts
from tests.support.net.statemachine.operations import export, importing, options, send_rows


@pytest.fixture(autouse=True)
def silence_workers(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL, "tercet.work")  # a log record would read the real time


async def succeed(key: int, value: str, held: tercet.Attempt) -> None:
    pass


@pytest.mark.parametrize("is_import", [False, True])
@pytest.mark.parametrize("ttl", [5, 600])
def test_task_that_an_older_state_lacks_finishes_no_other_job(is_import: bool, ttl: int) -> None:
    returned = []
    may_return = trio.Event()

    async def task(db: tercet.Client, key: int, value: str, held: tercet.Attempt) -> None:
        await db.call(Queue.change, key, value, held=held)  # this command does not end the attempt
        await may_return.wait()
        returned.append(value)

    async def main(env: ClusterEnv) -> None:
        async with env.connect() as db, db.work(Queue.jobs, task, db, slots=2, ttl=ttl):
            await db.call(Queue.add, [1], "in the backup")
            await trio.sleep(1)
            snapshot = await save_snapshot(db)
            header, rows = await export(db, "queue")
            await db.call(Queue.cancel, 1)
            await db.call(Queue.add, [2], "lost")
            await trio.sleep(1)
            if is_import:
                await send_rows(db, importing(header, "queue", replace=True), rows)
            else:
                await restore_snapshot(env, snapshot)
            await trio.sleep(2)
            await db.call(Queue.add, [2], "new", idempotency_key="new")
            await trio.sleep(3)
            may_return.set()
            await wait_for_counts(db, jobs=0)
        assert sorted(returned) == ["in the backup", "new"]

    with_cluster(main, options=options(Queue))


def test_imported_copy_gives_no_job_to_a_worker_of_the_original() -> None:
    class Copy(Queue, name="copy"):
        pass

    async def main(env: ClusterEnv) -> None:
        async with env.connect() as db, db.work(Queue.jobs, succeed, slots=9):
            header, rows = await export(db, "queue")
            await send_rows(db, importing(header, "copy", replace=True), rows)
            await db.call(Copy.add, [1])
            counts = await db.call(Copy.counts)
            assert (counts["workers"], counts["ready"]) == (0, 1)

    with_cluster(main, options=options(Queue, Copy))


def release(actions: str) -> Any:
    action_type: Any = IntEnum("Action", actions)  # type: ignore[misc]

    class Ops(tercet.StateMachine):
        jobs: tercet.JobTable[str, Any] = tercet.job_options(max_attempts=1)
        __annotations__["jobs"] = tercet.JobTable[str, action_type]

        @tercet.command
        def add(self, action: str) -> None:
            self.jobs.add(action, action_type[action])

        @tercet.query
        def states(self) -> dict[str, str]:
            return {key: self.jobs.status(key).state for key in self.jobs}

    return Ops


@pytest.mark.parametrize(
    ("actions", "finished"), [("BACKUP RESTART", ["RESTART"]), ("BACKUP DELETE RESTART", [])]
)
def test_worker_stops_with_a_reason_when_it_could_misread_a_job(
    actions: str, finished: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING, "tercet.work")
    active = release("BACKUP RESTART DELETE")
    seen = []

    async def task(key: str, action: IntEnum, held: tercet.Attempt) -> None:
        seen.append(action.name)

    async def main(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect() as db, db.work(release(actions).jobs, task, slots=2):
            for action in ("RESTART", "DELETE"):
                await db.call(active.add, action)
                await trio.sleep(3)
            states = await db.call(active.states)
        assert seen == finished and list(states.values()) == ["ready"] * (2 - len(finished))

    tercet.SimulatedWorld(1, members=1, machines=[active]).run(main)
    assert "takes no jobs: its class differs from the active one" in caplog.text


def test_import_shifts_due_times() -> None:
    async def main(env: ClusterEnv) -> None:
        async with env.connect() as db:
            await db.call(Queue.add, [1], delay=1003)
            due = (await db.call(Queue.status, 1)).since
            header, rows = await export(db, "queue")
            await send_rows(db, importing(header, "queue", replace=True, time_shift=1000), rows)
            assert (await db.call(Queue.status, 1)).since == pytest.approx(due - 1000, abs=0.001)
            await wait_for_counts(db, 5, ready=1)

    with_cluster(main, options=options(Queue))


@pytest.mark.costly
def test_import_keeps_the_due_time_of_a_job_that_was_added_after_a_reset() -> None:
    exports = []

    async def export_after_reset(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect() as db:
            with world.skew(world.members[0], 86_400):
                await trio.sleep(5)
                await db.call(Queue.cancel, 1)
            await trio.sleep(5)
            await db._client.call("/tercetpb.Machines/ResetTime", ResetTimeRequest(), bytes)
            await db.call(Queue.add, [1], delay=20)
            exports.append((await export(db, "queue"), (await db.call(Queue.status, 1)).since))

    async def import_elsewhere(world: tercet.SimulatedWorld) -> None:
        [((header, rows), due)] = exports
        async with tercet.connect() as db:
            await db.call(Queue.counts)
            await send_rows(db, importing(header, "queue", replace=True, time_shift=header.time_shift), rows)
            assert (await db.call(Queue.status, 1)).since == pytest.approx(due, abs=0.001)
            await wait_for_counts(db, 40, ready=1)

    for main in (export_after_reset, import_elsewhere):
        tercet.SimulatedWorld(1, members=1, machines=[Queue]).run(main)


def test_import_rejects_a_malformed_job() -> None:
    async def main(env: ClusterEnv) -> None:
        async with env.connect() as db:
            await db.call(Queue.add, [1])
            header, rows = await export(db, "queue")
            next(row for row in rows if row.group == ".jobs:jobs").value = b"\1"
            with pytest.raises(tercet.Rejected, match="jobs:jobs is not valid"):
                await send_rows(db, importing(header, "copy"), rows)

    with_cluster(main, options=options(Queue))


def test_worker_needs_both_permissions_and_leaves_without_them() -> None:
    async def grant(db: tercet.Client, kind: str) -> None:
        permission: Any = {
            "permType": kind,
            "key": b"machine/queue/jobs.",
            "range_end": b"machine/queue/jobs/",
        }
        request = rpc.AuthRoleGrantPermissionRequest(name="y", perm=permission)
        await call_unary(db._client, "Auth/RoleGrantPermission", request)

    async def main(env: ClusterEnv) -> None:
        async with env.connect() as db:
            await call_unary(db._client, "Auth/UserAdd", rpc.AuthUserAddRequest(name="y", password="y"))
            await call_unary(db._client, "Auth/RoleAdd", rpc.AuthRoleAddRequest(name="y"))
            await call_unary(
                db._client, "Auth/UserGrantRole", rpc.AuthUserGrantRoleRequest(user="y", role="y")
            )
            await enable_auth(db._client)
        async with (
            env.connect(user=LOGIN[0], password=LOGIN[1]) as root,
            env.connect(user="y", password="y") as user,
        ):
            await root.call(Queue.add, [1])
            for kind in ("READ", "WRITE"):
                await grant(root, kind)
                with pytest.raises(tercet.Rejected, match="permission denied"):
                    async with user.work(Queue.jobs, succeed, slots=1):
                        pytest.fail("the body has started")
            assert (await root.call(Queue.status, 1)).attempts == 0
            await grant(root, "READWRITE")
            async with user.work(Queue.jobs, succeed, slots=1):
                await wait_for_counts(root, jobs=0)
                for kind in ("READ", "WRITE"):
                    await grant(root, kind)
                    await root.call(Queue.add, [2])
                    await wait_for_counts(root, 10, workers=0, running=0)
                    await grant(root, "READWRITE")
                    await wait_for_counts(root, 10, workers=1, jobs=0)

    with_cluster(main, options=options(Queue))


def test_value_that_cannot_be_converted_fails_only_its_job() -> None:
    done = {}

    async def task(key: int, value: Price, held: tercet.Attempt) -> None:
        done[key] = value.amount

    async def main(env: ClusterEnv) -> None:
        async with env.connect() as db:
            await db.call(Euros.add, [1, -1, 2])
            env.sim.kill("n1")
            env.cluster.reconfigure("n1", **options(Cents))
            env.cluster.start_one("n1")
            await trio.sleep(3)
            async with db.work(Euros.jobs, task, slots=8), db.work(Cents.jobs, task, slots=8):
                await trio.sleep(1)
            errors = await db.call(Cents.errors)
        assert done == {1: 100, 2: 200} and list(errors) == [-1] and "a negative price" in errors[-1]

    with_cluster(main, options=options(Euros))
