"""A test can exempt hosts from faults, exclude kinds of fault, and set the length of the longest fault."""

from __future__ import annotations

import os
import socket
import threading
import time
from pathlib import Path

import pytest
import trio

import tercet
from tercet.sim.engine.seeds import stream
from tercet.sim.faults.catalog import KINDS, Environment, Trait, parse_kinds
from tercet.sim.host_os.preemption import Preempt
from tercet.sim.search.placement import FaultPlacer
from tercet.sim.search.plan import TestPlan, read_plan
from tercet.sim.search.runs import SimulationResult, WorldConfig, run_test

from tests.support.plugins.tiers import nightly

PROGRAMS = Environment.SIMULATOR | Environment.PROGRAMS
#: These leave every host running, and affect only the network and the name server.
NETWORK_FAULTS = "partition,delay,loss,clog,tcp-split,reset,link,message,dns,-refuse,-kill"
ROUNDS = 8
ROUND_SECONDS = 0.25
#: Two round trips take less time without a fault, even if threads are preempted.
EXCHANGE_SECONDS_MAX = 0.1


def echo() -> None:
    with socket.create_server(("0.0.0.0", 7)) as listener:
        while True:
            connection, _ = listener.accept()
            with connection:
                try:
                    while data := connection.recv(100):
                        connection.sendall(data)
                except OSError:
                    continue


def probe(server: str, symptoms: list[str]) -> None:
    """Use the network, the name server, the disk and the clocks, and report everything that is unusual."""
    symptoms.append("started")
    threading.Thread(target=time.sleep, args=(60,), daemon=True).start()  # a lone thread never stalls
    time.sleep(ROUND_SECONDS)
    wall_offset = time.time() - time.monotonic()
    for _ in range(ROUNDS):
        started_at = time.monotonic()
        try:
            with socket.create_connection((server, 7), timeout=5) as connection:
                connection.sendall(b"ping")
                time.sleep(ROUND_SECONDS)
                connection.sendall(b"pong")
                if connection.recv(4) + connection.recv(4) != b"pingpong":
                    symptoms.append("a response is incomplete")
            with Path("log").open("ab", buffering=0) as log:
                if log.write(b"done") != 4:
                    symptoms.append("a write is short")
                os.fsync(log.fileno())
        except OSError as error:
            symptoms.append(repr(error))
        if time.monotonic() - started_at > ROUND_SECONDS + EXCHANGE_SECONDS_MAX:
            symptoms.append("a round is slow")
        if abs(time.time() - time.monotonic() - wall_offset) > 0.02:  # a preemption takes up to 5 ms
            symptoms.append("the clock has jumped")


async def probe_among_other_hosts(world: tercet.SimulatedWorld, server: str) -> None:
    """Fail if the host "client" observes a fault. The host "other" does the same work, and may."""
    world.host("web", echo)
    world.host("db", echo)
    world.host("other", probe, "db" if server == "web" else "web", [])
    symptoms: list[str] = []
    await world.host("client").run(probe, server, symptoms)
    assert symptoms == ["started"]


def config(*exempt: str, longest_fault: float | None = None) -> WorldConfig:
    return WorldConfig(
        members=0, clients=0, limit=600, exempt_hosts=frozenset(exempt), longest_fault_seconds=longest_fault
    )


def run_probe(plan: TestPlan, world_config: WorldConfig) -> SimulationResult:
    return run_test(lambda world: probe_among_other_hosts(world, "web"), world_config, plan)


@pytest.mark.costly
@pytest.mark.parametrize("seeds", [8, nightly(40)])
def test_exempt_hosts_observe_no_fault_of_any_kind(seeds: int) -> None:
    @tercet.simulate(exempt=["client", "db"], faults="all,terminate,disk-errors,disk-full", seeds=seeds)
    async def test(world: tercet.SimulatedWorld) -> None:
        await probe_among_other_hosts(world, "db")

    test()


@pytest.mark.nightly
@tercet.simulate(exempt=["client"], faults=NETWORK_FAULTS, seeds=40)
async def test_exempt_host_observes_no_network_fault_of_its_peer(world: tercet.SimulatedWorld) -> None:
    await probe_among_other_hosts(world, "web")


@pytest.mark.costly
@pytest.mark.parametrize(
    "fault",
    [
        "isolate@400+900:web",
        "deaf@400+900:web",
        "clog@400+900:web",
        "latency@400+900:web=100",
        "slow-sender@400+900:web=500",
        "reset@400:web",
        "half-open@400:web",
        "loss-all@400+1500=60",
        "wan-latency@400+900=100",
        "slow-dns@400+900=500",
        "dns-outage@400+900",
        "no-record@400+900:web",
    ],
)
def test_fault_that_does_not_name_a_host_affects_it_unless_it_is_exempt(fault: str) -> None:
    plan = read_plan(f"0,{fault}")
    assert run_probe(plan, config()).error is not None
    assert run_probe(plan, config("client")).error is None


@pytest.mark.costly
@pytest.mark.parametrize(
    "fault",
    ["kill@400+100:client", "isolate@400+900:client", "cut-link@400+900:web/client", "kill@400+900:web"],
)
def test_exempt_host_observes_a_fault_that_names_it_and_the_crash_of_its_peer(fault: str) -> None:
    assert run_probe(read_plan(f"0,{fault}"), config("client")).error is not None


@pytest.mark.parametrize("fault", [("isolate", "web"), ("isolate", "client"), ("dns-outage",)])
def test_fault_that_the_test_injects_ignores_exemptions(fault: tuple[str, ...]) -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        world.host("web", echo)
        client = world.host("client")
        await trio.sleep(1)
        with world.inflict(*fault), pytest.raises(OSError, match=r"timed out|temporary failure"):
            await client.run(socket.create_connection, ("web", 7), 1)

    assert run_test(test, config("client"), TestPlan()).error is None


def test_unknown_exempt_host_fails_the_test_with_a_suggestion() -> None:
    @tercet.simulate(exempt=["cleint"], seeds=1)
    async def test(world: tercet.SimulatedWorld) -> None:
        world.host("client")

    with pytest.raises(ValueError, match=r"exempt: .*cleint.*client"):
        test()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"exempt": "client"}, r"such as \['client'\]"),
        ({"exempt": ["test"]}, "a host of its own"),
        ({"exempt": ["n2"], "members": 3}, "the member 'n2' cannot be exempt"),
        ({"faults": "-pause"}, "write 'all,-pause'"),
        ({"faults": "all,-puase"}, "puase.*pause"),
        ({"longest_fault": 0}, "at least 0.001 s"),
        ({"longest_fault": float("inf")}, "must be finite"),
    ],
)
def test_invalid_argument_is_rejected_with_advice(arguments: dict[str, object], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        tercet.simulate(**arguments)


def test_exclusion_removes_a_family_and_the_variants_of_a_kind() -> None:
    everything = set(parse_kinds("all", PROGRAMS))

    def removed_by(text: str) -> set[str]:
        return everything - set(parse_kinds(text, PROGRAMS))

    assert removed_by("all,-deaf") == removed_by("-deaf, all") == {"deaf"}
    assert removed_by("all,-pause") == {"pause", "slow-cpu", "pause-at-step"}
    assert removed_by("all,-kill") == {"kill", "kill-process", "new-address", "stale-dns"}
    assert removed_by("all,-disk-errors") == {"no-space", "io-error"}
    assert parse_kinds("crash,-power-cut") == ("kill",)


@pytest.mark.costly
@pytest.mark.parametrize("seconds", [0.1, 120])
def test_generated_faults_reach_the_longest_fault_but_do_not_exceed_it(seconds: float) -> None:
    baseline = run_probe(TestPlan(), config())
    placer = FaultPlacer(baseline, parse_kinds("all", PROGRAMS), members=0, longest_fault_seconds=seconds)
    lengths_ms = []
    for seed in range(500):
        for fault in placer.maybe_add_dns_fault(placer.generate_schedule(stream(seed, "schedule")), seed):
            lengths_ms.append(fault.duration)
            if Trait.ON_SEND in KINDS[fault.kind].traits or fault.kind == "slow-dns":
                lengths_ms.append(fault.amount)
    assert max(lengths_ms) == seconds * 1000


@pytest.mark.costly
def test_stalls_avoid_exempt_hosts_and_do_not_exceed_the_longest_fault() -> None:
    stalls = []
    for seed in range(10):
        plan = TestPlan(seed, preempt=Preempt.CALLS | Preempt.STALLS)
        result = run_probe(plan, config("client", longest_fault=0.3))
        stalls += [preemption for preemption in result.preemptions if preemption.is_stall]
    assert {stall.targets for stall in stalls} == {("other",)}
    assert max(stall.amount for stall in stalls) == 300_000
