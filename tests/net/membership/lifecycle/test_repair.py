"""Each rule of a repair (``core.repair``), on simulated hosts. ``test_removal_guards`` has quick tables."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest
import trio

import tercet
from tercet.core import rpc_errors
from tercet.core.apply_version import REMOVAL_REASONS
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.jepsen_like.mutations.mutation import replaced
from tercet.net.membership.lifecycle.running import Lifecycle
from tercet.net.startup.recovery import SKIPPED_DAMAGE
from tercet.sim.faults.operator import call_unary

from tests.support.net.damage import KEPT_COPY, backend_of, damage, disk_of
from tests.support.net.deployment import Deployment, Node, simulated
from tests.support.net.earlier_build import supporting_up_to
from tests.support.plugins.tiers import nightly

SCRUB = {"corrupt_check_time": "5s"}


async def found(site: Deployment, names: str = "abc", **flags: object) -> list[Node]:
    """Found a cluster with some applied writes. Return its leader, and then the followers."""
    nodes = site.add(names)
    for node in nodes:
        node.flags = dict(flags)
    await site.start(*nodes)
    await site.converge()
    await trio.sleep(8)
    return sorted(nodes, key=lambda node: node is not site.leader())


def ids_of(site: Deployment, node: Node) -> set[int]:
    return {member.id for member in site.members(node)}


def is_moved(site: Deployment, node: Node) -> bool:
    return disk_of(site, node).is_directory(KEPT_COPY)


async def restart_damaged(site: Deployment, node: Node, part: str = "last record") -> None:
    await site.stop(node)
    damage(site, node, part)
    await site.start(node)


async def repair_under_service_manager(site: Deployment, *nodes: Node) -> int:
    """Restart nodes that exit until all are replaced. Return the lowest number of voters meanwhile."""
    voter_counts = []
    with trio.fail_after(200):
        while not (all(is_moved(site, node) for node in nodes) and site.has_converged()):
            await site.start(*(node for node in nodes if node.has_exited))
            await trio.sleep(0.1)
            running = [node for node in site.nodes.values() if node.db is not None and node.is_running]
            voter_counts += [len(node.member.state.configuration.voters) for node in running]
    await site.converge_without_loss()
    return min(voter_counts)


@simulated
async def test_members_skip_damage_in_applied_records_after_a_power_cut(site: Deployment) -> None:
    nodes = await found(site)
    member_ids = ids_of(site, nodes[0])
    for _ in range(2):  # the second start meets the same damage, and more
        await site.stop(*nodes)
        for node in nodes:
            damage(site, node, "old record")
        await site.start(*nodes)
        await site.converge_without_loss()
        await trio.sleep(8)
    assert ids_of(site, nodes[0]) == member_ids
    for node in nodes:
        assert SKIPPED_DAMAGE in [message for _, _, message, _ in site.world._sim.host(node.host).lines]


@simulated
async def test_member_does_not_skip_entries_that_its_backend_lacks(site: Deployment) -> None:
    (node,) = await found(site, "a")
    await site.stop(node)
    damage(site, node, "old record")
    await site.world.host(node.host).run(os.remove, "state/member/backend")
    await site.start(node)
    await site.until(lambda: node.has_exited)
    assert "WAL segment" in str(node.error)


@pytest.mark.parametrize("part", ["last record", "row"])
@simulated
async def test_start_replaces_a_damaged_member_and_keeps_its_data(site: Deployment, part: str) -> None:
    _, node, _ = await found(site)
    backend = backend_of(site, node)
    await restart_damaged(site, node, part)
    await site.converge_without_loss()
    assert backend_of(site, node, KEPT_COPY) is backend
    integrity = site.raft_node(node).integrity
    assert integrity.kept_copy == "state/member.damaged"

    await restart_damaged(site, node, part)
    await site.expect(node, "it was damaged before")
    await site.world.host(node.host).run(os.rename, "state/member.damaged", "evidence")
    await site.start(node)
    await site.converge_without_loss()

    await site.world.host(node.host).run(os.rename, "state/member.damaged", "more evidence")
    await site.until(lambda: not site.raft_node(node).integrity.kept_copy, 11)


@simulated
async def test_corruption_other_than_wrong_bytes_waits_for_a_person(site: Deployment) -> None:
    leader, node, _ = await found(site)
    await site.stop(node)
    await site.world.host(node.host).run(Path("state/member/start-count").write_text, "many")
    await site.start(node)
    await site.until(lambda: node.has_exited, 2)
    assert node.member.member_id in ids_of(site, leader) and not is_moved(site, node)


@simulated
async def test_data_stays_in_place_without_a_quorum_and_starts_after_a_misread(site: Deployment) -> None:
    leader, node, other = await found(site)
    member_ids = ids_of(site, leader)
    await site.stop(leader, node)
    disk_of(site, node).fails_verification = True
    await site.start(node)
    await site.expect(node, "the others have no leader")
    await site.until(lambda: node.has_exited, 31)
    disk_of(site, node).fails_verification = False
    await site.start(node)
    await site.next_write()
    assert ids_of(site, other) == member_ids


@simulated
async def test_second_process_does_not_move_the_data_of_a_running_member(site: Deployment) -> None:
    _, node, _ = await found(site, corrupt_check_time="0s")
    damage(site, node, "row")
    await site.world.host(node.host).run(_start_second_process, node)
    assert node.is_running and not is_moved(site, node)


async def _start_second_process(node: Node) -> None:
    with trio.move_on_after(20):
        async with tercet.member(node.name, peers=node.peers, data_dir="state"):
            pytest.fail("two processes use one directory")


@simulated
async def test_running_member_keeps_its_vote_while_another_voter_stores_nothing(site: Deployment) -> None:
    leader, node, other = await found(site, **SCRUB)
    with site.world.inflict("slow-disk", other.host, amount=50_000):
        damage(site, node, "row")
        await site.expect(node, "no quorum of the other voters", 30)
        await site.next_write()
        assert node.member.member_id in ids_of(site, leader)
    await repair_under_service_manager(site, node)


@simulated
async def test_empty_node_replaces_no_member_while_another_voter_stores_nothing(site: Deployment) -> None:
    leader, absent, slow = await found(site)
    site.strays.append(namesake := site.new_host(absent.name))
    with site.world.cut(absent.host):
        await trio.sleep(12)
        site.world.inflict("slow-disk", slow.host, amount=1_000_000)
        await site.start(namesake)
        await trio.sleep(4)
    await trio.sleep(10)
    await site.next_write()
    assert absent.member.member_id in ids_of(site, leader)


@simulated
async def test_member_is_replaced_during_a_corrupt_alarm(site: Deployment) -> None:
    leader, node, _ = await found(site)
    site.detach_checkers()  # they take the alarm for a divergence
    request = rpc.AlarmRequest(action="ACTIVATE", memberID=node.member.member_id, alarm=rpc.CORRUPT)
    async with site.world._cluster.client("test", (f"http://{leader.host}:2379",)) as client:
        await call_unary(client, "Maintenance/Alarm", request)
    await site.wipe(node)
    await site.start(node)
    await site.converge_without_loss()


@pytest.mark.parametrize(
    ("situation", "reason"),
    [("recovered", "has not served as a voter"), ("removed", "was removed"), ("upgraded", "never loaded")],
)
@simulated
async def test_start_does_not_guess(site: Deployment, situation: str, reason: str) -> None:
    leader, node, _ = await found(site)
    await site.stop(node)
    host = site.world.host(node.host)
    if situation == "recovered":
        await host.run("tercetutl recover --skip-peer-check /data/state")
    elif situation == "removed":
        site.world._cluster.allow_removal(node.host)
        async with site.connect(leader) as db:
            await db.remove_member(node.member.member_id)
    else:
        await host.run(Path("state/member/format").write_text, "6\nanother build\n")
    await restart_damaged(site, node, "row")
    await site.expect(node, reason)
    await site.until(lambda: node.has_exited)
    assert not is_moved(site, node)
    assert reason in str(node.error)


@simulated
async def test_advice_for_one_of_two_voters_begins_with_a_recovery(site: Deployment) -> None:
    leader, node = await found(site, "ab")
    await restart_damaged(site, node, "last record")
    await site.until(lambda: node.has_exited)
    assert f"{leader.name} has all the data but no quorum" in str(node.error)

    await site.stop(leader)
    await site.world.host(leader.host).run("tercetutl recover /data/state")
    await site.start(leader)
    await site.world.host(node.host).run(os.rename, "state/member", "state/member.damaged")
    await site.start(node)
    await site.converge_without_loss()


@simulated
async def test_copy_of_a_node_that_has_requested_its_removal_does_not_take_its_place(
    site: Deployment,
) -> None:
    leader, node, _ = await found(site, **SCRUB)
    damage(site, node, "row")
    await site.until(lambda: node.has_exited)
    site.strays.append(copy := await site.copy(node))
    await site.start(copy)
    await site.until(lambda: copy.has_exited)
    assert not is_moved(site, copy) and len(site.members(leader)) == 2


@simulated
async def test_start_forgets_the_voter_of_data_that_an_older_build_has_recovered(site: Deployment) -> None:
    _, node, _ = await found(site)
    host = site.world.host(node.host)
    voter = Path("state/member/voter")
    await site.stop(*site.nodes.values())
    content = await host.run(voter.read_bytes)
    await site.recover(node)
    await host.run(voter.write_bytes, content)
    await site.start(node)
    await site.until(lambda: node.member.start_count > 1)
    assert not await host.run(voter.exists) or await host.run(voter.read_bytes) != content


@simulated
async def test_faulty_check_on_all_members_removes_none(site: Deployment) -> None:
    leader, *followers = await found(site, corrupt_check_time="0s")
    followers[0].flags = SCRUB  # so the leader learns of its own damage only by the request
    await site.start(followers[0])
    await site.converge()
    member_ids = ids_of(site, leader)
    for node in site.nodes.values():
        disk_of(site, node).fails_verification = True
    await trio.sleep(60)
    assert all(site.raft_node(node).integrity.damage for node in site.nodes.values())
    assert ids_of(site, leader) == member_ids
    await site.converge_without_loss()


@simulated
async def test_damaged_members_give_up_their_votes_one_at_a_time(site: Deployment) -> None:
    *nodes, _ = await found(site, "abcde", **SCRUB)
    for node in nodes:
        damage(site, node, "row")
    assert await repair_under_service_manager(site, *nodes) == 4


@simulated
async def test_leader_whose_backup_finds_damage_hands_over_and_exits_with_advice(site: Deployment) -> None:
    leader, *_ = await found(site)
    damage(site, leader, "row")
    with pytest.raises(tercet.TercetError, match="is damaged"):
        await site.back_up(leader)
    assert leader.is_running and site.raft_node(leader).fitness.verdict.problem is None
    await site.until(lambda: leader.has_exited, 20)
    assert isinstance(leader.error, tercet.MemberStopped) and "Start it again" in str(leader.error)
    assert not is_moved(site, leader)
    await repair_under_service_manager(site, leader)


@simulated
async def test_leader_whose_snapshot_finds_damage_lets_another_voter_send_it(site: Deployment) -> None:
    leader, node, _ = await found(site, snapshot_count=5, snapshot_catchup_entries=2)
    damage(site, leader, "row")
    await site.wipe(node)
    await site.start(node)
    await repair_under_service_manager(site, leader)


@simulated
async def test_damaged_member_that_leaves_does_not_return(site: Deployment) -> None:
    _, node, _ = await found(site, **SCRUB)
    damage(site, node, "row")
    await site.until(lambda: "verifying its own data" in site.raft_node(node).integrity.obstacle)
    node.leaves.set()
    await site.until(lambda: node.has_exited)
    await site.start(node)
    await site.until(lambda: node.has_exited)
    assert not is_moved(site, node)


async def remove_after_rejected_repair(
    site: Deployment, *, is_stopped_first: bool = False, version: int = REMOVAL_REASONS
) -> Node:
    """As an operator, remove a damaged member whose repair the leader rejects. Return its exited node."""
    with supporting_up_to(version):
        leader, node, _, absent = await found(site, "abcd", **SCRUB)
    site.world._cluster.allow_removal(absent.host)
    site.world._cluster.allow_removal(node.host)
    await site.stop(absent)
    async with site.connect(leader) as db:
        await db.remove_member(absent.member.member_id)
        damage(site, node, "row")
        await site.expect(node, "is listed, but is no voter", 30)
        if is_stopped_first:
            await site.stop(node)
        await db.remove_member(node.member.member_id)
    await site.until(lambda: not node.is_running)
    return node


@pytest.mark.parametrize("is_stopped_first", [False, True])
@simulated
async def test_member_that_an_operator_removes_after_a_rejected_repair_does_not_return(
    site: Deployment, is_stopped_first: bool
) -> None:
    version = REMOVAL_REASONS - 1  # only the node's own record counts
    node = await remove_after_rejected_repair(site, is_stopped_first=is_stopped_first, version=version)
    assert "Start it again" not in str(node.error)
    await site.start(node)
    await site.until(lambda: node.has_exited or is_moved(site, node))
    assert not is_moved(site, node)


@pytest.mark.parametrize(
    ("is_stopped_first", "version"),
    [
        nightly(False, REMOVAL_REASONS - 1),
        (False, REMOVAL_REASONS),
        (True, REMOVAL_REASONS - 1),
        nightly(True, REMOVAL_REASONS),
    ],
)
@simulated
async def test_removal_after_a_request_with_unknown_outcome_is_a_repair_only_without_a_recorded_reason(
    site: Deployment, is_stopped_first: bool, version: int
) -> None:
    request_repair = Lifecycle.request_repair
    errors = [rpc_errors.TIMEOUT.fresh()]

    async def time_out_once(lifecycle: Lifecycle) -> None:
        if errors:
            raise errors.pop()
        await request_repair(lifecycle)

    with replaced(Lifecycle, "request_repair", time_out_once):
        node = await remove_after_rejected_repair(site, is_stopped_first=is_stopped_first, version=version)
        if version < REMOVAL_REASONS:
            # The member cannot distinguish this removal from a late effect of its first request.
            await site.start(node)
            await site.until(lambda: is_moved(site, node))
            return
        assert "Start it again" not in str(node.error)
        for _ in range(2):
            await site.start(node)
            await site.until(lambda: node.has_exited or is_moved(site, node))
            assert not is_moved(site, node)


@pytest.mark.parametrize("address", ["stored", "other"])
@simulated
async def test_intact_member_with_an_old_request_does_not_return_after_an_operators_removal(
    site: Deployment, address: str
) -> None:
    leader, node, _ = await found(site)
    member_id = node.member.member_id
    site.world._cluster.allow_removal(node.host)
    await site.stop(node)
    if address == "other":  # it then learns of its removal before it runs
        node = await site.move(node)
    voter_file = Path("state/member/voter")
    host = site.world.host(node.host)
    voter = json.loads(await host.run(voter_file.read_text)) | {
        "damage": "misread",
        "requester_url": node.url,
    }
    await host.run(voter_file.write_text, json.dumps(voter))
    await host.run(os.sync)
    async with site.connect(leader) as db:
        await db.remove_member(member_id)
    await site.until(lambda: site.world._cluster.parts[leader.host].committer.unsaved_bytes() == 0)
    for _ in range(2):
        await site.start(node)
        await site.until(lambda: node.has_exited or is_moved(site, node))
        assert not is_moved(site, node)


@simulated
async def test_recover_refuses_to_prefer_older_data_to_an_intact_backend(site: Deployment) -> None:
    leader, other, stale = await found(site)
    await site.stop(stale)
    await trio.sleep(8)
    await site.stop(leader, other)
    damage(site, leader, "last record")
    files = (await site.move_aside(stale)).files
    host = site.world.host(leader.host)
    await host.run(_write_files, {f"stale/{name}": data for name, data in files.items()})
    with pytest.raises(Exception, match="state/member/backend is intact, and has the newest data"):
        await host.run("tercetutl recover /data/state /data/stale/state")


def _write_files(files: dict[str, bytes]) -> None:
    for name, data in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_bytes(data)


@simulated
async def test_nodes_that_have_all_moved_their_data_aside_found_no_cluster(site: Deployment) -> None:
    nodes = await found(site)
    await site.stop(*nodes)
    for node in nodes:
        await site.world.host(node.host).run(os.rename, "state/member", "state/member.damaged")
    await site.start(*nodes)
    for node in nodes:
        await site.expect(node, "has had data, which is now in state/member.damaged")
    assert all(node.db is None for node in nodes)
