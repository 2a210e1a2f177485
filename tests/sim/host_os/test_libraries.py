"""The stand-ins for libraries that users bring. These tests notice if a new release evades one."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import anyio
import grpc
import pytest
import trio

import tercet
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


@pytest.mark.costly
def test_virtual_time_passes_while_anyio_repeats_the_cancellation_of_a_lost_lock() -> None:
    async def hold() -> None:
        async with tercet.connect() as db:
            with pytest.raises(tercet.LeaseLost):
                async with db.lock("lock") as held, asyncio.TaskGroup() as group:
                    group.create_task(anyio.to_thread.run_sync(time.sleep, 0.05))
                    await db.delete(held.key, held=tercet.UNFENCED)

    async def test(world: SimulatedWorld) -> None:
        await world.run_clients(lambda: asyncio.run(hold()))

    worlds = [SimulatedWorld(0, members=1, clients=1) for _ in range(2)]
    for world in worlds:
        world.run(test)
    assert worlds[0].digest == worlds[1].digest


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
