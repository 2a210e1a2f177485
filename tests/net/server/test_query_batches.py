"""A batch of queries has the guarantees of a single query."""

from __future__ import annotations

import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import trio

import tercet
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.core.wire.proto import rpc_pb2
from tercet.net.client.rpc.batcher import CALL_MANY
from tercet.net.world import UserJob
from tercet.sim.world.user_code import SimUserCode


class Counter(tercet.StateMachine):
    value: int = 0

    @tercet.command
    def add(self) -> None:
        self.value += 1

    @tercet.query
    def read(self) -> int:
        return self.value

    @tercet.query
    def is_in_worker(self, never_returns: bool) -> bool:
        while never_returns:
            pass
        return threading.current_thread() is not threading.main_thread()


async def send(db: tercet.Client, method: str, arguments: list[str], **fields: Any) -> rpc.CallResults:
    queries = rpc.Calls(machine="counter", method=method, arguments=arguments)
    request = rpc.CallManyRequest(queries=queries, **fields)
    return (await db._client.call(CALL_MANY, request, rpc.CallManyResponse.FromString)).groups[0]


@pytest.mark.costly
def test_leader_needs_a_quorum_for_each_batch_unless_it_is_serializable() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect(f"{world.leader}:2379") as db:
            await db.call(Counter.add)
            assert (await send(db, "read", ["", ""])).results == ["1", "1"]
            world.crash(next(host for host in world.members if host != world.leader))
            with pytest.raises(tercet.TercetError):  # a leader lease would still be valid
                await send(db, "read", ["", ""])
            assert (await send(db, "read", ["", ""], serializable=True)).results == ["1", "1"]

    tercet.SimulatedWorld(1, members=2, machines=[Counter]).run(test)


def test_batch_of_queries_runs_no_command() -> None:
    async def test(_: tercet.SimulatedWorld) -> None:
        async with tercet.connect() as db:
            await db.call(Counter.add)
            assert not (await send(db, "add", ["", ""])).results
            commands = [rpc.Calls(machine="counter", method="add", arguments=[""])]
            with pytest.raises(tercet.Rejected, match="takes no commands"):
                await send(db, "read", [""], calls=commands)
            with pytest.raises(tercet.Rejected, match="at least one query"):
                await send(db, "read", [])
            assert await db.call(Counter.read) == 1

    tercet.SimulatedWorld(1, members=1, machines=[Counter]).run(test)


def test_batch_is_authorized_again_for_each_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    run = SimUserCode.run

    async def test(_: tercet.SimulatedWorld) -> None:
        async def change_auth(method: str, request: Any) -> None:
            await db._client.call(f"/etcdserverpb.Auth/{method}", request, bytes)

        async def run_one_call(
            code: SimUserCode, job: UserJob, limit: float, close: Callable[[], None]
        ) -> None:
            close()
            await run(code, job, limit, close)
            await trio.sleep(1)

        async def enable_auth() -> None:
            await trio.sleep(0.5)
            await change_auth("AuthEnable", rpc_pb2.AuthEnableRequest())

        async with tercet.connect() as db, trio.open_nursery() as nursery:
            await db.call(Counter.add)
            await change_auth("UserAdd", rpc_pb2.AuthUserAddRequest(name="root", password="p"))
            await change_auth("UserGrantRole", rpc_pb2.AuthUserGrantRoleRequest(user="root", role="root"))
            monkeypatch.setattr(SimUserCode, "run", run_one_call)
            nursery.start_soon(enable_auth)
            with pytest.raises(tercet.Rejected, match="user name is empty"):
                await send(db, "read", ["", ""])

    tercet.SimulatedWorld(1, members=1, machines=[Counter]).run(test)


@pytest.mark.costly
def test_batch_runs_in_a_worker_and_ends_after_a_call_at_the_time_limit(tmp_path: Path) -> None:
    async def test() -> None:
        async with tercet.member(
            "n1",
            data_dir=tmp_path / "n1",
            machines=[Counter],
            listen_peer_urls=[],
            listen_client_urls=[],
            machine_call_timeout="300ms",
            timeout=60,
        ) as db:
            await db.call(Counter.add)
            assert set((await send(db, "is_in_worker", ["[false]"] * 2)).results) == {"true"}
            outcomes = await send(db, "is_in_worker", ["[true]"] * 3)
            assert len(outcomes.results) == 1
            assert outcomes.failures[0].cause == rpc.CallFailure.UNEXPECTED

    trio.run(test)
