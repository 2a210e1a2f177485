"""What a simulated test reports about jobs, and where its search aims."""

from __future__ import annotations

import re

import pytest
import trio

import tercet
from tercet.sim.search.plan import TestPlan
from tercet.sim.search.runs import WorldConfig, run_test
from tercet.sim.testbed.sent_requests import Effect

from tests.support.net.statemachine.jobs import Queue
from tests.support.sim.embedded import embed

pytestmark = pytest.mark.costly


async def finish_at_retry(
    db: tercet.Client, error: Exception, key: int, value: str, held: tercet.Attempt
) -> None:
    await trio.sleep(0.1)
    if held.attempt == 1:
        raise error
    await db.call(Queue.finish, key, value, held=held)


async def run_job(db: tercet.Client, error: Exception) -> None:
    async with db.work(Queue.jobs, finish_at_retry, db, error, slots=1, node="w"):
        await db.call(Queue.add, [7], "tea")
        await trio.sleep(3)


def simulate_job(error: Exception, expected: str = "tea") -> None:
    @tercet.simulate(members=1, machines=[Queue], faults="none", seeds=0)
    async def simulated(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect() as db:
            await run_job(db, error)
            assert await db.call(Queue.read) == {7: expected}

    simulated()


def test_story_shows_jobs_and_no_internal_parts() -> None:
    with pytest.raises(AssertionError) as failure:
        simulate_job(ConnectionError("refused"), expected="milk")
    report = "\n".join(failure.value.__notes__)
    assert "job queue.jobs[7] waits for a retry (ConnectionError: refused)" in report
    assert "attempt 1 of job 7 in queue.jobs has ended on w: failed with ConnectionError" in report
    assert "attempt 2 of job 7 in queue.jobs starts on w" in report
    assert not re.findall(r"spread|jobs:\w+|jobs\.(?:join|fetch|report)|Attempts", report)


def test_pass_lists_the_retried_exception(capsys: pytest.CaptureFixture[str]) -> None:
    simulate_job(ConnectionError())
    assert "retried tasks after: ConnectionError" in capsys.readouterr().err


def test_bug_fails_the_test_and_says_how_to_get_a_retry() -> None:
    with pytest.raises(RuntimeError, match="raise ConnectionError or a class of your own"):
        simulate_job(RuntimeError())


def test_search_aims_at_the_awaits_commands_and_reports_of_tasks() -> None:
    async def serve() -> None:
        async with embed("c1", ("c1",), machines=[Queue]) as db:
            await run_job(db, ConnectionError())

    async def test(world: tercet.SimulatedWorld) -> None:
        world.host("c1", serve)
        await trio.sleep(6)

    result = run_test(test, WorldConfig(members=0, clients=0, limit=60), TestPlan())
    assert result.error is None
    requests = result.sent.requests
    assert any(request.effect is Effect.AWAIT for request in requests)
    texts = {request.text for request in requests if request.effect not in (Effect.ROUTINE, Effect.AWAIT)}
    assert texts == {f"local Call queue.{method}" for method in ("add", "finish", "jobs.report")}
