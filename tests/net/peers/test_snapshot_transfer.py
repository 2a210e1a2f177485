"""One snapshot between two ends: whole, cut, damaged, refused; and how much of it is in memory."""

from __future__ import annotations

import errno
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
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
from tercet.net.peers.channel import read_frames
from tercet.net.peers.snapshot_receive import SnapshotReceiver
from tercet.net.peers.snapshot_send import CHUNK_BYTES, WINDOW_CHUNKS, SnapshotSender
from tercet.net.world import Backend, Connection
from tercet.sim.engine.engine import SECOND
from tercet.sim.world.world import SimWorld

META = SnapshotMeta(9, 5, (1, 2))
REQUEST = SnapshotRequest(sender=1, to=2, term=5, meta=META)


class View:
    """A state of ``count`` rows of 64 KiB that notes how far it has been read."""

    def __init__(self, count: int) -> None:
        self.count = count
        self.read = 0
        self.closed = False

    def buckets(self) -> tuple[str, ...]:
        return ("key", "meta")

    def scan(self, bucket: str, *_: Any) -> Iterator[tuple[bytes, bytes]]:
        for number in range(self.count if bucket == "key" else 1):
            self.read += 1
            yield b"%06d" % number, bytes([number % 251]) * 65_536

    def close(self) -> None:
        self.closed = True


class Ends:
    """A sender on host a and a receiver on host b of a simulated world."""

    def __init__(self, sim: SimWorld, nursery: trio.Nursery) -> None:
        self.sim = sim
        self.here, self.there = sim.world_for("a"), sim.world_for("b")
        self.views: list[View] = []
        self.reports: list[SnapshotSent] = []
        self.delivered: list[SnapshotRequest] = []
        self.discarded = 0
        self.connections: list[Connection] = []
        self.dialled = 0
        self.made = 0
        self.rows = 40
        self.port = 2380  # where the sender finds the receiver
        #: Awaited before each connection, with the member's id, and before each write of the receiver's disk.
        self.before_dial: Callable[[int], Awaitable[None]] | None = None
        self.before_commit: Callable[[], Awaitable[None]] | None = None
        self.sender = SnapshotSender(self.here, self, self._open, self.reports.append)
        self.start_receiver()
        self.nursery = nursery
        nursery.start_soon(self.sender.run)
        nursery.start_soon(self._listen)

    def start_receiver(self) -> None:
        """Begin anew: what was received of a snapshot is forgotten."""
        self.receiver = SnapshotReceiver(self.there, 2, self._create, self._discard, self.delivered.append)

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

    async def open_for_snapshot(self, member_id: int) -> tuple[Connection, FrameDecoder]:
        self.dialled += 1
        if self.before_dial is not None:
            await self.before_dial(member_id)
        connection = await self.here.net.connect("b", self.port)
        self.connections.append(connection)
        return connection, FrameDecoder(FRAME_BYTES_MAX)

    async def until(self, condition: Callable[[], bool]) -> None:
        for _ in range(20_000):
            if condition():
                return
            await self.sim.sleep(0.01)
        raise AssertionError("it does not happen")

    async def take_nothing(self) -> None:
        """Send to somebody who greets and reads no more, so that the way there is full, but never breaks."""
        self.port = 2381
        listener = await self.there.net.listen("0.0.0.0", self.port)
        deaf = []  # so that they stay open
        while True:
            connection = await listener.accept()
            await read_frames(connection, FrameDecoder(FRAME_BYTES_MAX))
            await connection.send_all(encode(SnapshotAck(0, 0)))
            deaf.append(connection)

    def received(self) -> dict[bytes, bytes]:
        return dict(self.receiver.take(META).scan("key"))


def between(test: Callable[[Ends], Awaitable[None]], seed: int = 1) -> None:
    sim = SimWorld(seed, ("a", "b"))

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            ends = Ends(sim, nursery)
            await sim.sleep(0.01)
            await test(ends)
            nursery.cancel_scope.cancel()

    sim.run(main)


def test_every_row_arrives_and_raft_is_told_once() -> None:
    async def test(ends: Ends) -> None:
        ends.sender.send(REQUEST)
        ends.sender.send(REQUEST)  # it is under way already
        await ends.until(lambda: bool(ends.reports))
        assert ends.reports == [SnapshotSent(2, True, META.index)] and ends.delivered == [REQUEST]
        assert ends.received() == dict(View(ends.rows).scan("key"))
        assert [view.closed for view in ends.views] == [True]
        ends.receiver.forget()
        assert ends.discarded == 1

    between(test)


@pytest.mark.parametrize("seed", range(1, 6))
def test_cuts_cost_no_more_than_what_was_in_flight(seed: int) -> None:
    async def test(ends: Ends) -> None:
        ends.rows = 300
        for link in ends.sim.network.links(["a"], ["b"]):
            link.bytes_per_second = 20_000_000
        ends.sender.send(REQUEST)
        for _ in range(4):
            await ends.sim.sleep(0.15)
            ends.connections[-1].close()
        await ends.until(lambda: bool(ends.reports))
        assert ends.reports == [SnapshotSent(2, True, META.index)] and len(ends.connections) > 2
        assert ends.received() == dict(View(300).scan("key"))
        assert ends.views[0].read == 301, "no row is read twice"
        assert ends.made == 1

    between(test, seed)


def test_a_receiver_that_takes_nothing_keeps_no_more_than_the_window_in_memory() -> None:
    async def test(ends: Ends) -> None:
        ends.rows = 1000
        ends.nursery.start_soon(ends.take_nothing)
        await ends.sim.sleep(0.1)
        ends.sender.send(REQUEST)
        await ends.sim.sleep(5)
        assert 0 < ends.views[0].read <= (WINDOW_CHUNKS + 2) * (CHUNK_BYTES // 65_536)

    between(test)


def test_sending_is_given_up_when_nobody_answers_and_the_view_is_let_go() -> None:
    async def test(ends: Ends) -> None:
        async def refuse(_: int) -> None:
            raise ConnectionRefusedError

        ends.before_dial = refuse
        ends.sender.send(REQUEST)
        await ends.until(lambda: bool(ends.reports))
        assert ends.reports == [SnapshotSent(2, False)] and ends.views[0].closed
        ends.sender.send(REQUEST)
        await ends.until(lambda: len(ends.reports) == 2)

    between(test)


@pytest.mark.parametrize("way", ["there", "back", "both", "restarted"])
@pytest.mark.parametrize("read", [1, 20, 41])
def test_when_a_way_is_cut_the_snapshot_goes_on_within_seconds(way: str, read: int) -> None:
    """Of a cut no end is told. After 41 rows the sender has nothing left to do but to hear the verdict."""

    async def test(ends: Ends) -> None:
        network = ends.sim.network
        there, back = network.links(["a"], ["b"]), network.links(["b"], ["a"])
        for link in there + back:
            link.latency = SECOND // 5
        links = {"there": there, "back": back}.get(way, there + back)
        ends.sender.send(REQUEST)
        await ends.until(lambda: bool(ends.views) and ends.views[0].read >= read)
        for link in links:
            link.cut += 1
        if way == "restarted":
            ends.start_receiver()
        began = ends.here.clock.monotonic()
        await ends.until(lambda: ends.dialled > 1)
        assert ends.here.clock.monotonic() - began < 12
        for link in links:
            link.cut -= 1
        await ends.until(lambda: bool(ends.reports))
        assert ends.reports == [SnapshotSent(2, True, META.index)]
        assert ends.received() == dict(View(ends.rows).scan("key"))

    between(test)


def test_members_that_cannot_be_reached_do_not_hold_up_the_others() -> None:
    async def test(ends: Ends) -> None:
        async def reach(member_id: int) -> None:
            if member_id != 2:
                await ends.sim.sleep(5)
                raise ConnectionAbortedError("timed out")

        ends.before_dial = reach
        for member_id in (3, 4, 5, 2):
            ends.sender.send(SnapshotRequest(sender=1, to=member_id, term=5, meta=META))
        await ends.until(lambda: bool(ends.reports))
        assert ends.reports == [SnapshotSent(2, True, META.index)], "the others are still tried"
        await ends.until(lambda: len(ends.reports) == 4)

    between(test)


def test_a_receiver_whose_disk_takes_its_time_is_waited_for() -> None:
    async def test(ends: Ends) -> None:
        ends.before_commit = partial(ends.sim.sleep, 20)
        ends.sender.send(REQUEST)
        await ends.until(lambda: bool(ends.reports))
        assert ends.reports == [SnapshotSent(2, True, META.index)] and ends.dialled == 1

    between(test)


def test_rows_that_the_receivers_disk_refused_are_sent_again() -> None:
    async def test(ends: Ends) -> None:
        writes = count(1)

        async def refuse_the_second() -> None:
            if next(writes) == 2:
                raise OSError(errno.ENOSPC, "no space left")

        ends.before_commit = refuse_the_second
        ends.rows = 200
        ends.sender.send(REQUEST)
        await ends.until(lambda: bool(ends.reports))
        assert ends.reports == [SnapshotSent(2, True, META.index)]
        assert ends.received() == dict(View(ends.rows).scan("key"))

    between(test)


def test_sending_to_a_disk_that_fails_sooner_or_later_is_given_up() -> None:
    async def test(ends: Ends) -> None:
        writes: Counter[int] = Counter()  # by the attempt

        async def refuse() -> None:
            writes[ends.made] += 1
            if writes[ends.made] > 1 + ends.made % 2:
                raise OSError(errno.ENOSPC, "no space left")

        ends.before_commit = refuse
        ends.rows = 400
        ends.sender.send(REQUEST)
        await ends.until(lambda: bool(ends.reports))
        assert ends.reports == [SnapshotSent(2, False)] and ends.delivered == []

    between(test)


def test_a_state_that_cannot_be_read_to_its_end_is_not_sent_as_a_whole() -> None:
    async def test(ends: Ends) -> None:
        class Failing(View):
            def scan(self, bucket: str, *more: Any) -> Iterator[tuple[bytes, bytes]]:
                for row in super().scan(bucket, *more):
                    if self.read > 20:
                        raise OSError(errno.EIO, "cannot read")
                    yield row

        def lend(_: int) -> Any:
            ends.views.append(Failing(ends.rows))
            return META, ends.views[-1]

        ends.sender._open_view = lend
        ends.sender.send(REQUEST)
        await ends.until(lambda: bool(ends.reports))
        assert ends.reports == [SnapshotSent(2, False)] and ends.delivered == []
        assert ends.views[0].closed

    between(test)


def test_who_is_cut_off_while_its_disk_takes_its_time_goes_on_with_the_same_snapshot() -> None:
    async def test(ends: Ends) -> None:
        ends.before_commit = partial(ends.sim.sleep, 60)
        ends.sender.send(REQUEST)
        await ends.until(lambda: bool(ends.views) and ends.views[0].read > 35)
        await ends.sim.sleep(2)
        ends.connections[-1].close()
        await ends.until(lambda: bool(ends.reports))
        assert ends.reports == [SnapshotSent(2, True, META.index)] and ends.made == 1
        assert ends.dialled <= 3

    between(test)


def test_who_takes_nothing_holds_nobody_up_for_ever() -> None:
    async def test(ends: Ends) -> None:
        ends.nursery.start_soon(ends.take_nothing)
        await ends.sim.sleep(0.1)
        ends.sender.send(REQUEST)
        await ends.until(lambda: bool(ends.reports))
        assert ends.reports == [SnapshotSent(2, False)] and ends.views[0].closed

    between(test)


async def talk(ends: Ends, *frames: Any) -> list[Any]:
    """Send frames to the receiver as a member would; what it says until it falls silent."""
    connection = await ends.here.net.connect("b", 2380)
    await connection.send_all(b"".join(map(encode, frames)))
    decoder, said = FrameDecoder(), list[Any]()
    with ends.here.clock.timeout(1):
        while found := await read_frames(connection, decoder):
            said += found
    connection.close()
    await ends.sim.sleep(0.01)
    return said


ROWS = (("key", b"k", b"v"),)


def test_a_snapshot_that_does_not_add_up_is_refused_and_forgotten() -> None:
    async def test(ends: Ends) -> None:
        end = SnapshotEnd(1, rows_checksum(ROWS, 0) ^ 1)
        said = await talk(ends, SnapshotOffer(7, REQUEST), SnapshotChunk(0, ROWS), end)
        assert said[-1] == SnapshotResult("the checksum of the snapshot does not match")
        assert (ends.delivered, ends.discarded) == ([], 1)
        with pytest.raises(Corruption, match="is not here"):
            ends.receiver.take(META)

    between(test)


def test_while_one_waits_to_be_installed_no_other_is_taken() -> None:
    async def test(ends: Ends) -> None:
        whole = SnapshotChunk(0, ROWS), SnapshotEnd(1, rows_checksum(ROWS, 0))
        assert SnapshotResult("") in await talk(ends, SnapshotOffer(7, REQUEST), *whole)
        busy = [SnapshotResult("another snapshot is being installed")]
        assert await talk(ends, SnapshotOffer(8, REQUEST), *whole) == busy
        ends.receiver.forget(taken=True)
        assert SnapshotResult("") in await talk(ends, SnapshotOffer(9, REQUEST), *whole)

    between(test)


def test_a_newer_leaders_snapshot_takes_the_place_of_one_that_is_not_complete() -> None:
    async def test(ends: Ends) -> None:
        newer = SnapshotRequest(sender=1, to=2, term=6, meta=META)
        await talk(ends, SnapshotOffer(7, newer), SnapshotChunk(0, ROWS))
        older = [SnapshotResult("a snapshot of term 6 is being received")]
        assert await talk(ends, SnapshotOffer(8, REQUEST)) == older
        assert await talk(ends, SnapshotOffer(7, newer)) == [SnapshotAck(7, 1)], "it goes on"
        assert await talk(ends, SnapshotOffer(9, newer)) == [SnapshotAck(9, 0)]
        assert ends.discarded == 1

    between(test)


def test_a_gap_or_another_members_name_ends_the_connection() -> None:
    async def test(ends: Ends) -> None:
        await talk(ends, SnapshotOffer(7, REQUEST), SnapshotChunk(3, ROWS))
        assert await talk(ends, SnapshotOffer(7, REQUEST)) == [SnapshotAck(7, 0)]
        stranger = SnapshotRequest(sender=3, to=2, term=9, meta=META)
        assert await talk(ends, SnapshotOffer(8, stranger)) == []
        assert ends.discarded == 0

    between(test)
