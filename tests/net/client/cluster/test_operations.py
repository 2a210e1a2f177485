"""A program reads its cluster's health, transfers the leadership, updates a member and saves a snapshot."""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path

import pytest
import trio
from click.testing import CliRunner

import tercet
from tercet.core.etcd.snapshot import Import
from tercet.net.cli.ctl.definitions.etcdctl import ETCDCTL
from tercet.net.cli.ctl.run import run_program
from tercet.net.cli.ctl.top import top
from tercet.net.server.services import maintenance

from tests.support.e2e.processes import TIMEOUT, free_ports
from tests.support.net.client.world import ClusterEnv, with_cluster

pytestmark = pytest.mark.costly


def keys_in(path: Path) -> set[bytes]:
    data = path.read_bytes()
    snapshot = Import(lambda offset, length: data[offset : offset + length], len(data))
    return {record.key for record in snapshot.records()}


def connect(env: ClusterEnv, *names: str) -> tercet.Client:
    return tercet.connect(map(env.cluster.client_url, names), world=env.sim.world_for("app"))


def isolate_n1(env: ClusterEnv) -> None:
    network = env.sim.network
    for link in network.links(["n1"], ["n2", "n3"]) + network.links(["n2", "n3"], ["n1"]):
        link.cut = 1


def test_transfer_returns_only_when_the_target_leads() -> None:
    async def test(env: ClusterEnv) -> None:
        async with connect(env, "n1") as db:
            ids = {member.name: member.id for member in await db.members()}
            for name in ("n2", "n3", "n3", "n1", "n2"):
                await db.transfer_leadership(ids[name])
                assert env.cluster.leader() == name
            await db.transfer_leadership()
            assert env.cluster.leader() in ("n1", "n3")
            with pytest.raises(tercet.Rejected, match="bad leader transferee"):
                await db.transfer_leadership(1234)
            await db.transfer_leadership(ids["n1"])
            isolate_n1(env)
            with pytest.raises(tercet.TercetError):  # it still takes itself for the leader
                await db.transfer_leadership(ids["n1"])
        async with connect(env, "n2") as db:
            await db.put("a", "1", idempotent=True)
            with pytest.raises(tercet.OutcomeUnknown):
                await db.transfer_leadership(ids["n1"])

    with_cluster(test, members=3)


def test_transfer_finds_the_leader_if_followers_do_not_forward(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(env: ClusterEnv) -> None:
        async with connect(env, "n1", "n2", "n3") as db:
            for name in ("n3", "n2", "n1"):
                await db.transfer_leadership(env.cluster.replicas[name].member_id)
                assert env.cluster.leader() == name
                await env.sim.sleep(0.5)

    monkeypatch.setattr(maintenance, "FORWARD_TRANSFER", "ignored")  # as by etcd
    with_cluster(test, members=3)


def test_health_looks_past_an_isolated_endpoint() -> None:
    async def test(env: ClusterEnv) -> None:
        async with connect(env, "n1") as only_n1, connect(env, "n1", "n2") as db:
            await env.sim.sleep(2)
            assert (await db.health()).tolerated_failures == 1
            isolate_n1(env)
            await env.sim.sleep(6)
            assert (await only_n1.health()).state == "out_of_reach"
            health = await db.health()
            assert (health.state, health.tolerated_failures) == ("degraded", 0)
            assert "n1 is not in contact with the leader" in health.summary
            env.sim.crash("n3")
            assert not (await db.health()).accepts_writes

    with_cluster(test, members=3)


def test_failed_or_cancelled_save_leaves_the_earlier_snapshot() -> None:
    path = Path("backup.db")

    async def program() -> None:
        async with tercet.connect() as db:
            revision = await db.put("old", "1")
            assert await db.save_snapshot(path) == revision
            await db.put("new", "1")
            with pytest.raises(OSError, match="could not open"):
                await db.save_snapshot("missing/backup.db")

    async def program_without_cluster() -> None:
        async with tercet.connect() as db:
            with pytest.raises(tercet.Rejected):
                await db.save_snapshot(path)
            with trio.move_on_after(1):
                await db.save_snapshot(path)
        assert keys_in(path) == {b"old"}
        assert not await trio.Path("backup.db.part").exists()

    async def test(world: tercet.SimulatedWorld) -> None:
        await world.clients[0].run(program)
        world.crash(world.members[0])
        await world.clients[0].run(program_without_cluster)

    tercet.SimulatedWorld(1, members=1, clients=1).run(test)


def test_all_clients_and_commands_operate_a_member_without_a_client_port(tmp_path: Path) -> None:
    first, second, spare, endpoint = (f"http://127.0.0.1:{port}" for port in free_ports(4))
    member = partial(
        tercet.member, initial_cluster=f"n1={first},n2={second}", log_level="fatal", timeout=TIMEOUT
    )

    async def operate(db: tercet.Client, key: str) -> None:
        for voter in sorted(await db.members(), key=lambda voter: voter.name):
            await db.transfer_leadership(voter.id)
            revision = await db.put(key, "1")
            assert (await db.health()).leader == voter.id
        assert await db.save_snapshot(tmp_path / key) == revision
        assert key.encode() in keys_in(tmp_path / key)

    async def operate_remotely(key: str) -> None:
        async with tercet.connect(endpoint, timeout=TIMEOUT) as db:
            await operate(db, key)

    def operate_blocking() -> None:
        trio.run(operate_remotely, "trio")
        shown = CliRunner().invoke(top, ["--once", "--endpoints", endpoint])
        assert shown.exit_code == 0 and "unreachable" not in shown.output
        assert shown.output.splitlines()[-1].split()[:2] == ["n2", "leader"]
        with tercet.connect_sync(endpoint, timeout=TIMEOUT) as db:
            own_id = db.status().header.member_id
            assert run_program(ETCDCTL, ["move-leader", f"{own_id:x}", "--endpoints", endpoint], {}) == 0
            assert db.status().leader == own_id
            db.transfer_leadership()
            assert db.put("blocking", "1") == db.save_snapshot(tmp_path / "blocking")
            assert db.health().leader not in (0, own_id)
            assert any(spare in voter.peer_urls for voter in db.update_member(own_id, [first, spare]))

    async def run_first(done: asyncio.Event) -> None:
        async with member("n1", data_dir=tmp_path / "n1", listen_client_urls=endpoint):
            await done.wait()

    async def main() -> None:
        done = asyncio.Event()
        async with asyncio.TaskGroup() as group:
            group.create_task(run_first(done))
            async with member("n2", data_dir=tmp_path / "n2", listen_client_urls=[]) as db:
                await operate_remotely("asyncio")
                await operate(db, "embedded")
                await asyncio.to_thread(operate_blocking)
            done.set()

    asyncio.run(main())
