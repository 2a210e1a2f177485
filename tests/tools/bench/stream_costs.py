"""The server's CPU time for many requests on one stream: lease renewals, and watchers that resume."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from typing import Final

import trio

from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.channel import Call
from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.prefix import prefix_end

from .h2load import LoadFailed
from .payloads import VALUE_BYTES
from .stalls import Figure, cost_figures, scale_client
from .targets import Target

_RENEWALS_IN_FLIGHT: Final = 1_000
_MISSED_REVISIONS: Final = 2_000
_WRITERS: Final = 50


async def renewal_figures(target: Target) -> list[Figure]:
    """Measure the renewal of every lease of the member on one stream."""

    async def renew() -> None:
        call = (await client.connection()).start("/etcdserverpb.Lease/LeaseKeepAlive")
        for first in range(0, len(leases), _RENEWALS_IN_FLIGHT):
            batch = leases[first : first + _RENEWALS_IN_FLIGHT]
            for lease in batch:
                call.send(rpc.LeaseKeepAliveRequest(ID=lease.ID).SerializeToString())
            for _ in batch:
                if rpc.LeaseKeepAliveResponse.FromString(await _receive(call)).TTL <= 0:
                    raise LoadFailed(f"{target.name}: a lease has expired before its renewal")

    async with scale_client(target.url("")) as client:
        path = "/etcdserverpb.Lease/LeaseLeases"
        parse_response = rpc.LeaseLeasesResponse.FromString
        leases = (await client.call(path, rpc.LeaseLeasesRequest(), parse_response)).leases
        figures = await cost_figures(target, f"renewing {len(leases):,} leases on one stream", renew)
    return figures


async def resuming_figures(target: Target, watchers: int) -> list[Figure]:
    """Measure watchers of distinct prefixes that start in the past, until they have every missed event."""
    prefixes = [b"/resume/%07d/" % number for number in range(watchers)]

    async def resume() -> None:
        """Create all watchers on one stream, and wait for their confirmations and every missed event."""
        call = (await client.connection()).start("/etcdserverpb.Watch/Watch")
        for prefix in prefixes:
            create = rpc.WatchCreateRequest(
                key=prefix, range_end=prefix_end(prefix), start_revision=start, prev_kv=True
            )
            call.send(rpc.WatchRequest(create_request=create).SerializeToString())
        created = events = 0
        while created < watchers or events < _MISSED_REVISIONS:
            response = rpc.WatchResponse.FromString(await _receive(call))
            if response.canceled:
                raise LoadFailed(f"{target.name}: a watch was canceled: {response.cancel_reason}")
            if response.created:
                created += 1
            events += len(response.events)

    async with scale_client(target.url("")) as client:
        start = (await client.get(b"/resume")).header.revision + 1
        await _write_to(client, prefixes)
        what = f"{watchers:,} watchers resume {_MISSED_REVISIONS:,} revisions back"
        figures = await cost_figures(target, what, resume)
    return figures


async def _write_to(client: RpcClient, prefixes: Sequence[bytes]) -> None:
    """Create ``_MISSED_REVISIONS`` revisions, each with a put under a random one of the prefixes."""
    rng = random.Random(0)
    keys = (rng.choice(prefixes) + b"%d" % rng.randrange(3) for _ in range(_MISSED_REVISIONS))

    async def write(shared: Iterator[bytes]) -> None:
        for key in shared:
            await client.put(key, b"v" * VALUE_BYTES)

    async with trio.open_nursery() as nursery:
        for _ in range(_WRITERS):
            nursery.start_soon(write, keys)


async def _receive(call: Call) -> bytes:
    if (message := await call.receive()) is None:
        raise LoadFailed("the server has ended a stream")
    return message
