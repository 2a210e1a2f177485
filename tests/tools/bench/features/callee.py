"""The callee of the loads of calls: another client in the caller's process, whose CPU time thus counts."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Final

from anyio.from_thread import start_blocking_portal

import tercet

from tests.tools.bench.calls.loads import Service

KEY: Final = "callee"


@asynccontextmanager
async def serving() -> AsyncIterator[None]:
    async with tercet.connect(os.environ["BENCHMARK_ENDPOINT"]) as db, db.serve(Service(), KEY):
        yield


@contextmanager
def serving_in_thread() -> Iterator[None]:
    with start_blocking_portal("trio") as portal, portal.wrap_async_context_manager(serving()):
        yield
