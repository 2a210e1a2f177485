"""The corruption check on simulated members: every divergence raises the alarm, and nothing else does."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import msgspec
import pytest
import trio

from tercet.core import rpc_errors
from tercet.core.errors import Corruption
from tercet.core.machine import Command, Machine
from tercet.core.rpc_errors import RpcError
from tercet.core.v2.values import Write
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.jepsen_like.campaign.plan import run_plan
from tercet.jepsen_like.workloads.features.machines.upgrades import Tally, TallyNext
from tercet.net.background.corruption_check import DEFAULT_SECONDS, PAUSE_FACTOR
from tercet.net.client.machines.calls import call_machine
from tercet.net.common.work_budget import WorkBudget
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.statemachine.evolution.schema import stored_schemas
from tercet.sim.checkers.restart import RATES
from tercet.sim.faults.divergence import DIVERGENCES, corrupt_members
from tercet.sim.simulation import Simulation

from tests.support.plans import seeded_plan
from tests.support.plugins.seeds import Scan
from tests.support.simulated_cluster import run_checked

ROUND = DEFAULT_SECONDS + 1
#: The properties that a planted divergence violates. Which checkers see it depends on their samples.
DIVERGED = ("corruption alarm", "same state at an index", "memory equals disk")


class Members:
    """Three members with a state machine, a key and a v2 key, and the default corruption check."""

    def __init__(self, **options: Any) -> None:
        usual = {"machines": (definition_of(Tally),), "strict_reconfig_check": False, "snapshot_count": 20}
        self.simulation = Simulation(
            1, members=3, options={**usual, "snapshot_catchup_entries": 3, **options}
        )
        self.sim = self.simulation.sim
        self.cluster = self.simulation.cluster
        self.replicas = self.cluster.replicas

    def run(self, body: Callable[[], Awaitable[None]]) -> None:
        """Run ``body``, which must make a member diverge."""

        async def main() -> None:
            with trio.fail_after(300):
                await self.sim.sleep(4)
                await self.write()
                await self.sim.sleep(0.5)
                await body()

        run_checked(self.simulation, main, expects=[DIVERGED])

    @property
    def leader(self) -> str:
        name = self.cluster.leader()
        assert name is not None
        return name

    @property
    def follower(self) -> str:
        return next(name for name in self.cluster.names if name != self.leader)

    async def call(self) -> None:
        async with self.cluster.client("c1", (self.cluster.client_url(self.leader),)) as client:
            await call_machine(client, Tally.add, (), {})

    async def propose(self, kind: Command, request: Any) -> None:
        data = msgspec.msgpack.encode(request) if isinstance(request, Write) else request.SerializeToString()
        await self.replicas[self.leader].requests.propose_and_wait(kind, data)

    async def write(self) -> None:
        await self.call()
        await self.propose(Command.PUT, rpc.PutRequest(key=b"k"))
        await self.propose(Command.V2_WRITE, Write("PUT", "/k", 1, "v"))

    async def add_learner(self) -> None:
        request = rpc.MemberAddRequest(peerURLs=[self.cluster.peer_url("n4")], isLearner=True)
        async with self.cluster.client("c1") as client:
            await client.call("/etcdserverpb.Cluster/MemberAdd", request, rpc.MemberAddResponse.FromString)
        self.cluster.join("n4", self.cluster.names)
        await self.sim.sleep(3)

    def alarms(self) -> list[int]:
        return corrupt_members(self.replicas[self.leader].machine)

    def mismatches(self) -> set[object]:
        """Return the components that any member has logged as different."""
        lines = (line for name in self.cluster.names for line in self.sim.host(name).lines)
        return {fields["component"] for _, _, message, fields in lines if "hash mismatch" in message}


def set_counter(machine: Machine, value: int = 99) -> None:
    """Change the state machine in memory and in the backend."""
    row = b"tally\0old", msgspec.msgpack.encode(value)
    machine.custom.load(*row)
    machine.change("machine", *row)


CHANGES: dict[str, Callable[[Machine], object]] = {
    **DIVERGENCES,
    "revision": lambda machine: machine.store.compact(1),
    "apply version": lambda machine: setattr(machine.apply_version, "active", 99),
    "v2 events": lambda machine: machine.v2.events.pop(),
    "state machine groups": lambda machine: machine.custom.load(b"other\0row", b""),
    "state machine tally": set_counter,
}


@pytest.mark.costly
@pytest.mark.parametrize("component", CHANGES)
def test_divergence_raises_alarm_and_logs_the_component(component: str) -> None:
    members = Members(corrupt_check_time=1.0)

    async def body() -> None:
        assert members.alarms() == []
        replica = members.replicas[members.follower]
        CHANGES[component](replica.machine)
        await members.sim.sleep(1.5)
        assert members.alarms() == [replica.member_id]
        assert component in members.mismatches()

    members.run(body)


@pytest.mark.costly
@pytest.mark.parametrize("role", ["leader", "learner"])
def test_default_check_detects_diverged_leader_or_learner(role: str) -> None:
    members = Members()

    async def body() -> None:
        if role == "learner":
            await members.add_learner()
        replica = members.replicas["n4" if role == "learner" else members.leader]
        set_counter(replica.machine)
        await members.sim.sleep(ROUND)
        assert members.alarms() == [replica.member_id]
        assert members.mismatches() == {"state machine tally"}

    members.run(body)


@pytest.mark.costly
@pytest.mark.parametrize("options", [{"corrupt_check_time": 0.0}, {"machines": ()}], ids=["off", "none"])
def test_periodic_check_is_off_if_disabled_or_without_state_machines(options: dict[str, Any]) -> None:
    members = Members(**options)

    async def main() -> None:
        await members.sim.sleep(4)
        DIVERGENCES["auth"](members.replicas[members.follower].machine)
        await members.sim.sleep(ROUND)
        assert members.alarms() == []

    run_checked(members.simulation, main)


@pytest.mark.costly
def test_three_different_states_raise_cluster_alarm_and_reject_writes() -> None:
    members = Members()

    async def body() -> None:
        expiring = Write("PUT", "/expiring", 1, "v", ttl=int(ROUND))
        await members.propose(Command.V2_WRITE, expiring)
        for value, replica in enumerate(members.replicas.values()):
            set_counter(replica.machine, value)
        await members.sim.sleep(ROUND)
        assert members.alarms() == [0]
        for write in (members.call, lambda: members.propose(Command.V2_WRITE, expiring)):
            with pytest.raises(RpcError, match=rpc_errors.CORRUPT.message):
                await write()
        machine = members.replicas[members.leader].machine
        before = machine.applied_index
        await members.sim.sleep(2)
        assert "/expiring" in machine.v2.tree.nodes
        assert machine.applied_index - before < 30  # the leader retries the expiry with a delay

    members.run(body)


@pytest.mark.costly
def test_lagging_restarted_upgraded_and_new_members_raise_no_alarm() -> None:
    members = Members(corrupt_check_time=0.3)
    sim, cluster = members.sim, members.cluster
    upgraded = {"machines": (definition_of(TallyNext),), "initial_corrupt_check": True}

    async def body() -> None:
        lagging = members.follower
        sim.pause(lagging)
        while not cluster.needs_snapshot(lagging):
            await members.write()
            await sim.sleep(0.3)
        sim.resume(lagging)
        await members.add_learner()
        for name in cluster.names:
            sim.crash(name)
            cluster.options_of[name] = upgraded
            cluster.start_one(name)
            await sim.sleep(4)
            await members.write()
        await sim.sleep(1)
        assert stored_schemas(members.replicas[members.leader].machine.custom.groups)["tally"].version == 2
        assert (members.alarms(), members.mismatches(), sim.failures) == ([], set(), [])
        set_counter(members.replicas[lagging].machine)  # the members were really being compared
        await sim.sleep(1)
        assert members.alarms() == [members.replicas[lagging].member_id]

    members.run(body)


@pytest.mark.costly
@pytest.mark.parametrize("initial", [False, True])
def test_restart_with_diverged_backend_is_detected_early(
    initial: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """By default the member raises the alarm. With ``--initial-corrupt-check`` it does not start."""
    members = Members(initial_corrupt_check=initial)
    monkeypatch.setitem(RATES, "a backend commit", 1.0)  # without an alarm, only the restart checker sees it

    async def body() -> None:
        name = members.follower
        member_id = members.replicas[name].member_id
        set_counter(members.replicas[name].machine)
        await members.propose(Command.PUT, rpc.PutRequest(key=b"k"))
        await members.sim.sleep(0.5)
        members.sim.kill(name)
        members.cluster.start_one(name)
        await members.sim.sleep(3)
        assert members.sim.now < DEFAULT_SECONDS
        if initial:
            ((_, _, error),) = members.sim.failures
            assert isinstance(error, Corruption)
            assert "different hash of state machine tally" in str(error)
            members.sim.failures.clear()
            # The diagnosis is stored, so the member does not start without the check either.
            members.cluster.reconfigure(name, initial_corrupt_check=False)
            members.cluster.start_one(name)
            await members.sim.sleep(1)
            _, _, error = members.sim.failures.pop()
            assert "different hash of state machine tally" in str(error)
        else:
            assert members.alarms() == [member_id]

    members.run(body)


@pytest.mark.costly
def test_the_default_interval_grows_when_hashing_is_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    members, interleaved = Members(), WorkBudget.run

    async def slowly(budget: WorkBudget, steps: Any) -> Any:
        await members.sim.sleep(0.5)
        return await interleaved(budget, steps)

    async def body() -> None:
        monkeypatch.setattr(WorkBudget, "run", slowly)
        await members.sim.sleep(ROUND)  # the leader hashes three times in a check
        set_counter(members.replicas[members.follower].machine)
        await members.sim.sleep(PAUSE_FACTOR)
        assert members.alarms() == []
        await members.sim.sleep(PAUSE_FACTOR)
        assert members.alarms() != []

    members.run(body)


@pytest.mark.costly
def test_alarm_drill_detects_check_that_covers_only_keys(scan: Scan) -> None:
    def run(mutation: str, seed: int) -> str:
        plan = seeded_plan(
            seed=seed,
            pause_ms=1000,
            seconds=1.0,
            clients=1,
            workloads=("register",),
            schedule=(),
            mutation=mutation,
        )
        return run_plan(plan)[0].reason

    reasons = ((seed, run("corruption-check-keys-only", seed)) for seed in scan(range(1, 20)))
    seed, reason = next(found for found in reasons if found[1])
    assert "no CORRUPT alarm was raised" in reason
    assert run("", seed) == ""
