"""Send byte streams to members concurrently while well-behaved clients work, then check the final state.

A stream passes if the member's response, if any, consists of complete HTTP/2 frames, peer frames or packets
of calls, or is HTTP/1.1. The member must close the connection after the sender has closed its side. One
witness client per member writes and reads throughout. None of its requests may fail, and all its acknowledged
writes must be present at the end.
"""

from __future__ import annotations

import contextlib
import socket
import struct
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import msgspec
import trio

from tercet.core.errors import TercetError
from tercet.core.remote import packets
from tercet.core.wire.peer import FRAME_BYTES_MAX, MAGIC
from tercet.net.client.rpc.client import RpcClient, open_client
from tercet.net.real.world import real_world
from tercet.net.world import World

from .canaries import Canaries
from .peer import PeerTarget
from .seed_corpus import ANONYMOUS
from .streams import ByteStream, stream_of

#: A member must close a connection within this time after the sender has closed its side.
END_SECONDS: Final = 20.0
#: How long a stream with the ending "wait" stays open.
WAIT_SECONDS: Final = 0.05
WITNESS_SECONDS: Final = 0.02  # between two rounds of a witness
WITNESS_KEYS: Final = 100
FINDINGS_MAX: Final = 50
_STREAMS_PER_EXIT_CHECK: Final = 50
_NO_LINGER: Final = struct.pack("ii", 1, 0)


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A member's client and peer addresses as (host, port), and its identity as a peer."""

    client: tuple[str, int]
    peer: tuple[str, int] | None = None
    target: PeerTarget | None = None

    @property
    def client_url(self) -> str:
        host, port = self.client
        return f"http://{host}:{port}"


@dataclass(slots=True)
class FuzzTotals:
    """The counters and findings of a run."""

    streams: int = 0
    sent_bytes: int = 0
    received_bytes: int = 0
    kinds: Counter[str] = field(default_factory=Counter)
    ends: Counter[str] = field(default_factory=Counter)  # how connections ended
    witness_writes: int = 0
    witness_reads: int = 0
    slowest_seconds: float = 0.0  # of a witness's put and get
    findings: list[str] = field(default_factory=list)

    def add_finding(self, text: str) -> None:
        """Record a finding."""
        if len(self.findings) < FINDINGS_MAX:
            self.findings.append(text)


def _has_whole_frames(data: bytes, *, header_bytes: int, length_bytes: int, payload_max: int) -> bool:
    """Return whether the data consists of frames whose headers start with the payload's big-endian length."""
    offset = 0
    while offset < len(data):
        if len(data) - offset < header_bytes:
            return False
        size = int.from_bytes(data[offset : offset + length_bytes], "big")
        if size > payload_max:
            return False
        offset += header_bytes + size
    return offset == len(data)


def _has_whole_packets(data: bytes) -> bool:
    try:
        return sum(map(len, packets.Link([]).split(data))) == len(data)
    except packets.ProtocolError:
        return False


def is_well_formed(port: str, sent: bytes, received: bytes) -> bool:
    """Return whether a cleanly ended response is well-formed: complete frames, or HTTP/1.1."""
    if not received or received.startswith(b"HTTP/1.1 "):
        return True
    if port == "peer":
        return sent.startswith(MAGIC) and _has_whole_frames(
            received, header_bytes=8, length_bytes=4, payload_max=FRAME_BYTES_MAX
        )
    if sent.startswith(packets.MAGIC):
        return _has_whole_packets(received)
    is_http2 = sent.startswith(b"PRI * HTTP/2.0")
    return is_http2 and _has_whole_frames(received, header_bytes=9, length_bytes=3, payload_max=1 << 24)


class _Sender:
    """Sends streams and checks the responses."""

    def __init__(self, endpoints: Sequence[Endpoint], totals: FuzzTotals, canaries: Canaries | None) -> None:
        self._endpoints = endpoints
        self._totals = totals
        self._canaries = canaries

    async def send(self, stream: ByteStream) -> None:
        """Send one stream on a new connection, and record any misbehavior as a finding."""
        endpoint = self._endpoints[stream.member]
        address = endpoint.peer if stream.port == "peer" else endpoint.client
        assert address is not None
        received: list[bytes] = []
        ended_by = "member"
        try:
            with trio.fail_after(END_SECONDS):
                ended_by = await self._exchange(stream, address, received)
        except trio.TooSlowError:
            self._totals.add_finding(
                f"stream {stream.number} ({stream.kind}): the member did not close the connection"
            )
        except OSError as error:
            ended_by = "reset"
            if isinstance(error, ConnectionRefusedError):
                ended_by = "port closed"
            elif not isinstance(error, ConnectionError):
                self._totals.add_finding(f"stream {stream.number} ({stream.kind}): {error}")
        self._check_and_count(stream, b"".join(received), ended_by)

    def _check_and_count(self, stream: ByteStream, response: bytes, ended_by: str) -> None:
        """Record a malformed response or a leaked secret as a finding, and add the stream to the totals."""
        sent = stream.greeting + b"".join(stream.chunks)
        # Only a response that the member has ended itself must be complete.
        if ended_by == "member" and not is_well_formed(stream.port, sent, response):
            self._totals.add_finding(
                f"stream {stream.number} ({stream.kind}): malformed response {response[:80]!r}"
            )
        if self._canaries is not None and self._canaries.leaks(response):
            self._totals.add_finding(f"stream {stream.number} ({stream.kind}): leaked {response[:200]!r}")
        totals = self._totals
        totals.streams += 1
        totals.sent_bytes += len(sent)
        totals.received_bytes += len(response)
        totals.kinds[stream.kind] += 1
        totals.ends[ended_by] += 1

    async def _exchange(self, stream: ByteStream, address: tuple[str, int], received: list[bytes]) -> str:
        """Send the stream, apply its ending, and collect the response in ``received``.

        Return how the connection ended: "refused" if the member closed it before all was sent, "member" if it
        closed it after a half-close, and otherwise "sender".
        """
        with trio.socket.socket() as sock:
            await sock.connect(address)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if stream.greeting and await _send(sock, [stream.greeting]):
                received.append(await sock.recv(65536))
            async with trio.open_nursery() as nursery:
                ended = trio.Event()
                nursery.start_soon(_receive, sock, received, ended)
                has_sent_all = await _send(sock, stream.chunks)
                if stream.ending == "half" and has_sent_all:
                    with contextlib.suppress(OSError):  # the member closed it first
                        sock.shutdown(socket.SHUT_WR)
                    await ended.wait()
                elif stream.ending == "wait" or not has_sent_all:
                    with trio.move_on_after(WAIT_SECONDS):
                        await ended.wait()
                elif stream.ending == "reset":
                    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
                nursery.cancel_scope.cancel()
            if not has_sent_all:
                return "refused"
            return "member" if stream.ending == "half" else "sender"


async def _send(sock: trio.socket.SocketType, chunks: Sequence[bytes]) -> bool:
    """Send all chunks. Return False if the member closed the connection first."""
    for chunk in chunks:
        offset = 0
        while offset < len(chunk):
            try:
                offset += await sock.send(chunk[offset:])
            except ConnectionError:
                return False
    return True


async def _receive(sock: trio.socket.SocketType, received: list[bytes], ended: trio.Event) -> None:
    """Append to ``received`` until the connection ends, and then set ``ended``."""
    try:
        while data := await sock.recv(65536):
            received.append(data)
    except OSError:
        received.clear()  # after a reset, the response may be incomplete
    ended.set()


class _Witness:
    """A well-behaved client of one member."""

    def __init__(
        self, world: World, endpoint: Endpoint, number: int, totals: FuzzTotals, login: tuple[str, str] | None
    ) -> None:
        self._world = world
        self._login = login
        self._url = endpoint.client_url
        self._prefix = b"witness/%d/" % number
        self._totals = totals
        self._number = number
        self._acknowledged: dict[bytes, bytes] = {}
        self.finished = False

    def client(self) -> RpcClient:
        """Return a new client for this member."""
        return open_client(self._world, [self._url], request_timeout=10.0, login=self._login)

    async def work(self) -> None:
        """Write and read until ``finished`` is set. The current round is completed first."""
        round_number = 0
        async with self.client() as client:
            if not await self.try_log_in(client):
                return
            while not self.finished:
                round_number += 1
                key = self._prefix + b"%d" % (round_number % WITNESS_KEYS)
                await self._round(client, key, b"%d" % round_number)
                await trio.sleep(WITNESS_SECONDS)

    async def _round(self, client: RpcClient, key: bytes, value: bytes) -> None:
        """Put a key and read it back. An error or another value is a finding."""
        totals = self._totals
        began = trio.current_time()
        try:
            await client.put(key, value)
            self._acknowledged[key] = value
            totals.witness_writes += 1
            response = await client.get(key)
            totals.witness_reads += 1
        except (TercetError, OSError) as error:
            self._acknowledged.pop(key, None)  # its value is now unknown
            totals.add_finding(f"the well-behaved client of member {self._number} failed: {error!r}")
            await trio.sleep(0.2)
            return
        if [kv.value for kv in response.kvs] != [value]:
            totals.add_finding(f"member {self._number}: expected {value!r} for {key!r}, got {response.kvs!r}")
        totals.slowest_seconds = max(totals.slowest_seconds, trio.current_time() - began)

    async def check_acknowledged_writes(self) -> None:
        """Record a finding for each key that lacks its last acknowledged value."""
        async with self.client() as client:
            if not await self.try_log_in(client):
                return
            for key, value in self._acknowledged.items():
                try:
                    response = await client.get(key)
                except (TercetError, OSError) as error:
                    self._totals.add_finding(f"the final read from member {self._number} failed: {error!r}")
                    return
                if [kv.value for kv in response.kvs] != [value]:
                    self._totals.add_finding(
                        f"lost write: {key!r} was acknowledged as {value!r}, but is {response.kvs!r}"
                    )

    async def check_canaries(self, canaries: Canaries) -> None:
        """Check that nothing has changed that only root may change."""
        async with self.client() as client:
            if await self.try_log_in(client):
                for change in await canaries.changes(client):
                    self._totals.add_finding(change)

    async def try_log_in(self, client: RpcClient) -> bool:
        """Log in and return whether that succeeded. A failure is a finding."""
        try:
            await client.log_in()
        except (TercetError, OSError) as error:
            self._totals.add_finding(f"login at member {self._number} failed: {error!r}")
            return False
        return True


def _peer_targets(endpoints: Sequence[Endpoint]) -> tuple[PeerTarget, ...]:
    """Return the peer identity of every member. If one has no known peer port, no peer port is fuzzed."""
    targets = tuple(
        endpoint.target for endpoint in endpoints if endpoint.target is not None and endpoint.peer is not None
    )
    return targets if len(targets) == len(endpoints) else ()


async def fuzz(
    endpoints: Sequence[Endpoint],
    *,
    seed: int,
    numbers: Sequence[int],
    jobs: int,
    totals: FuzzTotals,
    progress: Callable[[int], None],
    exit_report: Callable[[], str],
    canaries: Canaries | None = None,
) -> None:
    """Send the streams ``numbers`` of ``seed`` on ``jobs`` concurrent connections, and update ``totals``.

    Args:
        progress: Called after each stream with the number of completed streams.
        canaries: The canaries to plant before authentication is enabled. None: authentication stays off.
        exit_report: Called periodically. Returns "", or a description of a dead member, which ends the run.
    """
    targets = _peer_targets(endpoints)
    sender = _Sender(endpoints, totals, canaries)
    world = real_world("fuzz", write_log=lambda line: None, environment={})
    if canaries is not None:
        urls = [endpoint.client_url for endpoint in endpoints]
        await canaries.fill(partial(open_client, world, urls, request_timeout=10.0))
    identity = ANONYMOUS if canaries is None else canaries.identity
    login = None if canaries is None else canaries.login
    witnesses = [
        _Witness(world, endpoint, number, totals, login) for number, endpoint in enumerate(endpoints)
    ]
    remaining = iter(numbers)

    async def worker() -> None:
        """Send streams until none is left. If a member has exited, stop all workers."""
        for number in remaining:
            stream = stream_of(seed, number, targets, identity)
            if not targets:
                # Without targets, ``stream_of`` does not know how many members there are.
                stream = msgspec.structs.replace(stream, member=number % len(endpoints))
            await sender.send(stream)
            progress(totals.streams)
            is_check_due = totals.streams % _STREAMS_PER_EXIT_CHECK == 0 or totals.ends["port closed"] > 0
            if is_check_due and (report := exit_report()):
                if not workers.cancel_scope.cancel_called:  # only the first worker reports it
                    totals.add_finding(f"near stream {number}: {report}")
                workers.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for witness in witnesses:
            nursery.start_soon(witness.work)
        async with trio.open_nursery() as workers:
            for _ in range(jobs):
                workers.start_soon(worker)
        is_exit_reported = workers.cancel_scope.cancel_called
        for witness in witnesses:
            witness.finished = True
    if report := exit_report():
        if not is_exit_reported:
            totals.add_finding(report)
        return
    await _check_final_state(witnesses, totals, canaries)


async def _check_final_state(
    witnesses: list[_Witness], totals: FuzzTotals, canaries: Canaries | None
) -> None:
    """Record the refused connections, the lost writes and the unauthorized changes of running members."""
    if totals.ends["port closed"]:
        totals.add_finding(f"a port refused {totals.ends['port closed']} connections")
    for witness in witnesses:
        await witness.check_acknowledged_writes()
        if canaries is not None:
            await witness.check_canaries(canaries)
