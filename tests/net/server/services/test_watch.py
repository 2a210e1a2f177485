"""Tests for the Watch service: ordering, completeness, history, slow clients, progress and errors."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st

from tercet.core.mvcc import incremental
from tercet.core.mvcc import store as stores
from tercet.core.mvcc.record import Event, encode_event, make_record
from tercet.core.mvcc.store import Store
from tercet.core.wire.proto import kv_pb2
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.replica.verdict import Verdict
from tercet.net.server.fanout import BATCH_SIZE
from tercet.net.server.services import watch, watch_hub
from tercet.net.server.services.watcher import EventEncoder, Watcher, queued_size
from tercet.net.world import World

from tests.support.net.server.service_harness import FakeStream, FakeValueBackend, ServiceHarness
from tests.support.simulated_host import run_in_world

Test = Callable[[ServiceHarness, trio.Nursery], Awaitable[None]]


def with_harness(test: Test, **options: Any) -> None:
    """Run ``test`` with the services and a nursery that is cancelled afterwards."""

    async def run(world: World) -> None:
        harness = ServiceHarness(world, **options)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(harness.services.watch.run, 10.0)
            await test(harness, nursery)
            nursery.cancel_scope.cancel()
        assert not harness.services.watch.hub.streams
        assert harness.services.watch.hub.watcher_count == 0

    run_in_world(run)


def create(key: bytes = b"k", **options: Any) -> rpc.WatchRequest:
    return rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=key, **options))


def cancel(watch_id: int) -> rpc.WatchRequest:
    return rpc.WatchRequest(cancel_request=rpc.WatchCancelRequest(watch_id=watch_id))


PROGRESS = rpc.WatchRequest(progress_request=rpc.WatchProgressRequest())


def delete(harness: ServiceHarness, key: bytes) -> None:
    harness.request("KV/DeleteRange", rpc.DeleteRangeRequest(key=key))


async def started(stream: FakeStream, request: rpc.WatchRequest) -> Any:
    stream.request(request)
    response = await stream.response()
    assert response.created
    return response


def events_of(response: rpc.WatchResponse) -> list[tuple[bytes, int, bool]]:
    return [(e.kv.key, e.kv.mod_revision, e.type == kv_pb2.Event.PUT) for e in response.events]


def test_watchers_that_resume_together_receive_their_history_and_later_events() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        keys = [b"%03d/k" % number for number in range(100)]
        for key in keys:
            harness.request("KV/Put", rpc.PutRequest(key=key))
        stream = harness.open(nursery, "Watch/Watch")
        for key in keys:
            stream.request(create(key[:4], range_end=key[:3] + b"0", start_revision=2))
        responses = [await stream.response() for _ in range(2 * len(keys))]
        for key in keys:
            harness.request("KV/Put", rpc.PutRequest(key=key))
        responses += [await stream.response() for _ in keys]
        for number, key in enumerate(keys):
            received = [events_of(response) for response in responses if response.watch_id == number]
            assert received == [[], [(key, number + 2, True)], [(key, number + 102, True)]]

    with_harness(test)


def test_watch_receives_all_changes_of_its_key_and_no_others() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        stream = harness.open(nursery, "Watch/Watch")
        response = await started(stream, create())
        assert (response.watch_id, response.header.revision) == (0, 1)
        harness.put(b"k")
        response = await stream.response()
        assert (events_of(response), response.header.revision) == ([(b"k", 2, True)], 2)
        harness.put(b"other")
        delete(harness, b"k")
        assert events_of(await stream.response()) == [(b"k", 4, False)]
        assert stream.unread() == 0

    with_harness(test)


def test_watch_from_a_past_revision_replays_history_then_live_events() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        for _ in range(3):
            harness.put(b"k")
        stream = harness.open(nursery, "Watch/Watch")
        await started(stream, create(start_revision=3))
        response = await stream.response()
        assert (events_of(response), response.header.revision) == ([(b"k", 3, True), (b"k", 4, True)], 4)
        harness.put(b"k")
        assert events_of(await stream.response()) == [(b"k", 5, True)]

    with_harness(test)


def test_watch_from_a_future_revision_skips_earlier_events() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        stream = harness.open(nursery, "Watch/Watch")
        await started(stream, create(start_revision=4))
        for _ in range(3):
            harness.put(b"k")
        assert events_of(await stream.response()) == [(b"k", 4, True)]

    with_harness(test)


def test_prev_kv_is_included_unless_compacted() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        for value in (b"1", b"2", b"3"):
            harness.put(b"k", value)
        harness.request("KV/Compact", rpc.CompactionRequest(revision=3))
        stream = harness.open(nursery, "Watch/Watch")
        await started(stream, create(start_revision=3, prev_kv=True))
        first, second = (await stream.response()).events
        assert not first.HasField("prev_kv")
        assert second.prev_kv.value == b"2"

    with_harness(test)


@pytest.mark.parametrize("start_revision", [0, 3])
def test_prev_kv_is_the_value_before_the_transaction(start_revision: int) -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        harness.put(b"k", b"before")
        stream = harness.open(nursery, "Watch/Watch")
        await started(stream, create(range_end=b"l", start_revision=start_revision, prev_kv=True))
        puts = [rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=b"inside")) for key in (b"k", b"k2")]
        deletion = rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=b"j", range_end=b"\0"))
        harness.request("KV/Txn", rpc.TxnRequest(success=[*puts, deletion]))
        events = (await stream.response()).events
        assert [event.prev_kv.value for event in events] == [b"before", b"", b"before", b""]

    with_harness(test)


def test_filters_exclude_puts_or_deletions() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        stream = harness.open(nursery, "Watch/Watch")
        await started(stream, create(filters=[rpc.WatchCreateRequest.NOPUT]))
        await started(stream, create(filters=[rpc.WatchCreateRequest.NODELETE]))
        harness.put(b"k")
        delete(harness, b"k")
        found = {}
        for _ in range(2):
            response = await stream.response()
            found[response.watch_id] = events_of(response)
        assert found == {0: [(b"k", 3, False)], 1: [(b"k", 2, True)]}

    with_harness(test)


def test_compacted_start_revision_cancels_with_the_compact_revision() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        for _ in range(5):
            harness.put(b"k")
        harness.request("KV/Compact", rpc.CompactionRequest(revision=5))
        stream = harness.open(nursery, "Watch/Watch")
        await started(stream, create(start_revision=2))
        response = await stream.response()
        assert (response.canceled, response.compact_revision, response.watch_id) == (True, 5, 0)
        assert response.header.revision == 0 and response.header.raft_term == 3
        await started(stream, create(start_revision=5))
        assert events_of(await stream.response()) == [(b"k", 5, True), (b"k", 6, True)]

    with_harness(test)


def test_compacted_watch_keeps_its_id_until_cancelled() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        for _ in range(5):
            harness.put(b"k")
        harness.request("KV/Compact", rpc.CompactionRequest(revision=5))
        stream = harness.open(nursery, "Watch/Watch")
        await started(stream, create(start_revision=2, watch_id=7))
        assert (await stream.response()).compact_revision == 5
        rejected = await started(stream, create(watch_id=7))
        assert rejected.cancel_reason == "mvcc: duplicate watch ID provided on the WatchStream"
        stream.request(cancel(7))
        response = await stream.response()
        assert (response.watch_id, response.canceled, response.compact_revision) == (7, True, 0)
        stream.request(cancel(7))
        assert (await started(stream, create(watch_id=7))).watch_id == 7

    with_harness(test)


def test_invalid_create_request_is_reported_as_created_and_cancelled() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        stream = harness.open(nursery, "Watch/Watch")
        await started(stream, create(watch_id=7))
        for request, reason in [
            (create(b"b", range_end=b"a"), "mvcc: watcher range is empty"),
            (create(b"b", range_end=b"b"), "mvcc: watcher range is empty"),
            (create(start_revision=-1), "etcdserver: mvcc: required revision has been compacted"),
            (create(start_revision=-(2**63)), "etcdserver: mvcc: required revision has been compacted"),
            (create(watch_id=7), "mvcc: duplicate watch ID provided on the WatchStream"),
        ]:
            response = await started(stream, request)
            assert (response.canceled, response.watch_id, response.cancel_reason) == (True, -1, reason)
        stream.request(cancel(7))
        assert (await stream.response()).canceled
        assert not (await started(stream, create(watch_id=7))).canceled

    with_harness(test)


def test_generated_watch_ids_skip_client_chosen_ones() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        stream = harness.open(nursery, "Watch/Watch")
        await started(stream, create(watch_id=1))
        assert [(await started(stream, create())).watch_id for _ in range(3)] == [0, 2, 3]

    with_harness(test)


def test_cancelled_watch_receives_no_further_events() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        stream = harness.open(nursery, "Watch/Watch")
        await started(stream, create())
        await started(stream, create(b"", range_end=b"\0"))
        stream.request(cancel(0))
        response = await stream.response()
        assert (response.canceled, response.watch_id) == (True, 0)
        stream.request(cancel(99))  # unknown ID: no response
        harness.put(b"k")
        response = await stream.response()
        assert (response.watch_id, events_of(response)) == (1, [(b"k", 2, True)])
        assert stream.unread() == 0

    with_harness(test)


def test_events_of_a_transaction_arrive_in_one_response() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        stream = harness.open(nursery, "Watch/Watch")
        await started(stream, create(b"m", range_end=b"n"))
        puts = [rpc.RequestOp(request_put=rpc.PutRequest(key=key)) for key in (b"m1", b"m2", b"x")]
        harness.request("KV/Txn", rpc.TxnRequest(success=puts))
        assert events_of(await stream.response()) == [(b"m1", 2, True), (b"m2", 2, True)]

    with_harness(test)


@pytest.mark.costly
def test_slow_client_uses_bounded_memory_and_misses_no_event() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        stream = harness.open(nursery, "Watch/Watch", window=1)
        await started(stream, create())
        for _ in range(5000):
            harness.put(b"k", b"v" * 500)
            await trio.lowlevel.checkpoint()
        assert harness.services.watch.hub.watcher_count == 0  # lagging: it reads from the store
        revisions: list[int] = []
        while len(revisions) < 5000:
            revisions += [revision for _, revision, _ in events_of(await stream.response())]
        assert revisions == list(range(2, 5002))
        await harness.world.clock.sleep(0.1)
        assert harness.services.watch.hub.watcher_count == 1
        harness.put(b"k")
        assert events_of(await stream.response()) == [(b"k", 5002, True)]

    with_harness(test)


def test_fanout_to_many_streams_is_batched_and_misses_no_event() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        streams = [harness.open(nursery, "Watch/Watch") for _ in range(BATCH_SIZE + 20)]
        for stream in streams:
            await started(stream, create())
        harness.put(b"k")
        await trio.lowlevel.checkpoint()
        assert 0 < sum(stream.unread() for stream in streams) <= BATCH_SIZE
        harness.put(b"k")
        for stream in streams:
            found = events_of(await stream.response())
            while len(found) < 2:
                found += events_of(await stream.response())
            assert [revision for _, revision, _ in found] == [2, 3]

    with_harness(test)


def test_catching_up_does_not_starve_the_other_watches_of_a_stream() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        for _ in range(6000):
            harness.put(b"k", b"v" * 500)
        stream = harness.open(nursery, "Watch/Watch", window=0)
        await started(stream, create(start_revision=1))
        stream.request(create(b"live", watch_id=9))
        while (await stream.response()).watch_id != 9:
            pass
        harness.put(b"live")
        before = 0
        while (await stream.response()).watch_id != 9:
            before += 1
        assert 0 < before < 3

    with_harness(test)


def test_progress_is_never_ahead_of_events() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        for _ in range(3000):
            harness.put(b"k", b"v" * 500)
        stream = harness.open(nursery, "Watch/Watch", window=0)
        await started(stream, create(start_revision=1))
        stream.request(PROGRESS)
        seen = 0
        while True:
            response = await stream.response()
            if not response.events:
                break
            seen = response.events[-1].kv.mod_revision
        assert (response.watch_id, response.header.revision, seen) == (-1, 3001, 3001)

    with_harness(test)


def test_watchers_share_one_encoding_per_event_and_prev_kv_option(monkeypatch: pytest.MonkeyPatch) -> None:
    encoded: list[Event] = []

    def counting(event: Event, **options: Any) -> bytes:
        encoded.append(event)
        return encode_event(event, **options)

    monkeypatch.setattr("tercet.net.server.services.watcher.encode_event", counting)

    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        harness.put(b"k", b"old")
        stream = harness.open(nursery, "Watch/Watch")
        for number in range(100):
            await started(stream, create(range_end=b"l", prev_kv=number % 2 == 1))
        puts = [rpc.RequestOp(request_put=rpc.PutRequest(key=key)) for key in (b"k", b"k2")]
        harness.request("KV/Txn", rpc.TxnRequest(success=puts))
        for _ in range(100):
            response = await stream.response()
            assert events_of(response) == [(b"k", 3, True), (b"k2", 3, True)]
            assert response.events[0].prev_kv.value == (b"old" if response.watch_id % 2 else b"")
        assert len(encoded) == 4

    with_harness(test)


def test_idle_watch_gets_periodic_progress_if_requested() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        stream = harness.open(nursery, "Watch/Watch")
        await started(stream, create(progress_notify=True))
        await started(stream, create(b"other"))
        await harness.world.clock.sleep(9)
        harness.put(b"k")
        await stream.response()
        harness.put(b"x")
        await harness.world.clock.sleep(2)
        assert stream.unread() == 0  # it received an event in this interval
        response = await stream.response()
        assert (response.watch_id, response.header.revision, len(response.events)) == (0, 3, 0)
        await harness.world.clock.sleep(35)
        assert stream.unread() == 3  # one in every interval

    with_harness(test)


@pytest.mark.parametrize("periodic", [False, True])
def test_progress_is_withheld_until_the_store_reaches_the_start_revision(periodic: bool) -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        stream = harness.open(nursery, "Watch/Watch")
        await started(stream, create(b"other"))  # a requested notification covers both watches
        await started(stream, create(start_revision=4, progress_notify=periodic))
        for revision in (2, 3, 4):
            harness.put(b"x")
            if not periodic:
                stream.request(PROGRESS)
            await harness.world.clock.sleep(11)
            assert stream.unread() == (revision == 4)
        response = await stream.response()
        assert (response.watch_id, response.header.revision) == (1 if periodic else -1, 4)

    with_harness(test)


def test_requested_progress_resumes_when_the_future_watch_is_cancelled() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        stream = harness.open(nursery, "Watch/Watch")
        await started(stream, create())
        await started(stream, create(start_revision=9))
        stream.request(cancel(1))
        assert (await stream.response()).canceled
        stream.request(PROGRESS)
        assert (await stream.response()).header.revision == 1

    with_harness(test)


def test_large_responses_are_fragmented_only_if_allowed() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        puts = [rpc.RequestOp(request_put=rpc.PutRequest(key=b"k%d" % n, value=b"v" * 300)) for n in range(9)]
        harness.request("KV/Txn", rpc.TxnRequest(success=puts))
        stream = harness.open(nursery, "Watch/Watch")
        await started(stream, create(range_end=b"l", start_revision=1))
        assert len((await stream.response()).events) == 9
        await started(stream, create(range_end=b"l", start_revision=1, fragment=True))
        pieces = [await stream.response() for _ in range(3)]
        assert [(len(piece.events), piece.fragment) for piece in pieces] == [(3, True), (3, True), (3, False)]
        assert {piece.watch_id for piece in pieces} == {1}

    with_harness(test, max_request_bytes=1100)


@pytest.fixture
def small_responses(monkeypatch: pytest.MonkeyPatch) -> None:
    use_small_pages(monkeypatch)
    monkeypatch.setattr(watch, "CHUNK_BYTES", 500)
    monkeypatch.setattr(watch, "RESPONSE_BYTES_MAX", 2000)


def delete_large_values(harness: ServiceHarness) -> list[tuple[bytes, bytes]]:
    """Write keys, and delete them in revision 3. Return those that start with "k", and their values."""
    values = [(b"k%02d" % number, bytes(number * 30)) for number in range(24)]
    puts = [
        {"request_put": {"key": key, "value": value}} for key, value in [(b"a", b""), *values, (b"z", b"")]
    ]
    harness.request("KV/Txn", rpc.TxnRequest(success=puts))
    harness.request("KV/DeleteRange", rpc.DeleteRangeRequest(key=b"a", range_end=b"\0"))
    return values


async def fragments_of(stream: FakeStream) -> list[rpc.WatchResponse]:
    """Return the next responses, up to the first that is not a fragment."""
    responses = [await stream.response()]
    while responses[-1].fragment:
        responses.append(await stream.response())
    return responses


@pytest.mark.usefixtures("small_responses")
def test_revision_above_the_limit_cancels_a_watch_without_fragments() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        delete_large_values(harness)
        stream = harness.open(nursery, "Watch/Watch")
        await started(stream, create(range_end=b"l", start_revision=3, prev_kv=True))
        assert "revision 3 exceed the limit of 2000 bytes" in (await stream.response()).cancel_reason

    with_harness(test)


@pytest.mark.usefixtures("small_responses")
@pytest.mark.parametrize("interruption", ["create", "progress", "event", "compaction", "snapshot"])
def test_fragments_of_a_revision_above_the_limit_are_complete_and_consecutive(interruption: str) -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        values = delete_large_values(harness)
        stream = harness.open(nursery, "Watch/Watch")
        await started(stream, create(b"other"))
        await started(stream, create(range_end=b"l", start_revision=3, prev_kv=True, fragment=True))
        first = await stream.response()
        match interruption:
            case "create":
                stream.request(create(b"third"))
            case "progress":
                stream.request(PROGRESS)
            case "event":
                harness.put(b"other")
            case "compaction":
                harness.request("KV/Compact", rpc.CompactionRequest(revision=3))
            case "snapshot":
                leader = ServiceHarness(harness.world)
                delete_large_values(leader)
                harness.member.machine = leader.member.machine
        pieces = [first, *await fragments_of(stream)]
        assert {(piece.watch_id, piece.header.revision) for piece in pieces} == {(1, 3)}
        assert [(event.kv.key, event.prev_kv.value) for piece in pieces for event in piece.events] == values
        assert all(piece.events for piece in pieces)

    with_harness(test)


@pytest.mark.usefixtures("small_responses")
def test_watch_continues_with_the_next_revision_after_its_fragments() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        delete_large_values(harness)
        harness.put(b"k")
        harness.put(b"k")
        stream = harness.open(nursery, "Watch/Watch")
        await started(stream, create(range_end=b"l", start_revision=3, prev_kv=True, fragment=True))
        await fragments_of(stream)
        assert events_of(await stream.response()) == [(b"k", 4, True), (b"k", 5, True)]

    with_harness(test)


@pytest.mark.usefixtures("small_responses")
@pytest.mark.parametrize("is_compacted", [False, True])
def test_watch_can_end_between_two_fragments(is_compacted: bool) -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        delete_large_values(harness)
        stream = harness.open(nursery, "Watch/Watch")
        await started(stream, create(range_end=b"l", start_revision=3, prev_kv=True, fragment=True))
        assert (await stream.response()).fragment
        if is_compacted:
            harness.member.machine = ServiceHarness(harness.world).member.machine
            harness.member.machine.store.load(5, 5, [])
        else:
            stream.request(cancel(0))
        *_, last = await fragments_of(stream)
        assert (last.canceled, last.compact_revision) == (True, 5 if is_compacted else 0)

    with_harness(test)


def test_undecodable_request_ends_the_stream() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        stream = harness.open(nursery, "Watch/Watch")
        stream.request_bytes(b"\xff\xff")
        await stream.finished.wait()
        assert stream.status is not None and stream.status[0] == 13

    with_harness(test)


def test_half_closed_client_still_receives_events() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        stream = harness.open(nursery, "Watch/Watch")
        await started(stream, create())
        stream.half_close()
        await harness.world.clock.sleep(1)
        harness.put(b"k")
        assert events_of(await stream.response()) == [(b"k", 2, True)]

    with_harness(test)


def test_hasleader_stream_ends_when_the_leader_is_lost() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        with_hasleader = harness.open(nursery, "Watch/Watch", hasleader="true")
        without_hasleader = harness.open(nursery, "Watch/Watch")
        await started(with_hasleader, create())
        await started(without_hasleader, create())
        harness.member.change_leader(0)
        await harness.world.clock.sleep(1.5)
        harness.member.change_leader(101)
        await harness.world.clock.sleep(10)
        assert with_hasleader.status is None
        harness.member.change_leader(0)
        await with_hasleader.finished.wait()
        assert with_hasleader.status == (14, "etcdserver: no leader")
        late = harness.open(nursery, "Watch/Watch", hasleader="true")
        await late.finished.wait()
        assert late.status == (14, "etcdserver: no leader")
        assert without_hasleader.status is None

    with_harness(test)


def test_streams_end_on_a_member_that_is_out_of_service() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        with_hasleader = harness.open(nursery, "Watch/Watch", hasleader="true")
        without_hasleader = harness.open(nursery, "Watch/Watch")
        await started(with_hasleader, create())
        await started(without_hasleader, create())
        harness.member.fitness.verdict = Verdict(is_out_of_service=True)
        await harness.world.clock.sleep(2)
        assert with_hasleader.status == (14, "etcdserver: no leader")
        assert without_hasleader.status == (
            14,
            "etcdserver: member is unfit and may miss changes; use another",
        )

    with_harness(test)


def test_shutdown_ends_streams_with_server_stopped() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        stream = harness.open(nursery, "Watch/Watch")
        await started(stream, create())
        harness.services.shutdown()
        await stream.finished.wait()
        assert stream.status == (14, "etcdserver: server stopped")

    with_harness(test)


KEYS = st.sampled_from([b"a", b"b", b"ab"])


@pytest.mark.costly
@settings(max_examples=40, deadline=None)
@given(
    st.lists(
        st.one_of(
            st.tuples(st.just("put"), KEYS),
            st.tuples(st.just("delete"), KEYS),
            st.tuples(st.just("rest"), KEYS),
            st.tuples(st.just("read"), KEYS),
        ),
        max_size=60,
    ),
    st.integers(1, 12),
    st.integers(0, 2),
)
def test_events_are_ordered_unique_and_complete_for_any_read_pattern(
    steps: list[tuple[str, bytes]], start: int, window: int
) -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        stream = harness.open(nursery, "Watch/Watch", window=window)
        await started(stream, create(b"a", range_end=b"b", start_revision=start))
        expected, found = [], []
        for step, key in steps:
            before = harness.member.machine.revision
            if step == "put":
                harness.put(key)
            elif step == "delete":
                delete(harness, key)
            elif step == "rest":
                await harness.world.clock.sleep(0.01)
            elif len(found) < len(expected):
                found += events_of(await stream.response())
            after = harness.member.machine.revision
            if after > before and after >= start and key != b"b":
                expected.append((key, after, step == "put"))
        while len(found) < len(expected):
            found += events_of(await stream.response())
        assert found == expected

    with_harness(test)


@pytest.mark.costly
@given(st.lists(st.tuples(st.integers(2, 6), st.integers(0, 50)), max_size=20), st.integers(0, 100))
def test_responses_are_split_only_between_revisions(rows: list[tuple[int, int]], limit: int) -> None:
    events = [
        Event(make_record(b"k", 1, revision, sub, 2, b"", 0), make_record(b"k", 1, 1, 0, 1, b"v" * size, 0))
        for sub, (revision, size) in enumerate(sorted(rows))
    ]
    watcher = Watcher(
        1, b"", None, 2, start_revision=2, compacted=-1, pending_max=1000,
        no_put=False, no_delete=False, prev_kv=True, fragment=False, progress_notify=False,
    )  # fmt: skip
    watcher.lagging = False
    for event in events:
        watcher.offer(event, queued_size(event))
    store = Store()
    taken, _ = watcher.take(store, limit)
    if watcher.needed_bytes:
        assert not taken
        limit = watcher.needed_bytes
        taken, _ = watcher.take(store, limit)
    size = len(taken)
    assert taken == events[:size] and (size or not events)
    assert sum(map(len, EventEncoder().encode(taken, store, 0))) <= limit
    assert not {e.record.mod_revision for e in events[:size]} & {e.record.mod_revision for e in events[size:]}


def test_watch_without_start_revision_begins_after_the_created_revision() -> None:
    """Revision 0 means "from now", so the response must report the revision that a client resumes from.

    See the mutation watch-resumes-from-now.
    """

    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        harness.put(b"k", b"before")
        stream = harness.open(nursery, "Watch/Watch")
        stream.request(create())
        harness.put(b"k", b"before the request was read")
        response = await stream.response()
        assert (response.created, response.header.revision) == (True, 3)
        harness.put(b"k", b"after")
        assert events_of(await stream.response()) == [(b"k", 4, True)]

    with_harness(test)


@pytest.mark.costly
@settings(max_examples=60, deadline=None)
@given(st.lists(st.sampled_from(["put", "read", "reconnect", "rest"]), max_size=60), st.booleans())
def test_resuming_client_receives_every_event_exactly_once(steps: list[str], slow: bool) -> None:
    """The client resumes after the last revision of an event, a progress notification or the creation."""

    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        window = 0 if slow else 1000
        stream = harness.open(nursery, "Watch/Watch", window=window)
        position = (await started(stream, create())).header.revision
        found: list[int] = []
        start = 0

        async def read() -> None:
            nonlocal position
            if harness.member.machine.revision < start:  # no event and no progress yet
                return
            stream.request(PROGRESS)
            while (response := await stream.response()).events:
                found.extend(revision for _, revision, _ in events_of(response))
                position = found[-1]
            assert response.header.revision >= position
            position = response.header.revision

        for step in steps:
            if step == "put":
                harness.put(b"k")
            elif step == "read":
                await read()
            elif step == "rest":
                await harness.world.clock.sleep(0.01)
            else:
                stream = harness.open(nursery, "Watch/Watch", window=window)
                start = position + 1
                await started(stream, create(start_revision=start))
        await read()
        assert found == list(range(2, harness.member.machine.revision + 1))

    with_harness(test)


def test_many_watches_on_one_stream_each_receive_their_own_key() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        stream = harness.open(nursery, "Watch/Watch")
        for number in range(1000):
            assert (await started(stream, create(b"%d" % number))).watch_id == number
        for number in (999, 0, 500):
            harness.put(b"%d" % number)
            response = await stream.response()
            assert (response.watch_id, response.events[0].kv.key) == (number, b"%d" % number)
        assert stream.unread() == 0

    with_harness(test)


def use_small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a watcher find and encode about 4 events per step."""

    class SmallPace(incremental.Pace):
        def add(self, keys: int = 1, size: int = 0) -> bool:
            return super().add(keys * incremental.PAGE_KEYS // 3)

    monkeypatch.setattr(stores, "PAGE_KEYS", 4)
    monkeypatch.setattr("tercet.net.server.services.watch.Pace", SmallPace)


def put_forty_keys(harness: ServiceHarness) -> list[bytes]:
    """Put 40 keys in one revision and return their names."""
    names = [b"k%02d" % number for number in range(40)]
    puts = [rpc.RequestOp(request_put=rpc.PutRequest(key=name)) for name in names]
    harness.request("KV/Txn", rpc.TxnRequest(success=puts))
    return names


@pytest.mark.costly
@pytest.mark.parametrize("turns", range(40))
def test_large_revision_is_read_incrementally_and_delivered_whole(
    turns: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_small_pages(monkeypatch)

    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        names = put_forty_keys(harness)
        harness.request("KV/DeleteRange", rpc.DeleteRangeRequest(key=b"k", range_end=b"l"))
        stream = harness.open(nursery, "Watch/Watch")
        stream.request(create(range_end=b"l", start_revision=2))
        for _ in range(turns):
            await trio.lowlevel.checkpoint()
        revision = harness.put(b"k-last").header.revision
        harness.request("KV/Compact", rpc.CompactionRequest(revision=revision))
        harness.member.machine.purge(1000)
        assert (await stream.response()).created
        found: list[tuple[bytes, int, bool]] = []
        while len(found) < 81:
            response = await stream.response()
            if response.canceled:
                assert response.compact_revision == revision
                break
            found += events_of(response)
        expected = [(name, 2, True) for name in names] + [(name, 3, False) for name in names]
        expected.append((b"k-last", 4, True))
        assert found == expected[: len(found)] and len(found) in (0, 80, 81)
        await trio.lowlevel.checkpoint()
        await harness.world.clock.sleep(0.1)
        assert harness.member.machine.store.purge(1000), "no revision may remain pinned"

    with_harness(test)


@pytest.mark.parametrize("limit", ["_MANY_EVENTS", "_MAX_DELIVERIES"])
@pytest.mark.parametrize("many", [0, 1, 9, 1000])
def test_large_batch_is_delivered_to_exactly_the_matching_watches(
    limit: str, many: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch_hub, limit, many)

    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        stream = harness.open(nursery, "Watch/Watch")
        ranges = [(b"b", b"c"), (b"b05", b""), (b"a", b"b"), (b"c", b"\0"), (b"b04", b"b06"), (b"a", b"\0")]
        for key, end in ranges:
            await started(stream, create(key, range_end=end))
        harness.put(b"b99")  # still queued when the batch arrives
        names = [b"b%02d" % number for number in range(10)]
        puts = [rpc.RequestOp(request_put=rpc.PutRequest(key=name)) for name in reversed(names)]
        harness.request("KV/Txn", rpc.TxnRequest(success=puts))
        harness.put(b"a-last")
        found: dict[int, list[bytes]] = {}
        for _ in range(3000):
            await trio.lowlevel.checkpoint()
            while stream.unread():
                response = await stream.response()
                found.setdefault(response.watch_id, []).extend(event.kv.key for event in response.events)
        events = [b"b99", *reversed(names), b"a-last"]
        for number, (key, end) in enumerate(ranges):
            last = key + b"\0" if not end else b"\xff" if end == b"\0" else end
            assert found.get(number, []) == [name for name in events if key <= name < last], number

    with_harness(test)


def overwrite_and_compact(harness: ServiceHarness, backend: FakeValueBackend, *keys: bytes) -> int:
    """Overwrite these keys, compact away their old records, and return the compaction revision."""
    for key in keys:
        revision: int = harness.put(key).header.revision
    harness.request("KV/Compact", rpc.CompactionRequest(revision=revision))
    backend.commit()
    return revision


def test_slow_watch_is_cancelled_if_any_pending_value_is_compacted() -> None:
    """This holds even if the first pending value is cached because another request read it."""

    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        backend = FakeValueBackend(harness.member.machine.store, value_cache_bytes=300)
        stream = harness.open(nursery, "Watch/Watch", window=0)
        await started(stream, create(range_end=b"l"))
        harness.put(b"k0")
        await harness.world.clock.sleep(0.01)  # its response blocks until the client reads
        for key in (b"k1", b"k2"):
            harness.put(key, b"v" * 200)
        backend.commit()
        is_there = rpc.Compare(key=b"k1", target=rpc.Compare.VALUE, value=b"v" * 200)
        assert harness.request("KV/Txn", rpc.TxnRequest(compare=[is_there])).succeeded
        revision = overwrite_and_compact(harness, backend, b"k1", b"k2")
        await harness.world.clock.sleep(2.2)
        backend.commit()
        assert events_of(await stream.response()) == [(b"k0", 2, True)]
        response = await stream.response()
        assert (response.canceled, response.compact_revision) == (True, revision)

    with_harness(test)


@pytest.mark.parametrize("cause", ["watcher_events", "_MANY_EVENTS", "_MAX_DELIVERIES", "evicted values"])
def test_compaction_cancels_only_the_watcher_of_a_slow_client(
    cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if cause.startswith("_"):
        monkeypatch.setattr(watch_hub, cause, 3)

    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        store = harness.member.machine.store
        backend = FakeValueBackend(store)
        names = [b"k%02d" % number for number in range(10)]
        for name in names:
            harness.put(name, b"old")
        slow = harness.open(nursery, "Watch/Watch", window=0)
        await started(slow, create(range_end=b"l"))
        harness.put(b"k00", b"old")
        await harness.world.clock.sleep(0.01)  # its response blocks until the client reads
        streams = [harness.open(nursery, "Watch/Watch") for _ in range(5)]
        for stream in streams:
            await started(stream, create(range_end=b"l", prev_kv=True))
        harness.request("KV/DeleteRange", rpc.DeleteRangeRequest(key=b"k", range_end=b"l"))
        backend.commit()
        revision = overwrite_and_compact(harness, backend, b"other")
        late = harness.open(nursery, "Watch/Watch")
        await started(late, create(range_end=b"l", start_revision=revision - 1))
        assert (await late.response()).compact_revision == revision
        for stream in streams:
            events = (await stream.response()).events
            assert [(event.kv.key, event.prev_kv.value) for event in events] == [
                (key, b"old") for key in names
            ]
        await harness.world.clock.sleep(0.4)
        assert store.compaction_blocked
        await harness.world.clock.sleep(0.3)
        backend.commit()
        assert store.purged == revision
        assert len((await slow.response()).events) == 1
        assert (await slow.response()).compact_revision == revision

    with_harness(
        test, limits={"watch_stall_ms": 500, "watcher_events": 3 if cause == "watcher_events" else 1000}
    )


def test_compaction_waits_for_no_watcher_beyond_the_retention_time() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        store = harness.member.machine.store
        stream = harness.open(nursery, "Watch/Watch", window=0)
        await started(stream, create())
        for _ in range(2):
            harness.put(b"k")
            await harness.world.clock.sleep(0.01)
        overwrite_and_compact(harness, FakeValueBackend(store), b"k")
        await harness.world.clock.sleep(0.2)
        assert store.compaction_blocked
        await harness.world.clock.sleep(0.2)
        assert not store.compaction_blocked

    with_harness(test, limits={"watch_retention_ms": 300})


@pytest.mark.parametrize("turns", range(12))
def test_compaction_during_delivery_cannot_corrupt_a_response(
    turns: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_small_pages(monkeypatch)

    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        backend = FakeValueBackend(harness.member.machine.store)
        stream = harness.open(nursery, "Watch/Watch")
        await started(stream, create(range_end=b"l"))
        names = [b"k%02d" % number for number in range(20)]
        for name in names:
            harness.put(name)
        backend.commit()
        for _ in range(turns):
            await trio.lowlevel.checkpoint()
        overwrite_and_compact(harness, backend, *names)
        response = await stream.response()
        assert [key for key, _, _ in events_of(response)][: len(names)] == names

    with_harness(test)


@pytest.mark.costly
@pytest.mark.parametrize("turns", range(40))
def test_snapshot_install_during_catch_up_loses_no_event(turns: int, monkeypatch: pytest.MonkeyPatch) -> None:
    use_small_pages(monkeypatch)

    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        member, leader = harness.member, ServiceHarness(harness.world)
        backend = FakeValueBackend(member.machine.store)
        names = [b"k%02d" % number for number in range(40)]
        puts = rpc.TxnRequest(success=[rpc.RequestOp(request_put=rpc.PutRequest(key=key)) for key in names])
        for one in (harness, leader):
            one.request("KV/Txn", puts)
        backend.commit()
        stream = harness.open(nursery, "Watch/Watch")
        await started(stream, create(range_end=b"l", start_revision=2))
        for _ in range(turns):
            await trio.lowlevel.checkpoint()
        leader.put(b"k-missed")
        before, member.machine = member.machine.revision, leader.member.machine
        backend.close()
        for listener in member.on_installed:
            listener(before)
        found: list[tuple[bytes, int, bool]] = []
        while len(found) < 41:
            found += events_of(await stream.response())
        assert found == [*((name, 2, True) for name in names), (b"k-missed", 3, True)]

    with_harness(test)


@pytest.mark.parametrize("compacted", [2, 3])
def test_snapshot_cancels_a_watch_only_if_it_lacks_a_missed_event(compacted: int) -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        stream = harness.open(nursery, "Watch/Watch")
        await started(stream, create())
        leader = ServiceHarness(harness.world)
        leader.put(b"k")
        leader.put(b"k")
        installed = ServiceHarness(harness.world).member.machine
        installed.store.load(3, compacted, leader.member.machine.store.records())
        harness.member.machine = installed
        for listener in harness.member.on_installed:
            listener(1)
        response = await stream.response()
        if compacted == 2:
            assert events_of(response) == [(b"k", 2, True), (b"k", 3, True)]
        else:
            assert (response.canceled, response.compact_revision, events_of(response)) == (True, 3, [])

    with_harness(test)


@pytest.mark.parametrize("turns", range(30))
def test_watch_that_reuses_a_cancelled_id_gets_only_its_own_events(
    turns: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_small_pages(monkeypatch)

    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        put_forty_keys(harness)
        stream = harness.open(nursery, "Watch/Watch")
        await started(stream, create(range_end=b"l", start_revision=2, watch_id=7))
        for _ in range(turns):
            await trio.lowlevel.checkpoint()
        stream.request(cancel(7))
        stream.request(create(b"m", watch_id=7))
        while not (await stream.response()).created:
            pass
        await harness.world.clock.sleep(0.01)
        harness.put(b"k00")
        harness.put(b"m")
        assert events_of(await stream.response()) == [(b"m", 4, True)]

    with_harness(test)


def test_batch_with_many_deliveries_queues_a_bounded_number(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch_hub, "_MAX_DELIVERIES", 100)

    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        stream = harness.open(nursery, "Watch/Watch")
        for _ in range(20):
            await started(stream, create(b"b", range_end=b"c"))
        puts = [rpc.RequestOp(request_put=rpc.PutRequest(key=b"b%02d" % number)) for number in range(50)]
        harness.request("KV/Txn", rpc.TxnRequest(success=puts))
        assert harness.services.watch.hub.pending_events <= 120
        assert [len((await stream.response()).events) for _ in range(20)] == [50] * 20

    with_harness(test)
