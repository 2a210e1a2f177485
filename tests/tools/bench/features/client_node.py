"""A process with one client. Its arguments are an interface, the endpoint, and a secret or nothing."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial
from importlib import import_module
from inspect import iscoroutinefunction
from types import ModuleType
from typing import Any, Final

import anyio

import tercet

from .stopwatch import Sample, Stopwatch
from tests.tools.bench.nodes import TIMEOUT_SECONDS, serve_calls

#: The module with the loads of each interface. Both peers define etcd's messages, so a process imports one.
MODULES: Final = {
    "Trio": "async_loads",
    "asyncio": "async_loads",
    "blocking": "blocking_loads",
    "aetcd": "aetcd_loads",
    "etcd-sdk-python": "pyetcd_loads",
}


class _Loads:
    def __init__(self, module: ModuleType, client: object) -> None:
        self._module = module
        self._client = client

    async def sample(self, feature: str, size: int, pids: list[int]) -> Sample | None:
        """Run a load. Return None if the interface has none for this feature."""
        load: Callable[..., Any] | None = getattr(self._module, feature, None)
        if load is None:
            return None
        run = load if iscoroutinefunction(load) else partial(anyio.to_thread.run_sync, load)
        stopwatch = Stopwatch(pids)
        await run(self._client, size, stopwatch)
        return stopwatch.sample


async def _serve(interface: str, endpoint: str) -> None:
    module = import_module(f"{__package__}.{MODULES[interface]}")
    async with AsyncExitStack() as stack:
        match interface:
            case "Trio" | "asyncio":
                client: object = await stack.enter_async_context(
                    tercet.connect(endpoint, timeout=TIMEOUT_SECONDS)
                )
            case "blocking":
                client = tercet.connect_sync(endpoint, timeout=TIMEOUT_SECONDS)
            case _:
                client = module.open_client()
        await serve_calls(_Loads(module, client))


if __name__ == "__main__":
    _, name, address, secret = sys.argv
    os.environ["BENCHMARK_ENDPOINT"] = address
    if secret:
        os.environ["TERCET_SECRET"] = secret
    anyio.run(_serve, name, address, backend="trio" if name == "Trio" else "asyncio")
