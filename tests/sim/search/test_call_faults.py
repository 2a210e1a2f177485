"""The default search aims faults at calls between processes, and at the awaits of their methods."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import pytest
import trio

import tercet
from tercet.sim.search.fault_points import Attempt
from tercet.sim.search.plan import TestPlan
from tercet.sim.search.runs import WorldConfig, run_test
from tercet.sim.search.space import SearchSpace
from tercet.sim.search.summary import Summary
from tercet.sim.search.tables import QuickTable
from tercet.sim.testbed.sent_requests import Effect

from tests.support.plugins.tiers import nightly
from tests.support.sim.search import remote_services as services
from tests.support.sim.search.invocations import invoke
from tests.support.sim.search.remote_services import Deployment, Wallet, keep_serving

pytestmark = pytest.mark.costly

CONNECTED = Deployment()
DEPLOYMENTS = [CONNECTED, Deployment("asyncio"), Deployment("trio", True), Deployment("asyncio", True)]
#: The error of each mistake, and the fault that finds it.
MISTAKES = {
    "retried_payment": "an order was paid twice(?s:.*)reset b, right before a replies to Wallet.pay of b",
    "leaked_slot": "a slot was never returned(?s:.*)reset a, right after a task of a begins to wait in query",
    "detached_command": "a command has outlived its caller(?s:.*) b, .*after a starts Shell.run for b",
    "unfenced_write": "a former owner has written(?s:.*)slow-sender",
}
#: A test with threads first makes some runs without faults.
RUNS_MAX = {"trio": 10, "asyncio": 20}


@pytest.mark.parametrize("deployment", [CONNECTED, *map(nightly, DEPLOYMENTS[1:])], ids=str)
@pytest.mark.parametrize("name", MISTAKES)
def test_default_search_finds_the_mistake_in_few_runs(name: str, deployment: Deployment) -> None:
    passed_runs = []

    @tercet.simulate(members=deployment.members)
    async def test(world: tercet.SimulatedWorld) -> None:
        await getattr(services, name)(world, deployment)
        passed_runs.append(world.digest)

    summary = invoke(test, collects_summary=True).summary
    with pytest.raises(AssertionError, match=MISTAKES[name]):
        test()
    assert passed_runs
    assert int(str(summary).split()[0]) <= RUNS_MAX[deployment.loop]


@pytest.mark.parametrize("deployment", [CONNECTED, *map(nightly, DEPLOYMENTS[1:])], ids=str)
@pytest.mark.parametrize(
    "name", ["retried_payment", "leaked_slot", "detached_command", nightly("unfenced_write")]
)
def test_correct_version_survives_the_main_faults(name: str, deployment: Deployment) -> None:
    @tercet.simulate(members=deployment.members)
    async def test(world: tercet.SimulatedWorld) -> None:
        await getattr(services, name)(world, deployment, is_correct=True)

    summary = invoke(test, is_quick=True, collects_summary=True).summary
    test()
    assert "1 distinct remote call: " in str(summary)
    assert "silent death 1 of 1" in str(summary)
    assert "missed" not in str(summary)
    if name == "leaked_slot":
        assert "distinct awaits of tasks: cancellation 2 of 2" in str(summary)


@pytest.mark.nightly
@pytest.mark.parametrize("name", MISTAKES)
def test_correct_version_passes_the_default_search(name: str) -> None:
    @tercet.simulate(members=1)
    async def test(world: tercet.SimulatedWorld) -> None:
        await getattr(services, name)(world, CONNECTED, is_correct=True)

    summary = invoke(test, collects_summary=True).summary
    test()
    assert "long partition of the callee 1 of 1, long partition of the caller 1 of 1" in str(summary)


def planned_attempts(test, members: int = 1) -> list[Attempt]:
    baseline = run_test(test, WorldConfig(members=members, clients=0, limit=60), TestPlan())
    assert baseline.error is None
    kinds = ("reset", "kill", "power-cut", "pause", "isolate")
    return QuickTable(SearchSpace(baseline, kinds, members), Summary()).pool.at_requests


def targets_at_calls(test) -> dict[str, tuple[str, ...]]:
    attempts = planned_attempts(test)
    return {
        item.name: item.faults[0].targets for item in attempts if item.points[0].io.event == "remote-start"
    }


async def pay() -> None:
    async with tercet.connect() as db:
        await db.at("main").call(Wallet.pay, "order")


def test_call_of_the_test_function_gets_only_the_faults_of_its_callee() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        CONNECTED.start(world, a=partial(keep_serving, Wallet(True)))
        await pay()

    names = ["lost reply", "crash of the callee", "long pause of the callee", "long partition of the callee"]
    assert targets_at_calls(test) == dict.fromkeys(names, ("a",))


def test_call_to_the_test_function_gets_only_the_faults_of_its_caller() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect() as db, db.serve(Wallet(True), "main"):
            await world.host("b").run(pay)

    faults = ["crash", "long pause", "long partition"]
    names = ["lost reply", "silent death", *(f"{fault} of the caller" for fault in faults)]
    assert targets_at_calls(test) == dict.fromkeys(names, ("b",))


def test_call_within_a_host_gets_no_fault() -> None:
    async def serve_and_pay() -> None:
        async with tercet.connect() as db, db.serve(Wallet(True), "main"):
            await pay()

    async def test(world: tercet.SimulatedWorld) -> None:
        await world.host("a").run(serve_and_pay)

    assert targets_at_calls(test) == {}


@pytest.mark.parametrize("deployment", DEPLOYMENTS[:3], ids=str)
def test_pings_and_served_keys_count_as_no_writes(deployment: Deployment) -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        await services.detached_command(world, deployment, is_correct=True)

    requests = {item.points[0].request for item in planned_attempts(test, deployment.members)}
    assert {request.effect for request in requests} == {Effect.CALL, Effect.AWAIT, Effect.ROUTINE}


def test_caller_of_a_short_method_dies_while_it_runs() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect() as db, db.serve(Sleeper(), "main"):
            await world.host("b").run(nap)

    class Sleeper:
        @tercet.remote
        async def sleep(self, seconds: float) -> None:
            await trio.sleep(seconds)

    async def nap() -> None:
        async with tercet.connect() as db:
            with suppress(tercet.OutcomeUnknown):
                await db.at("main").call(Sleeper.sleep, 0.101)
                await db.at("main").call(Sleeper.sleep, 3)

    deaths = [item.faults[0] for item in planned_attempts(test) if item.name == "silent death"]
    assert sorted((death.count, death.lag) for death in deaths) == [(1, 50), (2, 250)]
