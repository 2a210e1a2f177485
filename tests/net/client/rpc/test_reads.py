"""Concurrent reads share a request, but each has its own result, deadline and cancellation."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from math import inf
from typing import Any

import pytest
import trio

import tercet
from tercet.core.rpc_errors import PERMISSION_DENIED, TIMEOUT
from tercet.core.wire.proto.machines_pb2 import CallManyRequest
from tercet.core.wire.proto.rpc_pb2 import TxnRequest
from tercet.jepsen_like.workloads.features.base import OpenClient
from tercet.net.client.rpc.reads import BATCH_READS_MAX
from tercet.net.statemachine.classes.definition import definition_of

from tests.support.net.client.proxy import Proxy, Request, about, after, forward, hang, proxied, takes


class Shelf(tercet.StateMachine):
    items: tercet.Table[int, list[str]]

    @tercet.command
    def store(self, number: int, text: str) -> None:
        self.items[number] = [text]

    @tercet.query
    def look(self, number: int) -> str | None:
        if number < 0:
            raise tercet.Rejected("negative")
        return self.items[number][0] if number in self.items else None

    @tercet.query
    def append(self, text: str) -> list[str]:
        self.items[0].append(text)
        return self.items[0]


with_shelf = proxied(machines=(definition_of(Shelf),))
queries_and_gets = pytest.mark.parametrize("method", ["CallMany", "Txn"])


async def store(proxy: Proxy, number: int, text: str) -> None:
    db = OpenClient(proxy.direct)
    await db.call(Shelf.store, number, text)
    await db.put(str(number), text)


async def read(db: tercet.Client, method: str, number: int) -> str | None:
    """Make a read whose batches use the gRPC ``method``."""
    return await (db.get(str(number)) if method == "Txn" else db.call(Shelf.look, number))


async def gather(function: Callable[[Any], Awaitable[object]], arguments: Iterable[object]) -> list[Any]:
    """Return the result or the error of a concurrent call for each argument."""
    outcomes: dict[int, object] = {}

    async def call(position: int, argument: object) -> None:
        try:
            outcomes[position] = await function(argument)
        except tercet.TercetError as error:
            outcomes[position] = error

    async with trio.open_nursery() as nursery:
        for position, argument in enumerate(arguments):
            nursery.start_soon(call, position, argument)
    return [outcomes[position] for position in sorted(outcomes)]


@queries_and_gets
@with_shelf
async def test_concurrent_reads_share_bounded_requests_without_log_entries(proxy: Proxy, method: str) -> None:
    await store(proxy, 1, "tea")
    await store(proxy, 2, "")
    before = await proxy.direct.status()
    async with proxy.client() as client:
        results = await gather(partial(read, OpenClient(client), method), range(BATCH_READS_MAX + 3))
    assert results == [None, "tea", ""] + [None] * BATCH_READS_MAX
    assert proxy.hosts(method) == "aa"
    assert proxy.hosts("Call") + proxy.hosts("Range") == "a"
    assert (await proxy.direct.status()).raft_index == before.raft_index
    assert client.statistics() == ((2, 0, 0, 0) if method == "Txn" else (0, 2, 0, 0))


@with_shelf
async def test_gets_of_a_batch_are_linearizable(proxy: Proxy) -> None:
    async with proxy.client() as client:
        await gather(OpenClient(client).get, "abcd")
    [batch] = [TxnRequest.FromString(request.messages[0]) for request in proxy.requests["Txn"]]
    assert [get.request_range.serializable for get in batch.success] == [False] * 3


@pytest.mark.parametrize("serializable", [False, True])
@with_shelf
async def test_queries_of_a_batch_share_no_objects_or_failures(proxy: Proxy, serializable: bool) -> None:
    await store(proxy, 0, "tea")
    async with proxy.client() as client:
        call = partial(OpenClient(client).call, serializable=serializable)
        assert await gather(partial(call, Shelf.append), "abcd") == [["tea", text] for text in "abcd"]
        outcomes = await gather(partial(call, Shelf.look), [0, -1] * 2)
    assert list(map(str, outcomes)) == ["tea", "negative"] * 2
    batches = [CallManyRequest.FromString(request.messages[0]) for request in proxy.requests["CallMany"]]
    assert [batch.serializable for batch in batches] == [serializable] * 2


@queries_and_gets
@with_shelf
async def test_read_does_not_join_a_batch_that_was_sent(proxy: Proxy, method: str) -> None:
    async def delay_the_end(request: Request) -> None:
        await request.forward(request.respond)
        await trio.sleep(0.4)
        request.end()

    await store(proxy, 0, "old")
    async with proxy.client() as client, trio.open_nursery() as nursery:
        proxy.inject(method, delay_the_end)
        read_four = partial(gather, partial(read, OpenClient(client), method), [0] * 4)
        nursery.start_soon(read_four)
        await trio.sleep(0.1)
        await store(proxy, 0, "new")
        assert await read_four() == ["new"] * 4
        assert proxy.open_methods() == [method]


@queries_and_gets
@pytest.mark.parametrize(
    "limits", [(0.1, 0.2, 2), (2, 0.1, 0), (0, 0.1, inf), (inf, 0, 0.2), (0.1, 0.3, 0.2)], ids=str
)
@with_shelf
async def test_each_caller_has_its_own_deadline(proxy: Proxy, method: str, limits: tuple[float, ...]) -> None:
    async def read_within(seconds: float) -> str | None:
        with takes(min(seconds, 0.4)), trio.move_on_after(seconds):
            return await read(db, method, 0)
        return "cancelled"

    await store(proxy, 0, "tea")
    async with proxy.client() as client, trio.open_nursery() as nursery:
        db = OpenClient(client)
        for delayed in ("Call", "Range", method):
            proxy.inject(delayed, after(0.4))
        nursery.start_soon(read, db, method, 0)  # the first read is sent by itself
        await trio.sleep(0.1)
        results = await gather(read_within, limits)
        assert results == ["tea" if seconds > 0.4 else "cancelled" for seconds in limits]
        await trio.sleep(0.01)
        [request] = proxy.requests[method]
        assert request.timeout == about(min(max(limits), client.request_timeout))
        assert method not in proxy.open_methods()


@queries_and_gets
@with_shelf
async def test_batch_is_retried_whole_and_split_after_a_rejection(proxy: Proxy, method: str) -> None:
    await store(proxy, 0, "tea")
    for faults, singles in [([TIMEOUT], 1), ([PERMISSION_DENIED], 4), ([TIMEOUT, PERMISSION_DENIED], 4)]:
        async with proxy.client() as client:
            proxy.inject(method, *faults)
            assert await gather(partial(read, OpenClient(client), method), [0] * 4) == ["tea"] * 4
            assert len(proxy.hosts("Call") + proxy.hosts("Range")) == singles


@with_shelf
async def test_transaction_of_gets_has_the_retries_and_errors_of_a_read(proxy: Proxy) -> None:
    await store(proxy, 0, "tea")
    async with proxy.client() as client:
        txn = partial(OpenClient(client).txn, then=[tercet.Key("0").get()])
        proxy.inject("Txn", TIMEOUT)
        assert (await txn()).results[0].value == "tea"
        proxy.inject("Txn", TIMEOUT, PERMISSION_DENIED)
        with pytest.raises(tercet.Rejected, match="permission denied"):
            await txn()


@queries_and_gets
@with_shelf
async def test_reads_end_by_the_timeout_of_the_client(proxy: Proxy, method: str) -> None:
    for fault in (hang, after(0.3, PERMISSION_DENIED)):
        async with proxy.client(request_timeout=1) as client:
            proxy.always("Call", hang)
            proxy.always("Range", hang)
            proxy.always(method, fault)
            with takes(1):
                errors = await gather(partial(read, OpenClient(client), method), [0] * 4)
            assert all(isinstance(error, tercet.OutcomeUnknown) for error in errors)
            assert len(set(map(id, errors))) == 4


@with_shelf
async def test_rejected_batch_is_followed_by_single_queries(proxy: Proxy) -> None:
    async def send_empty_request(request: Request) -> None:
        request.messages[0] = b""
        await forward(request)

    async def look_repeatedly(number: int) -> list[str | None]:
        return [await OpenClient(client).call(Shelf.look, number) for _ in range(3)]

    await store(proxy, 0, "tea")
    async with proxy.client() as client:
        proxy.always("CallMany", send_empty_request)
        assert await gather(look_repeatedly, [0] * 8) == [["tea"] * 3] * 8
    assert proxy.hosts("CallMany") == "a"


@with_shelf
async def test_queries_beyond_a_full_response_are_sent_again(
    proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tercet.net.server.machines.queries._RESULT_BYTES_PER_JOB", 1)
    monkeypatch.setattr("tercet.net.server.machines.queries.SMALL_BYTES", 15)
    await store(proxy, 0, "tea")
    async with proxy.client() as client:
        results = await gather(partial(OpenClient(client).call, Shelf.append), "abcde")
    assert results == [["tea", text] for text in "abcde"]
    assert proxy.hosts("Call") == "aaa"  # the batch had two results, from two jobs
