"""Sending a snapshot to a member whose log is too far behind (figure 13 of the paper).

The state is read from a view that later commits do not change, row by row, so that no more of it is in
memory than what the receiver has not acknowledged. When the connection is cut the sending goes on on a new
one: the receiver tells how many chunks it holds, and what it lacks is either still in that window or not yet
read. One snapshot at a time goes to a member, few at once to all, and none faster than a bound, so that the
cluster's heartbeats and writes go on beside it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator
from typing import Final, Protocol

import trio
from msgspec.structs import replace

from tercet.core.raft.types import SnapshotMeta, SnapshotRequest, SnapshotSent
from tercet.core.wire.peer import (
    FrameDecoder,
    PeerProtocolError,
    Row,
    SnapshotAck,
    SnapshotChunk,
    SnapshotEnd,
    SnapshotOffer,
    SnapshotResult,
    encode,
    rows_checksum,
)

from ..tasks import Tasks
from ..world import BackendView, Connection, World
from .channel import read_frames

__all__ = ["OpenView", "SnapshotSender"]

#: About what one chunk carries.
CHUNK_BYTES: Final = 256 << 10
#: Chunks sent and not acknowledged, which are kept in memory.
WINDOW_CHUNKS: Final = 16
#: Snapshots under way at once; the others wait.
SENDINGS_MAX: Final = 2
#: Bytes a second of one snapshot, so that everything else has room.
BYTES_PER_SECOND: Final = 64 << 20
#: Connections in a row without a new chunk taken, after which sending is given up.
ATTEMPTS_MAX: Final = 5
RETRY_SECONDS: Final = 0.2
#: How long the receiver may say nothing; it speaks every second, whatever its disk does.
SILENCE_SECONDS: Final = 5.0
#: How long it may go on saying that it holds no more than before.
VERDICT_SECONDS: Final = 120.0

#: What ends a connection, but not the sending.
_INTERRUPTED: Final = (OSError, trio.ClosedResourceError, PeerProtocolError)


class _Unreadable(Exception):
    """The state to be sent cannot be read."""


#: A durable state and what it stands for.
OpenView = Callable[[int], "tuple[SnapshotMeta, BackendView]"]


class PeerDialer(Protocol):
    """What sending needs of ``net.peers.transport.Peers``."""

    async def open_for_snapshot(self, member_id: int) -> tuple[Connection, FrameDecoder]: ...


class SnapshotSender:
    """Sends snapshots on a leader's request, and reports how each ended.

    Args:
        open_view: the newest durable state, for a member.
        report: told the end of each sending.
    """

    def __init__(
        self, world: World, peers: PeerDialer, open_view: OpenView, report: Callable[[SnapshotSent], None]
    ) -> None:
        self._world = world
        self._peers = peers
        self._open_view = open_view
        self._report = report
        self._ids = world.rng.stream("snapshot")
        self._tasks = Tasks()
        self._limit = trio.CapacityLimiter(SENDINGS_MAX)
        self._sending: dict[int, None] = {}

    async def run(self) -> None:
        """Must run while snapshots are asked for; until cancelled."""
        await self._tasks.run()

    def send(self, request: SnapshotRequest) -> None:
        """Begin to send; a sending to the same member that is under way goes on instead."""
        nursery = self._tasks.nursery
        if nursery is None:
            self._report(SnapshotSent(request.to, False))
        elif request.to not in self._sending:
            self._sending[request.to] = None
            nursery.start_soon(self._send, request)

    async def _send(self, request: SnapshotRequest) -> None:
        probe, clock, to = self._world.probe, self._world.clock, f"{request.to:x}"
        started = clock.monotonic()
        sending: _Sending | None = None
        ok: bool | None = None
        try:
            while ok is None:
                async with self._limit:  # between two tries somebody else has a turn
                    if sending is None:
                        started, sending = clock.monotonic(), self._begin(request)
                    ok = await sending.attempt()
                if ok is None:
                    await clock.sleep(RETRY_SECONDS * sending.attempts)
            if ok and sending is not None:
                taken = clock.monotonic() - started
                probe.count("etcd_network_snapshot_send_success", To=to)
                probe.observe("etcd_network_snapshot_send_total_duration_seconds", taken, To=to)
                probe.log("info", "sent database snapshot", to=to, bytes=sending.bytes, seconds=taken)
        except (OSError, _Unreadable) as problem:  # of connections it is dealt with inside
            probe.log("warn", "cannot read the snapshot to be sent", to=to, error=str(problem))
        finally:
            if sending is not None:
                sending.close()
            del self._sending[request.to]
            if not ok:
                probe.count("etcd_network_snapshot_send_failures", To=to)
            index = sending.offer.request.meta.index if ok and sending is not None else 0
            self._report(SnapshotSent(request.to, bool(ok), index))

    def _begin(self, request: SnapshotRequest) -> _Sending:
        probe, number = self._world.probe, self._ids.getrandbits(63)
        sending = _Sending(self._world, self._peers, request, self._open_view(request.to), number)
        index = sending.offer.request.meta.index
        probe.log("info", "sending database snapshot", to=f"{request.to:x}", index=index)
        probe.point("snapshot.send.begun")
        return sending


class _Sending:
    """One snapshot on its way to one member, over as many connections as it takes."""

    def __init__(
        self,
        world: World,
        peers: PeerDialer,
        request: SnapshotRequest,
        source: tuple[SnapshotMeta, BackendView],
        snapshot_id: int,
    ) -> None:
        meta, self._view = source
        self._clock = world.clock
        self._probe = world.probe
        self._peers = peers
        self._to = request.to
        self.offer = SnapshotOffer(snapshot_id, replace(request, meta=meta))
        self.bytes = 0  # of keys and values, read so far
        self.attempts = 0  # connections since the receiver last held more than ever before
        self._held_most = 0  # chunks
        self._heard = trio.Event()  # something new, since it was looked at
        self._greeted = False  # the receiver has said, on this connection, how much it holds
        self._ended = False  # it has been sent all, on this connection
        self._begin_reading()

    def _begin_reading(self) -> None:
        self._chunks = self._read_chunks()
        self._window: deque[SnapshotChunk] = deque()  # read, and not known to be held
        self._next = 0  # the chunk to be read next
        self._checksum = 0
        self._at_end = False

    def close(self) -> None:
        """Let the view go."""
        self._chunks.close()
        self._view.close()

    async def attempt(self) -> bool | None:
        """Try over one connection: whether the receiver has taken it; None: it is to be tried again."""
        try:
            connection, decoder = await self._peers.open_for_snapshot(self._to)
            try:
                return await self._over(connection, decoder)
            finally:
                connection.close()
        except _INTERRUPTED as problem:
            self._probe.log(
                "warn", "sending a snapshot was interrupted", to=f"{self._to:x}", error=str(problem)
            )
        held = self._next - len(self._window)
        self.attempts = 1 if held > self._held_most else self.attempts + 1
        self._held_most = max(held, self._held_most)
        return None if self.attempts < ATTEMPTS_MAX else False

    async def _over(self, connection: Connection, decoder: FrameDecoder) -> bool:
        """Send what the receiver lacks over this connection: whether it took it. Raises when that fails."""
        verdict: SnapshotResult | None = None
        broken: Exception | None = None
        async with trio.open_nursery() as nursery:

            async def listen() -> None:
                nonlocal verdict, broken
                try:
                    verdict = await self._listen(connection, decoder)
                except _INTERRUPTED as problem:
                    broken = problem  # raised below: inside the nursery it would become a group
                nursery.cancel_scope.cancel()

            self._greeted, self._ended = False, False
            nursery.start_soon(listen)
            try:
                await self._speak(connection)
                await trio.sleep_forever()
            except (*_INTERRUPTED, _Unreadable) as problem:
                broken = problem
            nursery.cancel_scope.cancel()
        if verdict is None:
            raise broken or ConnectionAbortedError("it was not sent")
        if not verdict.reason:
            return True
        if not self._ended:  # it may be wanted later
            raise PeerProtocolError(verdict.reason)
        self._probe.log("warn", "a snapshot was refused", to=f"{self._to:x}", error=verdict.reason)
        return False

    async def _speak(self, connection: Connection) -> None:
        """Say all that there is to say; how long that may take decides who listens."""
        await connection.send_all(encode(self.offer))
        await self._until(lambda: self._greeted)
        for waiting in list(self._window):
            await connection.send_all(encode(waiting))
        started, sent = self._clock.monotonic(), 0
        while not self._at_end:
            await self._until(lambda: len(self._window) < WINDOW_CHUNKS)
            chunk = self._read()
            if chunk is None:
                self._at_end = True
                break
            self._window.append(chunk)
            self._next = chunk.number + 1
            data = encode(chunk)
            await connection.send_all(data)
            self._probe.point("snapshot.send.chunk")
            sent += len(data)
            early = sent / BYTES_PER_SECOND - (self._clock.monotonic() - started)
            if early > 0:
                await self._clock.sleep(early)
        self._ended = True
        await connection.send_all(encode(SnapshotEnd(self._next, self._checksum)))

    def _read(self) -> SnapshotChunk | None:
        """The next chunk. After an error there is none: that must not pass for the end, nor for a cut."""
        try:
            return next(self._chunks, None)
        except OSError as problem:
            raise _Unreadable(str(problem)) from problem

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            await self._heard.wait()

    async def _listen(self, connection: Connection, decoder: FrameDecoder) -> SnapshotResult:
        """Hear how much the receiver holds, until its verdict; raises when it is silent or stands still."""
        held, since = -1, self._clock.monotonic()
        while self._clock.monotonic() - since < VERDICT_SECONDS:
            answer = await self._answer(connection, decoder)
            if isinstance(answer, SnapshotResult):
                return answer
            if answer.chunks > held:
                held, since = answer.chunks, self._clock.monotonic()
            if self._greeted:
                self._acknowledge(held)
            else:
                self._resume(held)
                self._greeted = True
            self._heard.set()
            self._heard = trio.Event()
        raise ConnectionAbortedError("the receiver gets no further")

    def _resume(self, held: int) -> None:
        """The receiver holds ``held`` chunks: go on there, or begin again when what it lacks is gone."""
        if self._next - len(self._window) <= held <= self._next:
            self._acknowledge(held)
        elif held == 0:
            self._chunks.close()
            self._begin_reading()
        else:
            raise PeerProtocolError(f"{held} chunks are held, {self._next} were sent")

    def _acknowledge(self, held: int) -> None:
        while self._window and self._window[0].number < held:
            self._window.popleft()

    async def _answer(self, connection: Connection, decoder: FrameDecoder) -> SnapshotAck | SnapshotResult:
        """The newest of what the receiver says; raises when it says nothing for so long."""
        frames = []
        with self._clock.timeout(SILENCE_SECONDS):
            frames = await read_frames(connection, decoder)
        if not frames:
            raise ConnectionAbortedError("the receiver fell silent or closed the connection")
        newest = frames[-1]
        if not isinstance(newest, SnapshotAck | SnapshotResult):
            raise PeerProtocolError(f"unexpected {type(newest).__name__} from the receiver of a snapshot")
        return newest

    def _read_chunks(self) -> Generator[SnapshotChunk, None, None]:
        rows: list[Row] = []
        number = size = 0
        for bucket in self._view.buckets():
            for key, value in self._view.scan(bucket):
                rows.append((bucket, key, bytes(value)))
                size += len(key) + len(value)
                if size >= CHUNK_BYTES:
                    yield self._chunk(number, rows, size)
                    number, rows, size = number + 1, [], 0
        if rows:
            yield self._chunk(number, rows, size)

    def _chunk(self, number: int, rows: list[Row], size: int) -> SnapshotChunk:
        chunk = SnapshotChunk(number, tuple(rows))
        self._checksum = rows_checksum(chunk.rows, self._checksum)
        self.bytes += size
        return chunk
