"""An operator follows each remedy that a message gives. The cluster recovers, and loses no write by it.

If two incarnations have accepted writes, one has to be given up, and the message must warn about that.
"""

from __future__ import annotations

import re

import pytest
import trio

from tests.support.net.deployment import Deployment, Node, simulated


def quoted_command(site: Deployment, node: Node) -> str:
    """Return the last ``tercetctl`` command in a node's messages."""
    return re.findall("'(tercetctl [^']*)'", site.messages(node))[-1]


async def run_command(site: Deployment, command: str, through: Node) -> None:
    await site.world.host("operator", env={"ETCDCTL_ENDPOINTS": f"{through.host}:2379"}).run(command)


async def start_empty(site: Deployment, *nodes: Node) -> None:
    await site.wipe(*nodes)
    await site.start(*nodes, update=True)


@simulated
async def test_node_at_another_address_runs_after_the_update(site: Deployment) -> None:
    a, _, c = await site.found("abc")
    moved = await site.move(c)
    await site.start(moved)
    await site.expect(moved, "tercetctl member update")
    await run_command(site, quoted_command(site, moved), through=a)
    await site.converge_without_loss()


@simulated
async def test_nodes_at_other_addresses_run_after_the_recovery_of_the_newest(site: Deployment) -> None:
    nodes = await site.found("abc")
    await site.stop(nodes[0])
    await site.next_write()
    await site.stop(*nodes)
    nodes = [await site.move(node) for node in nodes]
    await site.start(*nodes, update=True)
    await site.expect(nodes[0], "run 'tercetutl recover' on the newest data")
    await site.stop(*nodes)
    *others, newest = sorted(nodes, key=lambda node: node.member.state.log.last_index)
    await site.recover(newest)
    await site.start(newest)
    await start_empty(site, *others)
    await site.converge_without_loss()


@pytest.mark.parametrize("remedy", ["move this node's data aside", "stop them all", "drop them from peers"])
@simulated
async def test_restored_node_alongside_a_cluster(site: Deployment, remedy: str) -> None:
    a, b, c = await site.found("abc")
    saved_count = len(site.writes)
    await site.restore(a, await site.back_up(site.leader()))
    await site.start(a)
    await site.expect(a, remedy)
    await site.next_write()
    if remedy == "move this node's data aside":
        await start_empty(site, a)
    else:
        assert "may have acknowledged writes that the other lacks" in site.messages(a)
        await site.stop(b, c)
        del site.writes[saved_count:]
        if remedy == "stop them all":
            await start_empty(site, b, c)
        else:
            site.nodes = {"a": a}
            await site.start(a, update=True)
    await site.converge_without_loss()


@pytest.mark.parametrize("remedy", ["To join as a new member, move", "stop the successor"])
@simulated
async def test_superseded_members(site: Deployment, remedy: str) -> None:
    await site.found("abc")
    successor = site.leader()
    others = [node for node in site.nodes.values() if node is not successor]
    await site.stop(*others)
    await site.recover(successor)
    shared_count = len(site.writes)
    await site.start(successor)
    await site.next_write()
    await site.start(*others)
    for node in others:
        await site.expect(node, remedy)
    if remedy == "stop the successor":
        assert "each incarnation may have acknowledged writes" in site.messages(others[0])
        await start_empty(site, successor)
        del site.writes[shared_count:]
        variable, value = re.findall(r"once with (\w+)=([\w-]+)", str(others[0].error))[0]
        site.world._sim.environment[variable] = value
        await site.start(*others)
        await site.next_write()
        del site.world._sim.environment[variable]
        await site.start(*others)
    else:
        await start_empty(site, *others)
    await site.converge_without_loss()


@pytest.mark.parametrize("count", [2, 3])
@simulated
async def test_nodes_without_their_volumes_run_once_those_are_back(site: Deployment, count: int) -> None:
    nodes = await site.found("abc")
    volumes = {}
    for node in nodes[:count]:
        volumes[node] = await site.move_aside(node)
        await site.start(node)
        await trio.sleep(1)
    for node in volumes:
        await site.expect(node, "first check the path and its volume", 20)
    for node, volume in volumes.items():
        await site.put_back(node, volume)
        await site.start(node)
    await site.converge_without_loss()


@simulated
async def test_empty_majority_joins_after_the_recovery(site: Deployment) -> None:
    nodes = await site.found("abc")
    survivor = site.leader()
    await start_empty(site, *[node for node in nodes if node is not survivor])
    await site.expect(survivor, "tercetutl recover", 20)
    await site.recover(survivor)
    await site.start(survivor)
    await site.converge_without_loss()


@simulated
async def test_blocked_replacement_continues_once_the_joining_node_stops(site: Deployment) -> None:
    nodes = await site.found("abc")
    lost, firewalled = (node for node in nodes if node is not site.leader())
    (d,) = site.add("d")
    with site.world.cut(d.host, firewalled.host):
        await site.start(d)
        await site.until(lambda: d.member)
        await start_empty(site, lost)
        await site.expect(lost, "stop d until this node has joined")
        await trio.sleep(10)
        assert lost.member is None
        await site.stop(d)
        await site.until(lambda: lost.db)
    await site.start(d)
    await site.converge_without_loss()


@simulated
async def test_node_joins_once_its_token_is_corrected(site: Deployment) -> None:
    _, _, c = await site.found("abc")
    c.flags = {"initial_cluster_token": "typo"}
    await start_empty(site, c)
    await site.expect(c, "correct the address or the token")
    c.flags = {}
    await site.start(c)
    await site.converge_without_loss()


@pytest.mark.parametrize("remedy", ["use its name", "tercetctl member remove"])
@simulated
async def test_node_at_the_address_of_a_member_with_another_name(site: Deployment, remedy: str) -> None:
    a, _, c = await site.found("abc")

    async def rename(name: str) -> None:
        site.nodes[name] = site.nodes.pop(c.name)
        c.name = name
        await start_empty(site, c)

    await rename("d")
    await site.expect(c, remedy, 20)
    if remedy == "use its name":
        await rename("c")
    else:
        await run_command(site, quoted_command(site, c), through=a)
    await site.converge_without_loss()


@pytest.mark.parametrize("remedy", ["start c", "tercetctl member remove"])
@simulated
async def test_member_that_the_others_need_leaves_afterward(site: Deployment, remedy: str) -> None:
    a, b, c = await site.found("abc")
    await site.stop(c)
    await trio.sleep(3)
    a.leaves.set()
    await site.expect(a, remedy, 20)
    command = quoted_command(site, a)
    await site.start(a)
    await trio.sleep(8)  # a removal needs connections that have lasted
    if remedy == "start c":
        await site.start(c)
    else:
        await run_command(site, command, through=b)
        del site.nodes["c"]
    a.leaves.set()
    del site.nodes["a"]
    await site.converge_without_loss()


@simulated
async def test_empty_node_between_two_clusters_joins_once_one_stops(site: Deployment) -> None:
    (a,) = await site.found("a")
    other = site.new_host("b")
    other.peers = {"b": other.host}
    site.strays.append(other)
    (c,) = site.add("c")
    c.peers |= other.peers
    await site.start(a, update=True)
    await site.start(other)
    await site.until(lambda: a.db and other.db)
    await site.start(c)
    await site.expect(c, "stop one")
    await site.stop(other)
    await site.converge_without_loss()


@simulated
async def test_only_copy_of_a_write_is_recovered_after_another_disk_was_rolled_back(site: Deployment) -> None:
    nodes = await site.found("abc")
    site.detach_checkers()  # a rollback breaks the assumptions of Raft
    keeper = site.leader()
    rolled_back, lagging = (node for node in nodes if node is not keeper)
    image = await site.move_aside(rolled_back)
    await site.put_back(rolled_back, image)
    await site.start(rolled_back)
    await site.stop(lagging)
    await site.next_write()
    await site.next_write()
    await site.put_back(rolled_back, image)
    await trio.sleep(5)
    kept_count = len(site.writes)
    with site.world.pause(keeper.host):
        await site.start(rolled_back, lagging)
        await site.next_write()
    await site.expect(
        keeper, "lose the others' later writes, stop all members, run 'tercetutl recover' on it", 20
    )
    await site.stop(*nodes)
    del site.writes[kept_count:]
    await site.recover(keeper)
    await site.start(keeper)
    await start_empty(site, rolled_back, lagging)
    await site.converge_without_loss()


@simulated
async def test_volume_of_an_earlier_cluster_is_moved_aside(site: Deployment) -> None:
    a, b, c = await site.found("abc")
    volume = await site.move_aside(a)
    await start_empty(site, a, b, c)
    site.writes.clear()
    await site.converge()
    await site.put_back(a, volume)
    await site.start(a)
    await site.expect(a, "move the data of the obsolete one aside")
    await start_empty(site, a)
    await site.converge_without_loss()


@simulated
async def test_outdated_list_is_corrected_instead_of_the_membership(site: Deployment) -> None:
    a, _, c = await site.found("abc")
    await site.stop(c)
    site.nodes["c"] = site.new_host("c")
    await site.start(site.nodes["c"])
    await site.expect(a, "Correct the settings. Only if c runs at http://c1:2380", 20)
    await site.start(a, update=True)
    await site.converge_without_loss()


@simulated
async def test_majority_at_other_addresses_runs_again_at_the_stored_ones(site: Deployment) -> None:
    _, b, c = await site.found("abc")
    moved = [await site.copy(node) for node in (b, c)]
    await site.start(*moved)
    await site.expect(moved[0], "correct peers or")
    await site.start(c)
    await site.next_write()
    await site.expect(moved[0], "tercetctl member update")
    await run_command(site, quoted_command(site, moved[0]), through=c)
    site.nodes["b"] = moved[0]
    await site.converge_without_loss()
