"""The stand-ins for libraries that users bring. These tests notice if a new release evades one."""

from __future__ import annotations

import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import anyio
import grpc
import pytest
import trio

from tercet.sim.engine.escape_guard import Escape
from tercet.sim.testbed.world import SimulatedWorld

from tests.support.sim.host_os.programs import run


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_anyio_runs_a_function_in_a_thread_of_the_calling_process(backend: str) -> None:
    async def serve(hosts: list[str]) -> None:
        for _ in range(2):
            hosts.append(await anyio.to_thread.run_sync(socket.gethostname))
        await anyio.sleep(100)

    async def test(world: SimulatedWorld) -> None:
        hosts: list[str] = []
        for name in ("a", "b"):
            program = world.host(name).start(lambda: anyio.run(serve, hosts, backend=backend))
            await trio.sleep(1)
        program.kill()
        await trio.sleep(5)  # the host restarts it
        assert hosts == ["a", "a", "b", "b", "b", "b"]

    for seed in range(2):  # real threads are idle before each run, and simulated ones before the second call
        assert anyio.run(anyio.to_thread.run_sync, socket.gethostname) == socket.gethostname()
        SimulatedWorld(seed).run(test)


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_each_process_has_its_own_limit_of_threads(backend: str) -> None:
    async def lower_limit() -> float:
        limiter = anyio.to_thread.current_default_thread_limiter()
        limiter.total_tokens -= 1
        return anyio.to_thread.current_default_thread_limiter().total_tokens

    async def test(world: SimulatedWorld) -> None:
        for name in ("a", "b"):
            assert await world.host(name).run(lambda: anyio.run(lower_limit, backend=backend)) == 39

    SimulatedWorld(0).run(test)


@pytest.mark.parametrize(
    "create",
    [
        lambda: grpc.insecure_channel("localhost:1"),
        lambda: grpc.secure_channel("localhost:1", grpc.ssl_channel_credentials()),
        lambda: grpc.server(ThreadPoolExecutor(1)),
        lambda: grpc.aio.insecure_channel("localhost:1"),
        lambda: grpc.aio.secure_channel("localhost:1", grpc.ssl_channel_credentials()),
        lambda: grpc.aio.server(),
    ],
)
def test_grpcio_is_rejected(create: Callable[[], object]) -> None:
    with pytest.raises(Escape, match="select a transport that uses Python's sockets"):
        run(create)
