"""``TlsConnection`` on a transport in memory, which takes as many bytes as the test allows.

``tests/contract/test_tls.py`` runs it on real and simulated sockets.
"""

from __future__ import annotations

import random
import ssl
from collections.abc import Awaitable, Callable
from functools import partial, wraps
from itertools import count
from pathlib import Path

import pytest
import trio
import trio.testing

from tercet.net.common.work_budget import WorkBudget
from tercet.net.real.client_world import client_world
from tercet.net.tls import connection
from tercet.net.tls.connection import CHUNK_BYTES, RECORD_BYTES, TlsConnection
from tercet.net.tls.context import ClientCredentials, ServerCredentials
from tercet.net.tls.settings import ClientTls, TlsSettings
from tercet.net.tls.verify import CertificateRejected
from tercet.net.world import ReceiveLoop

from tests.support.net.tls.certificates import Authority

UNLIMITED = 1 << 40


def in_simulated_time(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Run a test with a clock that advances only while all tasks wait. If it hangs, it fails at once."""

    @wraps(test)
    def run(**arguments: object) -> None:
        async def main() -> None:
            with trio.fail_after(60):
                await test(**arguments)

        trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))

    return run


class Wire(ReceiveLoop):
    """One end of a transport. It sends ``room`` more bytes, and then waits."""

    remote = "remote:1"

    def __init__(self) -> None:
        self.other = self
        self.room = UNLIMITED
        self.unread = bytearray()
        self.has_ended = False  # its sending direction
        self.is_closed = False
        self.is_urgent = False
        self._is_sending = False

    def try_send(self, data: bytes) -> int:
        assert not self._is_sending, "the bytes would be inside a record"
        return self._take(data)

    def _take(self, data: bytes) -> int:
        if self.has_ended:
            raise BrokenPipeError
        taken = data[: self.room]
        self.room -= len(taken)
        self.other.unread += taken
        return len(taken)

    async def send_all(self, data: bytes) -> None:
        self._is_sending = True
        try:
            while data := data[self._take(data) :]:  # noqa: ASYNC110
                await trio.sleep(1)
        finally:
            self._is_sending = False

    async def receive(self, max_bytes: int) -> bytes:
        await trio.lowlevel.checkpoint()
        while not self.unread and not self.other.has_ended:  # noqa: ASYNC110
            await trio.sleep(1)
        data = bytes(self.unread[:max_bytes])
        del self.unread[:max_bytes]
        return data

    async def receive_each(self, on_data: Callable[[bytes], bool], *, urgent: bool = False) -> None:
        self.is_urgent = urgent
        await super().receive_each(on_data)

    def close_sending(self) -> None:
        self.has_ended = True

    def close(self) -> None:
        self.has_ended = True
        self.is_closed = True


class Link:
    """A client and a server, with the client's end of the transport."""

    def __init__(self, directory: Path, max_version: str = "", **client_options: object) -> None:
        ca = Authority(directory)
        pair = ca.sign("server", hosts=["localhost"])
        world = client_world("test")
        settings = TlsSettings(pair.cert_file, pair.key_file, max_version=max_version)
        self.wire = Wire()
        self.wire.other = Wire()
        self.wire.other.other = self.wire
        context = ClientCredentials(world, ClientTls(ca.file)).context()
        context.post_handshake_auth = True
        self.client = TlsConnection(self.wire, context, server_name="localhost", **client_options)
        self.server_context = ServerCredentials(world, settings).context()
        self.server = TlsConnection(self.wire.other, self.server_context, server_side=True)

    async def connect(self) -> Link:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.client.handshake)
            nursery.start_soon(self.server.handshake)
        return self


@pytest.fixture
def link(tmp_path: Path) -> Link:
    link = Link(tmp_path)
    in_simulated_time(link.connect)()
    return link


# The handshake.


@in_simulated_time
async def test_handshake_is_charged_to_the_budget_and_names_the_other_side(tmp_path: Path) -> None:
    link = Link(tmp_path)
    assert (link.client.version, link.client.client_common_name, link.client.remote) == ("", "", "remote:1")
    budget = WorkBudget(partial(next, count(0.0, 1e-6)))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(link.client.handshake)
        await link.server.handshake(budget=budget)
    assert budget.used > 0
    assert (link.client.client_common_name, len(link.client.raw_certificates())) == ("server", 1)
    assert (link.server.client_common_name, link.server.raw_certificates()) == ("", [])


@pytest.mark.parametrize(
    ("version", "error"), [("TLS1.3", "BAD_CERTIFICATE"), ("TLS1.2", "without close_notify")]
)
@in_simulated_time
async def test_server_learns_that_the_client_has_rejected_it(
    tmp_path: Path, version: str, error: str
) -> None:
    def reject(tls: TlsConnection) -> None:
        raise CertificateRejected

    async def run_client() -> None:
        with pytest.raises(CertificateRejected):
            await link.client.handshake(reject)
        link.client.close()

    link = Link(tmp_path, version)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(run_client)
        with pytest.raises(OSError, match=error):
            await link.server.handshake()
            await link.server.receive(1)


# Sending.


@pytest.mark.parametrize("seed", range(4))
@in_simulated_time
async def test_bytes_that_count_as_sent_arrive_once_and_in_order(link: Link, seed: int) -> None:
    rng = random.Random(seed)
    sizes = (1, 2, 100, RECORD_BYTES, CHUNK_BYTES - 1, CHUNK_BYTES + 1, 3 * CHUNK_BYTES)
    stream = rng.randbytes(1000) * 12_000
    sent = 0
    for _ in range(60):
        data = stream[sent : sent + rng.choice(sizes)]
        if rng.random() < 0.2:
            link.wire.room = UNLIMITED
            with trio.testing.assert_checkpoints():
                await link.client.send_all(data)
            taken = len(data)
        else:
            link.wire.room = room = rng.choice((0, *sizes, UNLIMITED))
            taken = link.client.try_send(data)
            assert taken == len(data) or (room < UNLIMITED and link.wire.room == 0)
        # They arrive without a further call of the sender.
        end = sent + taken
        while sent < end:
            limit = min(end - sent, rng.choice(sizes))
            with trio.testing.assert_checkpoints():
                part = await link.server.receive(limit)
            assert 0 < len(part) <= limit and part == stream[sent : sent + len(part)]
            sent += len(part)


@in_simulated_time
async def test_blocked_send_excludes_other_sends_and_is_not_followed_by_close_notify(link: Link) -> None:
    link.wire.room = 10
    async with trio.open_nursery() as nursery:
        nursery.start_soon(link.client.send_all, bytes(100))
        await trio.testing.wait_all_tasks_blocked()
        with pytest.raises(trio.BusyResourceError):
            link.client.try_send(b"x")
        with pytest.raises(trio.BusyResourceError):
            await link.client.send_all(b"x")
        link.client.close()
        nursery.cancel_scope.cancel()
    assert link.wire.is_closed
    with pytest.raises(ConnectionResetError):
        await link.server.receive(100)


@in_simulated_time
async def test_replies_of_the_protocol_wait_for_a_send_and_are_limited(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Python cannot request a key update, but a request for a certificate needs a reply too."""

    async def request_reply() -> Link:
        link = Link(tmp_path)
        link.server_context.verify_mode = ssl.CERT_OPTIONAL
        link.server_context.post_handshake_auth = True
        link.server = TlsConnection(link.wire.other, link.server_context, server_side=True)
        await link.connect()
        link.server._tls.verify_client_post_handshake()
        link.server._tls.do_handshake()
        await link.server.send_all(b"")
        return link

    async def read(link: Link) -> None:
        with trio.move_on_after(2):
            await link.client.receive(1)

    monkeypatch.setattr(connection, "REPLY_BYTES_MAX", 0)
    link = await request_reply()
    await read(link)
    assert link.wire.other.unread

    link = await request_reply()
    link.wire.room = 0
    with pytest.raises(ConnectionResetError, match="does not read"):
        await read(link)

    link = await request_reply()
    link.wire.room = 1
    async with trio.open_nursery() as nursery:
        nursery.start_soon(link.client.send_all, b"data")
        await trio.testing.wait_all_tasks_blocked()
        await read(link)
        link.wire.room = UNLIMITED
    assert await link.server.receive(10) == b"data"


# Receiving.


@in_simulated_time
async def test_receive_returns_all_complete_records_and_loses_none_to_a_cancellation(link: Link) -> None:
    for data in (b"ab", b"cd", b"ef"):
        await link.client.send_all(data)
    link.wire.room = 10
    assert link.client.try_send(b"incomplete") == 0
    assert await link.server.receive(1) == b"a"
    with trio.CancelScope() as scope:
        scope.cancel()
        await link.server.receive(100)
    assert scope.cancelled_caught
    assert await link.server.receive(2) == b"bc"
    assert await link.server.receive(100) == b"def"


@pytest.mark.parametrize("uses_callback", [False, True])
@pytest.mark.parametrize("ending", ["close", "close_sending", "both", "truncation", "damage"])
@in_simulated_time
async def test_data_arrives_before_the_end_and_only_close_notify_is_a_clean_end(
    tmp_path: Path, ending: str, uses_callback: bool
) -> None:
    link = await Link(tmp_path, explain=lambda problem: OSError(f"explained {problem}")).connect()
    await link.server.send_all(b"data")
    if ending in ("close_sending", "both"):
        link.server.close_sending()
        assert link.wire.other.has_ended and not link.wire.other.is_closed
    if ending in ("close", "both"):
        link.server.close()
    if ending == "truncation":
        link.wire.other.close()
    if ending == "damage":
        link.wire.unread[-1] ^= 1
    parts: list[bytes | str] = []
    try:
        if uses_callback:
            await link.client.receive_each(lambda data: not parts.append(data))
        while b"" not in parts:
            parts.append(await link.client.receive(100))
    except (trio.BrokenResourceError, OSError) as problem:
        assert isinstance(problem, OSError) != uses_callback
        parts.append("explained" if "explained" in str(problem) else "reset")
    expected = {"truncation": [b"data", "reset"], "damage": ["explained"]}
    assert parts == expected.get(ending, [b"data", b""])


@in_simulated_time
async def test_half_close_loses_neither_buffered_nor_later_data(link: Link) -> None:
    for data in (b"ab", b"cd"):
        await link.server.send_all(data)
    assert await link.client.receive(1) == b"a"
    link.client.close_sending()
    link.client.close_sending()
    assert await link.server.receive(10) == b""
    await link.server.send_all(b"later")
    link.server.close_sending()
    assert [await link.client.receive(size) for size in (2, 9, 9, 9, 9)] == [b"bc", b"d", b"later", b"", b""]


@in_simulated_time
async def test_callback_gets_buffered_data_first_and_stops_when_it_returns_false(link: Link) -> None:
    parts: list[bytes] = []
    await link.client.send_all(b"abc")
    assert await link.server.receive(1) == b"a"
    with trio.testing.assert_checkpoints():
        await link.server.receive_each(lambda data: bool(parts.append(data)))
    for data, options in ((b"d", {}), (b"e", {"urgent": True})):
        await link.client.send_all(data)
        await link.server.receive_each(lambda data: bool(parts.append(data)), **options)
        assert link.wire.other.is_urgent == bool(options)
    assert parts == [b"bc", b"d", b"e"]


@in_simulated_time
async def test_closed_connection_rejects_every_call(link: Link) -> None:
    await link.server.send_all(b"data")
    with pytest.raises(trio.ClosedResourceError):
        await link.client.receive_each(lambda data: not link.client.close())
    link.client.close()
    for call in (link.client.close_sending, partial(link.client.try_send, b"x")):
        with pytest.raises(trio.ClosedResourceError):
            call()
    for wait in (partial(link.client.receive, 1), partial(link.client.send_all, b"x")):
        with pytest.raises(trio.ClosedResourceError):
            await wait()
