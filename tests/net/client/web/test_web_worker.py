"""Which failures of a plain lifespan end its server, and how each kind of process is ended."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from types import FunctionType
from typing import Any, cast
from unittest.mock import Mock

import hypercorn.asyncio
import hypercorn.trio
import pytest
import trio
import trio.testing
import uvicorn
import uvloop
from gunicorn.asgi.lifespan import LifespanManager
from starlette.applications import Starlette

import tercet
from tercet.net.client.bridges.asyncio_bridge import AsyncioProxy, AsyncioScope
from tercet.net.client.rpc.cluster_connector import MISMATCH_LISTENERS
from tercet.net.client.web import web_server, web_worker
from tercet.net.client.web.web_server import WebServer, find_server, running_frames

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

    @asynccontextmanager
    async def inner_block(self) -> AsyncIterator[Callable[[], object]]:
        """Hold a further block in the same thread, as a client holds a lock. Yield how to lose it."""
        inner = Block()
        async with AsyncioProxy(self._scope.thread, inner._hold()):
            yield partial(self._scope.thread.on_trio, inner._lost.set)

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
    monkeypatch.setattr(web_server, "_end_embedded_server", end)

    async def main() -> None:
        manager = LifespanManager(application(lifespan), Mock())
        with suppress(RuntimeError):
            await manager.startup()
        if shuts_down:
            await manager.shutdown()
        done, _ = await asyncio.wait([manager._task], timeout=TIMEOUT)
        assert done
        await asyncio.sleep(0)  # the end of the server is a callback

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


@pytest.mark.usefixtures("script")
def test_task_that_runs_above_a_lifespan_on_the_stack_stops_no_worker(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """So do an eager task of Python 3.12, and the tasks of a process that the lifespan has forked."""

    async def migrate() -> None:
        async with connect_during_outage():
            raise tercet.Unavailable

    async def lifespan(_: object) -> AsyncIterator[None]:
        with suppress(tercet.Unavailable):
            trio.run(migrate)
        yield

    run = partial(run_lifespan, monkeypatch, lifespan, shuts_down=True)
    call_from(["gunicorn.arbiter:Arbiter.spawn_worker"], run).assert_not_called()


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


def uvicorn_server(app: Any) -> uvicorn.Server:
    return uvicorn.Server(uvicorn.Config(app, port=0, log_config=None, ws="none"))


async def serve_with_uvicorn(app: Any) -> None:
    await uvicorn_server(app).serve()


async def serve_with_hypercorn(app: Any, **options: Any) -> None:
    with pytest.raises(hypercorn.utils.LifespanFailureError):
        await hypercorn.asyncio.serve(app, hypercorn.Config.from_mapping(bind="127.0.0.1:0"), **options)


async def serve_until_a_trigger(app: Any) -> None:
    await serve_with_hypercorn(app, shutdown_trigger=asyncio.Event().wait)


def run_in_thread(main: Coroutine[Any, Any, None]) -> None:
    with ThreadPoolExecutor() as threads:
        threads.submit(asyncio.run, main).result()


@pytest.fixture
def script(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Makes the test look like a script, and checks that it gets no signal."""
    monkeypatch.setattr(web_server, "_TEST_RUNNERS", frozenset())
    raise_signal = Mock()
    monkeypatch.setattr(signal, "raise_signal", raise_signal)
    # hypercorn's handlers end with its event loop, which then installs the default ones.
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    yield
    for number, handler in handlers.items():
        signal.signal(number, handler)
    raise_signal.assert_not_called()


@pytest.mark.usefixtures("script")
@pytest.mark.parametrize(
    ("serve", "run"),
    [
        (serve_with_uvicorn, asyncio.run),
        (serve_with_uvicorn, run_in_thread),
        (serve_with_hypercorn, asyncio.run),
        (serve_with_hypercorn, uvloop.run),
        (serve_until_a_trigger, asyncio.run),
    ],
)
def test_server_of_a_script_returns_without_a_signal(serve: Any, run: Any) -> None:
    run(asyncio.wait_for(serve(application(loses_its_block)), TIMEOUT))


@pytest.mark.usefixtures("script")
def test_script_that_runs_hypercorn_in_a_child_process_does_not_exit() -> None:
    main = asyncio.wait_for(serve_with_hypercorn(application(loses_its_block)), TIMEOUT)
    call_from(["multiprocessing.process:BaseProcess.run"], partial(asyncio.run, main))


@pytest.mark.usefixtures("script")
def test_stop_during_hypercorns_startup_logs_only_its_cause(caplog: pytest.LogCaptureFixture) -> None:
    async def lifespan(_: object) -> AsyncIterator[None]:
        web_worker.WebWorker.current().stop(tercet.ClusterMismatch())
        await asyncio.sleep(0)  # the end of the server is a callback
        raise tercet.ClusterMismatch
        yield

    asyncio.run(serve_with_hypercorn(application(lifespan)))
    loggers = {record.name for record in caplog.records}
    assert "tercet.lifespan" in loggers and "asyncio" not in loggers


@pytest.mark.usefixtures("script")
def test_uvicorn_run_returns_without_a_signal() -> None:
    uvicorn.run(application(loses_its_block), port=0, log_config=None, ws="none")


@pytest.mark.usefixtures("script")
@pytest.mark.parametrize("serve", [serve_with_uvicorn, serve_until_a_trigger])
def test_other_servers_of_the_loop_continue(serve: Any) -> None:
    async def main() -> None:
        other_uvicorn = uvicorn_server(Starlette())
        stop = asyncio.Event()
        config = hypercorn.Config.from_mapping(bind="127.0.0.1:0")
        async with asyncio.timeout(TIMEOUT), asyncio.TaskGroup() as tasks:
            failing = tasks.create_task(serve(application(loses_its_block)))
            tasks.create_task(other_uvicorn.serve())
            other_hypercorn = tasks.create_task(
                hypercorn.asyncio.serve(cast("Any", Starlette()), config, shutdown_trigger=stop.wait)
            )
            await failing
            assert not other_uvicorn.should_exit
            assert not other_hypercorn.done()
            other_uvicorn.should_exit = True
            stop.set()

    asyncio.run(main())


@pytest.mark.usefixtures("script")
@pytest.mark.parametrize("is_in_another_lifespan", [False, True])
def test_server_ends_if_the_client_of_its_lost_block_was_opened_before_it(
    is_in_another_lifespan: bool,
) -> None:
    async def main() -> None:
        async with asyncio.timeout(TIMEOUT), Block() as client:

            async def lifespan(_: object) -> AsyncIterator[None]:
                async with client.inner_block() as lose:
                    soon_after_startup(lose)
                    yield

            await asyncio.create_task(serve_with_uvicorn(application(lifespan)))

    async def outer_lifespan(_: object) -> AsyncIterator[None]:
        await main()
        outer.should_exit = True
        yield

    if is_in_another_lifespan:
        outer = uvicorn_server(application(outer_lifespan))
        outer.run()
    else:
        asyncio.run(main())


@pytest.mark.usefixtures("script")
@pytest.mark.parametrize(
    ("serve", "run", "attempts"),
    [
        (serve_with_uvicorn, asyncio.run, 2),
        (serve_with_uvicorn, run_in_thread, 1),
        (serve_until_a_trigger, asyncio.run, 1),
    ],
)
def test_start_is_retried_only_if_a_signal_could_end_that(
    monkeypatch: pytest.MonkeyPatch, serve: Any, run: Any, attempts: int
) -> None:
    monkeypatch.setattr("tercet.net.client.web.lifespan._RETRY_SECONDS", 0)
    # Only the handler distinguishes these cases in the main thread, and only the thread in the other one.
    signal.signal(signal.SIGTERM, Mock() if run is run_in_thread else signal.SIG_DFL)
    start = Mock(side_effect=[tercet.Unavailable(), KeyError()])

    @tercet.lifespan
    async def lifespan(_: object) -> AsyncIterator[None]:
        yield start()

    with suppress(SystemExit):  # uvicorn's response to a failed start
        run(serve(Starlette(lifespan=lifespan)))
    assert start.call_count == attempts


@asynccontextmanager
async def connect_during_outage(**options: Any) -> AsyncIterator[None]:
    with socket.socket() as closed_port:
        closed_port.bind(("127.0.0.1", 0))
        async with tercet.connect(f"127.0.0.1:{closed_port.getsockname()[1]}", **options):
            yield


async def fail_soon(error: Exception) -> None:
    await trio.testing.wait_all_tasks_blocked()
    raise error


async def fails_while_serving(_: object) -> AsyncIterator[None]:
    async with connect_during_outage(), trio.open_nursery() as nursery:
        nursery.start_soon(fail_soon, KeyError())
        yield


async def fails_at_the_start(error: Exception, _: object) -> AsyncIterator[None]:
    async with connect_during_outage():
        await fail_soon(error)
        yield


async def cannot_log_in(_: object) -> AsyncIterator[None]:
    async with connect_during_outage(user="u", password="p", timeout=0.01):
        yield


async def handles_an_outage(_: object) -> AsyncIterator[None]:
    with suppress(tercet.Unavailable):
        async with connect_during_outage():
            raise tercet.Unavailable
    async with connect_during_outage():
        yield


def run_on_trio(monkeypatch: pytest.MonkeyPatch, lifespan: Any, *, shuts_down: bool = False) -> Mock:
    """Run hypercorn on Trio to its end. Return the function that ends its worker."""
    end = Mock()
    monkeypatch.setattr(web_worker, "find_server", lambda *_: WebServer(end))
    config = hypercorn.Config.from_mapping(bind="127.0.0.1:0")
    trigger = trio.lowlevel.checkpoint if shuts_down else partial(trio.sleep, TIMEOUT)
    with suppress(ExceptionGroup):
        trio.run(partial(hypercorn.trio.serve, application(lifespan), config, shutdown_trigger=trigger))
    return end


@pytest.mark.parametrize(
    ("lifespan", "ends"),
    [
        (fails_while_serving, 1),
        (partial(fails_at_the_start, tercet.Unavailable()), 1),
        (partial(fails_at_the_start, KeyError()), 0),
        (cannot_log_in, 1),
        (handles_an_outage, 0),
    ],
)
def test_worker_on_trio_ends_only_if_a_new_one_may_succeed(
    monkeypatch: pytest.MonkeyPatch, lifespan: Any, ends: int
) -> None:
    end = run_on_trio(monkeypatch, lifespan, shuts_down=lifespan is handles_an_outage)
    assert end.call_count == ends


@pytest.mark.costly
def test_worker_on_trio_ends_after_its_member_has_failed(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    async def embeds(_: object) -> AsyncIterator[None]:
        async with tercet.member("n1", data_dir=tmp_path, listen_client_urls=[], listen_peer_urls=[]) as db:
            fail = cast("Any", db)._rpc._fail_member
            trio.lowlevel.current_trio_token().run_sync_soon(fail, KeyError())
            yield

    run_on_trio(monkeypatch, embeds).assert_called_once()


def call_from(callers: list[str], function: Callable[[], Any]) -> Any:
    """Call a function below frames with these names, the outermost first."""
    for caller in reversed(callers):
        module, _, name = caller.partition(":")
        code = (lambda call: call()).__code__.replace(co_qualname=name)
        function = partial(FunctionType(code, {"__name__": module}), function)
    return function()


UVICORN = "uvicorn.lifespan.on:LifespanOn.main"
HYPERCORN = "hypercorn.trio.lifespan:Lifespan.handle_lifespan"


@pytest.mark.parametrize(
    ("callers", "is_test", "end"),
    [
        (f"uvicorn.main:main uvicorn.main:run {UVICORN}", False, signal.raise_signal),
        (f"uvicorn.main:main uvicorn.main:run {UVICORN}", True, None),
        (f"uvicorn.main:run {UVICORN}", False, None),
        (
            f"multiprocessing:_main uvicorn._subprocess:subprocess_started {UVICORN}",
            False,
            signal.raise_signal,
        ),
        (f"gunicorn.arbiter:Arbiter.spawn_worker {UVICORN}", False, signal.raise_signal),
        ("granian.server.mp:wrapped granian.asgi._impl:_LifespanProtocol.handle", False, signal.raise_signal),
        (f"multiprocessing:_main {HYPERCORN}", False, os._exit),
        (HYPERCORN, False, None),
        ("uvicorn.main:main uvicorn.protocols.http:RequestResponseCycle.run_asgi", False, None),
        ("uvicorn.main:main asgi_lifespan:LifespanManager.run_app", False, None),
    ],
)
def test_only_the_process_of_a_server_is_ended(
    monkeypatch: pytest.MonkeyPatch, callers: str, is_test: bool, end: object
) -> None:
    if not is_test:
        monkeypatch.setattr(web_server, "_TEST_RUNNERS", frozenset())
    find = partial(call_from, callers.split(), lambda: find_server(None, running_frames(None)))
    server = find()
    assert (server and server.end.func) is end
    with ThreadPoolExecutor() as threads:
        assert threads.submit(find).result() is None
