"""Tests of complete members in simulated clusters, and of startup errors on the real host."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

from tercet.core.errors import Corruption, OutcomeUnknown
from tercet.core.trace import read_trace, verify
from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.errors import RequestTimedOut, Unreachable
from tercet.net.config.command_line import parse
from tercet.net.config.member_config import MemberConfig
from tercet.net.member import RunningMember, run_member
from tercet.net.membership.bootstrap import AlreadyStarted, BootstrapError, plan_first_start
from tercet.net.real.world import real_world
from tercet.net.startup.url_compare import UnknownHost, same_urls
from tercet.sim.cluster import Cluster
from tercet.sim.simulation import Simulation
from tercet.sim.world.world import SimWorld

from tests.support.net.leaders import leader_of
from tests.support.simulated_cluster import in_cluster, run_checked

TIMEOUT = 60.0  # seconds; guards against hangs


def test_three_members_elect_leader_and_all_serve_requests() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        for number, endpoint in enumerate(cluster.endpoints):
            async with cluster.client(f"c{number}", (endpoint,)) as client:
                written = await client.put(b"key", b"%d" % number)
                read = await client.get(b"key")
                assert read.header.revision == written.header.revision == number + 2
                assert [kv.value for kv in read.kvs] == [b"%d" % number]
                members = await client.members()
                assert sorted(member.name for member in members) == ["n1", "n2", "n3"]
                assert [m.client_urls for m in members if m.name == "n2"] == [("http://n2:2379",)]

    in_cluster(test)


async def write(client: RpcClient, count: int, acknowledged: list[bytes]) -> None:
    """Put distinct keys and record the acknowledged ones; some puts may time out."""
    for number in range(count):
        key = b"key-%04d" % number
        try:
            await client.put(key, b"v", timeout=2.0)
        except (OutcomeUnknown, Unreachable):
            continue
        acknowledged.append(key)


@pytest.mark.costly
def test_leader_power_loss_keeps_acknowledged_writes_and_catches_up() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        acknowledged: list[bytes] = []
        victim = await leader_of(sim, cluster)
        async with cluster.client("c1") as client, trio.open_nursery() as nursery:
            nursery.start_soon(write, client, 300, acknowledged)
            await sim.sleep(0.3)
            sim.crash(victim)
            others = tuple(name for name in cluster.names if name != victim)
            await leader_of(sim, cluster, others)
            crashed_at = len(acknowledged)
            await sim.sleep(3.0)
            assert len(acknowledged) > crashed_at, "the remaining members must make progress"
            sim.restart(victim)
        async with cluster.client("c2", (f"http://{victim}:2379",)) as client:
            found = await client.get(b"key-", range_end=b"key.")
            assert set(acknowledged) <= {kv.key for kv in found.kvs}
            local = await client.get(b"key-", range_end=b"key.", serializable=True)
            assert local.kvs == found.kvs

    in_cluster(test)


@pytest.mark.costly
def test_follower_holds_request_until_new_leader_is_elected() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        old = await leader_of(sim, cluster)
        follower = next(name for name in cluster.names if name != old)
        async with cluster.client("c1", (f"http://{follower}:2379",)) as client:
            await client.put(b"key", b"before")
            sim.kill(old)
            await sim.sleep(0.2)
            started = sim.now
            await client.put(b"key", b"after", timeout=30.0)
            found = await client.get(b"key", timeout=30.0)
            assert [kv.value for kv in found.kvs] == [b"after"]
            assert sim.now - started < 4.0

    in_cluster(test)


@pytest.mark.costly
def test_partitioned_leader_serves_no_writes_or_linearizable_reads() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        isolated = await leader_of(sim, cluster)
        others = tuple(name for name in cluster.names if name != isolated)
        async with (
            cluster.client("c1", (f"http://{isolated}:2379",)) as inside,
            cluster.client("c2", tuple(f"http://{name}:2379" for name in others)) as outside,
        ):
            await inside.put(b"key", b"old")
            for link in [*sim.network.links([isolated], others), *sim.network.links(others, [isolated])]:
                link.cut += 1
            with pytest.raises(OutcomeUnknown):
                await inside.put(b"key", b"lost", timeout=1.0)
            await leader_of(sim, cluster, others)
            await outside.put(b"key", b"new")
            with pytest.raises(OutcomeUnknown):
                await inside.get(b"key", timeout=2.0)
            stale = await inside.get(b"key", serializable=True)
            assert [kv.value for kv in stale.kvs] == [b"old"]
            for link in [*sim.network.links([isolated], others), *sim.network.links(others, [isolated])]:
                link.cut -= 1
            fresh = await inside.get(b"key", timeout=10.0)
            assert [kv.value for kv in fresh.kvs] == [b"new"]

    in_cluster(test)


def test_restart_keeps_data_and_increments_start_count() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        for number in range(3):
            async with cluster.client(f"c{number}") as client:
                await client.put(b"key", b"%d" % number)
                read = await client.get(b"key")
                assert read.kvs[0].version == number + 1
            sim.crash("n1")
            sim.restart("n1")
        await sim.sleep(0.5)
        assert sim.world_for("n1").disk.read("/data/member/start-count") == b"4\n"

    in_cluster(test, members=1)


@pytest.mark.costly
def test_simulation_is_deterministic_for_a_seed() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with cluster.client("c1") as client:
            for number in range(20):
                await client.put(b"key", b"%d" % number)
            sim.crash(await leader_of(sim, cluster))
            await sim.sleep(2.0)
            with suppress(RequestTimedOut):  # the client may be connected to the crashed member
                await client.get(b"key")
            await client.get(b"key")

    digests = [in_cluster(test, seed=seed).engine.digest for seed in (5, 5, 6)]
    assert digests[0] == digests[1] != digests[2]


def test_member_with_wiped_data_cannot_rejoin_under_old_id() -> None:
    """It forgot what it acknowledged, so a quorum that includes it could lose a write."""

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with cluster.client("c1") as client:
            await client.put(b"key", b"acknowledged")
            await sim.sleep(1.0)
            leader = await leader_of(sim, cluster)
            victim = next(name for name in cluster.names if name != leader)
            sim.crash(victim)
            sim.host(victim).disk.wipe()
            sim.restart(victim)
            await sim.sleep(5.0)
            assert not sim.running(victim)
            errors = [str(error) for _, name, error in sim.failures if name == victim]
            assert len(errors) == 1 and errors[0].endswith("has already been bootstrapped")
            sim.failures.clear()
            with suppress(RequestTimedOut):
                await client.get(b"key")
            assert [kv.value for kv in (await client.get(b"key")).kvs] == [b"acknowledged"]

    in_cluster(test, seed=7)


def test_member_with_wiped_data_and_an_outdated_initial_cluster_reports_the_lost_data() -> None:
    """It joined when the cluster had one more member. Only ``AlreadyStarted`` comes with recovery steps."""

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await sim.sleep(1.0)
        current = cluster.config("n1")
        outdated = replace(
            current,
            data_dir="/empty",
            initial_cluster_state="existing",
            initial_cluster={**current.initial_cluster, "n4": ("http://n4:2380",)},
        )
        with pytest.raises(AlreadyStarted):
            await plan_first_start(sim.world_for("n1"), outdated)

    in_cluster(test)


def test_new_cluster_bootstraps_with_all_disks_empty() -> None:
    simulation = Simulation(8, members=3)

    async def test() -> None:
        for name in simulation.cluster.names:
            simulation.sim.kill(name)
            simulation.sim.host(name).disk.wipe()
        simulation.cluster.start()
        async with simulation.cluster.client("c1") as client:
            await client.put(b"key", b"value")

    run_checked(simulation, test)


def config(directory: Path, **changes: Any) -> MemberConfig:
    """Return the configuration of a single member on free local ports."""
    return replace(
        MemberConfig(
            name="one",
            data_dir=str(directory),
            listen_client_urls=("http://127.0.0.1:0",),
            listen_peer_urls=("http://127.0.0.1:0",),
            wal_segment_bytes=1 << 16,
        ),
        **changes,
    )


async def start_and_stop(settings: MemberConfig) -> list[str]:
    """Run a real member until it is ready and return its log lines."""
    lines: list[str] = []
    world = real_world("one", seed=1, log_level="debug", write_log=lines.append)
    async with trio.open_nursery() as nursery:
        running: RunningMember = await nursery.start(partial(run_member, world, settings))
        assert len(running.client_addresses) == len(settings.listen_client_urls)
        with trio.fail_after(90):
            await running.ready.wait()
            while not running.replica.machine.cluster_version:  # noqa: ASYNC110 - applied some time after the start
                await trio.sleep(0.005)
        nursery.cancel_scope.cancel()
    return lines


def error_of(group: BaseExceptionGroup[BaseException]) -> BaseException:
    [error] = group.exceptions
    return error_of(error) if isinstance(error, BaseExceptionGroup) else error


async def startup_error(settings: MemberConfig) -> BaseException:
    """Return the error that keeps a member from starting."""
    with pytest.raises(BaseExceptionGroup) as caught:
        await start_and_stop(settings)
    return error_of(caught.value)


async def test_member_logs_readiness_lines_and_stops_cleanly(tmp_path: Path) -> None:
    lines = "\n".join(await start_and_stop(config(tmp_path)))
    for text in ("ready to serve client requests", "published", "closed etcd server"):
        assert text in lines
    assert '"level":"error"' not in lines
    assert lines.count('"caller":"tercet.') == lines.count('"caller":')
    assert lines.index("set initial cluster version") < lines.index("ready to serve client requests")


def stop_at(moment: int, seen: list[str], scope: trio.CancelScope, line: str) -> None:
    """Cancel the scope once ``moment`` lines have been logged."""
    seen.append(line)
    if len(seen) == moment:
        scope.cancel()


async def test_member_cancelled_during_startup_exits(tmp_path: Path) -> None:
    """Cancel at each log line in turn until a startup completes."""
    moments = 0
    started = False
    while not started:
        moments += 1
        seen: list[str] = []
        with trio.CancelScope() as scope:
            world = real_world("n1", seed=1, write_log=partial(stop_at, moments, seen, scope))
            with trio.fail_after(TIMEOUT):
                async with trio.open_nursery() as nursery:
                    running: RunningMember = await nursery.start(run_member, world, config(tmp_path))
                    await running.ready.wait()
                    started = len(seen) < moments
                    nursery.cancel_scope.cancel()
    assert moments > 2


async def test_member_trace_replays_through_core(tmp_path: Path) -> None:
    path = tmp_path / "one.trace"
    await start_and_stop(config(tmp_path / "data", trace_file=str(path)))
    trace = read_trace(path.read_bytes())
    result = verify(trace.records)
    assert (result.verdict, trace.truncated) == ("valid", False)
    assert result.steps > 3


async def test_port_in_use_fails_before_anything_is_written(tmp_path: Path) -> None:
    world = real_world("other", seed=1)
    listener = await world.net.listen("127.0.0.1", 0)
    url = f"http://{listener.address}"
    error = await startup_error(config(tmp_path / "data", listen_client_urls=(url,)))
    listener.close()
    assert isinstance(error, OSError)
    assert not (tmp_path / "data").exists()


async def test_restart_uses_wal_and_ignores_bootstrap_flags(
    tmp_path: Path,
) -> None:
    await start_and_stop(config(tmp_path))
    others = {"two": ("http://127.0.0.1:1",)}
    again = await start_and_stop(config(tmp_path, initial_cluster=others))
    assert any("recovered the log" in line and '"fresh":false' in line for line in again)
    joins = config(tmp_path, initial_cluster_state="existing", initial_cluster_token="another")
    assert any('"fresh":false' in line for line in await start_and_stop(joins))


async def test_restart_does_not_require_cluster_token(tmp_path: Path) -> None:
    """As in etcd, no bootstrap flag is needed after the first start."""
    await start_and_stop(config(tmp_path, initial_cluster_token="mine"))
    assert any('"fresh":false' in line for line in await start_and_stop(config(tmp_path)))


async def test_moved_member_restarts_with_stale_initial_cluster(tmp_path: Path) -> None:
    """Operators rarely update the flags in their service units after ``member update``."""
    await start_and_stop(config(tmp_path))
    for flags in (["--initial-cluster=one=http://127.0.0.1:2380"], ["--initial-cluster=nonsense"]):
        parsed = parse(["--name=one", "--initial-advertise-peer-urls=http://127.0.0.1:1", *flags], {}).config
        again = config(
            tmp_path, initial_cluster=parsed.initial_cluster, name="renamed",
            initial_cluster_problem=parsed.initial_cluster_problem,
            initial_advertise_peer_urls=parsed.initial_advertise_peer_urls,
        )  # fmt: skip
        assert any('"fresh":false' in line for line in await start_and_stop(again))


def test_peer_urls_are_compared_by_resolved_address() -> None:
    """One flag may use a host name and the other an IP address."""

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        world = sim.world_for("n1")
        (address,) = await world.net.lookup_host("n1")
        assert await same_urls(world, ("http://n1:2380",), (f"http://{address}:2380",))
        assert not await same_urls(world, ("http://n1:2380",), (f"http://{address}:2381",))
        assert not await same_urls(world, ("http://n1:2380",), (f"https://{address}:2380",))
        assert not await same_urls(world, ("http://localhost:2380",), ("http://127.0.0.1:2380",))
        with pytest.raises(UnknownHost, match="cannot resolve the peer host nobody"):
            await same_urls(world, ("http://nobody:2380",), ("http://n1:2380",))

    in_cluster(test, members=1)


async def test_advertised_url_missing_from_initial_cluster_is_rejected(tmp_path: Path) -> None:
    error = await startup_error(config(tmp_path, initial_cluster={"one": ("http://127.0.0.1:1",)}))
    assert str(error) == (
        "--initial-cluster has one=http://127.0.0.1:1 but missing from"
        " --initial-advertise-peer-urls=http://localhost:2380"
    )


async def test_data_with_different_cluster_token_is_rejected(tmp_path: Path) -> None:
    await start_and_stop(config(tmp_path))
    error = await startup_error(config(tmp_path, initial_cluster_token="another"))
    assert isinstance(error, BootstrapError) and 'its token is "etcd-cluster"' in str(error)


async def test_member_missing_from_initial_cluster_is_rejected(tmp_path: Path) -> None:
    others = {"two": ("http://127.0.0.1:1",)}
    error = await startup_error(config(tmp_path, initial_cluster=others))
    assert isinstance(error, ValueError) and 'local name "one"' in str(error)


async def test_bootstrap_raises_deferred_initial_cluster_error(tmp_path: Path) -> None:
    problem = parse(["--name=one", "--initial-cluster=nonsense"], {}).config.initial_cluster_problem
    error = await startup_error(config(tmp_path, initial_cluster_problem=problem))
    assert isinstance(error, ValueError) and str(error) == problem != ""


async def test_invalid_start_count_file_raises_corruption(tmp_path: Path) -> None:
    await start_and_stop(config(tmp_path))
    (tmp_path / "member" / "start-count").write_bytes(b"\0\0\0")
    assert isinstance(await startup_error(config(tmp_path)), Corruption)
