"""The disk thread pool: results, errors, the concurrency limit and cancellation."""

from __future__ import annotations

import threading

import pytest
import trio

from tercet.net.real import thread_pool as real_threads
from tercet.net.real.thread_pool import DiskThreads


def test_results_and_errors_propagate_and_thread_is_reused() -> None:
    async def main() -> None:
        threads = DiskThreads(2)
        first = await threads.run(threading.get_ident)
        assert first != threading.get_ident()
        with pytest.raises(OSError, match="no such disk"):
            await threads.run(_fail)
        assert await threads.run(threading.get_ident) == first

    trio.run(main)


def _fail() -> None:
    raise OSError("no such disk")


def test_concurrency_is_limited() -> None:
    async def main() -> None:
        threads = DiskThreads(2)
        gate, lock, running, most = threading.Event(), threading.Lock(), 0, 0

        def job() -> None:
            nonlocal running, most
            with lock:
                running += 1
                most = max(most, running)
            if most == 2:
                gate.set()
            assert gate.wait(90), "two jobs must run concurrently"
            with lock:
                running -= 1

        async with trio.open_nursery() as nursery:
            for _ in range(6):
                nursery.start_soon(threads.run, job)
        assert most == 2

    trio.run(main)


def test_started_job_is_awaited_despite_cancellation() -> None:
    async def main() -> None:
        threads = DiskThreads(1)
        begun, gate, done = trio.Event(), threading.Event(), []
        token = trio.lowlevel.current_trio_token()

        def job() -> None:
            token.run_sync_soon(begun.set)
            assert gate.wait(90)
            done.append(True)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(threads.run, job)
            await begun.wait()
            nursery.cancel_scope.cancel()
            gate.set()
        assert done == [True]
        with trio.CancelScope() as scope:
            scope.cancel()
            await threads.run(lambda: done.append(False))
        assert done == [True], "a job must not start after cancellation"

    trio.run(main)


@pytest.mark.costly
def test_idle_thread_exits_and_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(real_threads, "_IDLE_SECONDS", 0.0)

    async def main() -> None:
        threads = DiskThreads(1)
        for _ in range(50):
            first = await threads.run(threading.current_thread)
            await trio.to_thread.run_sync(first.join, 90)
            assert not first.is_alive()
            assert not threads._idle

    trio.run(main)


def test_pool_is_reusable_across_trio_runs() -> None:
    threads = DiskThreads(1)
    assert trio.run(threads.run, lambda: 1) == 1
    assert trio.run(threads.run, lambda: 2) == 2


async def test_failure_to_start_a_thread_frees_its_slot(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    threads = DiskThreads(1)
    with monkeypatch.context() as patches:
        patches.setattr(threading.Thread, "start", fail)
        with pytest.raises(RuntimeError, match="new thread"):
            await threads.run(int)
    assert threads._busy == 0  # otherwise the next job would wait forever, and could not be cancelled
    assert await threads.run(lambda: 7) == 7
