"""The messages of gRPC streams. Each test sends the same requests to Tercet and to etcd.

A server may choose where it splits a long result. Each server's messages must follow the rules in
docs/reference/etcd-differences.md#stream-framing, and whatever those rules determine must be equal.
The sizes lie at, below and above the page and batch sizes of both servers.
"""

from __future__ import annotations

import hashlib
import itertools
import queue
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, TypeAlias

import grpc
import pytest

from tercet.core.mvcc.incremental import FIRST_BATCH, PAGE_BYTES, PAGE_KEYS
from tercet.core.wire.proto import election_pb2 as election
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.config.member_config import SharedLimits
from tercet.net.server.services import renewals, snapshots, watch, watcher

from tests.support.e2e.etcd_servers import cluster_of
from tests.support.plugins.tiers import nightly

pytestmark = [pytest.mark.costly, pytest.mark.needs("etcd37")]

TIMEOUT_SECONDS = 120
TXN_PUTS = 100
REQUEST_BYTES_MAX = 1536 << 10
ETCD_FIRST_CHUNK_KEYS = 10
ETCD_WATCH_BATCH_REVISIONS = 1000


def around(*sizes: int) -> list[int]:
    return sorted({size + offset for size in sizes for offset in (-1, 0, 1)})


class Server:
    """A gRPC connection to one server."""

    def __init__(self, channel: grpc.Channel) -> None:
        self._channel = channel

    @contextmanager
    def open(self, path: str, response_type: Any) -> Iterator[tuple[Callable[[Any], None], Any]]:
        """Yield a function that sends a request, or half-closes for None, and an iterator of responses."""
        requests: queue.SimpleQueue[Any] = queue.SimpleQueue()
        method = self._channel.stream_stream(
            path, lambda request: request.SerializeToString(), response_type.FromString
        )
        call = method(iter(requests.get, None), timeout=TIMEOUT_SECONDS)
        try:
            yield requests.put, call
        finally:
            requests.put(None)
            call.cancel()

    def messages(self, path: str, response_type: Any, *requests: Any) -> list[Any]:
        with self.open(path, response_type) as (send, responses):
            for request in (*requests, None):
                send(request)
            return list(responses)

    def call(self, path: str, response_type: Any, request: Any) -> Any:
        method = self._channel.unary_unary(path)
        return response_type.FromString(method(request.SerializeToString(), timeout=TIMEOUT_SECONDS))

    def put(self, keys: Sequence[bytes], value_bytes: int = 1, *, per_revision: int = TXN_PUTS) -> int:
        """Write the keys, and return the last revision."""
        for start in range(0, len(keys), per_revision):
            request = rpc.TxnRequest()
            for key in keys[start : start + per_revision]:
                request.success.add(request_put=rpc.PutRequest(key=key, value=bytes(value_bytes)))
            response = self.call("/etcdserverpb.KV/Txn", rpc.TxnResponse, request)
        return response.header.revision

    def delete(self, key: bytes, range_end: bytes) -> int:
        request = rpc.DeleteRangeRequest(key=key, range_end=range_end)
        return self.call("/etcdserverpb.KV/DeleteRange", rpc.DeleteRangeResponse, request).header.revision

    def grant(self, lease_id: int) -> None:
        request = rpc.LeaseGrantRequest(ID=lease_id, TTL=3600)
        self.call("/etcdserverpb.Lease/LeaseGrant", rpc.LeaseGrantResponse, request)


#: Runs a function on each server, and asserts that the results are equal.
Compare: TypeAlias = Callable[[Callable[[Server], Any]], None]


@pytest.fixture(scope="module")
def compare(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Compare]:
    with ExitStack() as stack:
        servers = []
        for name in ("etcd37", "tercet"):
            cluster = cluster_of(name, tmp_path_factory.mktemp(name))
            cluster.members[0].arguments.append("--unsafe-no-fsync")
            stack.enter_context(cluster)
            options = [("grpc.max_receive_message_length", -1)]
            channel = stack.enter_context(grpc.insecure_channel(cluster.members[0].endpoint, options))
            servers.append(Server(channel))

        def assert_same_result(scenario: Callable[[Server], Any]) -> None:
            expected, actual = map(scenario, servers)
            assert actual == expected

        yield assert_same_result


@pytest.fixture
def prefix(request: pytest.FixtureRequest) -> bytes:
    """A key prefix that no other test uses."""
    return hashlib.sha256(request.node.name.encode()).hexdigest()[:8].encode() + b"/"


def keys_under(prefix: bytes, count: int) -> list[bytes]:
    return [b"%b%05d" % (prefix, number) for number in range(count)]


def end_of(prefix: bytes) -> bytes:
    return prefix + b"\xff"


def digest(messages: Sequence[Any]) -> tuple[int, str]:
    """Summarize keys or events, so that a failed comparison stays short."""
    encoded = b"".join(message.SerializeToString() for message in messages)
    return len(messages), hashlib.sha256(encoded).hexdigest()


def read_range(server: Server, key: bytes, range_end: bytes, **fields: Any) -> Any:
    """Check the framing of a RangeStream, and return its content."""
    request = rpc.RangeRequest(key=key, range_end=range_end, **fields)
    messages = server.messages("/etcdserverpb.KV/RangeStream", rpc.RangeStreamResponse, request)
    parts = [message.range_response for message in messages]
    *earlier, last = parts
    for part in earlier:
        assert [field.name for field, _ in part.ListFields()] == ["kvs"], request
    assert last.kvs or not earlier, request
    assert last.header.cluster_id, request
    kvs = [kv for part in parts for kv in part.kvs]
    return fields, digest(kvs), last.header.revision, last.count, last.more


@pytest.mark.parametrize("keys_only", [False, True])
def test_range_ends_with_its_last_key(compare: Compare, prefix: bytes, keys_only: bool) -> None:
    keys = keys_under(prefix, 2 * PAGE_KEYS + 10)
    sizes = around(1, FIRST_BATCH, ETCD_FIRST_CHUNK_KEYS, PAGE_KEYS - FIRST_BATCH, PAGE_KEYS, 2 * PAGE_KEYS)

    def scenario(server: Server) -> list[Any]:
        older = server.put(keys)
        server.put(keys[:1])
        results = [read_range(server, prefix, end_of(prefix), count_only=True)]
        for revision, size in itertools.product((0, older), sizes):
            fields = {"revision": revision, "keys_only": keys_only}
            results.append(read_range(server, prefix, end_of(prefix), limit=size, **fields))
            results.append(read_range(server, prefix, keys[size], **fields))
            results.append(read_range(server, prefix, keys[size], limit=size, **fields))
        return results

    compare(scenario)


@pytest.mark.parametrize("gap", around(PAGE_KEYS, 2 * PAGE_KEYS))
def test_range_has_no_message_for_absent_keys(compare: Compare, prefix: bytes, gap: int) -> None:
    """Before, between and after two keys lie others that do not exist yet, or no longer."""
    gaps = [prefix + name for name in (b"a", b"c", b"e")]

    def scenario(server: Server) -> list[Any]:
        before = server.put([prefix + b"b", prefix + b"d"])
        for start in gaps:
            server.put(keys_under(start, gap))
            after = server.delete(start, end_of(start))
        server.put([b"other"])
        return [
            read_range(server, prefix, end_of(prefix), revision=revision, limit=limit)
            for revision in (before - 1, before, after, 0)
            for limit in range(4)
        ]

    compare(scenario)


@pytest.mark.parametrize("value_bytes", [PAGE_BYTES // 4 - 100, PAGE_BYTES // 4, PAGE_BYTES])
def test_range_of_large_values_ends_with_its_last_key(
    compare: Compare, prefix: bytes, value_bytes: int
) -> None:
    def scenario(server: Server) -> list[Any]:
        older = server.put(keys_under(prefix, 9), value_bytes, per_revision=1)
        server.put([prefix + b"later"])
        return [
            read_range(server, prefix, end_of(prefix), revision=revision, limit=limit)
            for revision in (0, older)
            for limit in range(11)
        ]

    compare(scenario)


def without_member(response: Any) -> Any:
    """Remove the fields of a header that differ between clusters."""
    response.header.CopyFrom(rpc.ResponseHeader(revision=response.header.revision))
    return response


@contextmanager
def watching(server: Server, prefix: bytes, **fields: Any) -> Iterator[Callable[[int], Any]]:
    """Create a watch. Yield a function that checks the framing up to a revision, and returns the events."""

    def receive_until(last_revision: int) -> Any:
        events: list[Any] = []
        header_revision = 0
        is_continued = False
        while is_continued or not events or events[-1].kv.mod_revision < last_revision:
            response = next(responses)
            assert response.events
            assert (response.watch_id, response.created, response.canceled) == (7, False, False)
            assert response.header.revision >= max(header_revision, response.events[-1].kv.mod_revision)
            if is_continued:
                assert response.header.revision == header_revision
            elif events:
                assert response.events[0].kv.mod_revision > events[-1].kv.mod_revision
            if create.fragment:
                assert response.ByteSize() < REQUEST_BYTES_MAX + (512 << 10) or len(response.events) == 1
            else:
                assert not response.fragment
            events += response.events
            header_revision = response.header.revision
            is_continued = response.fragment
        send(rpc.WatchRequest(cancel_request=rpc.WatchCancelRequest(watch_id=7)))
        return created, digest(events), without_member(next(responses))

    create = rpc.WatchCreateRequest(key=prefix, range_end=end_of(prefix), watch_id=7, **fields)
    with server.open("/etcdserverpb.Watch/Watch", rpc.WatchResponse) as (send, responses):
        send(rpc.WatchRequest(create_request=create))
        created = without_member(next(responses))
        yield receive_until


@pytest.mark.parametrize("per_revision", [1, 3])
def test_replayed_watch_splits_only_between_revisions(
    compare: Compare, prefix: bytes, per_revision: int
) -> None:
    lengths = around(2, watcher._READ_EVENTS // per_revision, ETCD_WATCH_BATCH_REVISIONS)

    def scenario(server: Server) -> list[Any]:
        keys = keys_under(prefix, max(lengths) * per_revision)
        server.put(keys, per_revision=per_revision)
        last = server.delete(keys[0], b"")
        results = []
        # The filter leaves whole batches without an event.
        for length, filters in itertools.product(lengths, ([], [rpc.WatchCreateRequest.NOPUT])):
            with watching(server, prefix, start_revision=last - length + 1, filters=filters) as receive_until:
                results.append(receive_until(last))
        return results

    compare(scenario)


WATCH_BYTES = (watcher.CHUNK_BYTES, watcher._MAX_PENDING_BYTES, REQUEST_BYTES_MAX, watcher._MEASURED_BYTES)
#: The number of keys and the size of their values.
LARGE_REVISIONS = [
    *((count, 1) for count in around(PAGE_KEYS, SharedLimits().watcher_events)),
    *((count, 128 << 10) for size in WATCH_BYTES for count in (size >> 17, (size >> 17) + 1)),
    *(nightly((size >> 17) - 1, 128 << 10) for size in WATCH_BYTES),
]


@pytest.mark.parametrize(("count", "value_bytes"), LARGE_REVISIONS)
def test_large_revision_is_one_response_or_its_fragments(
    compare: Compare, prefix: bytes, count: int, value_bytes: int
) -> None:
    def scenario(server: Server) -> list[Any]:
        server.put(keys_under(prefix, count), value_bytes, per_revision=TXN_PUTS if value_bytes == 1 else 4)
        with (
            watching(server, prefix, prev_kv=True) as receive_whole,
            watching(server, prefix, prev_kv=True, fragment=True) as receive_fragments,
        ):
            revision = server.delete(prefix, end_of(prefix))
            results = [receive_whole(revision), receive_fragments(revision)]
        for fragment in (False, True):
            with watching(
                server, prefix, prev_kv=True, fragment=fragment, start_revision=revision
            ) as receive:
                results.append(receive(revision))
        return results

    compare(scenario)


@pytest.mark.parametrize("count", around(watch._RESPONSES_PER_YIELD))
def test_each_watch_of_a_stream_gets_its_own_responses(compare: Compare, prefix: bytes, count: int) -> None:
    def scenario(server: Server) -> list[Any]:
        with server.open("/etcdserverpb.Watch/Watch", rpc.WatchResponse) as (send, responses):
            for _ in range(count):
                send(rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=prefix)))
            received = list(itertools.islice(responses, count))
            server.put([prefix])
            send(rpc.WatchRequest(progress_request=rpc.WatchProgressRequest()))
            received += sorted(itertools.islice(responses, count), key=lambda response: response.watch_id)
            received.append(next(responses))
        return list(map(without_member, received))

    compare(scenario)


def test_compacted_watch_is_created_and_then_cancelled(compare: Compare, prefix: bytes) -> None:
    def scenario(server: Server) -> list[Any]:
        revision = server.put(keys_under(prefix, 2), per_revision=1)
        compaction = rpc.CompactionRequest(revision=revision, physical=True)
        server.call("/etcdserverpb.KV/Compact", rpc.CompactionResponse, compaction)
        with server.open("/etcdserverpb.Watch/Watch", rpc.WatchResponse) as (send, responses):
            create = rpc.WatchCreateRequest(key=prefix, start_revision=revision - 1)
            send(rpc.WatchRequest(create_request=create))
            return list(map(without_member, itertools.islice(responses, 2)))

    compare(scenario)


@pytest.mark.parametrize(
    "count", around(2, renewals._CALLS_BEFORE_COLLECTING, SharedLimits().peer_calls, PAGE_KEYS)
)
def test_each_renewal_gets_one_response_in_order(compare: Compare, count: int) -> None:
    def scenario(server: Server) -> list[Any]:
        server.grant(count)
        lease_ids = itertools.islice(itertools.cycle((count, count, 1 << 40)), count)  # the last is unknown
        requests = [rpc.LeaseKeepAliveRequest(ID=lease_id) for lease_id in lease_ids]
        responses = server.messages(
            "/etcdserverpb.Lease/LeaseKeepAlive", rpc.LeaseKeepAliveResponse, *requests
        )
        assert len(responses) == count
        return list(map(without_member, responses))

    compare(scenario)


def test_each_proclamation_is_one_message(compare: Compare, prefix: bytes) -> None:
    sizes = (0, 1, 1, PAGE_BYTES, watcher.CHUNK_BYTES)

    def scenario(server: Server) -> Any:
        server.grant(1 << 30)
        campaign = election.CampaignRequest(name=prefix, lease=1 << 30)
        leader = server.call("/v3electionpb.Election/Campaign", election.CampaignResponse, campaign).leader
        with server.open("/v3electionpb.Election/Observe", election.LeaderResponse) as (send, responses):
            send(election.LeaderRequest(name=prefix))
            send(None)
            received = [next(responses)]
            for size in sizes:
                request = election.ProclaimRequest(leader=leader, value=bytes(size))
                server.call("/v3electionpb.Election/Proclaim", election.ProclaimResponse, request)
            received += itertools.islice(responses, len(sizes))
        assert all(response.header.revision >= response.kv.mod_revision for response in received)
        return digest([response.kv for response in received])

    compare(scenario)


@pytest.mark.parametrize("name", ["tercet", "etcd37"])
def test_snapshot_has_full_chunks_and_then_its_hash(name: str, tmp_path: Path) -> None:
    chunk_bytes = snapshots.SNAPSHOT_CHUNK_BYTES
    last_sizes = set()
    with cluster_of(name, tmp_path) as cluster, grpc.insecure_channel(cluster.members[0].endpoint) as channel:
        server = Server(channel)
        for number in range(24):
            server.put([b"%d" % number], 4096 * (number % 7 + 1))
            request = rpc.SnapshotRequest()
            *chunks, last = server.messages(
                "/etcdserverpb.Maintenance/Snapshot", rpc.SnapshotResponse, request
            )
            database = b"".join(chunk.blob for chunk in chunks)
            assert [(len(chunk.blob), chunk.remaining_bytes) for chunk in chunks] == [
                (min(left, chunk_bytes), max(0, left - chunk_bytes))
                for left in range(len(database), 0, -chunk_bytes)
            ]
            assert (last.blob, last.remaining_bytes) == (hashlib.sha256(database).digest(), 0)
            assert {chunk.version for chunk in chunks} == {last.version}
            last_sizes.add(len(chunks[-1].blob))
    if name == "tercet":  # the size of etcd's file depends on the timing of its commits
        assert last_sizes >= {chunk_bytes - 4096, chunk_bytes, 4096}
