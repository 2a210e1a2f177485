"""Calls and streams of the blocking client, on a simulated host."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import pytest

import tercet
from tercet.net.client.rpc.lifetime import ClientClosed

from tests.support.net.client.remote import FOREVER, SoldOut, Worker, sleep


@dataclass
class Invoice:
    cents: int

    async def send(self) -> None: ...


class Office:
    @tercet.remote
    async def bill(self, name: str, method: int) -> Invoice:
        return Invoice(len(name) + method)


def blocking(test: Callable[[tercet.SyncClient, Worker], None]) -> Callable[[], None]:
    """Run a test with a client whose timeout is 2 s. Another host serves the worker as "w"."""

    def run() -> None:
        worker = Worker("w")

        async def callee() -> None:
            async with tercet.connect() as db, db.serve(worker, "w"), db.serve(Office(), "w"):
                await sleep(FOREVER)

        def caller() -> None:
            with tercet.connect_sync(timeout=2) as db:
                test(db, worker)

        async def main(world: tercet.SimulatedWorld) -> None:
            await world.wait_for_leader()
            world.host("callee", callee)
            await world.host("caller").run(caller)

        tercet.SimulatedWorld(1, members=1).run(main)

    return run


@blocking
def test_call_outlasts_the_timeout_and_has_the_usual_errors(db: tercet.SyncClient, worker: Worker) -> None:
    target = db.at("w")
    assert target.call(Worker.work, seconds=8) == target.key == "w"
    assert db.served(Worker) == ["w"]
    with pytest.raises(SoldOut):
        target.call(Worker.fail, True)
    with pytest.raises(tercet.RemoteError):
        target.call(Worker.fail, False)
    with pytest.raises(tercet.Unavailable), db.at("nobody").stream(Worker.count, 1):
        pass
    with pytest.raises(TypeError, match=r"needs `async with tercet\.connect"):
        db.serve(worker, "w")


@blocking
def test_timeout_cancels_the_remote_task_and_waits_for_it(db: tercet.SyncClient, worker: Worker) -> None:
    target = db.at("w", timeout=3)
    assert target.call(Worker.work, 2) == "w"
    with pytest.raises(TimeoutError, match=r"Worker\.work at 'w' was cancelled after 3 s"):
        target.call(Worker.work, cleanup=1)
    assert (worker.cancelled, worker.running) == (1, 0)
    with pytest.raises(ValueError, match="timeout must be > 0"):
        db.at("w", timeout=0)


@blocking
def test_timeout_limits_the_entry_of_a_stream_and_each_wait(db: tercet.SyncClient, worker: Worker) -> None:
    target = db.at("w", timeout=3)
    with target.stream(Worker.count, 4, pause=2) as items:
        assert list(items) == [0, 1, 2, 3]
    with target.stream(Worker.count, 2, pause=4) as items:
        assert next(items) == 0
        with pytest.raises(TimeoutError, match="within 3 s"):
            next(items)
        assert next(items) == 1
    assert not worker.running
    with (
        pytest.raises(TimeoutError, match="cancelled after 1 s"),
        db.at("nobody", timeout=1).stream(Worker.count, 1),
    ):
        pass


@blocking
def test_result_with_an_async_method_gets_no_proxy(db: tercet.SyncClient, worker: Worker) -> None:
    assert db.at("w").call(Office.bill, name="ann", method=2) == Invoice(5)


@blocking
def test_leaving_a_stream_waits_for_its_generator(db: tercet.SyncClient, worker: Worker) -> None:
    with db.at("w").stream(Worker.count, 300) as items:
        assert list(items) == list(range(300))
    with db.at("w").stream(Worker.count, 5, pause=4) as items:
        assert next(items) == 0
        with pytest.raises(TimeoutError):
            items.next(timeout=1)
        time.sleep(10)  # the client's thread still answers the pings
        assert [next(items), next(items)] == [1, 2]
    assert not worker.running
    with pytest.raises(RuntimeError, match="is not open"):
        next(items)


@blocking
def test_threads_share_a_target(db: tercet.SyncClient, worker: Worker) -> None:
    target = db.at("w")
    started_at = time.monotonic()
    with ThreadPoolExecutor(5) as pool:
        assert list(pool.map(lambda _: target.call(Worker.work, 3), range(5))) == ["w"] * 5
    assert time.monotonic() - started_at < 4


@blocking
def test_interrupt_cancels_the_remote_task_and_waits_for_it(db: tercet.SyncClient, worker: Worker) -> None:
    def interrupt(*_: Any) -> None:
        raise KeyboardInterrupt

    signal.signal(signal.SIGALRM, interrupt)
    signal.alarm(1)
    with pytest.raises(KeyboardInterrupt):
        db.at("w").call(Worker.work, cleanup=3)
    assert (worker.cancelled, worker.running) == (1, 0)
    signal.alarm(1)
    with pytest.raises(KeyboardInterrupt), db.at("w").stream(Worker.count, 5, FOREVER) as items:
        list(items)
    assert not worker.running
    assert db.at("w").call(Worker.whose) == "w"


@blocking
def test_loss_of_an_enclosing_lock_cancels_the_call(db: tercet.SyncClient, worker: Worker) -> None:
    with ThreadPoolExecutor(1) as pool, pytest.raises(tercet.LeaseLost), db.lock("l") as held:
        pool.submit(lambda: (time.sleep(1), db.delete(held.key)))
        db.at("w").call(Worker.work)
    assert (worker.cancelled, worker.running) == (1, 0)


@blocking
def test_closing_ends_the_calls_and_streams_of_other_threads(db: tercet.SyncClient, worker: Worker) -> None:
    def read() -> None:
        with db.at("w").stream(Worker.count, 5, FOREVER) as items:
            list(items)

    with ThreadPoolExecutor(2) as pool:
        futures = [pool.submit(db.at("w").call, Worker.work), pool.submit(read)]
        time.sleep(1)
        assert worker.running == 2
        db.close()
        for future in futures:
            assert isinstance(future.exception(1), ClientClosed | tercet.OutcomeUnknown)
    time.sleep(0.5)
    assert not worker.running
