"""Service discovery: servers register themselves, and a client finds them."""

import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import trio

import tercet


async def serve(host: str, port: int) -> None:
    """Greet each connection, and stay registered for as long as this process runs."""

    async def greet(stream: trio.SocketStream) -> None:
        async with stream:
            await stream.send_all(f"hello from {host}:{port}\n".encode())

    async with tercet.connect() as db, trio.open_nursery() as nursery:
        await nursery.start(partial(trio.serve_tcp, greet, port, host=host))
        while True:
            with suppress(tercet.OutcomeUnknown, tercet.Unavailable):  # the first registration needs a quorum
                async with db.registry("greeters").register(f"{host}:{port}"):
                    await trio.sleep_forever()
            await trio.sleep(1)


async def greet_all(report: Callable[[str], object]) -> None:
    """Connect to each server when it registers. Ignore servers that have already gone away."""
    greeted: set[str] = set()
    async with tercet.connect() as db:
        async for instances in db.registry("greeters").changes():
            for address in sorted(instances.keys() - greeted):
                host, _, port = address.rpartition(":")
                with suppress(OSError):
                    async with await trio.open_tcp_stream(host, int(port)) as stream:
                        report((await stream.receive_some()).decode().strip())
            greeted = set(instances)


if __name__ == "__main__":
    if len(sys.argv) > 1:
        trio.run(serve, "127.0.0.1", int(sys.argv[1]))
    trio.run(greet_all, partial(print, flush=True))
