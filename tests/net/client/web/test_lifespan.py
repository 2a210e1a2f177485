"""``tercet.lifespan`` stops its process after a lasting failure, and in no other case."""

from __future__ import annotations

import logging
import signal
from collections.abc import AsyncIterator
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock, patch

import pytest
import trio
from trio.testing import MockClock

import tercet
from tercet.net.client.rpc.identity import ClusterIdentity, OtherCluster
from tercet.net.client.web import web_worker
from tercet.net.client.web.web_server import WebServer

from tests.support.net.client.interruptions import disconnect, restore_snapshot, save_snapshot
from tests.support.net.client.world import ClusterEnv, with_cluster


@pytest.fixture
def handlers() -> dict[int, Any]:
    """The signal handlers of a server that, like uvicorn, ignores a signal until its startup has ended."""
    return dict.fromkeys((signal.SIGINT, signal.SIGTERM), lambda *_: None)


@pytest.fixture
def find_server(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Lets only ``tercet.lifespan`` act on the server in its ``return_value``."""
    find = Mock()
    monkeypatch.setattr(web_worker, "find_server", find)
    monkeypatch.setattr(web_worker.WebWorker, "stopping_on_mismatch", lambda _: nullcontext())
    return find


@pytest.fixture
def signals(
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    handlers: dict[int, Any],
    find_server: Mock,
) -> list[int]:
    """The signals that would have ended pytest. ``tests/e2e/clients/test_fastapi.py`` has real ones."""
    caplog.set_level(logging.CRITICAL, "tercet.lifespan")  # a log record would read the real time
    raised: list[int] = []
    recorder = SimpleNamespace(**vars(signal))
    recorder.raise_signal = raised.append
    recorder.getsignal = handlers.get
    recorder.signal = handlers.__setitem__
    monkeypatch.setattr("tercet.net.client.web.lifespan.signal", recorder)
    find_server.return_value = WebServer(lambda: raised.append(signal.SIGTERM))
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


def test_only_a_lasting_mismatch_of_the_lifespans_own_client_stops_the_process(signals: list[int]) -> None:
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
            with pytest.raises(tercet.Unreachable, match="cluster"):
                await db.get("a")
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


def test_failed_block_stops_the_process(signals: list[int]) -> None:
    trio.run(serve_until_failure)
    assert signals == [signal.SIGTERM]


def test_failed_block_only_raises_without_a_server(signals: list[int], find_server: Mock) -> None:
    find_server.return_value = None
    trio.run(serve_until_failure)
    assert signals == []


@pytest.mark.parametrize("has_server", [True, False])
def test_cancelled_startup_stops_a_server(signals: list[int], find_server: Mock, has_server: bool) -> None:
    if not has_server:
        find_server.return_value = None

    @tercet.lifespan
    async def starting() -> AsyncIterator[None]:
        await trio.sleep_forever()
        yield

    async def main() -> None:
        with trio.move_on_after(0):
            async with starting():
                pass

    trio.run(main)
    assert signals == [signal.SIGTERM] * has_server


def test_worker_that_hears_no_stop_leaves_the_retry_to_its_successor(
    signals: list[int], find_server: Mock
) -> None:
    find_server.return_value = find_server.return_value._replace(is_deaf_at_start=True)
    start = Mock(side_effect=[tercet.Unavailable(), None])

    @tercet.lifespan
    async def starting() -> AsyncIterator[None]:
        yield start()

    async def main() -> None:
        with pytest.raises(tercet.Unavailable):
            async with starting():
                pass

    trio.run(main, clock=MockClock(autojump_threshold=0))
    assert signals == [signal.SIGTERM]


def test_single_redials_to_another_cluster_have_no_effect(signals: list[int]) -> None:
    async def main(env: ClusterEnv) -> None:
        async with connected(env) as db:
            await db.put("a", "1")
            for _ in range(2):
                disconnect(env)
                with patch.object(ClusterIdentity, "check", side_effect=[OtherCluster("other"), None]):
                    assert await db.get("a") == "1"
                await trio.sleep(10)

    with_cluster(main)
    assert signals == []


@pytest.mark.parametrize(
    ("error", "has_server", "attempts"),
    [
        (tercet.Unavailable(), True, 3),
        (ExceptionGroup("", [tercet.OutcomeUnknown()]), True, 3),
        (ExceptionGroup("", [tercet.Unavailable(), KeyError()]), True, 1),
        (tercet.Rejected(), True, 1),
        (tercet.Unavailable(), False, 1),
    ],
)
def test_only_a_server_repeats_its_startup_and_only_in_an_outage(
    signals: list[int],
    handlers: dict[int, Any],
    find_server: Mock,
    error: Exception,
    has_server: bool,
    attempts: int,
) -> None:
    start = Mock(side_effect=[error, error, None])
    if not has_server:
        find_server.return_value = None
    original_handlers = dict(handlers)

    @tercet.lifespan
    async def starting() -> AsyncIterator[None]:
        yield start()

    async def main() -> None:
        with pytest.raises(type(error)) if attempts == 1 else nullcontext():
            async with starting():
                assert handlers == original_handlers

    trio.run(main, clock=MockClock(autojump_threshold=0))
    assert (start.call_count, signals, handlers) == (attempts, [], original_handlers)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_signal_ends_the_attempts(signals: list[int], handlers: dict[int, Any], number: int) -> None:
    server_handler = handlers[number] = Mock()

    @tercet.lifespan
    async def starting() -> AsyncIterator[None]:
        handlers[number](number, None)
        raise tercet.Unavailable
        yield

    async def main() -> None:
        with pytest.raises(tercet.Unavailable):
            async with starting():
                pass

    trio.run(main)
    server_handler.assert_called_once()
    assert signals == ([number] if number == signal.SIGTERM else [])
