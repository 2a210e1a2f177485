"""Receive a snapshot into a staging backend, verify it, and hand it to Raft.

The live state does not change during the transfer. Rows are written as they arrive, so only a few chunks are
in memory, and a sender that reconnects resumes from the acknowledged chunk. A new snapshot replaces an
incomplete one unless its term is older; a new connection for the same snapshot replaces the old connection.
Once a snapshot is complete, no other is accepted until Raft installs or discards it (``forget``). An
incomplete one is deleted when no sender is connected and the member has caught up from the log.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial as bound
from typing import Final

import trio

from tercet.core.errors import Corruption
from tercet.core.raft.types import SnapshotMeta, SnapshotRequest
from tercet.core.wire.peer import (
    Frame,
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

from ..common.work import Wait, WorkReport
from ..connections.channel import RECEIVE_BYTES, until_error
from ..world import Backend, Connection, World

#: Peer timeouts for which the sender may be silent.
SENDER_IDLE_TIMEOUTS: Final = 10
#: Interval of keepalive acknowledgments, which continue while the disk is slow.
ACK_SECONDS: Final = 1.0  # Fixed: the receiver sends them without waiting for a response
#: Chunks written per commit.
COMMIT_CHUNKS: Final = 8
#: A result without a reason reports success.
_ACCEPTED: Final = SnapshotResult("")


class _Partial:
    """A snapshot that is being received."""

    def __init__(self, offer: SnapshotOffer, sender: int, backend: Backend, began: float) -> None:
        """Start a transfer without chunks, into the empty staging ``backend``."""
        self.offer = offer
        self.began = began  # monotonic seconds
        self.sender = sender
        self.backend = backend
        self.chunks = 0
        self.bytes = 0
        self.checksum = 0
        self.complete = False
        self.connection: Connection | None = None  # the current connection
        self.pending: list[tuple[Row, ...]] = []  # rows not yet written to the backend
        self._send_lock = trio.Lock()

    def add(self, chunk: SnapshotChunk) -> None:
        self.pending.append(chunk.rows)
        self.chunks += 1
        self.bytes += sum(len(key) + len(value) for _, key, value in chunk.rows)
        self.checksum = rows_checksum(chunk.rows, self.checksum)

    async def send(self, connection: Connection, frame: Frame) -> None:
        """Send a frame, serialized with other senders on this transfer."""
        async with self._send_lock:
            await connection.send_all(encode(frame))

    async def send_ack(self, connection: Connection) -> None:
        await self.send(connection, SnapshotAck(self.offer.snapshot_id, self.chunks))

    async def write(self, require_space: Callable[[int], Awaitable[None]]) -> None:
        """Commit the pending rows. After an ``OSError``, they are lost."""
        rows = [row for chunk_rows in self.pending for row in chunk_rows]
        self.pending = []
        if rows:
            # A snapshot that filled the disk would make the next write to the log fail, and stop the member.
            await require_space(sum(len(key) + len(value) for _, key, value in rows))
            await self.backend.commit(rows)


class SnapshotReceiver:
    """The receiving side of one member.

    Args:
        create: Creates an empty staging backend. Only one exists at a time.
        discard: Deletes a staging backend.
        deliver: Called with the request when the snapshot is complete. ``take`` or ``forget`` must follow.
        require_space: Raises ``OSError`` if the disk has no room for this many more bytes.
        peer_timeout: Seconds; see ``MemberConfig.peer_timeout``.
    """

    PENDING_WORK = ("_partial", "_busy")

    def __init__(
        self,
        world: World,
        member_id: int,
        create: Callable[[], Awaitable[Backend]],
        discard: Callable[[Backend], None],
        deliver: Callable[[SnapshotRequest], None],
        require_space: Callable[[int], Awaitable[None]],
        peer_timeout: float,
    ) -> None:
        """Start without a transfer. No staging backend exists until a snapshot is offered."""
        self._world = world
        self._idle_seconds = SENDER_IDLE_TIMEOUTS * peer_timeout
        self._member_id = member_id
        self._create_backend = create
        self._discard_backend = discard
        self._deliver_to_raft = deliver
        self._require_space = require_space
        self._partial: _Partial | None = None
        self._last_completed: SnapshotOffer | None = None  # offer of the last completed snapshot
        self._busy = trio.Lock()  # held while committing or replacing a snapshot
        self._applied_index = 0  # as last reported by ``on_applied``

    @property
    def received_bytes(self) -> int | None:
        """The progress of the snapshot that is being received or installed; None if there is none."""
        partial = self._partial
        return partial.bytes if partial and (partial.connection or partial.complete) else None

    async def serve(self, sender: int, connection: Connection, decoder: FrameDecoder) -> None:
        """Serve an incoming snapshot connection until it ends.

        Raises ``PeerProtocolError`` or ``OSError`` if the connection fails. Received chunks are kept.
        """
        failure: Exception | None = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(until_error, bound(self._keep_alive, connection), nursery.cancel_scope)
            try:
                await self._receive(sender, connection, decoder)
            except (OSError, trio.ClosedResourceError, PeerProtocolError) as error:
                failure = error  # re-raised below, to avoid an ExceptionGroup
            nursery.cancel_scope.cancel()
        self._drop_if_obsolete()
        if failure is not None:
            raise failure

    def on_applied(self, index: int) -> None:
        """Record that the member has applied the log up to ``index``."""
        self._applied_index = index
        self._drop_if_obsolete()

    def _drop_if_obsolete(self) -> None:
        """Delete an incomplete snapshot that has no sender, if the member has applied its index."""
        # Suppose that the leader crashes during a transfer, and its successor sends entries instead. No
        # further snapshot would then replace the incomplete one, whose file can be as large as the data.
        partial = self._partial
        if partial is None or partial.complete:
            return
        is_in_use = partial.connection is not None or self._busy.locked()
        if not is_in_use and partial.offer.request.meta.index <= self._applied_index:
            self._drop(partial)

    async def _keep_alive(self, connection: Connection) -> None:
        """Acknowledge periodically so that the sender does not time out and reconnect."""
        while True:
            await self._world.clock.sleep(ACK_SECONDS)
            current = self._partial
            if current is not None and current.connection is connection and not current.complete:
                await current.send_ack(connection)

    async def _receive(self, sender: int, connection: Connection, decoder: FrameDecoder) -> None:
        """Process the frames of one connection: an offer, chunks and the end. Acknowledge each batch.

        Raises ``PeerProtocolError`` if they are out of order, or if another snapshot has replaced this one.
        """
        partial: _Partial | None = None
        try:
            while frames := await self._read_frames(connection, decoder):
                for frame in frames:
                    if isinstance(frame, SnapshotOffer) and partial is None:
                        partial = await self._start_or_resume(sender, connection, frame)
                        if partial is None:  # the offer was declined
                            return
                    elif partial is None or partial is not self._partial:
                        raise PeerProtocolError("superseded by another snapshot")
                    elif isinstance(frame, SnapshotChunk):
                        await self._add_chunk(partial, frame)
                    elif isinstance(frame, SnapshotEnd):
                        await self._finish(partial, connection, frame)
                        return
                    else:
                        raise PeerProtocolError(f"unexpected {type(frame).__name__} in a snapshot")
                if partial is not None:
                    await partial.send_ack(connection)
        finally:
            if partial is not None and partial.connection is connection:
                partial.connection = None
                if not partial.complete:
                    self._world.probe.count("etcd_network_snapshot_receive_failures", From=f"{sender:x}")

    def take(self, meta: SnapshotMeta) -> Backend:
        """Transfer ownership of the staged backend to the caller, which must then call ``forget``.

        Raises:
            Corruption: The snapshot that Raft requested is not staged.
        """
        partial = self._partial
        if partial is None or not partial.complete or partial.offer.request.meta != meta:
            raise Corruption(f"cannot install the snapshot at index {meta.index}: it is not staged")
        return partial.backend

    def forget(self, *, taken: bool = False) -> None:
        """Release the completed snapshot, deleting it unless it was ``taken``, so that another can start."""
        partial = self._partial
        if partial is not None and partial.complete:
            self._partial = None
            if not taken:
                self._discard_backend(partial.backend)

    async def _read_frames(self, connection: Connection, decoder: FrameDecoder) -> list[Frame]:
        """Return the next frames, however slowly they arrive, or [] on EOF or idle timeout."""
        while True:
            data = b""
            with self._world.clock.timeout(self._idle_seconds):
                data = await connection.receive(RECEIVE_BYTES)
            frames = decoder.feed(data)
            if frames or not data:
                return frames

    async def _start_or_resume(
        self, sender: int, connection: Connection, offer: SnapshotOffer
    ) -> _Partial | None:
        """Return the transfer for an offer, which ``connection`` carries from now on.

        If no chunks are wanted, send the final result to the sender instead, and return None.
        """
        request = offer.request
        if request.sender != sender or request.to != self._member_id:
            raise PeerProtocolError("snapshot sender or receiver does not match the connection")
        partial = await self._transfer_for(offer)
        if isinstance(partial, SnapshotResult):
            await connection.send_all(encode(partial))
            return None
        if partial.connection is not None:  # the sender has reconnected
            partial.connection.close()
        partial.connection = connection
        return partial

    async def _transfer_for(self, offer: SnapshotOffer) -> _Partial | SnapshotResult:
        """Return the existing or a new transfer for an offer, or the result with which to decline it."""
        current = self._partial
        # Resume without waiting for a commit in progress, or the sender would time out.
        if current is not None and not current.complete and current.offer == offer:
            return current
        async with self._busy:
            immediate_result = self._check_offer(offer)
            if immediate_result is not None:
                return immediate_result
            return await self._stage(offer)

    def _check_offer(self, offer: SnapshotOffer) -> SnapshotResult | None:
        """Return the immediate result for an offer, or None if the transfer should proceed."""
        current = self._partial
        if offer == self._last_completed:  # the sender disconnected before it got the result
            return _ACCEPTED
        if current is not None and current.complete:
            return SnapshotResult("another snapshot is being installed")
        if current is not None and offer.request.term < current.offer.request.term:
            return SnapshotResult(f"a snapshot of term {current.offer.request.term} is being received")
        return None

    async def _stage(self, offer: SnapshotOffer) -> _Partial:
        """Return the transfer state for this offer, discarding any other partial snapshot."""
        current = self._partial
        if current is not None and current.offer == offer:
            return current
        if current is not None:
            self._drop(current)
        sender = offer.request.sender
        backend = await self._create_backend()
        self._partial = _Partial(offer, sender, backend, began=self._world.clock.monotonic())
        self._world.probe.point("snapshot.receive.begun")
        self._world.probe.log(
            "info", "receiving database snapshot", sender=f"{sender:x}", index=offer.request.meta.index
        )
        return self._partial

    def _drop(self, partial: _Partial) -> None:
        self._partial = None
        self._discard_backend(partial.backend)

    async def _add_chunk(self, partial: _Partial, chunk: SnapshotChunk) -> None:
        """Buffer the next chunk, and commit once ``COMMIT_CHUNKS`` are pending. A gap is an error."""
        if chunk.number < partial.chunks:
            return  # duplicate after a reconnect
        if chunk.number > partial.chunks or partial.complete:
            raise PeerProtocolError(f"received snapshot chunk {chunk.number}, expected {partial.chunks}")
        partial.add(chunk)
        if len(partial.pending) >= COMMIT_CHUNKS:
            await self._write(partial)

    async def _write(self, partial: _Partial) -> None:
        """Commit the pending rows, shielded from cancellation so that they survive a disconnect."""
        with trio.CancelScope(shield=True):
            async with self._busy:
                if partial is self._partial:  # otherwise another snapshot has replaced it meanwhile
                    await self._commit_or_drop(partial)

    async def _commit_or_drop(self, partial: _Partial) -> None:
        """Commit the pending rows. After an ``OSError`` they are lost, so the transfer is deleted."""
        clock = self._world.clock
        probe = self._world.probe
        started = clock.monotonic()
        try:
            await partial.write(self._require_space)
        except OSError as error:
            probe.log("warn", "failed to save a snapshot", error=str(error))
            self._drop(partial)
            raise
        probe.point("snapshot.receive.written")
        probe.observe("etcd_snap_db_fsync_duration_seconds", clock.monotonic() - started)

    async def _finish(self, partial: _Partial, connection: Connection, end: SnapshotEnd) -> None:
        """Commit the last rows and verify the snapshot. Deliver it to Raft or discard it, and respond."""
        probe = self._world.probe
        sender = f"{partial.sender:x}"
        offer = partial.offer
        await self._write(partial)
        if partial is not self._partial:
            raise PeerProtocolError("superseded by another snapshot")
        partial.complete = True
        is_intact = end.chunks == partial.chunks and end.checksum == partial.checksum
        if not is_intact:
            probe.log("warn", "received snapshot failed verification", sender=sender)
            self.forget()  # deletes it, because it is marked complete
            await partial.send(connection, SnapshotResult("snapshot checksum mismatch"))
            return
        probe.count("etcd_network_snapshot_receive_success", From=sender)
        seconds = self._world.clock.monotonic() - partial.began
        probe.observe("etcd_snap_db_save_total_duration_seconds", seconds)
        probe.log("info", "received and saved database snapshot", sender=sender, bytes=partial.bytes)
        probe.point("snapshot.receive.whole")
        self._last_completed = offer
        self._deliver_to_raft(offer.request)
        await partial.send(connection, _ACCEPTED)

    def report_received(self, report: WorkReport) -> None:
        """Report a complete snapshot. The caller knows that none is being installed."""
        if self._partial is not None and self._partial.complete:
            what = "a received snapshot is neither installed nor discarded"
            # Fixed: only for checkers; this step waits for no peer.
            report.wait(Wait(self, what, self._partial, seconds=1.0))
