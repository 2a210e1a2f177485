"""Nodes move, lose their disks or die. While a majority keeps its data, their advice loses no write."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import combinations_with_replacement

import pytest
import trio

from tercet.sim.testbed.host import ProgramExited

from tests.support.net.deployment import Deployment, Node, on_deployment, simulated
from tests.support.plugins.tiers import nightly, nightly_except

STEPS_MAX = 15


def mixes(size: int) -> Iterator[str]:
    """Yield a letter for each node: Dead, Wiped, Unchanged or Moved. A stale survivor's is in lower case."""
    minority = size // 2
    for lost_count in range(minority + 1):
        for lost in combinations_with_replacement("DW", lost_count):
            for stale in combinations_with_replacement("um", minority):
                for current in combinations_with_replacement("UM", size - minority - lost_count):
                    # The stale nodes have the last names, which would be chosen among equal logs.
                    yield "".join((*lost, *current, *stale))


def latest_advice(site: Deployment, node: Node) -> str:
    """Return the error of a node, or else the last reason for which its present process has waited."""
    if node.error:
        return str(node.error)
    for at_ns, _, message, fields in reversed(site.world._sim.host(node.host).lines):
        if message == "waiting for peers" and at_ns >= node.started_at * 1e9:
            return str(fields["reason"])
    return ""


async def take_step(site: Deployment, node: Node, alive: list[Node]) -> bool:
    """Do what a node advises. Return False if that is nothing. Fail if a command rejects the step."""
    advice = latest_advice(site, node)
    if command := re.search("'(tercetctl [^']*)'", advice):
        working = next(filter(site.is_serving, alive))
        endpoint = f"{working.host}:2379"
        if "listen_client_urls" in advice:
            endpoint = "http://127.0.0.1:7101"
            working.flags = {"listen_client_urls": endpoint}
            await site.start(working)
            await site.until(lambda: site.is_serving(working))
            working.flags = {}
        await site.world.host(working.host, env={"ETCDCTL_ENDPOINTS": endpoint}).run(command[1])
    elif "so that all have equal peers" in advice:
        await site.start(*[other for other in alive if other.peers != site.addresses()], update=True)
    elif recovery := re.search(r"stop (\w+), run 'tercetutl recover'", advice):
        assert "loses no write" in advice
        newest = site.nodes[recovery[1]]
        output = await site.recover(newest)
        assert "loses no write" in output
        assert "move the data of the other nodes aside" in output
        assert not re.search(" 0 +(running|waiting)", output)  # a waiting node does not know its revision
        await site.start(newest)
    elif re.search("move (this data|state) aside", advice, re.IGNORECASE):
        await site.wipe(node)
        await site.start(node)
    else:
        return False
    return True


async def follow_advice(site: Deployment, alive: list[Node]) -> None:
    """Follow nothing but the messages, until all of these nodes serve."""
    for _ in range(STEPS_MAX):
        await trio.sleep(6)  # a node logs nothing in its first 4 s
        waiting = [node for node in alive if not site.is_serving(node)]
        if not waiting:
            return
        for node in waiting:
            if await take_step(site, node, alive):
                break
    pytest.fail("\n".join(f"{node.name}: {latest_advice(site, node)}" for node in waiting))


async def check_mix(site: Deployment, mix: str, *, domain: str = "", has_client_ports: bool = True) -> None:
    """Cause one of the ``mixes``, follow the advice, and check that no acknowledged write is lost."""
    fates = dict(zip(await site.found("abcde"[: len(mix)]), mix, strict=True))
    await site.stop(*[node for node, fate in fates.items() if fate.islower()])
    await site.next_write()
    await site.next_write()  # the first one may have been in flight
    await site.stop(*fates)
    await site.wipe(*[node for node, fate in fates.items() if fate in "DW"])
    moved = [await site.move(node) for node, fate in fates.items() if fate in "Mm"]
    unmoved = [node for node, fate in fates.items() if fate in "UuW"]
    site.has_client_ports = has_client_ports
    if domain:
        site.add_domain(domain)
    await site.start(*moved, update=True)
    await site.start(*unmoved)  # with their old lists
    await follow_advice(site, [*unmoved, *moved])

    # Replace the dead nodes, and open the ports through which the writes are checked.
    site.has_client_ports = True
    await site.start(*site.nodes.values(), update=True)
    await site.converge_without_loss()


@pytest.mark.parametrize("mix", nightly_except(mixes(3), ["UMm", "MMu", "DMu", "WUm"]))
@simulated
async def test_advice_leads_three_nodes_without_client_ports_out(site: Deployment, mix: str) -> None:
    await check_mix(site, mix, has_client_ports=False)


@pytest.mark.parametrize("mix", nightly_except(mixes(5), ["DWMuu"]))
@simulated
async def test_advice_leads_five_nodes_out(site: Deployment, mix: str) -> None:
    await check_mix(site, mix)


@pytest.mark.parametrize("mix", [nightly("UUu"), nightly("WUu"), "DUu"])
@simulated
async def test_advice_leads_into_a_new_domain(site: Deployment, mix: str) -> None:
    await check_mix(site, mix, domain=".example.org")


@simulated
async def test_advice_leads_a_node_to_the_address_of_a_lost_member(site: Deployment) -> None:
    *others, d, e = await site.found("abcde")
    await site.put_back(e, await site.move_aside(d))
    e.name = "d"
    site.nodes["d"] = site.nodes.pop("e")
    await site.start(e, update=True)
    await follow_advice(site, [*others, e])
    await site.converge_without_loss()


@simulated
async def test_unchanged_node_refers_to_the_moved_one_and_advises_no_update(site: Deployment) -> None:
    a, b, c = await site.found("abc")
    await site.stop(b)
    await site.start(await site.move(a), c, update=True)
    await site.expect(c, "a is configured at", 20)
    assert "a has its data, but waits: first see its log" in site.messages(c)
    assert "member update" not in site.messages(c)


@simulated
async def test_moved_minority_warns_that_its_recovery_may_lose_writes(site: Deployment) -> None:
    a, b, c = await site.found("abc")
    await site.stop(b, c)
    a = await site.move(a)
    await site.start(a)
    await site.expect(a, "may lose acknowledged writes")
    assert "cannot reach b" in site.messages(a)
    # The newest survivor may be silent only because the operator has stopped it for its recovery.
    assert "you are not already recovering another node, stop a" in site.messages(a)
    assert "Only if this is a copy whose original still runs" in site.messages(a)
    assert "May be lost" in await site.recover(a)


@simulated
async def test_recovered_node_stores_its_new_address_before_it_admits_a_node(site: Deployment) -> None:
    site.has_client_ports = False
    a, b, c = site.add("abc")
    await site.start(a, b, c)
    await site.until(site.has_converged)
    await site.wipe(b, c)
    a = await site.move(a)
    await site.recover(a)
    with site.world.inflict("slow-disk", a.host, amount=700):
        await site.start(a, b, c, update=True)
        await site.until(lambda: a.db)
    await site.until(site.has_converged)


async def rejection_of_recovery(site: Deployment, node: Node) -> str:
    with pytest.raises(ProgramExited) as failure:
        await site.recover(node)
    return str(failure.value)


@simulated
async def test_recovery_rejects_a_stale_survivor_and_accepts_the_moved_one(site: Deployment) -> None:
    a, b, c = await site.found("abc")
    await site.stop(c)
    await site.next_write()
    await site.stop(a, b)
    a = await site.move(a)
    await site.start(a, c, update=True)
    await site.expect(a, "this data belongs at")
    assert "a has the newest data" in await rejection_of_recovery(site, c)
    await site.start(c)
    await site.until(lambda: c.is_running)
    assert "loses no write" in await site.recover(a)


@pytest.mark.parametrize(("moves", "is_recovered"), [(True, False), nightly(True, True), (False, True)])
@simulated
async def test_removed_member_stops_waiting_for_a_last_voter_that_has_moved_or_was_recovered(
    site: Deployment, moves: bool, is_recovered: bool
) -> None:
    a, b = await site.found("ab")
    a.leaves.set()
    await site.raft_node(a).removal.noticed.wait()
    with site.world.inflict("isolate", a.host):  # it misses the confirmation
        await trio.sleep(1)
        await site.stop(a, b)
    if moves:
        b = await site.move(b)
    if is_recovered:
        await site.recover(b)
    await site.start(a, update=True)
    await trio.sleep(10)
    assert not a.has_exited, "the last voter may need its vote"
    await site.start(b)
    await site.until(lambda: a.has_exited, 20)
    assert "removed from the cluster" in str(a.error)


@on_deployment
async def test_removed_member_that_keeps_running_is_superseded_by_its_last_leader(site: Deployment) -> None:
    nodes = await site.found("ab")
    await trio.sleep(6)  # until the cluster counts as healthy
    leader = site.leader()
    (removed,) = (node for node in nodes if node is not leader)
    site.world._cluster.allow_removal(removed.host)
    async with site.connect(leader) as db, trio.open_nursery() as nursery:
        nursery.start_soon(db.remove_member, removed.member.member_id)
        await site.raft_node(removed).removal.noticed.wait()
        nursery.cancel_scope.cancel()
    with site.world.inflict("isolate", removed.host):  # it misses the confirmation
        await trio.sleep(3)
        await site.recover(leader)
    assert removed.is_running
    await site.start(leader)
    await site.until(lambda: removed.has_exited, 20)
    assert "recovered or restored without it" in str(removed.error)
