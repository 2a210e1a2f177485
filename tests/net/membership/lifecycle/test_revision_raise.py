"""A restore or a recovery of a node lowers no fencing token, and ends the subscriptions of its clients."""

from __future__ import annotations

import os
from dataclasses import dataclass
from functools import partial
from typing import Any

import pytest
import trio

import tercet
from tercet.core.apply_version import BASELINE, RAISED_REVISION
from tercet.core.command import Command
from tercet.core.revision_raise import ROUNDED_MIN, TARGET_MAX, TICKS
from tercet.jepsen_like.mutations.mutation import replaced
from tercet.net.membership import starting
from tercet.net.startup.recovery import RecoveredState
from tercet.net.startup.revision_raise import append_raise
from tercet.sim.cluster import Cluster
from tercet.sim.world.world import SimWorld

from tests.support.net.deployment import Deployment, Node, on_deployment, simulated
from tests.support.net.earlier_build import supporting_up_to
from tests.support.net.startup.disasters import in_unchecked_cluster, put, reboot
from tests.support.plugins.tiers import costly, costly_except

HOUR_NS = 3600 * 10**9
YEAR_NS = 365 * 86_400 * 10**9


@dataclass
class Booked:
    guest: str


class Hotel(tercet.StateMachine):
    events = (Booked,)

    @tercet.command
    def book(self, guest: str) -> None:
        self.emit(Booked(guest))


async def start(site: Deployment, node: Node) -> None:
    await site.start(node)
    await site.until(lambda: node.db)


async def found_alone(site: Deployment, **flags: object) -> Node:
    (node,) = site.add("a")
    node.flags = {"machines": [Hotel], **flags}
    await start(site, node)
    site.detach_checkers()
    return node


def drop_peers(node: Node) -> None:
    node.peers = None
    node.flags |= {"listen_peer_urls": "http://0.0.0.0:2380", "initial_advertise_peer_urls": node.url}
    node.flags["listen_client_urls"] = "http://0.0.0.0:2379"
    node.flags["advertise_client_urls"] = f"http://{node.host}:2379"


async def next_token(site: Deployment, node: Node) -> int:
    async with site.connect(node) as db, db.lock("door") as held:
        return held.revision


async def rewind(site: Deployment, node: Node, how: str, backup: bytes) -> None:
    if how == "restore":
        await site.restore(node, backup)
        site.lost_ids.clear()  # a restore derives the member's ID from its address
    elif how == "recover":
        await site.recover(node)
    else:
        node.flags["force_new_cluster"] = True


async def restore_beside_old_data(site: Deployment, node: Node, backup: bytes, aside: str) -> None:
    """Restore as the guide does, which renames the old data directory."""
    await site.stop(node)
    await site.world.host(node.host).run(os.rename, "state", aside)
    await rewind(site, node, "restore", backup)


def raise_count(site: Deployment, node: Node) -> int:
    log = site.raft_node(node).state.log
    entries = log.entries(log.base_index + 1, log.last_index)
    return sum(entry.data[:1] == bytes([Command.RAISE_REVISION]) for entry in entries)


@pytest.mark.parametrize("how", ["restore", "recover", "flag"])
@simulated
async def test_node_raises_its_revision_once_and_others_join_it(site: Deployment, how: str) -> None:
    node, *others = await site.found("abc")
    site.detach_checkers()
    backup = await site.back_up(node)
    await site.wipe(*others)
    await rewind(site, node, how, backup)
    await start(site, node)
    raised = site.raft_node(node).machine.store.compacted
    assert 0 < site.world._sim.host(node.host).clock.wall_ns() / 1e9 - TICKS.time_of(raised) < 60
    assert await next_token(site, node) > raised
    async with site.connect(node) as db:
        with pytest.raises(tercet.Rejected, match="compacted"):
            await db.range(prefix="", revision=raised - 1)
    await start(site, node)
    await site.start(*others)
    await site.converge()
    assert raise_count(site, node) == 1
    assert {site.raft_node(one).machine.store.compacted for one in site.nodes.values()} == {raised}


@pytest.mark.parametrize("has_peers", [True, costly(False)])
@pytest.mark.parametrize("version", costly_except([BASELINE, RAISED_REVISION - 1], [RAISED_REVISION - 1]))
@on_deployment
async def test_tokens_rise_across_two_restores_of_one_file(
    site: Deployment, has_peers: bool, version: int
) -> None:
    (node,) = site.add("a")
    if not has_peers:
        drop_peers(node)
    with supporting_up_to(version):
        await start(site, node)
        site.detach_checkers()
        await trio.sleep(1)
        backup = await site.back_up(node)
    for _ in range(2):
        tokens = [await next_token(site, node) for _ in range(5)]
        await rewind(site, node, "restore", backup)
        await start(site, node)
        assert await next_token(site, node) > max(tokens)


@pytest.mark.parametrize("how", ["restore", "recover"])
@simulated
async def test_power_cut_between_the_raise_and_the_first_request_leads_to_one_raise(
    site: Deployment, how: str
) -> None:
    node = await found_alone(site)
    backup = await site.back_up(node)
    host = site.world._sim.host(node.host)

    async def append_with_power_cut(operations: int, *arguments: Any) -> RecoveredState:
        host.arm("disk", operations)
        return await append_raise(*arguments)

    for operations in range(1, 100):
        token = await next_token(site, node)
        await rewind(site, node, how, backup)
        with replaced(starting, "append_raise", partial(append_with_power_cut, operations)):
            await site.start(node)
            await site.until(lambda: node.db or not site.world._sim.running(node.host))
        has_served = host.is_armed("disk")
        host.disarm()
        await site.stop(node)
        site.world._sim.restart(node.host)
        await start(site, node)
        assert await next_token(site, node) > token
        incarnation = site.raft_node(node).incarnation
        log = site.raft_node(node).state.log
        kinds = [entry.data[:1] for entry in log.entries(incarnation.index, log.last_index)]
        assert kinds.count(bytes([Command.RAISE_REVISION])) == 1
        if has_served:
            break
    assert has_served and operations > 2


@pytest.mark.costly
@on_deployment
async def test_wrong_clock_neither_overflows_nor_lowers_the_revision(site: Deployment) -> None:
    node = await found_alone(site)
    clock = site.world._sim.host(node.host).clock
    await site.recover(node)
    clock.jump(1_000_000 * YEAR_NS)
    await start(site, node)
    token = await next_token(site, node)
    assert TARGET_MAX < token < TARGET_MAX + 100
    await site.recover(node)
    clock.jump(-1_000_050 * YEAR_NS)
    await site.start(node)
    await site.until(lambda: node.error or node.db)
    assert "before 2026" in str(node.error)
    clock.jump(50 * YEAR_NS)
    await start(site, node)
    assert token < await next_token(site, node) < token + 100
    assert "the clock has" in site.messages(node)


@on_deployment
async def test_clock_behind_the_backup_stops_the_restore_and_the_start_until_it_is_corrected(
    site: Deployment,
) -> None:
    node = await found_alone(site)
    clock = site.world._sim.host(node.host).clock
    backup = await site.back_up(node)
    clock.jump(-HOUR_NS)
    with pytest.raises(tercet.ProgramExited, match="3,600 s behind"):
        await rewind(site, node, "restore", backup)
    clock.jump(HOUR_NS)
    await rewind(site, node, "restore", backup)
    clock.jump(-HOUR_NS)
    await site.start(node)
    await site.until(lambda: node.error or node.db)
    assert "correct the clock" in str(node.error)
    clock.jump(HOUR_NS)
    await start(site, node)
    assert await next_token(site, node) > TICKS.revision_at(clock.wall_ns() / 1e9 - 60)


@on_deployment
async def test_bump_restores_a_backup_whose_own_time_is_wrong(site: Deployment) -> None:
    node = await found_alone(site)
    clock = site.world._sim.host(node.host).clock
    clock.jump(YEAR_NS)
    backup = await site.back_up(node)
    clock.jump(-YEAR_NS)
    await site.restore(node, backup, "--bump-revision 1000000000 --mark-compacted")
    site.lost_ids.clear()
    await start(site, node)
    assert await next_token(site, node) > TICKS.revision_at(clock.wall_ns() / 1e9 - 60)


@on_deployment
async def test_client_follows_a_restore_after_one_with_a_fast_clock(site: Deployment) -> None:
    node = await found_alone(site)
    clock = site.world._sim.host(node.host).clock
    async with site.connect(node) as client:
        await client.put("key", "first")
        for error_ns in (HOUR_NS, 0):
            backup = await site.back_up(node)
            token = await next_token(site, node)
            await rewind(site, node, "restore", backup)
            clock.jump(error_ns)
            await start(site, node)
            clock.jump(-error_ns)
            assert await client.get("key") == "first"
            assert await next_token(site, node) > token
    assert await next_token(site, node) < ROUNDED_MIN


@pytest.mark.parametrize(("has_peers", "errors_ns"), [
    (True, (HOUR_NS, 0)), costly(True, (YEAR_NS, 0, 0)), costly(False, (HOUR_NS, 0)),
])  # fmt: skip
@on_deployment
async def test_replaced_data_keeps_clients_and_tokens_across_restores_of_one_file_with_wrong_clocks(
    site: Deployment, has_peers: bool, errors_ns: tuple[int, ...]
) -> None:
    (node,) = site.add("a")
    if not has_peers:
        drop_peers(node)
    await start(site, node)
    site.detach_checkers()
    clock = site.world._sim.host(node.host).clock
    backup = await site.back_up(node)
    async with site.connect(node) as client:
        for number, error_ns in enumerate(errors_ns):
            await client.put("key", "lost")
            token = await next_token(site, node)
            await trio.sleep(1 if has_peers else 40)  # without ``peers``, only the compactor keeps a record
            await restore_beside_old_data(site, node, backup, f"aside-{number}")
            clock.jump(error_ns)
            await start(site, node)
            clock.jump(-error_ns)
            assert await client.get("key") is None
            assert await next_token(site, node) > token
    assert "aside-" in site.messages(node)


@on_deployment
async def test_client_rejects_lower_tokens_if_the_record_of_a_fast_clock_is_lost(site: Deployment) -> None:
    node = await found_alone(site)
    clock = site.world._sim.host(node.host).clock
    backup = await site.back_up(node)
    await rewind(site, node, "restore", backup)
    clock.jump(HOUR_NS)
    await start(site, node)
    clock.jump(-HOUR_NS)
    async with site.connect(node) as client:
        token = await client.put("key", "lost")
        await rewind(site, node, "restore", backup)
        await start(site, node)
        with pytest.raises(tercet.ClusterMismatch, match="lower fencing tokens"):
            await client.get("key")
        await site.restore(node, backup, f"--bump-revision {token} --mark-compacted")  # as the guide advises
        site.lost_ids.clear()
        await start(site, node)
        assert await client.put("key", "again") > token


@pytest.mark.parametrize("names", ["a", costly("ab")])
@on_deployment
async def test_client_follows_restores_of_a_cluster_that_a_fast_clock_has_founded(
    site: Deployment, names: str
) -> None:
    nodes = site.add(names)
    clocks = [site.world._sim.host(node.host).clock for node in nodes]
    for clock in clocks:
        clock.jump(YEAR_NS)
    await site.start(*nodes)
    await site.converge()
    site.detach_checkers()
    for clock in clocks:
        clock.jump(-YEAR_NS)
    backup = await site.back_up(nodes[0])
    flags = "--initial-cluster " + ",".join(f"{node.name}={node.url}" for node in nodes)
    if len(nodes) > 1:
        flags += " --bump-revision 1000 --mark-compacted"
    async with site.connect(nodes[0]) as client:
        for _ in range(2):
            await client.put("key", "lost")
            date = site.raft_node(nodes[0]).incarnation.created_at
            await trio.sleep(1)
            for node in nodes:
                await site.restore(node, backup, flags)
            site.lost_ids.clear()
            await site.start(*nodes)
            assert await client.get("key") is None
            assert site.raft_node(nodes[0]).incarnation.created_at > date


@on_deployment
async def test_replaced_data_dates_a_restore_after_its_founding(site: Deployment) -> None:
    (node,) = site.add("a")
    clock = site.world._sim.host(node.host).clock
    clock.jump(HOUR_NS)
    await start(site, node)
    site.detach_checkers()
    backup = await site.back_up(node)  # the date is not in its future, so it does not record it
    clock.jump(-HOUR_NS)
    async with site.connect(node) as client:
        await client.put("key", "lost")
        await site.stop(node)
        await site.world.host(node.host).run(os.rename, "state", "aside")
        await site.restore(node, backup, "--bump-revision 1000 --mark-compacted")
        site.lost_ids.clear()
        await start(site, node)
        assert await client.get("key") is None


@on_deployment
async def test_right_clock_sets_the_date_and_the_revision_beside_replaced_data(
    site: Deployment,
) -> None:
    node = await found_alone(site)
    clock = site.world._sim.host(node.host).clock
    clock.jump(YEAR_NS)  # the step of ``date_after`` is then longer than this test
    for number in range(2):
        await restore_beside_old_data(site, node, await site.back_up(node), f"aside-{number}")
        await start(site, node)
        raised_at = TICKS.time_of(await next_token(site, node))
        assert max(site.raft_node(node).incarnation.created_at, raised_at) <= clock.wall_ns() / 1e9 + 0.01
    assert not site.messages(node)


@on_deployment
async def test_node_waits_for_a_clock_that_is_seconds_behind_the_backup(site: Deployment) -> None:
    node = await found_alone(site)
    clock = site.world._sim.host(node.host).clock
    saved_at = clock.wall_ns() // 10**9
    backup = await site.back_up(node)
    clock.jump(-8 * 10**9)
    await rewind(site, node, "restore", backup)
    await start(site, node)
    assert saved_at <= TICKS.time_of(await next_token(site, node)) <= clock.wall_ns() / 1e9 + 0.01
    assert "s behind" in site.messages(node)


@on_deployment
async def test_clock_that_is_set_back_during_the_wait_lowers_no_token(site: Deployment) -> None:
    node = await found_alone(site)
    clock = site.world._sim.host(node.host).clock
    saved_at = clock.wall_ns() // 10**9
    backup = await site.back_up(node)
    clock.jump(-8 * 10**9)
    await rewind(site, node, "restore", backup)
    await site.start(node)
    await site.until(lambda: "s behind" in site.messages(node))
    clock.jump(-5 * 10**9)
    await site.until(lambda: node.db)
    assert TICKS.time_of(await next_token(site, node)) >= saved_at


@on_deployment
async def test_time_of_a_restored_backup_does_not_stop_a_later_recovery(site: Deployment) -> None:
    node = await found_alone(site)
    clock = site.world._sim.host(node.host).clock
    clock.jump(HOUR_NS)
    await rewind(site, node, "restore", await site.back_up(node))
    await start(site, node)
    token = await next_token(site, node)
    await trio.sleep(1)  # the backend saves the incarnation
    clock.jump(-HOUR_NS)
    await site.recover(node)
    await start(site, node)
    assert await next_token(site, node) > token


@pytest.mark.parametrize("how", costly_except(["restore", "recover"], ["restore"]))
@pytest.mark.parametrize("unread_count", [costly(0), 2])
@on_deployment
async def test_subscription_ends_when_its_client_follows(
    site: Deployment, how: str, unread_count: int
) -> None:
    node = await found_alone(site)
    backup = await site.back_up(node)
    async with site.connect(node) as client:
        for number in range(1 + unread_count):
            await client.call(Hotel.book, f"old {number}")
        events = client.subscribe(Hotel, Booked, since=0)
        not_started = client.subscribe(Hotel, Booked)
        named = client.subscribe(Hotel, Booked, name="mail")
        assert await anext(events) == (1, Booked("old 0"))
        await rewind(site, node, how, backup)
        await start(site, node)
        async with site.connect(node) as db:
            for number in range(4):
                await db.call(Hotel.book, f"new {number}")
        if unread_count:  # otherwise the subscription's own request moves the client
            await client.get("key")
        for _ in range(2):
            with pytest.raises(tercet.EventsLost, match="restored or recovered") as lost:
                await anext(events)
        assert events.position == 1
        async with not_started, named:
            await client.call(Hotel.book, "last")
            assert (await anext(not_started))[1] == Booked("last")
            assert (await anext(named))[0] == lost.value.first


@on_deployment
async def test_restore_of_several_nodes_needs_a_bump(site: Deployment) -> None:
    nodes = await site.found("ab")
    site.detach_checkers()
    backup = await site.back_up(nodes[0])
    token = await next_token(site, nodes[0])
    cluster = "--initial-cluster " + ",".join(f"{node.name}={node.url}" for node in nodes)
    await site.wipe(*nodes)
    with pytest.raises(tercet.ProgramExited, match="--bump-revision"):
        await site.restore(nodes[0], backup, cluster)

    # With another token, the command cannot know that nodes will use the data.
    await site.restore(nodes[0], backup, f"{cluster} --initial-cluster-token new")
    for _ in range(2):
        await site.start(nodes[0])
        await site.until(lambda: nodes[0].error)
        assert "--bump-revision 1000000000 --mark-compacted" in str(nodes[0].error)

    for node in nodes:
        await site.restore(node, backup, f"{cluster} --bump-revision 1000000000 --mark-compacted")
    await site.start(*nodes)
    assert await next_token(site, nodes[0]) > token
    await site.world.host(nodes[0].host).run(os.remove, "state/member/snap/db.etcd")
    await start(site, nodes[0])


@pytest.mark.costly
def test_recovered_member_with_etcds_flags_keeps_its_revision() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await put(cluster, "n1", b"value")
        cluster.reconfigure("n1", force_new_cluster=True)
        await reboot(sim, "n1")
        machine = cluster.replicas["n1"].machine
        assert machine.incarnation.ancestors and machine.revision == 2

    in_unchecked_cluster(test, members=1)
