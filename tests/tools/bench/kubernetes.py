"""The server's CPU time under the load of a Kubernetes API server, with mutual TLS.

The three loads are modeled on recordings of Kubernetes 1.34 with kubeadm's flags. Each resource has a watch
with ``prev_kv`` on a connection of its own, so every write has one watcher. Writes are transactions that
compare the mod revision. As with Go's gRPC client, every call has a different ``grpc-timeout``, and received
data is followed by a PING and a WINDOW_UPDATE. The readiness probe runs once per second.
"""

from __future__ import annotations

import random
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

import trio

from tercet.core.errors import TercetError
from tercet.core.wire.http2.frames import Flag, FrameType, window_frame
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.jepsen_like.real.port_reservation import HOST, held_ports
from tercet.net.client.rpc.channel import Call
from tercet.net.client.rpc.connection import GrpcConnection
from tercet.net.client.rpc.framing import ClientFraming, Event
from tercet.net.common.exception_groups import only_leaf
from tercet.net.connections.dial import Dialer
from tercet.net.tls.authority import Authority
from tercet.net.tls.settings import ClientTls

from .h2load import LoadFailed
from .targets import Target

_RESOURCES: Final = 57
_RENEWALS_PER_SECOND: Final = 30
_WRITERS: Final = 16
_NODES: Final = 30
_LEASE_BYTES: Final = 460
# The numbers of the resources that the two write loads use.
_LEASE_RESOURCE: Final = 0
_OBJECT_RESOURCE: Final = 1
_LARGE_LISTS: Final = {2: 13_000_000, 3: 19_000_000}  # bytes by resource
_PUTS_PER_TXN: Final = 100  # while storing the large lists
_OBJECT_BYTES: Final = 6_000  # in a large list
_TIMEOUT_SECONDS: Final = 600.0  # of one round; allows for a busy host


@dataclass(frozen=True, slots=True)
class KubernetesRow:
    """The median CPU time per operation of each target, and of the first target relative to the last."""

    load: str
    cpu_ms: tuple[float, ...]
    ratio: float

    def as_json(self) -> dict[str, object]:
        return asdict(self)


def measure_kubernetes(
    names: Sequence[str], seconds: float, rounds: int, progress: Callable[[str], None]
) -> Iterator[KubernetesRow]:
    """Run each load on one member of each target, in interleaved rounds. ``seconds`` scales the loads.

    Raises:
        TargetFailed, LoadFailed: A server died, a request failed, or a watch missed an event.
    """
    samples: list[list[dict[str, float]]] = [[] for _ in names]  # by target, round and load
    order = list(enumerate(names))
    for number in range(rounds):
        for position, name in order:
            progress(f"round {number + 1}: {name}")
            samples[position].append(_round(name, seconds))
        order.reverse()
    loads = samples[0][0].keys()
    for load in loads:
        cpu_by_target = [[sample[load] for sample in target_samples] for target_samples in samples]
        yield _row(load, cpu_by_target)


def _row(load: str, cpu_by_target: list[list[float]]) -> KubernetesRow:
    """Summarize the CPU seconds that each target needed for one operation in each round."""
    first_and_last = zip(cpu_by_target[0], cpu_by_target[-1], strict=True)
    ratios = [ours / max(theirs, 1e-9) for ours, theirs in first_and_last]  # the CPU time can be 0
    medians_ms = tuple(round(statistics.median(seconds) * 1e3, 3) for seconds in cpu_by_target)
    return KubernetesRow(load, medians_ms, round(statistics.median(ratios), 2))


def _round(name: str, seconds: float) -> dict[str, float]:
    """Return the CPU seconds per operation by load, on a new member."""
    with tempfile.TemporaryDirectory(prefix="tercet-bench-", dir=".") as temporary, ExitStack() as stack:
        directory = Path(temporary).resolve()
        tls = _write_certificates(directory)
        url = f"https://{HOST}:{held_ports(1, stack)[0]}"
        target = Target(name, 1, directory)
        target.flags = (
            f"--listen-client-urls={target.url('')},{url}", "--client-cert-auth",
            f"--trusted-ca-file={tls.ca_file}", f"--cert-file={tls.cert_file}", f"--key-file={tls.key_file}",
            "--watch-progress-notify-interval=5s",
        )  # fmt: skip
        with target:
            try:
                return trio.run(_ApiServer(target, url, tls).run, seconds)
            except* (OSError, TercetError, trio.TooSlowError) as errors:
                raise LoadFailed(f"{name}: {only_leaf(errors)!r}") from errors


def _write_certificates(directory: Path) -> ClientTls:
    """Write a CA and one certificate, which both the member and the client present."""
    authority = Authority.create("bench", time.time() - 60, days=1)
    pair = authority.sign("bench", [HOST], time.time() - 60, days=1)
    ca, certificate, key = (directory / name for name in ("ca.crt", "bench.crt", "bench.key"))
    ca.write_bytes(authority.pair.certificate)
    certificate.write_bytes(pair.certificate)
    key.write_bytes(pair.key)
    return ClientTls(ca_file=str(ca), cert_file=str(certificate), key_file=str(key))


class _ProbingFraming(ClientFraming):
    """Probes the bandwidth as grpc-go does: DATA triggers a PING and a WINDOW_UPDATE, one at a time."""

    _is_probing = False

    def _handle_frame(
        self, kind: int, flags: int, stream_id: int, payload: bytes, events: list[Event]
    ) -> None:
        super()._handle_frame(kind, flags, stream_id, payload, events)
        if kind == FrameType.PING and flags & Flag.ACK:
            self._is_probing = False
        elif kind == FrameType.DATA and payload and not self._is_probing:
            self._output.append(window_frame(0, self._unacknowledged_bytes))
            self._unacknowledged_bytes = 0
            self._is_probing = True
            self.ping()


def _prefix(resource: int) -> bytes:
    return b"/registry/resource%02d/" % resource


class _ApiServer:
    """The connections of one API server, and its loads. Each load returns its number of operations."""

    def __init__(self, target: Target, url: str, tls: ClientTls) -> None:
        self._target = target
        self._url = url
        self._world = target.cluster.world
        self._dialer = Dialer(self._world, tls, protocols=("h2",))
        self._rng = random.Random(0)
        self._connections: list[GrpcConnection] = []  # by resource
        self._revisions: dict[bytes, int] = {}  # the mod revision of each written key
        self._undelivered_events = 0

    async def run(self, seconds: float) -> dict[str, float]:
        """Return the server's CPU seconds per operation, by load."""
        loads: dict[str, Callable[[float], Awaitable[int]]] = {
            "30 updates of 460 bytes per second, per update": self._renew_leases,
            "16 writers of 2 to 10 kB, one get per six writes, per write": self._write_objects,
            "56 concurrent lists, two of 13 and 19 MB, per set of lists": self._list_all,
        }
        results = {}
        with trio.fail_after(_TIMEOUT_SECONDS):
            async with trio.open_nursery() as nursery:
                await self._start(nursery)
                for name, load in loads.items():
                    before = self._target.cpu_seconds()
                    operations = await load(seconds)
                    while self._undelivered_events:  # noqa: ASYNC110 - polling keeps the watches simple
                        await trio.sleep(0.01)
                    results[name] = (self._target.cpu_seconds() - before) / operations
                nursery.cancel_scope.cancel()
        return results

    async def _start(self, nursery: trio.Nursery) -> None:
        """Connect, store the objects of the large lists, and start the watches and the probe."""
        for _ in range(_RESOURCES):
            transport = await self._dialer.dial(self._url)
            connection = GrpcConnection(self._world, transport, HOST, framing=_ProbingFraming)
            self._connections.append(connection)
            nursery.start_soon(connection.run)
        await self._store_large_lists()
        await self._start_watches(nursery)
        nursery.start_soon(self._probe)
        await trio.sleep(1.0)  # let the member commit the objects

    async def _store_large_lists(self) -> None:
        for resource, list_bytes in _LARGE_LISTS.items():
            for batch in range(round(list_bytes / _OBJECT_BYTES / _PUTS_PER_TXN)):
                keys = [_prefix(resource) + b"%d-%d" % (batch, number) for number in range(_PUTS_PER_TXN)]
                puts = [self._put(key, _OBJECT_BYTES) for key in keys]
                await self._call(resource, "Txn", rpc.TxnRequest(success=puts))

    async def _start_watches(self, nursery: trio.Nursery) -> None:
        """Watch each resource on its own connection, and count the events in ``nursery``."""
        for resource, connection in enumerate(self._connections):
            key = _prefix(resource)
            create = rpc.WatchCreateRequest(
                key=key, range_end=key + b"\xff", prev_kv=True, progress_notify=True
            )
            watch = connection.start("/etcdserverpb.Watch/Watch", (("hasleader", "true"),))
            watch.send(rpc.WatchRequest(create_request=create).SerializeToString())
            await watch.receive()  # the confirmation
            nursery.start_soon(self._count_events, watch)

    async def _count_events(self, watch: Call) -> None:
        while (message := await watch.receive()) is not None:
            self._undelivered_events -= len(rpc.WatchResponse.FromString(message).events)

    async def _probe(self) -> None:
        while True:
            with closing(await self._world.net.connect(HOST, self._target.leader_port)) as connection:
                await connection.send_all(b"GET /readyz HTTP/1.1\r\nHost: probe\r\nConnection: close\r\n\r\n")
                await connection.receive(4096)
            await trio.sleep(1.0)

    async def _renew_leases(self, seconds: float) -> int:
        """Update the Lease objects of 30 nodes at a steady rate, as their kubelets do."""
        count = round(3 * seconds * _RENEWALS_PER_SECOND)
        start = trio.current_time()
        for number in range(count):
            await trio.sleep_until(start + number / _RENEWALS_PER_SECOND)
            await self._write(_LEASE_RESOURCE, b"node%d" % (number % _NODES), _LEASE_BYTES)
        return count

    async def _write_objects(self, seconds: float) -> int:
        """Create and update objects from concurrent writers, with one get after every six writes."""
        count = round(60 * seconds)

        async def write(writer: int) -> None:
            for number in range(count):
                name = b"%d-%d" % (writer, number * 2 // 3)  # two creations per update
                await self._write(_OBJECT_RESOURCE, name, self._rng.randint(2_000, 10_000))
                if number % 6 == 5:
                    get = rpc.RangeRequest(key=_prefix(_OBJECT_RESOURCE) + name, limit=1)
                    await self._call(_OBJECT_RESOURCE, "Range", get)

        async with trio.open_nursery() as nursery:
            for writer in range(_WRITERS):
                nursery.start_soon(write, writer)
        return count * _WRITERS

    async def _list_all(self, seconds: float) -> int:
        """List all resources concurrently, several times. Return how many times."""
        count = max(1, round(3 * seconds))
        # The size of ``_OBJECT_RESOURCE`` depends on ``seconds``, so its list would not be comparable.
        resources = [resource for resource in range(_RESOURCES) if resource != _OBJECT_RESOURCE]
        for _ in range(count):
            async with trio.open_nursery() as nursery:
                for resource in resources:
                    key = _prefix(resource)
                    request = rpc.RangeRequest(key=key, range_end=key + b"\xff", limit=10_000)
                    nursery.start_soon(self._call, resource, "Range", request)
        return count

    def _put(self, key: bytes, size: int) -> rpc.RequestOp:
        return rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=self._rng.randbytes(size)))

    async def _write(self, resource: int, name: bytes, size: int) -> None:
        """Create an object, or update it if its mod revision is unchanged."""
        key = _prefix(resource) + name
        revision = self._revisions.get(key, 0)
        request = rpc.TxnRequest(
            compare=[rpc.Compare(key=key, target=rpc.Compare.MOD, mod_revision=revision)],
            success=[self._put(key, size)],
            failure=[rpc.RequestOp(request_range=rpc.RangeRequest(key=key))] if revision else [],
        )
        self._undelivered_events += 1
        response = rpc.TxnResponse.FromString(await self._call(resource, "Txn", request))
        if not response.succeeded:
            raise TercetError(f"the comparison of {key!r} with revision {revision} failed")
        self._revisions[key] = response.header.revision

    async def _call(self, resource: int, method: str, request: rpc.TxnRequest | rpc.RangeRequest) -> bytes:
        timeout = ("grpc-timeout", f"{self._rng.randrange(59_000_000, 60_000_000)}u")
        call = self._connections[resource].start(f"/etcdserverpb.KV/{method}", (timeout,))
        call.send(request.SerializeToString(), end=True)
        return await call.receive() or b""
