"""Which failures of a plain lifespan end its server, and how each kind of process is ended."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from functools import partial
from types import FunctionType
from typing import Any, cast
from unittest.mock import Mock

import hypercorn.asyncio
import pytest
import trio
import uvicorn
from gunicorn.asgi.lifespan import LifespanManager
from starlette.applications import Starlette

import tercet
from tercet.net.client import web_server
from tercet.net.client.bridges.asyncio_bridge import AsyncioScope
from tercet.net.client.rpc.cluster_connector import MISMATCH_LISTENERS
from tercet.net.client.web_server import WebServer, find_server

TIMEOUT = 60


class Block:
    """A block of Tercet's thread that can be lost, as a member or a lock can."""

    def __init__(self) -> None:
        self._lost = trio.Event()
        self._scope = AsyncioScope(self._hold())
        self.lose = partial(self._scope.thread.on_trio, self._lost.set)

    @asynccontextmanager
    async def _hold(self) -> AsyncIterator[None]:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._raise_when_lost)
            yield
            nursery.cancel_scope.cancel()

    async def _raise_when_lost(self) -> None:
        await self._lost.wait()
        raise KeyError("lost")

    async def __aenter__(self) -> Block:
        await self._scope.__aenter__()
        return self

    async def __aexit__(self, *error: Any) -> None:
        await self._scope.__aexit__(*error)


def soon_after_startup(function: Callable[[], object]) -> None:
    """Call a function once the lifespan, which is about to yield, waits for the shutdown."""
    asyncio.get_running_loop().call_soon(function)


async def loses_its_block(_: object) -> AsyncIterator[None]:
    async with Block() as block:
        soon_after_startup(block.lose)
        yield


async def hides_the_loss(_: object) -> AsyncIterator[None]:
    with suppress(ExceptionGroup):
        async with Block() as block:
            soon_after_startup(block.lose)
            yield


async def has_a_failing_child(_: object) -> AsyncIterator[None]:
    async def fail() -> None:
        raise KeyError

    async with Block(), asyncio.TaskGroup() as tasks:
        tasks.create_task(fail())
        yield


async def is_cancelled_at_the_start(_: object) -> AsyncIterator[None]:
    async with Block():
        cancel_this_task_soon()
        await asyncio.Event().wait()
        yield


async def is_cancelled_while_serving(_: object) -> AsyncIterator[None]:
    async with Block():
        cancel_this_task_soon()
        yield


async def recovers_at_the_start(_: object) -> AsyncIterator[None]:
    with suppress(ExceptionGroup):
        async with Block() as block:
            block.lose()
            await asyncio.Event().wait()
    with suppress(ExceptionGroup, tercet.Unavailable):
        async with Block():
            raise tercet.Unavailable
    yield


def cancel_this_task_soon() -> None:
    task = asyncio.current_task()
    assert task is not None
    soon_after_startup(task.cancel)


def application(lifespan: Callable[[object], AsyncIterator[None]]) -> Any:
    return Starlette(lifespan=asynccontextmanager(lifespan))


def run_lifespan(monkeypatch: pytest.MonkeyPatch, lifespan: Any, *, shuts_down: bool = False) -> Mock:
    """Run a lifespan to its end, as gunicorn does. Return the function that ends the server."""
    end = Mock()
    monkeypatch.setattr(web_server, "_embedded_server", lambda _: WebServer(end))

    async def main() -> None:
        manager = LifespanManager(application(lifespan), Mock())
        with suppress(RuntimeError):
            await manager.startup()
        if shuts_down:
            await manager.shutdown()
        done, _ = await asyncio.wait([manager._task], timeout=TIMEOUT)
        assert done

    asyncio.run(main())
    return end


@pytest.mark.parametrize(
    ("lifespan", "ends"),
    [
        (loses_its_block, 1),
        (hides_the_loss, 1),
        (has_a_failing_child, 1),
        (is_cancelled_at_the_start, 1),
        (is_cancelled_while_serving, 0),
        (recovers_at_the_start, 0),
    ],
)
def test_server_ends_only_if_it_would_serve_without_its_lifespan(
    monkeypatch: pytest.MonkeyPatch, lifespan: Any, ends: int
) -> None:
    end = run_lifespan(monkeypatch, lifespan, shuts_down=lifespan is recovers_at_the_start)
    assert end.call_count == ends


def test_only_the_client_of_a_lifespan_reports_a_mismatch(monkeypatch: pytest.MonkeyPatch) -> None:
    async def listeners_of_new_client() -> Any:
        async with tercet.connect("127.0.0.1:1") as db:
            return cast("Any", db)._target._rpc.connector._mismatch_listeners

    async def connects(_: object) -> AsyncIterator[None]:
        assert not await asyncio.create_task(listeners_of_new_client())
        [stop] = await listeners_of_new_client()
        assert MISMATCH_LISTENERS.get(None) is None
        stop(tercet.ClusterMismatch())
        yield

    run_lifespan(monkeypatch, connects, shuts_down=True).assert_called_once()


async def serve_with_uvicorn(app: Any) -> None:
    await uvicorn.Server(uvicorn.Config(app, port=0, log_config=None, ws="none")).serve()


async def serve_with_hypercorn(app: Any) -> None:
    with pytest.raises(hypercorn.utils.LifespanFailureError):
        await hypercorn.asyncio.serve(app, hypercorn.Config.from_mapping(bind="127.0.0.1:0"))


@pytest.mark.parametrize("serve", [serve_with_uvicorn, serve_with_hypercorn])
def test_server_of_a_test_returns_without_a_signal(
    monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest, serve: Callable[[Any], Awaitable[None]]
) -> None:
    # hypercorn's handlers end with its event loop, which then installs the default ones.
    request.addfinalizer(partial(signal.signal, signal.SIGTERM, signal.getsignal(signal.SIGTERM)))
    raise_signal = Mock()
    monkeypatch.setattr(signal, "raise_signal", raise_signal)
    asyncio.run(asyncio.wait_for(serve(application(loses_its_block)), TIMEOUT))
    raise_signal.assert_not_called()


def call_from(callers: list[str], function: Callable[[], Any]) -> Any:
    """Call a function below frames with these names, the outermost first."""
    for caller in reversed(callers):
        module, _, name = caller.partition(":")
        code = (lambda call: call()).__code__.replace(co_qualname=name)
        function = partial(FunctionType(code, {"__name__": module}), function)
    return function()


@pytest.mark.parametrize(
    ("callers", "is_test", "end"),
    [
        ("uvicorn.main:run uvicorn.lifespan.on:LifespanOn.main", False, signal.raise_signal),
        ("uvicorn.main:run uvicorn.lifespan.on:LifespanOn.main", True, None),
        ("multiprocessing:_main uvicorn.lifespan.on:LifespanOn.main", False, signal.raise_signal),
        ("multiprocessing:_main hypercorn.trio.lifespan:Lifespan.handle_lifespan", False, os._exit),
        ("hypercorn.trio.lifespan:Lifespan.handle_lifespan", False, signal.raise_signal),
        ("uvicorn.main:run uvicorn.protocols.http:RequestResponseCycle.run_asgi", False, None),
        ("uvicorn.main:run asgi_lifespan:LifespanManager.run_app", False, None),
    ],
)
def test_only_the_process_of_a_server_is_ended(
    monkeypatch: pytest.MonkeyPatch, callers: str, is_test: bool, end: object
) -> None:
    if not is_test:
        monkeypatch.setattr(web_server, "_TEST_RUNNERS", frozenset())
    find = partial(call_from, callers.split(), partial(find_server, None))
    server = find()
    assert (server and server.end.func) is end
    with ThreadPoolExecutor() as threads:
        assert threads.submit(find).result() is None


def test_script_that_awaits_its_server_gets_no_signal(
    monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    monkeypatch.setattr(web_server, "_TEST_RUNNERS", frozenset())
    test_server_of_a_test_returns_without_a_signal(monkeypatch, request, serve_with_uvicorn)
