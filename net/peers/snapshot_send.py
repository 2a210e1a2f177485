"""Send a snapshot to a follower that is too far behind (Raft paper, figure 13).

Rows are streamed from an immutable view, and only the window of unacknowledged chunks is kept in memory.
After a disconnect, the transfer resumes on a new connection: the receiver reports its chunk count, and each
missing chunk is either in the window or not yet read. There is one transfer per follower; concurrency and
rate are limited so that heartbeats and writes are not starved.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator
from contextlib import AbstractAsyncContextManager
from enum import Enum, auto
from typing import Final, Protocol

import trio
from msgspec.structs import replace

from tercet.core.raft.progress import ProgressState
from tercet.core.raft.state import RaftState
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

from ..common.tasks import Tasks
from ..common.work import DEADLINE_SECONDS, Wait, WorkReport
from ..connections.channel import read_frames
from ..world import BackendView, Connection, World
from . import transport
from .server import HELLO_TIMEOUTS

#: Approximate chunk size.
CHUNK_BYTES: Final = 256 << 10
#: Maximum number of unacknowledged chunks, which are kept in memory.
WINDOW_CHUNKS: Final = 16
#: Maximum number of concurrent transfers.
TRANSFERS_MAX: Final = 2
#: Rate limit per transfer.
BYTES_PER_SECOND: Final = 64 << 20
#: Give up after this many consecutive connections without progress.
ATTEMPTS_MAX: Final = 5
RETRY_SECONDS: Final = 0.2
#: A receiver that has lost its chunks this often in one transfer probably has no room for them.
RESTARTS_MAX: Final = 2
#: The pause after such a transfer has failed. It frees the link, and lets the leader defragment, which it
#: does not while a view is open. Fixed: it ends no wait, and spans several polls of ``DefragSchedule``.
PAUSE_SECONDS: Final = 15.0
#: Peer timeouts for which the receiver may be silent. It acknowledges every second even if its disk is slow.
IDLE_TIMEOUTS: Final = 5
#: Timeout for a receiver that acknowledges but makes no progress. Fixed: it limits one chunk, not the
#: transfer, so a link needs about 2 kB/s.
PROGRESS_SECONDS: Final = 120.0

#: Errors that end a connection but not the transfer.
_INTERRUPTED: Final = (OSError, trio.ClosedResourceError, PeerProtocolError)


class AttemptResult(Enum):
    """The state of a transfer after one of its connections has ended."""

    ACCEPTED = auto()
    FAILED = auto()  # the receiver has rejected the snapshot, or too many attempts have made no progress
    INTERRUPTED = auto()  # a new connection may resume it


class _Unreadable(Exception):
    """The state to be sent cannot be read."""


#: Given a member ID, returns the snapshot metadata and a view of the durable state.
OpenView = Callable[[int], "tuple[SnapshotMeta, BackendView]"]


class PeerDialer(Protocol):
    """The part of ``net.peers.transport.Peers`` that the sender uses."""

    def open_for_snapshot(
        self, member_id: int
    ) -> AbstractAsyncContextManager[tuple[Connection, FrameDecoder]]: ...


class SnapshotSender:
    """Sends snapshots for the leader and reports each result.

    Args:
        open_view: Opens the newest durable state for the given member.
        report: Called when a transfer ends.
        peer_timeout: Seconds; see ``MemberConfig.peer_timeout``.
    """

    PENDING_WORK = ("_sending", "_transfer_slots")

    def __init__(
        self,
        world: World,
        peers: PeerDialer,
        open_view: OpenView,
        report: Callable[[SnapshotSent], None],
        peer_timeout: float,
    ) -> None:
        self._peer_timeout = peer_timeout
        self._world = world
        self._peers = peers
        self._open_view = open_view
        self._report = report
        self._id_rng = world.rng.stream("snapshot")
        self._tasks = Tasks()
        self._transfer_slots = trio.CapacityLimiter(TRANSFERS_MAX)
        self._sending: dict[int, _Transfer | None] = {}  # by member; None while no view is open

    async def run(self) -> None:
        """Host the transfer tasks until cancelled. Must be running for ``send`` to work."""
        await self._tasks.run()

    def send(self, request: SnapshotRequest) -> None:
        """Start a transfer, unless one to the same member is in progress."""
        nursery = self._tasks.nursery
        if nursery is None:
            self._report(SnapshotSent(request.to, False))
        elif request.to not in self._sending:
            self._sending[request.to] = None
            nursery.start_soon(self._send, request)

    async def _send(self, request: SnapshotRequest) -> None:
        """Run one transfer, over as many connections as it takes, and report its result to Raft."""
        probe = self._world.probe
        clock = self._world.clock
        to = f"{request.to:x}"
        started = clock.monotonic()
        transfer: _Transfer | None = None
        result = AttemptResult.INTERRUPTED
        accepted_index = 0
        try:
            while result is AttemptResult.INTERRUPTED:
                async with self._transfer_slots:  # released between attempts, so that other transfers can run
                    if transfer is None:
                        started = clock.monotonic()  # the duration excludes the first wait for a slot
                        transfer = self._open_transfer(request)
                        self._sending[request.to] = transfer
                    result = await transfer.attempt()
                if result is AttemptResult.INTERRUPTED:
                    await clock.sleep(RETRY_SECONDS * transfer.attempts_without_progress)
            assert transfer is not None
            if result is AttemptResult.ACCEPTED:
                accepted_index = transfer.offer.request.meta.index
                self._record_success(transfer, to, seconds=clock.monotonic() - started)
            elif transfer.restarts >= RESTARTS_MAX:
                transfer.close()  # now, because an open view postpones automatic defragmentation
                transfer = None
                self._sending[request.to] = None
                probe.log("warn", "peer cannot save a snapshot; pausing, check its log and disk", to=to)
                await clock.sleep(PAUSE_SECONDS)  # before the report, upon which Raft starts a new transfer
        except (OSError, _Unreadable) as error:  # attempt() handles connection errors
            probe.log("warn", "cannot read the snapshot to be sent", to=to, error=str(error))
        finally:
            if transfer is not None:
                transfer.close()
            del self._sending[request.to]
            is_accepted = result is AttemptResult.ACCEPTED
            if not is_accepted:
                probe.count("etcd_network_snapshot_send_failures", To=to)
            self._report(SnapshotSent(request.to, is_accepted, accepted_index))

    def _record_success(self, transfer: _Transfer, to: str, seconds: float) -> None:
        probe = self._world.probe
        probe.count("etcd_network_snapshot_send_success", To=to)
        probe.observe("etcd_network_snapshot_send_total_duration_seconds", seconds, To=to)
        probe.log("info", "sent database snapshot", to=to, bytes=transfer.bytes, seconds=seconds)

    def _open_transfer(self, request: SnapshotRequest) -> _Transfer:
        """Open a view of the newest durable state, and return a transfer of it with a random ID."""
        probe = self._world.probe
        snapshot_id = self._id_rng.getrandbits(63)
        source = self._open_view(request.to)
        transfer = _Transfer(self._world, self._peers, request, source, snapshot_id, self._peer_timeout)
        index = transfer.offer.request.meta.index
        probe.log("info", "sending database snapshot", to=f"{request.to:x}", index=index)
        probe.point("snapshot.send.begun")
        return transfer

    def report_transfers(self, report: WorkReport, state: RaftState) -> None:
        """Report the progress of the transfers, and the followers that wait for one in ``state``."""
        positions = {
            (transfer, transfer.attempts_without_progress, transfer.acked_chunks)
            for transfer in self._sending.values()
            if transfer is not None
        }
        if positions:
            connecting = transport.CONNECT_TIMEOUTS + HELLO_TIMEOUTS + transport.REVERSE_TIMEOUTS
            # One idle timeout may pass before the first acknowledgment, and one after the last.
            seconds = (connecting + 2 * IDLE_TIMEOUTS) * self._peer_timeout
            seconds += PROGRESS_SECONDS + RETRY_SECONDS * ATTEMPTS_MAX + DEADLINE_SECONDS
            what = "a snapshot transfer neither advances nor fails"
            report.wait(Wait(self, what, positions, seconds, needs_lookup=True))
        if state.leadership is not None:
            for peer in state.leadership.progress:
                if peer.state == ProgressState.SNAPSHOT and peer.node_id not in self._sending:
                    what = f"{peer.node_id} waits for a snapshot that is not being sent"
                    # Fixed: only for checkers; this step waits for no peer.
                    report.wait(Wait(self, what, peer.next_index, seconds=1.0))
        if report.is_audit:
            report.counter(self, "_sending", len(self._sending), report.tasks_of(self))


class _Transfer:
    """One snapshot transfer to one member, possibly over several connections."""

    def __init__(
        self,
        world: World,
        peers: PeerDialer,
        request: SnapshotRequest,
        source: tuple[SnapshotMeta, BackendView],
        snapshot_id: int,
        peer_timeout: float,
    ) -> None:
        """Take ownership of the view in ``source``. Its metadata replaces that of Raft's request."""
        self._peer_timeout = peer_timeout
        meta, self._view = source
        self._clock = world.clock
        self._probe = world.probe
        self._peers = peers
        self._to = request.to
        self.offer = SnapshotOffer(snapshot_id, replace(request, meta=meta))
        self.bytes = 0  # key and value bytes read so far
        self.attempts_without_progress = 0
        self.restarts = 0  # times that the receiver has lost its chunks
        self._max_acked = 0  # highest acknowledged chunk count
        self._ack_received = trio.Event()  # set on each acknowledgment
        self._has_first_ack = False  # on this connection
        self._has_sent_all = False  # on this connection
        self._begin_reading()

    def _begin_reading(self) -> None:
        self._chunks = self._read_chunks()
        self._window: deque[SnapshotChunk] = deque()  # read but not acknowledged
        self._read_chunk_count = 0
        self._checksum = 0
        self._has_read_all = False

    @property
    def acked_chunks(self) -> int:
        """The number of chunks that the receiver has acknowledged. The window starts after them."""
        return self._read_chunk_count - len(self._window)

    def close(self) -> None:
        """Close the view."""
        self._chunks.close()
        self._view.close()

    async def attempt(self) -> AttemptResult:
        """Open one connection, and send as much as possible on it."""
        try:
            async with self._peers.open_for_snapshot(self._to) as (connection, decoder):
                is_accepted = await self._transfer_over(connection, decoder)
                return AttemptResult.ACCEPTED if is_accepted else AttemptResult.FAILED
        except _INTERRUPTED as error:
            self._probe.log(
                "warn", "sending a snapshot was interrupted", to=f"{self._to:x}", error=str(error)
            )
        has_made_progress = self.acked_chunks > self._max_acked
        if has_made_progress:
            self._max_acked = self.acked_chunks
            self.attempts_without_progress = 0
        self.attempts_without_progress += 1
        if self.attempts_without_progress >= ATTEMPTS_MAX:
            return AttemptResult.FAILED
        return AttemptResult.INTERRUPTED

    async def _transfer_over(self, connection: Connection, decoder: FrameDecoder) -> bool:
        """Send the missing chunks and return whether the snapshot was accepted.

        Raises one of ``_INTERRUPTED`` if another connection should be tried.
        """
        result = await self._send_until_result(connection, decoder)
        is_accepted = not result.reason
        if is_accepted:
            return True
        # The receiver has declined the offer, not the data. This error makes the sender offer it again.
        if not self._has_sent_all:
            raise PeerProtocolError(result.reason)
        self._probe.log("warn", "peer rejected a snapshot", to=f"{self._to:x}", error=result.reason)
        return False

    async def _send_until_result(self, connection: Connection, decoder: FrameDecoder) -> SnapshotResult:
        """Send chunks, while a second task receives the acknowledgments and finally the result.

        The first of them to fail cancels the other one, and its error is raised.
        """
        result: SnapshotResult | None = None
        failure: Exception | None = None
        async with trio.open_nursery() as nursery:

            async def listen() -> None:
                nonlocal result, failure
                try:
                    result = await self._receive_acks(connection, decoder)
                except _INTERRUPTED as error:
                    failure = error  # re-raised below, to avoid an ExceptionGroup
                nursery.cancel_scope.cancel()

            self._has_first_ack = False
            self._has_sent_all = False
            nursery.start_soon(listen)
            try:
                await self._send_chunks(connection)
                await trio.sleep_forever()  # until ``listen`` has the result
            except (*_INTERRUPTED, _Unreadable) as error:
                failure = error
            nursery.cancel_scope.cancel()
        if result is None:
            raise failure or ConnectionAbortedError("snapshot was not sent")
        return result

    async def _send_chunks(self, connection: Connection) -> None:
        """Send the offer, chunks and end marker. The receiving task enforces the timeouts."""
        await connection.send_all(encode(self.offer))
        await self._wait_until(lambda: self._has_first_ack)  # it removes what the receiver already has
        for unacknowledged in list(self._window):
            await connection.send_all(encode(unacknowledged))
        await self._send_unread_chunks(connection)
        self._has_sent_all = True
        await connection.send_all(encode(SnapshotEnd(self._read_chunk_count, self._checksum)))

    async def _send_unread_chunks(self, connection: Connection) -> None:
        """Read and send the rest of the view, within the window and the rate limit."""
        started = self._clock.monotonic()
        sent_bytes = 0
        while not self._has_read_all:
            await self._wait_until(lambda: len(self._window) < WINDOW_CHUNKS)
            chunk = self._read_next_chunk()
            if chunk is None:
                self._has_read_all = True
                break
            self._window.append(chunk)
            self._read_chunk_count = chunk.number + 1
            data = encode(chunk)
            await connection.send_all(data)
            self._probe.point("snapshot.send.chunk")
            sent_bytes += len(data)
            # Stay within the rate limit.
            ahead_seconds = sent_bytes / BYTES_PER_SECOND - (self._clock.monotonic() - started)
            if ahead_seconds > 0:
                await self._clock.sleep(ahead_seconds)

    def _read_next_chunk(self) -> SnapshotChunk | None:
        """Return the next chunk or None. A read error must not look like the end or a disconnect."""
        try:
            return next(self._chunks, None)
        except OSError as error:
            raise _Unreadable(str(error)) from error

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        """Wait until ``condition`` is true. It is checked after each acknowledgment."""
        while not condition():
            await self._ack_received.wait()

    async def _receive_acks(self, connection: Connection, decoder: FrameDecoder) -> SnapshotResult:
        """Process acknowledgments and return the result. Raises if the receiver is idle or stalled."""
        acked = -1  # so that the first acknowledgment counts as progress, even of 0 chunks
        progressed_at = self._clock.monotonic()
        while self._clock.monotonic() - progressed_at < PROGRESS_SECONDS:
            frame = await self._receive_frame(connection, decoder)
            if isinstance(frame, SnapshotResult):
                return frame
            if frame.chunks > acked:
                acked = frame.chunks
                progressed_at = self._clock.monotonic()
            if self._has_first_ack:
                self._release_acked_chunks(acked)
            else:  # the response to the offer, which reports where to continue
                self._resume(acked)
                self._has_first_ack = True
            self._ack_received.set()
            self._ack_received = trio.Event()
        raise ConnectionAbortedError("the receiver is making no progress")

    def _resume(self, acked: int) -> None:
        """Resume after ``acked`` chunks, or restart if the receiver has lost its data."""
        # Resuming is possible only if each chunk that the receiver lacks is in the window or not read yet.
        if self.acked_chunks <= acked <= self._read_chunk_count:
            self._release_acked_chunks(acked)
        elif acked == 0:  # start again with the first chunk
            self.restarts += 1
            self._chunks.close()
            self._begin_reading()
        else:
            raise PeerProtocolError(
                f"receiver reports {acked} chunks, but {self._read_chunk_count} were sent"
            )

    def _release_acked_chunks(self, acked: int) -> None:
        while self._window and self._window[0].number < acked:
            self._window.popleft()

    async def _receive_frame(
        self, connection: Connection, decoder: FrameDecoder
    ) -> SnapshotAck | SnapshotResult:
        """Return the receiver's newest frame. Raises on EOF or idle timeout.

        Earlier frames of the same read are skipped, because acknowledgments are cumulative and a result is
        last.
        """
        frames = []
        with self._clock.timeout(IDLE_TIMEOUTS * self._peer_timeout):
            frames = await read_frames(connection, decoder)
        if not frames:
            raise ConnectionAbortedError("the receiver timed out or closed the connection")
        newest = frames[-1]
        if not isinstance(newest, SnapshotAck | SnapshotResult):
            raise PeerProtocolError(f"unexpected {type(newest).__name__} from the receiver of a snapshot")
        return newest

    def _read_chunks(self) -> Generator[SnapshotChunk, None, None]:
        """Yield all rows of the view, in chunks of about ``CHUNK_BYTES`` that are numbered from 0."""
        rows: list[Row] = []
        number = 0
        size = 0
        for bucket, key, value in self._view.rows():
            rows.append((bucket, key, bytes(value)))
            size += len(key) + len(value)
            if size >= CHUNK_BYTES:
                yield self._make_chunk(number, rows, size)
                number += 1
                rows = []
                size = 0
        if rows:
            yield self._make_chunk(number, rows, size)

    def _make_chunk(self, number: int, rows: list[Row], size: int) -> SnapshotChunk:
        """Return a chunk, and add its rows to the transfer's checksum and size."""
        chunk = SnapshotChunk(number, tuple(rows))
        self._checksum = rows_checksum(chunk.rows, self._checksum)
        self.bytes += size
        return chunk
