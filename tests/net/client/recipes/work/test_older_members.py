"""A worker whose members have an older build. ``test_upgrade_from_baseline`` has a real one."""

from __future__ import annotations

from typing import Any

import pytest
import trio

import tercet
from tercet.core.machine import Machine
from tercet.core.rpc_errors import RpcRejected, Status
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.client.recipes.work import worker
from tercet.net.client.state_machines import call_machine
from tercet.net.server.services import machine_attempts
from tercet.sim.story.wrapping import running_host

from tests.support.net.statemachine.jobs import Queue, wait_for_counts


@pytest.mark.costly
def test_worker_moves_to_a_newer_member_and_leaves_without_one(monkeypatch: pytest.MonkeyPatch) -> None:
    attempts_of = machine_attempts._attempts_of
    newer_members = ["n3"]
    attempts = []

    def reject_on_older_member(request: rpc.AttemptsRequest, machine: Machine) -> rpc.AttemptsResponse:
        if running_host() not in newer_members:
            raise RpcRejected(Status.UNIMPLEMENTED, "unknown method Attempts")
        return attempts_of(request, machine)

    async def task(key: int, value: str, held: tercet.Attempt) -> None:
        attempts.append(held)
        await trio.sleep_forever()

    async def main(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect() as db, db.work(Queue.jobs, task, slots=2):
            for key, member in enumerate(("n3", "n2")):
                newer_members[:] = [member]
                await db.call(Queue.add, [key])
                await trio.sleep(1)
            assert [held.lost for held in attempts] == [False, False]
            newer_members.clear()
            await wait_for_counts(db, workers=0, running=0, jobs=2)

    monkeypatch.setattr(machine_attempts, "_attempts_of", reject_on_older_member)
    tercet.SimulatedWorld(1, members=3, machines=[Queue]).run(main)


def test_worker_waits_for_a_leader_that_accepts_its_requests(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """In a rolling upgrade, an error would end the program, and with it the first upgraded member."""
    unknown_arguments = [0]

    async def call(client: Any, method: Any, args: tuple[object, ...], *rest: Any, **options: Any) -> Any:
        return await call_machine(client, method, (*args, *unknown_arguments), *rest, **options)

    async def task(key: int, value: str, held: tercet.Attempt) -> None:
        pass

    async def main(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect() as db, db.work(Queue.jobs, task, slots=2):
            await db.call(Queue.add, [1])
            await trio.sleep(10)
            assert (await db.call(Queue.status, 1)).attempts == 0
            assert "the leader may have another build" in caplog.text
            unknown_arguments.clear()
            await wait_for_counts(db, workers=1, jobs=0)

    monkeypatch.setattr(worker, "call_machine", call)
    tercet.SimulatedWorld(1, members=1, machines=[Queue]).run(main)
