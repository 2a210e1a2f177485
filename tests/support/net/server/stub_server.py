"""A minimal gRPC server on a real socket, for tests and for h2load.

``python -m tests.support.net.server.stub_server PORT`` serves until interrupted. Put returns a small
fixed response.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field

import trio

from tercet.net.common.call import StreamCall, StreamHandler, UnaryCall, UnaryHandler
from tercet.net.connections.connection_limits import ConnectionLimiter
from tercet.net.connections.handler_errors import Http1Handler
from tercet.net.real.world import real_world
from tercet.net.server.limits import ServerLimits
from tercet.net.server.mux import ClientServer


@dataclass
class Services:
    """A ``Methods`` implementation backed by two dictionaries."""

    unary: dict[str, UnaryHandler] = field(default_factory=dict)
    stream: dict[str, StreamHandler] = field(default_factory=dict)

    def is_authenticated(self, metadata: object, common_name: str) -> bool:
        return True


def echo(call: UnaryCall) -> None:
    call.reply(call.message)


async def echo_stream(call: StreamCall) -> None:
    while (message := await call.receive()) is not None:
        await call.send(message)


@contextlib.asynccontextmanager
async def serving(
    services: Services, *, http1: Http1Handler | None = None, limits: ServerLimits | None = None
) -> AsyncIterator[tuple[ClientServer, str]]:
    """Serve on a free port and yield the server and its ``host:port``."""
    world = real_world("front-test", write_log=lambda line: None)
    server = ClientServer(world, services, http1, limits=limits)
    listener = await world.net.listen("127.0.0.1", 0)
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(server.run)
            nursery.start_soon(ConnectionLimiter(world, "client", 1000).accept_loop, listener, server.serve)
            yield server, listener.address
            nursery.cancel_scope.cancel()
    finally:
        listener.close()


async def main(port: int) -> None:
    response = bytes.fromhex("0a1208fa86a1cfcd8aaea41c10c7f0b5dbd3e0f3b91018022002")

    def put(call: UnaryCall) -> None:
        call.reply(response)

    services = Services({"/etcdserverpb.KV/Put": put}, {"/etcdserverpb.Watch/Watch": echo_stream})
    world = real_world("front-bench")
    server = ClientServer(world, services)
    listener = await world.net.listen("127.0.0.1", port)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(server.run)
        await ConnectionLimiter(world, "client", 1000).accept_loop(listener, server.serve)


if __name__ == "__main__":
    run: Callable[..., None] = trio.run
    run(main, int(sys.argv[1]))
