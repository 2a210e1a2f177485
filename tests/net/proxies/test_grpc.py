"""The gRPC proxy: namespace rewriting of requests and responses, and stream flow control."""

from __future__ import annotations

from functools import partial
from typing import cast

import pytest
import trio

from tercet.core.rpc_errors import EMPTY_KEY, RpcError
from tercet.core.wire.proto import election_pb2 as election
from tercet.core.wire.proto import kv_pb2 as kv
from tercet.core.wire.proto import lock_pb2 as lock
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.services import METHODS
from tercet.net.client.rpc.channel import Call
from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.connection import GrpcConnection
from tercet.net.client.rpc.response import framed
from tercet.net.common.call import StreamCall
from tercet.net.config.member_config import MemberConfig
from tercet.net.proxies.grpc.namespace import Namespace
from tercet.net.proxies.grpc.relay import Relay
from tercet.net.proxies.grpc.server import ProxyConfig, run_proxy
from tercet.net.world import World

from tests.support.simulated_host import run_in_world

SPACE = Namespace(b"ns/")
KV = "/etcdserverpb.KV/"


@pytest.mark.parametrize(("requested", "meant"), [
    ((b"k", b""), (b"ns/k", b"")),
    ((b"a", b"c"), (b"ns/a", b"ns/c")),
    ((b"a", b"\0"), (b"ns/a", b"ns0")),
    ((b"", b"\0"), (b"ns/", b"ns0")),
    ((b"\0", b"\0"), (b"ns/\0", b"ns0")),
])  # fmt: skip
def test_namespace_confines_ranges_to_prefix(
    requested: tuple[bytes, bytes], meant: tuple[bytes, bytes]
) -> None:
    for path, kind in ((f"{KV}Range", rpc.RangeRequest), (f"{KV}DeleteRange", rpc.DeleteRangeRequest)):
        sent = kind.FromString(
            SPACE.request(path, kind(key=requested[0], range_end=requested[1]).SerializeToString())
        )
        assert (sent.key, sent.range_end) == meant
    create = rpc.WatchCreateRequest(key=requested[0], range_end=requested[1], start_revision=7)
    watch = rpc.WatchRequest(create_request=create).SerializeToString()
    sent_watch = rpc.WatchRequest.FromString(SPACE.request("/etcdserverpb.Watch/Watch", watch))
    assert (sent_watch.create_request.key, sent_watch.create_request.range_end) == meant
    assert sent_watch.create_request.start_revision == 7


@pytest.mark.parametrize(("path", "message"), [
    (f"{KV}Put", rpc.PutRequest(value=b"v")),
    (f"{KV}Range", rpc.RangeRequest()),
    (f"{KV}DeleteRange", rpc.DeleteRangeRequest()),
    (f"{KV}Txn", rpc.TxnRequest(failure=[rpc.RequestOp(request_put=rpc.PutRequest())])),
])  # fmt: skip
def test_namespace_rejects_empty_key(path: str, message: rpc.PutRequest) -> None:
    with pytest.raises(RpcError, match=EMPTY_KEY.message):
        SPACE.request(path, message.SerializeToString())


def test_namespace_rewrites_nested_transactions() -> None:
    inner = rpc.TxnRequest(
        compare=[rpc.Compare(key=b"c", range_end=b"\0")],
        success=[rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=b"d"))],
    )
    request = rpc.TxnRequest(
        success=[rpc.RequestOp(request_txn=inner)],
        failure=[rpc.RequestOp(request_put=rpc.PutRequest(key=b"p", value=b"v"))],
    )
    sent = rpc.TxnRequest.FromString(SPACE.request(f"{KV}Txn", request.SerializeToString()))
    deep = sent.success[0].request_txn
    assert (deep.compare[0].key, deep.compare[0].range_end) == (b"ns/c", b"ns0")
    assert deep.success[0].request_delete_range.key == b"ns/d"
    assert (sent.failure[0].request_put.key, sent.failure[0].request_put.value) == (b"ns/p", b"v")

    pair = kv.KeyValue(key=b"ns/k", value=b"ns/v")
    response = rpc.TxnResponse(responses=[
        rpc.ResponseOp(response_range=rpc.RangeResponse(kvs=[pair])),
        rpc.ResponseOp(response_put=rpc.PutResponse(prev_kv=pair)),
        rpc.ResponseOp(response_delete_range=rpc.DeleteRangeResponse(prev_kvs=[pair])),
        rpc.ResponseOp(response_txn=rpc.TxnResponse(responses=[
            rpc.ResponseOp(response_range=rpc.RangeResponse(kvs=[pair]))])),
    ])  # fmt: skip
    got = rpc.TxnResponse.FromString(SPACE.response(f"{KV}Txn", response.SerializeToString())).responses
    pairs = [got[0].response_range.kvs[0], got[1].response_put.prev_kv,
             got[2].response_delete_range.prev_kvs[0],
             got[3].response_txn.responses[0].response_range.kvs[0]]  # fmt: skip
    assert [(one.key, one.value) for one in pairs] == [(b"k", b"ns/v")] * 4


def test_namespace_strips_events_and_filters_lease_keys() -> None:
    event = kv.Event(kv=kv.KeyValue(key=b"ns/k"), prev_kv=kv.KeyValue(key=b"ns/k"))
    watch = rpc.WatchResponse(watch_id=3, events=[event, kv.Event(kv=kv.KeyValue(key=b"ns/m"))])
    rewritten = rpc.WatchResponse.FromString(
        SPACE.response("/etcdserverpb.Watch/Watch", watch.SerializeToString())
    )
    assert [one.kv.key for one in rewritten.events] == [b"k", b"m"]
    assert (rewritten.events[0].prev_kv.key, rewritten.events[1].HasField("prev_kv")) == (b"k", False)
    lease = rpc.LeaseTimeToLiveResponse(ID=5, keys=[b"ns/a", b"other", b"ns/b"])
    path = "/etcdserverpb.Lease/LeaseTimeToLive"
    shown = rpc.LeaseTimeToLiveResponse.FromString(SPACE.response(path, lease.SerializeToString()))
    assert list(shown.keys) == [b"a", b"b"]


def test_proxy_does_not_bind_peer_port() -> None:
    """The peer port must stay free for a member or another proxy on the same host."""
    front = MemberConfig(listen_client_urls=("http://127.0.0.1:0",))

    async def test(world: World) -> None:
        async with trio.open_nursery() as nursery:
            for _ in range(2):
                config = ProxyConfig(endpoints=("127.0.0.1:1",), front=front)
                await nursery.start(partial(run_proxy, world, config))
            nursery.cancel_scope.cancel()

    run_in_world(test)


def test_namespace_rewrites_locks_and_elections() -> None:
    sent = lock.LockRequest.FromString(
        SPACE.request("/v3lockpb.Lock/Lock", lock.LockRequest(name=b"m", lease=9).SerializeToString())
    )
    assert (sent.name, sent.lease) == (b"ns/m", 9)
    got = lock.LockResponse.FromString(
        SPACE.response("/v3lockpb.Lock/Lock", lock.LockResponse(key=b"ns/m/9").SerializeToString())
    )
    assert got.key == b"m/9"
    leader = election.LeaderKey(name=b"ns/e", key=b"ns/e/1", rev=4, lease=5)
    campaign = election.CampaignResponse.FromString(
        SPACE.response(
            "/v3electionpb.Election/Campaign", election.CampaignResponse(leader=leader).SerializeToString()
        )
    )
    assert (campaign.leader.name, campaign.leader.key, campaign.leader.rev) == (b"e", b"e/1", 4)
    resign = election.ResignRequest(leader=campaign.leader).SerializeToString()
    back = election.ResignRequest.FromString(SPACE.request("/v3electionpb.Election/Resign", resign))
    assert back.leader == leader


@pytest.mark.parametrize("path", sorted(METHODS))
def test_namespace_handles_empty_message_of_every_method(path: str) -> None:
    method = METHODS[path]
    try:
        method.request.FromString(SPACE.request(path, b""))
    except RpcError as error:
        assert error.message == EMPTY_KEY.message
    method.response.FromString(SPACE.response(path, b""))


class _Endpoint:
    """A fake upstream client and connection whose endpoint never reads."""

    receive_limit = float("inf")

    def __init__(self, world: World) -> None:
        self.world = world
        self.call = Call(cast("GrpcConnection", self), 1)

    async def connection(self) -> _Endpoint:
        return self

    def start(self, path: str, metadata: object) -> Call:
        return self.call

    def pump(self, call: Call) -> None: ...

    replenish_window = cancel = pump


def test_ordered_reads_are_forwarded_as_linearizable() -> None:
    relay = Relay(cast("RpcClient", None), ordered_reads=True)
    stale, fresh = rpc.RangeRequest(key=b"k", serializable=True), rpc.RangeRequest(key=b"k")
    assert (
        relay._prepare_request(METHODS[f"{KV}Range"], stale.SerializeToString()) == fresh.SerializeToString()
    )
    sent, expected = (rpc.TxnRequest(failure=[rpc.RequestOp(request_range=one)]) for one in (stale, fresh))
    assert (
        relay._prepare_request(METHODS[f"{KV}Txn"], sent.SerializeToString()) == expected.SerializeToString()
    )


def test_slow_watcher_receives_all_messages() -> None:
    """One flow-control window holds many small messages; queuing them must not end the stream."""
    count = 9000

    class Watcher:
        def __init__(self) -> None:
            self.metadata: dict[str, str] = {}
            self.got = 0

        async def receive(self) -> bytes | None:
            return await trio.sleep_forever()

        async def send(self, message: bytes) -> None:
            self.got += 1

    async def watch(world: World) -> int:
        watcher, endpoint = Watcher(), _Endpoint(world)
        endpoint.call.feed(framed(b"") * count)
        endpoint.call.finish(None)
        relay = Relay(cast("RpcClient", endpoint))
        await relay.stream["/etcdserverpb.Watch/Watch"](cast("StreamCall", watcher))
        return watcher.got

    assert run_in_world(watch) == count


def test_blocked_upstream_applies_backpressure_to_client() -> None:
    class Eager:
        def __init__(self) -> None:
            self.metadata: dict[str, str] = {}
            self.requested = 0

        async def receive(self) -> bytes | None:
            if self.requested > 9:
                await trio.sleep_forever()
            self.requested += 1
            return b""

    async def flood(world: World) -> int:
        client, endpoint = Eager(), _Endpoint(world)
        relay = Relay(cast("RpcClient", endpoint))
        with world.clock.timeout(0.001):
            await relay.stream["/etcdserverpb.Lease/LeaseKeepAlive"](cast("StreamCall", client))
        return client.requested

    assert run_in_world(flood) == 1
