"""Campaigns give each start of a member its own settings, and find the bugs that need them."""

from __future__ import annotations

from dataclasses import asdict
from random import Random

import pytest
from msgspec.structs import replace

from tercet.jepsen_like.campaign.plan import run_plan
from tercet.net.config.member_config import MemberConfig, SharedLimits
from tercet.sim.cluster import Cluster
from tercet.sim.faults.mixed_settings import SHARED_LIMITS, generate_settings
from tercet.sim.simulation import Simulation

from tests.support.plans import seeded_plan
from tests.support.plugins.seeds import Scan
from tests.support.simulated_cluster import run_checked
from tests.tools.default_campaign import default_plans


def timings(cluster: Cluster) -> list[tuple[int, int, bool]]:
    configs = [cluster.states[name].config for name in cluster.names]
    return [(config.tick_ms, config.election_ticks, config.read_only_lease) for config in configs]


@pytest.mark.costly
def test_settings_differ_between_members_and_change_at_restarts() -> None:
    simulation = Simulation(1, members=5)
    cluster = simulation.cluster
    cluster.vary = lambda config, rng: generate_settings(config, rng, fixed=())

    async def test() -> None:
        first = timings(cluster)
        for name in cluster.names:
            simulation.sim.kill(name)
            simulation.sim.restart(name)
        await simulation.sim.sleep(0.5)
        assert len(set(first)) > 1
        assert timings(cluster) != first

    run_checked(simulation, test)


def test_settings_keep_what_the_run_and_its_workloads_need() -> None:
    config = MemberConfig(election_timeout_ms=500, limits={"watcher_events": 7})
    for seed in range(50):
        settings = generate_settings(config, Random(seed), fixed=("enable_v2", "enable_lease_checkpoint"))
        assert not settings.keys() & {"enable_v2", "enable_lease_checkpoint", "lease_checkpoint_interval"}
        assert 5 * settings["heartbeat_interval_ms"] <= settings["election_timeout_ms"] <= 500
        assert settings["limits"]["watcher_events"] == 7


def test_every_shared_limit_has_small_values() -> None:
    for name, default in asdict(SharedLimits()).items():
        assert max(SHARED_LIMITS[name]) < default


def test_most_runs_of_the_default_campaign_have_mixed_settings() -> None:
    assert sum(plan.mixed_settings for plan in default_plans(range(1, 5))) == 3


@pytest.mark.costly
@pytest.mark.parametrize(
    ("mutation", "workload", "faults", "rule"),
    [
        ("promise-forgotten-at-restart", "register", "crash", "leader lease (thesis 6.4.1)"),
        ("busy-peer-ends-keep-alive", "lease-expiry,leases,members", "none", "load only delays renewals"),
        ("compaction-cancels-watchers", "mix,watchers", "compact", "compaction cancels only slow watchers"),
    ],
)
def test_planted_bug_is_found(mutation: str, workload: str, faults: str, rule: str, scan: Scan) -> None:
    for seed in scan(range(1, 30)):
        plan = seeded_plan(
            seed=seed, pause_ms=1000, seconds=3.0, clients=2, workloads=tuple(workload.split(",")),
            faults=faults, mixed_settings=True,
            fail_fast=True,
        )  # fmt: skip
        outcome, _ = run_plan(replace(plan, mutation=mutation))
        if rule in [violation.cause()[1] for violation in outcome.violations]:
            return
    pytest.fail("no seed has found the bug")
