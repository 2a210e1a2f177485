"""Start an HTTP server, and send it single requests."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

from tercet.net.config.member_config import MemberConfig
from tercet.net.real.world import real_world
from tercet.net.replica.replica import Replica
from tercet.net.server.http.connection import make_http1_handler

from .http_harness import Client, Methods, serve_http


@asynccontextmanager
async def serving(
    replica: Replica, methods: Methods | None, version: str = "3.4.35", streams: int = 0
) -> AsyncIterator[Callable[[], Awaitable[Client]]]:
    """Start a server and yield a connect function."""
    config = MemberConfig(reported_version=version, max_concurrent_streams=streams)
    world = real_world("n1", log_level="error", environment={})
    async with serve_http(world, make_http1_handler(replica, config, methods)) as connect:
        yield connect


async def fetch(replica: Replica, method: str, path: str, body: bytes = b"", version: str = "3.4.35") -> Any:
    async with serving(replica, Methods(), version) as connect:
        client = await connect()
        await client.send(method, path, body)
        return await client.response()
