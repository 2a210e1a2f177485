"""Membership changes on real processes under load."""

from __future__ import annotations

import json
import signal
from pathlib import Path
from typing import Any

import pytest
import trio

from tercet.net.client.rpc.client import open_client
from tercet.net.real.world import real_world
from tercet.net.server.services.write_queue import BACKLOG_BYTES

from tests.support.e2e.processes import HOST, TIMEOUT, Cluster, Member, free_ports, wait_until
from tests.support.e2e.reconfigurations import catch_up, grow, move_leaders, replace
from tests.support.e2e.write_load import Report

NO_STRICT_RECONFIG = "--strict-reconfig-check=false"
LARGE = 1_400_000  # value size in bytes


def run_scenario(scenario: Any, directory: Path, **options: Any) -> Report:
    async def main() -> Report:
        report: Report = await scenario(directory, **options)
        return report

    report = trio.run(main)
    assert report.verdict == "valid", report.reason
    assert report.operations > 100
    return report


def etcdctl(cluster: Cluster, *arguments: str) -> str:
    endpoints = ",".join(member.endpoint for member in cluster.members if member.running())
    return cluster.etcdctl("--endpoints", endpoints, *arguments)


def new_member(cluster: Cluster, name: str) -> Member:
    """Return an unstarted member that is configured to join the cluster."""
    client, peer = free_ports(2)
    urls = f"http://{HOST}:{client}", f"http://{HOST}:{peer}"
    arguments = [
        "--name", name, "--data-dir", str(cluster.directory / name), "--initial-cluster-state", "existing",
        NO_STRICT_RECONFIG,
        "--listen-client-urls", urls[0], "--advertise-client-urls", urls[0],
        "--listen-peer-urls", urls[1], "--initial-advertise-peer-urls", urls[1],
    ]  # fmt: skip
    return Member(name, client, peer, cluster.directory, arguments)


def join(cluster: Cluster, member: Member, *flags: str) -> str:
    """Add a member with etcdctl, start it with the printed settings, and return its ID."""
    output = etcdctl(
        cluster, "member", "add", member.name, f"--peer-urls=http://{HOST}:{member.peer_port}", *flags
    )
    settings = dict(line.split("=", 1) for line in output.splitlines() if line.startswith("ETCD_"))
    member.arguments += ["--initial-cluster", settings["ETCD_INITIAL_CLUSTER"].strip('"')]
    cluster.members.append(member)
    member.start()
    return output.split()[1]


def listed(cluster: Cluster) -> dict[str, dict[str, Any]]:
    """Return the members by name, according to n2. A learner would reject the request."""
    output = cluster.etcdctl("--endpoints", cluster.members[1].endpoint, "member", "list", "-w", "json")
    rows = json.loads(output)["members"]
    return {row.get("name", ""): row for row in rows}


@pytest.mark.nightly
@pytest.mark.needs("etcdctl")
def test_cluster_grows_to_three_under_load_with_strict_reconfig_check(tmp_path: Path) -> None:
    assert run_scenario(grow, tmp_path, largest=3).numbers["members"] == 3


@pytest.mark.nightly
def test_no_write_is_lost_with_a_leader_transfer_every_500_ms(tmp_path: Path) -> None:
    report = run_scenario(move_leaders, tmp_path, wanted=7, every=0.5)
    assert report.numbers["moves"] == 7


@pytest.mark.nightly
@pytest.mark.needs("etcdctl")
def test_learners_replace_a_follower_and_a_leader_that_lost_their_disks(tmp_path: Path) -> None:
    report = run_scenario(replace, tmp_path)
    numbers = report.numbers
    assert 0 < numbers["follower_unavailable_ms"] <= report.longest_unavailable_ms
    assert 0 < numbers["leader_unavailable_ms"] <= report.longest_unavailable_ms < 10_000


@pytest.mark.nightly
def test_follower_catches_up_after_an_interrupted_snapshot_transfer(tmp_path: Path) -> None:
    numbers = run_scenario(catch_up, tmp_path, megabytes=10).numbers
    assert numbers["cuts"] == 1
    assert numbers["interruptions"] >= 1  # a newer snapshot may arrive during the installation
    # Under load the follower may need another snapshot, but no transfer restarts from the beginning.
    assert numbers["snapshots_begun"] == numbers["snapshots_received"] >= 1, "the transfer must resume"


@pytest.mark.nightly
@pytest.mark.needs("etcdctl")
def test_learner_is_promoted_and_a_dead_member_is_replaced(tmp_path: Path) -> None:
    with Cluster(tmp_path, 3, flags=[NO_STRICT_RECONFIG]) as cluster:
        etcdctl(cluster, "put", "k", "v")
        learner = new_member(cluster, "n4")
        learner_id = join(cluster, learner, "--learner")
        wait_until("the learner has the key", lambda: key_of(learner))
        wait_until("the learner has published its name", lambda: "n4" in listed(cluster))
        assert listed(cluster)["n4"]["isLearner"]
        assert "promoted" in wait_until("the learner is promoted", lambda: try_promote(cluster, learner_id))
        cluster.wait_healthy([learner])

        dead = cluster.members[0]
        dead_id = f"{listed(cluster)['n1']['ID']:x}"
        dead.stop(signal.SIGKILL)
        etcdctl(cluster, "member", "remove", dead_id)
        replacement = new_member(cluster, "n5")
        join(cluster, replacement)
        cluster.wait_healthy([replacement])
        assert key_of(replacement)
        wait_until("four members are listed", lambda: sorted(listed(cluster)) == ["n2", "n3", "n4", "n5"])

        dead.start()  # it does not yet know that it was removed
        assert dead.process is not None and dead.process.wait(TIMEOUT) == 0
        assert "the member has been permanently removed from the cluster" in dead.log


@pytest.mark.costly
@pytest.mark.needs("etcdctl")
def test_leader_without_quorum_proposes_only_its_backlog_and_recovers(tmp_path: Path) -> None:
    """The leader stays in its role for 45 s after the other member stops."""
    with Cluster(tmp_path, 1, flags=[NO_STRICT_RECONFIG, "--election-timeout=45000"]) as cluster:
        leader, other = cluster.members[0], new_member(cluster, "n2")
        join(cluster, other)
        cluster.wait_healthy()
        assert other.process is not None
        other.process.send_signal(signal.SIGSTOP)

        async def put_and_give_up(number: int) -> None:
            world = real_world("filler", write_log=lambda line: None)
            async with open_client(world, (f"http://{leader.endpoint}",), request_timeout=60) as client:
                # The leader keeps the entry of a cancelled request, and drops a request that still waits.
                with trio.move_on_after(5) as scope:
                    await client.put(b"large/%d" % number, bytes(LARGE))
                assert scope.cancelled_caught

        async def main() -> None:
            async with trio.open_nursery() as nursery:
                for number in range(10):
                    nursery.start_soon(put_and_give_up, number)

        trio.run(main)
        # The leader has seen the cancellations once it has served a later connection.
        cluster.etcdctl("--endpoints", leader.endpoint, "get", "small", "--consistency=s")
        other.process.send_signal(signal.SIGCONT)
        cluster.wait_healthy()
        etcdctl(cluster, "put", "small", "v")
        stored = etcdctl(cluster, "get", "large/", "--prefix", "--keys-only").split()
        assert 1 <= len(stored) <= BACKLOG_BYTES // LARGE + 1


def key_of(member: Member) -> Any:
    found = member.http("/v3/kv/range", {"key": "aw==", "serializable": True})
    return found and found.get("kvs")


def try_promote(cluster: Cluster, member_id: str) -> str:
    try:
        return etcdctl(cluster, "member", "promote", member_id)
    except AssertionError as error:
        # etcdctl may send the request to the learner, which serves only reads.
        assert "in sync with leader" in str(error) or "not supported for learner" in str(error)
        return ""


@pytest.mark.nightly
def test_leader_transfers_leadership_before_shutdown(tmp_path: Path) -> None:
    with Cluster(tmp_path, 3, flags=["--election-timeout=5000"]) as cluster:  # no election by timeout
        leader = cluster.leader()
        others = [member for member in cluster.members if member is not leader]
        term = int(leader.status()["raftTerm"])
        assert leader.stop() == 0
        wait_until("another member leads", lambda: any(won_by_transfer(term, member) for member in others))


def won_by_transfer(term: int, member: Member) -> bool:
    """Return whether a member won the next term by transfer. After a timeout it would run PreVote first."""
    lines = [json.loads(line) for line in member.log.splitlines()]
    states = [(line["role"], line["term"]) for line in lines if line["msg"] == "raft state changed"]
    if ("leader", term + 1) not in states:
        return False
    candidate = states.index(("candidate", term + 1))
    assert states[candidate - 1][0] == "follower", states
    return True
