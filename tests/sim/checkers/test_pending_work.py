"""Leaks, lost wake-ups, stalls and ended tasks are found during a run, before a restart can hide them."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import trio

import tercet
from tercet.jepsen_like.campaign.plan import run_plan
from tercet.net.background.lease_expiry import LeaseExpirer
from tercet.net.member import _Member
from tercet.net.server.machines.router import Router
from tercet.net.storage.alarm_monitor import AlarmMonitor
from tercet.net.storage.committer import Committer
from tercet.sim.search.plan import read_plan
from tercet.sim.search.runs import WorldConfig, run_test
from tercet.sim.simulation import Simulation
from tercet.sim.world.host import CURRENT_PROCESS

from tests.support.plugins.seeds import Scan
from tests.support.sim.checkers.components import Components, components_of, put_keys
from tests.tools.zoo.simulator_search import hinted_plans


def violations_after(damage: Callable[[Components], object], seconds: float) -> list[str]:
    """Damage a sole member, write a key, and restart the member after ``seconds``."""
    simulation = Simulation(1, members=1)

    async def main() -> None:
        await simulation.boot()
        await simulation.sim.sleep(0.5)
        damage(components_of(simulation, "n1"))
        await put_keys(simulation, "n1", 1)
        await simulation.sim.sleep(seconds)
        simulation.sim.kill("n1")
        simulation.sim.restart("n1")
        await simulation.sim.sleep(0.5)

    simulation.run(main)
    return list(map(str, simulation.violations()))


def test_leaked_slot_is_reported() -> None:
    def leak(member: Components) -> None:
        member[Router]._forwards += 1

    expected = "exact counters on n1: Router._forwards is 1, but its holders have 0"
    assert violations_after(leak, 1.1) == [expected]


@pytest.mark.costly
def test_lock_that_is_never_released_exceeds_the_deadline_of_the_commit() -> None:
    def lock(member: Components) -> None:
        member[Committer]._busy.acquire_nowait()

    assert violations_after(lock, 2.0) == []
    expected = "bounded wait on n1: no progress for 3 s: the backend does not commit applied entries"
    assert violations_after(lock, 4.0) == [expected]


def test_slow_disk_does_not_count_against_a_deadline() -> None:
    def slow_down(member: Components) -> None:
        def after_apply() -> None:
            disk.slow_factor = 20_000_000_000 // disk.sync_latency_ns

        disk = member[_Member]._task.context[CURRENT_PROCESS].host.disk
        replica = member[Committer]._replica
        assert replica is not None
        replica.on_applied.append(after_apply)

    assert violations_after(slow_down, 6.0) == []


def test_background_task_that_returns_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    run = LeaseExpirer.run

    async def run_briefly(self: LeaseExpirer) -> None:
        with trio.move_on_after(0.5):
            await run(self)

    run_briefly.__qualname__ = run.__qualname__
    monkeypatch.setattr(LeaseExpirer, "run", run_briefly)
    expected = "background tasks run on n1: the task LeaseExpirer.run has ended"
    assert violations_after(lambda _: None, 1.1) == [expected]


def test_task_of_an_embedded_member_that_returns_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    async def run_briefly(self: AlarmMonitor) -> None:
        await trio.sleep(0.5)

    async def serve() -> None:
        async with tercet.member("solo"):
            await trio.sleep(2)

    async def test(world: tercet.SimulatedWorld) -> None:
        await world.host("solo").run(serve)

    run_briefly.__qualname__ = AlarmMonitor.run.__qualname__
    monkeypatch.setattr(AlarmMonitor, "run", run_briefly)
    with pytest.raises(tercet.PropertyViolation, match=r"the task AlarmMonitor\.run has ended"):
        tercet.SimulatedWorld(1).run(test)


@pytest.mark.nightly
def test_task_of_a_disabled_feature_may_end_after_a_pause_at_any_step_of_the_start() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        await world.wait_until_healed()
        await trio.sleep(1.5)

    for step in range(1, 51):
        plan = read_plan(f"{step},pct,kill@0+100:n1,pause-at-step@50+1000:n1={step}")
        assert run_test(test, WorldConfig(members=1, clients=0, limit=60), plan).error is None, plan


@pytest.mark.costly
@pytest.mark.parametrize(("mutation", "rule"), [
    ("failed-proposal-keeps-bytes", "exact counters"),
    ("read-does-not-wake-node", "no lost wake-up"),
    ("closed-stream-keeps-watchers", "no work remains"),
])  # fmt: skip
def test_planted_liveness_bug_is_found(mutation: str, rule: str, scan: Scan) -> None:
    outcomes = (
        run_plan(plan)[0] for seed in scan(range(1, 21)) for plan in hinted_plans(mutation, seed, 1, None)
    )
    causes = (outcome.violations[0].cause() for outcome in outcomes if outcome.violations)
    assert ("liveness", rule) in causes
