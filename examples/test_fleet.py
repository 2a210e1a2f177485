"""The control plane in the simulator."""

from contextlib import suppress

import pytest
import trio
from devices.agent import Device, stay_connected
from fleet import Fleet, run_everywhere, run_node, serve_agents

import tercet

PEERS = {name: name for name in ("n1", "n2", "n3")}
ENDPOINTS = "n1:2379,n2:2379,n3:2379"
without_faults = tercet.simulate(faults="none", seeds=0)


def start_agents(world: tercet.SimulatedWorld, nodes_by_agent: dict[str, list[str]]) -> dict[str, Device]:
    """Start agents, each of which tries its nodes in order. The result has their latest devices."""
    devices: dict[str, Device] = {}

    async def run_device(name: str) -> None:
        devices[name] = Device(name, ["edge"])
        await stay_connected(devices[name], [(node, 9000) for node in nodes_by_agent[name]])

    for name in nodes_by_agent:
        world.host(name, run_device, name)
    return devices


async def start(world: tercet.SimulatedWorld) -> dict[str, Device]:
    """Start three nodes with embedded members, and then the agent a1 on n2, and a2 on n3."""
    for name in PEERS:
        world.host(name, run_node, name, PEERS, "0.0.0.0:2379", "0.0.0.0", 9000)
    await trio.sleep(2.5)  # until the nodes listen
    return start_agents(world, {"a1": ["n2", "n3", "n1"], "a2": ["n3", "n1", "n2"]})


async def output_of(db: tercet.Client, command: str) -> list[str]:
    lines: list[str] = []
    await run_everywhere(db, "edge", command, lines.append)
    return sorted(lines)


async def wait_for_configs(db: tercet.Client, *configs: str) -> None:
    """Wait until all agents count as converged, and report these configs."""
    expected = ({"converged": len(configs)}, list(configs))
    state = None
    with trio.move_on_after(60):
        while state != expected:
            await trio.sleep(0.5)
            with suppress(tercet.Unavailable):
                state = (await db.call(Fleet.summary), await output_of(db, "config"))
    assert state == expected


@tercet.simulate(members=1, machines=[Fleet], seeds=3)
async def test_agent_converges_and_is_listed_with_its_node(world: tercet.SimulatedWorld) -> None:
    """The nodes connect to a separate member, which makes a run several times as fast."""

    async def run_connected_node(name: str) -> None:
        async with tercet.connect() as db:
            await serve_agents(db, name, "0.0.0.0", 9000)

    for name in ("east", "west"):
        world.host(name, run_connected_node, name)
    await trio.sleep(0.5)
    devices = start_agents(world, {"a1": ["east", "west"]})
    async with tercet.connect(timeout=600) as db:
        for config in ("v1", "v2"):
            await db.call(Fleet.configure, "a1", config)
            await trio.sleep(1)
    await world.wait_until_healed()
    await trio.sleep(6)  # until former sessions have ended
    async with tercet.connect() as db:
        await wait_for_configs(db, "a1: v2")
        agent = await db.call(Fleet.agent, "a1")
    assert agent.node == devices["a1"].node, "a former session has overwritten the node"


@without_faults
async def test_restarted_agent_stays_online_and_gets_its_config_again(world: tercet.SimulatedWorld) -> None:
    await start(world)
    async with tercet.connect(ENDPOINTS, timeout=30) as db:
        await db.call(Fleet.configure, "a1", "v1")
        await wait_for_configs(db, "a1: v1", "a2: ")
        with world.crash("a1"):
            await trio.sleep(0.05)
        for _ in range(20):  # the former connection times out meanwhile
            await trio.sleep(0.25)
            assert "offline" not in await db.call(Fleet.summary)
        await wait_for_configs(db, "a1: v1", "a2: ")
        assert (await output_of(db, "dance"))[0] == "a1 failed: Rejected: unknown command 'dance'"


@without_faults
async def test_commands_end_when_their_caller_loses_power(world: tercet.SimulatedWorld) -> None:
    async def operate() -> None:
        async with tercet.connect(ENDPOINTS) as db:
            await output_of(db, "count 1000")

    devices = await start(world)
    async with tercet.connect(ENDPOINTS, timeout=30) as db:
        await wait_for_configs(db, "a1: ", "a2: ")
    world.host("operator", operate)
    await trio.sleep(1)
    assert all(device.running for device in devices.values())
    with world.crash("operator"):
        await trio.sleep(6)
        assert not any(device.running for device in devices.values())


@pytest.mark.parametrize("fault", ["pause", "cut"])
@without_faults
async def test_agent_of_a_lost_node_moves(fault: str, world: tercet.SimulatedWorld) -> None:
    await start(world)
    async with tercet.connect("n1:2379", timeout=30) as db:
        await wait_for_configs(db, "a1: ", "a2: ")
        assert (await db.call(Fleet.agent, "a1")).node == "n2"
        with world.cut("n2", "n1", "n3") if fault == "cut" else world.pause("n2"):
            await db.call(Fleet.configure, "a1", "v1")
            await wait_for_configs(db, "a1: v1", "a2: ")
        await trio.sleep(5)  # n2 returns, and must not take the key back
        assert (await db.call(Fleet.agent, "a1")).node == "n3"
        await wait_for_configs(db, "a1: v1", "a2: ")


@without_faults
async def test_sessions_end_without_a_quorum_and_return_with_it(world: tercet.SimulatedWorld) -> None:
    devices = await start(world)
    async with tercet.connect("n2:2379", timeout=30) as db:
        await wait_for_configs(db, "a1: ", "a2: ")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(output_of, db, "count 1000")
            await trio.sleep(1)
            with world.crash("n1"), world.crash("n3"):
                await trio.sleep(2)
                assert devices["a1"].running  # its node, n2, needs no quorum for that
                await trio.sleep(8)
                assert not devices["a1"].running
        await wait_for_configs(db, "a1: ", "a2: ")
