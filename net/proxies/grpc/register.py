"""Proxy registration: each proxy registers in the cluster and lists all registered proxies to its clients.

The format matches etcd's proxy, so both can run side by side: ``PREFIX/ADDRESS`` holds the address and a
name, under a lease that the proxy keeps alive. As in etcd, and unlike in a ``Registry``, every key below the
prefix counts.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, Final

import msgspec
import trio

from tercet.core.errors import TercetError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.keys.local_copy import DictCopy
from tercet.net.client.keys.observe import Observer
from tercet.net.client.recipes.registry import Registration
from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.encoding import prefix_span, reader_of
from tercet.net.world import World

RETRY_SECONDS: Final = 1.0


class _Entry(msgspec.Struct):
    """A registration, in the format of etcd's ``clientv3/naming``."""

    Op: int = 0
    Addr: str = ""
    Metadata: Any = ""  # JSON in a string: {"name":"HOST"}


class _Metadata(msgspec.Struct):
    name: str = ""


class ProxyRegistry:
    """The proxies registered under one prefix.

    Args:
        client: an open client.
        prefix: the key prefix of the registrations.
        own: this proxy as clients see it, with one client URL.
        ttl: the lease TTL of the registration in seconds; >= 1.
    """

    def __init__(self, client: RpcClient, prefix: bytes, own: rpc.Member, ttl: int) -> None:
        self._client = client
        self._prefix = prefix + b"/"
        self._own = own
        self._ttl = ttl
        self.members = [own]

    async def run(self) -> None:
        """Register this proxy and watch the others until canceled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._retry_forever, self._register)
            nursery.start_soon(self._retry_forever, self._watch_proxies)

    async def _retry_forever(self, work: Callable[[], Awaitable[None]]) -> None:
        """Run ``work`` forever, retrying after errors so that the proxy keeps serving."""
        world: World = self._client.world
        while True:
            try:
                await work()
            except TercetError as problem:
                world.probe.log("warn", "failed to register or watch proxies", error=str(problem))
                await world.clock.sleep(RETRY_SECONDS)

    async def _register(self) -> None:
        address = self._own.clientURLs[0]
        metadata = msgspec.json.encode(_Metadata(self._own.name)).decode()
        entry = msgspec.json.encode(_Entry(Addr=address, Metadata=metadata))
        key = self._prefix + address.encode()
        async with Registration(self._client, key, entry, self._ttl, None, lambda status: None).hold():
            self._client.world.probe.log("info", "registered", address=address, ttl=self._ttl)
            await trio.sleep_forever()

    async def _watch_proxies(self) -> None:
        copy = DictCopy(reader_of(self._prefix))
        async for entries in Observer(self._client, prefix_span(self._prefix), copy):
            decoded = (_decode_registration(value) for _, value in sorted(entries.items()))
            members = [member for member in decoded if member is not None]
            self.members = members or [self._own]


def _decode_registration(value: bytes) -> rpc.Member | None:
    """Decode a registration; return None if it is invalid."""
    try:
        entry = msgspec.json.decode(value, type=_Entry)
        name = msgspec.json.decode(entry.Metadata or "{}", type=_Metadata).name
    except (msgspec.MsgspecError, TypeError):
        return None
    return rpc.Member(name=name, clientURLs=[entry.Addr]) if entry.Addr else None
