"""``Client.spread`` with nodes and tasks that neither work nor die, and what it reports about them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio

import tercet
from tercet.net.client.recipes.spread.view import View
from tercet.net.common.task_events import Reason, TaskEvent
from tercet.sim.recording.timeline import TaskLogEvent

from tests.support.net.client.spread import Tasks, open_nodes, until

pytestmark = pytest.mark.costly

KEYS = list("abcdef")


class Tally(tercet.StateMachine):
    total: int = 0

    @tercet.command
    def add(self) -> None:
        self.total += 1


async def put_in_transaction(transaction: tercet.Transaction) -> None:
    transaction.put("k", "v")


WRITES: dict[str, Callable[[tercet.Client, tercet.LockHandle], Awaitable[object]]] = {
    "put": lambda db, held: db.put("k", "v", held=held),
    "delete": lambda db, held: db.delete("k", held=held),
    "txn": lambda db, held: db.txn(then=[tercet.Key("k").put("v")], held=held),
    "transaction": lambda db, held: db.transaction(put_in_transaction, held=held),
    "queue": lambda db, held: db.queue("q").put("v", held=held),
    "command": lambda db, held: db.call(Tally.add, held=held),
}


def events(world: tercet.SimulatedWorld, kind: str) -> list[TaskEvent]:
    tasks = [event.task for event in world.timeline if isinstance(event, TaskLogEvent)]
    return [task for task in tasks if task.kind == kind]


@pytest.mark.parametrize("write", WRITES)
def test_next_run_waits_for_a_cancelled_write_and_keeps_the_token(write: str) -> None:
    runs: list[Any] = []

    async def test(world: tercet.SimulatedWorld) -> None:
        async def task(key: str, held: Any) -> None:
            assert not any(earlier.pending_calls for earlier in runs)
            runs.append(held)
            await WRITES[write](db, held)
            if len(runs) == 2:
                with pytest.raises(tercet.Conflict, match="has ended"):
                    await WRITES[write](db, runs[0])
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(WRITES[write], db, held)
                    while not held.pending_calls:  # noqa: ASYNC110
                        await trio.sleep(0.00001)
                    nursery.cancel_scope.cancel()

        async with tercet.connect() as db:
            await db.call(Tally.add)
            async with db.spread("work", ["a"], task):
                await until(lambda: len(runs) == 3)

    tercet.SimulatedWorld(0, members=1, machines=[Tally]).run(test)
    assert runs[0].revision == runs[1].revision == runs[2].revision


def test_failing_key_runs_elsewhere_and_returns_without_moving_another(caplog: Any) -> None:
    tasks = Tasks()
    is_sick = trio.Event()

    async def test(world: tercet.SimulatedWorld) -> None:
        async def task_on_x(key: str, held: tercet.LockHandle) -> None:
            if key == "a" and world.now < 5:
                await is_sick.wait()
                raise tercet.Rejected("a secret")
            await tasks.run("x", key, held)

        async with tercet.connect() as db, db.spread("work", KEYS, task_on_x, node="x") as work:
            await tasks.until_shares(x=5)
            async with db.spread("work", KEYS, tasks.run, "y", node="y"):
                await tasks.until_shares(x=2, y=3)
                tasks.started.clear()
                is_sick.set()
                await tasks.until_shares(1, x=2, y=4)
                placement = await work.placement()
                assert placement.failing == {"a": {"x": "Rejected"}}
                assert (placement.moves["a"], placement.moves["f"]) == (("x", "failed"), ("x", "rebalanced"))
                await tasks.until_shares(31, x=3, y=3)
                assert [task.node + task.key for task in tasks.started] == ["ya", "xa"]
        logged = [record.spread for record in caplog.records if record.levelname == "INFO"]
        assert [event for event in logged if event.kind == "end"] == events(world, "end")
        assert [event.reason for event in events(world, "end")].count(Reason.FAILED) == 3

    caplog.set_level("INFO", "tercet.spread")
    tercet.SimulatedWorld(0, members=1).run(test)


def test_new_node_gets_a_share_only_after_its_ttl() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect() as db, open_nodes(db) as nodes:
            await nodes.join("x", KEYS, ttl=2)
            await trio.sleep(3)
            await nodes.join("y", [*KEYS, "only-y"], ttl=2)
            await trio.sleep(1.9)
            assert nodes.shares() == {"x": 6, "y": 1}
            await nodes.until_shares(1, x=3, y=4)

    tercet.SimulatedWorld(0, members=1).run(test)


@pytest.mark.parametrize("reason", ["left", "lease-ended"])
def test_slow_cleanup_delays_only_its_own_key(reason: str, caplog: pytest.LogCaptureFixture) -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect() as db, open_nodes(db) as nodes:
            run = nodes.run

            async def run_with_slow_a(node: str, key: str, held: tercet.LockHandle) -> None:
                await (slow.run if key == "a" else run)(node, key, held)

            nodes.run = run_with_slow_a  # type: ignore[method-assign]
            work = await nodes.join("x", KEYS, ttl=2)
            await nodes.until_shares(x=5)
            if reason == "left":
                nodes.leave("x")
                await nodes.join("y", KEYS)
            else:
                await db._client.lease_revoke(nodes.running[0].held.lease.id)
            await trio.sleep(3)
            assert (len(nodes.started), len(nodes.running), len(slow.started)) == (10, 5, 1)
            assert (await work.placement()).stopping == {"a": reason}
            await until(lambda: len(slow.started) == 2, 1.5)
            slow.cleanup_seconds = 0

    slow = Tasks()
    slow.cleanup_seconds = 4
    tercet.SimulatedWorld(0, members=1).run(test)
    assert slow.overlaps == []
    assert f"'a' in spread 'work' was cancelled ({reason})" in caplog.text


@pytest.mark.parametrize("seed", range(8))
def test_departure_is_not_reported_as_the_end_of_a_lease(seed: int) -> None:
    """The seed decides whether the tasks end before their node deletes its listing."""

    async def task(key: str, held: tercet.LockHandle) -> None:
        await trio.sleep_forever()

    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect() as db, db.spread("work", KEYS, task, node="y") as work:
            async with db.spread("work", KEYS, task, node="x"):
                await until(lambda: len(events(world, "move")) == 3)
            await until(lambda: len(events(world, "move")) == 6)
            assert set((await work.placement()).moves.values()) == {("x", "left")}

    tercet.SimulatedWorld(seed, members=1).run(test)


def test_departure_between_two_reads_is_recognized_by_the_remaining_claims() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect() as db, db.lease(60) as lease:
            view = View(db._client, "work")
            rows = [view.listing_key(lease.id), view.claim_key("quick"), view.claim_key("slow")]
            for row in rows:
                await db.put(row, "x", lease=lease)
            async with db.lease(60) as other:
                await db.put(view.listing_key(other.id), '{"node": "y", "keys": ["quick"]}', lease=other)
                await view.read()
                for row in rows[:2]:
                    await db.delete(row)
                await view.read()
            assert view.next_owner("quick", "y").move == ("x", "left")

    tercet.SimulatedWorld(0, members=1).run(test)


def test_paused_member_gives_up_its_keys_until_it_recovers() -> None:
    tasks = Tasks()
    peers = {name: name for name in "xyz"}

    async def serve(name: str) -> None:
        # Compaction replaces a file, for which the simulated disk would block the whole host.
        member = tercet.member(name, peers=peers, auto_compaction_retention="0")
        async with member as db, db.spread("work", KEYS, tasks.run, name):
            await trio.sleep_forever()

    async def test(world: tercet.SimulatedWorld) -> None:
        for name in peers:
            world.host(name, serve, name)
        await tasks.until_shares(x=2, y=2, z=2)
        await trio.sleep(3)  # the disk then stalls in the writes with which the nodes settle
        sick = next(name for name in peers if name != world.leader)
        with world.inflict("slow-disk", sick, amount=12_000):
            await tasks.until_shares(20, **{name: 3 for name in peers if name != sick})
        assert events(world, "end")[-1].reason == "lease-ended"
        assert events(world, "move")[-1].reason == "lease-ended"
        await tasks.until_shares(40, x=2, y=2, z=2)
        assert tasks.overlaps == []

    tercet.SimulatedWorld(0).run(test)
