"""The variable disables the safeguards that it names, and no others."""

from __future__ import annotations

import re

import pytest

from tercet.net.cli.ctl.definitions.etcdutl import ETCDUTL
from tercet.net.cli.ctl.run import run_program
from tercet.net.common.safeguards import VARIABLE, Safeguard
from tercet.net.config.data_directory import DataDirectory
from tercet.net.server.http.health import HealthChecks
from tercet.sim.cluster import Cluster
from tercet.sim.world.world import SimWorld

from tests.support.net.startup.disasters import (
    get,
    in_unchecked_cluster,
    member_names,
    put,
    reboot,
    take_failure,
    warnings_of,
)
from tests.support.paths import ROOT


def all_except(safeguard: Safeguard) -> str:
    return ",".join(other for other in Safeguard if other != safeguard)


def test_reference_lists_every_safeguard() -> None:
    page = (ROOT / "docs/reference/etcd-differences.md").read_text()
    section = page.split("\n## Safeguards")[1].split("\n## ")[0]
    assert re.findall(r"^\| `(.+?)`", section, re.MULTILINE) == list(Safeguard)


def test_tool_rejects_an_unknown_name(capsys: pytest.CaptureFixture[str]) -> None:
    assert run_program(ETCDUTL, ["version"], {VARIABLE: "force-once, typo"}) == 1
    assert 'unknown safeguard "typo"' in capsys.readouterr().err


@pytest.mark.costly
def test_member_rejects_an_unknown_name() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        sim.environment[VARIABLE] = "typo"
        await reboot(sim, "n1")
        assert 'unknown safeguard "typo"' in str(take_failure(sim, "n1"))

    in_unchecked_cluster(test, members=1)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("safeguard", "stored", "error"),
    [
        (Safeguard.CLUSTER_TOKEN, {"token": "other"}, "another cluster"),
        (Safeguard.INCOMPLETE_RESTORE, {"token": "production", "is_restoring": True}, "is incomplete"),
    ],
)
def test_rejected_directory_starts_without_its_safeguard(
    safeguard: Safeguard, stored: dict[str, object], error: str
) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await put(cluster, "n1", b"value")
        cluster.reconfigure("n1", initial_cluster_token="production")
        DataDirectory(sim.world_for("n1"), "/data").update_identity(**stored)
        await sim.sleep(1.0)  # blocking writes run ahead of virtual time
        sim.environment[VARIABLE] = all_except(safeguard)
        await reboot(sim, "n1")
        assert error in str(take_failure(sim, "n1"))
        sim.environment[VARIABLE] = safeguard
        await reboot(sim, "n1")
        assert await get(cluster, "n1") == b"value"
        assert safeguard in warnings_of(sim, "n1", "safeguards are disabled")[-1]

    in_unchecked_cluster(test, members=1)


@pytest.mark.costly
def test_wiped_member_rejoins_only_without_both_safeguards() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await put(cluster, "n1", b"value")
        sim.crash("n3")
        sim.host("n3").disk.wipe()
        await reboot(sim, "n1", "n2")  # the new leader does not know what n3 has acknowledged
        cluster.reconfigure("n3", initial_cluster_state="existing")
        for safeguard in (Safeguard.EMPTY_REJOIN, Safeguard.STORED_DIAGNOSIS):
            sim.environment[VARIABLE] = all_except(safeguard)
            await reboot(sim, "n3")
            assert sim.world_for("n3").disk.list("/data/member") == ["identity"]
        sim.environment[VARIABLE] = "empty-rejoin,stored-diagnosis"
        await reboot(sim, "n3")
        assert await get(cluster, "n3") == b"value"

    in_unchecked_cluster(test)


@pytest.mark.costly
def test_repeated_force_flag_removes_healthy_peers_only_without_both_safeguards() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        cluster.reconfigure("n1", force_new_cluster=True)
        for safeguard in (Safeguard.FORCE_PEER_CHECK, Safeguard.FORCE_ONCE):
            sim.environment[VARIABLE] = all_except(safeguard)
            await reboot(sim, "n1")
            assert member_names(cluster, "n1") == ["n1", "n2", "n3"]
        sim.environment[VARIABLE] = "force-once,force-peer-check"
        await reboot(sim, "n1")
        assert member_names(cluster, "n1") == ["n1"]

    in_unchecked_cluster(test)


@pytest.mark.costly
def test_unfit_member_fails_readiness_only_with_its_safeguard() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        sim.host("n1").disk.commit_ns = 30_000_000_000
        async with cluster.client("c1") as client:
            await client.put(b"key", b"value")
        await sim.sleep(5)
        checks = HealthChecks(cluster.replicas["n1"], None)
        assert await checks.run(sim.world_for("n1"), "readyz", "fitness")
        sim.environment[VARIABLE] = "fitness-check"
        assert not await checks.run(sim.world_for("n1"), "readyz", "fitness")

    in_unchecked_cluster(test, members=1)
