"""Connection storm benchmark: the time and CPU cost of accepting many simultaneous connections."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from pathlib import Path

import trio

from tercet.core.wire.http2.frames import PREFACE, settings_frame
from tercet.net.real.fd_limit import raise_open_files_limit
from tercet.net.real.world import real_world
from tercet.net.world import Connection

from .targets import Target, TargetFailed
from .watch_lease_scale import Figure

__all__ = ["connection_figures"]

_ROUNDS = 5


def connection_figures(
    name: str, connections: int, folder: Path, progress: Callable[[str], None]
) -> Iterator[Figure]:
    """Open ``connections`` HTTP/2 connections to one member concurrently, in several rounds.

    Raises:
        TargetFailed: The server died or closed a connection.
    """
    raise_open_files_limit()
    with Target(name, 1, folder) as target:
        progress(f"{name}: {connections:,} connections")
        cpu = target.cpu_seconds()
        seconds = sorted(trio.run(_come, target, connections) for _ in range(_ROUNDS))
        what = f"{connections:,} simultaneous connections"
        yield f"{what}: time to accept all, median", "ms", seconds[_ROUNDS // 2] * 1e3
        yield f"{what}: CPU per connection", "µs", (target.cpu_seconds() - cpu) / _ROUNDS / connections * 1e6


async def _come(target: Target, connections: int) -> float:
    world = real_world("crowd", log_level="fatal", environment={})
    greeting = PREFACE + settings_frame(())

    async def greet() -> None:
        connection = await world.net.connect("127.0.0.1", target.leader_port)
        open_ones.append(connection)
        await connection.send_all(greeting)
        if not await connection.receive(1000):
            raise TargetFailed(f"{target.name} closed a new connection")

    open_ones: list[Connection] = []
    began = time.monotonic()
    async with trio.open_nursery() as nursery:
        for _ in range(connections):
            nursery.start_soon(greet)
    took = time.monotonic() - began
    for connection in open_ones:
        connection.close()
    return took
