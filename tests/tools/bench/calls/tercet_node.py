"""A process of Tercet. Its arguments are a role, an interface, a secret or "", and how it joins.

It joins either with an endpoint, or with a member's name, a directory and the ``peers`` as JSON.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any, Final

import anyio

import tercet

from .loads import LARGE, SMALL, Caller, Idle, Service
from tests.tools.bench.features.stopwatch import Stopwatch
from tests.tools.bench.nodes import serve_calls

KEY: Final = "callee"
_TIMEOUT_SECONDS: Final = 60


class _Stub:
    def __init__(self, target: tercet.Target) -> None:
        self._target = target

    def size(self, data: bytes) -> Any:
        return self._target.call(Service.size, data)

    async def count_lines(self, count: int) -> int:
        seen = 0
        async with self._target.stream(Service.lines, count) as lines:
            async for _ in lines:
                seen += 1
        return seen

    async def hang(self) -> None:
        await self._target.call(Service.hang)

    async def state(self) -> tuple[bool, float]:
        return await self._target.call(Service.state)


class _BlockingCaller:
    """Like ``Caller``, in one thread. It has no concurrent callers and no cancellation."""

    def __init__(self, db: tercet.SyncClient) -> None:
        self._db = db

    async def sample(self, load: str, count: int, pids: Sequence[int]) -> float | None:
        if load in ("many", "cancel"):
            return None
        return await anyio.to_thread.run_sync(self._sample, load, count, Stopwatch(pids))

    def _sample(self, load: str, count: int, stopwatch: Stopwatch) -> float:
        target = self._db.at(KEY)
        data = LARGE if load == "large" else SMALL
        with stopwatch:
            if load == "stream":
                with target.stream(Service.lines, count) as lines:
                    assert sum(1 for _ in lines) == count
            else:
                for _ in range(count):
                    assert target.call(Service.size, data) == len(data)
        return sum(stopwatch.sample) / count


def _join(secret: Any, place: Sequence[str]) -> AbstractAsyncContextManager[tercet.Client]:
    if len(place) == 1:
        return tercet.connect(place[0], secret=secret, timeout=_TIMEOUT_SECONDS)
    name, directory, peers, client_port = place
    scheme = "https" if secret else "http"
    url = f"{scheme}://127.0.0.1:{client_port}"
    return tercet.member(
        name, peers=json.loads(peers), secret=secret, data_dir=f"{directory}/{name}", listen_client_urls=url,
        advertise_client_urls=url, timeout=_TIMEOUT_SECONDS, log_level="error",
    )  # fmt: skip


async def _main(role: str, interface: str, secret: Any, place: Sequence[str]) -> None:
    if role == "caller" and interface == "blocking":
        await serve_calls(
            _BlockingCaller(tercet.connect_sync(place[0], secret=secret, timeout=_TIMEOUT_SECONDS))
        )
        return
    async with _join(secret, place) as db:
        if role == "callee":
            async with db.serve(Service(), KEY, ttl=_TIMEOUT_SECONDS):
                await serve_calls(Idle())
        else:
            await serve_calls(Caller(_Stub(db.at(KEY))) if role == "caller" else Idle())


if __name__ == "__main__":
    _, own_role, own_interface, own_secret, *own_place = sys.argv
    backend = "trio" if own_interface == "Trio" else "asyncio"
    anyio.run(_main, own_role, own_interface, own_secret or False, own_place, backend=backend)
