"""The programs of a flood of calls. The arguments are ``trio`` or ``asyncio``, a secret or ``-``, and:

- ``node FLAGS...`` embeds a member, and serves an ``Echo`` and a ``Computer`` under its name.
- ``serve ENDPOINT KEY`` serves them as a connected client.
- ``small``, ``large``, ``streams`` or ``slow``, with ``ENDPOINT KEY...``, calls and prints "progress".
- ``spin`` keeps one core busy.

The first two exit if they lose their lease.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import anyio

import tercet

from .echo import Echo
from .processes import TIMEOUT

MEGABYTE = 1_000_000
STEP_SECONDS = 0.02


class Computer:
    @tercet.remote
    async def compute(self) -> None:
        """Occupy the loop, first at the start and then together with the other calls."""
        time.sleep(STEP_SECONDS)  # noqa: ASYNC251 - like computing, but it needs no core
        await anyio.sleep(1 - time.monotonic() % 1)
        time.sleep(STEP_SECONDS)  # noqa: ASYNC251


class Loop:
    """Measures how long the event loop of a node keeps a task waiting, such as that of Raft."""

    def __init__(self) -> None:
        self._longest = 0.0

    async def watch(self) -> None:
        while True:
            before = time.thread_time()
            await anyio.sleep(0.01)
            self._longest = max(self._longest, time.thread_time() - before)

    @tercet.remote
    async def longest_wait(self) -> float:
        """Return CPU seconds, which other processes of a busy host do not inflate."""
        return self._longest


async def node(*flags: str) -> None:
    names = (flag.removeprefix("--").replace("-", "_") for flag in flags[::2])
    options: dict[str, Any] = dict(zip(names, flags[1::2], strict=True))
    loop = Loop()
    async with (
        tercet.member(log_outputs="stderr", timeout=TIMEOUT, **options) as db,
        db.serve(Echo(), options["name"]),
        db.serve(Computer(), options["name"]),
        db.serve(loop),
    ):
        await loop.watch()


async def serve(endpoint: str, key: str) -> None:
    async with (
        tercet.connect(endpoint, timeout=TIMEOUT) as db,
        db.serve(Echo(), key),
        db.serve(Computer(), key),
    ):
        await anyio.sleep_forever()


async def flood(kind: str, endpoint: str, *keys: str) -> None:
    progress = dict.fromkeys(keys, 0)

    async def call(key: str, size: int) -> None:
        await db.at(key).call(Echo.echo, bytes(size))
        progress[key] += 1

    async def stream(key: str, size: int) -> None:
        async with db.at(key).stream(Echo.repeat, size) as items:
            async for _ in items:
                progress[key] += 1

    async def compute(key: str, size: int) -> None:
        await db.at(key).call(Computer.compute)
        progress[key] += 1

    async def repeat(function: Callable[[str, int], Awaitable[None]], key: str, size: int) -> None:
        while True:
            with suppress(tercet.Unavailable, tercet.OutcomeUnknown):  # as after a freeze
                await function(key, size)

    function, size, tasks = {
        "small": (call, 10, 2000),
        "large": (call, MEGABYTE, 8),
        "streams": (stream, MEGABYTE, 8),
        "slow": (compute, 0, 100),
    }[kind]
    async with tercet.connect(endpoint, timeout=TIMEOUT) as db, anyio.create_task_group() as nursery:
        for key in keys * tasks:
            nursery.start_soon(repeat, function, key, size)
        while True:
            await anyio.sleep(0.5)
            if min(progress.values()) >= (20 if kind == "slow" else tasks):
                print("progress", progress, flush=True)
                progress.update(dict.fromkeys(keys, 0))


if __name__ == "__main__":
    os.setsid()  # Linux divides the CPU among sessions, so each program gets a share of its own
    _, library, secret, role, *arguments = sys.argv
    if secret != "-":
        os.environ["TERCET_SECRET"] = secret
    while role == "spin":
        pass
    if role in ("node", "serve"):
        anyio.run({"node": node, "serve": serve}[role], *arguments, backend=library)
    else:
        anyio.run(flood, role, *arguments, backend=library)
