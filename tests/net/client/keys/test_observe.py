"""An ``Observer`` follows a range on one watch, and reads the range again only when it must."""

from __future__ import annotations

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from tercet.core.errors import Rejected
from tercet.core.rpc_errors import (
    NO_LEADER,
    PERMISSION_DENIED,
)
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.keys.local_copy import DerivedCopy, DictCopy
from tercet.net.client.keys.observe import CATCH_UP_SECONDS, IDLE_SECONDS, Observer
from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.encoding import decode, prefix_span
from tercet.net.client.rpc.errors import (
    Unreachable,
)
from tercet.net.client.rpc.values import Delete, Event, KeyValue, Put

from tests.support.net.client.proxy import (
    Proxy,
    Request,
    disconnect,
    hang,
    overwrite,
    proxied,
    takes,
)


def observe(client: RpcClient, **options: bool) -> Observer[dict[str, str]]:
    return Observer(client, prefix_span("k/"), DictCopy(decode, len("k/")), **options)


async def assert_no_new_state(states: Observer[dict[str, str]], seconds: float = 0.2) -> None:
    with pytest.raises(trio.TooSlowError), trio.fail_after(seconds):
        await anext(states)


def range_reads(proxy: Proxy) -> str:
    """Return the host of each read of a whole range."""
    requests = [*proxy.requests["Range"], *proxy.requests["RangeStream"]]
    reads = (request for request in requests if rpc.RangeRequest.FromString(request.messages[0]).range_end)
    return "".join(request.link.remote for request in reads)


@proxied()
async def test_observer_needs_one_read_and_one_watch_and_yields_only_new_states(proxy: Proxy) -> None:
    async with proxy.client(request_timeout=1) as client:
        states = observe(client)
        assert await anext(states) == {}
        for value in "123":
            await client.put(b"k/a", value.encode())
            await client.put(b"other", b"")
            assert await anext(states) == {"a": value}
        await client.put(b"k/a", b"3")
        await assert_no_new_state(states, seconds=5 * IDLE_SECONDS)
        await client.txn((), [Delete(b"k/a"), Put(b"k/c", b"4"), Put(b"k/b", b"5")])
        assert list((await anext(states)).items()) == [("b", "5"), ("c", "4")]
        assert (range_reads(proxy), proxy.hosts("Watch"), proxy.hosts("Status")) == ("a", "a", "a")


async def delay_each_response(request: Request) -> None:
    sender, receiver = trio.open_memory_channel[bytes](100)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(request.forward, sender.send_nowait)
        async for response in receiver:
            await trio.sleep(0.3)
            request.respond(response)


@proxied()
async def test_state_has_each_acknowledged_write_although_the_watch_trails(proxy: Proxy) -> None:
    async with proxy.client() as client:
        proxy.always("Watch", delay_each_response)
        states = observe(client)
        await anext(states)
        await assert_no_new_state(states)
        for number in range(20):
            await client.put(b"k/a", b"%d" % number)
        with trio.fail_after(1):
            assert await anext(states) == {"a": "19"}
        assert range_reads(proxy) == "aa"
        await trio.sleep(0.1)
        assert proxy.open_methods() == []


@proxied()
async def test_reader_with_short_timeouts_gets_the_state_although_the_watch_trails(proxy: Proxy) -> None:
    async with proxy.client() as client:
        proxy.always("Watch", delay_each_response)
        states = observe(client)
        state = await anext(states)
        await client.put(b"k/a", b"1")
        with trio.fail_after(5):
            while not state:
                await client.put(b"other", b"")
                with trio.move_on_after(CATCH_UP_SECONDS / 2):
                    state = await anext(states)
        assert (state, range_reads(proxy)) == ({"a": "1"}, "aa")


@proxied()
async def test_server_that_may_reorder_progress_is_read_again_instead(proxy: Proxy) -> None:
    for fault in (overwrite(rpc.StatusResponse(version="3.4.23")), PERMISSION_DENIED):
        async with proxy.client() as client:
            proxy.always("Status", fault)
            states = observe(client)
            await anext(states)
            await client.put(b"k/a", b"1")
            assert (await anext(states), range_reads(proxy)) == ({"a": "1"}, "a")
            await client.delete(b"k/a")
            await client.put(b"other", b"")
            assert (await anext(states), range_reads(proxy)) == ({}, "aa")
            assert len(proxy.requests["Watch"][0].messages) == 1


@proxied()
async def test_version_of_each_new_server_is_checked_before_a_request_for_progress(proxy: Proxy) -> None:
    async with proxy.client() as client:
        states = observe(client)
        for value, reads in (("1", "a"), ("2", "abb")):
            await anext(states)
            await client.put(b"k/a", value.encode())
            await client.put(b"other", b"")
            assert (await anext(states), range_reads(proxy)) == ({"a": value}, reads)
            proxy.always("Status", overwrite(rpc.StatusResponse(version="3.4.23")))
            proxy.inject("Range", disconnect)
            await client.get(b"other")
            await client.delete(b"k/a")


@proxied()
async def test_events_are_not_compared_with_a_revision_from_another_connection(proxy: Proxy) -> None:
    async with proxy.client() as client:
        states = observe(client)
        await anext(states)
        await client.put(b"k/a", b"1")
        proxy.inject("Range", disconnect)
        assert (await anext(states), range_reads(proxy)) == ({"a": "1"}, "ab")


@proxied()
async def test_watch_of_an_idle_observer_ends_and_resumes_without_a_read(proxy: Proxy) -> None:
    async with proxy.client() as client:
        states = observe(client)
        await anext(states)
        for value in "12":
            await client.put(b"k/a", value.encode())
            assert await anext(states) == {"a": value}
            assert proxy.open_methods() == ["Watch"]
            await trio.sleep(2 * IDLE_SECONDS + 0.1)
            assert proxy.open_methods() == []
        await assert_no_new_state(states)
        del states
        await trio.sleep(2 * IDLE_SECONDS + 0.1)
        assert (proxy.open_methods(), range_reads(proxy)) == ([], "a")


@proxied()
async def test_observer_reads_again_after_a_compaction_of_its_next_change(proxy: Proxy) -> None:
    async with proxy.client() as client:
        await client.put(b"k/a", b"1")
        states = observe(client)
        await anext(states)
        deletion = await client.delete(b"k/a")
        await client.compact(deletion.header.revision)
        assert (await anext(states), range_reads(proxy)) == ({}, "aa")


@proxied()
async def test_first_state_has_a_timeout_unless_the_observer_waits(proxy: Proxy) -> None:
    async with proxy.client(request_timeout=1) as client:
        proxy.always("RangeStream", NO_LEADER)
        with takes(1), pytest.raises(Unreachable):
            await anext(observe(client))
        await assert_no_new_state(observe(client, wait=True), seconds=1.5)
        assert len(proxy.requests["Range"]) < 15
        proxy.always("RangeStream", PERMISSION_DENIED)
        with takes(0), pytest.raises(Rejected):
            await anext(observe(client))


@proxied()
async def test_observer_reads_again_after_each_lost_stream_or_connection(proxy: Proxy) -> None:
    async with proxy.client() as client:
        states = observe(client)
        await anext(states)
        proxy.inject("Watch", *[disconnect] * 5)
        await assert_no_new_state(states, seconds=0.4)
        assert range_reads(proxy) == "abcabc"
        client.rotate()
        await assert_no_new_state(states)
        assert range_reads(proxy) == "abcabca"


@proxied()
async def test_step_that_is_cancelled_after_its_event_loses_no_change(proxy: Proxy) -> None:
    async with proxy.client() as client:
        states = observe(client)
        await anext(states)
        await client.put(b"k/a", b"1")
        proxy.inject("Range", hang)
        await assert_no_new_state(states)
        assert await anext(states) == {"a": "1"}
        assert proxy.hosts("Watch") == "a"


#: As strings, the last two keys have the opposite order.
KEYS = st.sampled_from([b"a", b"ab", b"b", b"c", "\ue000".encode(), b"\xff"])
CHANGES = st.lists(st.tuples(KEYS, st.sampled_from([None, b"", b"1"])), max_size=5)


@given(st.lists(st.tuples(CHANGES, st.booleans()), max_size=8))
def test_copies_equal_a_listing(steps: list[tuple[list[tuple[bytes, bytes | None]], bool]]) -> None:
    rows: dict[bytes, KeyValue[bytes]] = {}  # in the order of creation
    as_dict, derived = DictCopy(decode), DerivedCopy(list)
    previous: dict[str, str] = {}
    revision = 0
    for changes, is_read_again in steps:
        for key, value in changes:
            revision += 1
            created_at = rows[key].create_revision if key in rows else revision
            row = rows[key] = KeyValue(key, value or b"", created_at, revision, 1, 0)
            if value is None:
                del rows[key]
            for copy in (as_dict, derived):
                copy.apply([Event("delete" if value is None else "put", row, None)])
        listing = [rows[key] for key in sorted(rows)]
        if is_read_again:
            as_dict.reset(listing)
            derived.reset(listing)
        expected = {decode(row.key): decode(row.value) for row in listing}
        assert as_dict.commit() == (expected != previous)
        assert list(as_dict.state().items()) == list(expected.items())
        as_dict.state()["a"] = "changed by the caller"
        derived.commit()
        assert derived.state() == list(rows.values())
        previous = expected
