"""v2 watch dispatch with thousands of watchers on one key."""

from __future__ import annotations

import msgspec
import trio
import trio.testing

from tercet.core.v2.store import V2Store
from tercet.core.v2.values import Write
from tercet.net.server.fanout import TOLD_AT_ONCE
from tercet.net.server.v2.watch import Watchers


async def test_fanout_is_incremental_and_every_watcher_gets_first_event() -> None:
    store = V2Store()
    watchers = Watchers(lambda: store)
    told: list[bytes] = []
    crowd = 3 * TOLD_AT_ONCE + 10
    for _ in range(crowd):
        watchers.enter("/a", recursive=False, from_index=0, once=True).answer = told.append
    stream = watchers.enter("/", recursive=True, from_index=0, once=False)

    def put(value: str) -> None:
        store.write(msgspec.msgpack.encode(Write(method="PUT", path="/a", value=value, now=1)))
        watchers.tell([store.newest])

    async with trio.open_nursery() as nursery:
        nursery.start_soon(watchers.run)
        await trio.testing.wait_all_tasks_blocked()
        put("first")
        assert len(told) == TOLD_AT_ONCE - 1  # plus the stream; the rest follow after a yield
        put("second")
        assert len(told) == TOLD_AT_ONCE - 1
        await trio.testing.wait_all_tasks_blocked()
        assert len(told) == crowd and all(b"first" in body for body in told)
        for value in (b"first", b"second"):
            assert b'"value":"%b"' % value in (await stream.next() or b"")
        nursery.cancel_scope.cancel()


def test_stream_receives_all_events_of_a_batch() -> None:
    store = V2Store()
    watchers = Watchers(lambda: store)
    stream = watchers.enter("/", recursive=True, from_index=0, once=False)
    events = []
    for value in ("first", "second"):
        store.write(msgspec.msgpack.encode(Write(method="PUT", path="/a", value=value, now=1)))
        events.append(store.newest)
    watchers.tell(events)
    assert [b"second" in body for body in stream.bodies] == [False, True]
