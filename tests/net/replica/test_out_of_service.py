"""A member that cannot serve its clients keeps none of their leases alive, unless no other member could."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, ExitStack, suppress
from dataclasses import dataclass, field

import pytest
import trio

import tercet
from tercet.core.command import Command
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.sim.cluster import Cluster
from tercet.sim.world.world import SimWorld

from tests.support.plugins.tiers import nightly, nightly_except
from tests.support.simulated_cluster import in_cluster

pytestmark = pytest.mark.costly

LARGE = "x" * 3000
#: Faults of one member that leave it in contact with the leader, with their amounts.
FAULTS = {"mtu": 1400, "no-appends": 0, "no-reads": 0, "slow-apply": 12_000, "slow-disk": 20_000}


@dataclass
class Contender:
    """Waits for a lock, and then reads and writes until it loses it."""

    endpoints: list[str]
    ttl: int = 3
    history: list[str] = field(default_factory=list)

    async def run(self) -> None:
        async with tercet.connect(*(f"{name}:2379" for name in self.endpoints)) as db:
            try:
                async with db.lock("lock", ttl=self.ttl) as held:
                    self.history.append("acquired")
                    while True:
                        with suppress(tercet.TercetError):
                            await db.get("input")
                            await db.put("output", "small", held=held)
                        await trio.sleep(1)
            except tercet.LeaseLost:
                self.history.append("lost")


class Run:
    def __init__(self, world: tercet.SimulatedWorld, db: tercet.Client) -> None:
        self.world = world
        self.db = db
        self.followers = [name for name in world.members if name != world.leader]

    async def start(self, host: str, contender: Contender) -> Contender:
        self.world.host(host).start(contender.run)
        await trio.sleep(0.5)
        return contender

    async def write_for(self, seconds: float, value: str = LARGE) -> None:
        with trio.move_on_after(seconds):
            while True:
                with suppress(tercet.TercetError):
                    await self.db.put("input", value)
                await trio.sleep(1)


def simulate(test: Callable[[Run], Awaitable[None]]) -> None:
    async def main(world: tercet.SimulatedWorld) -> None:
        await trio.sleep(3)
        async with tercet.connect(f"{world.leader}:2379") as db:
            await test(Run(world, db))

    tercet.SimulatedWorld(1, members=3).run(main)


@pytest.mark.parametrize("kind", nightly_except(FAULTS, ["no-appends", "slow-apply"]))
def test_lock_passes_from_a_client_of_the_unfit_member_to_one_that_can_use_another(kind: str) -> None:
    async def test(run: Run) -> None:
        unfit, fit = run.followers
        holder = await run.start("holder", Contender([unfit]))
        waiter = await run.start("waiter", Contender([unfit, fit], ttl=5))
        with run.world.inflict(kind, unfit, amount=FAULTS[kind]):
            await run.write_for(13)
            assert (holder.history, waiter.history) == (["acquired", "lost"], ["acquired"])
            async with tercet.connect(f"{unfit}:2379", timeout=1) as db:
                with pytest.raises(tercet.Unavailable, match="unfit and serves no leases"):
                    async with db.lease():
                        pass
        await trio.sleep(35 if kind.startswith("slow") else 5)  # for the work that has begun
        async with tercet.connect(f"{unfit}:2379") as db, db.lease():
            assert waiter.history == ["acquired"]

    simulate(test)


def test_node_loses_its_lease_if_only_its_own_large_writes_are_lost() -> None:
    peers = {name: name for name in ("n1", "n2", "n3")}
    losers = []

    async def serve(name: str) -> None:
        async with tercet.member(name, peers=peers) as db:
            with suppress(tercet.LeaseLost):
                async with db.lease(ttl=3):
                    await trio.sleep(4)
                    while True:
                        with suppress(tercet.TercetError):
                            await db.put("key", LARGE if name == unfit else "small")
                        await trio.sleep(1)
            losers.append(name)
            await trio.sleep_forever()

    async def main(world: tercet.SimulatedWorld) -> None:
        nonlocal unfit
        for name in peers:
            world.host(name).start(serve, name)
        await trio.sleep(3)
        unfit = next(name for name in peers if name != world.leader)
        world.inflict("mtu", unfit, amount=1400)
        await trio.sleep(22)

    unfit = ""
    tercet.SimulatedWorld(1).run(main)
    assert losers == [unfit]


@pytest.mark.parametrize(("kind", "amount"), [nightly("mtu", 1400), ("no-reads", 0)])
def test_leader_that_its_followers_cannot_use_transfers_its_leadership(kind: str, amount: int) -> None:
    async def test(run: Run) -> None:
        faulty = run.world.leader
        assert faulty is not None
        served = set()

        async def use(name: str) -> None:
            async with tercet.connect(f"{name}:2379") as db, db.lease(ttl=10):
                while True:
                    with suppress(tercet.TercetError):
                        await db.put(name, LARGE)
                        await db.get(name)
                        served.add(name)
                    await trio.sleep(1)

        # The leader has no large entry of its own, so it commits all that reach it.
        run.world.inflict(kind, faulty, amount=amount)
        for name in run.followers:
            run.world.host(f"client-{name}").start(use, name)
        await trio.sleep(25)
        assert served == set(run.followers)
        assert run.world.leader != faulty

    simulate(test)


def test_leadership_does_not_circulate_if_all_links_are_faulty() -> None:
    async def test(run: Run) -> None:
        async def read(name: str) -> None:
            async with tercet.connect(f"{name}:2379") as db:
                while True:
                    with suppress(tercet.TercetError):
                        await db.get("key")
                    await trio.sleep(1)

        for name in run.world.members:
            run.world.inflict("no-reads", name)
            run.world.host(f"client-{name}").start(read, name)
        await trio.sleep(20)  # every member may try one transfer
        leader = run.world.leader
        for _ in range(10):
            await trio.sleep(1)
            assert run.world.leader == leader

    simulate(test)


def test_member_that_is_fit_between_two_slow_batches_stays_out_of_service() -> None:
    async def test(run: Run) -> None:
        holder = await run.start("holder", Contender(run.followers[:1], ttl=20))
        run.world.inflict("slow-apply", run.followers[0], amount=12_000)
        await run.write_for(26, "small")
        assert holder.history == ["acquired", "lost"]

    simulate(test)


def test_stall_that_ends_within_the_ttl_costs_no_lease() -> None:
    async def test(run: Run) -> None:
        holder = await run.start("holder", Contender(run.followers[:1], ttl=15))
        with run.world.inflict("no-appends", run.followers[0]):
            await run.write_for(8)
        await run.write_for(12)
        assert holder.history == ["acquired"]

    simulate(test)


@pytest.mark.parametrize(
    ("kind", "amount"), [nightly("slow-apply", 12_000), ("slow-disk", 5000), nightly("slow-backend", 12_000)]
)
def test_no_lease_is_lost_if_all_members_are_slow(kind: str, amount: int) -> None:
    async def test(run: Run) -> None:
        with ExitStack() as faults:
            holders = [await run.start(f"holder-{name}", Contender([name])) for name in run.world.members]
            for name in run.world.members:
                faults.enter_context(run.world.inflict(kind, name, amount=amount))
            await run.write_for(30, "small")
        await trio.sleep(15)
        assert [holder.history for holder in holders] == [["acquired"], [], []]

    simulate(test)


class Notes(tercet.StateMachine):
    text: str = ""

    @tercet.command
    def write(self, text: str) -> None:
        self.text = text


def test_commands_that_time_out_move_the_leadership_from_a_narrow_leader() -> None:
    async def write(follower: str) -> None:
        async with tercet.connect(f"{follower}:2379") as db:
            while True:
                with suppress(tercet.TercetError):
                    await db.call(Notes.write, "x" * 60_000)
                    succeeded.set()

    async def main(world: tercet.SimulatedWorld) -> None:
        await trio.sleep(3)
        leader = await world.wait_for_leader()
        world.inflict("bandwidth", leader, amount=5)
        world.host("app").start(write, next(name for name in world.members if name != leader))
        with trio.fail_after(45):
            await succeeded.wait()
        assert world.leader != leader

    succeeded = trio.Event()
    tercet.SimulatedWorld(1, members=3, machines=[Notes]).run(main)


def put_request(size: int) -> bytes:
    return rpc.PutRequest(key=b"key", value=bytes(size)).SerializeToString()


def test_leader_appends_no_proposal_between_the_transfers_that_drain_its_log() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await sim.sleep(3)
        leader = cluster.leader()
        assert leader is not None
        replica = cluster.replicas[leader]
        follower = cluster.replicas[next(name for name in cluster.names if name != leader)]
        replica.transfer_leadership = lambda target: None  # as if each transfer had just timed out
        for link in sim.network.links([leader], cluster.names):
            link.bytes_per_second = 10_000
        replica.requests.propose_internal(Command.PUT, put_request(100_000), lambda _: None)
        for _ in range(3):
            follower.links.blocked_count += 1  # so that it blames the leader
            await sim.sleep(0.3)
        last_index = replica.state.log.last_index
        for member in (replica, follower):
            member.requests.propose_internal(Command.PUT, put_request(1), lambda _: None)
        await sim.sleep(5)
        assert replica.state.commit_index < last_index == replica.state.log.last_index

    in_cluster(test, members=3)


def test_narrow_leader_gives_way_although_its_first_choice_gets_the_log_last() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await sim.sleep(3)
        leader = cluster.leader()
        assert leader is not None
        blaming, preferred = (name for name in cluster.names if name != leader)
        for name, bytes_per_second in ((blaming, 10_000), (preferred, 7000)):
            (link,) = sim.network.links([leader], [name])
            link.bytes_per_second = bytes_per_second
        cluster.replicas[leader].requests.propose_internal(Command.PUT, put_request(110_000), lambda _: None)
        for _ in range(3):
            cluster.replicas[blaming].links.blocked_count += 1
            await sim.sleep(0.3)
        await sim.sleep(13)  # the blame ends before the log has drained
        assert cluster.leader() == blaming

    in_cluster(test, members=3)


def test_burst_costs_no_lease_on_a_follower_that_is_still_receiving_it() -> None:
    async def test(run: Run) -> None:
        async with tercet.connect(f"{run.followers[0]}:2379") as db, db.lease(ttl=3):
            run.world.inflict("bandwidth", run.followers[0], amount=20)
            await run.db.put("input", "x" * 240_000)
            await trio.sleep(16)

    simulate(test)


@pytest.mark.parametrize(("client_count", "transfers"), [(1, 1), nightly(3, 0)])
def test_overload_of_all_members_costs_no_lease(client_count: int, transfers: int) -> None:
    async def test(run: Run) -> None:
        leaders = [run.world.leader]
        names = [*run.followers, leaders[0]][:client_count]
        async with AsyncExitStack() as stack:
            clients = [await stack.enter_async_context(tercet.connect(f"{name}:2379")) for name in names]
            for db in clients:
                await stack.enter_async_context(db.lease(ttl=3))
            for name in run.world.members:
                run.world.inflict("overload", name)
            for _ in range(20):
                await trio.sleep(0.5)
                for db in clients:
                    with trio.move_on_after(0.2), pytest.raises(tercet.TercetError):
                        await db.put("key", "value")
                leaders.append(await run.world.wait_for_leader())
        assert len(set(leaders)) == 1 + transfers

    simulate(test)
