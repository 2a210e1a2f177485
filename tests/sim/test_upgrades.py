"""Simulated clusters whose members support different apply versions.

All members share one process. The tests therefore add a version to this build, and model an older member with
``max_apply_version`` or by removing that version again. tests/e2e/upgrades/test_rolling_upgrade.py runs
two builds in separate processes.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest
import trio

from tercet.core import apply_version
from tercet.core.errors import CannotApply
from tercet.core.machine import ApplyResult, Command
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.client import RpcClient
from tercet.sim.checkers.convergence import ConvergenceChecker
from tercet.sim.checkers.restart import RATES
from tercet.sim.faults.operator import call_unary
from tercet.sim.simulation import Simulation

from tests.support.simulated_cluster import Expected, run_checked

OLD = apply_version.SUPPORTED[-1]
NEW = OLD + 1
UNRECOVERABLE = "recoverable disk"


class Upgrade:
    """Three members that announce versions up to ``OLD``."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, **options: object) -> None:
        self._monkeypatch = monkeypatch
        self.use_build(NEW)
        settings = {"max_apply_version": OLD, "strict_reconfig_check": False, **options}
        self.simulation = Simulation(3, members=3, options=settings)
        self.sim = self.simulation.sim
        self.cluster = self.simulation.cluster

    def use_build(self, newest: int) -> None:
        self._monkeypatch.setattr(apply_version, "SUPPORTED", range(apply_version.INITIAL, newest + 1))

    async def use_old_build(self, client: RpcClient) -> None:
        """Go back to the old build. That violates ``UNRECOVERABLE``: no upgraded member could restart now."""
        self.use_build(OLD)
        self._monkeypatch.setitem(RATES, "a backend commit", 1.0)
        await client.put(b"key", b"commit")
        await self.sim.sleep(1.0)

    def run(
        self, body: Callable[[RpcClient], Awaitable[None]], expects: Expected = (), active: int = OLD
    ) -> None:
        async def main() -> None:
            self.sim.adopt("app")
            async with self.cluster.client("app") as client:
                assert await self.settled_versions() == {active}
                await body(client)

        run_checked(self.simulation, main, expects=expects)

    def restart(self, name: str, limit: int = 0) -> None:
        if self.sim.running(name):
            self.sim.kill(name)
        self.cluster.options_of[name] = {"max_apply_version": limit}
        self.cluster.start_one(name)

    async def settled_versions(self) -> set[int]:
        """Leave time for an election and several polls; return the versions of the running members."""
        await self.sim.sleep(6.0)
        nodes = self.cluster.replicas
        return {nodes[name].machine.apply_version.active for name in nodes if self.sim.running(name)}

    async def upgrade_all(self) -> None:
        for name in self.cluster.names:
            self.restart(name)
        assert await self.settled_versions() == {NEW}

    def logged(self, message: str) -> list[dict[str, object]]:
        lines = (line for name in self.cluster.names for line in self.sim.host(name).lines)
        return [dict(fields) for _, _, text, fields in lines if text == message]

    def stop_reason(self, name: str) -> str:
        """Return the error with which a member has exited, and accept that exit."""
        _, stopped, error = self.sim.failures.pop()
        assert stopped == name and isinstance(error, CannotApply)
        return str(error)


@pytest.mark.costly
def test_version_rises_only_after_the_last_member_and_the_learner(monkeypatch: pytest.MonkeyPatch) -> None:
    upgrade = Upgrade(monkeypatch)

    async def body(client: RpcClient) -> None:
        request = rpc.MemberAddRequest(peerURLs=["http://n4:2380"], isLearner=True)
        learner = (await call_unary(client, "Cluster/MemberAdd", request)).member.ID
        upgrade.cluster.join("n4", upgrade.cluster.names)
        for name in ("n1", "n2", "n3"):
            upgrade.restart(name)
            assert await upgrade.settled_versions() == {OLD}
        waiting = upgrade.logged("waiting for members to support the next apply version")
        blocker = f"{learner:x}: {apply_version.describe(range(apply_version.INITIAL, NEW))}"
        assert [blocker] in [one["members"] for one in waiting]
        upgrade.restart("n4")
        assert await upgrade.settled_versions() == {NEW}
        assert ConvergenceChecker(upgrade.cluster).violation() is None

    upgrade.run(body)
    assert [one["apply_version"] for one in upgrade.logged("apply version is active")].count(NEW) == 4


@pytest.mark.costly
def test_stopped_member_blocks_the_activation_and_can_be_rolled_back(monkeypatch: pytest.MonkeyPatch) -> None:
    upgrade = Upgrade(monkeypatch)

    async def body(client: RpcClient) -> None:
        upgrade.restart("n1")
        await upgrade.settled_versions()
        upgrade.sim.kill("n1")
        upgrade.restart("n2")
        upgrade.restart("n3")
        assert await upgrade.settled_versions() == {OLD}
        upgrade.restart("n1", OLD)
        assert await upgrade.settled_versions() == {OLD}

    upgrade.run(body)


def found_without_n3(seconds: float, **limits: int) -> tuple[str | None, set[int]]:
    """Return the leader and the active versions ``seconds`` after the first election of n1 and n2."""
    simulation = Simulation(3, members=3)
    cluster = simulation.cluster
    for name, limit in limits.items():
        cluster.reconfigure(name, max_apply_version=limit)
    results = []

    async def main() -> None:
        cluster.start_one("n1")
        cluster.start_one("n2")
        with trio.fail_after(15):
            while cluster.leader() is None:
                await simulation.sim.sleep(0.05)
        await simulation.sim.sleep(seconds)
        versions = {replica.machine.apply_version.active for replica in cluster.replicas.values()}
        results.append((cluster.leader(), versions))

    simulation.run(main)
    assert not simulation.sim.failures
    return results[0]


@pytest.mark.parametrize("seconds", [0.3, 10.0], ids=["at once", "after a poll"])
def test_founder_that_is_down_blocks_only_the_versions_after_the_baseline(
    monkeypatch: pytest.MonkeyPatch, seconds: float
) -> None:
    monkeypatch.setattr(apply_version, "SUPPORTED", range(apply_version.INITIAL, NEW + 1))
    _, versions = found_without_n3(seconds)
    assert versions == {apply_version.BASELINE}


def test_connected_member_that_lacks_the_baseline_blocks_it() -> None:
    older = apply_version.BASELINE - 2
    leader, _ = found_without_n3(0.0)
    follower = "n2" if leader == "n1" else "n1"
    assert found_without_n3(2.0, **{follower: older}) == (leader, {older})


def test_gated_command_does_not_reach_the_log_before_the_activation(monkeypatch: pytest.MonkeyPatch) -> None:
    upgrade = Upgrade(monkeypatch)
    monkeypatch.setitem(apply_version.INTRODUCED_IN, Command.DOWNGRADE, NEW)

    async def body(client: RpcClient) -> None:
        replica = upgrade.cluster.replicas["n1"]
        before = replica.commit_index
        results: list[ApplyResult | RpcError] = []
        replica.requests.propose(Command.DOWNGRADE, b"", results.append)
        with pytest.raises(RpcError, match=f"requires apply version {NEW}") as raised:
            await replica.requests.propose_and_wait(Command.DOWNGRADE, b"")
        assert results == [raised.value] and replica.commit_index == before

    upgrade.run(body)


@pytest.mark.costly
def test_rollback_after_the_activation_stops_at_startup(monkeypatch: pytest.MonkeyPatch) -> None:
    upgrade = Upgrade(monkeypatch)

    async def body(client: RpcClient) -> None:
        await upgrade.upgrade_all()
        serving = upgrade.cluster.replicas["n3"]
        await upgrade.use_old_build(client)
        upgrade.restart("n3")
        await upgrade.settled_versions()
        assert upgrade.cluster.replicas["n3"] is serving, "the older build must not get as far as serving"
        upgrade.use_build(NEW)
        upgrade.restart("n3")
        assert await upgrade.settled_versions() == {NEW} and upgrade.sim.running("n3")
        assert f"the cluster's state requires apply version {NEW}" in upgrade.stop_reason("n3")

    upgrade.run(body, expects=[UNRECOVERABLE])


@pytest.mark.costly
@pytest.mark.parametrize(("snapshot_count", "source"), [(10_000, "log"), (10, "state")])
def test_older_build_that_joins_stops_at_the_log_entry_or_the_snapshot(
    monkeypatch: pytest.MonkeyPatch, snapshot_count: int, source: str
) -> None:
    upgrade = Upgrade(monkeypatch, snapshot_count=snapshot_count, snapshot_catchup_entries=2)

    async def body(client: RpcClient) -> None:
        await upgrade.upgrade_all()
        for number in range(30):
            await client.put(b"key", b"%d" % number)
        await call_unary(client, "Cluster/MemberAdd", rpc.MemberAddRequest(peerURLs=["http://n4:2380"]))
        await upgrade.use_old_build(client)
        upgrade.cluster.join("n4", upgrade.cluster.names)
        await upgrade.settled_versions()
        assert upgrade.cluster.replicas["n4"].machine.revision == 1, (
            "no write after the activation is applied"
        )
        upgrade.use_build(NEW)
        upgrade.restart("n4")
        assert await upgrade.settled_versions() == {NEW}
        assert ConvergenceChecker(upgrade.cluster).violation() is None
        assert f"the cluster's {source} requires apply version {NEW}" in upgrade.stop_reason("n4")

    upgrade.run(body, expects=[UNRECOVERABLE])
