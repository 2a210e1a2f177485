"""A simulated member with large values, and requests that read them through each protocol."""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import Awaitable, Callable

import tercet
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.client import RpcClient, open_client
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.world import Connection, World
from tercet.sim.cluster import Cluster
from tercet.sim.faults.knobs import override_knobs
from tercet.sim.faults.slow_work import SMALL_RESPONSE_MEMORY, dial, grpc_without_window
from tercet.sim.world.world import SimWorld

from tests.support.simulated_cluster import in_cluster

KEYS, VALUE = 20, 1000
PREFIX = {"key": b"k/", "range_end": b"k0"}
JSON_PREFIX = {name: b64encode(value).decode() for name, value in PREFIX.items()}
JSON_WATCH = json.dumps({"create_request": {**JSON_PREFIX, "start_revision": 2, "prev_kv": True}})
UPGRADE = (
    b"GET /v3/watch HTTP/1.1\r\nHost: n1\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
)


def post(path: str, body: str) -> bytes:
    return f"POST /v3/{path} HTTP/1.1\r\nHost: n1\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()


def grpc(method: str, request: rpc.RangeRequest | rpc.WatchRequest | rpc.TxnRequest) -> bytes:
    return grpc_without_window([(f"/etcdserverpb.{method}", request.SerializeToString())] * 30, ())


RANGE = rpc.RangeRequest(key=b"k/", range_end=b"k0")
WATCH = rpc.WatchCreateRequest(key=b"k/", range_end=b"k0", start_revision=2, prev_kv=True)
NO_DELETION = rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=b"missing"))
REQUESTS: dict[str, Callable[[], bytes]] = {
    "range": lambda: grpc("KV/Range", RANGE),
    "txn": lambda: grpc("KV/Txn", rpc.TxnRequest(success=[rpc.RequestOp(request_range=RANGE)])),
    "write-txn": lambda: grpc("KV/Txn", rpc.TxnRequest(success=[NO_DELETION, {"request_range": RANGE}])),
    "range-stream": lambda: grpc("KV/RangeStream", RANGE),
    "watch": lambda: grpc("Watch/Watch", rpc.WatchRequest(create_request=WATCH)),
    "json-range": lambda: post("kv/range", json.dumps(JSON_PREFIX)),
    "json-watch": lambda: post("watch", JSON_WATCH),
    "websocket": lambda: UPGRADE + bytes((0x81, 0x80 | len(JSON_WATCH), 0, 0, 0, 0)) + JSON_WATCH.encode(),
}


class Text(tercet.StateMachine):
    @tercet.query
    def get(self) -> str:
        return "x" * (KEYS * VALUE // 2)


class Member:
    """One simulated member with small limits, and a client that has written ``KEYS`` keys."""

    def __init__(self, sim: SimWorld, cluster: Cluster, world: World, client: RpcClient) -> None:
        self.cluster, self.world, self.client = cluster, world, client
        self.memory = sim.world_for("n1").response_memory

    async def send(self, data: bytes) -> Connection:
        connection = await dial(self.world, self.cluster.endpoints[0])
        await connection.send_all(data)
        return connection


def on_member(
    test: Callable[[Member], Awaitable[None]],
    *,
    has_machine: bool = False,
    knobs: dict[str, int] | None = None,
) -> None:
    limits = {"max_unread_bytes": 4000, "stream_queue_bytes": 500}
    machines = (definition_of(Text),) if has_machine else ()

    async def main(sim: SimWorld, cluster: Cluster) -> None:
        world = sim.adopt("c1")
        await world.clock.sleep(1)
        async with open_client(world, cluster.endpoints, request_timeout=20) as client:
            for number in range(KEYS):
                await client.put(b"k/%02d" % number, bytes(VALUE))
            await test(Member(sim, cluster, world, client))

    more = {
        "socket.capacity": 1000,
        "response.long_bytes": 500,
        "gateway.piece_bytes": 500,
    }
    with override_knobs({**SMALL_RESPONSE_MEMORY, **more, **(knobs or {})}):
        in_cluster(main, members=1, limits=limits, enable_v2=True, machines=machines)
