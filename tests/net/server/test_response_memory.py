"""Tests that clients that never read take bounded memory on a simulated member, while others are served."""

from __future__ import annotations

import json
from base64 import b64encode
from contextlib import closing

import pytest
import trio

from tercet.core.errors import OutcomeUnknown
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.http2.frames import window_frame
from tercet.core.wire.proto import election_pb2 as electionpb
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.cli.ctl.raw_watch import RawWatch
from tercet.net.client.rpc.client import open_client
from tercet.net.client.rpc.values import Get, Put
from tercet.net.common import response_memory
from tercet.net.common.response_memory import Account, ResponseMemory
from tercet.net.server import read_scheduler
from tercet.net.server.loopback_call import CallbackCall
from tercet.net.server.services import kv, range_stream, watch, watch_hub, write_responses
from tercet.net.world import Connection
from tercet.sim.faults.slow_work import grpc_without_window

from tests.support.allocations import held_bytes
from tests.support.net.server.large_responses import (
    KEYS,
    RANGE,
    REQUESTS,
    VALUE,
    Member,
    on_member,
    post,
)
from tests.support.plugins.tiers import nightly_except


@pytest.mark.costly
@pytest.mark.parametrize(
    "kind", nightly_except(REQUESTS, ["range", "write-txn", "range-stream", "json-watch", "websocket"])
)
def test_clients_that_never_read_stay_within_the_limits_and_do_not_block_others(kind: str) -> None:
    async def test(member: Member) -> None:
        clock, memory = member.world.clock, member.memory
        connections = [await member.send(REQUESTS[kind]()) for _ in range(40)]
        for _ in range(10):
            await clock.sleep(0.1)
            held = sorted(account.held for account in memory.holders)
            assert sum(held[:-1]) <= response_memory.MEMBER_BYTES_MAX
            assert held[-1] <= 2 * KEYS * VALUE + response_memory.CONNECTION_BYTES
        assert memory.total > response_memory.MEMBER_BYTES / 2
        began = clock.monotonic()
        await member.client.put(b"small", b"1")
        assert (await member.client.get(b"small")).count == 1
        assert (await member.client.get(b"s", range_end=b"t")).count == 1
        assert clock.monotonic() - began < 0.1
        assert len((await member.client.get(b"k/", range_end=b"k0")).kvs) == KEYS
        assert clock.monotonic() - began < 5 * response_memory.STALL_SECONDS
        for connection in connections:
            connection.close()
        await clock.sleep(1)
        assert (memory.total, memory.holders) == (0, {})

    on_member(test)


@pytest.mark.costly
def test_clients_that_read_wait_for_memory_and_are_not_disconnected() -> None:
    async def read(member: Member) -> None:
        async with open_client(member.world, member.cluster.endpoints, request_timeout=20) as client:
            assert len((await client.get(b"k/", range_end=b"k0")).kvs) == KEYS

    async def test(member: Member) -> None:
        async with trio.open_nursery() as nursery:
            for _ in range(20):
                nursery.start_soon(read, member)
        assert (member.memory.evictions, member.memory.total) == (0, 0)

    on_member(test)


@pytest.mark.costly
@pytest.mark.parametrize("size", [1, 2 * VALUE])
def test_watch_events_do_not_wait_for_unread_ranges_of_their_connection(size: int) -> None:
    """As in etcd's TestWatchDelayForEvent, where large ranges share the connection of a watch."""

    async def test(member: Member) -> None:
        create = rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"w")).SerializeToString()
        calls = [("/etcdserverpb.Watch/Watch", create), ("/etcdserverpb.KV/Range", RANGE.SerializeToString())]
        connection = await member.send(grpc_without_window(calls, ()) + window_frame(1, 60_000))
        await member.world.clock.sleep(0.1)
        assert member.memory.total > response_memory.CONNECTION_BYTES
        for number in range(10):
            value = bytes(size) + b"event %d" % number
            await member.client.put(b"w", value)
            with trio.fail_after(0.5):
                await read_until(connection, value)

    on_member(test)


def test_transaction_that_repeats_a_range_beyond_the_limit_is_rejected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(kv, "TXN_RESPONSE_BYTES_MAX", 3 * KEYS * VALUE)

    async def test(member: Member) -> None:
        everything = Get(b"k/", range_end=b"k0")
        assert len((await member.client.txn((), [everything] * 2)).responses) == 2
        with pytest.raises(RpcError, match="the response exceeds 60000 bytes"):
            await member.client.txn((), [everything] * 100)
        assert member.memory.total == 0

    on_member(test)


def test_write_transaction_that_repeats_a_range_is_applied_without_its_response(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(write_responses, "RESPONSE_BYTES_MAX", 3 * KEYS * VALUE)

    async def test(member: Member) -> None:
        client, everything = member.client, Get(b"k/", range_end=b"k0")
        assert len((await client.txn((), [Put(b"a", b"1"), everything, everything])).responses) == 3
        counters = member.cluster.replicas["n1"].machine.counters
        before = counters.response_bytes
        async with client.watch(b"b") as changes:
            with pytest.raises(OutcomeUnknown, match="the request was applied"):
                await client.txn((), [everything] * 100 + [Put(b"b", b"2")])
            assert len((await changes.receive()).events) == 1
        assert counters.response_bytes - before < 5 * KEYS * VALUE

    on_member(test)


def test_deletion_with_too_many_previous_values_is_applied_without_its_response(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(write_responses, "RESPONSE_BYTES_MAX", KEYS * VALUE // 2)

    async def test(member: Member) -> None:
        client = member.client
        assert len((await client.delete(b"k/00", range_end=b"k/05", prev_kv=True)).prevs) == 5
        with pytest.raises(OutcomeUnknown, match="the request was applied"):
            await client.delete(b"k/", range_end=b"k0", prev_kv=True)
        assert not (await client.get(b"k/", range_end=b"k0")).count
        assert not member.cluster.replicas["n1"].machine.store._pins

    on_member(test)


@pytest.mark.costly
def test_write_responses_that_are_not_read_delay_a_compaction_for_a_bounded_time() -> None:
    async def test(member: Member) -> None:
        clock = member.world.clock
        store = member.cluster.replicas["n1"].machine.store
        await member.send(REQUESTS["write-txn"]())
        await clock.sleep(0.5)
        await member.client.put(b"k/00", b"new")
        await member.client.compact(store.revision)
        await clock.sleep(write_responses.PIN_SECONDS - 1)
        assert store.compaction_blocked
        await clock.sleep(2)
        assert not store.compaction_blocked

    on_member(test)


LARGE = 100_000
V2_LIST = b"GET /v2/keys/d HTTP/1.1\r\nHost: n1\r\n\r\n"


async def read_until(connection: Connection, end: bytes) -> bytes:
    data = b""
    while not data.endswith(end):
        received = await connection.receive(LARGE)
        assert received, "the member has closed the connection"
        data += received
    return data


async def put_v2(member: Member, count: int, size: int) -> None:
    for number in range(count):
        head = b"PUT /v2/keys/d/%d?noValueOnSuccess=true HTTP/1.1\r\nHost: n1\r\n" % number
        head += b"Content-Type: application/x-www-form-urlencoded\r\nContent-Length: %d\r\n\r\n" % (size + 6)
        await read_until(await member.send(head + b"value=" + b"x" * size), b"}\n")


@pytest.mark.costly
@pytest.mark.parametrize("kind", ["observe", "time-to-live"])
def test_calls_that_wait_for_their_client_hold_no_copy_of_their_response(kind: str) -> None:
    """Such copies are in no account, so this test measures the allocations."""

    async def test(member: Member) -> None:
        if kind == "observe":
            await member.client.put(b"e/1", bytes(LARGE))
            call = ("/v3electionpb.Election/Observe", electionpb.LeaderRequest(name=b"e").SerializeToString())
        else:
            lease = (await member.client.lease_grant(60)).id
            await member.client.put(b"k" * LARGE, b"", lease=lease)
            message = rpc.LeaseTimeToLiveRequest(ID=lease, keys=True).SerializeToString()
            call = ("/etcdserverpb.Lease/LeaseTimeToLive", message)
        with held_bytes(__file__) as measure:
            await member.send(grpc_without_window([call] * 100, ()))
            await member.world.clock.sleep(1)
            held = measure()
        assert held < 30 * LARGE

    on_member(test)


@pytest.mark.costly
@pytest.mark.parametrize("query", [b"", b"?quorum=true"])
def test_v2_clients_that_read_wait_for_memory_and_are_not_disconnected(query: bytes) -> None:
    async def read(member: Member) -> None:
        connection = await member.send(V2_LIST.replace(b"/d", b"/d" + query))
        assert (await read_until(connection, b"\r\n0\r\n\r\n")).count(b'"value"') == KEYS

    async def test(member: Member) -> None:
        await put_v2(member, KEYS, VALUE)
        async with trio.open_nursery() as nursery:
            for _ in range(10):
                nursery.start_soon(read, member)
        await member.world.clock.sleep(0.1)
        assert (member.memory.evictions, member.memory.total) == (0, 0)

    on_member(test)


@pytest.mark.costly
@pytest.mark.parametrize(("path", "body"), [
    ("machine/call", {"machine": "text", "method": "get"}),
    ("election/leader", {"name": b64encode(b"e").decode()}),
    ("kv/range", {"key": b64encode(b"e/1").decode()}),
])  # fmt: skip
def test_readers_of_one_large_value_wait_for_memory(
    path: str, body: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tercet.net.server.http.connection.BUFFER_BYTES", 200)  # must be below a piece

    async def read(member: Member) -> None:
        connection = await member.send(post(path, json.dumps(body)))
        await member.world.clock.sleep(0.1)
        assert (await read_until(connection, b"\r\n0\r\n\r\n")).startswith(b"HTTP/1.1 200")

    async def test(member: Member) -> None:
        await member.client.put(b"e/1", bytes(KEYS * VALUE // 2))
        async with trio.open_nursery() as nursery:
            for _ in range(20):
                nursery.start_soon(read, member)
        await member.world.clock.sleep(0.1)
        assert (member.memory.evictions, member.memory.total) == (0, 0)

    on_member(test, has_machine=True)


def test_json_response_in_one_part_counts_while_it_is_converted() -> None:
    account, size = Account(ResponseMemory(), lambda: None), 1 << 20
    CallbackCall(b"", {}, lambda _: None, account=account).reply(bytes(size))
    assert account.held == size


def test_range_streams_beyond_the_waiting_limit_are_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(range_stream, "WAITING_MAX", 5)

    async def test(member: Member) -> None:
        await member.send(REQUESTS["range-stream"]())
        await member.world.clock.sleep(0.5)
        assert 5 < sum(member.cluster.members["n1"].server.calls_in_flight().values()) < 15

    on_member(test)


@pytest.mark.costly
@pytest.mark.parametrize("from_history", [False, True])
def test_client_receives_a_revision_that_fits_in_no_response(
    monkeypatch: pytest.MonkeyPatch, from_history: bool
) -> None:
    monkeypatch.setattr(watch, "RESPONSE_BYTES_MAX", KEYS * VALUE // 2)

    async def test(member: Member) -> None:
        client, revision = member.client, KEYS + 2
        if from_history:
            await client.delete(b"k/", range_end=b"k0")
        async with (
            client.watch(b"k/", range_end=b"k0", start_revision=revision, prev_kv=True) as large,
            client.watch(b"k/", range_end=b"k0", start_revision=revision) as small,
        ):
            await client.delete(b"k/", range_end=b"k0")
            assert len((await small.receive()).events) == KEYS
            assert len((await large.receive()).events) == KEYS
        create = rpc.WatchCreateRequest(key=b"k/", range_end=b"k0", start_revision=revision, prev_kv=True)
        with closing(RawWatch(client, create)) as watch_of_tercetctl:
            assert len((await watch_of_tercetctl.receive()).events) == KEYS

    on_member(test)


def test_client_that_never_reads_a_large_revision_holds_only_a_few_fragments() -> None:
    async def test(member: Member) -> None:
        await member.client.delete(b"k/", range_end=b"k0")
        create = rpc.WatchCreateRequest(
            key=b"k/", range_end=b"k0", start_revision=KEYS + 2, prev_kv=True, fragment=True
        )
        message = rpc.WatchRequest(create_request=create).SerializeToString()
        await member.send(grpc_without_window([("/etcdserverpb.Watch/Watch", message)], ()))
        await member.world.clock.sleep(0.5)
        assert VALUE < member.memory.total < KEYS * VALUE / 4

    on_member(test, knobs={"watch.chunk_bytes": 500})


@pytest.mark.costly
def test_queues_of_blocked_watchers_are_dropped_when_their_sum_is_large(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(watch_hub, "_QUEUED_BYTES", 4 * VALUE)

    async def test(member: Member) -> None:
        creates = (rpc.WatchCreateRequest(key=b"k/%02d" % number) for number in range(KEYS))
        messages = (rpc.WatchRequest(create_request=create).SerializeToString() for create in creates)
        await member.send(grpc_without_window([("/etcdserverpb.Watch/Watch", one) for one in messages], ()))
        await member.world.clock.sleep(0.1)
        for number in range(3 * KEYS):
            await member.client.txn((), [Put(b"k/%02d" % (number % KEYS), bytes(VALUE))])
        assert member.cluster.services["n1"].watch.hub.pending_events <= 8

    on_member(test)


def test_responses_that_cannot_wait_close_the_connection_that_has_stalled_longest() -> None:
    memory, closed = ResponseMemory(), list[str]()
    reading, stalled, largest, new = (
        Account(memory, lambda name=name: closed.append(name))  # type: ignore[misc]
        for name in ("reading", "stalled", "largest", "new")
    )
    share = response_memory.MEMBER_BYTES_MAX // 2
    largest.set_unread(10 * share)
    reading.set_unread(share)
    stalled.set_unread(share)
    reading.set_unread(share // 2, sent=share // 2)
    assert not closed
    new.set_unread(share)
    assert closed == ["stalled"]


def test_connection_limit_counts_exactly_the_bytes_of_streams() -> None:
    account = Account(ResponseMemory(), lambda: None)
    for unread, unary in ((100, 60), (90, 50), (50, 50), (0, 0)):
        account.set_unread(unread, unary=unary)
        with trio.run(account.reserve, 7):
            assert (account.held, account.streamed) == (unread + 7, unread - unary + 7)
        assert account.streamed == unread - unary


def test_unread_watch_responses_stop_at_the_limit_of_their_connection() -> None:
    async def test(member: Member) -> None:
        await member.send(REQUESTS["watch"]())
        await member.world.clock.sleep(0.5)
        assert 0 <= member.memory.total - response_memory.CONNECTION_BYTES < 3 * VALUE

    on_member(test)


@pytest.mark.costly
@pytest.mark.parametrize("kind", ["range", "json-range"])
def test_slow_readers_do_not_block_a_large_read_and_are_not_closed(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The slow clients read at exactly the documented rate, scaled down."""
    monkeypatch.setattr(response_memory, "PROGRESS_BYTES", 1000)
    monkeypatch.setattr("tercet.net.server.sending._WAIT_BYTES", 250)
    monkeypatch.setattr("tercet.net.server.http.connection.BUFFER_BYTES", 200)  # must be below a piece
    path = "/etcdserverpb.KV/Range"

    async def read_slowly(member: Member) -> None:
        grpc_range = grpc_without_window([(path, RANGE.SerializeToString())], ())
        connection = await member.send(grpc_range if kind == "range" else REQUESTS[kind]())
        while True:
            await member.world.clock.sleep(response_memory.STALL_SECONDS / 4)
            if kind == "range":
                await connection.send_all(window_frame(1, 250))
            assert await connection.receive(LARGE if kind == "range" else 250)

    async def test(member: Member) -> None:
        clock = member.world.clock
        for number in range(KEYS, KEYS + 10):
            await member.client.put(b"k/%02d" % number, bytes(VALUE))
        async with trio.open_nursery() as nursery:
            for _ in range(2):
                nursery.start_soon(read_slowly, member)
                await clock.sleep(1)
                with trio.fail_after(3 * response_memory.STALL_SECONDS):
                    response = await member.client.call(path, RANGE, rpc.RangeResponse.FromString)
                assert len(response.kvs) == KEYS + 10
            assert sum(account.slow > KEYS * VALUE for account in member.memory.holders) == 2
            nursery.cancel_scope.cancel()
        assert not member.memory.evictions

    on_member(test, knobs={"response_memory.slow_bytes": 3 * KEYS * VALUE})


def test_slow_readers_beyond_their_limit_keep_counting_against_the_member() -> None:
    async def test(member: Member) -> None:
        memory, size = member.memory, response_memory.SLOW_BYTES
        exempt, waiter, *readers = (Account(memory, lambda: None) for _ in range(5))
        assert exempt.try_add(10 * size)
        waiter.when_room(10 * size, lambda: None)
        for _ in range(6):
            for reader in readers if readers[1].slow else readers[:2]:
                reader.set_unread(size, sent=response_memory.PROGRESS_BYTES)
            await member.world.clock.sleep(0.5)
        assert sorted(reader.slow for reader in readers) == [0, size, size]
        assert (memory.counted, memory.evictions) == (11 * size, 0)

    on_member(test)


def test_large_response_is_rejected_only_while_the_host_lacks_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(read_scheduler, "MEMORY_CHECK_BYTES", 10 * VALUE)

    async def test(member: Member) -> None:
        client = member.client
        everything = Get(b"k/", range_end=b"k0")
        member.memory.has_free_memory = lambda _: False
        with pytest.raises(RpcError, match="paginate"):
            await client.get(b"k/", range_end=b"k0", limit=100)
        with pytest.raises(RpcError, match="paginate"):
            await client.txn([], [everything])
        with pytest.raises(OutcomeUnknown, match="was applied"):
            await client.txn([], [Put(b"k/new", b""), everything])
        assert member.memory.total == 0
        assert len((await client.get(b"k/", range_end=b"k0", limit=5)).kvs) == 5
        member.memory.has_free_memory = lambda size: size <= read_scheduler.MEMORY_RESERVE_BYTES
        assert len((await client.get(b"k/", range_end=b"k0", limit=100)).kvs) == KEYS + 1
        gateway = await member.send(REQUESTS["json-range"]())  # it needs room for a copy too
        status_line = b""
        while b"\n" not in status_line:
            status_line += await gateway.receive(100)
        assert status_line.startswith(b"HTTP/1.1 429")

    on_member(test)
