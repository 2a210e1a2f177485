"""Rolling deployments, wrong clocks and histories, on a simulated cluster."""

from __future__ import annotations

import random
import re
import sys
import time
from contextlib import suppress
from types import ModuleType
from typing import Any

import pytest
import trio

import tercet
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.statemachine.classes.definition import definition_of

from tests.support.net.pairs import diagonal
from tests.support.net.statemachine.harness import world_for_broken_class
from tests.support.paths import DOCS
from tests.support.plugins.tiers import nightly

GUIDE = "\n".join((DOCS / page).read_text() for page in ("state-machines.md", "class-changes.md"))
HOURS_8 = 8 * 3600


class Votes(tercet.StateMachine):
    names: list[str]

    @tercet.command
    def add(self, name: str) -> int:
        self.names.append(name)
        return len(self.names)

    @tercet.query
    def count(self) -> int:
        return len(self.names)


class Ranked(tercet.StateMachine, name="votes", version=2):
    ranks: dict[str, int]

    def upgrade(self, version: int) -> None:
        self.ranks = {name: rank for rank, name in enumerate(self.former_value("names"), 1)}

    @tercet.command
    def add(self, name: str) -> int:
        assert name not in self.ranks
        return self.ranks.setdefault(name, len(self.ranks) + 1)

    @tercet.query
    def count(self) -> int:
        return len(self.ranks)


class Broken(Ranked, name="votes", version=2):
    def upgrade(self, version: int) -> None:
        raise KeyError("typo")


@pytest.mark.costly
@pytest.mark.parametrize("seeds", [2, nightly(8)])
def test_deployment_under_faults_loses_and_repeats_no_command(seeds: int) -> None:
    tercet.simulate(members=3, machines=[Votes], seeds=seeds)(vote_during_a_deployment)()


async def vote_during_a_deployment(world: tercet.SimulatedWorld) -> None:
    async with tercet.connect(timeout=60) as db, trio.open_nursery() as nursery:

        async def call(*arguments: Any) -> Any:
            while True:
                with suppress(tercet.Unreachable):  # a partition delays the activation of the new class
                    return await db.call(*arguments)

        await call(Votes.add, "first")
        nursery.start_soon(world.deploy, Ranked)
        count = 1
        while nursery.child_tasks or count < 5:
            count += 1
            assert (await call(Votes.add, str(count)), await call(Votes.count)) == (count, count)
            await trio.sleep(0.1)


@tercet.simulate(members=1, faults="none", seeds=1)
async def test_call_to_members_without_classes_names_the_argument(world: tercet.SimulatedWorld) -> None:
    async with tercet.connect() as db:
        with pytest.raises(tercet.Rejected, match=r"there are none: .* machines=\[CLASS\]"):
            await db.call(Votes.count)


def load_guide(text: str, monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    """Execute the Python blocks of the guide as one module, except for programs and separate files."""
    blocks = re.findall(r"```python\n(.*?)```", text, re.DOTALL)
    module = ModuleType("guide")
    monkeypatch.setitem(sys.modules, "guide", module)
    source = "\n".join(block for block in blocks if not re.search(r"^(async with|# \w+\.py)", block, re.M))
    exec(compile(source, "guide", "exec", dont_inherit=True), vars(module))
    return module


@pytest.mark.costly
def test_guide_tests_pass_as_printed(monkeypatch: pytest.MonkeyPatch) -> None:
    guide = load_guide(GUIDE, monkeypatch)
    guide.test_no_vote_is_lost()
    guide.test_upgrade_keeps_the_votes()
    guide.test_price_becomes_cents()


#: Version 1 of the guide's catalog. Its methods take and return the class ``Argument``.
FIRST_CATALOG = """
```python
@dataclass
class OldProduct:
    euros: float


class OldCatalog(tercet.StateMachine, name="catalog"):
    products: tercet.Table[str, OldProduct]

    @tercet.command
    def put(self, name: str, offer: Argument) -> None:
        self.products[name] = OldProduct(offer.euros)

    @tercet.query
    def get(self, name: str) -> Argument:
        return Argument(self.products[name].euros)
```
"""


@pytest.mark.costly
@pytest.mark.parametrize("old_argument", ["Offer", "OldProduct"])
def test_guide_changes_a_stored_class_without_rejected_calls(
    old_argument: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    guide = load_guide(GUIDE + FIRST_CATALOG.replace("Argument", old_argument), monkeypatch)
    old_offer = getattr(guide, old_argument)

    @tercet.simulate(members=3, machines=[guide.OldCatalog], seeds=1)
    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect(timeout=600) as db:
            await db.call(guide.Catalog.put, "tea", guide.Offer(1.5))
            await world.deploy(guide.Catalog)
            await db.call(guide.OldCatalog.put, "jam", old_offer(2.5))
            for name, euros in {"tea": 1.5, "jam": 2.5}.items():
                assert await db.call(guide.OldCatalog.get, name) == old_offer(euros)
                assert await db.call(guide.Catalog.get, name) == guide.Offer(euros)

    test()


@pytest.mark.costly
def test_guide_rolls_back_a_version(monkeypatch: pytest.MonkeyPatch) -> None:
    guide = load_guide(GUIDE, monkeypatch)

    @tercet.simulate(members=3, machines=[guide.ShopV1], seeds=1)
    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect(timeout=600) as db:
            tea = await db.call(guide.ShopV1.buy, "ann", guide.PricedOrder("tea", 1.5))
            await world.deploy(guide.Shop)
            await world.deploy(guide.ShopV3)
            assert await db.call(guide.ShopV3.buy, "ann", guide.PricedOrder("jam", 2)) == tea

    test()


@pytest.mark.costly
def test_guide_test_fails_without_the_idempotency_key(monkeypatch: pytest.MonkeyPatch) -> None:
    text = GUIDE.replace(", idempotency_key=socket.gethostname()", "")
    with pytest.raises(AssertionError) as caught:
        load_guide(text, monkeypatch).test_no_vote_is_lost()
    assert re.search(r"Fails with 1 injected fault:\n.* kill c", caught.value.__notes__[-1])


@pytest.mark.nightly
@pytest.mark.parametrize("name", ["test_no_vote_is_lost", "test_upgrade_keeps_the_votes"])
def test_guide_test_passes_the_default_search(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    text = re.sub(r", seeds=\d+", "", GUIDE)
    getattr(load_guide(text, monkeypatch), name)()


def restart(world: tercet.SimulatedWorld, name: str, *machines: type[tercet.StateMachine]) -> None:
    world._cluster.reconfigure(name, machines=tuple(map(definition_of, machines)))
    world._sim.kill(name)
    world._cluster.start_one(name)


async def versions(db: tercet.Client) -> rpc.MachineInfo:
    request, read = rpc.ListMachinesRequest(), rpc.ListMachinesResponse.FromString
    return (await db._client.call("/tercetpb.Machines/List", request, read, idempotent=True)).machines[0]


@pytest.mark.costly
@pytest.mark.parametrize("machines", [(), (Ranked,)], ids=["no class", "newer class"])
def test_member_without_the_active_class_forwards_calls_and_gives_up_leadership(machines: Any) -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect("n1:2379", timeout=20) as db:
            await db.call(Votes.add, "ann")
            restart(world, "n1", *machines)
            await trio.sleep(3)
            while world.leader != "n1":
                world.inflict("move-leader", "n1")
                await trio.sleep(0.005)
            assert (await db.call(Votes.add, "bob"), await db.call(Votes.count)) == (2, 2)
            assert world.leader != "n1" and (await versions(db)).active_version == 1

    tercet.SimulatedWorld(1, members=3, machines=[Votes]).run(test)


@pytest.mark.costly
def test_version_becomes_active_with_a_majority_and_not_if_its_upgrade_fails() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect(timeout=20) as db:
            await db.call(Votes.add, "ann")
            for number, (machine, active) in enumerate(((Broken, 1), (Ranked, 2)), 2):
                restart(world, "n1", machine), restart(world, "n2", machine)  # type: ignore[func-returns-value]
                await trio.sleep(10)
                assert await db.call(Votes.add, str(number)) == number
                assert (await versions(db)).active_version == active

    world_for_broken_class(3, Votes).run(test)


@pytest.mark.costly
def test_failed_upgrade_on_all_members_is_reported_to_callers() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect(timeout=20) as db:
            await db.call(Votes.add, "ann")
            with pytest.raises(tercet.Rejected, match=r"rejects the deployed class Broken: .*KeyError"):
                await world.deploy(Broken)
            with pytest.raises(tercet.Rejected, match=r"votes cannot be activated: Broken.upgrade: KeyError"):
                await db.call(Votes.add, "bob")
            await db.put("keys", "still work")
            await world.deploy(Votes)
            assert await db.call(Votes.add, "bob") == 2

    world_for_broken_class(3, Votes).run(test)


def test_class_that_cannot_read_the_state_fails_only_its_calls() -> None:
    class Renamed(tercet.StateMachine, name="votes"):
        voters: list[str]

    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect() as db:
            await db.call(Votes.add, "ann")
        with pytest.raises(tercet.Rejected, match=r"Renamed: .*the field names is stored"):
            await world.deploy(Renamed)
        async with tercet.connect() as db:
            await db.put("keys", "still work")
            with pytest.raises(tercet.Rejected, match=r"votes: the field names is stored.*version=2"):
                await db.call(Votes.add, "bob")

    tercet.SimulatedWorld(1, members=1, machines=[Votes]).run(test)


class Seats(tercet.StateMachine):
    is_held: bool = False

    @tercet.command
    def hold(self, seconds: float) -> None:
        self.is_held = True
        self.set_timer("release", seconds, self.release)

    @tercet.command
    def release(self) -> None:
        self.is_held = False

    @tercet.command
    def state(self) -> tuple[bool, float]:
        return self.is_held, self.now()


@pytest.mark.costly
@pytest.mark.parametrize(
    ("offset", "others_up"), diagonal([HOURS_8, -HOURS_8], [2, 1], others=pytest.mark.nightly)
)
def test_one_wrong_clock_does_not_move_the_time(offset: float, others_up: int) -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect(timeout=20) as db:
            await db.call(Seats.hold, 3600)
            leader = world.leader
            assert leader is not None
            if others_up == 1:
                world.crash(next(one for one in world.members if one != leader))
            with world.skew(leader, offset):
                for _ in range(5):
                    is_held, now = await db.call(Seats.state)
                    assert is_held and abs(now - time.time()) < 1
                    await trio.sleep(0.7)
            assert (await db.call(Seats.state))[0]

    tercet.SimulatedWorld(1, members=3, machines=[Seats]).run(test)


def test_reset_sets_the_time_back_and_timers_keep_their_delays() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect(timeout=20) as db:
            with world.skew("n1", HOURS_8):
                await trio.sleep(2)
                await db.call(Seats.hold, 10)
            await trio.sleep(2)
            assert (await db.call(Seats.state))[1] > time.time() + HOURS_8 - 5
            await db._client.call("/tercetpb.Machines/ResetTime", rpc.ResetTimeRequest(), bytes)
            world.crash("n1").heal()
            for is_held in (True, False):
                await trio.sleep(5)
                assert await db.call(Seats.state) == (is_held, pytest.approx(time.time(), abs=0.5))

    tercet.SimulatedWorld(1, members=1, machines=[Seats]).run(test)


def test_history_of_a_machine_with_time_or_randomness_has_no_false_violation() -> None:
    class Dice(tercet.StateMachine):
        @tercet.command
        def state(self) -> float:
            return random.random()

    async def test(world: tercet.SimulatedWorld) -> list[tercet.History]:
        histories = [tercet.History(), tercet.History()]
        async with tercet.connect() as db:
            await histories[0].record(db.call, Seats.state)
            await histories[1].record(db.call, Dice.state)
        return histories

    with_time, with_dice = tercet.SimulatedWorld(0, members=1, machines=[Seats, Dice]).run(test)
    with pytest.raises(ValueError, match="uses the replicated time"):
        with_time.check(Seats)
    with pytest.raises(ValueError, match="state is not deterministic"):
        with_dice.check(Dice)


@pytest.mark.costly
@pytest.mark.parametrize("seed", [18, 19, 20])
def test_new_class_is_callable_after_a_deployment_during_a_pause(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    guide = load_guide(GUIDE, monkeypatch)

    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect(timeout=600) as db:
            await db.call(guide.Counter.add, "ann")
            await world.deploy(guide.CounterV2)
            # A leader that held the call for the activation would reject it after this pause.
            world.play((tercet.Fault(20, "pause", 2400, (world.leader,)),))
            assert await db.call(guide.CounterV2.add, "ann") == 2

    tercet.SimulatedWorld(seed, members=3, machines=[guide.Counter]).run(test)
