"""A fault that a test inflicts takes effect or raises, with standalone and with embedded members."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
import trio

import tercet
from tercet import SimulatedWorld
from tercet.sim.faults.catalog import KINDS, Trait

from tests.support.sim.embedded import HOSTS, serve

FOR_CAMPAIGNS = {
    "client-retry",
    "harmful-calls",
    "expire-tokens",
    "revoke-permission",
    "leave",
    "same-name",
    "bad-row",
    "faulty-check",
}
ADMINISTRATIVE = {
    "auth", "compact", "cut-tail", "database-full", "defragment", "forgetful-disk", "grow", "misread",
    "old-sector", "overload", "replace", "rolling-restart", "rot", "slow-apply", "slow-reads",
    "reject-own-work", "stalled-readers", "wipe",
}  # fmt: skip
FOR_MEMBERS = ADMINISTRATIVE | {"move-leader", "shutdown", "damage-snapshot", "reset-peers", "slow-backend"}


class Accepted(Exception):
    """Ends a run once its fault has been injected."""


async def start(world: SimulatedWorld) -> tuple[str, str]:
    """Embed members unless the world has some. Return the leader and a follower."""
    if not world.members:
        for name in HOSTS:
            world.host(name, serve, name)
    world.host("idle", trio.sleep_forever)
    leader = await world.wait_for_leader()
    await trio.sleep(0.05)
    return leader, next(name for name in world.members if name != leader)


def is_rejected(name: str, role: str, members: int) -> bool:
    traits = KINDS[name].traits
    if name in FOR_CAMPAIGNS or (name, role) == ("move-leader", "leader"):
        return True
    if role == "idle":
        return name in FOR_MEMBERS or Trait.MEMBER_ONLY in traits or name in ("reset", "half-open")
    return Trait.PROGRAM_ONLY in traits if members else name in ADMINISTRATIVE


def kinds_with_members() -> Iterator[Any]:
    """Yield each kind with both forms of members. CI has both only for the faults of members."""
    for name, kind in KINDS.items():
        usual_members = 0 if Trait.PROGRAM_ONLY in kind.traits else 3
        for members, form in ((3, "standalone"), (0, "embedded")):
            is_in_ci = members == usual_members or name in FOR_MEMBERS
            yield pytest.param(
                name, members, id=f"{name}-{form}", marks=() if is_in_ci else pytest.mark.nightly
            )


@pytest.mark.costly
@pytest.mark.parametrize(("name", "members"), list(kinds_with_members()))
def test_each_kind_on_each_target_is_injected_or_rejected(name: str, members: int) -> None:
    kind = KINDS[name]

    async def test(world: SimulatedWorld) -> None:
        leader, follower = await start(world)
        roles = {"idle": ("idle", leader), "leader": (leader, follower), "follower": (follower, leader)}
        count = {"all": 0, "pair": 2}.get(kind.targets, 1)
        for role, hosts in roles.items() if count else [("all", ())]:
            if is_rejected(name, role, members):
                with pytest.raises(ValueError, match="has no effect"):
                    world.inflict(name, *hosts[:count], amount=kind.amounts[1])
                continue
            world.inflict(name, *hosts[:count], amount=kind.amounts[1]).heal()
            assert name in world.coverage or Trait.ARMED in kind.traits
            if name in ADMINISTRATIVE:  # only one such job runs at a time
                break
        with pytest.raises(ValueError, match=r"target|campaign"):
            world.inflict(name, *([] if kind.targets == "some" else world.members), amount=1)
        raise Accepted

    with pytest.raises(Accepted):
        SimulatedWorld(1, members=members).run(test)


@pytest.mark.costly
@pytest.mark.parametrize("members", [3, 0], ids=["standalone", "embedded"])
def test_leadership_moves_and_a_member_shuts_down(members: int) -> None:
    async def test(world: SimulatedWorld) -> None:
        leader, follower = await start(world)
        world.inflict("move-leader", follower)
        await trio.sleep(0.5)
        assert world.leader == follower
        before = world._cluster.replicas[leader]
        world.inflict("shutdown", leader)
        await trio.sleep(2)
        assert world._cluster.replicas[leader] is not before

    SimulatedWorld(1, members=members).run(test)


@pytest.mark.parametrize(
    ("fault", "amount", "reason"),
    [
        (("latency", "c1"), 0, "needs an amount"),
        (("isolate-leader",), 0, "no leader"),
        (("crash-in-sync", "c1"), 1, "did not happen"),
        (("io-error", "c1"), 0, "did not happen"),
        (("drop-message", "c1", "c2"), 0, "did not happen"),
    ],
)
def test_fault_without_an_effect_fails_the_test(fault: tuple[str, ...], amount: int, reason: str) -> None:
    async def test(world: SimulatedWorld) -> None:
        with world.inflict(*fault, amount=amount):
            await trio.sleep(1)
        await world.wait_until_healed()  # discards the faults that still wait

    with pytest.raises(ValueError, match=reason):
        SimulatedWorld(1, clients=2).run(test)


@pytest.mark.costly
@pytest.mark.parametrize(("kind", "wal_dir"), [("wipe", None), ("replace", "wal")])
def test_embedded_member_with_peers_replaces_itself(kind: str, wal_dir: str | None) -> None:
    ready: list[str] = []

    async def node(name: str) -> None:
        async with tercet.member(name, peers={host: host for host in HOSTS}, wal_dir=wal_dir) as db:
            ready.append(name)
            await db.put(f"start/{len(ready)}", name)
            await trio.sleep_forever()

    async def test(world: SimulatedWorld) -> None:
        for name in HOSTS:
            world.host(name, node, name)
        leader = await world.wait_for_leader()
        await world.host(leader).run(Path("own").touch)
        await trio.sleep(2)
        old_id = world._cluster.replicas[leader].member_id
        world.inflict(kind, leader)
        with pytest.raises(ValueError, match="has no effect"):  # the quorum would be lost
            world.inflict(kind, next(name for name in HOSTS if name != leader))
        await trio.sleep(1)
        if kind == "wipe":
            assert await world.host(leader).run(Path("own").exists)
        world.crash(leader).heal()  # the data does not come back
        await trio.sleep(20)
        assert ready[3:] == [leader]
        async with tercet.connect(f"{leader}:2379") as db:
            assert len(await db.range(prefix="start/")) == 4
            assert old_id not in [member.id for member in await db.members()]

    SimulatedWorld(1).run(test)


@pytest.mark.costly
def test_scheduled_fault_that_needs_standalone_members_fails_the_test() -> None:
    with pytest.raises(ValueError, match="wipe has no effect on c1"):
        SimulatedWorld(1, schedule=(tercet.Fault(50, "wipe", 0, ("c1",)),)).run(start)


def test_test_is_not_blamed_for_a_host_that_the_schedule_has_stopped() -> None:
    async def test(world: SimulatedWorld) -> None:
        await trio.sleep(0.1)
        world.inflict("reset", "c1")

    world = SimulatedWorld(1, clients=1, schedule=(tercet.Fault(0, "power-cut", 500, ("c1",)),))
    world.run(test)
    assert "has no effect" in repr(world.timeline)


@pytest.mark.costly
@pytest.mark.parametrize("members", [3, 0], ids=["standalone", "embedded"])
def test_fault_in_the_process_of_a_stopped_member_raises(members: int) -> None:
    async def test(world: SimulatedWorld) -> None:
        _, follower = await start(world)
        world.crash(follower)
        for kind in (
            "stall-after-fsync",
            "stall-after-apply",
            "stalled-readers",
            "slow-backend",
            "reset-peers",
        ):
            with pytest.raises(ValueError, match="needs a running member"):
                world.inflict(kind, follower, amount=KINDS[kind].amounts[1])

    SimulatedWorld(1, members=members).run(test)


@pytest.mark.costly
@pytest.mark.parametrize("restarts", [False, True])
def test_fault_in_the_messages_of_a_stopped_member_needs_its_restart(restarts: bool) -> None:
    async def test(world: SimulatedWorld) -> None:
        _, follower = await start(world)
        crash = world.crash(follower)
        with world.inflict("no-appends", follower):
            if restarts:
                crash.heal()
            await trio.sleep(1)

    with nullcontext() if restarts else pytest.raises(ValueError, match="has no effect"):
        SimulatedWorld(1, members=3).run(test)


@pytest.mark.costly
@pytest.mark.parametrize("refusing", ["leader", "follower"])
def test_fault_in_the_messages_affects_a_reverse_connection(refusing: str) -> None:
    """The peers of a member that accepts no connections send on those that it has dialed."""

    async def test(world: SimulatedWorld) -> None:
        leader, follower = await start(world)
        async with tercet.connect(f"{leader}:2379") as writer, tercet.connect(f"{follower}:2379") as reader:
            await reader.put("key", "old")
            await writer.get("key")  # opens its connection
            world.inflict("refuse", leader if refusing == "leader" else follower)
            with world.inflict("no-appends", follower):
                await trio.sleep(5)
                await writer.put("key", "new")
                await trio.sleep(1)
                assert await reader.get("key", serializable=True) == "old"
            await trio.sleep(1)
            assert await reader.get("key", serializable=True) == "new"

    SimulatedWorld(1, members=3).run(test)
