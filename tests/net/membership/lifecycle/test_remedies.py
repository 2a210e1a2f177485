"""An operator follows each remedy that a message gives. The cluster recovers, and loses no write by it.

If two incarnations have accepted writes, one has to be given up, and the message must warn about that.
"""

from __future__ import annotations

import os
import re
from contextlib import nullcontext

import pytest
import trio

from tests.support.net.deployment import Deployment, Node, simulated
from tests.support.plugins.tiers import nightly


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
            assert f"Only if nodes are gone for good, {remedy}" in site.messages(a)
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


@pytest.mark.parametrize("count", [2, nightly(3)])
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


@pytest.mark.parametrize("remedy", ["stop one cluster", "list only one in peers"])
@simulated
async def test_empty_node_between_two_clusters(site: Deployment, remedy: str) -> None:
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
    await site.expect(c, remedy)
    if remedy == "stop one cluster":
        await site.stop(other)
    else:
        await site.start(c, update=True)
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


async def move_all(site: Deployment) -> tuple[list[Node], list[Node]]:
    """Return three stopped nodes, and their waiting copies at new addresses. The first one lacks a write."""
    originals = await site.found("abc")
    await site.stop(originals[0])
    await site.next_write()
    await site.next_write()  # the first one may have been in flight
    await site.stop(*originals)
    moved = [await site.move(node) for node in originals]
    await site.start(*moved, update=True)
    await site.expect(moved[0], "loses no write")
    return originals, moved


def named_survivor(site: Deployment, node: Node) -> Node:
    return site.nodes[re.findall(r"which is that of (\w+)", site.messages(node))[-1]]


async def move_back(site: Deployment, originals: list[Node]) -> None:
    """Start the present data of these nodes at their old addresses, with their old lists."""
    for original in originals:
        await site.put_back(original, await site.move_aside(site.nodes[original.name]))
        site.nodes[original.name] = original
    await site.start(*originals)


@simulated
async def test_rollback_of_peers_before_a_recovery_loses_nothing(site: Deployment) -> None:
    originals, moved = await move_all(site)
    assert "Unless a node was recovered or restored meanwhile, correct peers" in site.messages(moved[0])
    await move_back(site, originals)
    await site.converge_without_loss()


@pytest.mark.parametrize("remedy", ["To join as a new member, move", "stop the successor"])
@simulated
async def test_waiting_nodes_stay_superseded_after_a_rollback_of_peers(site: Deployment, remedy: str) -> None:
    originals, moved = await move_all(site)
    successor = named_survivor(site, moved[0])
    shared_count = len(site.writes)
    await site.recover(successor)
    await site.start(successor)
    for node in moved:
        if node is not successor:
            await site.expect(node, "recovered or restored without it")
    others = [node for node in originals if node.name != successor.name]
    await move_back(site, others)
    await site.until(lambda: all(remedy in str(node.error) for node in others), 5)
    if remedy == "stop the successor":
        await start_empty(site, successor)
        del site.writes[shared_count:]
        site.world._sim.environment["TERCET_DISABLE_SAFEGUARDS"] = "stored-successor"
        await site.start(*others, successor, update=True)
    else:
        await start_empty(site, *others)
    await site.converge_without_loss()


@simulated
async def test_waiting_node_stays_removed_after_a_rollback_of_peers(site: Deployment) -> None:
    a, _, c = await site.found("abc")
    await trio.sleep(8)  # a removal needs connections that have lasted
    moved = await site.move(c)
    await run_command(site, f"tercetctl member remove {c.member.member_id:x}", through=a)
    await site.start(moved)
    await site.expect(moved, "removed from the cluster")
    with site.world.cut(c.host):
        await move_back(site, [c])
        await site.expect(c, "aside and restart", 5)
    await start_empty(site, c)
    await site.converge_without_loss()


@simulated
async def test_force_flag_at_a_new_address_defers_to_a_newer_survivor(site: Deployment) -> None:
    _, (stale, *others) = await move_all(site)
    stale.flags = {"force_new_cluster": True}
    await site.start(stale)
    await site.until(lambda: stale.error, 15)
    newest = site.nodes[re.findall(r"Stop (\w+), and recover it", str(stale.error))[0]]
    # A service manager repeats the start while no newer survivor responds.
    await site.stop(*others)
    await site.start(stale)
    await site.until(lambda: "remove the flag" in str(stale.error), 15)
    stale.flags = {}
    await site.recover(newest)
    await site.start(stale, *others)
    for node in (stale, *others):
        if node is not newest:
            await site.expect(node, "To join as a new member, move")
            await start_empty(site, node)
    await site.converge_without_loss()


@simulated
async def test_stale_survivor_is_forced_with_the_override_in_its_error(site: Deployment) -> None:
    _, (stale, *others) = await move_all(site)
    stale.flags = {"force_new_cluster": True}
    await site.start(stale)
    await site.until(lambda: stale.error, 15)
    variable, value = re.findall(r"lose the newer writes, start once with (\w+)=([\w,-]+)", str(stale.error))[
        0
    ]
    site.world._sim.environment[variable] = value
    await site.start(stale)
    await site.until(lambda: stale.db and all(node.error for node in others), 15)
    await start_empty(site, *others)
    await site.converge()


@simulated
async def test_waiting_copy_becomes_a_separate_cluster(site: Deployment) -> None:
    a, _, _ = await site.found("abc")
    copy = await site.copy(a)
    site.strays.append(copy)
    await site.start(a, copy)
    await site.expect(copy, "list only copies in its peers, and run 'tercetutl recover --skip-peer-check'")
    await site.stop(copy)
    copy.peers = {"a": copy.host}
    await site.world.host(copy.host).run("tercetutl recover --skip-peer-check /data/state")
    await site.start(copy)
    await site.until(lambda: copy.db)
    await site.converge_without_loss()


@pytest.mark.parametrize(
    "remedy", ["Correct --wal-dir", "aside to replace this member", "restore a snapshot"]
)
@simulated
async def test_node_without_its_wal(site: Deployment, remedy: str) -> None:
    async def move_wal() -> None:
        os.rename("state/member/wal", "wal")

    a, *_ = await site.found("a" if remedy == "restore a snapshot" else "abc")
    saved_count = len(site.writes)
    backup = await site.back_up(a)
    await site.stop(a)
    await site.world.host(a.host).run(move_wal)
    await site.start(a)
    await site.expect(a, remedy)
    if remedy == "Correct --wal-dir":
        a.flags = {"wal_dir": "wal"}
    elif remedy == "restore a snapshot":
        del site.writes[saved_count:]
        await site.restore(a, backup)
    elif remedy == "aside to replace this member":
        await site.wipe(a)
    await site.start(a)
    await site.converge_without_loss()


@simulated
async def test_data_runs_again_under_its_own_name(site: Deployment) -> None:
    (a,) = await site.found("a")
    a.name = "b"
    a.peers = {"b": a.host}
    await site.start(a)
    await site.expect(a, "correct the name")
    a.name = "a"
    await site.start(a, update=True)
    await site.converge_without_loss()


@pytest.mark.parametrize("remedy", ["start it without data", "drop it from peers"])
@simulated
async def test_listed_node_that_is_no_member(site: Deployment, remedy: str) -> None:
    (a,) = await site.found("a")
    (b,) = site.add("b")
    await site.start(a, update=True)
    await site.expect(a, remedy, 20)
    if remedy == "drop it from peers":
        del site.nodes["b"]
        await site.start(a, update=True)
    else:
        await site.start(b)
    await site.converge_without_loss()


@pytest.mark.parametrize("remedy", ["do that", "tercetctl member remove"])
@simulated
async def test_join_that_a_voter_with_etcd_flags_blocks(site: Deployment, remedy: str) -> None:
    a, _, c = await site.found("abc")
    c.peers = None
    c.flags = {"initial_cluster": f"c={c.url}", "listen_peer_urls": "http://0.0.0.0:2380"}
    await site.start(c)
    await trio.sleep(8)  # a removal needs connections that have lasted
    (d,) = site.add("d")
    await site.start(d)
    await site.expect(d, remedy)
    if remedy == "do that":
        c.flags = {}
        await site.start(c, update=True)
    else:
        site.world._cluster.allow_removal(c.host)
        await run_command(site, quoted_command(site, d), through=a)
        del site.nodes["c"]
    await site.converge_without_loss()


@pytest.mark.parametrize("remedy", ["restore its secret", "Only if the other nodes also run without TLS"])
@simulated
async def test_node_that_has_lost_its_tls_settings(site: Deployment, remedy: str) -> None:
    a, b, c = site.add("abc")
    for node in (a, b, c):
        node.flags = {"peer_auto_tls": True}
    await site.start(a, b, c)
    await site.until(lambda: a.db and b.db and c.db)
    c.flags = {}
    await site.start(c)
    await site.expect(c, remedy, 20)
    if remedy == "restore its secret":
        c.flags = a.flags
        await site.start(c)
        await site.until(lambda: site.is_serving(c))
        await site.check_writes(c)
        return
    a.flags = b.flags = {}
    await site.start(a, b)
    await trio.sleep(6)  # a node logs nothing in its first 4 s
    newest = named_survivor(site, a)
    await site.recover(newest)
    await site.start(newest)
    await start_empty(site, *[node for node in (a, b, c) if node is not newest])
    await site.converge_without_loss()


@pytest.mark.parametrize("starts_cut_off", [False, True])
@simulated
async def test_old_copy_of_a_moved_member_never_votes_again(site: Deployment, starts_cut_off: bool) -> None:
    a, _, c = await site.found("abc")
    moved = await site.move(c)
    await run_command(site, f"tercetctl member update {c.member.member_id:x} --peer-urls={moved.url}", a)
    await site.start(moved)
    await site.converge()
    site.detach_checkers()  # they expect one process for each ID
    with site.world.cut(c.host) if starts_cut_off else nullcontext():
        await site.start(c)
        await trio.sleep(3)
    await site.expect(c, "this data belongs at http://c2:2380")
    with site.world.cut(c.host):
        for _ in range(2):
            await site.start(c)
            await trio.sleep(5)
            assert not c.is_running
    await site.expect(c, "If c has run there, stop this old copy for good")
    await site.stop(c)
    await site.converge_without_loss()


@pytest.mark.parametrize("remedy", ["start this data there", "undo the update", "start once with"])
@simulated
async def test_node_that_stays_at_its_address_after_an_update(site: Deployment, remedy: str) -> None:
    a, b, c = await site.found("abc")
    await site.stop(c)
    await site.next_write()
    await run_command(site, f"tercetctl member update {c.member.member_id:x} --peer-urls=http://c2:2380", a)
    await site.start(c)
    await site.expect(c, remedy)
    if remedy == "start this data there":
        c = await site.move(c)
        await site.start(c)
    elif remedy == "undo the update":
        await run_command(site, quoted_command(site, c), through=a)
    else:
        await site.stop(c)
        await run_command(site, quoted_command(site, c), through=a)
        await site.stop(b)
        await trio.sleep(5)
        variable, value = re.findall(r"once with (\w+)=([\w-]+)", site.messages(c))[0]
        site.world._sim.environment[variable] = value
        await site.start(c)
        await site.next_write()
        del site.world._sim.environment[variable]
        await site.start(b)
    await site.converge_without_loss()
    with site.world.cut(c.host):  # the diagnosis has ended
        await site.start(c)
        await site.until(lambda: c.is_running, 5)


@pytest.mark.parametrize("remedy", ["replace", "remove"])
@simulated
async def test_join_that_the_short_list_of_a_lost_voter_blocks(site: Deployment, remedy: str) -> None:
    a, b, c = await site.found("abc")
    del c.peers["b"]
    await site.start(c)
    await site.converge()
    lost_id = c.member.member_id
    await site.wipe(c)
    (d,) = site.add("d")
    await site.start(a, b, d, update=True)
    await site.expect(d, "on c, and restart; replace or remove a voter that cannot return", 30)
    if remedy == "replace":
        site.nodes["c"] = site.new_host("c")
        await site.start(site.nodes["c"])
    else:
        await trio.sleep(8)  # a removal needs connections that have lasted
        await run_command(site, f"tercetctl member remove {lost_id:x}", through=a)
        del site.nodes["c"]
    await site.converge_without_loss()


async def use_etcd_flags(site: Deployment, node: Node, listed: list[Node], state: str = "existing") -> None:
    """Start or restart a node with ``--initial-cluster`` instead of ``peers``."""
    node.peers = None
    node.flags = {
        "initial_cluster": ",".join(f"{other.name}={other.url}" for other in listed),
        "initial_cluster_state": state,
        "initial_advertise_peer_urls": node.url,
        "listen_peer_urls": "http://0.0.0.0:2380",
        "listen_client_urls": "http://0.0.0.0:2379",
        "advertise_client_urls": f"http://{node.host}:2379",
    }
    await site.start(node)


@pytest.mark.parametrize(
    "remedy",
    [
        "etcdctl member add",
        "remove it from the list",
        "etcdctl member update",
        "List all members",
    ],
)
@simulated
async def test_etcd_flags_that_contradict_the_membership(site: Deployment, remedy: str) -> None:
    a, b, c = await site.found("abc")
    if remedy == "List all members":
        await use_etcd_flags(site, a, [a], state="new")
    elif remedy == "etcdctl member update":
        a = await site.move(a)
        await use_etcd_flags(site, a, [a, b, c])
    else:
        d = site.new_host("d")
        await use_etcd_flags(site, a, [a, b, c, d])
    await site.expect(a, remedy, 20)
    if remedy.startswith("etcdctl"):
        await trio.sleep(8)  # an addition needs connections that have lasted
        arguments = re.findall("'etcdctl ([^']*)'", site.messages(a))[-1]
        await run_command(site, f"tercetctl {arguments}", through=b)
    if remedy == "etcdctl member add":
        site.nodes["d"] = d
        await use_etcd_flags(site, d, [a, b, c, d])
        await site.converge()
    await use_etcd_flags(site, a, list(site.nodes.values()))
    await site.converge_without_loss()
    assert remedy not in site.messages(a, since=a.started_at)
