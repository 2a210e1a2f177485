"""Tests that merged ``KV.RangeStream`` messages equal the Range response, despite concurrent changes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio

from tercet.core.mvcc import pagination
from tercet.core.mvcc.incremental import finish
from tercet.core.mvcc.pagination import serve_range_in_pages
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.world import World

from tests.support.net.server.service_harness import FakeStream, ServiceHarness
from tests.support.simulated_host import run_in_world

KEYS, VALUE = 60, 100_000


def with_large_values(test: Callable[[ServiceHarness, trio.Nursery], Awaitable[None]]) -> None:
    async def run(world: World) -> None:
        harness = ServiceHarness(world)
        for number in range(KEYS):
            harness.put(b"/big/%03d" % number, bytes(VALUE))
        async with trio.open_nursery() as nursery:
            await test(harness, nursery)
            nursery.cancel_scope.cancel()

    run_in_world(run)


def everything(**fields: Any) -> rpc.RangeRequest:
    return rpc.RangeRequest(key=b"/big/", range_end=b"/big0", **fields)


def begin(harness: ServiceHarness, nursery: trio.Nursery, request: rpc.RangeRequest) -> FakeStream:
    stream = harness.open(nursery, "KV/RangeStream", window=0)
    stream.request(request)
    return stream


@pytest.mark.parametrize("fields", [
    {}, {"limit": 17}, {"limit": 3}, {"revision": 20}, {"keys_only": True}, {"count_only": True},
    {"serializable": True},
    {"sort_order": rpc.RangeRequest.ASCEND}, {"sort_target": rpc.RangeRequest.VERSION},
])  # fmt: skip
def test_merged_messages_equal_the_range_despite_concurrent_writes(fields: dict[str, Any]) -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        request = everything(**fields)
        header = harness.put(b"/other").header
        body = b"".join(finish(serve_range_in_pages(harness.member.machine.store, request)))
        stream = begin(harness, nursery, request)
        parts: list[rpc.RangeResponse] = []
        while not parts or not parts[-1].HasField("header"):
            parts.append((await stream.response()).range_response)
            newest = harness.put(b"/big/000", b"later").header.revision
            harness.request("KV/Compact", rpc.CompactionRequest(revision=newest))
            harness.member.machine.purge(1000)
        await stream.finished.wait()
        assert stream.status == (0, "")
        merged = rpc.RangeResponse()
        for part in parts:
            merged.MergeFrom(part)
            assert part.ByteSize() < 3_000_000
        assert merged.header == header
        merged.ClearField("header")
        assert merged == rpc.RangeResponse.FromString(body)
        long = not {"limit", "count_only", "keys_only"} & fields.keys()
        assert len(parts) > 1 if long and "revision" not in fields else True
        assert [(part.count, part.more) for part in parts[:-1]] == [(0, False)] * (len(parts) - 1)

    with_large_values(test)


@pytest.mark.parametrize("fields", [{"limit": 10}, {"revision": 6}, {}])
def test_last_page_without_keys_is_no_message(
    fields: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pagination, "PAGE_KEYS", 10)

    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        stream = begin(harness, nursery, everything(keys_only=True, **fields))
        part = rpc.RangeResponse()
        while not part.HasField("header"):
            part = (await stream.response()).range_response
            assert part.kvs

    with_large_values(test)


def test_slow_client_limits_how_much_is_read() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        counts: list[int] = []
        store = harness.member.machine.store
        read = store.value_cache.data_of_all
        harness.member.machine.store.value_cache = _Counting(store.value_cache, counts, read)  # type: ignore[assignment]
        stream = begin(harness, nursery, everything())
        await stream.response()
        await harness.world.clock.sleep(1)
        assert sum(counts) < KEYS

    with_large_values(test)


class _Counting:
    """Counts the records that are read."""

    def __init__(self, inner: Any, counts: list[int], read: Callable[..., list[bytes]]) -> None:
        self._inner, self._entry_queue, self._read = inner, counts, read

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    def data_of_all(self, records: Any) -> list[bytes]:
        self._entry_queue.append(len(records))
        return self._read(records)


@pytest.mark.parametrize(("request_", "status"), [
    (rpc.RangeRequest(), (3, "etcdserver: key is not provided")),
    (everything(sort_order=7), (3, "etcdserver: invalid sort option")),
    (everything(sort_order=rpc.RangeRequest.DESCEND, min_mod_revision=1),
     (12, "RangeStream does not support custom sort orders")),
    (everything(sort_order=rpc.RangeRequest.ASCEND, sort_target=rpc.RangeRequest.VALUE),
     (12, "RangeStream does not support custom sort orders")),
    (everything(max_create_revision=9), (12, "RangeStream does not support revision filters")),
    (everything(revision=10_000), (11, "etcdserver: mvcc: required revision is a future revision")),
])  # fmt: skip
def test_unsupported_request_is_rejected_before_any_response(
    request_: rpc.RangeRequest, status: tuple[int, str]
) -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        stream = begin(harness, nursery, request_)
        await stream.finished.wait()
        assert stream.status == status

    with_large_values(test)


def test_paused_reader_is_ended_after_a_compaction_and_releases_its_revision() -> None:
    async def test(harness: ServiceHarness, nursery: trio.Nursery) -> None:
        stream = begin(harness, nursery, everything())
        await stream.response()
        await harness.world.clock.sleep(60)
        assert stream.status is None, "a pause alone does not end the stream"
        newest = harness.put(b"/big/000", b"later").header.revision
        harness.request("KV/Compact", rpc.CompactionRequest(revision=newest))
        await harness.world.clock.sleep(7)
        assert stream.status == (11, "etcdserver: mvcc: required revision has been compacted")
        assert not harness.member.machine.store.compaction_blocked

    with_large_values(test)
