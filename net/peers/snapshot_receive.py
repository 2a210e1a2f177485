"""Receiving a snapshot: kept aside on disk until all of it is there and checked, then handed to Raft.

Nothing of the state changes while chunks arrive. Their rows go to a backend of their own as they come, so
that memory holds a few chunks at a time; a sender that comes back after a cut is told how much is there. A
new snapshot takes the place of one that is not complete, unless it is of an older term; so does a new
connection for the same one. Only a complete one is told to Raft, and until Raft has either had it installed
or does not want it (``forget``) no other is taken.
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

from ..world import Backend, Connection, World
from .channel import RECEIVE_BYTES, until_error

__all__ = ["SnapshotReceiver"]

#: How long the sender may say nothing.
SILENCE_SECONDS: Final = 10.0
#: How often the sender is told how much is held, even when nothing comes: the disk may take its time.
HELD_SECONDS: Final = 1.0
#: Chunks whose rows are written in one commit.
COMMIT_CHUNKS: Final = 8


class _Partial:
    """One snapshot, as much of it as there is."""

    def __init__(self, offer: SnapshotOffer, sender: int, backend: Backend, began: float) -> None:
        self.offer = offer
        self.began = began  # monotonic seconds
        self.sender = sender
        self.backend = backend
        self.chunks = 0
        self.bytes = 0
        self.checksum = 0
        self.complete = False
        self.connection: Connection | None = None  # the one it arrives on
        self.pending: list[tuple[Row, ...]] = []  # rows that are not in the backend yet
        self._speaking = trio.Lock()

    def add(self, chunk: SnapshotChunk) -> None:
        self.pending.append(chunk.rows)
        self.chunks += 1
        self.bytes += sum(len(key) + len(value) for _, key, value in chunk.rows)
        self.checksum = rows_checksum(chunk.rows, self.checksum)

    async def say(self, connection: Connection, frame: Frame) -> None:
        """Tell the sender, one thing after the other."""
        async with self._speaking:
            await connection.send_all(encode(frame))

    async def say_held(self, connection: Connection) -> None:
        await self.say(connection, SnapshotAck(self.offer.snapshot_id, self.chunks))

    async def write(self) -> None:
        pending, self.pending = self.pending, []
        if pending:
            await self.backend.commit([row for rows in pending for row in rows])


class SnapshotReceiver:
    """The receiving side of one member.

    Args:
        create: an empty backend to keep rows aside in; one at a time.
        discard: lets such a backend go.
        deliver: takes the message once all has arrived; ``take`` or ``forget`` follows.
    """

    def __init__(
        self,
        world: World,
        member_id: int,
        create: Callable[[], Awaitable[Backend]],
        discard: Callable[[Backend], None],
        deliver: Callable[[SnapshotRequest], None],
    ) -> None:
        self._world = world
        self._member_id = member_id
        self._create = create
        self._discard = discard
        self._deliver = deliver
        self._partial: _Partial | None = None
        self._whole: SnapshotOffer | None = None  # of the last that arrived whole
        self._busy = trio.Lock()  # a commit is under way, or one snapshot takes another's place

    async def serve(self, sender: int, connection: Connection, decoder: FrameDecoder) -> None:
        """Serve a connection that a member has opened for a snapshot, until it ends.

        Raises ``PeerProtocolError`` and ``OSError`` of the connection; what has arrived until then is kept.
        """
        broken: Exception | None = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(until_error, bound(self._stay_heard, connection), nursery.cancel_scope)
            try:
                await self._receive(sender, connection, decoder)
            except (OSError, trio.ClosedResourceError, PeerProtocolError) as error:
                broken = error  # raised below: inside the nursery it would become a group
            nursery.cancel_scope.cancel()
        if broken is not None:
            raise broken

    async def _stay_heard(self, connection: Connection) -> None:
        """Say again and again how much is held: who says nothing has fallen, and is sent to anew."""
        while True:
            await self._world.clock.sleep(HELD_SECONDS)
            present = self._partial
            if present is not None and present.connection is connection and not present.complete:
                await present.say_held(connection)

    async def _receive(self, sender: int, connection: Connection, decoder: FrameDecoder) -> None:
        partial: _Partial | None = None
        try:
            while frames := await self._frames(connection, decoder):
                for frame in frames:
                    if isinstance(frame, SnapshotOffer) and partial is None:
                        partial = await self._begin(sender, connection, frame)
                        if partial is None:
                            return
                    elif partial is None or partial is not self._partial:
                        raise PeerProtocolError("another snapshot has taken this one's place")
                    elif isinstance(frame, SnapshotChunk):
                        await self._take(partial, frame)
                    elif isinstance(frame, SnapshotEnd):
                        await self._end(partial, connection, frame)
                        return
                    else:
                        raise PeerProtocolError(f"unexpected {type(frame).__name__} in a snapshot")
                if partial is not None:
                    await partial.say_held(connection)
        finally:
            if partial is not None and partial.connection is connection:
                partial.connection = None
                if not partial.complete:
                    self._world.probe.count("etcd_network_snapshot_receive_failures", From=f"{sender:x}")

    def take(self, meta: SnapshotMeta) -> Backend:
        """The rows of the snapshot that Raft wants; they are the caller's now, but ``forget`` must follow.

        Raises:
            Corruption: that snapshot is not here, which it must be, as Raft has just heard of it.
        """
        partial = self._partial
        if partial is None or not partial.complete or partial.offer.request.meta != meta:
            raise Corruption(f"the snapshot at index {meta.index} is to be installed, but it is not here")
        return partial.backend

    def forget(self, *, taken: bool = False) -> None:
        """Another snapshot may be received: this one is not wanted, or it was ``taken``."""
        partial = self._partial
        if partial is not None and partial.complete:
            self._partial = None
            if not taken:
                self._discard(partial.backend)

    async def _frames(self, connection: Connection, decoder: FrameDecoder) -> list[Frame]:
        """The next ones, however slowly they come; none when the sender has closed or fallen silent."""
        while True:
            data = b""
            with self._world.clock.timeout(SILENCE_SECONDS):
                data = await connection.receive(RECEIVE_BYTES)
            frames = decoder.feed(data)
            if frames or not data:
                return frames

    async def _begin(self, sender: int, connection: Connection, offer: SnapshotOffer) -> _Partial | None:
        """What the offer goes on with, or begins; None when it is refused."""
        request = offer.request
        if request.sender != sender or request.to != self._member_id:
            raise PeerProtocolError("a snapshot with another sender or receiver than its connection")
        present = self._partial
        # What goes on does so at once, even while rows of it are written: who hears nothing gives up.
        if present is None or present.complete or present.offer != offer:
            async with self._busy:
                verdict = self._judge(offer)
                if verdict is None:
                    present = await self._make_room(offer)
            if verdict is not None:
                await connection.send_all(encode(verdict))
                return None
        assert present is not None
        if present.connection is not None:
            present.connection.close()
        present.connection = connection
        return present

    def _judge(self, offer: SnapshotOffer) -> SnapshotResult | None:
        """What is to be said of an offer at once; None: it is wanted."""
        present = self._partial
        if offer == self._whole:  # the sender was cut off before it heard that
            return SnapshotResult("")
        if present is not None and present.complete:
            return SnapshotResult("another snapshot is being installed")
        if present is not None and offer.request.term < present.offer.request.term:
            return SnapshotResult(f"a snapshot of term {present.offer.request.term} is being received")
        return None

    async def _make_room(self, offer: SnapshotOffer) -> _Partial:
        """What has arrived of this one; any other makes room for it."""
        present = self._partial
        if present is not None and present.offer == offer:
            return present
        if present is not None:
            self._drop(present)
        sender = offer.request.sender
        self._partial = _Partial(offer, sender, await self._create(), self._world.clock.monotonic())
        self._world.probe.point("snapshot.receive.begun")
        self._world.probe.log(
            "info", "receiving database snapshot", sender=f"{sender:x}", index=offer.request.meta.index
        )
        return self._partial

    def _drop(self, partial: _Partial) -> None:
        self._partial = None
        self._discard(partial.backend)

    async def _take(self, partial: _Partial, chunk: SnapshotChunk) -> None:
        if chunk.number < partial.chunks:
            return  # it was sent again after a cut
        if chunk.number > partial.chunks or partial.complete:
            raise PeerProtocolError(f"chunk {chunk.number} of a snapshot, {partial.chunks} are held")
        partial.add(chunk)
        if len(partial.pending) >= COMMIT_CHUNKS:
            await self._write(partial)

    async def _write(self, partial: _Partial) -> None:
        """Not to be cut short: the connection may end, the rows stay."""
        with trio.CancelScope(shield=True):
            async with self._busy:
                if partial is self._partial:
                    clock = self._world.clock
                    started = clock.monotonic()
                    try:
                        await partial.write()
                    except OSError as problem:  # its rows are lost: all has to be sent again
                        self._world.probe.log("warn", "cannot keep a snapshot", error=str(problem))
                        self._drop(partial)
                        raise
                    self._world.probe.point("snapshot.receive.written")
                    self._world.probe.observe(
                        "etcd_snap_db_fsync_duration_seconds", clock.monotonic() - started
                    )

    async def _end(self, partial: _Partial, connection: Connection, end: SnapshotEnd) -> None:
        probe, sender, offer = self._world.probe, f"{partial.sender:x}", partial.offer
        await self._write(partial)
        if partial is not self._partial:
            raise PeerProtocolError("another snapshot has taken this one's place")
        partial.complete = True
        if (end.chunks, end.checksum) != (partial.chunks, partial.checksum):
            probe.log("warn", "a received snapshot is not what was sent", sender=sender)
            self.forget()
            await partial.say(connection, SnapshotResult("the checksum of the snapshot does not match"))
            return
        probe.count("etcd_network_snapshot_receive_success", From=sender)
        taken = self._world.clock.monotonic() - partial.began
        probe.observe("etcd_snap_db_save_total_duration_seconds", taken)
        probe.log("info", "received and saved database snapshot", sender=sender, bytes=partial.bytes)
        probe.point("snapshot.receive.whole")
        self._whole = offer
        self._deliver(offer.request)
        await partial.say(connection, SnapshotResult(""))
