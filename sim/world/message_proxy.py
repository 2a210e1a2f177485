"""A faulty proxy between two members that duplicates, replays, delays, drops and corrupts messages.

TCP hides loss and reordering, so these faults cannot be injected below a connection, but a middlebox may
reconnect, buffer and forward arbitrarily. The proxy decodes the peer frames (``core.wire.peer``) on
connections opened while a fault is active. Raft tolerates all of these faults with one exception: a forwarded
proposal is a client request that must not execute twice, so it is never duplicated.

Corruption flips one bit anywhere in a frame, including its length, and the checksum must detect it.
Connections without the peer preamble (HTTP on the same port) pass unchanged, because they have no checksum.
So do the responses of the listener, except on a reverse connection, where it sends the preamble and messages.
"""

from __future__ import annotations

import errno
import struct
from collections import deque
from functools import partial

from tercet.core.raft.types import Message, ProposeRequest
from tercet.core.wire.peer import (
    FRAME_BYTES_MAX,
    MAGIC,
    Batch,
    FrameDecoder,
    Hello,
    Purpose,
    SnapshotChunk,
    encode,
)

from ..engine.engine import SECOND, Engine
from ..engine.seeds import stream
from .connection import Endpoint, Pipe
from .link import Link

_FRAME_HEADER = struct.Struct(">II")
_DAMAGED_CHUNKS = 4  # damage hits one of the first chunks of a connection
_REPLAY_BUFFER = 64  # number of messages stored for replay
#: Upper bounds, in ns, for the delay of a delayed or duplicated message; one is chosen at random.
_MAX_DELAYS = (SECOND // 100, SECOND // 10, SECOND, 4 * SECOND)


class Proxy:
    """The proxy on one link. Rates are probabilities per message unless noted otherwise."""

    def __init__(self, link: Link) -> None:
        """Create a proxy without faults. A fault affects only connections that open while one is active."""
        self.link = link
        self.duplicate_rate = 0.0
        self.delay_rate = 0.0
        self.corrupt_rate = 0.0  # per frame
        self.withheld: frozenset[str] = frozenset()  # message type names to drop
        self.snapshot_frames = 0  # break a snapshot connection after this many frames; 0: never
        self.snapshot_damage_rate = 0.0  # per connection: one of its first chunks is damaged
        self.sent: deque[Message] = deque(maxlen=_REPLAY_BUFFER)  # for replay on any connection
        self.rng = stream(link.seed, "wire", f"{link.source.name}>{link.target.name}")

    @property
    def inactive(self) -> bool:
        """Whether no fault is active."""
        rates = (self.duplicate_rate, self.delay_rate, self.corrupt_rate, self.snapshot_damage_rate)
        return not (any(rates) or self.withheld or self.snapshot_frames)

    def open(self, engine: Engine, back: Link, sender: Endpoint, receiver: Endpoint) -> Pipe:
        """Return the pipe of a new connection that crosses this proxy's link."""
        if self.inactive:
            return Pipe(engine, self.link, back, sender, receiver)
        return _ProxiedPipe(self, engine, back, sender, receiver)

    def random_delay(self) -> int:
        """Return a random delay in ns."""
        return 1 + self.rng.randrange(self.rng.choice(_MAX_DELAYS))


class _ProxiedPipe(Pipe):
    """One direction of a connection, filtered by the proxy if it begins with the peer preamble."""

    __slots__ = (
        "_chunks_until_damage",
        "_partial_frame",
        "_passthrough",
        "_proxy",
        "_saw_preamble",
        "_snapshot_frames",
    )

    def __init__(
        self, proxy: Proxy, engine: Engine, back: Link, sender: Endpoint, receiver: Endpoint
    ) -> None:
        super().__init__(engine, proxy.link, back, sender, receiver)
        self._proxy = proxy
        self._partial_frame = b""
        self._saw_preamble = False
        self._passthrough = False  # forward everything without decoding
        self._snapshot_frames = 0  # so far; 0 unless this is a snapshot connection
        self._chunks_until_damage = -1  # negative: no further chunk of a snapshot is damaged

    def send(self, data: bytes, fin: bool = False) -> None:
        if not self._passthrough:
            data = self._forward(self._partial_frame + data)
        if data or fin:
            super().send(data, fin)
        self.update_window()  # buffered or dropped data does not occupy the window

    def _count_fault(self, fault: str) -> None:
        """Count a fault injected into a message."""
        self.sender.process.host.count(f"wire.{fault}")

    def _forward(self, data: bytes) -> bytes:
        """Return the bytes to forward now, and buffer any incomplete frame."""
        forwarded = b""
        if not self._saw_preamble:
            if not data.startswith(MAGIC):
                self._passthrough = True
                self._partial_frame = b""
                return data
            self._saw_preamble = True
            proxy = self._proxy
            if proxy.snapshot_damage_rate and proxy.rng.random() < proxy.snapshot_damage_rate:
                self._chunks_until_damage = proxy.rng.randrange(_DAMAGED_CHUNKS)
            forwarded = MAGIC
            data = data[len(MAGIC) :]
        while len(data) >= _FRAME_HEADER.size:
            length, _checksum = _FRAME_HEADER.unpack_from(data)
            end = _FRAME_HEADER.size + length
            if len(data) < end:
                break
            forwarded += self._filter_frame(data[:end])
            data = data[end:]
        self._partial_frame = data
        # Stop decoding once all faults have ended, but only between two frames.
        if self._proxy.inactive and not data:
            self._passthrough = True
        return forwarded

    def _filter_frame(self, frame: bytes) -> bytes:
        """Apply faults to a complete frame and return the bytes to forward."""
        proxy = self._proxy
        (content,) = FrameDecoder(FRAME_BYTES_MAX).feed(frame)
        if isinstance(content, SnapshotChunk) and proxy.snapshot_damage_rate:
            if self._chunks_until_damage == 0:
                frame = self._damage(content)
            self._chunks_until_damage -= 1

        begins_snapshot = isinstance(content, Hello) and content.purpose is Purpose.SNAPSHOT
        is_snapshot_connection = begins_snapshot or self._snapshot_frames > 0
        if is_snapshot_connection:
            return self._filter_snapshot_frame(frame)

        # The messages of a batch become separate frames, so that each can be dropped or delayed.
        if isinstance(content, Batch) and not proxy.inactive:
            frame = b"".join([self._filter_message(message) for message in content.messages])
        if frame and proxy.rng.random() < proxy.corrupt_rate:
            frame = self._flip_random_bit(frame)
        return frame

    def _flip_random_bit(self, frame: bytes) -> bytes:
        bit = self._proxy.rng.randrange(8 * len(frame))
        damaged = bytearray(frame)
        damaged[bit // 8] ^= 1 << bit % 8
        self._count_fault("damaged")
        return bytes(damaged)

    def _damage(self, chunk: SnapshotChunk) -> bytes:
        """Return frames with valid checksums that repeat a chunk, omit it, or change one of its rows."""
        self._count_fault("damaged-snapshot")
        rng = self._proxy.rng
        bucket, key, value = chunk.rows[0]
        with_reversed_value = (bucket, key, value[::-1])
        with_reversed_key = (bucket, key[::-1], value)
        changed_row = rng.choice((with_reversed_value, with_reversed_key))

        repeated = [chunk, chunk]
        omitted: list[SnapshotChunk] = []
        changed = [SnapshotChunk(chunk.number, (changed_row, *chunk.rows[1:]))]
        replacements = rng.choice((repeated, omitted, changed))
        return b"".join(map(encode, replacements))

    def _filter_snapshot_frame(self, frame: bytes) -> bytes:
        """Forward a snapshot frame, or break the connection once the frame limit is exceeded."""
        self._snapshot_frames += 1
        limit = self._proxy.snapshot_frames
        if not limit or self._snapshot_frames <= limit:
            return frame
        if self._snapshot_frames == limit + 1:
            self._count_fault("cut-snapshot")
            self.engine.after(SECOND // 20, self._break)  # let the forwarded frames arrive first
        return b""

    def _break(self, _: object) -> bool:
        woke = self.receiver.fail(errno.ECONNRESET)
        return self.sender.fail(errno.ECONNRESET) or woke

    def _filter_message(self, message: Message) -> bytes:
        """Return a frame with the message, or no bytes if it is dropped or delayed.

        It may also schedule the replay of any recent message of this link.
        """
        proxy = self._proxy
        rng = proxy.rng
        if type(message).__name__ in proxy.withheld:
            self._count_fault("withheld")
            return b""
        # A repeated proposal would execute twice.
        if not isinstance(message, ProposeRequest):
            proxy.sent.append(message)
            if rng.random() < proxy.duplicate_rate:
                delay = proxy.random_delay()
                repeated = rng.choice(proxy.sent)
                self.engine.after(delay, partial(self._deliver_late, repeated, "repeated"))
        if rng.random() < proxy.delay_rate:
            self.engine.after(proxy.random_delay(), partial(self._deliver_late, message, "delayed"))
            return b""
        return encode(Batch((message,)))

    def _deliver_late(self, message: Message, fault: str, _: object) -> bool:
        if not (self.dead or self.orphaned or self.sender.gone):
            self._count_fault(fault)
            super().send(encode(Batch((message,))))
        return False
