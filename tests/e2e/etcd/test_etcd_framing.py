"""The HTTP chunks and WebSocket frames of streams. Each test runs against Tercet and against etcd."""

from __future__ import annotations

import json
import socket
import urllib.error
import urllib.request
from base64 import b64decode, b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO

import pytest

from tests.support.e2e.etcd_servers import cluster_of, etcd_case
from tests.support.e2e.processes import HOST, Member

pytestmark = pytest.mark.costly

#: Below and above the buffer of Go's HTTP server, and above one step of Tercet's conversion to JSON.
VALUE_SIZES = (1, 20_000, 300_000)
UPGRADE = (
    "Upgrade: websocket\r\nConnection: Upgrade\r\n"
    "Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n"
)


@pytest.fixture(scope="module", params=["tercet", etcd_case("etcd37")])
def member(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Member]:
    with cluster_of(request.param, tmp_path_factory.mktemp("framing")) as cluster:
        yield cluster.members[0]


def encoded(text: str) -> str:
    return b64encode(text.encode()).decode()


@contextmanager
def connect(member: Member, request_line: str, body: str = "", headers: str = "") -> Iterator[Any]:
    """Send a request, and yield the connection as a file that is positioned after the response's head."""
    head = f"{request_line} HTTP/1.1\r\nHost: {HOST}\r\nContent-Length: {len(body)}\r\n{headers}\r\n"
    with socket.create_connection((HOST, member.client_port), timeout=30) as connection:
        connection.sendall((head + body).encode())
        with connection.makefile("rwb") as stream:
            while stream.readline().strip():
                pass
            yield stream


def documents(stream: BinaryIO) -> Iterator[Any]:
    """Parse each chunk as one JSON document. etcd sends the newline after a long one as a further chunk."""
    while size := int(stream.readline(), 16):
        chunk = stream.read(size)
        stream.readline()
        if chunk != b"\n":
            yield json.loads(chunk)


def read_text_frame(stream: BinaryIO) -> Any:
    first_byte, size = stream.read(2)
    assert first_byte == 0x81, "not a whole text message"
    if size >= 126:
        size = int.from_bytes(stream.read(2 if size == 126 else 8), "big")
    payload = stream.read(size)
    assert payload.endswith(b"}")
    return json.loads(payload)


def test_each_watch_response_is_one_chunk(member: Member) -> None:
    request = {"create_request": {"key": encoded("chunks")}}
    with connect(member, "POST /v3/watch", json.dumps(request)) as stream:
        responses = documents(stream)
        assert next(responses)["result"]["created"]
        for size in VALUE_SIZES:
            member.http("/v3/kv/put", {"key": encoded("chunks"), "value": encoded("x" * size)})
            [event] = next(responses)["result"]["events"]
            assert len(b64decode(event["kv"]["value"])) == size


def test_each_websocket_message_is_one_frame(member: Member) -> None:
    request = json.dumps({"create_request": {"key": encoded("frames")}}).encode()
    with connect(member, "GET /v3/watch", headers=UPGRADE) as stream:
        stream.write(bytes((0x81, 0x80 | len(request), 0, 0, 0, 0)) + request)
        stream.flush()
        assert read_text_frame(stream)["result"]["created"]
        for size in VALUE_SIZES:
            member.http("/v3/kv/put", {"key": encoded("frames"), "value": encoded("x" * size)})
            [event] = read_text_frame(stream)["result"]["events"]
            assert len(b64decode(event["kv"]["value"])) == size


def test_renewals_that_arrive_together_get_a_chunk_each(member: Member) -> None:
    lease = member.http("/v3/lease/grant", {"TTL": 600})["ID"]
    with connect(member, "POST /v3/lease/keepalive", json.dumps({"ID": lease}) * 3) as stream:
        assert [response["result"]["TTL"] for response in documents(stream)] == ["600"] * 3


def test_each_observed_leader_is_one_chunk(member: Member) -> None:
    lease = member.http("/v3/lease/grant", {"TTL": 600})["ID"]
    name = encoded("election")
    leader = member.http("/v3/election/campaign", {"name": name, "lease": lease})["leader"]
    with connect(member, "POST /v3/election/observe", json.dumps({"name": name})) as stream:
        responses = documents(stream)
        next(responses)
        for size in VALUE_SIZES:
            member.http("/v3/election/proclaim", {"leader": leader, "value": encoded("x" * size)})
            assert len(b64decode(next(responses)["result"]["kv"]["value"])) == size


def test_each_part_of_a_snapshot_is_one_chunk(member: Member) -> None:
    member.http("/v3/kv/put", {"key": encoded("snapshot"), "value": encoded("x" * 300_000)})
    with connect(member, "POST /v3/maintenance/snapshot", "{}") as stream:
        sizes = [len(b64decode(response["result"]["blob"])) for response in documents(stream)]
    assert (max(sizes), sizes[-1]) == (32 << 10, 32)


def test_range_stream_has_no_route(member: Member) -> None:
    with pytest.raises(urllib.error.HTTPError, match="404") as raised:
        urllib.request.urlopen(f"http://{member.endpoint}/v3/kv/rangestream", b"{}", timeout=30)
    raised.value.close()


@pytest.mark.parametrize("server", ["tercet", etcd_case("etcd34")])
def test_each_event_of_a_v2_stream_is_one_chunk(server: str, tmp_path: Path) -> None:
    cluster = cluster_of(server, tmp_path)
    member = cluster.members[0]
    member.arguments.append("--enable-v2")
    with cluster, connect(member, "GET /v2/keys/k?wait=true&stream=true") as stream:
        for size in VALUE_SIZES:
            url = f"http://{member.endpoint}/v2/keys/k"
            put = urllib.request.Request(url, b"value=" + b"x" * size, method="PUT")
            urllib.request.urlopen(put, timeout=30).close()
        events = documents(stream)
        assert [len(next(events)["node"]["value"]) for _ in VALUE_SIZES] == list(VALUE_SIZES)
