"""Generate HTTP/2 sessions with gRPC requests frame by frame, and mutate them."""

from __future__ import annotations

import random
import struct
from typing import Final, Literal, TypeAlias

from hpack import Encoder, HeaderTuple

from tercet.core.wire.grpc import frame_message
from tercet.core.wire.http2.frames import FRAME, PREFACE, Flag, FrameType, Setting, settings_frame

from .grpc_requests import destructive_request, garbage, safe_request
from .mutate import mutate_bytes, mutate_pieces
from .seed_corpus import FuzzIdentity, corpus_request
from .weights import choose_weighted

_MessageKind: TypeAlias = Literal["safe", "destructive", "corpus", "garbage"]

_PAYLOAD_BYTES: Final = 16_000  # fits in a frame of the default maximum size
_ODD_HEADERS: Final = (
    ("grpc-timeout", "1m"), ("grpc-timeout", "99999999H"), ("grpc-timeout", "-1S"), ("grpc-timeout", ""),
    ("grpc-encoding", "gzip"), ("content-length", "3"), ("content-length", "99999999999999999999"),
    ("hasleader", "true"), ("token", "nobody.1"), ("te", "gzip"), ("connection", "close"), ("X-Upper", "1"),
    ("x-null", "a\0b"), ("x-long", "y" * 9000),
)  # fmt: skip


def frame(kind: int, flags: int, stream_id: int, payload: bytes) -> bytes:
    """Encode one HTTP/2 frame."""
    size = len(payload)
    return FRAME.pack(size >> 8, size & 255, kind, flags, stream_id) + payload


def _header_block(rng: random.Random, encoder: Encoder, path: str, token: str = "") -> bytes:
    """Return the HPACK block of a gRPC request, sometimes with huge, unusual or invalid fields."""
    fields = [
        (":method", "POST"), (":scheme", "http"), (":path", path), (":authority", "fuzz"),
        ("content-type", "application/grpc"), ("te", "trailers"),
    ]  # fmt: skip
    if token:
        fields.append(("token", token))
    if rng.random() < 0.01:
        fields.append(("cookie", "c" * 70_000))
        return bytes(encoder.encode([HeaderTuple(*field) for field in fields], huffman=False))
    while rng.random() < 0.15:
        fields.insert(rng.randrange(1, len(fields) + 1), rng.choice(_ODD_HEADERS))
    if rng.random() < 0.05:
        fields[rng.randrange(len(fields))] = rng.choice(
            ((":method", "GET"), (":path", ""), ("content-type", "x"))
        )
    return bytes(encoder.encode([HeaderTuple(*field) for field in fields], huffman=rng.random() < 0.2))


def _request(
    rng: random.Random, encoder: Encoder, stream_id: int, path: str, message: bytes, token: str
) -> list[bytes]:
    """Return the HEADERS and DATA frames of a request, sometimes split in unusual ways."""

    def data_frame(payload: bytes, flags: int = 0) -> bytes:
        return frame(FrameType.DATA, flags, stream_id, payload)

    block = _header_block(rng, encoder, path, token)
    data = frame_message(message)
    variant = choose_weighted(
        rng, {"split headers": 1, "split data": 1, "padded": 1, "wrong length": 1, "reset": 1, "plain": 5}
    )
    if variant == "split headers" or len(block) > _PAYLOAD_BYTES:
        frames = _continued_headers(stream_id, block)
    else:
        frames = [frame(FrameType.HEADERS, Flag.END_HEADERS, stream_id, block)]
    if variant == "split data":
        half = len(data) // 2
        frames += [data_frame(data[:half]), data_frame(data[half:], Flag.END_STREAM)]
    elif variant == "padded":
        padding = bytes(4)
        frames.append(data_frame(bytes([len(padding)]) + data + padding, Flag.PADDED | Flag.END_STREAM))
    elif variant == "wrong length":
        claimed_length = rng.choice((0, 1, len(message) + 1, 2**21 + 1, 2**31, 2**32 - 1))
        compressed_flag = rng.choice((0, 0, 1, 9))
        prefix = struct.pack(">BI", compressed_flag, claimed_length)
        frames.append(data_frame(prefix + message, Flag.END_STREAM))
    elif variant == "reset":
        frames += [data_frame(data), frame(FrameType.RST_STREAM, 0, stream_id, bytes(4))]
    else:
        for start in range(0, len(data), _PAYLOAD_BYTES):
            end = start + _PAYLOAD_BYTES
            frames.append(data_frame(data[start:end], Flag.END_STREAM if end >= len(data) else 0))
    return frames


def _continued_headers(stream_id: int, block: bytes) -> list[bytes]:
    """Split a header block into a HEADERS frame and at least one CONTINUATION frame."""
    size = 8000 if len(block) > 1000 else 1 + len(block) // 2
    first, *rest = [block[start : start + size] for start in range(0, len(block), size)]
    *middle, last = rest or [b""]
    return [
        frame(FrameType.HEADERS, 0, stream_id, first),
        *(frame(FrameType.CONTINUATION, 0, stream_id, part) for part in middle),
        frame(FrameType.CONTINUATION, Flag.END_HEADERS, stream_id, last),
    ]


def _message(rng: random.Random, kind: _MessageKind, identity: FuzzIdentity) -> tuple[str, bytes]:
    """Return a path and a message of the given kind."""
    if kind == "corpus":
        return corpus_request(rng, identity.target)
    if kind == "garbage":
        return garbage(rng, has_auth=identity.target.has_auth)
    if kind == "safe":
        return safe_request(rng)
    return destructive_request(rng)


def _session(rng: random.Random, kind: _MessageKind, identity: FuzzIdentity) -> list[bytes]:
    """Return the preface and the frames of a connection with 1 to 4 requests."""
    encoder = Encoder()
    window = rng.choice((0, 1, 65535, 65535, 2**31 - 1, 2**31))
    pieces = [PREFACE, settings_frame(((Setting.INITIAL_WINDOW_SIZE, window),) if rng.random() < 0.3 else ())]
    stream_id = 1
    for _ in range(rng.randrange(1, 5)):
        path, message = _message(rng, kind, identity)
        pieces += _request(rng, encoder, stream_id, path, message, identity.token(rng))
        stream_id += 2
    return pieces


def _flood(rng: random.Random) -> list[bytes]:
    """Return many small frames that are valid but useless, or almost valid."""
    choices = (
        frame(FrameType.PING, 0, 0, bytes(8)),
        settings_frame(((Setting.INITIAL_WINDOW_SIZE, 1),)),
        frame(FrameType.DATA, 0, 1, b""),
        frame(FrameType.WINDOW_UPDATE, 0, 0, struct.pack(">I", 1)),
        frame(FrameType.PRIORITY, 0, 3, bytes(5)),
        frame(0x42, 0, 0, b"?"),
        frame(FrameType.WINDOW_UPDATE, 0, 0, struct.pack(">I", 2**31 - 1)),
        frame(FrameType.GOAWAY, 0, 0, bytes(8)),
    )
    repeated = [rng.choice(choices)] * rng.choice((10, 600, 3000))
    return [PREFACE, settings_frame(()), *repeated]


def _rapid_reset(rng: random.Random) -> list[bytes]:
    """Return a connection that opens many streams and resets each at once."""
    encoder = Encoder()
    pieces = [PREFACE, settings_frame(())]
    block = b""
    for number in range(rng.choice((20, 300, 2200))):
        stream_id = 2 * number + 1
        if number < 2:  # from the second block on, all fields come from the HPACK table
            block = _header_block(rng, encoder, "/etcdserverpb.Watch/Watch")[:_PAYLOAD_BYTES]
        pieces.append(frame(FrameType.HEADERS, Flag.END_HEADERS, stream_id, block))
        # The error code 8 is CANCEL.
        pieces.append(frame(FrameType.RST_STREAM, 0, stream_id, struct.pack(">I", 8)))
    return pieces


def _table_bomb(rng: random.Random) -> list[bytes]:
    """Return an HPACK bomb: one large table entry that is referenced many times."""
    stored = b"\x40\x01b\x7f\x81\x1e" + b"v" * 4000  # literal with indexing, name "b", 4000 bytes
    reference = b"\xbe"  # the indexed field 62, which is the first entry of the dynamic table
    block = stored + reference * rng.choice((10, 1000, 9000))
    frames = [frame(FrameType.HEADERS, 0, 1, block[:9000])]
    frames.append(frame(FrameType.CONTINUATION, Flag.END_HEADERS, 1, block[9000:]))
    return [PREFACE, settings_frame(()), *frames]


def _random_frame(rng: random.Random) -> bytes:
    return frame(
        kind=rng.randrange(12), flags=rng.randrange(256), stream_id=rng.randrange(6), payload=rng.randbytes(8)
    )


_SESSION_WEIGHTS: Final = {
    "random bytes": 1,
    "random frames": 1,
    "flood": 1,
    "rapid reset or destructive": 1,
    "table bomb": 1,
    "destructive": 2,
    "garbage": 4,
    "corpus": 6,
    "mutated": 9,
}


def http2_stream(rng: random.Random, identity: FuzzIdentity) -> tuple[str, bytes]:
    """Return the kind and the bytes of one session."""
    kind = choose_weighted(rng, _SESSION_WEIGHTS)
    if kind == "random bytes":
        return "http2/random", PREFACE + settings_frame(()) + rng.randbytes(rng.randrange(400))
    if kind == "random frames":
        frames = [_random_frame(rng) for _ in range(rng.randrange(1, 30))]
        return "http2/frames", PREFACE + settings_frame(()) + b"".join(frames)
    if kind == "flood":
        return "http2/flood", b"".join(_flood(rng))
    if kind == "rapid reset or destructive" and rng.random() < 0.2:
        return "http2/rapid-reset", b"".join(_rapid_reset(rng))
    if kind == "table bomb":
        return "http2/table-bomb", b"".join(_table_bomb(rng))
    if kind in ("destructive", "rapid reset or destructive"):
        return "http2/change", b"".join(_session(rng, "destructive", identity))  # never mutated
    if kind == "garbage":
        return "http2/garbage", b"".join(_session(rng, "garbage", identity))
    if kind == "corpus":
        return "http2/every", b"".join(_session(rng, "corpus", identity))  # never mutated
    return _mutated_session(rng, identity)


def _mutated_session(rng: random.Random, identity: FuzzIdentity) -> tuple[str, bytes]:
    """Return the kind and the bytes of a session of safe requests. Its frames and bytes may be mutated."""
    pieces = _session(rng, "safe", identity)
    mutation = mutate_pieces(rng, pieces, first=1) if rng.random() < 0.5 else "whole"
    data = b"".join(pieces)
    if rng.random() < 0.7:
        first_mutable = choose_weighted(rng, {0: 1, len(PREFACE): 3})  # usually spare the preface
        mutation, data = mutate_bytes(rng, data, first=first_mutable)
    return f"http2/{mutation}", data
