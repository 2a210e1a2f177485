"""Batched state machine calls: each call keeps its own result, error and cancellation."""

from __future__ import annotations

import asyncio
from itertools import count, islice
from typing import Any

import pytest
import trio

import tercet
from tercet.core.wire.proto import auth_pb2
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.server.machines.leader import Leader
from tercet.net.statemachine.classes.definition import definition_of
from tercet.sim.faults.operator import call_unary

from tests.support.net.client.world import ClusterEnv, with_cluster


class Ledger(tercet.StateMachine):
    """Counts how often each string was noted."""

    noted: dict[str, int]

    @tercet.command
    def note(self, what: str) -> int:
        """Note a string and return its count."""
        if what.endswith("?"):
            raise tercet.Rejected(f"{what} Be certain")
        self.noted[what] = self.noted.get(what, 0) + 1
        return self.noted[what]

    @tercet.command
    def repeat(self, what: str, times: int) -> str:
        """Return the string repeated."""
        return what * times

    @tercet.command
    def forget(self) -> None:
        """Clear all counts."""
        self.noted.clear()

    @tercet.query
    def read(self) -> dict[str, int]:
        """Return all counts."""
        return self.noted


OPTIONS = {"machines": (definition_of(Ledger),), "bcrypt_cost": 4}


def test_concurrent_calls_share_entries_and_keep_their_own_results() -> None:
    async def test(setting: ClusterEnv) -> None:
        outcomes: dict[str, int | str] = {}

        async def note(what: str, times: int) -> None:
            for _ in range(times):
                try:
                    outcomes[what] = await db.call(Ledger.note, what)
                except tercet.Rejected as rejected:
                    outcomes[what] = str(rejected)

        async with setting.connect() as db:
            await db.call(Ledger.note, "first")
            before = setting.cluster.replicas["n1"].applied_index
            async with trio.open_nursery() as callers:
                for number in range(20):
                    callers.start_soon(note, f"{number}", 10)
                    callers.start_soon(note, f"{number}?", 10)
            entries = setting.cluster.replicas["n1"].applied_index - before
        assert outcomes == {f"{number}": 10 for number in range(20)} | {
            f"{number}?": f"{number}? Be certain" for number in range(20)
        }
        assert 10 <= entries < 40, "400 calls"

    with_cluster(test, options=OPTIONS)


@pytest.fixture
def requests(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """The requests that reach a leader."""
    requests: list[object] = []
    submit = Leader.submit

    def record(leader: Leader, request: Any, *rest: Any, **named: Any) -> None:
        requests.append(request)
        submit(leader, request, *rest, **named)

    monkeypatch.setattr(Leader, "submit", record)
    return requests


@pytest.mark.costly
def test_requests_of_several_clients_share_entries_and_keep_their_results(requests: list[object]) -> None:
    async def test(setting: ClusterEnv) -> None:
        counts: list[int] = []

        async def use_a_client() -> None:
            async with setting.connect() as db, trio.open_nursery() as callers:
                for _ in range(3):
                    callers.start_soon(note, db)
                    callers.start_soon(note_rejected, db)

        async def note(db: tercet.Client) -> None:
            for _ in range(5):
                counts.append(await db.call(Ledger.note, "it"))

        async def note_rejected(db: tercet.Client) -> None:
            for _ in range(5):
                with pytest.raises(tercet.Rejected, match=r"^it\? Be certain$"):
                    await db.call(Ledger.note, "it?")

        async def keep_member_busy() -> None:
            """Requests share an entry only if they arrive in one loop iteration, as on a loaded member."""
            while len(counts) < 300:
                setting.sim.pause("n1")
                await setting.sim.sleep(0.005)
                setting.sim.resume("n1")
                await setting.sim.sleep(0.0001)

        async with trio.open_nursery() as programs:
            programs.start_soon(keep_member_busy)
            for _ in range(20):
                programs.start_soon(use_a_client)
        assert sorted(counts) == list(range(1, 301))
        assert 0 < setting.cluster.replicas["n1"].applied_index < 0.7 * len(requests)

    with_cluster(test, options=OPTIONS)


@pytest.mark.costly
def test_calls_with_large_results_are_not_batched_into_one_request(requests: list[object]) -> None:
    """The leader holds all results of a request in memory, and the session stores them."""

    async def test(setting: ClusterEnv) -> None:
        async def repeat(times: int) -> None:
            assert len(await db.call(Ledger.repeat, "x", times)) == times

        async with setting.connect() as db:
            sent = {}
            await repeat(1)  # connects
            for times in (100_000, 10):
                await repeat(times)  # updates the estimate of the result size
                before = len(requests)
                async with trio.open_nursery() as callers:
                    for _ in range(60):
                        callers.start_soon(repeat, times)
                sent[times] = len(requests) - before
        assert sent[100_000] >= 30 and sent[10] <= 3

    with_cluster(test, options=OPTIONS)


@pytest.mark.costly
@pytest.mark.parametrize("leaves_after", [0, 0.0001, 0.0012, 0.002])
def test_cancelled_call_does_not_affect_the_rest_of_its_batch(leaves_after: float) -> None:
    """The first caller enforces the deadline for the whole batch, and is one of those cancelled."""

    async def test(setting: ClusterEnv) -> None:
        acknowledged: list[str] = []

        async def note(what: str) -> None:
            await db.call(Ledger.note, what)
            acknowledged.append(what)

        async def note_and_cancel(what: str) -> None:
            with trio.move_on_after(leaves_after):
                await db.call(Ledger.note, what)

        async with setting.connect() as db:
            async with trio.open_nursery() as callers:
                for number in range(9):
                    callers.start_soon(note if number % 3 else note_and_cancel, f"{number}")
            noted = await db.call(Ledger.read)
        assert sorted(acknowledged) == ["1", "2", "4", "5", "7", "8"]
        assert set(acknowledged) <= set(noted) and set(noted.values()) == {1}

    with_cluster(test, options=OPTIONS)


@pytest.mark.parametrize("leaves_after", [0.002, 0.9])
def test_every_call_in_a_batch_times_out_at_its_deadline(leaves_after: float) -> None:
    """The first caller of a batch is cancelled, before or after the request is sent."""

    async def test(setting: ClusterEnv) -> None:
        durations: list[float] = []

        async def note(what: str) -> None:
            began = trio.current_time()
            # A call that was still queued when the client gave up on the connection was never sent.
            with pytest.raises((tercet.OutcomeUnknown, tercet.Unreachable), match="timed out") as caught:
                await db.call(Ledger.note, what)
            assert what != "in flight" or isinstance(caught.value, tercet.OutcomeUnknown)
            durations.append(trio.current_time() - began)

        async def note_and_cancel() -> None:
            with trio.move_on_after(leaves_after):
                await db.call(Ledger.note, "left")

        async with setting.connect(timeout=1.0) as db:
            await db.call(Ledger.note, "first")
            setting.sim.pause("n1")
            async with trio.open_nursery() as callers:
                callers.start_soon(note, "in flight")
                await trio.sleep(0.01)
                callers.start_soon(note_and_cancel)
                await trio.sleep(0.001)
                for number in range(8):
                    callers.start_soon(note, f"{number}")
                await trio.sleep(0.5)
                callers.start_soon(note, "later")
            setting.sim.resume("n1")
        assert len(durations) == 10 and 0.9 < min(durations) <= max(durations) < 1.1

    with_cluster(test, options=OPTIONS)


def test_permission_error_of_one_call_does_not_fail_its_batch() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            await db.call(Ledger.note, "first")
            client = db._client
            for name, role in (("root", "root"), ("clerk", "clerks")):
                await call_unary(client, "Auth/UserAdd", rpc.AuthUserAddRequest(name=name, password="r"))
                await call_unary(client, "Auth/RoleAdd", rpc.AuthRoleAddRequest(name=role))
                await call_unary(
                    client, "Auth/UserGrantRole", rpc.AuthUserGrantRoleRequest(user=name, role=role)
                )
            grant = rpc.AuthRoleGrantPermissionRequest(name="clerks")
            grant.perm.permType, grant.perm.key = auth_pb2.Permission.WRITE, b"machine/ledger/note"
            await call_unary(client, "Auth/RoleGrantPermission", grant)
            await call_unary(client, "Auth/AuthEnable", rpc.AuthEnableRequest())
        counts: list[int] = []

        async def note() -> None:
            for _ in range(3):
                counts.append(await db.call(Ledger.note, "it"))

        async def forget() -> None:
            for _ in range(3):
                with pytest.raises(tercet.Rejected, match="permission denied"):
                    await db.call(Ledger.forget)

        async with setting.connect(user="clerk", password="r") as db, trio.open_nursery() as callers:
            for _ in range(3):
                callers.start_soon(note)
                callers.start_soon(forget)
        assert sorted(counts) == list(range(1, 10))

    with_cluster(test, options=OPTIONS)


@pytest.mark.nightly
@tercet.simulate(members=3, clients=2, machines=[Ledger], faults="crash,reset", seeds=8)
async def test_acknowledged_calls_apply_once_and_none_applies_twice(world: tercet.SimulatedWorld) -> None:
    acknowledged: list[str] = []
    rejected: list[str] = []
    numbers = count()  # a restarted program continues with new numbers

    async def work() -> None:
        async with tercet.connect(timeout=1.0) as db, trio.open_nursery() as callers:
            for _ in range(8):
                callers.start_soon(call, db)

    async def call(db: tercet.Client) -> None:
        for number in islice(numbers, 20):
            try:
                assert await db.call(Ledger.note, f"{number}") == 1
                acknowledged.append(f"{number}")
            except tercet.Rejected:
                rejected.append(f"{number}")
            except tercet.OutcomeUnknown:
                pass
            await trio.sleep(0.1)

    await world.run_clients(work)
    async with tercet.connect(timeout=30.0) as db:
        noted = await db.call(Ledger.read)
    assert set(acknowledged) <= set(noted)
    assert not set(rejected) & set(noted)
    assert set(noted.values()) == {1}


@pytest.mark.costly
def test_callers_on_asyncio_join_one_batch() -> None:
    async def note(db: tercet.Client) -> None:
        for _ in range(10):
            await db.call(Ledger.note, "again")

    async def main() -> None:
        async with tercet.connect() as db:
            await db.call(Ledger.note, "first")
            before = (await db.status()).raft_index
            await asyncio.gather(*(note(db) for _ in range(8)))
            assert (await db.status()).raft_index - before <= 14

    async def test(world: tercet.SimulatedWorld) -> None:
        await world.run_clients(lambda: asyncio.run(main()))

    tercet.simulate(members=1, clients=1, faults="none", seeds=1, machines=[Ledger])(test)()
