"""Stall benchmark: the latency of one client's puts during another client's large request.

Each metric is the slowest put while the whole store is read or deleted. On any server, a put that commits
after a large deletion waits until the deletion is applied. A read should not delay puts. ``cost_figures``
also reports the server's CPU time for an operation.
"""

from __future__ import annotations

import base64
import hashlib
import http.client
import json
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

import trio

from tercet.core.errors import OutcomeUnknown, TercetError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.client import RpcClient, open_client
from tercet.net.client.rpc.prefix import prefix_end
from tercet.net.client.rpc.values import Put
from tercet.net.common.exception_groups import only_leaf
from tercet.net.real.world import real_world

from .h2load import Load, LoadFailed, run_h2load
from .payloads import VALUE_BYTES, grpc_frame
from .targets import Target


class Figure(NamedTuple):
    """One measurement of one target."""

    what: str
    unit: str
    value: float


#: After its prefix, every second key of ``fill`` has this, and then the three digits of a namespace.
PODS = b"pods/"
NAMESPACES = 500
_PUT_INTERVAL_SECONDS = 0.1
_PROBE_KEY = b"/beside"
_VALUE = b"v" * VALUE_BYTES
_PUTS_PER_TXN = 100  # puts per transaction while filling
_FILLERS = 8
_WINDOW_BITS = 30  # HTTP/2 window of the client that reads everything
_LEASE_ID = 4711
_TIMEOUT_SECONDS = 1_800.0


def scale_client(endpoint: str) -> RpcClient:
    """Return a client with a long request timeout."""
    world = real_world("scale", log_level="fatal", environment={})
    return open_client(world, [endpoint], request_timeout=60.0)


def _key(prefix: bytes, number: int) -> bytes:
    """Return a key of about 60 bytes, whose position among the keys is unrelated to ``number``."""
    digest = hashlib.blake2b(b"%d" % number, digest_size=22).digest()
    namespace = int.from_bytes(digest) % NAMESPACES
    resource = b"maps/" if number % 2 else PODS
    return b"%b%b%03d/%b" % (prefix, resource, namespace, digest.hex().encode())


async def fill(endpoint: str, prefix: bytes, numbers: Sequence[int], lease: int = 0) -> None:
    """Write the key of each number, 100 per transaction, from several concurrent tasks."""

    async def write_share(client: RpcClient, filler: int) -> None:
        batch_starts = range(0, len(numbers), _PUTS_PER_TXN)
        for start in batch_starts[filler::_FILLERS]:
            batch = dict.fromkeys(numbers[start : start + _PUTS_PER_TXN])  # a transaction puts a key once
            await client.txn(success=[Put(_key(prefix, number), _VALUE, lease) for number in batch])

    async with scale_client(endpoint) as client, trio.open_nursery() as nursery:
        for filler in range(_FILLERS):
            nursery.start_soon(write_share, client, filler)


async def _timed_put(client: RpcClient) -> float:
    """Return the latency of one put in seconds."""
    began = trio.current_time()
    with suppress(OutcomeUnknown):  # a server timeout counts with the time that it took
        await client.put(_PROBE_KEY, _VALUE)
    return trio.current_time() - began


async def slowest_put_during(endpoint: str, work: Callable[[], object]) -> float:
    """Return the latency of the slowest put, in seconds, while ``work`` runs in a thread."""
    slowest_seconds = 0.0
    async with scale_client(endpoint) as client, trio.open_nursery() as nursery:
        await client.put(_PROBE_KEY, b"")  # establishes the connection
        work_finished = trio.Event()

        async def run() -> None:
            await trio.to_thread.run_sync(work)
            work_finished.set()

        nursery.start_soon(run)
        while not work_finished.is_set():
            slowest_seconds = max(slowest_seconds, await _timed_put(client))
    return slowest_seconds


async def cost_figures(target: Target, what: str, work: Callable[[], Awaitable[None]]) -> list[Figure]:
    """Return the server's CPU time during ``work``, and the slowest of ten concurrent puts per second.

    Raises:
        LoadFailed: A request failed, or ``work`` timed out.
    """
    slowest_seconds = 0.0
    is_done = False

    async def write() -> None:
        nonlocal slowest_seconds
        while not is_done:
            slowest_seconds = max(slowest_seconds, await _timed_put(client))
            await trio.sleep(_PUT_INTERVAL_SECONDS)

    try:
        async with scale_client(target.url("")) as client, trio.open_nursery() as nursery:
            await client.put(_PROBE_KEY, b"")  # establishes the connection
            nursery.start_soon(write)
            cpu_before = target.cpu_seconds()
            with trio.fail_after(_TIMEOUT_SECONDS):
                await work()
            cpu_seconds = target.cpu_seconds() - cpu_before
            is_done = True
    except* (LoadFailed, TercetError, trio.TooSlowError) as errors:
        raise LoadFailed(f"{target.name}: {what}: {only_leaf(errors)!r}") from errors
    return [
        Figure(f"{what}, CPU", "s", cpu_seconds),
        Figure(f"{what}, slowest put", "ms", slowest_seconds * 1e3),
    ]


def reading_figures(target: Target, prefix: bytes) -> Iterator[Figure]:
    """Measure stalls during requests that scan every key."""
    everything = rpc.RangeRequest(key=prefix, range_end=prefix_end(prefix), serializable=True)
    in_txn = rpc.TxnRequest(success=[rpc.RequestOp(request_range=everything)])
    requests = {
        "read": ("etcdserverpb.KV/Range", everything.SerializeToString()),
        "read in a transaction": ("etcdserverpb.KV/Txn", in_txn.SerializeToString()),
    }
    for what, (method, message) in requests.items():
        began = time.monotonic()
        slowest_put = trio.run(
            slowest_put_during, target.url(""), large_request(target.url(f"/{method}"), message)
        )
        yield Figure(f"all keys {what}, with concurrent puts", "s", time.monotonic() - began)
        yield Figure(f"slowest put while all keys are {what}", "ms", slowest_put * 1e3)
    slowest_put = trio.run(slowest_put_during, target.url(""), lambda: _read_json(target, everything))
    yield Figure("slowest put while all keys are read as JSON", "ms", slowest_put * 1e3)


def deletion_figures(target: Target, prefix: bytes, leased: int) -> Iterator[Figure]:
    """Measure stalls while a lease with ``leased`` keys is revoked, and while all keys are deleted."""
    grant = rpc.LeaseGrantRequest(ID=_LEASE_ID, TTL=3600).SerializeToString()
    send_grant = large_request(target.url("/etcdserverpb.Lease/LeaseGrant"), grant)
    send_grant()
    trio.run(fill, target.url(""), b"/leased/", range(leased), _LEASE_ID)
    revoke = rpc.LeaseRevokeRequest(ID=_LEASE_ID).SerializeToString()
    url = target.url("/etcdserverpb.Lease/LeaseRevoke")
    slowest_put = trio.run(slowest_put_during, target.url(""), large_request(url, revoke))
    yield Figure(f"slowest put while a lease with {leased:,} keys is revoked", "ms", slowest_put * 1e3)
    delete = rpc.DeleteRangeRequest(key=prefix, range_end=prefix_end(prefix)).SerializeToString()
    url = target.url("/etcdserverpb.KV/DeleteRange")
    slowest_put = trio.run(slowest_put_during, target.url(""), large_request(url, delete))
    yield Figure("slowest put while all keys are deleted", "ms", slowest_put * 1e3)


def large_request(url: str, message: bytes) -> Callable[[], object]:
    """Return a function that sends one request whose response may be large."""
    body = grpc_frame(message)
    return lambda: run_h2load(
        url, body, Load(1, 1), 1, timeout_seconds=_TIMEOUT_SECONDS, window_bits=_WINDOW_BITS
    )


def _read_json(target: Target, request: rpc.RangeRequest) -> None:
    """Read the keys of ``request`` through the JSON gateway, serializably, and discard the response."""
    body = {"key": base64.b64encode(request.key).decode(), "serializable": True}
    body["range_end"] = base64.b64encode(request.range_end).decode()
    connection = http.client.HTTPConnection("127.0.0.1", target.leader_port, timeout=300)
    try:
        connection.request("POST", "/v3/kv/range", json.dumps(body))
        response = connection.getresponse()
        while response.read(1 << 20):
            pass
    finally:
        connection.close()
