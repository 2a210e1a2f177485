"""v2 watch dispatch with thousands of watchers on one key."""

from __future__ import annotations

import msgspec
import trio
import trio.testing

from tercet.core.v2.store import V2Store
from tercet.core.v2.values import Write
from tercet.net.server.fanout import BATCH_SIZE
from tercet.net.server.v2.watch import Watchers

from tests.support.allocations import held_bytes


async def test_fanout_is_incremental_and_every_watcher_gets_first_event() -> None:
    store = V2Store()
    watchers = Watchers(lambda: store)
    delivered: list[bytes] = []
    watcher_count = 3 * BATCH_SIZE + 10
    for _ in range(watcher_count):
        watchers.register(
            "/a", lambda: True, recursive=False, from_index=0, once=True
        ).callback = delivered.append
    stream = watchers.register("/", lambda: True, recursive=True, from_index=0, once=False)

    def put(value: str) -> None:
        store.write(msgspec.msgpack.encode(Write(method="PUT", path="/a", value=value, now=1)))
        watchers.dispatch([store.last_event])

    async with trio.open_nursery() as nursery:
        nursery.start_soon(watchers.run)
        await trio.testing.wait_all_tasks_blocked()
        put("first")
        assert len(delivered) == BATCH_SIZE - 1  # plus the stream; the rest follow after a yield
        put("second")
        assert len(delivered) == BATCH_SIZE - 1
        await trio.testing.wait_all_tasks_blocked()
        assert len(delivered) == watcher_count and all(b"first" in body for body in delivered)
        for value in (b"first", b"second"):
            assert b'"value":"%b"' % value in (await stream.next() or b"")
        nursery.cancel_scope.cancel()


def test_stream_receives_all_events_of_a_batch() -> None:
    store = V2Store()
    watchers = Watchers(lambda: store)
    stream = watchers.register("/", lambda: True, recursive=True, from_index=0, once=False)
    events = []
    for value in ("first", "second"):
        store.write(msgspec.msgpack.encode(Write(method="PUT", path="/a", value=value, now=1)))
        events.append(store.last_event)
    watchers.dispatch(events)
    assert [b"second" in stream.take() for _ in events] == [False, True]


def test_streams_hold_no_copy_of_the_history() -> None:
    store, size = V2Store(), 100_000
    watchers = Watchers(lambda: store)
    for _ in range(5):
        store.write(msgspec.msgpack.encode(Write(method="PUT", path="/a", value="x" * size, now=1)))
    with held_bytes(__file__) as measure:
        stream = watchers.register("/", lambda: True, recursive=True, from_index=1, once=False)
        assert measure() < size
    assert b'"modifiedIndex":1,' in stream.take()
