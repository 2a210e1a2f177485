"""The server's CPU time for operations on a large store: lists, compaction, HashKV and snapshots.

The keys were written in an order that is unrelated to their names (``stalls.fill``), and one client keeps
writing during each operation. Both matter: sequential keys in an idle store are far cheaper.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Final, TypeVar

import trio

from tercet.core.errors import OutcomeUnknown
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.prefix import prefix_end

from .h2load import LoadFailed
from .stalls import NAMESPACES, PODS, Figure, cost_figures, fill, scale_client
from .targets import Target

_T = TypeVar("_T")

_PAGES: Final = 20
_MAINTENANCE: Final = "/etcdserverpb.Maintenance/"
_TIMEOUT_SECONDS: Final = 1_800.0


def list_figures(target: Target, prefix: bytes, keys: int) -> Iterator[Figure]:
    """Measure paginated lists of the pods among the ``keys`` keys that ``fill`` wrote."""
    pods = prefix + PODS
    yield from _costs(target, f"{_PAGES} pages of 500 keys", partial(_read_pages, pods))
    yield from _costs(target, "a whole list in pages of 10,000", partial(_list_all, pods, (keys + 1) // 2))


def maintenance_figures(target: Target, prefix: bytes, keys: int) -> Iterator[Figure]:
    """Update ``keys`` random keys, and measure compaction, defragmentation, HashKV and a snapshot."""
    trio.run(fill, target.url(""), prefix, random.Random(0).choices(range(keys), k=keys))
    yield from _costs(target, f"compacting {keys:,} revisions", _compact)
    yield Figure("memory after the compaction", "MB", target.memory_bytes() / 1e6)
    yield from _costs(target, "defragmentation", partial(_maintain, "Defragment"))
    yield Figure("the file after defragmentation", "MB", trio.run(_with_client, target, _file_bytes) / 1e6)
    yield from _costs(target, "HashKV", partial(_maintain, "HashKV"))
    yield from _costs(target, "saving a snapshot", partial(_maintain, "Snapshot"))


def _costs(target: Target, what: str, work: Callable[[RpcClient], Awaitable[None]]) -> list[Figure]:
    return trio.run(_with_client, target, lambda client: cost_figures(target, what, partial(work, client)))


async def _with_client(target: Target, work: Callable[[RpcClient], Awaitable[_T]]) -> _T:
    async with scale_client(target.url("")) as client:
        result = await work(client)
    return result


async def _page(client: RpcClient, pods: bytes, start: bytes, limit: int, revision: int) -> rpc.RangeResponse:
    request = rpc.RangeRequest(key=start, range_end=prefix_end(pods), limit=limit, revision=revision)
    return await client.call("/etcdserverpb.KV/Range", request, rpc.RangeResponse.FromString)


async def _past_revision(client: RpcClient) -> int:
    """Return a revision that is no longer the newest, as that of a list is after its first page."""
    return (await client.put(b"/beside", b"")).header.revision - 1


async def _read_pages(pods: bytes, client: RpcClient) -> None:
    revision = await _past_revision(client)
    for namespace in range(0, NAMESPACES, NAMESPACES // _PAGES):
        await _page(client, pods, pods + b"%03d" % namespace, 500, revision)


async def _list_all(pods: bytes, expected: int, client: RpcClient) -> None:
    """List all pods in pages, at one revision. Raise ``LoadFailed`` unless there are ``expected`` keys."""
    revision = await _past_revision(client)
    start = pods
    count = 0
    while True:
        page = await _page(client, pods, start, 10_000, revision)
        count += len(page.kvs)
        if not page.more:
            break
        start = page.kvs[-1].key + b"\0"
    if count != expected:
        raise LoadFailed(f"a list returned {count} keys instead of {expected}")


async def _compact(client: RpcClient) -> None:
    """Compact everything, and wait until the server has stopped freeing space."""
    with suppress(OutcomeUnknown):  # a timeout does not stop the work
        await client.compact(await _past_revision(client), physical=True, timeout=_TIMEOUT_SECONDS)
    previous_bytes = float("inf")
    while (bytes_in_use := (await _status(client)).dbSizeInUse) < previous_bytes:
        previous_bytes = bytes_in_use
        await trio.sleep(1.0)


async def _maintain(method: str, client: RpcClient) -> None:
    """Call a maintenance method with an empty request, and discard its responses."""
    call = (await client.connection()).start(_MAINTENANCE + method)
    call.send(b"", end=True)
    while await call.receive() is not None:
        pass


async def _status(client: RpcClient) -> rpc.StatusResponse:
    return await client.call(_MAINTENANCE + "Status", rpc.StatusRequest(), rpc.StatusResponse.FromString)


async def _file_bytes(client: RpcClient) -> int:
    return (await _status(client)).dbSize
