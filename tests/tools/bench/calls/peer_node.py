"""A process of NATS or grpcio, on uvloop. Its arguments are the system, a role, a port, and a directory.

The directory has the certificates for TLS, or is "". Both systems encode values with msgspec.
NATS has neither streams nor cancellation. It gets one message for each item, without backpressure, and a
message that cancels the hanging call.
"""

from __future__ import annotations

import asyncio
import ssl
import sys
from pathlib import Path
from typing import Any, Final

import anyio
import grpc
import nats
from msgspec.msgpack import decode, encode

from .loads import Caller, Idle, Service
from tests.tools.bench.nodes import serve_calls

_SUBJECT: Final = "service"
_TIMEOUT_SECONDS: Final = 60


class _GrpcStub:
    def __init__(self, channel: Any) -> None:
        self._size = channel.unary_unary("/service/size", encode, decode)
        self._hang = channel.unary_unary("/service/hang", encode, decode)
        self._state = channel.unary_unary("/service/state", encode, decode)
        self._lines = channel.unary_stream("/service/lines", encode, decode)

    def size(self, data: bytes) -> Any:
        return self._size([data])

    async def count_lines(self, count: int) -> int:
        return sum([1 async for _ in self._lines([count])])

    async def hang(self) -> None:
        await self._hang([])

    def state(self) -> Any:
        return self._state([])


def _grpc_channel(address: str, certificates: str) -> Any:
    options = [("grpc.enable_http_proxy", 0)]
    if not certificates:
        return grpc.aio.insecure_channel(address, options)
    credentials = grpc.ssl_channel_credentials(Path(certificates, "ca.crt").read_bytes())
    return grpc.aio.secure_channel(address, credentials, options)


def _grpc_listen(server: Any, address: str, certificates: str) -> None:
    if not certificates:
        server.add_insecure_port(address)
        return
    pair = [Path(certificates, name).read_bytes() for name in ("server.key", "server.crt")]
    server.add_secure_port(address, grpc.ssl_server_credentials([pair]))


async def _run_grpc(role: str, address: str, certificates: str) -> None:
    if role == "caller":
        async with _grpc_channel(address, certificates) as channel:
            await serve_calls(Caller(_GrpcStub(channel)))
        return
    service = Service()

    def unary(method: Any) -> Any:
        async def handle(arguments: list[Any], _context: object) -> Any:
            return await method(*arguments)

        return grpc.unary_unary_rpc_method_handler(handle, decode, encode)

    async def write_lines(arguments: list[int], context: Any) -> None:
        async for line in service.lines(*arguments):
            await context.write(line)

    handlers = {name: unary(getattr(service, name)) for name in ("size", "hang", "state")}
    handlers["lines"] = grpc.unary_stream_rpc_method_handler(write_lines, decode, encode)
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("service", handlers)])
    _grpc_listen(server, address, certificates)
    await server.start()
    await serve_calls(Idle())


class _NatsStub:
    def __init__(self, client: Any) -> None:
        self._client = client

    async def size(self, data: bytes) -> Any:
        return decode((await self._client.request(_SUBJECT, encode(["size", data]), _TIMEOUT_SECONDS)).data)

    async def state(self) -> Any:
        return decode((await self._client.request(_SUBJECT, encode(["state"]), _TIMEOUT_SECONDS)).data)

    async def count_lines(self, count: int) -> int:
        """Subscribe to an inbox, and ask the callee to publish the lines there."""
        seen = 0
        has_all = asyncio.Event()

        async def on_line(message: Any) -> None:
            nonlocal seen
            decode(message.data)
            seen += 1
            if seen == count:
                has_all.set()

        subscription = await self._client.subscribe(self._client.new_inbox(), cb=on_line)
        await self._client.publish(_SUBJECT, encode(["lines", count]), reply=subscription.subject)
        await has_all.wait()
        await subscription.unsubscribe()
        return seen

    async def hang(self) -> None:
        await self._client.publish(_SUBJECT, encode(["hang"]))
        try:
            await anyio.sleep_forever()
        finally:
            with anyio.CancelScope(shield=True):
                await self._client.publish(_SUBJECT, encode(["cancel"]))


async def _run_nats(role: str, address: str, certificates: str) -> None:
    tls = ssl.create_default_context(cafile=f"{certificates}/ca.crt") if certificates else None
    client = await nats.connect(f"nats://{address}", tls=tls, reconnect_time_wait=0.2, error_cb=_ignore)
    if role == "caller":
        await serve_calls(Caller(_NatsStub(client)))
        return
    service = Service()
    hanging: list[asyncio.Task[None]] = []

    async def handle(message: Any) -> None:
        """Run a request in the subscription's own task, as programs of NATS do."""
        name, *arguments = decode(message.data)
        if name == "hang":
            hanging.append(asyncio.create_task(service.hang()))
        elif name == "cancel":
            hanging.pop().cancel()
        elif name == "lines":
            async for line in service.lines(*arguments):
                await client.publish(message.reply, encode(line))
        else:
            await message.respond(encode(await getattr(service, name)(*arguments)))

    await client.subscribe(_SUBJECT, cb=handle)
    await client.flush()
    await serve_calls(Idle())


async def _ignore(_error: Exception) -> None:
    """The first attempts to connect may precede the start of the server."""


if __name__ == "__main__":
    _, system, own_role, port, directory = sys.argv
    run = _run_nats if system == "NATS" else _run_grpc
    anyio.run(run, own_role, f"127.0.0.1:{port}", directory, backend_options={"use_uvloop": True})
