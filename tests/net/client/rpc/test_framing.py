"""``ClientFraming`` against an ``h2`` server and against malformed input."""

from __future__ import annotations

import random
from typing import Any

import h2.config
import h2.connection
import h2.events
import h2.settings
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tercet.core.wire.http2.frames import (
    FRAME,
    Flag,
    FrameType,
    Setting,
    reset_frame,
    settings_frame,
    window_frame,
)
from tercet.net.client.rpc.framing import CONNECTION_WINDOW, STREAM_WINDOW, ClientFraming, FramingError

PATH = "/etcdserverpb.KV/Put"


class Server:
    """An ``h2`` server that echoes each complete request and sends trailers."""

    def __init__(self, window: int, frame_bytes: int) -> None:
        self.h2 = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False))
        self.h2.local_settings = h2.settings.Settings(
            client=False,
            initial_values={
                h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: window,
                h2.settings.SettingCodes.MAX_FRAME_SIZE: frame_bytes,
            },
        )
        self.h2.max_inbound_frame_size = self.h2.incoming_buffer.max_frame_size = frame_bytes
        self.h2.initiate_connection()
        self.received: dict[int, bytearray] = {}
        self.headers: dict[int, list[Any]] = {}
        self.unsent: dict[int, bytes] = {}

    def receive(self, data: bytes) -> None:
        for event in self.h2.receive_data(data):
            if isinstance(event, h2.events.RequestReceived):
                self.headers[event.stream_id] = event.headers
                self.received[event.stream_id] = bytearray()
            elif isinstance(event, h2.events.DataReceived):
                self.received[event.stream_id] += event.data
                self.h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
            elif isinstance(event, h2.events.StreamEnded):
                stream_id = event.stream_id
                self.h2.send_headers(stream_id, [(":status", "200"), ("content-type", "application/grpc")])
                self.unsent[stream_id] = bytes(self.received[stream_id])
        self.pump()

    def pump(self) -> None:
        for stream_id, data in list(self.unsent.items()):
            while data:
                room = min(self.h2.local_flow_control_window(stream_id), self.h2.max_outbound_frame_size)
                if room <= 0:
                    break
                padding = 3 if room > 600 and len(data) < 300 else None
                self.h2.send_data(stream_id, data[:room], pad_length=padding)
                data = data[room:]
            self.unsent[stream_id] = data
            if not data:
                del self.unsent[stream_id]
                trailers = [("grpc-status", "0"), ("grpc-message", f"stream {stream_id}")]
                self.h2.send_headers(stream_id, trailers, end_stream=True)


class Client:
    """Sends requests through the framing and collects the responses by stream."""

    def __init__(self) -> None:
        self.framing = ClientFraming("host:1")
        self.waiting: dict[int, bytes] = {}
        self.data: dict[int, bytearray] = {}
        self.fields: dict[int, list[Any]] = {}
        self.ended: list[int] = []

    def request(self, payload: bytes) -> int:
        stream_id = self.framing.open(PATH, (("hasleader", "true"),))
        assert stream_id
        self.data[stream_id] = bytearray()
        self.fields[stream_id] = []
        self.waiting[stream_id] = payload
        self.push(stream_id)
        return stream_id

    def push(self, stream_id: int) -> None:
        payload = self.waiting[stream_id]
        taken = self.framing.send(stream_id, payload, True)
        if taken == len(payload):
            del self.waiting[stream_id]
        else:
            self.waiting[stream_id] = payload[taken:]

    def receive(self, data: bytes) -> None:
        for kind, stream_id, value in self.framing.receive(data):
            if kind == "data":
                assert isinstance(value, bytes)
                self.data[stream_id] += value
                self.framing.replenish_window(stream_id, 0)
            elif kind == "headers":
                assert isinstance(value, list)
                self.fields[stream_id] += value
            elif kind == "end":
                self.ended.append(stream_id)
            elif kind == "window":
                for waiting in [stream_id] if stream_id in self.waiting else list(self.waiting):
                    self.push(waiting)


@pytest.mark.costly
@settings(max_examples=60, deadline=None)
@given(
    sizes=st.lists(st.sampled_from([0, 1, 5, 200, 16384, 70_000, 300_000]), min_size=1, max_size=5),
    window=st.sampled_from([0, 1000, 65535, 1 << 20]),
    frame_bytes=st.sampled_from([16384, 1 << 17]),
    cut=st.sampled_from([1 << 20, 5000, 777]),
)
def test_requests_are_echoed_completely_for_any_window_size(
    sizes: list[int], window: int, frame_bytes: int, cut: int
) -> None:
    server, client = Server(window, frame_bytes), Client()
    client.receive(server.h2.data_to_send())
    payloads = {client.request(bytes([number]) * size): size for number, size in enumerate(sizes)}
    for turn in range(2000):
        outgoing = client.framing.take_output()
        for start in range(0, len(outgoing), cut):
            server.receive(outgoing[start : start + cut])
        if window == 0 and turn == 0:  # the server opens its windows later
            server.h2.update_settings({h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: 100_000})
        server.pump()
        incoming = server.h2.data_to_send()
        for start in range(0, len(incoming), cut):
            client.receive(incoming[start : start + cut])
        if not outgoing and not incoming:
            break
    assert sorted(client.ended) == sorted(payloads)
    for stream_id, size in payloads.items():
        assert len(client.data[stream_id]) == size
        assert client.fields[stream_id][-1] == (b"grpc-message", b"stream %d" % stream_id)
        assert (b":path", PATH.encode()) in server.headers[stream_id]
        assert (b"hasleader", b"true") in server.headers[stream_id]


def valid_session() -> bytes:
    """Return a valid server session to mutate."""
    server, client = Server(65535, 16384), Client()
    for size in (5, 300):
        client.request(bytes(size))
    server.receive(client.framing.take_output())
    server.h2.ping(b"12345678")
    return server.h2.data_to_send()


def test_mutated_sessions_raise_only_framing_error() -> None:
    valid, rng = valid_session(), random.Random(5)
    broken = 0
    for _ in range(3000):
        data = bytearray(valid)
        for _ in range(rng.randint(1, 5)):
            spot = rng.randrange(len(data))
            if rng.random() < 0.5:
                data[spot] = rng.randrange(256)
            else:
                del data[spot : spot + rng.randint(1, 9)]
        client = Client()
        for size in (5, 300):
            client.request(bytes(size))
        try:
            client.receive(bytes(data))
        except FramingError:
            broken += 1
    assert broken > 300


def frame(kind: int, flags: int, stream_id: int, payload: bytes) -> bytes:
    return FRAME.pack(len(payload) >> 8, len(payload) & 255, kind, flags, stream_id) + payload


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (frame(0, 0, 1, bytes(16385)), "exceeds the limit of 16384"),
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", "responded with HTTP/1"),
        (frame(1, 0, 1, b"") + frame(0, 0, 1, b""), "interrupted"),
        (frame(9, 4, 1, b""), "without a preceding HEADERS"),
        (frame(1, 0, 1, bytes(16000)) + frame(9, 0, 1, bytes(16000)) * 4, "too long"),
        (frame(1, 4, 1, b"\xff\xff\xff"), "truncated field"),
        (frame(6, 0, 0, b"short"), "must be 8 bytes"),
        (frame(3, 0, 1, b""), "must be 4 bytes"),
        (frame(7, 0, 0, b""), "at least 8 bytes"),
        (frame(5, 0, 1, b""), "PUSH_PROMISE"),
        (frame(4, 0, 0, b"12345"), "multiple of 6 bytes"),
        (settings_frame(((4, 1 << 31),)), "initial window"),
        (settings_frame(((5, 1),)), "frame size"),
        (window_frame(0, 0), "nonzero increment"),
        (frame(0, 8, 1, b"\xff12"), "padding exceeds"),
        (
            frame(0, 0, 1, bytes(16384)) * (CONNECTION_WINDOW // 16384 + 1),
            "exceeded the connection's flow-control window",
        ),
    ],
)
def test_each_protocol_violation_has_its_own_error(data: bytes, reason: str) -> None:
    client = Client()
    client.request(b"x")
    with pytest.raises(FramingError, match=reason):
        client.framing.receive(data)


def test_stream_window_is_replenished_before_it_is_exhausted() -> None:
    client = Client()
    stream_id = client.request(b"x")
    client.framing.take_output()
    sent = replenished = 0
    for _ in range(3 * STREAM_WINDOW // 16384):
        client.receive(frame(0, 0, stream_id, bytes(16384)))
        sent += 16384
        output = client.framing.take_output()
        if output:
            assert output == window_frame(stream_id, int.from_bytes(output[9:13], "big"))
            replenished += int.from_bytes(output[9:13], "big")
        assert sent - replenished < STREAM_WINDOW // 2


def test_reset_and_goaway_are_reported_and_late_frames_ignored() -> None:
    client = Client()
    first, second = client.request(b"x"), client.request(b"y")
    events = client.framing.receive(reset_frame(first, 7) + frame(0, 0, first, b"late"))
    assert events == [("reset", first, 7)]
    goaway = frame(7, 0, 0, second.to_bytes(4, "big") + bytes(4))
    assert client.framing.receive(goaway) == [("goaway", second, None)]


def test_open_respects_max_concurrent_streams() -> None:
    client = Client()
    client.receive(settings_frame(((3, 2),)))
    assert [client.framing.open(PATH, ()) for _ in range(3)] == [1, 3, 0]
    client.framing.reset(1, 8)
    assert client.framing.open(PATH, ()) == 5


def test_server_whose_settings_name_no_limit_allows_any_number_of_streams() -> None:
    framing = ClientFraming("etcd")
    framing.receive(settings_frame(()))
    assert all(framing.open(PATH, ()) for _ in range(200))


def test_stream_can_end_after_the_settings_have_made_its_window_negative() -> None:
    framing = ClientFraming("member")
    stream = framing.open("/service/Method", ())
    framing.send(stream, bytes(100), end=False)
    framing.receive(settings_frame(((Setting.INITIAL_WINDOW_SIZE, 10),)))
    framing.take_output()
    assert framing.send(stream, b"", end=True) == 0
    assert framing.take_output() == FRAME.pack(0, 0, FrameType.DATA, Flag.END_STREAM, stream)
