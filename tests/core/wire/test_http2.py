"""The server connection: input splitting, response order, flow control, deadlines and draining."""

from __future__ import annotations

import random
import struct

import pytest

from tercet.core.wire.grpc import frame_message
from tercet.core.wire.http2.connection import ServerConnection
from tercet.core.wire.http2.frames import ErrorCode, settings_frame
from tercet.core.wire.http2.limits import Http2Limits
from tercet.core.wire.http2.streams import (
    Event,
    HalfClosed,
    MessageReceived,
    Stream,
    StreamOpened,
    StreamReset,
    StreamWritable,
    UnaryRequest,
)

from tests.support.core.wire import fuzz_wire
from tests.support.core.wire.http2_tools import (
    DATA,
    GOAWAY,
    HEADERS,
    PING,
    PUT,
    ROUTES,
    RST,
    WATCH,
    WINDOW,
    Client,
    fields,
    frame,
    split_frames,
    window,
)
from tests.support.plugins.tiers import nightly_except


def _unary(events: list[Event]) -> UnaryRequest:
    (event,) = events
    assert isinstance(event, UnaryRequest)
    return event


def _stream(events: list[Event]) -> Stream:
    assert isinstance(events[0], StreamOpened)
    return events[0].stream


def _summarize(event: Event) -> tuple[object, ...]:
    if isinstance(event, UnaryRequest):
        return ("unary", event.stream_id, event.path, event.message, event.deadline, dict(event.metadata))
    message = event.message if isinstance(event, MessageReceived) else b""
    return (type(event).__name__, event.stream.stream_id, message)


def _replay(data: bytes, size: int) -> tuple[list[tuple[object, ...]], bytes, str]:
    server = ServerConnection(Http2Limits(), ROUTES, [])
    seen = []
    for start in range(0, len(data), size):
        seen += [_summarize(event) for event in server.receive(data[start : start + size], 5.0)]
    return seen, server.take_output(), server.reason


@pytest.mark.parametrize("seed", nightly_except(range(150), range(30)))
def test_input_splitting_does_not_affect_events_or_output(seed: int) -> None:
    rng = random.Random(seed)
    data = fuzz_wire.session_bytes(rng)
    whole = _replay(data, len(data))
    assert _replay(data, 1) == whole
    assert _replay(data, rng.randrange(2, 200)) == whole


def test_block_cache_is_invalidated_when_dynamic_table_changes() -> None:
    client = Client()
    path = b"\x44" + bytes((len(PUT),)) + PUT.encode()  # literals with indexing
    first = b"\x83\x86" + path + b"\x5f\x10application/grpc"
    block = b"\x83\x86\xbf\xbe"  # the same fields by their indices
    body = frame_message(b"")

    def send_request(stream_id: int, block: bytes) -> list[Event]:
        return client.send(frame(HEADERS, 4, stream_id, block) + frame(DATA, 1, stream_id, body))

    for stream_id, fine in [(1, first), (3, block), (5, block)]:
        assert _unary(send_request(stream_id, fine)).path == PUT
    assert _unary(send_request(7, block + b"\x40\x01x\x01y")).metadata == {"x": "y"}
    client.frames()
    assert send_request(9, block) == []  # the indices now refer to content-type and x, so :path is missing
    assert [f.code for f in client.frames() if f.kind == RST] == [ErrorCode.PROTOCOL_ERROR]


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (frame_message(b"one") + frame_message(b"two"), b"one"),
        (frame_message(b"one") + b"\0\0", b"one"),
        (b"\0\0\0\0\2one", b"on"),
    ],
)
def test_unary_request_uses_only_first_message(body: bytes, message: bytes) -> None:
    client = Client()
    client.send(client.request(1) + client.request(3))
    assert _unary(client.send(client.headers(5) + frame(DATA, 1, 5, body))).message == message


def test_compressed_message_is_rejected_with_cached_head() -> None:
    client = Client()
    client.send(client.request(1) + client.request(3))
    assert client.send(client.headers(5) + frame(DATA, 1, 5, b"\1" + frame_message(b"zip")[1:])) == []
    assert client.response(client.frames(), 5)[0]["grpc-status"] == "13"
    assert 5 not in client.server.streams


def test_small_responses_fill_window_exactly() -> None:
    client = Client()
    sent = 0
    for number in range(700):
        _unary(client.send(client.request(2 * number + 1))).reply(bytes(95))
        sent += sum(len(f.payload) for f in client.frames() if f.kind == DATA)
    assert sent == 65535
    assert client.server.queued_bytes == 70_000 - 65535


def test_response_is_three_frames_and_marks_connection_dirty_once() -> None:
    client = Client()
    requests = client.send(client.request(1, b"a") + client.request(3, b"b"))
    client.dirty.clear()
    for request in reversed(requests):
        assert isinstance(request, UnaryRequest)
        request.reply(request.message * 2)
        request.reply(b"again")
        request.fail(2, "again")
    assert client.dirty == [client.server]
    frames = client.frames()
    assert [(f.kind, f.stream_id, f.flags) for f in frames] == [
        (kind, stream_id, flags)
        for stream_id in (3, 1)
        for kind, flags in ((HEADERS, 4), (DATA, 0), (HEADERS, 5))
    ]
    head, data, trailers = client.response(frames, 1)
    assert (head[":status"], head["content-type"]) == ("200", "application/grpc")
    assert data == frame_message(b"aa")
    assert trailers["grpc-status"] == "0"


def test_blocked_responses_are_sent_round_robin_as_window_opens() -> None:
    client = Client()
    client.send(settings_frame(((4, 2**31 - 1),)))
    for request in client.send(client.request(1) + client.request(3)):
        assert isinstance(request, UnaryRequest)
        request.reply(bytes(100_000))
    frames = client.frames()
    assert sum(len(f.payload) for f in frames if f.kind == DATA) == 65535
    sent = {1: 0, 3: 0}
    for _ in range(20):
        client.send(window(0, 16384))
        frames += client.frames()
    for one in frames:
        if one.kind == DATA:
            sent[one.stream_id] += len(one.payload)
    assert sent == {1: 100_005, 3: 100_005}
    assert [f.stream_id for f in frames if f.kind == HEADERS and f.flags & 1] == [1, 3]
    assert client.server.queued_bytes == 0


def test_large_response_is_sent_in_bursts_despite_wide_windows() -> None:
    client = Client()
    client.send(settings_frame(((4, 2**31 - 1),)) + window(0, 2**31 - 1 - 65535))
    parts = [bytes([number]) * 700_000 for number in range(5)]
    _unary(client.send(client.request(1))).reply_in_parts([*parts, b""])
    outputs = [client.frames()]
    while client.server.has_deferred_output:
        client.server.resume()
        outputs.append(client.frames())
    assert len(outputs) == 14
    assert max(sum(len(f.payload) for f in output) for output in outputs) < 300_000
    frames = [one for output in outputs for one in output]
    head, data, trailers = client.response(frames, 1)
    assert data == frame_message(b"".join(parts))
    assert (head[":status"], trailers["grpc-status"]) == ("200", "0")
    assert client.server.queued_bytes == 0


def test_deferred_response_ends_once_after_stream_window_update() -> None:
    """The response is deferred to the next burst, and the client opens its window before that."""
    client = Client()
    client.send(settings_frame(((4, 1 << 20),)) + window(0, 1 << 20))
    _unary(client.send(client.request(1))).reply(bytes(300_000))
    frames = client.frames()
    assert client.server.has_deferred_output
    client.send(window(1, 1 << 18))
    client.server.resume()
    _, data, trailers = client.response(frames + client.frames(), 1)
    assert (len(data), trailers["grpc-status"]) == (300_005, "0")


def test_deferred_response_shares_next_burst_with_other_streams() -> None:
    client = Client()
    client.send(settings_frame(((4, 2**31 - 1),)) + window(0, 2**31 - 1 - 65535))
    for request in client.send(client.request(1) + client.request(3)):
        assert isinstance(request, UnaryRequest)
        request.reply_in_parts([bytes(300_000)])
    assert 3 not in {f.stream_id for f in client.frames() if f.kind == DATA}
    client.server.resume()
    assert 3 in {f.stream_id for f in client.frames() if f.kind == DATA}


def test_queue_limit_excludes_largest_response() -> None:
    client = Client(Http2Limits(max_queued_bytes=100_000))
    for number, size in enumerate((900_000, 90_000, 20_000)):
        _unary(client.send(client.request(2 * number + 1))).reply(bytes(size))
    assert not client.server.closed
    _unary(client.send(client.request(7))).reply(bytes(10))
    assert client.server.closed


def test_starved_stream_gets_writable_event() -> None:
    client = Client()
    stream = _stream(client.send(client.headers(1, path=WATCH)))
    assert client.server.send_message(stream, bytes(70_000)) == 70_005 - 65535
    stream.starved = True
    assert client.send(window(0, 100_000)) == []
    (event,) = client.send(window(1, 100_000))
    assert isinstance(event, StreamWritable)
    assert not stream.queued


def test_smaller_initial_window_can_make_stream_window_negative() -> None:
    client = Client()
    request = _unary(client.send(client.request(1)))
    client.send(settings_frame(((4, 0),)))
    request.reply(b"x" * 10)
    assert [f.kind for f in client.frames()] == [1 + 3, HEADERS]  # SETTINGS acknowledged, no DATA
    client.send(window(1, 14))
    assert sum(len(f.payload) for f in client.frames() if f.kind == DATA) == 14
    client.send(settings_frame(((4, 1),)))
    frames = client.frames()
    assert [f.payload for f in frames if f.kind == DATA] == [b"x"]
    assert [f.kind for f in frames] == [DATA, HEADERS, 4]


def test_zero_table_size_is_signaled_once() -> None:
    client = Client()
    client.send(settings_frame(((1, 0),)))
    client.decoder.max_allowed_table_size = 0
    for stream_id in (1, 3):
        _unary(client.send(client.request(stream_id))).reply(b"ok")
    frames = client.frames()
    assert [f.payload[:1] == b"\x20" for f in frames if f.kind == HEADERS] == [True, False, False, False]
    assert client.response(frames, 3)[1] == frame_message(b"ok")


def test_deadline_starts_when_headers_arrive() -> None:
    client = Client()
    client.send(client.headers(1, more=(("grpc-timeout", "500m"),)))
    client.now += 0.4
    request = _unary(client.send(frame(DATA, 1, 1, frame_message(b""))))
    assert request.deadline == pytest.approx(1000.5)
    assert "grpc-timeout" not in request.metadata
    client.server.expire(1000.49)
    assert not request.responded
    client.server.expire(1000.51)
    assert request.responded
    assert client.response(client.frames(), 1)[2]["grpc-status"] == "4"
    assert client.server.next_deadline is None


def test_window_updates_are_batched() -> None:
    client = Client(Http2Limits(connection_window=100_000, stream_window=65536))
    given = []
    for number in range(40):
        _unary(client.send(client.request(2 * number + 1, bytes(5000)))).reply(b"")
        given += [f for f in client.frames() if f.kind == WINDOW]
    assert all(f.stream_id == 0 for f in given)
    assert 4 <= len(given) <= 8
    total = sum(int.from_bytes(f.payload, "big") for f in given)
    assert 40 * 5005 - 30_005 <= total <= 40 * 5005


def test_streaming_call_emits_message_half_close_and_reset_events() -> None:
    client = Client()
    events = client.send(
        client.headers(1, path=WATCH) + frame(DATA, 1, 1, frame_message(b"a") + frame_message(b"b"))
    )
    assert [type(e) for e in events] == [StreamOpened, MessageReceived, MessageReceived, HalfClosed]
    stream = _stream(events)
    client.server.send_message(stream, b"answer")
    (event,) = client.send(frame(RST, 0, 1, struct.pack(">I", ErrorCode.CANCEL)))
    assert isinstance(event, StreamReset)
    client.frames()
    client.server.send_message(stream, b"nobody listens")
    client.server.finish(stream)
    assert client.frames() == []


def test_server_resets_stream_that_it_finishes_first() -> None:
    client = Client()
    stream = _stream(client.send(client.headers(1, path=WATCH)))
    client.server.finish(stream, 14, "etcdserver: server stopped")
    frames = client.frames()
    assert [(f.kind, f.flags) for f in frames] == [(HEADERS, 5), (RST, 0)]
    assert frames[1].code == ErrorCode.NO_ERROR
    head = client.response(frames, 1)[0]
    assert (head[":status"], head["grpc-status"]) == ("200", "14")
    assert client.send(frame(DATA, 0, 1, frame_message(b"still under way"))) == []
    assert not [f for f in client.frames() if f.kind in (RST, GOAWAY)]


def test_drain_sends_two_goaways_and_rejects_later_streams() -> None:
    client = Client()
    first = _unary(client.send(client.request(1)))
    client.server.drain()
    goaway, ping = client.frames()
    assert (goaway.kind, goaway.payload[:4], ping.kind) == (GOAWAY, b"\x7f\xff\xff\xff", PING)
    second = _unary(client.send(client.request(3)))
    client.send(frame(PING, 1, 0, ping.payload))
    (final,) = client.frames()
    assert (final.kind, final.payload[:8]) == (GOAWAY, struct.pack(">II", 3, 0))
    assert client.send(client.request(5)) == []
    assert client.frames()[0].code == ErrorCode.REFUSED_STREAM
    assert not client.server.drained
    first.reply(b"")
    second.reply(b"")
    assert client.server.drained
    assert not client.server.closed


@pytest.mark.parametrize(
    ("header_fields", "status"),
    [(fields(method="GET"), "405"), (fields(content_type="text/html"), "415"), (fields("/x"), "200")],
)
def test_invalid_request_gets_error_without_handler(
    header_fields: list[tuple[str, str]], status: str
) -> None:
    client = Client()
    assert client.send(frame(HEADERS, 5, 1, client.block(header_fields))) == []
    assert client.response(client.frames(), 1)[0][":status"] == status


@pytest.mark.parametrize(
    ("path", "status", "text"),
    [
        ("abc", "8", 'malformed method name: "abc"'),
        ("/abc", "8", 'malformed method name: "/abc"'),
        ("/a.B/c", "12", "unknown service a.B"),
        ("/etcdserverpb.KV/c", "12", "unknown method c for service etcdserverpb.KV"),
    ],
)
def test_unknown_path_is_rejected_with_etcd_message(path: str, status: str, text: str) -> None:
    client = Client()
    client.send(client.headers(1, path=path))
    seen = client.response(client.frames(), 1)[0]
    assert (seen["grpc-status"], seen["grpc-message"]) == (status, text)


def test_unary_request_without_message_fails_only_its_stream() -> None:
    client = Client()
    assert client.send(client.headers(1, end=True) + client.headers(3) + frame(DATA, 1, 3, b"\0\0")) == []
    frames = client.frames()
    seen = [client.response([f], f.stream_id)[0] for f in frames]
    assert [(t["grpc-status"], t["grpc-message"]) for t in seen] == [("2", "EOF"), ("2", "unexpected EOF")]
    _unary(client.send(client.request(5, path=PUT)))


def test_server_sends_settings_before_any_input() -> None:
    server = ServerConnection(Http2Limits(), ROUTES, [])
    first = split_frames(server.take_output())[0]
    assert (first.kind, first.flags) == (4, 0)
