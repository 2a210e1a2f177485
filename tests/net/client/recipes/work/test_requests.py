"""How a worker reacts when one kind of its requests fails or hangs, while its lease is still renewed."""

from __future__ import annotations

import logging
import time
from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from itertools import pairwise
from typing import Any
from unittest.mock import Mock

import pytest
import trio

import tercet
from tercet import Attempt, Client, SimulatedWorld
from tercet.core import rpc_errors
from tercet.core.errors import Unavailable
from tercet.net.client.recipes.work import state
from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.errors import ClusterMismatch
from tercet.net.statemachine.jobs.methods import FETCH_BYTES

from tests.support.net.client.worker_requests import Send, WorkerRequests, until
from tests.support.net.statemachine.jobs import Queue, wait_for_counts

TTL = 2
ERRORS = {
    "unavailable": Unavailable("no leader"),
    "lost response": tercet.OutcomeUnknown("timeout"),
    "rejected": tercet.Rejected("unexpected"),
    "denied": rpc_errors.PERMISSION_DENIED,
    "other cluster": ClusterMismatch("another cluster"),
}


class Bench:
    """A cluster, the requests of its workers, and the key and the number of each attempt that has started."""

    db: Client

    def __init__(self, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
        self.requests = WorkerRequests(monkeypatch)
        self.starts: list[tuple[int, int]] = []
        self.log = caplog
        caplog.set_level(logging.WARNING, "tercet.work")

    async def task(self, key: int, value: str, held: Attempt) -> None:
        self.starts.append((key, held.attempt))
        if value.startswith("endless"):
            await trio.sleep_forever()
        elif value == "slow cleanup" and held.attempt == 1:
            with trio.CancelScope(shield=True):
                await trio.sleep(3 * TTL)
        elif value == "lingers":
            await self.db.call(Queue.finish, key, "", held=held)
            await trio.sleep(2)

    def work(self, jobs: Any = Queue.jobs, **options: Any) -> Any:
        return self.db.work(jobs, self.task, **{"slots": 2, "ttl": TTL} | options)

    def lease_count(self) -> int:
        return len({request.lease for request in self.requests.sent})

    def slots(self, kind: str) -> list[int]:
        """Return the slots in each join or report."""
        return [request.arguments[kind == "join"] for request in self.requests.of(kind)]

    def run(self, scenario: Callable[[], Awaitable[None]], machine: Any = Queue, timeout: float = 60) -> None:
        async def main(world: SimulatedWorld) -> None:
            async with tercet.connect(timeout=timeout) as self.db:
                await scenario()

        SimulatedWorld(1, members=1, machines=[machine]).run(main)


@pytest.fixture
def bench(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> Bench:
    return Bench(monkeypatch, caplog)


@pytest.mark.parametrize(
    ("kind", "error", "attempts", "warning"),
    [
        ("poll", "unavailable", [1], ""),
        ("poll", "rejected", [1], "repeats a request: unexpected"),
        ("poll", "denied", [1], "joins again"),
        ("fetch", "unavailable", [1], "takes no jobs: no leader"),
        ("fetch", "rejected", [2], "cannot read a job"),
        ("fetch", "denied", [1], "joins again"),
        ("report", "unavailable", [1], ""),
        ("report", "lost response", [1], ""),
        ("report", "rejected", [1], "repeats a request: unexpected"),
        ("report", "denied", [1, 2], "joins again"),
    ],
)
def test_worker_finishes_its_job_after_errors_and_keeps_its_lease_if_they_can_pass(
    bench: Bench, kind: str, error: str, attempts: list[int], warning: str
) -> None:
    async def scenario() -> None:
        async with bench.work():
            bench.requests.fail(kind, ERRORS[error], is_applied=error == "lost response")
            await bench.db.call(Queue.add, [1])
            await trio.sleep(0.9)
            assert len(bench.requests.of(kind)) < 15
            bench.requests.faults.clear()
            await wait_for_counts(bench.db, jobs=0)
        assert bench.starts == [(1, attempt) for attempt in attempts]
        assert (bench.lease_count() > 1) == (error == "denied")
        if kind != "report":
            departures = [report.lease for report in bench.requests.of("report") if report.arguments[2]]
            assert len(departures) == len(set(departures))

    bench.run(scenario)
    assert warning in bench.log.messages[0] if warning else not bench.log.messages


@pytest.mark.parametrize("kind", ["poll", "join", "fetch", "report"])
def test_other_cluster_ends_the_block(bench: Bench, kind: str) -> None:
    async def scenario() -> None:
        await bench.db.call(Queue.add, [1])
        if kind == "join":
            bench.requests.fail(kind, ERRORS["other cluster"])
        with pytest.raises(ClusterMismatch):
            async with bench.work():
                bench.requests.fail(kind, ERRORS["other cluster"])
                await trio.sleep(TTL)
        assert bench.lease_count() == 1

    bench.run(scenario)


@pytest.mark.parametrize("error", ["unavailable", "lost response", "denied"])
def test_body_starts_after_a_failed_join_unless_the_worker_is_misconfigured(bench: Bench, error: str) -> None:
    async def scenario() -> None:
        bench.requests.fail("join", ERRORS[error], is_applied=error == "lost response")
        await bench.db.call(Queue.add, [1])
        with pytest.raises(tercet.Rejected) if error == "denied" else nullcontext():
            async with bench.work():
                await trio.sleep(0.9)
                assert 1 < bench.lease_count() < 6
                bench.requests.faults.clear()
                await wait_for_counts(bench.db, jobs=0)
        assert bench.starts == ([] if error == "denied" else [(1, 1)])

    bench.run(scenario)


@pytest.mark.parametrize(
    ("kind", "value", "ttls"), [("join", "", 2), ("poll", "", 2), ("poll", "endless", 6), ("report", "", 6)]
)
def test_hung_request_changes_the_member_and_ends_the_lease_later_if_work_would_be_lost(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, kind: str, value: str, ttls: int
) -> None:
    monkeypatch.setattr(state, "STUCK_TTLS_WITH_WORK", 6)
    monkeypatch.setattr(RpcClient, "rotate", rotate := Mock())
    requests = bench.requests

    async def scenario() -> None:
        await bench.db.call(Queue.add, [1], value)
        if kind != "poll":
            requests.hold(kind)
        async with bench.work():
            if kind == "poll":
                await until(lambda: bench.starts)
                requests.hold(kind)
            await until(lambda: "joins again" in bench.log.text, 20)
            # The worker also tries to leave for a second. A poll may have begun before the fault.
            assert 0 <= time.monotonic() - requests.sent[0].sent_at - ttls * TTL < 1.5
            assert rotate.call_count == ttls // 2
            requests.faults.clear()

    bench.run(scenario)
    assert f"for {ttls * TTL} s" in bench.log.text


def test_worker_whose_fetches_hang_returns_its_jobs_and_takes_none_until_one_succeeds(bench: Bench) -> None:
    async def scenario() -> None:
        async with bench.work():
            bench.requests.hold("fetch")
            await bench.db.call(Queue.add, [1])
            await trio.sleep(TTL + 0.2)
            await wait_for_counts(bench.db, 0, ready=1, workers=1)
            bench.requests.fail("fetch", ERRORS["rejected"])
            await trio.sleep(2 * TTL)
            await wait_for_counts(bench.db, 0, ready=1, workers=1)
            bench.requests.faults.clear()
            await wait_for_counts(bench.db, TTL, jobs=0)
        assert bench.starts == [(1, 1)] and bench.lease_count() == 1

    bench.run(scenario)
    assert ["takes no jobs" in message for message in bench.log.messages] == [True]


@pytest.mark.parametrize("is_rejected", [False, True], ids=["by the worker", "by the member"])
@pytest.mark.parametrize("bad_index", [0, 1, 4])
def test_unreadable_job_fails_alone_and_delays_no_other(
    bench: Bench, is_rejected: bool, bad_index: int
) -> None:
    bad_tokens = []

    async def damage(send: Send) -> Any:
        fetched = await send()
        bad_tokens.append(fetched.attempts[bad_index][0] if not bad_tokens else bad_tokens[0])
        if is_rejected and any(token in bad_tokens for token, _, _ in fetched.attempts):
            raise ERRORS["rejected"]
        attempts = [(token, n, b"?" if token in bad_tokens else data) for token, n, data in fetched.attempts]
        return fetched._replace(attempts=attempts)

    async def scenario() -> None:
        await bench.db.call(Queue.add, list(range(5)))
        bench.requests.faults["fetch"] = damage
        async with bench.work(slots=5):
            await wait_for_counts(bench.db, 0.5, jobs=1, scheduled=1)
            assert sorted(bench.starts) == [(key, 1) for key in range(5) if key != bad_index]
            assert set(bench.slots("report")) == {5}
            _, _, cause = (await bench.db.call(Queue.status, bad_index)).error.partition(": ")
            assert cause and cause in bench.log.messages[0]

    bench.run(scenario)
    assert ["cannot read a job" in message for message in bench.log.messages] == [True]


def test_large_jobs_are_fetched_one_by_one_without_a_pause(bench: Bench) -> None:
    async def scenario() -> None:
        await bench.db.call(Queue.add, [1, 2, 3], "endless".ljust(FETCH_BYTES))
        async with bench.work(slots=3):
            await until(lambda: len(bench.starts) == 3, 0.5)
        assert len(bench.requests.of("fetch")) == 3

    bench.run(scenario)


@pytest.mark.costly
def test_worker_hands_back_the_attempts_whose_start_would_exceed_the_rate(bench: Bench) -> None:
    class Slow(Queue, name="queue"):
        jobs: tercet.JobTable[int, str] = tercet.job_options(rate=1)

    async def scenario() -> None:
        async with bench.work(Slow.jobs, slots=3, ttl=30):
            release = bench.requests.hold("poll")
            await bench.db.call(Slow.add, [0, 1, 2, 3])
            await wait_for_counts(bench.db, running=3)
            release()
            await trio.sleep(0.2)
            assert bench.starts == [(0, 1), (3, 1)]
            await wait_for_counts(bench.db, jobs=0)
        assert sorted(bench.starts) == [(key, 1) for key in range(4)]

    bench.run(scenario, Slow)


@pytest.mark.parametrize(("ttl", "timeout", "seconds"), [(2, 60, 1), (30, 3, 1.5), (60, 60, 10)])
def test_idle_worker_only_polls_twice_within_its_ttl_and_its_timeout(
    bench: Bench, ttl: int, timeout: float, seconds: float
) -> None:
    async def scenario() -> None:
        started_at = time.monotonic()
        async with bench.work(ttl=ttl):
            await trio.sleep(1.5 * seconds)
            first, join, *polls = bench.requests.sent
        assert (first.kind, join.kind) == ("poll", "join") and join.sent_at - started_at < 0.5
        pauses = [later.sent_at - earlier.sent_at for earlier, later in pairwise(polls)]
        assert pauses == [pytest.approx(seconds, abs=0.2)]

    bench.run(scenario, timeout=timeout)


def test_worker_with_a_running_and_a_cancelled_task_polls_as_rarely_as_an_idle_one(bench: Bench) -> None:
    async def scenario() -> None:
        await bench.db.call(Queue.add, [1, 2], "slow cleanup")
        async with bench.work(ttl=30):
            await until(lambda: bench.starts)
            await bench.db.call(Queue.cancel, 1)
            await trio.sleep(0.5)
            assert len(bench.requests.of("poll")) < 6

    bench.run(scenario)


def test_lingering_task_gives_up_its_slot_after_a_second_and_until_it_ends(bench: Bench) -> None:
    async def scenario() -> None:
        await bench.db.call(Queue.add, [1], "lingers")
        async with bench.work(ttl=30):
            await until(lambda: bench.starts)
            started_at = time.monotonic()
            await trio.sleep(3)
            assert bench.slots("report") == [1, 2]
            assert [round(report.sent_at - started_at) for report in bench.requests.of("report")] == [1, 2]

    bench.run(scenario)


def test_slow_cleanup_keeps_its_job_for_one_ttl_and_then_only_its_slot(bench: Bench) -> None:
    async def scenario() -> None:
        await bench.db.call(Queue.add, [1], "slow cleanup")
        async with bench.work():
            await until(lambda: bench.starts)
            bench.requests.fail("poll", ERRORS["denied"])
            await trio.sleep(TTL / 2 + 0.1)
            bench.requests.faults.clear()
            await trio.sleep(TTL - 0.4)
            await wait_for_counts(bench.db, 0, running=1)
            await wait_for_counts(bench.db, 0.8, running=0)
            await until(lambda: len(bench.starts) == 2, 2)
            assert bench.slots("join") == [2, 1]
            await until(lambda: bench.slots("report")[-1] == 2)

    bench.run(scenario)


def test_fetched_job_does_not_start_while_the_tasks_of_an_ended_lease_clean_up(bench: Bench) -> None:
    async def deny_after_fetch(send: Send) -> Any:
        bench.requests.fail("poll", ERRORS["denied"])
        return await send()

    async def scenario() -> None:
        await bench.db.call(Queue.add, [1], "slow cleanup")
        await bench.db.call(Queue.add, [2], "lingers")
        async with bench.work():
            await wait_for_counts(bench.db, jobs=1)
            bench.requests.faults["fetch"] = deny_after_fetch
            await bench.db.call(Queue.add, [3])
            await trio.sleep(1)
            assert "poll" in bench.requests.faults and sorted(bench.starts) == [(1, 1), (2, 1)]

    bench.run(scenario)


def test_stopping_worker_that_loses_its_lease_does_not_join_again(bench: Bench) -> None:
    async def scenario() -> None:
        await bench.db.call(Queue.add, [1], "slow cleanup")
        async with bench.work():
            await until(lambda: bench.starts)
            bench.requests.fail("poll", ERRORS["denied"])
        assert bench.lease_count() == 1 and "joins again" not in bench.log.text

    bench.run(scenario)


@pytest.mark.parametrize(("grace", "has_failed"), [(0, False), (30, False), (30, True)])
def test_stopping_worker_takes_no_job_and_keeps_its_lease_until_its_last_task_ends(
    bench: Bench, grace: float, has_failed: bool
) -> None:
    async def work() -> None:
        with suppress(EOFError):
            async with bench.work(grace=grace):
                await until(lambda: bench.starts)
                if has_failed:
                    raise EOFError

    async def scenario() -> None:
        await bench.db.call(Queue.add, [1], "slow cleanup")
        started_at = time.monotonic()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(work)
            await trio.sleep(0.5)
            assert bench.slots("report") == [0]
            await bench.db.call(Queue.add, [2])
            await trio.sleep(2 * TTL)
            await wait_for_counts(bench.db, 0, running=1, ready=1, workers=1)
        assert time.monotonic() - started_at < 3 * TTL + 0.5
        await wait_for_counts(bench.db, 0, jobs=1 if grace and not has_failed else 2, workers=0)

    bench.run(scenario)


def test_grace_includes_the_reports_of_finished_jobs(bench: Bench) -> None:
    async def recover() -> None:
        await trio.sleep(3)
        bench.requests.faults.clear()

    async def scenario() -> None:
        await bench.db.call(Queue.add, [1])
        bench.requests.fail("report", ERRORS["unavailable"])
        async with trio.open_nursery() as nursery, bench.work(grace=30):
            await until(lambda: bench.starts)
            nursery.start_soon(recover)
            ended_at = time.monotonic()
        assert time.monotonic() - ended_at < 10
        await wait_for_counts(bench.db, 0, jobs=0, workers=0)

    bench.run(scenario)


@pytest.mark.parametrize("is_hung", [False, True])
def test_block_ends_within_a_second_if_the_worker_cannot_leave(bench: Bench, is_hung: bool) -> None:
    async def scenario() -> None:
        async with bench.work(ttl=30):
            if is_hung:
                bench.requests.hold("report")
            else:
                bench.requests.fail("report", ERRORS["other cluster"])
            ended_at = time.monotonic()
        assert time.monotonic() - ended_at < 1.2
        await wait_for_counts(bench.db, 1, workers=0)

    bench.run(scenario)
    assert not bench.log.messages
