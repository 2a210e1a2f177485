"""Tests for snapshot transfer: resumption, corruption, rejection and memory bounds."""

from __future__ import annotations

import errno
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, closing
from functools import partial
from itertools import count
from typing import Any

import pytest
import trio

from tercet.core.errors import Corruption
from tercet.core.raft.types import SnapshotMeta, SnapshotRequest, SnapshotSent
from tercet.core.wire.peer import (
    FRAME_BYTES_MAX,
    FrameDecoder,
    PeerProtocolError,
    SnapshotAck,
    SnapshotChunk,
    SnapshotEnd,
    SnapshotOffer,
    SnapshotResult,
    encode,
    rows_checksum,
)
from tercet.net.connections.channel import read_frames
from tercet.net.peers.snapshot_receive import SnapshotReceiver
from tercet.net.peers.snapshot_send import CHUNK_BYTES, WINDOW_CHUNKS, SnapshotSender
from tercet.net.world import Backend, Connection
from tercet.sim.engine.engine import SECOND
from tercet.sim.world.world import SimWorld

from tests.support.plugins.tiers import nightly_except

META = SnapshotMeta(9, 5, (1, 2))
REQUEST = SnapshotRequest(sender=1, to=2, term=5, meta=META)


class View:
    """A view with ``count`` rows of 64 KiB that counts the rows read."""

    def __init__(self, count: int) -> None:
        self.count = count
        self.read = 0
        self.closed = False

    def rows(self) -> Iterator[tuple[str, bytes, bytes]]:
        return ((bucket, key, value) for bucket in ("key", "meta") for key, value in self.scan(bucket))

    def scan(self, bucket: str, *_: Any) -> Iterator[tuple[bytes, bytes]]:
        for number in range(self.count if bucket == "key" else 1):
            self.read += 1
            yield b"%06d" % number, bytes([number % 251]) * 65_536

    def close(self) -> None:
        self.closed = True


class TransferHarness:
    """A sender on host a and a receiver on host b of a simulated world."""

    def __init__(self, sim: SimWorld, nursery: trio.Nursery) -> None:
        self.sim = sim
        self.here, self.there = sim.world_for("a"), sim.world_for("b")
        self.views: list[View] = []
        self.reports: list[SnapshotSent] = []
        self.delivered: list[SnapshotRequest] = []
        self.discarded = 0
        self.connections: list[Connection] = []
        self.dialed = 0
        self.made = 0
        self.rows = 40
        self.port = 2380  # the port that the sender dials
        #: Hooks awaited before each dial (with the member ID) and before each commit on the receiver.
        self.before_dial: Callable[[int], Awaitable[None]] | None = None
        self.before_commit: Callable[[], Awaitable[None]] | None = None
        self.sender = SnapshotSender(self.here, self, self._open, self.reports.append, peer_timeout=1)
        self.start_receiver()
        self.nursery = nursery
        nursery.start_soon(self.sender.run)
        nursery.start_soon(self._listen)

    def start_receiver(self) -> None:
        """Start a new receiver, losing any partial snapshot."""
        self.receiver = SnapshotReceiver(
            self.there,
            2,
            self._create,
            self._discard,
            self.delivered.append,
            self._require_space,
            peer_timeout=1,
        )

    async def _require_space(self, size: int) -> None:
        """Accept any size."""

    def _open(self, _: int) -> Any:
        self.views.append(View(self.rows))
        return META, self.views[-1]

    async def _create(self) -> Backend:
        self.made += 1
        backend = self.there.disk.open_backend(f"/received-{self.made}")
        commit = backend.commit

        async def commit_then(changes: Any) -> None:
            if self.before_commit is not None:
                await self.before_commit()
            await commit(changes)

        backend.commit = commit_then  # type: ignore[method-assign]
        return backend

    def _discard(self, backend: Backend) -> None:
        self.discarded += 1
        backend.close()

    async def _listen(self) -> None:
        listener = await self.there.net.listen("0.0.0.0", 2380)
        while True:
            self.nursery.start_soon(self._serve, await listener.accept())

    async def _serve(self, connection: Connection) -> None:
        try:
            await self.receiver.serve(1, connection, FrameDecoder(FRAME_BYTES_MAX))
        except (PeerProtocolError, OSError, trio.ClosedResourceError):
            pass
        finally:
            connection.close()

    @asynccontextmanager
    async def open_for_snapshot(self, member_id: int) -> AsyncIterator[tuple[Connection, FrameDecoder]]:
        self.dialed += 1
        if self.before_dial is not None:
            await self.before_dial(member_id)
        connection = await self.here.net.connect("b", self.port)
        self.connections.append(connection)
        with closing(connection):
            yield connection, FrameDecoder(FRAME_BYTES_MAX)

    async def until(self, condition: Callable[[], bool]) -> None:
        for _ in range(20_000):
            if condition():
                return
            await self.sim.sleep(0.01)
        raise AssertionError("timed out waiting for the condition")

    async def stall_receiver(self) -> None:
        """Redirect the sender to a receiver that acknowledges the offer and then stops reading."""
        self.port = 2381
        listener = await self.there.net.listen("0.0.0.0", self.port)
        stalled = []  # keeps the connections open
        while True:
            connection = await listener.accept()
            await read_frames(connection, FrameDecoder(FRAME_BYTES_MAX))
            await connection.send_all(encode(SnapshotAck(0, 0)))
            stalled.append(connection)

    def received(self) -> dict[bytes, bytes]:
        return dict(self.receiver.take(META).scan("key"))


def run_transfer(test: Callable[[TransferHarness], Awaitable[None]], seed: int = 1) -> None:
    sim = SimWorld(seed, ("a", "b"))

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            transfer = TransferHarness(sim, nursery)
            await sim.sleep(0.01)
            await test(transfer)
            nursery.cancel_scope.cancel()

    sim.run(main)


def test_snapshot_arrives_complete_and_is_delivered_once() -> None:
    async def test(transfer: TransferHarness) -> None:
        transfer.sender.send(REQUEST)
        transfer.sender.send(REQUEST)  # already in progress
        await transfer.until(lambda: bool(transfer.reports))
        assert transfer.reports == [SnapshotSent(2, True, META.index)] and transfer.delivered == [REQUEST]
        assert transfer.received() == dict(View(transfer.rows).scan("key"))
        assert [view.closed for view in transfer.views] == [True]
        transfer.receiver.forget()
        assert transfer.discarded == 1

    run_transfer(test)


@pytest.mark.costly
@pytest.mark.parametrize("seed", nightly_except(range(1, 6), [1, 2]))
def test_transfer_resumes_after_disconnects_without_rereading_rows(seed: int) -> None:
    async def test(transfer: TransferHarness) -> None:
        transfer.rows = 300
        for link in transfer.sim.network.links(["a"], ["b"]):
            link.bytes_per_second = 20_000_000
        transfer.sender.send(REQUEST)
        for _ in range(4):
            await transfer.sim.sleep(0.15)
            transfer.connections[-1].close()
        await transfer.until(lambda: bool(transfer.reports))
        assert transfer.reports == [SnapshotSent(2, True, META.index)] and len(transfer.connections) > 2
        assert transfer.received() == dict(View(300).scan("key"))
        assert transfer.views[0].read == 301, "no row is read twice"
        assert transfer.made == 1

    run_transfer(test, seed)


def test_stalled_receiver_limits_the_sender_to_its_window() -> None:
    async def test(transfer: TransferHarness) -> None:
        transfer.rows = 1000
        transfer.nursery.start_soon(transfer.stall_receiver)
        await transfer.sim.sleep(0.1)
        transfer.sender.send(REQUEST)
        await transfer.sim.sleep(5)
        assert 0 < transfer.views[0].read <= (WINDOW_CHUNKS + 2) * (CHUNK_BYTES // 65_536)

    run_transfer(test)


def test_unreachable_receiver_fails_the_transfer_and_closes_the_view() -> None:
    async def test(transfer: TransferHarness) -> None:
        async def fail(_: int) -> None:
            raise ConnectionRefusedError

        transfer.before_dial = fail
        transfer.sender.send(REQUEST)
        await transfer.until(lambda: bool(transfer.reports))
        assert transfer.reports == [SnapshotSent(2, False)] and transfer.views[0].closed
        transfer.sender.send(REQUEST)
        await transfer.until(lambda: len(transfer.reports) == 2)

    run_transfer(test)


@pytest.mark.parametrize("way", ["there", "back", "both", "restarted"])
@pytest.mark.parametrize("read", [1, 20, 41])
def test_transfer_reconnects_within_seconds_after_a_partition(way: str, read: int) -> None:
    """Neither side is notified of the partition. After 41 rows, the sender only awaits the result."""

    async def test(transfer: TransferHarness) -> None:
        network = transfer.sim.network
        there, back = network.links(["a"], ["b"]), network.links(["b"], ["a"])
        for link in there + back:
            link.latency = SECOND // 5
        links = {"there": there, "back": back}.get(way, there + back)
        transfer.sender.send(REQUEST)
        await transfer.until(lambda: bool(transfer.views) and transfer.views[0].read >= read)
        for link in links:
            link.cut += 1
        if way == "restarted":
            transfer.start_receiver()
        began = transfer.here.clock.monotonic()
        await transfer.until(lambda: transfer.dialed > 1)
        assert transfer.here.clock.monotonic() - began < 12
        for link in links:
            link.cut -= 1
        await transfer.until(lambda: bool(transfer.reports))
        assert transfer.reports == [SnapshotSent(2, True, META.index)]
        assert transfer.received() == dict(View(transfer.rows).scan("key"))

    run_transfer(test)


def test_unreachable_members_do_not_block_other_transfers() -> None:
    async def test(transfer: TransferHarness) -> None:
        async def reach(member_id: int) -> None:
            if member_id != 2:
                await transfer.sim.sleep(5)
                raise ConnectionAbortedError("timed out")

        transfer.before_dial = reach
        for member_id in (3, 4, 5, 2):
            transfer.sender.send(SnapshotRequest(sender=1, to=member_id, term=5, meta=META))
        await transfer.until(lambda: bool(transfer.reports))
        assert transfer.reports == [SnapshotSent(2, True, META.index)], (
            "the other transfers must still be retrying"
        )
        await transfer.until(lambda: len(transfer.reports) == 4)

    run_transfer(test)


def test_sender_waits_for_a_receiver_with_a_slow_disk() -> None:
    async def test(transfer: TransferHarness) -> None:
        transfer.before_commit = partial(transfer.sim.sleep, 20)
        transfer.sender.send(REQUEST)
        await transfer.until(lambda: bool(transfer.reports))
        assert transfer.reports == [SnapshotSent(2, True, META.index)] and transfer.dialed == 1

    run_transfer(test)


def test_rows_are_resent_after_a_disk_error_on_the_receiver() -> None:
    async def test(transfer: TransferHarness) -> None:
        writes = count(1)

        async def fail_second_write() -> None:
            if next(writes) == 2:
                raise OSError(errno.ENOSPC, "no space left")

        transfer.before_commit = fail_second_write
        transfer.rows = 200
        transfer.sender.send(REQUEST)
        await transfer.until(lambda: bool(transfer.reports))
        assert transfer.reports == [SnapshotSent(2, True, META.index)]
        assert transfer.received() == dict(View(transfer.rows).scan("key"))

    run_transfer(test)


def test_transfer_fails_after_repeated_disk_errors_on_the_receiver() -> None:
    async def test(transfer: TransferHarness) -> None:
        writes: Counter[int] = Counter()  # by attempt

        async def fail() -> None:
            writes[transfer.made] += 1
            if writes[transfer.made] > 1 + transfer.made % 2:
                raise OSError(errno.ENOSPC, "no space left")

        transfer.before_commit = fail
        transfer.rows = 400
        transfer.sender.send(REQUEST)
        await transfer.until(lambda: bool(transfer.reports))
        assert transfer.reports == [SnapshotSent(2, False)] and transfer.delivered == []

    run_transfer(test)


def test_read_error_fails_the_transfer_instead_of_truncating_it() -> None:
    async def test(transfer: TransferHarness) -> None:
        class Failing(View):
            def scan(self, bucket: str, *more: Any) -> Iterator[tuple[bytes, bytes]]:
                for row in super().scan(bucket, *more):
                    if self.read > 20:
                        raise OSError(errno.EIO, "cannot read")
                    yield row

        def open_view(_: int) -> Any:
            transfer.views.append(Failing(transfer.rows))
            return META, transfer.views[-1]

        transfer.sender._open_view = open_view
        transfer.sender.send(REQUEST)
        await transfer.until(lambda: bool(transfer.reports))
        assert transfer.reports == [SnapshotSent(2, False)] and transfer.delivered == []
        assert transfer.views[0].closed

    run_transfer(test)


def test_reconnect_during_a_slow_commit_resumes_the_same_snapshot() -> None:
    async def test(transfer: TransferHarness) -> None:
        transfer.before_commit = partial(transfer.sim.sleep, 60)
        transfer.sender.send(REQUEST)
        await transfer.until(lambda: bool(transfer.views) and transfer.views[0].read > 35)
        await transfer.sim.sleep(2)
        transfer.connections[-1].close()
        await transfer.until(lambda: bool(transfer.reports))
        assert transfer.reports == [SnapshotSent(2, True, META.index)] and transfer.made == 1
        assert transfer.dialed <= 3

    run_transfer(test)


def test_transfer_to_a_stalled_receiver_eventually_fails() -> None:
    async def test(transfer: TransferHarness) -> None:
        transfer.nursery.start_soon(transfer.stall_receiver)
        await transfer.sim.sleep(0.1)
        transfer.sender.send(REQUEST)
        await transfer.until(lambda: bool(transfer.reports))
        assert transfer.reports == [SnapshotSent(2, False)] and transfer.views[0].closed

    run_transfer(test)


async def exchange(transfer: TransferHarness, *frames: Any) -> list[Any]:
    """Send frames to the receiver and return the frames that it sends within 1 second."""
    connection = await transfer.here.net.connect("b", 2380)
    await connection.send_all(b"".join(map(encode, frames)))
    decoder, responses = FrameDecoder(), list[Any]()
    with transfer.here.clock.timeout(1):
        while found := await read_frames(connection, decoder):
            responses += found
    connection.close()
    await transfer.sim.sleep(0.01)
    return responses


ROWS = (("key", b"k", b"v"),)


def test_snapshot_with_a_bad_checksum_is_rejected_and_discarded() -> None:
    async def test(transfer: TransferHarness) -> None:
        end = SnapshotEnd(1, rows_checksum(ROWS, 0) ^ 1)
        responses = await exchange(transfer, SnapshotOffer(7, REQUEST), SnapshotChunk(0, ROWS), end)
        assert responses[-1] == SnapshotResult("snapshot checksum mismatch")
        assert (transfer.delivered, transfer.discarded) == ([], 1)
        with pytest.raises(Corruption, match="is not staged"):
            transfer.receiver.take(META)

    run_transfer(test)


def test_offer_is_rejected_while_a_snapshot_awaits_installation() -> None:
    async def test(transfer: TransferHarness) -> None:
        whole = SnapshotChunk(0, ROWS), SnapshotEnd(1, rows_checksum(ROWS, 0))
        assert SnapshotResult("") in await exchange(transfer, SnapshotOffer(7, REQUEST), *whole)
        busy = [SnapshotResult("another snapshot is being installed")]
        assert await exchange(transfer, SnapshotOffer(8, REQUEST), *whole) == busy
        transfer.receiver.forget(taken=True)
        assert SnapshotResult("") in await exchange(transfer, SnapshotOffer(9, REQUEST), *whole)

    run_transfer(test)


def test_partial_snapshot_is_replaced_unless_the_offer_has_an_older_term() -> None:
    async def test(transfer: TransferHarness) -> None:
        newer = SnapshotRequest(sender=1, to=2, term=6, meta=META)
        await exchange(transfer, SnapshotOffer(7, newer), SnapshotChunk(0, ROWS))
        older = [SnapshotResult("a snapshot of term 6 is being received")]
        assert await exchange(transfer, SnapshotOffer(8, REQUEST)) == older
        assert await exchange(transfer, SnapshotOffer(7, newer)) == [SnapshotAck(7, 1)], (
            "the transfer must resume"
        )
        assert await exchange(transfer, SnapshotOffer(9, newer)) == [SnapshotAck(9, 0)]
        assert transfer.discarded == 1

    run_transfer(test)


def test_chunk_gap_or_wrong_sender_closes_the_connection() -> None:
    async def test(transfer: TransferHarness) -> None:
        await exchange(transfer, SnapshotOffer(7, REQUEST), SnapshotChunk(3, ROWS))
        assert await exchange(transfer, SnapshotOffer(7, REQUEST)) == [SnapshotAck(7, 0)]
        forged = SnapshotRequest(sender=3, to=2, term=9, meta=META)
        assert await exchange(transfer, SnapshotOffer(8, forged)) == []
        assert transfer.discarded == 0

    run_transfer(test)
