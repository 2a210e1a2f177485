"""With more clients than file descriptors, a member keeps working and closes the excess connections."""

from __future__ import annotations

import base64
import http.client
import json
import resource
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tercet.core.wal import SEGMENT_BYTES

from tests.support.e2e.processes import HOST, TIMEOUT, Cluster, Member, wait_until

OPEN_FILES = 192
IDLE = 200  # idle connections per member
LIMITED = ["sh", "-c", f'ulimit -n {OPEN_FILES}; exec "$@"', "sh"]


@pytest.fixture(autouse=True)
def _room_for_us() -> Iterator[None]:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def open_idle_connections(port: int, stack: ExitStack) -> int:
    """Open idle connections to a port, and return how many the server closed."""
    idle = [stack.enter_context(socket.create_connection((HOST, port), TIMEOUT)) for _ in range(IDLE)]
    rejected = 0
    for connection in idle:
        connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0")
        try:
            rejected += connection.recv(100) == b""
        except ConnectionResetError:
            rejected += 1
    return rejected


class Writer:
    """A client that connects before the idle connections are opened."""

    def __init__(self, member: Member, stack: ExitStack) -> None:
        self._connection = http.client.HTTPConnection(HOST, member.client_port, timeout=TIMEOUT)
        stack.callback(self._connection.close)
        self.put(b"here")

    def put(self, value: bytes) -> None:
        body = {"key": "a2V5", "value": base64.b64encode(value).decode()}
        self._connection.request("POST", "/v3/kv/put", json.dumps(body))
        response = self._connection.getresponse()
        assert response.status == 200, response.read()
        response.read()


@pytest.mark.costly
def test_idle_clients_leave_descriptors_for_the_wal_and_peers(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 2, flags=["--unsafe-no-fsync"])
    for member in cluster.members:
        member.program = [*LIMITED, *member.program]
    with cluster, ExitStack() as stack:
        writers = [Writer(member, stack) for member in cluster.members]
        for member in cluster.members:
            assert open_idle_connections(member.client_port, stack) > IDLE - OPEN_FILES
        value = bytes(1_500_000)
        for _ in range(SEGMENT_BYTES // len(value) + 1):  # force a new WAL segment on each member
            writers[0].put(value)
        for number, member in enumerate(cluster.members):
            assert member.stop() == 0, member.log
            member.start()
            # needs the other, saturated member for quorum
            wait_until(f"{member.name} is back", member.healthy)
            writers[number] = Writer(member, stack)
            assert open_idle_connections(member.client_port, stack)
            for writer in writers:
                writer.put(b"on")
        cluster.members[0].stop()  # which writes the queued log records
        # Each of the two processes logs one line in 30 s, for hundreds of rejections.
        assert 2 <= cluster.members[0].log.count('"msg":"too many client') < 20


@pytest.mark.costly
def test_member_raises_its_soft_file_limit(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    member = cluster.members[0]
    member.program = ["sh", "-c", 'ulimit -S -n 64; exec "$@"', "sh", *member.program]
    with cluster, ExitStack() as stack:
        assert open_idle_connections(member.client_port, stack) == 0
