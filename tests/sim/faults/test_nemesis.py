"""Every fault kind can be generated, serialized, injected and healed."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import msgspec
import pytest
import trio

from tercet.net.world import World
from tercet.sim.engine.engine import SECOND
from tercet.sim.faults.catalog import (
    KINDS,
    LEADER,
    Fault,
    Schedule,
    Trait,
    describe_schedule,
    generate_schedule,
    parse_kinds,
)
from tercet.sim.faults.nemesis import Nemesis
from tercet.sim.faults.operator import Job
from tercet.sim.host_os.scheduler_hook import HostScheduler
from tercet.sim.recording.timeline import Timeline
from tercet.sim.world.message_proxy import Proxy
from tercet.sim.world.world import SimWorld

from tests.support.plugins.tiers import costly_except
from tests.support.sim.load import OPERATIONS

NODES = ("n1", "n2", "n3")


async def busy(world: World) -> None:
    """Write, sync and hit a failpoint in a loop."""
    world.disk.make_dirs("/d")
    file = world.disk.open("/d/f", create=True)
    while True:
        file.write_at(file.size(), bytes(500))
        world.probe.point("written")
        await file.sync()
        await world.clock.sleep(0.05)


class FakeOperator:
    """A fake operator that only counts active jobs."""

    def __init__(self) -> None:
        self.jobs = 0

    def __call__(self, job: Job, fault: Fault, targets: tuple[str, ...]) -> Callable[[], None]:
        self.jobs += 1

        def heal() -> None:
            self.jobs -= 1

        return heal


@dataclass
class Snapshot:
    """The fields that faults may change."""

    values: dict[str, object]

    @classmethod
    def of(cls, sim: SimWorld) -> Snapshot:
        values: dict[str, object] = {"clients": sim.clients_retry, "calls": sim.harmful_calls.is_active}
        values["dns"] = sim.network.names.delay, sim.network.names.is_down
        for link in sim.network.links(NODES, NODES):
            values[f"{link.source.name}>{link.target.name}"] = (
                link.cut, link.clogged, link.loss, link.extra_latency, link.bytes_per_second, link.split_rate,
                link.mtu,
                isinstance(link.proxy, Proxy) and not link.proxy.inactive,
            )  # fmt: skip
        for name in NODES:
            host = sim.host(name)
            offset = round(host.clock.wall_ns() - sim.engine.now, -9)
            values[name] = (
                host.up, host.paused, host.step_ns, host.refuses,
                host.start_count, sim.running(name), host.clock.rate_ppm,
                offset, host.disk.slow_factor, host.disk.capacity, host.disk.error_rate, host.disk.lying,
                tuple(host.stalls.items()), host.record, host.disk.copy_ns, host.disk.commit_ns,
            )  # fmt: skip
        return cls(values)


def play(schedule: Schedule, until: float, *, heal: bool = False) -> tuple[Nemesis, Snapshot, Snapshot]:
    """Run a schedule. Return the nemesis and snapshots of the world after 0.5 s and at the end."""
    sim = SimWorld(5, NODES, scheduler_hook=HostScheduler())

    async def main() -> tuple[Nemesis, Snapshot, Snapshot]:
        connections = []
        for name in NODES:
            sim.start(name, busy)
        listener = await sim.world_for("n2").net.listen("n2", 80)
        connections.append(await sim.world_for("n1").net.connect("n2", 80))
        connections.append(await listener.accept())
        nemesis = Nemesis(sim, NODES, lambda: "n1", FakeOperator())
        await sim.sleep(0.1)
        nemesis.play(schedule)
        await sim.sleep(0.5)
        middle = Snapshot.of(sim)
        await sim.sleep(until)
        if heal:
            nemesis.heal()
        return nemesis, middle, Snapshot.of(sim)

    return sim.run(main)


def baseline() -> Snapshot:
    return play((), 3.0)[2]


def sample_fault(kind: str) -> Fault:
    row = KINDS[kind]
    targets = {"pair": ("n1", "n2"), "all": ()}.get(row.targets, ("n1",))
    if kind == "isolate-leader":
        targets = (LEADER,)
    return Fault(at=100, kind=kind, duration=1500 if row.durations[1] else 0, targets=targets,
                 amount=max(row.amounts[1] // 2, row.amounts[0], 2) if row.unit else 0)  # fmt: skip


@pytest.mark.costly
@pytest.mark.parametrize("kind", parse_kinds("process,failed-call"))
def test_process_fault_does_not_apply_to_a_member(kind: str) -> None:
    """These kinds act on a user's programs; the tests in ``tests/sim/host_os`` show their effects."""
    nemesis, _, _ = play((sample_fault(kind),), 3.0)
    assert nemesis.fired == {}


KINDS_WITHOUT_PROGRAMS = [kind for kind in KINDS if kind not in parse_kinds("process,failed-call")]
QUICK_SAMPLE = ["partition", "loss", "kill", "power-cut", "pause", "slow-disk", "lying-disk", "clock-rate"]


@pytest.mark.parametrize("kind", costly_except(KINDS_WITHOUT_PROGRAMS, QUICK_SAMPLE))
def test_every_kind_fires_and_changes_the_world(kind: str) -> None:
    fault = sample_fault(kind)
    if kind == "crash-at-network":
        fault = msgspec.structs.replace(fault, kind="crash-at-disk", amount=3)
    elif Trait.ARMED in KINDS[kind].traits:
        fault = msgspec.structs.replace(fault, amount=3)
    nemesis, middle, _ = play((fault,), 3.0)
    assert nemesis.fired == {fault.kind: 1}
    assert [interval.fault for interval in nemesis.events] == [fault.kind]
    if kind not in (
        "reset",
        "reset-peers",
        "half-open",
        "clock-strobe",
        *OPERATIONS,
        *parse_kinds("message"),
    ):
        assert middle != baseline()


@pytest.mark.costly
@pytest.mark.parametrize("kind", [name for name in KINDS if name not in ("clock-leap",)])
def test_every_fault_is_healed(kind: str) -> None:
    nemesis, _, after = play((sample_fault(kind),), 3.0)
    expected = baseline()
    for name in NODES:  # a restart may increase the start count
        row = list(after.values[name])  # type: ignore[call-overload]
        row[4] = expected.values[name][4]  # type: ignore[index]
        after.values[name] = tuple(row)
    assert after == expected
    assert all(
        interval.end is not None for interval in nemesis.events if not interval.fault.startswith("crash")
    )


def test_heal_ends_active_faults_and_restarts_hosts() -> None:
    schedule = (
        Fault(50, "partition", 60_000, ("n1",)),
        Fault(100, "power-cut", 60_000, ("n2",)),
        Fault(150, "pause", 60_000, ("n3",)),
        Fault(9_000, "kill", 1_000, ("n3",)),
    )
    nemesis, middle, after = play(schedule, 1.0, heal=True)
    assert middle.values["n2"] != after.values["n2"]
    assert after.values["n1>n2"] == baseline().values["n1>n2"]
    assert nemesis.fired == {"partition": 1, "pause": 1, "power-cut": 1}


def test_overlapping_partitions_heal_independently() -> None:
    schedule = (Fault(0, "isolate", 2_000, ("n1",)), Fault(100, "isolate", 500, ("n1",)))
    _, middle, after = play(schedule, 0.2)
    assert middle.values["n1>n2"][0] == 2  # type: ignore[index]
    assert after.values["n1>n2"][0] == 1  # type: ignore[index]


def test_leader_fault_does_not_fire_without_a_leader() -> None:
    sim = SimWorld(0, NODES)

    async def main() -> dict[str, int]:
        nemesis = Nemesis(sim, NODES, lambda: None)
        nemesis.play((Fault(0, "isolate-leader", 100, (LEADER,)),))
        await sim.sleep(1)
        return nemesis.fired

    assert sim.run(main) == {}


@pytest.mark.parametrize("size", [3, 5, 7])
def test_ring_gives_each_node_a_different_majority(size: int) -> None:
    names = tuple(f"n{number}" for number in range(size))
    sim = SimWorld(0, names)

    async def main() -> list[frozenset[str]]:
        nemesis = Nemesis(sim, names, lambda: None)
        nemesis.play((Fault(0, "ring", 1000, ()),))
        await sim.sleep(0.5)
        return [
            frozenset(a for a in names if a == b or not sim.network.links([a], [b])[0].cut) for b in names
        ]

    seen = sim.run(main)
    assert len(set(seen)) == size
    assert {len(one) for one in seen} == {size // 2 + 1}


def test_schedule_is_deterministic_and_round_trips_through_json() -> None:
    schedule = generate_schedule(4, NODES, 15.0)
    assert schedule == generate_schedule(4, NODES, 15.0)
    assert schedule != generate_schedule(5, NODES, 15.0)
    assert msgspec.json.decode(msgspec.json.encode(schedule), type=Schedule) == schedule
    assert len(describe_schedule(schedule)) == len(schedule)


def test_armed_fault_is_described_with_its_ordinal() -> None:
    (line,) = describe_schedule((Fault(185, "crash-in-sync", 200, (LEADER,), 2),))
    assert line.strip() == "0.185 s  crash-in-sync no. 2 on leader for 0.200 s"


@pytest.mark.costly
def test_generator_covers_exactly_the_non_destructive_kinds() -> None:
    faults = [fault for seed in range(400) for fault in generate_schedule(seed, NODES, 15.0)]
    drawn = {fault.kind.partition(":")[0] for fault in faults}
    assert drawn == {
        name
        for name, kind in KINDS.items()
        if not kind.traits & (Trait.DESTRUCTIVE | Trait.TESTBED | Trait.FOR_WORKLOADS)
    }


def test_every_seed_disables_some_families() -> None:
    families = {kind.family for kind in KINDS.values() if Trait.DESTRUCTIVE not in kind.traits}
    for seed in range(50):
        schedule = generate_schedule(seed, NODES, 60.0)
        assert {KINDS[fault.kind].family for fault in schedule} < families


def test_generated_faults_stay_within_amount_and_time_bounds() -> None:
    for seed in range(200):
        for fault in generate_schedule(seed, NODES, 15.0):
            low, high = KINDS[fault.kind].amounts
            assert low <= fault.amount <= high
            assert fault.at >= 0 and fault.at + fault.duration <= 15_000


def test_kinds_are_selected_by_name_family_or_code() -> None:
    assert parse_kinds("none") == ()
    assert "lying-disk" not in parse_kinds("all")
    assert parse_kinds("crash") == tuple(name for name, kind in KINDS.items() if kind.family == "crash")
    assert parse_kinds("deaf, pause") == ("deaf", "pause", "slow-cpu")
    with pytest.raises(ValueError, match="unknown fault 'rain'"):
        parse_kinds("rain")


def test_clock_strobe_oscillates_and_restores_the_clock() -> None:
    sim = SimWorld(0, NODES)

    async def main() -> tuple[set[int], int]:
        nemesis = Nemesis(sim, NODES, lambda: None)
        clock = sim.host("n1").clock
        right = clock.wall_ns() - sim.engine.now
        nemesis.play((Fault(0, "clock-strobe", 1000, ("n1",), 700),))
        seen = set()
        for _ in range(50):
            await sim.sleep(0.013)
            seen.add(clock.wall_ns() - sim.engine.now - right)
        await sim.sleep(2)
        return seen, clock.wall_ns() - sim.engine.now - right

    assert sim.run(main) == ({0, 7 * SECOND // 10}, 0)


@pytest.mark.costly
@pytest.mark.parametrize(
    "kind",
    ["loss", "bandwidth", "tcp-split", "slow-cpu", "slow-disk", "clock-rate", "lying-disk"],
)
def test_healing_one_overlapping_fault_leaves_the_other_active(kind: str) -> None:
    targets = () if KINDS[kind].targets == "all" else ("n1",)
    one, other = Fault(0, kind, 300, targets, 5), Fault(100, kind, 10_000, targets, 9)
    both = play((one, other), 0.1)[2]
    alone = play((msgspec.structs.replace(other, at=0),), 0.1)[2]
    index = {"loss": 2, "bandwidth": 4, "tcp-split": 5}.get(kind)
    if index is not None:
        assert both.values["n1>n2"][index] == alone.values["n1>n2"][index] != 0  # type: ignore[index]
    else:
        at = {"slow-cpu": 2, "clock-rate": 6, "slow-disk": 8, "lying-disk": 11}
        assert both.values["n1"][at[kind]] == alone.values["n1"][at[kind]]  # type: ignore[index]
        assert both.values["n1"][at[kind]] != baseline().values["n1"][at[kind]]  # type: ignore[index]
    healed = play((one, other), 0.1, heal=True)[2]
    assert healed.values["n1>n2"] == baseline().values["n1>n2"]


@pytest.mark.parametrize(
    ("kind", "point"), [("stall-after-fsync", "wal.append.after"), ("stall-after-apply", "loop.applied")]
)
def test_stall_is_bounded_for_program_that_never_waits(kind: str, point: str) -> None:
    """The program hits the failpoint hundreds of times in one instant, during which no fault can end."""
    sim = SimWorld(0, NODES)
    ended: list[float] = []

    async def catch_up(world: World) -> None:
        await world.clock.sleep(0.1)
        for _ in range(400):
            world.probe.point(point)
            await trio.lowlevel.checkpoint()
        await world.clock.sleep(0.1)
        ended.append(sim.now)

    async def main() -> None:
        sim.start("n1", catch_up)
        Nemesis(sim, NODES, lambda: None).play((Fault(0, kind, 500, ("n1",), 400),))
        await sim.sleep(5)

    sim.run(main)
    assert ended, "the program stalled long after the fault ended"
    assert ended[0] > 0.59, "the program never stalled"


def play_and_record(schedule: Schedule) -> tuple[Nemesis, list[tuple[str, str]]]:
    """Run a schedule for 5 s. Return the nemesis and its notifications."""
    sim = SimWorld(5, NODES)
    seen: list[tuple[str, str]] = []
    timeline = Timeline(lambda: sim.now, lambda what, text: seen.append((what, text)))

    async def main() -> Nemesis:
        for name in NODES:
            sim.start(name, busy)
        nemesis = Nemesis(sim, NODES, lambda: None, timeline=timeline)
        nemesis.play(schedule)
        await sim.sleep(5)
        nemesis.heal()
        return nemesis

    return sim.run(main), seen


def test_armed_crash_interval_lasts_from_crash_to_restart() -> None:
    nemesis, seen = play_and_record((Fault(100, "crash-at-point", 1500, ("n1",), 3),))
    (interval,) = nemesis.events
    assert interval.end == 1.6 and 0.1 < interval.at < 1.6
    assert seen == [("fault", "crash-at-point n1"), ("heal", "crash-at-point n1")]


def test_armed_crash_that_never_fires_is_not_reported() -> None:
    nemesis, seen = play_and_record((Fault(100, "crash-at-point", 1500, ("n1",), 100_000),))
    assert (nemesis.events, nemesis.fired, seen) == ([], {}, [])


def test_crashes_armed_for_different_operations_are_independent() -> None:
    schedule = (
        Fault(0, "crash-at-point", 1000, ("n1",), 5),
        Fault(10, "crash-at-network", 4000, ("n1",), 400),
    )
    nemesis, _ = play_and_record(schedule)
    assert nemesis.fired == {"crash-at-point": 1}
    assert [interval.end for interval in nemesis.events] == [1.0]
