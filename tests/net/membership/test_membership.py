"""Tests of membership changes, leadership transfer and snapshot transfer in simulated clusters."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import pytest
import trio

from tercet.core.backend_schema import load_machine
from tercet.core.errors import OutcomeUnknown, TercetError
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.cli.ctl.raw_watch import RawWatch
from tercet.net.client.rpc.client import RpcClient
from tercet.net.config.member_config import MemberConfig
from tercet.net.membership.bootstrap import plan_first_start
from tercet.net.replica.replica import Replica
from tercet.net.startup.recovery import BootstrapResult
from tercet.net.world import World
from tercet.sim.cluster import Cluster
from tercet.sim.engine.seeds import stream
from tercet.sim.world.compute import SimCompute
from tercet.sim.world.world import SimWorld

from tests.support.net.membership import (
    LOOSE,
    add,
    cut,
    ids,
    leader_of,
    log_count,
    move_leader,
    promote,
    remove,
    url,
    write,
)
from tests.support.plugins.tiers import nightly
from tests.support.simulated_cluster import in_cluster

SMALL = {"snapshot_count": 50, "snapshot_catchup_entries": 5}


def urls(names: Sequence[str]) -> tuple[str, ...]:
    return tuple(url(name) for name in names)


async def wait_converged(sim: SimWorld, cluster: Cluster, names: Sequence[str]) -> None:
    """Wait until the members report the same revision and KV hash."""
    responses: list[tuple[int, int]] = []
    for _ in range(200):
        responses = []
        for name in names:
            async with cluster.client(f"probe-{name}", (url(name),)) as client:
                try:
                    response = rpc.HashKVResponse.FromString
                    path = "/etcdserverpb.Maintenance/HashKV"
                    found = await client.call(path, rpc.HashKVRequest(), response, timeout=1)
                except TercetError:
                    break
                responses.append((found.header.revision, found.hash))
        if len(responses) == len(names) and len(dict.fromkeys(responses)) == 1:
            return
        await sim.sleep(0.1)
    raise AssertionError(f"{names} do not agree: {responses}")


async def assert_all_present(client: RpcClient, done: list[int]) -> None:
    found = await client.get(b"n", range_end=b"o", timeout=10)
    there = {kv.key for kv in found.kvs}
    assert done and [number for number in done if b"n%06d" % number not in there] == []


@pytest.mark.costly
@pytest.mark.parametrize("seed", [1, nightly(2), nightly(3)])
def test_cluster_grows_and_shrinks_under_load(seed: int) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        done: list[int] = []
        async with cluster.client("c1", (url("n1"),)) as client, trio.open_nursery() as nursery:
            nursery.start_soon(write, client, done)
            for name in ("n2", "n3"):
                await add(client, name)
                cluster.join(name, tuple(await ids(client)))
                await agree_soon(sim, cluster, name)
            assert sorted(member.name for member in await client.members()) == ["n1", "n2", "n3"]
            await remove(client, "n2")
            await sim.sleep(3)
            assert not sim.running("n2"), "a removed member must stop"
            nursery.cancel_scope.cancel()
        async with cluster.client("c2", (url("n3"),)) as client:
            await assert_all_present(client, done)
            assert sorted(await ids(client)) == ["n1", "n3"]
        await wait_converged(sim, cluster, ["n1", "n3"])

    async def agree_soon(sim: SimWorld, cluster: Cluster, name: str) -> None:
        """Wait until the new member serves linearizable reads."""
        async with cluster.client(f"first-{name}", (url(name),)) as client:
            await client.get(b"x", timeout=20)

    in_cluster(test, members=1, seed=seed, **LOOSE)


def test_joining_member_waits_for_slow_peer() -> None:
    """Like etcd, it waits up to 10 s for the member list before giving up."""
    own = ("http://n2:2380",)
    config = MemberConfig(
        name="n2", data_dir="/data", initial_cluster={"n1": ("http://n1:2380",), "n2": own},
        initial_cluster_state="existing", initial_advertise_peer_urls=own,
    )  # fmt: skip
    found: list[BootstrapResult] = []

    async def begin(world: World) -> None:
        found.append(await plan_first_start(world, config))

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with cluster.client("c1", (url("n1"),)) as client:
            await add(client, "n2")
            sim.pause("n1")
            life = sim.start("n2", begin)
            await sim.sleep(5)
            sim.resume("n1")
            await life.done.wait()
            assert [start.identity.member_id for start in found] == [(await ids(client))["n2"]]

    in_cluster(test, members=1)


def test_removed_leader_stops_and_cluster_continues() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = await leader_of(sim, cluster)
        others = [name for name in cluster.names if name != leader]
        async with cluster.client("c1", urls(others)) as client:
            await client.put(b"k", b"before")
            await remove(client, leader)
            await sim.sleep(4)
            assert not sim.running(leader)
            await client.put(b"k", b"after", timeout=10)
            assert sorted(await ids(client)) == sorted(others)
        await wait_converged(sim, cluster, others)

    in_cluster(test, **LOOSE)


def test_leader_removed_without_transfer_stays_two_election_timeouts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Candidates may need to learn from it that its removal is committed."""
    monkeypatch.setattr(Replica, "transfer_leadership", lambda *_: None)

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = await leader_of(sim, cluster)
        async with cluster.client("c1", urls([leader])) as client:
            with contextlib.suppress(TercetError):  # the response may be lost when it steps down
                await remove(client, leader)
        await sim.sleep(1.5)
        assert sim.running(leader)
        await sim.sleep(3)
        assert not sim.running(leader)

    in_cluster(test, **LOOSE)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("delay", "removed_role"),
    [(0, "follower"), nightly(0, "leader"), nightly(0.05, "follower"), (0.05, "leader")],
)
def test_last_voter_that_forgets_the_removal_still_gets_the_vote(
    removed_role: str, delay: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The remaining voter loses power as the other applies the removal, and stays down for long."""
    monkeypatch.setattr(Replica, "transfer_leadership", lambda *_: None)

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = await leader_of(sim, cluster)
        follower = next(name for name in cluster.names if name != leader)
        victim, last = (leader, follower) if removed_role == "leader" else (follower, leader)

        async def cut_power() -> None:
            await cluster.replicas[victim].removal.noticed.wait()
            await sim.sleep(delay)
            sim.crash(last)

        await sim.sleep(2)
        async with cluster.client("c1", urls([last])) as client, trio.open_nursery() as nursery:
            nursery.start_soon(cut_power)
            with contextlib.suppress(TercetError):
                await remove(client, victim)
        await sim.sleep(10)
        assert not any("data-dir aside" in message for _, _, message, _ in sim.host(victim).lines)
        sim.restart(last)
        await sim.sleep(10)
        assert cluster.leader() == last
        assert not sim.running(victim)

    in_cluster(test, members=2, **LOOSE)


@pytest.mark.parametrize("endpoint", ["n1", "n2"])
def test_acknowledged_removal_of_the_second_voter_survives_a_power_cut(endpoint: str) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await sim.sleep(2)
        async with cluster.client("c1", urls([endpoint])) as client:
            await remove(client, "n2")
            sim.crash("n1")
            sim.crash("n2")
        await sim.sleep(1)
        sim.restart("n1")
        await sim.sleep(5)
        assert cluster.leader() == "n1"

    in_cluster(test, members=2, **LOOSE)


def test_removal_stays_unconfirmed_while_only_a_learner_has_saved_it() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        last = await leader_of(sim, cluster)
        victim = next(name for name in cluster.names if name != last)

        async def cut_power() -> None:
            await cluster.replicas[victim].removal.noticed.wait()
            await sim.sleep(0.02)  # the learner applies the removal too
            sim.crash(last)

        async with cluster.client("c1", urls([victim])) as client, trio.open_nursery() as nursery:
            await add(client, "n3", learner=True)
            cluster.join("n3", cluster.names)
            await sim.sleep(3)
            nursery.start_soon(cut_power)
            with pytest.raises(OutcomeUnknown):
                await remove(client, victim)
        await sim.sleep(5)
        assert cluster.replicas["n3"].machine.members.removed
        assert sim.running(victim)

    in_cluster(test, members=2, limits={"request_timeout": 1}, **LOOSE)


def test_member_removed_while_down_stops_after_restart() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = await leader_of(sim, cluster)
        victim = next(name for name in cluster.names if name != leader)
        sim.kill(victim)
        async with cluster.client("c1", (url(leader),)) as client:
            await remove(client, victim)
        sim.restart(victim)
        await sim.sleep(4)
        assert not sim.running(victim)

    in_cluster(test, **LOOSE)


def test_member_responds_to_its_own_removal_before_stopping() -> None:
    """The other follower is partitioned, so the removal cannot commit until the victim has it."""

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = await leader_of(sim, cluster)
        victim, other = (name for name in cluster.names if name != leader)
        async with cluster.client("c1", (url(victim),)) as client:
            await client.put(b"k", b"v")
            cut(sim, other, [leader, victim])
            await remove(client, victim)
            cut(sim, other, [leader, victim], -1)
        await sim.sleep(4)
        assert not sim.running(victim)

    in_cluster(test, **LOOSE)


@pytest.mark.costly
def test_dead_member_is_replaced_by_empty_one() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = await leader_of(sim, cluster)
        victim = next(name for name in cluster.names if name != leader)
        rest = [name for name in cluster.names if name != victim]
        async with cluster.client("c1", (url(leader),)) as client:
            for number in range(50):
                await client.put(b"%d" % number, b"v")
            sim.crash(victim)
            await remove(client, victim)
            await add(client, "n4")
            cluster.join("n4", rest)
            await wait_converged(sim, cluster, [*rest, "n4"])
            sim.kill(leader)
        async with cluster.client("c2", (url("n4"),)) as client:
            await client.put(b"k", b"v", timeout=10)

    in_cluster(test, **LOOSE)


@pytest.mark.costly
def test_linearizable_member_list_is_never_stale() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = await leader_of(sim, cluster)
        away = next(name for name in cluster.names if name != leader)
        others = [name for name in cluster.names if name != away]
        cut(sim, away, others)
        async with cluster.client("c1", (url(leader),)) as client, cluster.client("c2", (url(away),)) as far:
            await add(client, "n4", learner=True)
            assert len(await client.members(linearizable=True)) == 4
            assert len(await far.members()) == 3
            with pytest.raises(TercetError):
                await far.members(linearizable=True, timeout=3)
            cut(sim, away, others, -1)
            assert len(await far.members(linearizable=True, timeout=30)) == 4

    in_cluster(test, **LOOSE)


def test_restarted_member_never_lists_a_member_whose_removal_it_acknowledged() -> None:
    """A deterministic version of etcd's ``TestCtlV3ConsistentMemberList``."""

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = await leader_of(sim, cluster)
        followers = [name for name in cluster.names if name != leader]
        async with cluster.client("c1", (url(leader),)) as client:
            await add(client, "n4", learner=True)
            await sim.sleep(2)  # the backend saves the addition
            await remove(client, "n4")
            for name in cluster.names:
                sim.kill(name)
        sim.restart(leader)
        async with cluster.client("c2", (url(leader),)) as client:
            with pytest.raises(TercetError):  # without a quorum, it cannot commit its recovered log
                await client.members(timeout=3)
            for name in followers:
                sim.restart(name)
            assert len(await client.members(timeout=30)) == 3

    in_cluster(test, **LOOSE)


@pytest.mark.costly
def test_learner_serves_only_serializable_reads_until_promoted() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with cluster.client("c1", (url("n1"),)) as client:
            await client.put(b"k", b"v")
            await add(client, "n4", learner=True)
            with pytest.raises(RpcError, match="in sync with leader"):
                await promote(client, "n4")
            cluster.join("n4", ("n1", "n2", "n3"))
            await agree_on(sim, cluster, "n4", b"k")
            await calls_skip_the_learner(cluster, (await client.lease_grant(60)).id)
            async with cluster.client("c2", (url("n4"),)) as learner:
                for request in (learner.get(b"k"), learner.put(b"k", b"w"), learner.members()):
                    with pytest.raises(RpcError, match="not supported for learner"):
                        await request
                await promote(client, "n4")
                await sim.sleep(1)
                assert (await learner.get(b"k")).kvs[0].value == b"v"
                await learner.put(b"k", b"w")
            assert [member.is_learner for member in await client.members()] == [False] * 4

    async def calls_skip_the_learner(cluster: Cluster, lease: int) -> None:
        learner_first = partial(cluster.client, "c3", urls(["n4", "n1"]))
        async with learner_first() as client:
            await client.put(b"other", b"v")
        async with learner_first() as client:
            assert await client.lease_keep_alive_once(lease) == 60
        async with learner_first() as client, client.watch(b"k", start_revision=1) as watch:
            assert (await watch.receive()).events
        async with learner_first() as client:  # the watch of tercetctl
            assert (
                await RawWatch(client, rpc.WatchCreateRequest(key=b"k", start_revision=1)).receive()
            ).events

    async def agree_on(sim: SimWorld, cluster: Cluster, name: str, key: bytes) -> None:
        async with cluster.client(f"eye-{name}", (url(name),)) as client:
            for _ in range(100):
                try:
                    if (await client.get(key, serializable=True, timeout=1)).kvs:
                        return
                except TercetError:
                    pass
                await sim.sleep(0.1)
        raise AssertionError(f"{name} does not catch up")

    in_cluster(test, **LOOSE)


@pytest.mark.costly
@pytest.mark.parametrize("seed", [nightly(1), 2])
def test_frequent_leader_transfers_lose_no_write_and_stall_briefly(seed: int) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        done: list[int] = []
        longest = 0.0

        async def gaps() -> None:
            nonlocal longest
            seen, since = len(done), sim.now
            while True:
                await sim.sleep(0.01)
                if len(done) > seen:
                    longest, seen, since = max(longest, sim.now - since), len(done), sim.now

        async with cluster.client("c1") as client, trio.open_nursery() as nursery:
            nursery.start_soon(write, client, done, 10_000, 0.005)
            nursery.start_soon(gaps)
            for _ in range(10):
                await sim.sleep(1)
                leader = await leader_of(sim, cluster)
                target = cluster.names[(cluster.names.index(leader) + 1) % 3]
                await move_leader(sim, cluster, target)
                assert await leader_of(sim, cluster) == target
            nursery.cancel_scope.cancel()
        async with cluster.client("c2") as client:
            await assert_all_present(client, done)
        assert longest < 0.5, f"nothing was acknowledged for {longest} s"

    in_cluster(test, seed=seed)


@pytest.mark.costly
@pytest.mark.parametrize("seed", [1, nightly(2), nightly(3)])
def test_lagging_follower_gets_snapshot_and_watchers_miss_no_event(
    seed: int,
) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = await leader_of(sim, cluster)
        away = next(name for name in cluster.names if name != leader)
        others = [name for name in cluster.names if name != away]
        seen: list[int] = []

        async def watch() -> None:
            watcher = cluster.client("watcher", (url(away),))
            async with watcher as client, client.watch(b"n", range_end=b"o") as watch:
                while True:
                    seen.extend(event.kv.mod_revision for event in (await watch.receive()).events)

        async with cluster.client("c1", (url(leader),)) as client, trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            await write(client, [], 20)
            cut(sim, away, others)
            await write(client, [], 300)
            held = cluster.states[away].log.last_index
            assert cluster.states[leader].log.base_index > held, "the entries it needs must be truncated"
            for other in others:  # drop the messages still in flight
                sim.network.reset_between(sim.host(away), sim.host(other))
            cut(sim, away, others, -1)
            await wait_converged(sim, cluster, cluster.names)
            await sim.sleep(1)
            nursery.cancel_scope.cancel()
        assert cluster.states[away].log.base_index > held
        assert seen == list(range(2, 322))

    in_cluster(test, seed=seed, **SMALL)


@pytest.mark.costly
def test_snapshot_transfer_resumes_after_connection_reset() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = await leader_of(sim, cluster)
        away = next(name for name in cluster.names if name != leader)
        sim.kill(away)
        async with cluster.client("c1", (url(leader),)) as client:
            for number in range(120):
                await client.put(b"big%d" % number, b"x" * 50_000)
            for link in sim.network.links([leader], [away]):
                link.bytes_per_second = 4_000_000
            sim.restart(away)
            for _ in range(4):
                await sim.sleep(0.4)
                sim.network.reset_between(sim.host(leader), sim.host(away))
            for link in sim.network.links([leader], [away]):
                link.bytes_per_second = 0
            await wait_converged(sim, cluster, cluster.names)
        assert log_count(sim, leader, "sending a snapshot was interrupted") >= 2
        assert log_count(sim, leader, "sent database snapshot") == 1
        assert log_count(sim, away, "receiving database snapshot") == 1, "it must not restart"

    in_cluster(test, **SMALL)


@pytest.mark.costly
def test_slow_snapshot_load_under_writes_needs_no_second_snapshot(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    run = SimCompute.run

    async def slowly(compute: SimCompute, function: Callable[[], Any]) -> Any:
        if getattr(function, "func", None) is load_machine:
            await trio.sleep(3)
        return await run(compute, function)

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = await leader_of(sim, cluster)
        away = next(name for name in cluster.names if name != leader)
        others = [name for name in cluster.names if name != away]
        async with cluster.client("c1", (url(leader),)) as client, trio.open_nursery() as nursery:
            cut(sim, away, others)
            await write(client, [], 150)
            nursery.start_soon(write, client, [], 10_000, 0.01)
            await sim.sleep(1.1)
            cut(sim, away, others, -1)
            await sim.sleep(7)
            nursery.cancel_scope.cancel()
        assert log_count(sim, away, "applied snapshot") == 1
        assert cluster.states[away].applied_index > cluster.states[leader].log.base_index

    monkeypatch.setattr(SimCompute, "run", slowly)
    in_cluster(test, **SMALL)


@pytest.mark.costly
@pytest.mark.parametrize(
    "point", ["committer.install.renamed", nightly("committer.commit.before"), nightly("disk"), "sync"]
)
def test_member_catches_up_after_crash_during_snapshot_install(
    point: str,
) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = await leader_of(sim, cluster)
        away = next(name for name in cluster.names if name != leader)
        others = [name for name in cluster.names if name != away]
        async with cluster.client("c1", (url(leader),)) as client:
            cut(sim, away, others)
            await write(client, [], 320)
            sim.host(away).arm(point, 6 if point in ("disk", "sync") else 1)
            cut(sim, away, others, -1)
            for _ in range(100):
                await sim.sleep(0.1)
                if not sim.running(away):
                    break
            assert not sim.running(away), "the crash must have happened"
            sim.host(away).disarm()
            sim.restart(away)
            await wait_converged(sim, cluster, cluster.names)
            await write(client, [], 20)
            await wait_converged(sim, cluster, cluster.names)

    in_cluster(test, **SMALL)


@pytest.mark.costly
def test_crash_during_snapshot_install_keeps_the_configuration_of_the_old_backend(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    run = SimCompute.run

    async def load_slowly(self: SimCompute, function: Callable[[], Any]) -> Any:
        if isinstance(function, partial) and function.func is load_machine:
            await trio.sleep(5)
        return await run(self, function)

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = await leader_of(sim, cluster)
        away = next(name for name in cluster.names if name != leader)
        async with cluster.client("c1", (url(leader),)) as client:
            await sim.sleep(2)
            await write(client, [], 3)
            sim.kill(away)  # before its backend has these entries
            await write(client, [], 100)
            await add(client, "n4", learner=True)
            await write(client, [], 100)
            await sim.sleep(1)
        monkeypatch.setattr(SimCompute, "run", load_slowly)
        monkeypatch.setattr("tercet.net.storage.committer.COMMIT_SECONDS", 2)  # due during the installation
        sim.restart(away)
        await sim.sleep(3)
        assert cluster.states[away].installing is not None
        assert cluster.states[away].configuration.learners

        sim.kill(away)
        cut(sim, away, [name for name in cluster.names if name != away])
        sim.restart(away)
        await sim.sleep(1)
        assert cluster.states[away].applied_index < 100
        assert cluster.states[away].configuration.learners == ()
        monkeypatch.undo()

    in_cluster(test, **SMALL, **LOOSE)


@pytest.mark.costly
def test_new_member_gets_snapshot_after_log_truncation() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with cluster.client("c1", (url("n1"),)) as client:
            await write(client, [], 300)
            await sim.sleep(1)
            await add(client, "n4")
            cluster.join("n4", ("n1", "n2", "n3"))
            await wait_converged(sim, cluster, cluster.names)
            assert cluster.states["n4"].log.base_index > 4
            sim.kill("n4")
            await write(client, [], 20)
            sim.restart("n4")
            await wait_converged(sim, cluster, cluster.names)

    in_cluster(test, **SMALL, **LOOSE)


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(1, 5))
def test_random_churn_crashes_and_transfers_lose_no_write(seed: int) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        rng = stream(seed, "membership-churn")
        present = list(cluster.names)
        done: list[int] = []

        async def add_member() -> None:
            name = f"n{len(cluster.names) + 1}"
            async with cluster.client(f"adder-{name}", urls(present)) as client:
                await add(client, name)
            cluster.join(name, tuple(present))
            present.append(name)

        async def remove_member() -> None:
            name = rng.choice(present)
            async with cluster.client(f"remover-{name}", urls(present)) as client:
                await remove(client, name)
            present.remove(name)

        async def crash() -> None:
            name = rng.choice(present)
            sim.crash(name)
            await sim.sleep(rng.randrange(3000) / 1000)
            sim.restart(name)

        async def move() -> None:
            await move_leader(sim, cluster, rng.choice(present))

        async with cluster.client("c1") as client, trio.open_nursery() as nursery:
            nursery.start_soon(write, client, done, 10_000, 0.03)
            for turn in range(10):
                choices = [
                    crash,
                    move,
                    add_member if len(present) < 5 else remove_member,
                    remove_member if len(present) > 3 else add_member,
                ]
                try:
                    await rng.choice(choices)()
                except TercetError:
                    await sim.sleep(1)
                await sim.sleep(rng.randrange(2000) / 1000)
                async with cluster.client(f"lister-{turn}", urls(present)) as lister:
                    listed = await ids_in_time(sim, lister)
                for name in [one for one in listed if one not in cluster.names]:
                    cluster.join(name, tuple(present))  # the add succeeded despite the error
                present[:] = sorted(listed)
            nursery.cancel_scope.cancel()
        for name in present:
            sim.restart(name)
        await wait_converged(sim, cluster, present)
        async with cluster.client("c2", urls(present)) as client:
            await assert_all_present(client, done)

    in_cluster(test, seed=seed, **SMALL, **LOOSE)


async def ids_in_time(sim: SimWorld, client: RpcClient) -> dict[str, int]:
    """Return the linearizable member list, retrying until there is a quorum."""
    for _ in range(60):
        try:
            found = await client.call(
                "/etcdserverpb.Cluster/MemberList", rpc.MemberListRequest(linearizable=True),
                rpc.MemberListResponse.FromString, timeout=2,
            )  # fmt: skip
        except TercetError:
            await sim.sleep(0.5)
            continue
        return {member.peerURLs[0].split("/")[2].split(":")[0]: member.ID for member in found.members}
    raise AssertionError("quorum was lost")


@pytest.mark.costly
def test_separate_wal_directory_survives_crash() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        done: list[int] = []
        async with cluster.client("c1", urls(cluster.names)) as client:
            await write(client, done, count=30)
            for name in cluster.names:
                disk = sim.host(name).disk
                logs = [path for path in sorted(disk.files) if path.endswith(".wal")]
                assert logs and all(path.startswith("/log/") for path in logs)
            for name in cluster.names:
                sim.crash(name)
            for name in cluster.names:
                sim.restart(name)
            await assert_all_present(client, done)
        await wait_converged(sim, cluster, cluster.names)

    in_cluster(test, wal_dir="/log")


def test_lease_reads_stay_linearizable_when_leader_is_partitioned() -> None:
    """The old leader serves reads briefly, but stops before a new leader is elected."""

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = await leader_of(sim, cluster)
        others = [name for name in cluster.names if name != leader]
        async with cluster.client("c1", (url(leader),)) as old, cluster.client("c2", urls(others)) as new:
            await old.put(b"k", b"before")
            await sim.sleep(0.5)  # a few heartbeats, each of which renews the lease
            cut(sim, leader, others)
            assert (await old.get(b"k", timeout=0.3)).kvs[0].value == b"before"
            await leader_of(sim, cluster, other_than=leader)
            await new.put(b"k", b"after", timeout=20)
            with pytest.raises(TercetError):
                await old.get(b"k", timeout=0.5)

    in_cluster(test, read_only_lease=True)


@pytest.mark.costly
def test_startup_defragments_above_threshold() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        (name,) = cluster.names
        async with cluster.client("c1", (url(name),)) as client:
            for number in range(40):
                await client.put(b"%d" % number, b"v" * 100_000)
            found = await client.delete(b"0", range_end=b"\0")
            await client.compact(found.header.revision, physical=True)
            await sim.sleep(2)
            before = await size(client)
        sim.kill(name)
        sim.restart(name)
        async with cluster.client("c2", (url(name),)) as client:
            await client.put(b"k", b"v", timeout=10)
            assert await size(client) < before - (2 << 20)

    async def size(client: RpcClient) -> int:
        response = rpc.StatusResponse.FromString
        found = await client.call("/etcdserverpb.Maintenance/Status", rpc.StatusRequest(), response)
        return found.dbSize

    in_cluster(test, members=1, bootstrap_defrag_threshold_megabytes=2)


@pytest.mark.costly
def test_request_of_32_mib_is_forwarded_replicated_and_sent_in_a_snapshot() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = await leader_of(sim, cluster)
        follower = next(name for name in cluster.names if name != leader)
        async with cluster.client("writer", (url(follower),)) as client:
            await client.put(b"large", bytes((32 << 20) - 100))
            await write(client, [], 20)
            await add(client, "n3")
        cluster.join("n3", ("n1", "n2"))
        await wait_converged(sim, cluster, ("n1", "n2", "n3"))

    in_cluster(
        test, members=2, max_request_bytes=32 << 20, snapshot_count=10, snapshot_catchup_entries=2, **LOOSE
    )


def test_member_that_never_learns_of_the_commit_still_confirms_its_own_removal() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = await leader_of(sim, cluster)
        removed = next(name for name in cluster.names if name != leader)
        removed_id = cluster.replicas[removed].member_id
        await sim.sleep(2)  # until all members are connected
        # The other two commit the removal and disconnect before this member has acknowledged the entry.
        sim.host(removed).disk.slow_factor = 200
        async with cluster.client("c1", (url(removed),)) as client:
            remaining = await client.remove_member(removed_id)
        assert len(remaining) == 2
        assert removed_id not in [member.id for member in remaining]
        assert cluster.replicas[removed].machine.members.get(removed_id), (
            "it must not have applied the removal"
        )

    in_cluster(test, strict_reconfig_check=False)
