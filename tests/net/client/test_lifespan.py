"""``tercet.lifespan`` stops its process after a lasting failure, and in no other case."""

from __future__ import annotations

import logging
import signal
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import trio

import tercet

from tests.support.net.client.interruptions import restore_snapshot, save_snapshot
from tests.support.net.client.world import ClusterEnv, with_cluster


@pytest.fixture
def signals(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> list[int]:
    """The signals that would have ended pytest. ``tests/e2e/test_fastapi.py`` has real ones."""
    caplog.set_level(logging.CRITICAL, "tercet.lifespan")  # a log record would read the real time
    raised: list[int] = []
    recorder = SimpleNamespace(SIGTERM=signal.SIGTERM, raise_signal=raised.append)
    monkeypatch.setattr("tercet.net.client.lifespan.signal", recorder)
    return raised


@tercet.lifespan
async def connected(env: ClusterEnv) -> AsyncIterator[tercet.Client]:
    async with env.connect() as db:
        yield db


@tercet.lifespan
async def failing() -> AsyncIterator[None]:
    """Cancel the body, and raise, as a lost block does."""
    with trio.fail_after(0):
        yield


async def serve_until_failure() -> None:
    with pytest.raises(trio.TooSlowError):
        async with failing():
            await trio.sleep_forever()


def test_only_a_mismatch_of_the_lifespans_own_client_stops_the_process(signals: list[int]) -> None:
    async def main(env: ClusterEnv) -> None:
        async with connected(env) as db, env.connect() as later:
            snapshot = await save_snapshot(db)
            await later.get("a")
            env.sim.kill("n1")
            with pytest.raises(tercet.TercetError):
                await db.get("a")
            await restore_snapshot(env, snapshot, "other")
            await trio.sleep(3)
            with pytest.raises(tercet.ClusterMismatch):
                await later.get("a")
            assert signals == []
            for _ in range(2):
                with pytest.raises(tercet.ClusterMismatch):
                    await db.get("a")
            assert signals == [signal.SIGTERM]

    with_cluster(main)


def test_shutdown_cancellation_and_error_of_a_test_send_no_signal(signals: list[int]) -> None:
    async def main(env: ClusterEnv) -> None:
        async with connected(env):
            pass
        with trio.move_on_after(1):
            async with connected(env):
                await trio.sleep_forever()
        with pytest.raises(KeyError):
            async with connected(env):
                raise KeyError

    with_cluster(main)
    assert signals == []


def test_failed_block_stops_the_process_only_from_the_main_thread(signals: list[int]) -> None:
    with ThreadPoolExecutor() as threads:
        threads.submit(trio.run, serve_until_failure).result()
    assert signals == []
    trio.run(serve_until_failure)
    assert signals == [signal.SIGTERM]
