"""The programs of a flood of calls. The first argument selects one.

- ``node FLAGS...`` embeds a member, and serves an ``Echo`` under its name.
- ``serve ENDPOINT KEY`` serves one as a connected client.
- ``small``, ``large`` or ``streams``, with ``ENDPOINT KEY...``, calls nonstop, and prints "progress".

The first two exit if they lose their lease.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import trio

import tercet

from .echo import Echo
from .processes import TIMEOUT

MEGABYTE = 1_000_000


class Loop:
    """Measures how long the event loop of a node keeps a task waiting, such as that of Raft."""

    def __init__(self) -> None:
        self._longest = 0.0

    async def watch(self) -> None:
        while True:
            before = time.thread_time()
            await trio.sleep(0.01)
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
        db.serve(loop),
    ):
        await loop.watch()


async def serve(endpoint: str, key: str) -> None:
    async with tercet.connect(endpoint, timeout=TIMEOUT) as db, db.serve(Echo(), key):
        await trio.sleep_forever()


async def flood(kind: str, endpoint: str, *keys: str) -> None:
    progress = dict.fromkeys(keys, 0)

    async def call(key: str, size: int) -> None:
        await db.at(key).call(Echo.echo, bytes(size))
        progress[key] += 1

    async def stream(key: str, size: int) -> None:
        async with db.at(key).stream(Echo.repeat, size) as items:
            async for _ in items:
                progress[key] += 1

    async def repeat(function: Callable[[str, int], Awaitable[None]], key: str, size: int) -> None:
        while True:
            with suppress(tercet.Unavailable, tercet.OutcomeUnknown):  # as after a freeze
                await function(key, size)

    function, size, tasks = {
        "small": (call, 10, 2000),
        "large": (call, MEGABYTE, 8),
        "streams": (stream, MEGABYTE, 8),
    }[kind]
    async with tercet.connect(endpoint, timeout=TIMEOUT) as db, trio.open_nursery() as nursery:
        for key in keys * tasks:
            nursery.start_soon(repeat, function, key, size)
        while True:
            await trio.sleep(0.5)
            if min(progress.values()) >= tasks:
                print("progress", progress, flush=True)
                progress.update(dict.fromkeys(keys, 0))


if __name__ == "__main__":
    os.setsid()  # Linux divides the CPU among sessions, so each program gets a share of its own
    _, role, *arguments = sys.argv
    if role in ("node", "serve"):
        trio.run({"node": node, "serve": serve}[role], *arguments)
    else:
        trio.run(flood, role, *arguments)
