"""The FastAPI application of docs/client.md, with handlers that disconnects cancel, and a log of events.

``test_fastapi.py`` runs it under uvicorn, with the application on the path as ``service.py``.
"""

from __future__ import annotations

import asyncio
import importlib
import itertools
import os
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import anyio
from starlette.types import Message, Receive, Scope, Send

service: Any = importlib.import_module("service")
#: Longer than the test, so that a lock that was not released cannot disappear by itself.
service.TTL = 3600
_schedule = service.schedule
_requests = itertools.count()


def record(event: str) -> None:
    """Append an event to the log that all processes share. The log's order is the order in real time."""
    with open(os.environ["EVENTS"], "a") as log:
        log.write(f"{event} {os.getpid()}\n")


async def observed_schedule(*arguments: object) -> None:
    record("elected")
    try:
        await _schedule(*arguments)
    finally:
        record("resigned")


service.schedule = observed_schedule


async def run_in_cancel_scope(handle: Callable[[], Awaitable[None]], receive: Receive) -> None:
    """Cancel a handler at a disconnect as Starlette's streaming responses do: repeatedly, with AnyIO."""

    async def run() -> None:
        await handle()
        tasks.cancel_scope.cancel()

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(run)
        await wait_for_disconnect(receive)
        tasks.cancel_scope.cancel()


async def run_in_task(handle: Callable[[], Awaitable[None]], receive: Receive) -> None:
    """Cancel a handler at a disconnect as aiohttp does: once, with ``Task.cancel``."""
    handler = asyncio.ensure_future(handle())
    await wait_for_disconnect(receive)
    handler.cancel()
    await asyncio.wait([handler])


async def wait_for_disconnect(receive: Receive) -> None:
    """Return when the client has disconnected, or the response is complete."""
    while (await receive())["type"] != "http.disconnect":
        pass


async def receive_empty_body() -> Message:
    return {"type": "http.request", "body": b""}


async def handle_request(scope: Scope, send: Send) -> None:
    record("started")
    outcome = "failed"
    try:
        await service.app(scope, receive_empty_body, send)
        outcome = "completed"
    except asyncio.CancelledError:
        outcome = "cancelled"
        raise
    finally:
        record(outcome)


async def app(scope: Scope, receive: Receive, send: Send) -> None:
    """The ASGI application. uvicorn alone does not cancel a handler whose client has disconnected."""
    if scope["type"] != "http":
        await service.app(scope, receive, send)
        return
    run = run_in_cancel_scope if next(_requests) % 2 else run_in_task
    await run(partial(handle_request, scope, send), receive)
