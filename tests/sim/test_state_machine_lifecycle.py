"""User state machines across member kills, rolling upgrades and membership changes."""

from __future__ import annotations

from itertools import count
from typing import Any

import pytest
import trio

import tercet
from tercet.core.rpc_errors import TOO_MANY_REQUESTS
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.statemachine.evaluator.evaluator import Evaluator
from tercet.sim.checkers.convergence import ConvergenceChecker
from tercet.sim.cluster import Cluster
from tercet.sim.faults.operator import call_unary
from tercet.sim.world.world import SimWorld

from tests.support.simulated_cluster import in_cluster

#: Compact the log early, so that a new member needs a snapshot.
SHORT_LOG = {"snapshot_count": 20, "snapshot_catchup_entries": 3}


class Till(tercet.StateMachine):
    """Sales in coins."""

    total: int = 0
    sales: dict[str, int]

    @tercet.command
    def sell(self, what: str, price: int) -> int:
        """Record a sale and return the total."""
        self.total += price
        self.sales[what] = self.sales.get(what, 0) + price
        return self.total


class TillInCents(Till, name="till", version=2):
    """Sales in cents, from version 2 on."""

    def upgrade(self, version: int) -> None:
        """Convert coins to cents."""
        self.total *= 100
        self.sales = {what: 100 * price for what, price in self.sales.items()}

    @tercet.query
    def best(self) -> str:
        """Return the best-selling item."""
        return max(self.sales, key=lambda what: self.sales[what])


def start(cluster: Cluster, name: str, *machines: type[tercet.StateMachine]) -> None:
    """Restart a killed member with different state machines."""
    cluster.options_of[name] = {"machines": tuple(map(definition_of, machines))}
    cluster.start_one(name)


async def converge(sim: SimWorld, cluster: Cluster) -> None:
    """Wait until all members have converged, in memory and on disk."""
    checker = ConvergenceChecker(cluster)
    while checker.violation():
        await sim.sleep(0.1)


@pytest.mark.costly
def test_rolling_upgrade_then_new_member_joins_from_snapshot() -> None:
    async def main(sim: SimWorld, cluster: Cluster) -> None:
        sim.adopt("app")
        async with tercet.connect(*cluster.endpoints) as db:
            for number in range(1, 31):
                assert await db.call(Till.sell, f"tea {number % 3}", 1) == number
            first, second, third = cluster.names
            sim.kill(first)
            start(cluster, first, TillInCents)
            await sim.sleep(3)
            assert await db.call("till.sell", "tea 0", 1) == 31, "the upgrade must wait for a majority"
            for name, total in ((second, 3101), (third, 3102)):
                sim.kill(name)
                start(cluster, name, TillInCents)
                await sim.sleep(4)
                assert await db.call("till.sell", "tea 0", 1) == total, "the upgrade must run once"
            assert await db.call(TillInCents.best) == "tea 0"
            assert await db.call("till.sell", "tea 1", 50) == 3152
            request = rpc.MemberAddRequest(peerURLs=["http://n4:2380"])
            await call_unary(db._client, "Cluster/MemberAdd", request)
            cluster.options_of["n4"] = {"machines": (definition_of(TillInCents),)}
            cluster.join("n4", cluster.names)
            assert await db.call("till.sell", "tea 1", 50) == 3202
            await converge(sim, cluster)
        rows = [list(replica.machine.custom.rows()) for replica in cluster.replicas.values()]
        assert len(rows) == 4 and rows.count(rows[0]) == 4

    in_cluster(main, seed=7, machines=(definition_of(Till),), **SHORT_LOG)


@pytest.mark.costly
@pytest.mark.parametrize("method", [TillInCents.best, TillInCents.sell])
def test_first_call_is_retryable_until_a_majority_has_the_class(method: Any) -> None:
    async def main(sim: SimWorld, cluster: Cluster) -> None:
        sim.kill("n1")
        start(cluster, "n1", TillInCents)
        sim.kill("n3")
        await sim.sleep(5)
        sim.adopt("app")
        async with tercet.connect(*cluster.endpoints, timeout=30) as db:
            with pytest.raises(tercet.Unreachable, match="until a majority of the voters has announced it"):
                await db.call(method, *(() if method.is_query else ("tea", 1)))
            start(cluster, "n3", TillInCents)
            await db.call(TillInCents.sell, "tea", 1)

    in_cluster(main, seed=9, machines=())


def test_member_without_the_class_follows_and_forwards_calls() -> None:
    async def main(sim: SimWorld, cluster: Cluster) -> None:
        sim.adopt("app")
        async with tercet.connect(cluster.client_url("n3")) as db:
            await db.call(TillInCents.sell, "tea", 1)
            sim.kill("n3")
            start(cluster, "n3")
            await sim.sleep(4)
            assert await db.call(TillInCents.sell, "jam", 2) == 3
            assert await db.call(TillInCents.best) == "jam"
            await converge(sim, cluster)

    in_cluster(main, seed=8, machines=(definition_of(TillInCents),))


@pytest.mark.costly
def test_changed_command_needs_no_new_version() -> None:
    class Dearer(Till, name="till"):
        @tercet.command
        def sell(self, what: str, price: int) -> int:
            return super().sell(what, price + 10)

    async def main(sim: SimWorld, cluster: Cluster) -> None:
        sim.adopt("app")
        async with tercet.connect(*cluster.endpoints) as db:
            total = await db.call(Till.sell, "tea", 1)
            for name in cluster.names:
                sim.kill(name)
                start(cluster, name, Dearer)
                await sim.sleep(4)
                before, total = total, await db.call(Till.sell, "tea", 1)
                assert total - before in (1, 11), "a restart must not evaluate the earlier calls again"
                await converge(sim, cluster)
            assert total - before == 11

    in_cluster(main, seed=9, machines=(definition_of(Till),))


class Layaway(Till):
    """Sales that take effect later."""

    @tercet.command
    def reserve(self) -> None:
        """Sell after a second. The entry is large."""
        self.set_timer("sale", 1, self.sell, "tea" * 2000, 1)

    @tercet.query
    def read(self) -> int:
        """Return the total."""
        return self.total


@pytest.mark.costly
def test_timer_fires_if_the_next_entry_is_rejected_while_its_own_is_in_flight() -> None:
    async def main(sim: SimWorld, cluster: Cluster) -> None:
        sim.adopt("app")
        await sim.sleep(10)
        async with tercet.connect(*cluster.endpoints) as db, tercet.connect(*cluster.endpoints) as other:
            for client in (db, other):
                await client.call(Layaway.sell, "tea", 0)
            for name in cluster.names:
                sim.host(name).disk.sync_latency_ns = 100_000_000  # keeps the first entry in flight
            async with trio.open_nursery() as nursery:
                nursery.start_soon(db.call, Layaway.reserve)
                await sim.sleep(0.02)
                with pytest.raises(tercet.Rejected, match=TOO_MANY_REQUESTS.message):
                    await other.call(Layaway.sell, "tea", 0)
            await sim.sleep(3)
            assert await db.call(Layaway.read) == 1

    in_cluster(main, seed=1, machines=(definition_of(Layaway),), max_uncommitted_bytes=4000)


@pytest.mark.costly
def test_leader_pauses_after_a_rejected_proposal(monkeypatch: pytest.MonkeyPatch) -> None:
    """A timer is due while a large entry cannot commit. Without a pause, virtual time would stop."""
    take_entry, entries = Evaluator.take_entry, count()

    def take_counted_entry(*args: Any) -> Any:
        assert next(entries) < 100, "the leader evaluates in a busy loop"
        return take_entry(*args)

    async def main(sim: SimWorld, cluster: Cluster) -> None:
        sim.adopt("app")
        await sim.sleep(10)
        leader = next(name for name, replica in cluster.replicas.items() if replica.is_leader)
        async with tercet.connect(Cluster.client_url(leader)) as db:
            await db.call(Layaway.sell, "tea", 0)
            await sim.sleep(0.3)
            await db.call(Layaway.reserve)
            await sim.sleep(0.7)
            for name in sorted(set(cluster.names) - {leader}):
                sim.kill(name)
            with trio.move_on_after(1):
                await db.put("large", "x" * 5000)

    monkeypatch.setattr(Evaluator, "take_entry", take_counted_entry)
    in_cluster(main, seed=1, machines=(definition_of(Layaway),), max_uncommitted_bytes=4000)
