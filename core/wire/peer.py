"""Sans-IO codec for the frames that members exchange on the peer port.

The dialer first sends 8 magic bytes, which distinguish the connection from an HTTP request on the same port.
After that, both directions carry frames: the length and CRC-32C of the payload (4 bytes each, big-endian),
then the payload in msgpack. The dialer's first frame is ``Hello``; the acceptor responds with ``HelloAck`` or
``HelloReject`` before it accepts anything else. An oversized, corrupt or malformed frame raises
``PeerProtocolError``: the connection is closed, and Raft retransmits what was lost.

Each connection has a ``Purpose``. The main and the priority connection carry the dialer's Raft messages and
calls, and the responses to those calls. This layer never retransmits a lost batch. A snapshot connection
carries an offer, the resume position, chunks and their acknowledgments, the end, and the result.

A member that cannot reach a peer sends ``ReverseRequest`` on a connection from that peer. The peer opens a
new connection and sends the magic bytes and a ``Hello`` with ``reverse``. Then the two swap roles: the member
that accepted the connection is the dialer, and begins with the magic bytes and its own ``Hello``.
"""

from __future__ import annotations

import struct
from contextlib import suppress
from enum import IntEnum
from typing import Final, Literal, TypeAlias

import google_crc32c
import msgspec

from ..errors import Rejected
from ..incarnation import NO_CLAIM, Claim
from ..raft.types import Message, Natural, SnapshotRequest

MAGIC: Final = b"TERCET\r\n"
#: Members of different versions do not connect.
FORMAT_VERSION: Final = 9
#: Maximum payload after the handshake: a 1 MiB append, the largest request (64 MiB), and headroom.
FRAME_BYTES_MAX: Final = 72 << 20
#: Maximum payload from a peer that has not identified itself yet.
HELLO_BYTES_MAX: Final = 1024
#: Maximum calls of one method without a response on one connection. The dialer queues further ones.
CALLS_MAX: Final = 256
#: A batch is split into several frames above approximately this many bytes of entries.
BATCH_BYTES: Final = 4 << 20

#: Explains an HTTP response on a peer connection.
HTTP_PEER: Final = (
    "the peer responds with HTTP, not with Tercet's peer protocol, so it is an etcd member or an HTTP proxy. "
    "Tercet and etcd members cannot share a cluster: stop all etcd members and start Tercet on their data "
    "directories, or restore a snapshot. A proxy between peers must forward TCP, not HTTP"
)

# Estimates of the encoded size of a message and of an entry, without the entry's data.
_MESSAGE_BYTES: Final = 64
_ENTRY_BYTES: Final = 32
_PREFIX: Final = struct.Struct(">II")
_DECODE_ERRORS: Final = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)
_HTTP_PREFIX: Final = int.from_bytes(b"HTTP", "big")


class PeerProtocolError(Rejected):
    """The received bytes are not a valid frame; the connection must be closed."""


class HttpPeer(PeerProtocolError):
    """The received bytes are an HTTP response."""


class Purpose(IntEnum):
    """What a peer connection carries."""

    MAIN = 0  # entries and bulk calls; also everything else while there is no priority connection
    PRIORITY = 1  # all other messages and calls, so that they do not wait behind entries
    SNAPSHOT = 2  # one snapshot
    RELAY = 3  # a link of ``core.remote``


class _Frame(msgspec.Struct, frozen=True, array_like=True, tag=True):
    pass


class _Opening(msgspec.Struct, frozen=True, array_like=True):
    """The start of the dialer's first frame, which is the same in every version."""

    tag: Literal["Hello", "Inquiry"]
    format_version: int


class Hello(_Frame, frozen=True, array_like=True, tag="Hello"):
    """Opens the handshake: identifies the dialer and the member that it expects to reach."""

    format_version: int
    cluster_id: int
    sender: int
    to: int
    peer_urls: tuple[str, ...] = ()  # the sender's URLs; the receiver may not know a new member yet
    purpose: Purpose = Purpose.MAIN
    reverse: bool = False  # the response to a ``ReverseRequest``
    claim: Claim = NO_CLAIM
    has_leader: bool = False  # the sender is a voter that knows a leader


class HelloAck(_Frame, frozen=True, array_like=True, tag="Welcome"):
    """Member ``sender`` accepted the handshake."""

    sender: int


class HelloReject(_Frame, frozen=True, array_like=True, tag="Refusal"):
    """Rejects the handshake with a human-readable ``reason``. The connection is then closed."""

    reason: str
    removed: bool = False  # the dialer was permanently removed from the cluster and must stop
    wrong_member: bool = False  # the dialer has reached another member of its cluster
    claim: Claim | None = None  # the acceptor's, if it conflicts with the dialer's
    has_leader: bool = False  # with ``claim``: as in ``Hello``
    is_no_repair: bool = False  # with ``removed``: the cluster has recorded another reason than a repair


class Inquiry(_Frame, frozen=True, array_like=True, tag="Inquiry"):
    """Replaces ``Hello``, to request a node's report. The one response may also be ``HelloReject``."""

    format_version: int
    sender: int  # a member ID, which may belong to no cluster yet
    url: str = ""  # the sender's, if it requests to join there (``core.lifecycle``)


class InquiryResponse(_Frame, frozen=True, array_like=True, tag="InquiryResponse"):
    """A ``core.lifecycle.NodeReport`` in msgpack."""

    report: bytes


class ClaimUpdate(_Frame, frozen=True, array_like=True, tag="ClaimUpdate"):
    """Replaces the claim in the dialer's ``Hello``, for the frames that follow."""

    claim: Claim


class Batch(_Frame, frozen=True, array_like=True, tag="Batch"):
    """Raft messages in send order."""

    messages: tuple[Message, ...]


class Call(_Frame, frozen=True, array_like=True, tag="Call"):
    """A request to the peer's services; ``number`` is unique per connection."""

    number: int
    method: str
    payload: bytes


class CallResponse(_Frame, frozen=True, array_like=True, tag="Answer"):
    """The response to call ``number``. ``code`` is a gRPC status: 0 with ``payload``, others with
    ``text``.
    """

    number: int
    code: int
    text: str
    payload: bytes
    definite: bool = True  # for errors: the call definitely had no effect


class Ping(_Frame, frozen=True, array_like=True, tag="Ping"):
    """The dialer's keepalive probe, which detects half-open connections."""


class Pong(_Frame, frozen=True, array_like=True, tag="Pong"):
    """The response to ``Ping``. Also sent unsolicited while a ping is overdue but other data keeps
    arriving.
    """

    read_bytes: Natural = 0  # if unsolicited, bytes received since the handshake; otherwise 0


class ReverseRequest(_Frame, frozen=True, array_like=True, tag="ReverseRequest"):
    """Asks the dialer for a connection on which the acceptor can send."""

    purpose: Purpose


#: A backend row: bucket, key, value.
Row: TypeAlias = tuple[str, bytes, bytes]


class SnapshotOffer(_Frame, frozen=True, array_like=True, tag="SnapshotOffer"):
    """Announces a snapshot. The receiver passes ``request`` to Raft once the transfer is complete.

    ``snapshot_id`` is random, and stays the same when a new connection resumes an interrupted transfer.
    """

    snapshot_id: Natural
    request: SnapshotRequest


class SnapshotAck(_Frame, frozen=True, array_like=True, tag="SnapshotHeld"):
    """Acknowledges the first ``chunks`` chunks, in response to an offer or to chunks."""

    snapshot_id: Natural
    chunks: Natural


class SnapshotChunk(_Frame, frozen=True, array_like=True, tag="SnapshotChunk"):
    """Snapshot rows in order; ``number`` starts at 0."""

    number: Natural
    rows: tuple[Row, ...]


class SnapshotEnd(_Frame, frozen=True, array_like=True, tag="SnapshotEnd"):
    """Ends the transfer with the chunk count and the CRC-32C over all keys and values in order."""

    chunks: Natural
    checksum: Natural


class SnapshotResult(_Frame, frozen=True, array_like=True, tag="SnapshotTaken"):
    """The receiver has the whole snapshot. ``reason`` is "" on success, or says why it is unusable."""

    reason: str


Frame: TypeAlias = (
    Hello
    | HelloAck
    | HelloReject
    | Inquiry
    | InquiryResponse
    | ClaimUpdate
    | Batch
    | Call
    | CallResponse
    | Ping
    | Pong
    | ReverseRequest
    | SnapshotOffer
    | SnapshotAck
    | SnapshotChunk
    | SnapshotEnd
    | SnapshotResult
)


def rows_checksum(rows: tuple[Row, ...], checksum: int) -> int:
    """Extend the running CRC-32C of a snapshot over ``rows``."""
    for _, key, value in rows:
        checksum = google_crc32c.extend(google_crc32c.extend(checksum, key), value)
    return checksum


_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final[msgspec.msgpack.Decoder[Frame]] = msgspec.msgpack.Decoder(Frame)


def encode(frame: Frame) -> bytes:
    """Serialize one frame with its prefix."""
    payload = _encoder.encode(frame)
    return _PREFIX.pack(len(payload), google_crc32c.value(payload)) + payload


def _estimate_size(message: Message) -> int:
    """Estimate the size of a message in bytes from its entries."""
    entries = getattr(message, "entries", None)
    if not entries:
        return _MESSAGE_BYTES
    total = _MESSAGE_BYTES
    for entry in entries:
        # A forwarded proposal has plain bytes in place of entries.
        total += _ENTRY_BYTES + (len(entry) if type(entry) is bytes else len(entry.data))
    return total


def encode_batches(messages: list[Message]) -> bytes:
    """Serialize messages for one peer into one frame, or into several if they are large."""
    if len(messages) == 1:
        return encode(Batch((messages[0],)))
    frames: list[bytes] = []
    batch: list[Message] = []
    batch_bytes = 0
    for message in messages:
        size = _estimate_size(message)
        if batch and batch_bytes + size > BATCH_BYTES:
            frames.append(encode(Batch(tuple(batch))))
            batch = []
            batch_bytes = 0
        batch.append(message)
        batch_bytes += size
    if batch:
        frames.append(encode(Batch(tuple(batch))))
    return b"".join(frames)


class FrameDecoder:
    """Splits a byte stream into frames. ``bytes_max`` limits the payload size, and thus the memory use.

    Invariant: the buffer holds at most one incomplete frame plus the bytes of the last ``feed``.
    """

    def __init__(self, bytes_max: int = HELLO_BYTES_MAX) -> None:
        self.bytes_max = bytes_max
        self.fed_bytes = 0  # cumulative
        self._buffer = bytearray()
        self._needed_bytes = _PREFIX.size  # buffer size required for the next decode attempt

    def feed(self, data: bytes) -> list[Frame]:
        """Consume received bytes and return the frames that they complete.

        Raises:
            PeerProtocolError: a frame is oversized, corrupt or malformed; the decoder must not be used again.
        """
        buffer = self._buffer
        self.fed_bytes += len(data)
        if not buffer and len(data) >= _PREFIX.size:  # fast path: exactly one frame
            payload_bytes, checksum = _PREFIX.unpack_from(data)
            if len(data) == _PREFIX.size + payload_bytes and payload_bytes <= self.bytes_max:
                return [_decode(data[_PREFIX.size :], checksum)]
        buffer += data
        if len(buffer) < self._needed_bytes:
            return []
        frames: list[Frame] = []
        frame_start = 0
        buffered_bytes = len(buffer)
        with memoryview(buffer) as view:
            while True:
                if buffered_bytes - frame_start < _PREFIX.size:
                    self._needed_bytes = _PREFIX.size
                    break
                payload_bytes, checksum = _PREFIX.unpack_from(view, frame_start)
                if payload_bytes == _HTTP_PREFIX:  # the bytes "HTTP", read as a length
                    raise HttpPeer(HTTP_PEER)
                if payload_bytes > self.bytes_max:
                    raise PeerProtocolError(
                        f"frame of {payload_bytes} bytes exceeds the limit of {self.bytes_max}"
                    )
                frame_end = frame_start + _PREFIX.size + payload_bytes
                if frame_end > buffered_bytes:
                    self._needed_bytes = _PREFIX.size + payload_bytes
                    break
                payload = bytes(view[frame_start + _PREFIX.size : frame_end])
                frames.append(_decode(payload, checksum))
                frame_start = frame_end
        del buffer[:frame_start]
        return frames


def _decode(payload: bytes, checksum: int) -> Frame:
    if google_crc32c.value(payload) != checksum:
        raise PeerProtocolError("frame checksum mismatch")
    try:
        return _decoder.decode(payload)
    except _DECODE_ERRORS as error:
        # The first frame of another version may have other fields. Its sender must still learn the reason.
        with suppress(*_DECODE_ERRORS):
            opening = msgspec.msgpack.decode(payload, type=_Opening)
            if opening.format_version != FORMAT_VERSION:
                return Inquiry(opening.format_version, sender=0)
        raise PeerProtocolError(f"malformed frame: {error}") from error
