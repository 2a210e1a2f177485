"""Peer frames round-trip, and invalid input is rejected."""

from __future__ import annotations

from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tercet.core.raft.types import (
    AppendReply,
    AppendRequest,
    Entry,
    HeartbeatRequest,
    Message,
    ProposeRequest,
)
from tercet.core.wire import peer
from tercet.core.wire.peer import (
    FRAME_BYTES_MAX,
    Batch,
    Call,
    CallResponse,
    Frame,
    FrameDecoder,
    Hello,
    HelloAck,
    HelloReject,
    PeerProtocolError,
    Ping,
    Pong,
    encode,
    encode_batches,
)

u64 = st.integers(0, 2**64 - 1)
small = st.integers(0, 1000)
messages = st.one_of(
    st.builds(HeartbeatRequest, sender=u64, to=u64, term=small, leader_commit=small, context=u64),
    st.builds(AppendReply, sender=u64, to=u64, term=small, success=st.booleans()),
    st.builds(ProposeRequest, sender=u64, to=u64, term=small, entries=st.tuples(st.binary(max_size=20))),
    st.builds(
        AppendRequest,
        sender=u64,
        to=u64,
        term=small,
        prev_log_index=small,
        prev_log_term=small,
        entries=st.lists(st.builds(Entry, small, small, st.binary(max_size=20)), max_size=3).map(tuple),
        leader_commit=small,
    ),
)
frames = st.one_of(
    st.builds(Hello, small, u64, u64, u64),
    st.builds(HelloAck, u64),
    st.builds(HelloReject, st.text(max_size=20)),
    st.builds(Batch, st.lists(messages, max_size=4).map(tuple)),
    st.builds(Call, small, st.text(max_size=10), st.binary(max_size=30)),
    st.builds(
        CallResponse, small, st.integers(0, 16), st.text(max_size=10), st.binary(max_size=30), st.booleans()
    ),
    st.just(Ping()),
    st.builds(Pong, st.integers(0, 2**40)),
)


@settings(max_examples=50)
@given(st.lists(frames, max_size=6), st.data())
def test_frames_round_trip_with_any_split(sent: list[Frame], data: st.DataObject) -> None:
    stream = b"".join(encode(frame) for frame in sent)
    cuts = sorted(data.draw(st.lists(st.integers(0, len(stream)), max_size=5)))
    decoder = FrameDecoder(FRAME_BYTES_MAX)
    received: list[Frame] = []
    for start, end in zip([0, *cuts], [*cuts, len(stream)], strict=True):
        received += decoder.feed(stream[start:end])
    assert received == sent


@given(frames, st.integers(0), st.integers(1, 255))
def test_corrupt_byte_never_yields_a_frame(sent: Frame, spot: int, change: int) -> None:
    stream = bytearray(encode(sent))
    stream[spot % len(stream)] ^= change
    decoder = FrameDecoder(FRAME_BYTES_MAX)
    try:
        received = decoder.feed(bytes(stream))
    except PeerProtocolError:
        return
    assert received == [], "a longer length only makes the decoder wait"


@given(st.lists(st.integers(0, 3), min_size=1, max_size=12))
def test_large_batch_is_split_into_frames_within_limit(sizes: list[int]) -> None:
    small = 1 << 16  # smaller than the real 4 MiB, for speed
    sent: list[Message] = [
        ProposeRequest(sender=1, to=2, term=1, entries=(bytes(size * small // 4),)) for size in sizes
    ]
    with patch.object(peer, "BATCH_BYTES", small):
        received = FrameDecoder(small + 4096).feed(encode_batches(sent))
    assert [message for frame in received if isinstance(frame, Batch) for message in frame.messages] == sent


def test_oversized_handshake_frame_is_rejected() -> None:
    with pytest.raises(PeerProtocolError, match="exceeds the limit of 1024"):
        FrameDecoder().feed(encode(HelloReject("x" * 2000)))


def test_http_response_is_explained_as_etcd_or_a_proxy() -> None:
    with pytest.raises(PeerProtocolError, match="an etcd member or an HTTP proxy"):
        FrameDecoder().feed(b"HTTP/1.1 400 Bad Request\r\n\r\n")
